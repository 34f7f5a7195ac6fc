"""`revoke`: cancels tasks in the server and records their end in the result backend."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from signal import SIGTERM
from typing import Any

from celery import exceptions, signals, states
from celery.backends.base import DisabledBackend
from kombu.exceptions import ContentDisallowed, DecodeError

from cronoq import Attempt, BulkAction, TaskFilter, TaskInfo, TaskStatus
from cronoq._safe_logger import SafeLogger
from cronoq.blocking import Client
from cronoq.errors import CronoqError, PermissionDeniedError, TaskUnknownError

from ._counting import count_members_once
from ._marks import is_key_taken, leave_marks
from ._messages import ID_TAG, read_message, read_request, warn_once
from ._outages import OUTAGES, calling_attempt, while_leased
from ._prefetch import is_reserved
from ._publishing import first_key, is_known_id
from ._queues import configured_queues, named_queues
from ._reminders import is_in_force, leave_reminders
from ._repeats import cut_off_attempt
from ._settling import settle, spare_published_chain
from ._shards import shard_of, shards_of
from ._unreached import chord_members

logger = SafeLogger("cronoq.celery")

WAITING = (TaskStatus.SCHEDULED, TaskStatus.READY, TaskStatus.RETRYING)
_LIVE = (*WAITING, TaskStatus.RUNNING)
# A task that was reserved for longer costs a look for its mark. In a steady flow the server sends
# work for 0.1 s, so only a task behind an unusually slow one waits this long.
_UNCHECKED_WAIT_S = 0.15
_WAITING_CANCELS_MAX = 32
# Bounds the tasks that are cancelled but not yet recorded, in case the caller is killed.
_BATCH_SIZE = 100


def _marker_id(task_id: str) -> str:
    return f"revoked-{task_id}"


def _receipt_id(task: TaskInfo) -> str:
    return f"revoked-task-{uuid.uuid5(uuid.NAMESPACE_OID, f'{task.tags[ID_TAG]}/{task.id}')}"


def _found_id(celery_id: str, task_id: int) -> str:
    """Says that `revoke` has found a task, and so has left a mark in its shard."""
    return f"revoked-found-{uuid.uuid5(uuid.NAMESPACE_OID, f'{celery_id}/{task_id}')}"


def _mark_key(task_id: str) -> str:
    return f"revoked:{first_key(task_id)}"


def _reserved_key(task_id: str) -> str:
    """Marks a reserved task until it is cancelled, since its redrive is attempt 1 again."""
    return f"revoked-reserved:{first_key(task_id)}"


def is_revoked(
    app: Any, client: Client, request: Any, attempt: Attempt, waited_s: float = 0.0
) -> bool:
    """Whether `revoke` came before a task was published, or during its wait or a lost attempt."""
    task_id = str(request.id)
    is_known = is_known_id(attempt.key, task_id)
    has_waited = attempt.number == 1 and waited_s > _UNCHECKED_WAIT_S
    if has_waited and while_leased(lambda: is_key_taken(client, _reserved_key(task_id))):
        return True
    if (
        (is_known or attempt.number > 1)
        and while_leased(lambda: is_key_taken(client, _mark_key(task_id)))
        # A redrive overrides the revocation.
        and (is_known or cut_off_attempt(client, attempt, or_snoozed=True))
    ):
        return True
    if shard_of(attempt.task_id) and _is_revoked_elsewhere(app, client, attempt, task_id):
        return True
    # A chain or a series of retries may outlast the server's mark.
    is_follow_up = request.parent_id or request.request_dict.get("retries")
    if not is_follow_up or not has_revocation(app, task_id):
        return False
    if is_known or not _is_redriven(client, attempt):
        return True
    return bool(cut_off_attempt(client, attempt, or_snoozed=True))  # It may be revoked since.


def _is_redriven(client: Client, attempt: Attempt) -> bool:
    try:
        return while_leased(lambda: client.detail(attempt.task_id)).redriven
    except TaskUnknownError, PermissionDeniedError:  # The credential does not reach the task.
        return False


def _is_revoked_elsewhere(app: Any, client: Client, attempt: Attempt, task_id: str) -> bool:
    """`revoke` leaves no mark in a shard of which it knows no queue."""
    if attempt.pool in (queues := configured_queues(app)):
        return False
    own = shard_of(attempt.task_id)
    marks, gap = shards_of(client, own).find(_mark_key(task_id), queues)
    if marks:
        shards = while_leased(lambda: _shards_in_force(client, attempt, marks))
        # With a mark in its own shard, the usual rules have decided, such as that for a redrive.
        return bool(shards) and own not in shards
    if gap and isinstance(app.backend, DisabledBackend):
        warn_once(
            f"tasks of the queue {attempt.pool} may run even if revoked ahead ({gap}): "
            "name the queue in task_queues or task_routes, in every process"
        )
    if not gap or not has_revocation(app, task_id):
        return False
    return bool(app.backend.get_state(_found_id(task_id, attempt.task_id)) != states.REVOKED)


def _shards_in_force(client: Client, attempt: Attempt, marks: list[TaskInfo]) -> set[int]:
    published_at = client.get(attempt.task_id).created_at
    return {shard_of(mark.id) for mark in marks if is_in_force(client, mark, published_at)}


def has_revocation(app: Any, task_id: str) -> bool:
    """Whether the result backend says that `revoke` was called for an id."""
    if isinstance(app.backend, DisabledBackend):
        return False
    return bool(app.backend.get_state(_marker_id(task_id)) == states.REVOKED)


def has_receipt(app: Any, task: TaskInfo) -> bool:
    """Whether `revoke` has recorded the end of a task whose result is ignored."""
    return bool(app.backend.get_state(_receipt_id(task)) == states.REVOKED)


def revoke(
    app: Any, client: Client, task_ids: list[str], *, terminate: bool, on_end: Callable[[Any], None]
) -> None:
    """Revokes the present and future tasks with Celery ids; running ones only with `terminate`.

    `on_end` gets the request of each task that has ended by this.
    """
    _Revocation(app, client, task_ids, on_end, terminate=terminate).run()


class _Revocation:
    """One call of `revoke`, which races with the workers for its waiting tasks."""

    def __init__(
        self,
        app: Any,
        client: Client,
        task_ids: list[str],
        on_end: Callable[[Any], None],
        *,
        terminate: bool,
    ) -> None:
        self._app, self._client, self._on_end, self._terminate = app, client, on_end, terminate
        self._has_backend = not isinstance(app.backend, DisabledBackend)
        self._found: dict[str, dict[int, TaskInfo]] = {task_id: {} for task_id in task_ids}
        self._caller = calling_attempt()
        self._own_task: TaskInfo | None = None

    def run(self) -> None:
        """Ends waiting tasks first, since the end of a running one frees a slot for them."""
        task_ids = list(self._found)
        running: list[TaskInfo] = []
        # A reserved task's cancel waits until it is given back, which must hold up no other.
        with self._cancelling(are_reserved=True) as cancel_reserved:
            for tasks in self._search(task_ids):
                running += [task for task in tasks if task.status not in WAITING]
                self._end([task for task in tasks if task.status in WAITING], cancel_reserved)
            self._end(running, cancel_reserved)
            for task_id in task_ids:  # Marks are slow, and need room in the queue.
                self._end(self._leave_marks(task_id), cancel_reserved)
        if self._own_task is not None:  # Last, since its end interrupts this call.
            self._end([self._own_task], cancel_reserved)

    def _search(self, task_ids: list[str]) -> Iterator[list[TaskInfo]]:
        """Yields live tasks. Keys find most at once; retries and reused ids need their tag."""
        for start in range(0, len(task_ids), _BATCH_SIZE):
            batch = task_ids[start : start + _BATCH_SIZE]
            if self._has_backend:
                for task_id in batch:
                    # The id's own state would not do: a running task overwrites it.
                    self._app.backend.mark_as_revoked(_marker_id(task_id))
            if len(task_ids) > 1:
                keys = [first_key(task_id) for task_id in batch]
                yield self._list(TaskFilter(keys=keys, statuses=WAITING))
        for task_id in task_ids:
            yield self._list(TaskFilter(tags={ID_TAG: task_id}, statuses=_LIVE))

    def _list(self, wanted: TaskFilter) -> list[TaskInfo]:
        return self._take_new(while_leased(lambda: list(self._client.list(wanted))))

    def _take_new(self, tasks: list[TaskInfo]) -> list[TaskInfo]:
        """Notes live tasks as found, and returns the new ones other than the caller."""
        new = []
        for task in tasks:
            found = self._found.get(task.tags.get(ID_TAG, ""))
            if found is None or task.id in found or task.status.is_terminal:
                continue
            found[task.id] = task
            if self._has_backend and shard_of(task.id):
                self._app.backend.mark_as_revoked(_found_id(task.tags[ID_TAG], task.id))
            if self._terminate and self._caller and self._caller.task_id == task.id:
                self._own_task = task
            else:
                new.append(task)
        return new

    def _leave_marks(self, task_id: str) -> list[TaskInfo]:
        """Returns the tasks that were published since the listing."""
        app, found = self._app, self._found[task_id]
        pools = named_queues(app) | {task.pool for task in found.values()}
        # A task that the listing lacks may wait in a shard that is down.
        new = self._take_new(
            while_leased(
                lambda: _mark(app, self._client, task_id, pools, needs_all_shards=not found)
            )
        )
        if not found and self._has_backend and app.backend.get_state(task_id) == states.PENDING:
            app.backend.mark_as_revoked(task_id, "revoked")
        return new

    def _end(self, tasks: list[TaskInfo], cancel_reserved: Callable[[TaskInfo], None]) -> None:
        with self._cancelling(are_reserved=False) as cancel:
            for task in sorted(tasks, key=is_reserved):
                if is_reserved(task) and not self._terminate:
                    self._mark_reserved(task)  # It finds this if it starts before the cancel.
                    cancel_reserved(task)
                else:
                    cancel(task)

    @contextlib.contextmanager
    def _cancelling(self, *, are_reserved: bool) -> Iterator[Callable[[TaskInfo], None]]:
        """Yields a function that starts a cancel. The block's end awaits and records them all."""
        cancels: list[tuple[TaskInfo, Future[bool]]] = []

        def start(task: TaskInfo) -> None:
            cancel = functools.partial(self._cancel, task)
            try:
                future = threads.submit(contextvars.copy_context().run, cancel)
            except RuntimeError:  # An interpreter that is exiting starts no threads.
                future = Future()
                future.set_result(cancel())
            cancels.append((task, future))

        with ThreadPoolExecutor(_WAITING_CANCELS_MAX, "cronoq-revoke") as threads:
            try:
                yield start
            finally:
                ended = [task for task, each in cancels if not each.exception() and each.result()]
                with contextlib.ExitStack() as records:  # One that fails stops no other.
                    for task in reversed(ended):
                        records.callback(self._record, task)
                if are_reserved:
                    _unmark_reserved(self._client, ended, [task for task, _ in cancels])
        for _, each in cancels:
            each.result()  # Raises the error of a cancel, now that the others are recorded.

    def _cancel(self, task: TaskInfo) -> bool:
        statuses = _LIVE if self._terminate else WAITING
        if while_leased(lambda: _cancel(self._client, task, statuses)):
            return True
        if not self._terminate and task.started_at is None and not is_reserved(task):
            self._mark_reserved(task)
        return False

    def _mark_reserved(self, task: TaskInfo) -> None:
        while_leased(lambda: _mark_reserved(self._client, task, task.tags[ID_TAG]))

    def _record(self, task: TaskInfo) -> None:
        while_leased(
            lambda: _record(self._app, self._client, task, task.tags[ID_TAG], self._on_end)
        )


