"""Answers Celery's `inspect` questions from what the server knows about workers and tasks."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import islice
from typing import Any

from kombu import Exchange, Queue
from kombu.exceptions import ContentDisallowed, DecodeError, OperationalError
from kombu.matcher import match
from kombu.utils.functional import maybe_list
from msgspec.structs import replace

from cronoq import PayloadError, TaskFilter, TaskInfo, TaskStatus, Worker
from cronoq.blocking import Client
from cronoq.errors import PermissionDeniedError, TaskUnknownError, UnsupportedError
from cronoq.operations import Gathered, WorkerInfo

from ._broker import Broker
from ._life_signals import HEARTBEAT_S
from ._messages import ID_TAG, read_message, read_request, warn_once
from ._prefetch import is_reserved
from ._queues import named_queues

TASKS_MAX = 10_000
"""Tasks in one answer; each costs a call, since listings have no payloads."""

_WORKER_NAME = re.compile(r"(?P<node>[^@]+@.+):(?P<pid>\d+)")
_POLL_S = 0.25


def worker_name(node: str) -> str:
    """Returns the name by which `inspect` recognises this process as part of a Celery node."""
    return f"{node}:{os.getpid()}"


def make_inspectable(worker: Worker, app: Any) -> None:
    """Has a worker tell the server its tasks, and send heartbeats also while it is idle."""
    worker._handlers.known_kinds = sorted(app.tasks)
    worker._handlers.heartbeat_s = HEARTBEAT_S


class _Nodes:
    """The connected Celery workers. Those of one machine form one node, since they share a name.

    Attributes:
        sessions: Those of the workers that respond, by node.
        silent: The nodes of the workers whose heartbeats are overdue.
    """

    def __init__(self, app: Any, broker: Broker, timeout_s: float) -> None:
        self._app = app
        self._broker = broker
        self.sessions: dict[str, list[WorkerInfo]] = defaultdict(list)
        workers = _list_workers(broker, timeout_s)
        self._unavailable_shards = workers.unavailable_shards
        self.silent: set[str] = set()
        responding = {session.name for session in workers if not session.unresponsive}
        for session in workers:
            name = _WORKER_NAME.fullmatch(session.name)
            if name and session.name in responding:
                self.sessions[name["node"]].append(session)
            elif name:
                self.silent.add(name["node"])
        _warn_of_old_releases(app, workers)
        self._listings: dict[tuple[TaskStatus, str | None], list[TaskInfo]] = {}

    def ping(self, _node: str, **_: Any) -> Any:
        return {"ok": "pong"}

    def registered(
        self, node: str, taskinfoitems: Any = None, builtins: bool = False, **_: Any
    ) -> Any:
        if taskinfoitems:
            raise UnsupportedError("cronoq knows the names of a worker's tasks, but no attributes")
        names = {name for session in self.sessions[node] for name in session.known_kinds}
        if not names:  # Every app has Celery's built-in tasks.
            raise UnsupportedError("the server is too old to know a worker's tasks: upgrade it")
        return sorted(name for name in names if builtins or not name.startswith("celery."))

    def active_queues(self, node: str, **_: Any) -> Any:
        declared = self._app.amqp.queues
        return [
            dict((declared.get(pool) or Queue(pool, Exchange(pool), pool)).as_dict(recurse=True))
            for pool in sorted(self._pools(node))
        ]

    def stats(self, node: str, **_: Any) -> Any:
        sessions = self.sessions[node]
        oldest = min(sessions, key=lambda session: session.connected_at)
        slots = sum(session.slots for session in sessions)
        return {
            "pid": int(oldest.name.rpartition(":")[2]),
            "uptime": max(0, round((datetime.now(UTC) - oldest.connected_at).total_seconds())),
            "pool": {"max-concurrency": slots},
            "prefetch_count": sum(session.prefetch or session.slots for session in sessions),
        }

    def active(self, node: str, safe: bool | None = False, **_: Any) -> Any:
        return list(self._requests(node, self._running(node), safe=bool(safe)))

    def reserved(self, node: str, safe: bool | None = False, **_: Any) -> Any:
        return list(self._requests(node, self._reserved(node), safe=bool(safe)))

    def scheduled(self, node: str, **_: Any) -> Any:
        return [
            # 6 is the priority of every such entry in the timer of Celery's worker.
            {"eta": task.next_run_at.isoformat(), "priority": 6, "request": request}
            for task in self._scheduled(node)
            if task.next_run_at is not None
            for request in self._requests(node, [task])
        ]

    def query_task(self, node: str, ids: Any, **_: Any) -> Any:
        states = {"scheduled": self._scheduled, "reserved": self._reserved, "active": self._running}
        return {
            task_id: [state, request]
            for task_id in map(str, maybe_list(ids))
            for state, find in states.items()
            for request in self._requests(node, find(node, task_id))
        }

    def _pools(self, node: str) -> set[str]:
        return {session.pool for session in self.sessions[node]}

    def _running(self, node: str, task_id: str | None = None) -> list[TaskInfo]:
        return self._leased(node, TaskStatus.RUNNING, task_id)

    def _reserved(self, node: str, task_id: str | None = None) -> list[TaskInfo]:
        if not any(session.prefetch for session in self.sessions[node]):
            return []
        return self._leased(node, TaskStatus.READY, task_id)

    def _leased(self, node: str, status: TaskStatus, task_id: str | None) -> list[TaskInfo]:
        names = {session.name for session in self.sessions[node]}
        return [task for task in self._list(status, task_id) if task.worker in names]

    def _scheduled(self, node: str, task_id: str | None = None) -> list[TaskInfo]:
        """The server holds them, so each is shown once, at the first node that serves its pool."""
        earlier = (self._pools(other) for other in self.sessions if other < node)
        pools = self._pools(node).difference(*earlier)
        return [task for task in self._list(TaskStatus.SCHEDULED, task_id) if task.pool in pools]

    def _list(self, status: TaskStatus, task_id: str | None) -> list[TaskInfo]:
        if shards := ", ".join(self._unavailable_shards):
            raise OperationalError(f"cronoq: the answer would lack the tasks of shards: {shards}")
        if (status, task_id) not in self._listings:
            pools = sorted({pool for node in self.sessions for pool in self._pools(node)})
            tags = None if task_id is None else {ID_TAG: task_id}
            wanted = TaskFilter(pools=pools, statuses=[status], tags=tags)
            find = _list_reserved if status is TaskStatus.READY else _list_tasks
            self._listings[status, task_id] = find(self._broker.client, wanted)
        return self._listings[status, task_id]

    def _requests(
        self, node: str, tasks: list[TaskInfo], *, safe: bool = False
    ) -> Iterator[dict[str, Any]]:
        """Yields what Celery's `Request.info` returns, for each task that still exists."""
        for task in tasks:
            with contextlib.suppress(TaskUnknownError, PayloadError):
                message = read_message(self._broker.client.detail(task.id).spec.payload, self._app)
                try:
                    info = read_request(message, self._app, node).info(safe=safe)
                except ContentDisallowed, DecodeError:  # The caller lacks the serializer.
                    info = _info_without_body(message, node)
                if task.status is TaskStatus.RUNNING and task.started_at is not None:
                    info |= {"time_start": task.started_at.timestamp(), "acknowledged": True}
                yield info


