"""Stores how an attempt's function has ended, and the tasks that follow from that.

An attempt may run on after the server has ended it. So it claims its outcome before it publishes
any of those tasks, and whoever deals with its end closes it first. Either `close` returns the
outcome, or `claim` fails and nothing is published.
"""

from __future__ import annotations

import contextlib
import uuid
from typing import Any

import msgspec
from celery.backends.base import DisabledBackend

from cronoq import Attempt, TaskFilter, TaskInfo
from cronoq.blocking import Client
from cronoq.errors import (
    MailboxFullError,
    PermissionDeniedError,
    TaskEndedError,
    TaskUnknownError,
    UnsupportedError,
)
from cronoq.views import TaskDetail

from ._broker import broker_of
from ._messages import Publish, decode_publishes, encode_publishes
from ._notes import read_note, write_note
from ._outages import while_leased
from ._publishing import NONCE_TAG, receipts

_CLAIMED, _CLOSED = "celery.claimed", "celery.closed"
_COMPLETED, _WITHDRAWN = "celery.completed", "celery.withdrawn"
_REFUSED, _RETURNED = "celery.refused", "celery.returned"
_FAILED_LATE = "celery.failed-after-return"


class Outcome(msgspec.Struct, frozen=True):
    """Celery's state for an attempt. Once it `is_complete`, nothing is left to publish or store."""

    attempt: int
    state: str
    publishes: list[Publish] = msgspec.field(default_factory=list)
    result: Any = None
    is_complete: bool = False


def outcomes_of(request: Any, task: Attempt | TaskInfo) -> Outcomes:
    """Returns where a task's outcomes are kept."""
    task_id = task.id if isinstance(task, TaskInfo) else task.task_id
    if isinstance(backend := request.task.backend, DisabledBackend):
        return journal_of(request, task)
    # A Celery id may be used again, and so may the task ids of a server without a store.
    name = uuid.uuid5(uuid.NAMESPACE_OID, f"{task_id}/{task.key}/{task.tags.get(NONCE_TAG)}")
    return _InBackend(backend, f"outcome-{name}")


def journal_of(request: Any, task: Attempt | TaskInfo) -> _InJournal:
    """Returns the place that lasts as long as the task, whereas a backend's results expire."""
    task_id = task.id if isinstance(task, TaskInfo) else task.task_id
    return _InJournal(broker_of(request.app).client, task_id, task)


class _InBackend:
    """Backends have no common compare-and-set, so each side writes before it reads.

    The fence has two attempt numbers: up to the first no claim succeeds, and up to the second no
    outcome counts, since `close` has already answered that there is none.
    """

    def __init__(self, backend: Any, name: str) -> None:
        self._backend, self._name = backend, name

    def claim(self, outcome: Outcome) -> bool:
        self._write(outcome)
        closed_to, void_to = self._fence()
        if outcome.attempt <= void_to:  # Nobody else would remove its arguments.
            with contextlib.suppress(Exception):
                self.withdraw(outcome)
        return closed_to < outcome.attempt

    def is_closed(self, attempt: int) -> bool:
        return attempt <= self._fence()[0]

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
        sent = receipts(outcome.publishes)
        self._write(Outcome(outcome.attempt, outcome.state, sent, is_complete=True))

    def withdraw(self, outcome: Outcome) -> None:
        write_note(self._backend, f"{self._name}-{outcome.attempt}", None)

    def note_callbacks_sent(self) -> None:
        write_note(self._backend, f"{self._name}-sent", value=True)

    def has_sent_callbacks(self) -> bool:
        return bool(read_note(self._backend, f"{self._name}-sent"))

    def note_return(self, *, stands: bool) -> None:
        write_note(self._backend, f"{self._name}-returned", stands)

    def has_returned(self) -> bool:
        return bool(read_note(self._backend, f"{self._name}-returned"))

    def note_late_failure(self, attempt: int) -> None:
        write_note(self._backend, f"{self._name}-failed-late", attempt)

    def has_failed_late(self, attempt: int) -> bool:
        return bool(read_note(self._backend, f"{self._name}-failed-late") == attempt)

    def note_refusal(self, text: str) -> None:
        write_note(self._backend, f"{self._name}-refused", text)

    def refusal(self) -> str:
        return str(read_note(self._backend, f"{self._name}-refused") or "")

    def _fence(self) -> list[int]:
        return [int(each) for each in read_note(self._backend, self._name) or (0, 0)]

    def _write(self, outcome: Outcome) -> None:
        publishes = encode_publishes(outcome.publishes)
        note = [outcome.state, publishes, outcome.result, outcome.is_complete]
        write_note(self._backend, f"{self._name}-{outcome.attempt}", note)