def _mark_reserved(client: Client, task: TaskInfo, task_id: str) -> None:
    try:
        leave_marks(client, [_reserved_key(task_id)], [task.pool], f"{task_id} is revoked")
    except OUTAGES:
        raise
    except CronoqError as error:
        logger.warning("%s is not revoked if its worker starts it now: %s", task_id, error)


def _unmark_reserved(client: Client, cancelled: list[TaskInfo], marked: list[TaskInfo]) -> None:
    """Tasks with one Celery id share a mark, which stays if any of them has started."""
    ended = {task.id for task in cancelled}
    started = {task.tags[ID_TAG] for task in marked if task.id not in ended}
    for task in cancelled:
        if (task_id := task.tags[ID_TAG]) not in started:
            mark = TaskFilter(keys=[_reserved_key(task_id)], pools=[task.pool])
            with contextlib.suppress(CronoqError):
                client.bulk(BulkAction.DELETE, mark)


def _cancel(client: Client, task: TaskInfo, statuses: tuple[TaskStatus, ...]) -> bool:
    # The status is checked again by the server, since the task may have started meanwhile.
    wanted = TaskFilter(keys=[task.key], pools=[task.pool], statuses=statuses)
    while True:
        # A silent worker may yet give the task back, and its next worker would look for no mark.
        # The server waits before each refusal, and the lease's end bounds their number.
        outcome = client.bulk(BulkAction.CANCEL, wanted)
        if not outcome.refused:
            return bool(outcome.changed)


