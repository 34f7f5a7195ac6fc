"""Finds the tasks of a pool that the server has ended, and has one worker record them.

A watch would stream every success too, so the worker lists the other ends instead. The workers
agree through a record in the result backend. It names the worker whose turn it is, and the instant
up to which ends are recorded, so that ends are also found after a time without workers.

Backends have no common compare-and-set. A worker therefore writes its claim, and acts only if the
claim is still there one round later.

An end is recorded in the round after the one that first lists it. By then a worker or `revoke` that
has caused the end has recorded it itself.

After a failover to a leader whose clock is behind, a new end may precede a recorded one. The
instant therefore passes an end only `LOOK_BACK_S` after it was first listed. Until then the end is
listed again, and the record names it as done. If there are many such ends, most rounds list only
the later ones.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import itertools
import math
import socket
import sys
import threading
import time
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlsplit

from celery.backends.base import DisabledBackend

from cronoq import TaskFilter
from cronoq._safe_logger import SafeLogger
from cronoq.errors import PermissionDeniedError

from ._broker import broker_of
from ._done_ends import PAGE_SIZE, DoneEnds, End
from ._ends import SERVER_ENDS, record_end
from ._messages import ID_TAG, warn_once
from ._outages import OUTAGES

logger = SafeLogger("cronoq.celery")

ROUND_S = 2.0
TURN_S = 20.0
LOOK_BACK_S = 3600.0  # The servers themselves need clocks that differ by less.
_LOOK_BACK_EVERY_S = 60.0
_CHECK_HOLDER_AFTER_S = 2 * TURN_S  # By then a killed worker has lost its turn.
# A listing reads all stored failures. The pause keeps it to about a twentieth of the time.
_PAUSE_PER_LISTING = 20
_PAUSE_MAX_S = 30.0
_TRIES = 3
_EXIT_S = 2.0
_STATE = "WATCHING"  # Some backends never overwrite SUCCESS.


class _TurnLostError(Exception):
    """Another worker has taken over."""


def _close_databases() -> None:
    """Closes this thread's connections, since Django does not replace one that has broken."""
    if (database := sys.modules.get("django.db")) is not None:
        with contextlib.suppress(Exception):
            database.connections.close_all()


def _address(endpoint: str) -> str:
    """A loopback address means another server on each machine."""
    parts = urlsplit(endpoint)
    is_local = parts.hostname in ("localhost", "127.0.0.1", "::1")
    return f"{socket.gethostname() if is_local else parts.hostname}:{parts.port}"


