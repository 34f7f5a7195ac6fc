"""Stores how an attempt's function has ended, and the tasks that follow from that.

An attempt may run on after the server has ended it. So it claims its outcome before it publishes
any of those tasks, and whoever deals with its end closes it first. Either `close` returns the
outcome, or `claim` fails and nothing is published.
"""

from __future__ import annotations

import uuid
from typing import Any

import msgspec
from celery.backends.base import DisabledBackend
from celery.backends.redis import RedisBackend

from cronoq import Attempt, BulkAction, TaskFilter, TaskInfo

from ._broker import broker_of
from ._marks import leave_marks
from ._messages import Publish, decode_publishes, encode_publishes
from ._outages import while_leased
from ._publishing import NONCE_TAG

_STATE = "NOTED"  # Some backends never overwrite SUCCESS.
_KEEP_S = 86_400
_CLOSED = "closed"


class Outcome(msgspec.Struct, frozen=True):
    """Celery's state for an attempt. Once it `is_complete`, nothing is left to publish or store."""

    attempt: int
    state: str
    publishes: list[Publish] = msgspec.field(default_factory=list)
    result: Any = None
    is_complete: bool = False


def write_note(backend: Any, note_id: str, value: Any) -> None:
    """Stores a value as a result."""
    backend.store_result(note_id, value, _STATE)
    if isinstance(backend, RedisBackend) and not backend.expires:  # Nobody would forget it.
        backend.expire(backend.get_key_for_task(note_id), _KEEP_S)


def read_note(backend: Any, note_id: str) -> Any:
    """Returns None if there is none."""
    meta = backend.get_task_meta(note_id, cache=False)
    return meta["result"] if meta["status"] == _STATE else None


def outcomes_of(request: Any, task: Attempt | TaskInfo) -> Outcomes | None:
    """Returns None if neither a result nor an errback could contradict what the task publishes."""
    task_id = task.id if isinstance(task, TaskInfo) else task.task_id
    # A Celery id may be used again, and so may the task ids of a server without a store.
    name = uuid.uuid5(uuid.NAMESPACE_OID, f"{task_id}/{task.key}/{task.tags.get(NONCE_TAG)}")
    if not isinstance(backend := request.task.backend, DisabledBackend):
        return _InBackend(backend, f"outcome-{name}")
    return _InMarks(request.app, task.pool, f"outcome-{name}") if request.errbacks else None


class _InBackend:
    """Backends have no common compare-and-set, so each side writes before it reads.

    The fence has two attempt numbers: up to the first no claim succeeds, and up to the second no
    outcome counts, since `close` has already answered that there is none.
    """

    def __init__(self, backend: Any, name: str) -> None:
        self._backend, self._name = backend, name

    def claim(self, outcome: Outcome) -> bool:
        self._write(outcome)
        return self._fence()[0] < outcome.attempt

    def close(self, last_attempt: int) -> Outcome | None:
        closed_to, void_to = self._fence()
        if last_attempt <= void_to:
            return None
        closed_to = max(closed_to, last_attempt)
        write_note(self._backend, self._name, [closed_to, void_to])
        for number in range(void_to + 1, last_attempt + 1):
            if note := read_note(self._backend, f"{self._name}-{number}"):
                state, publishes, result, is_complete = note
                return Outcome(number, state, decode_publishes(publishes), result, is_complete)
        write_note(self._backend, self._name, [closed_to, last_attempt])
        return None

    def complete(self, outcome: Outcome) -> None:
        self._write(Outcome(outcome.attempt, outcome.state, is_complete=True))

    def withdraw(self, outcome: Outcome) -> None:
        write_note(self._backend, f"{self._name}-{outcome.attempt}", None)

    def _fence(self) -> list[int]:
        return [int(each) for each in read_note(self._backend, self._name) or (0, 0)]

    def _write(self, outcome: Outcome) -> None:
        publishes = encode_publishes(outcome.publishes)
        note = [outcome.state, publishes, outcome.result, outcome.is_complete]
        write_note(self._backend, f"{self._name}-{outcome.attempt}", note)


class _InMarks:
    """Both sides leave a mark with the attempt's key, and the first one stands."""

    def __init__(self, app: Any, pool: str, name: str) -> None:
        self._client, self._pool, self._name = broker_of(app).client, pool, name

    def claim(self, outcome: Outcome) -> bool:
        return self._leave(outcome.attempt, msgspec.json.encode(outcome).decode()) != _CLOSED

    def close(self, last_attempt: int) -> Outcome | None:
        for number in range(1, last_attempt + 1):
            if (text := self._leave(number, _CLOSED)) != _CLOSED:
                return msgspec.json.decode(text, type=Outcome)
        return None

    def complete(self, outcome: Outcome) -> None:
        """A mark cannot change, and sending its tasks again adds none."""

    def withdraw(self, outcome: Outcome) -> None:
        mark = self._mark(outcome.attempt)
        while_leased(lambda: self._client.bulk(BulkAction.DELETE, mark))

    def _mark(self, number: int) -> TaskFilter:
        return TaskFilter(keys=[f"celery-{self._name}-{number}"], pools=[self._pool])

    def _leave(self, number: int, text: str) -> str:
        client, mark = self._client, self._mark(number)

        def first_text() -> str:
            # A listing also finds a mark whose key has lapsed.
            if not (found := list(client.list(mark))):
                leave_marks(client, mark.keys, mark.pools, text)
                found = list(client.list(mark))
            if not found:  # The store keeps no finished tasks.
                return text
            return msgspec.json.decode(client.detail(found[0].id).spec.payload, type=str)

        return while_leased(first_text)


Outcomes = _InBackend | _InMarks