def revoke_ahead(app: Any, client: Client, task_id: str) -> None:
    """Stops a task that is yet to be published, and leaves its result as it is until then."""
    while_leased(lambda: _mark(app, client, task_id, named_queues(app), needs_all_shards=False))


def _mark(
    app: Any, client: Client, task_id: str, pools: set[str], *, needs_all_shards: bool
) -> list[TaskInfo]:
    """Stops the tasks that are yet to be published; returns the first with the id, if any."""
    keys, reason = [_mark_key(task_id), first_key(task_id)], f"{task_id} is revoked"
    # The default queue first, since it most likely has a worker to end the reminder.
    ordered = sorted(pools, key=lambda pool: (pool != app.conf.task_default_queue, pool))
    retain = functools.partial(leave_reminders, client, task_id)
    try:
        return leave_marks(
            client, keys, ordered, reason, needs_all_shards=needs_all_shards, retain=retain
        )
    except OUTAGES:
        raise
    except CronoqError as error:
        logger.warning("%s is not revoked if it is published later: %s", task_id, error)
        return []


def _record(
    app: Any, client: Client, task: TaskInfo, task_id: str, on_end: Callable[[Any], None]
) -> None:
    is_terminated = task.status is TaskStatus.RUNNING
    detail = client.detail(task.id)
    try:
        request = read_request(read_message(detail.spec.payload, app), app)
    except ContentDisallowed, DecodeError:  # This process may lack the worker's serializers.
        app.backend.mark_as_revoked(task_id, "revoked")
        return
    if settle(request, detail.task, detail.task.attempt, is_revoked=True):
        on_end(request)
        return
    if detail.task.attempt:
        spare_published_chain(client, request, task.id)
    record_revoked(request, "terminated" if is_terminated else "revoked")
    if not request.store_errors and not isinstance(app.backend, DisabledBackend):
        app.backend.mark_as_revoked(_receipt_id(task))
    on_end(request)


def store_revoked(request: Any, error: Exception) -> None:
    """Unlike `mark_as_revoked`, this reaches the rest of a chain, for which a chord may wait."""
    backend, context = request.task.backend, request._context
    count_members_once(backend)
    for member in chord_members(context.chain or ()):
        # Celery 5.7 takes a revoked link for counted, but one that was revoked ahead is not.
        if backend.get_state(member.id) == states.REVOKED:
            backend.on_chord_part_return(member, states.REVOKED, error)
    backend.mark_as_failure(
        request.id,
        error,
        request=context,
        store_result=request.store_errors,
        call_errbacks=False,  # Celery calls none for a revoked or purged task.
        state=states.REVOKED,
    )


def record_revoked(request: Any, reason: str) -> None:
    """Stores the state, lets a chord proceed, and sends `task_revoked`."""
    store_revoked(request, exceptions.TaskRevokedError(reason))
    signals.task_revoked.send(
        request.task,
        request=request._context,
        terminated=reason == "terminated",
        signum=SIGTERM if reason == "terminated" else None,
        expired=reason == "expired",
    )