class EndWatch:
    """Records the ends that only the server sees, for one pool."""

    def __init__(self, app: Any, pool: str, *, session: str = "", catches_up: bool = True) -> None:
        """`session` is the name under which the server lists this worker."""
        self._not_before = None if catches_up else datetime.now(UTC)
        self._app, self._pool, self._session = app, pool, session
        self._broker = broker_of(app)
        # Without the endpoint, since workers may reach one server by different addresses.
        place = uuid.uuid5(uuid.NAMESPACE_OID, f"{app.main}/{pool}")
        self._record_id = f"cronoq-ends-{place}"
        self._address = _address(self._broker.endpoint)
        self._name = uuid.uuid4().hex
        self._settled_to = self._recorded_to = datetime.fromtimestamp(0, UTC)
        self._renew_at = self._list_at = self._listing_s = self._look_back_at = 0.0
        self._holder, self._check_holder_at = "", math.inf
        self._failures = collections.Counter[int]()
        self._first_listed_at: dict[End, float] = {}
        self._renew_pages_at = 0.0
        self._done = DoneEnds(app, self._record_id)  # Of the ends after `_settled_to`.
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="cronoq-ends", daemon=True)

    def start(self) -> None:
        """Watches until the process exits; further calls do nothing."""
        if self._thread.ident is None:
            self._thread.start()
            atexit.register(self.stop)

    def stop(self) -> None:
        """Gives up the turn."""
        self._stopping.set()
        self._thread.join(_EXIT_S)

    def _run(self) -> None:
        while not self._stopping.wait(ROUND_S):
            try:
                if isinstance(self._app.backend, DisabledBackend):
                    return
                self.run_round()
            except (_TurnLostError, *OUTAGES):  # The worker logs an outage itself.
                continue
            except Exception as error:  # noqa: BLE001 - each backend has its own errors
                warn_once(f"cannot record the tasks that the server has ended: {error!r}")
                _close_databases()
        with contextlib.suppress(Exception):  # The turn then runs out.
            if self._renew_at:
                self._save(turn_s=0)

    def run_round(self) -> None:
        """Claims the turn if it is free; in its turn, records the ends that are due."""
        record = self._read()
        if record.get("worker") != self._name:
            self._renew_at = 0.0
            if record.get("until", 0) <= time.time():
                self._adopt(record)
                self._write(TURN_S)
            else:
                self._check_holder(record)
            return
        self._keep_turn()
        self._keep_pages()
        if (started_at := time.monotonic()) < self._list_at:
            return
        looks_back = len(self._done.all) <= PAGE_SIZE or started_at >= self._look_back_at
        ends = self._list(self._settled_to if looks_back else self._recorded_to)
        now, earlier = time.monotonic(), self._first_listed_at
        due = {end for end in ends if end in earlier and end not in self._done.all}
        listed_at = {end: earlier.get(end, now) for end in ends}
        if looks_back:
            self._first_listed_at = listed_at
            if all(end in self._done.all for end in ends if end[0] <= self._recorded_to):
                pause_s = max(_LOOK_BACK_EVERY_S, _PAUSE_PER_LISTING * (now - started_at))
                self._look_back_at = now + pause_s
        else:
            earlier.update(listed_at)
        is_recorded, is_settled = True, looks_back  # These hold for all ends so far.
        for ended_at, group in itertools.groupby(ends, key=lambda end: end[0]):
            for end in group:
                if end in due:
                    self._keep_turn()
                    self._record(end[1])
                    self._done.add(end)
                is_recorded &= end in self._done.all
                is_settled &= listed_at[end] + LOOK_BACK_S <= started_at
            if is_recorded:
                self._recorded_to = max(self._recorded_to, ended_at)
            if is_recorded and is_settled:
                self._settled_to = ended_at
        if looks_back:
            self._done.drop_until(self._settled_to)
        if due:
            self._save(TURN_S)
            _close_databases()  # Errbacks may have opened them.

    def _check_holder(self, record: dict[str, Any]) -> None:
        """Warns if the worker that has the turn seems to look at another server."""
        now = time.monotonic()
        if record["worker"] != self._holder:
            self._holder, self._check_holder_at = record["worker"], now + _CHECK_HOLDER_AFTER_S
        if now < self._check_holder_at or not record.get("session"):
            return
        if self._seems_elsewhere(record):
            warn_once(
                f"the worker {record['session']} at {record['server']} records the ends of the "
                f"queue {self._pool} in this result backend, but seems to use another server; if "
                "so, tasks that are cancelled or lost here get no result: give each app its own "
                "name or result backend"
            )
        self._check_holder_at = math.inf

    def _seems_elsewhere(self, record: dict[str, Any]) -> bool:
        """Addresses come last: a server may have several, and two networks may use the same."""
        if record["session"] == self._session:
            return True
        with contextlib.suppress(PermissionDeniedError):
            workers = self._broker.inspect_client.workers()
            if not workers.unavailable_shards:
                return all(worker.name != record["session"] for worker in workers)
        return bool(record["server"] != self._address)

    def _adopt(self, record: dict[str, Any]) -> None:
        """Keeps its own progress too, since the backend may have lost the record."""
        saved = record.get("recorded_to")
        start = datetime.fromisoformat(saved) if saved else self._not_before or self._horizon()
        self._settled_to = max(self._settled_to, start)
        self._recorded_to = max(self._recorded_to, start)
        self._done.adopt(record)
        self._look_back_at = 0.0

    def _keep_pages(self) -> None:
        if (lost_to := self._done.read_pages(self._keep_turn)) and lost_to > self._settled_to:
            # Their results may be gone too, so that their errbacks would be called again.
            self._settled_to, self._recorded_to = lost_to, max(self._recorded_to, lost_to)
            logger.warning(
                "the result backend has lost the list of the recorded ends of the queue %s, so a "
                "task that was cancelled or lost before %s and has no result yet gets none",
                self._pool,
                lost_to,
            )
        if (lifetime := self._result_lifetime()) and time.monotonic() >= self._renew_pages_at:
            self._done.renew_pages(self._keep_turn)
            self._renew_pages_at = time.monotonic() + lifetime.total_seconds() / 3

    def _result_lifetime(self) -> timedelta:
        """Zero if results do not expire."""
        expires = self._app.conf.result_expires or 0
        return expires if isinstance(expires, timedelta) else timedelta(seconds=float(expires))

    def _horizon(self) -> datetime:
        """The result of an earlier end may have expired, and it would be recorded again."""
        lifetime = self._result_lifetime()
        return datetime.now(UTC) - lifetime if lifetime else datetime.fromtimestamp(0, UTC)

    def _list(self, since: datetime) -> list[End]:
        started_at = time.monotonic()
        wanted = TaskFilter(pools=[self._pool], statuses=SERVER_ENDS, ended_since=since)
        ends = []
        for task in self._broker.client.list(wanted):
            self._keep_turn()
            if ID_TAG in task.tags and task.finished_at and task.finished_at > since:
                ends.append((task.finished_at, task.id))
        now = time.monotonic()
        # The shorter of two, since one may have been slow for another reason.
        usual_s, self._listing_s = min(self._listing_s, now - started_at), now - started_at
        pause_s = min(_PAUSE_PER_LISTING * usual_s, _PAUSE_MAX_S)
        self._list_at = now + pause_s if self._done.all.issuperset(ends) else 0.0
        return sorted(ends)

    def _record(self, task_id: int) -> None:
        try:
            record_end(self._app, self._broker.client, task_id)
        except OUTAGES:
            raise
        except Exception:
            self._failures[task_id] += 1
            if self._failures[task_id] < _TRIES:
                raise
            # One task must not hold up the others.
            logger.exception("cannot record the end of task %d", task_id)
        self._failures.pop(task_id, None)

    def _keep_turn(self) -> None:
        if self._stopping.is_set():
            raise _TurnLostError
        if time.monotonic() >= self._renew_at:
            self._save(TURN_S)

    def _save(self, turn_s: float) -> None:
        if self._read().get("worker") != self._name:
            raise _TurnLostError
        self._write(turn_s)

    def _read(self) -> dict[str, Any]:
        meta = self._app.backend.get_task_meta(self._record_id, cache=False)
        return dict(meta["result"]) if meta["status"] == _STATE else {}

    def _write(self, turn_s: float) -> None:
        record = {
            "worker": self._name,
            "session": self._session,
            "server": self._address,
            "until": time.time() + turn_s,
            "recorded_to": self._settled_to.isoformat(),
            **self._done.fields(),
        }
        self._app.backend.store_result(self._record_id, record, _STATE)
        self._renew_at = time.monotonic() + turn_s / 4