def _info_without_body(message: Any, node: str) -> dict[str, Any]:
    headers = message.headers
    return {
        "id": headers["id"],
        "name": headers["task"],
        "args": headers.get("argsrepr", ""),
        "kwargs": headers.get("kwargsrepr", ""),
        "type": headers["task"],
        "hostname": node,
        "time_start": None,
        "acknowledged": False,
        "delivery_info": message.delivery_info,
        "worker_pid": None,
    }


def _warn_of_old_releases(app: Any, workers: Gathered[WorkerInfo]) -> None:
    unnamed = [each for each in workers if not each.kinds and not _WORKER_NAME.fullmatch(each.name)]
    queues = named_queues(app) if unnamed else set()
    if names := sorted({each.name for each in unnamed if each.pool in queues}):
        warn_once(
            "inspect leaves out these workers, which are of cronoq 0.5 or run no Celery app: "
            + ", ".join(names)
        )
    if any(_WORKER_NAME.fullmatch(each.name) and not each.known_kinds for each in workers):
        warn_once("the server is too old to notice a frozen worker that is idle: upgrade it")


def _list_workers(broker: Broker, timeout_s: float) -> Gathered[WorkerInfo]:
    try:
        return broker.inspect_client.workers(call_deadline=timeout_s)
    except PermissionDeniedError as error:
        raise OperationalError(
            f"cronoq: {error}; to inspect workers, set the transport option inspect_token to a "
            "token with the role metrics"
        ) from error


def _list_reserved(client: Client, wanted: TaskFilter) -> list[TaskInfo]:
    """Looks only at the oldest ready tasks of each pool, since a backlog has no bound."""
    reserved: list[TaskInfo] = []
    for pool in wanted.pools:
        oldest = list(islice(client.list(replace(wanted, pools=[pool])), TASKS_MAX))
        if len(oldest) == TASKS_MAX:
            warn_once(f"inspect finds reserved tasks only among the oldest {TASKS_MAX} of {pool}")
        reserved += (task for task in oldest if is_reserved(task) and ID_TAG in task.tags)
    return reserved


def _list_tasks(client: Client, wanted: TaskFilter) -> list[TaskInfo]:
    tasks: list[TaskInfo] = []
    for task in client.list(wanted):
        if ID_TAG in task.tags:  # Occurrences of schedules are not Celery's tasks.
            tasks.append(task)
        if len(tasks) > TASKS_MAX:
            raise UnsupportedError(
                f"inspect returns at most {TASKS_MAX} tasks: use `cronoq list` or the console"
            )
    return tasks


QUESTIONS: Mapping[str, Callable[..., Any]] = {
    "active": _Nodes.active,
    "active_queues": _Nodes.active_queues,
    "ping": _Nodes.ping,
    "query_task": _Nodes.query_task,
    "registered": _Nodes.registered,
    "reserved": _Nodes.reserved,
    "scheduled": _Nodes.scheduled,
    "stats": _Nodes.stats,
}


def answer(
    app: Any, broker: Broker, command: Mapping[str, Any], timeout_s: float
) -> Iterator[dict[str, Any]]:
    """Yields the reply of each node that a command of `QUESTIONS` addresses.

    As in Celery, a node that does not respond has until the end of `timeout_s` to do so.
    """
    question, ends_at = QUESTIONS[command["method"]], time.monotonic() + timeout_s
    call_s = min(timeout_s, broker.options.timeout)
    answered: set[str] = set()
    while True:
        nodes = _Nodes(app, broker, call_s)
        for node in sorted(nodes.sessions.keys() - answered):
            if _is_addressed(node, command):
                answered.add(node)
                yield {node: question(nodes, node, **command["arguments"])}
        is_awaited = any(_is_addressed(node, command) for node in nodes.silent - answered)
        if not is_awaited or time.monotonic() + _POLL_S > ends_at:
            return
        time.sleep(_POLL_S)


def _is_addressed(node: str, command: Mapping[str, Any]) -> bool:
    if command.get("destination"):
        return node in command["destination"]
    if command.get("pattern") and command.get("matcher"):
        return bool(match(node, command["pattern"], command["matcher"]))
    return True