class _InJournal:
    """Both sides send the task signals, which the server orders, and deletes with the task.

    A signal's name is an event and the attempt's number. A task that has ended takes none.
    """

    def __init__(self, client: Client, task_id: int, task: Attempt | TaskInfo) -> None:
        self._client, self._task_id, self._task = client, task_id, task

    def claim(self, outcome: Outcome) -> bool:
        try:
            self._add(_CLAIMED, outcome.attempt, msgspec.json.encode(outcome))
            content = _claims(self._detail()).get(outcome.attempt, b"")
        except TaskEndedError:
            return False
        except TaskUnknownError:
            self._require_access()
            return False  # It has been deleted.
        if content is None:
            raise ValueError("together with the task, it exceeds max_message_bytes")
        return bool(content)

    def is_closed(self, attempt: int) -> bool:
        detail = self._detail()
        names = (entry.name.partition(":") for entry in detail.entries)
        return detail.task.status.is_terminal or any(
            event == _CLOSED and attempt <= int(number) for event, _, number in names
        )

    def close(self, last_attempt: int) -> Outcome | None:
        try:
            return self._close(last_attempt)
        except PermissionDeniedError, TaskUnknownError, UnsupportedError:
            return None  # A claim is refused too, and warns.

    def _close(self, last_attempt: int) -> Outcome | None:
        detail = self._detail()
        # An attempt that has snoozed claims nothing more, and there may be any number of them.
        if (last_attempt, "snoozed") not in ((a.number, a.outcome) for a in detail.attempts):
            with contextlib.suppress(TaskEndedError, MailboxFullError):  # A claim fails too.
                self._add(_CLOSED, last_attempt)
            detail = self._detail()
        for number, content in _claims(detail).items():
            if content and number <= last_attempt:
                outcome = msgspec.json.decode(content, type=Outcome)
                is_complete = any(each.name == f"{_COMPLETED}:{number}" for each in detail.entries)
                return msgspec.structs.replace(outcome, is_complete=is_complete)
        return None

    def complete(self, outcome: Outcome) -> None:
        with contextlib.suppress(TaskEndedError, MailboxFullError):
            self._add(_COMPLETED, outcome.attempt)

    def withdraw(self, outcome: Outcome) -> None:
        with contextlib.suppress(TaskEndedError, MailboxFullError):
            self._add(_WITHDRAWN, outcome.attempt)

    def note_callbacks_sent(self) -> None:
        """Does nothing: without a backend, no task fails for its result."""

    def has_sent_callbacks(self) -> bool:
        return False

    def note_return(self, *, stands: bool) -> None:
        self._add_in_passing(_RETURNED, b"1" if stands else b"0")

    def has_returned(self) -> bool:
        return self._notes(_RETURNED)[-1:] == [b"1"]

    def note_late_failure(self, attempt: int) -> None:
        self._add_in_passing(_FAILED_LATE, b"%d" % attempt)

    def has_failed_late(self, attempt: int) -> bool:
        return b"%d" % attempt in self._notes(_FAILED_LATE)

    def note_refusal(self, text: str) -> None:
        self._add(_REFUSED, 0, text.encode())

    def refusal(self) -> str:
        notes = self._notes(_REFUSED)
        return (notes[-1] or b"").decode() if notes else ""

    def _notes(self, event: str) -> list[bytes | None]:
        try:
            entries = self._detail().entries
        except PermissionDeniedError, TaskUnknownError, UnsupportedError:
            return []  # A note is refused too, and warns.
        return [each.content for each in entries if each.name == f"{event}:0"]

    def _require_access(self) -> None:
        """Raises `PermissionDeniedError` if the task may be hidden from the token."""
        # A lease does not name its tenant. A token that is bound to one may not list two.
        wanted = TaskFilter(keys=[self._task.key], pools=[self._task.pool], tenants=["a", "b"])
        try:
            while_leased(lambda: list(self._client.list(wanted)))
        except PermissionDeniedError as error:
            raise PermissionDeniedError("the token may not use its queue or all tenants") from error

    def _add(self, event: str, number: int, content: bytes = b"") -> None:
        while_leased(lambda: self._client.signal(self._task_id, f"{event}:{number}", content))

    def _add_in_passing(self, event: str, content: bytes) -> None:
        """Gives up at the call's deadline, not the lease's: the hooks or the report are next."""
        self._client.signal(self._task_id, f"{event}:0", content)

    def _detail(self) -> TaskDetail:
        return while_leased(lambda: self._client.detail(self._task_id))


def _claims(detail: TaskDetail) -> dict[int, bytes | None]:
    """Returns those that stand, by attempt; None for one that is too large to be read."""
    closed_to, claims = 0, dict[int, bytes | None]()
    for entry in detail.entries:
        event, _, number = entry.name.partition(":")
        if event == _CLOSED:
            closed_to = max(closed_to, int(number))
        elif event == _CLAIMED and int(number) > closed_to:
            claims[int(number)] = entry.content
        elif event == _WITHDRAWN:
            claims.pop(int(number), None)
    return claims


Outcomes = _InBackend | _InJournal
