"""Sleeps, receives and subtasks: returns their recorded results, or suspends the attempt."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from cronoq._proto import task_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.outcomes import ReceiveTimeoutError, SubtaskFailedError, Suspended
from cronoq.transport._convert import read_failure, read_status
from cronoq.transport._reported import Suspension

from ._execution import CALL_ERRORS
from ._journal import (
    CONCURRENCY_HINT,
    NAME_RULE,
    REFUSAL_PAUSE_S,
    WORKFLOWS_SINCE,
    Entry,
    Journal,
    Key,
    is_name,
)

logger = SafeLogger("cronoq.worker")

T_co = TypeVar("T_co", covariant=True)

WaitError = ReceiveTimeoutError | SubtaskFailedError


class Wait(Generic[T_co]):  # noqa: UP046 - declared covariant
    """A sleep, receive or subtask. Must be awaited, or passed to a call such as `all`."""

    __slots__ = ("_as_type", "_calls_before", "_journal", "_message", "_uses", "_won")

    def __init__(self, journal: Journal, message: workers_pb2.JournalWait, as_type: Any) -> None:
        self._journal = journal
        self._message = message
        self._as_type = as_type
        self._calls_before = journal.calls
        self._uses = 0
        self._won: Entry | None = None
        journal.unawaited.add(message.name)

    def __del__(self) -> None:
        # A wait that was kept across a journal call is either used, or was collected for an
        # `all` that a failed step prevented.
        if self._journal.calls == self._calls_before:
            self._journal.dropped_wait = self._message.name

    def __bool__(self) -> bool:
        raise self._journal.fail_unawaited(self._message.name)

    def __repr__(self) -> str:
        return f"Wait({self._message.name!r})"

    def __await__(self) -> Generator[Any, None, T_co]:
        results: list[T_co] = yield from AllWaits(self._journal, (self,)).run().__await__()
        return results[0]

    def _warn_if_restarted(self) -> None:
        # Not an error: a handler may want this, as for an idle timeout.
        if self._uses == 1 and (self._message.limit_s > 0 or self._message.HasField("subtask")):
            logger.warning(
                "wait %r was used before and begins again, with a new time limit or subtask; "
                "make a new wait if that is intended, or use an instant for a shared deadline",
                self._message.name,
            )

    def _warn_if_reopened(self) -> None:
        if self._won is not None and self._message.signal:
            logger.warning(
                "receive %r won a first and now waits for another signal; "
                "make a new wait if that is intended, or use the winner's value",
                self._message.name,
            )
        else:
            self._warn_if_restarted()

    def _error(self, entry: Entry) -> WaitError | None:
        if entry.kind == task_pb2.ENTRY_KIND_SLEEP or entry.state == task_pb2.ENTRY_STATE_DONE:
            return None
        if entry.kind == task_pb2.ENTRY_KIND_RECEIVE:
            return ReceiveTimeoutError(f"no signal {self._message.signal!r} in time", entry.name)
        status = read_status(entry.status or task_pb2.TASK_STATUS_FAILED)
        text = f"subtask {entry.name!r} {status.name.lower()}: {entry.message}".removesuffix(": ")
        return SubtaskFailedError(
            text,
            entry.name,
            entry.task_id,
            status,
            entry.message,
            superseded_by=entry.superseded_by,
            failure=read_failure(entry),
        )

    def _value(self, key: Key, entry: Entry) -> Any:
        if entry.kind == task_pb2.ENTRY_KIND_SLEEP:
            return None
        return self._journal.decode(key, entry, self._as_type)


@dataclass(frozen=True, slots=True)
class Winner(Generic[T_co]):  # noqa: UP046 - declared covariant
    """The wait that ended a `first`.

    Attributes:
        name: Its name.
        index: Its position among the arguments, from 0.
        value: Its result.
    """

    name: str
    index: int
    value: T_co


class _WaitCall:
    """One call that takes waits."""

    def __init__(self, journal: Journal, waits: Sequence[Wait[Any]]) -> None:
        self._journal = journal
        self._waits = waits
        self._failed: list[Key] = []

    async def run(self) -> Any:
        """Returns the call's result, or unwinds the handler."""
        if self._journal.take_pause():
            await asyncio.sleep(REFUSAL_PAUSE_S)
        await self._journal.order.catch_up(self._journal.run)
        await self._journal.order.await_late_receipts(self._journal.run)
        try:
            result = self._resolve()
        except CALL_ERRORS as error:
            await self._journal.hold_back(error, self._failed)
            raise
        if result is not None:
            return result
        try:
            # Calls gathered with this one get to fail now, instead of silently running in sequence.
            await asyncio.sleep(0)
        finally:
            self._journal.decide(Suspended())
        raise self._journal.decide(Suspended())

    def run_blocking(self) -> Any:
        """See `run`."""
        self._journal.pause_blocking()
        try:
            result = self._resolve()
        except CALL_ERRORS as error:
            self._journal.hold_back_blocking(error, self._failed)
            raise
        if result is None:
            raise self._journal.decide(Suspended())
        return result

    def _resolve(self) -> Any:
        """Returns None if the attempt has to suspend."""
        if not all(isinstance(wait, Wait) for wait in self._waits):
            raise self._journal.fail("expected sleeps, receives and subtasks, each as one argument")
        with self._journal.lock:
            self._journal.unawaited.difference_update(wait._message.name for wait in self._waits)
            return self._result()

    def _result(self) -> Any:
        raise NotImplementedError

    def _open(self, suspension: Suspension) -> None:
        journal = self._journal
        journal.end_replay()
        if journal.running.by_name:
            name, step = suspension.first or suspension.waits[0].name, min(journal.running.by_name)
            raise journal.fail(
                f"wait {name!r} began while step {step!r} is running; {CONCURRENCY_HINT}"
            )
        journal.require_size("waits", workers_pb2.Suspend(waits=suspension.waits).ByteSize())
        journal.warn_of_missed_signals(suspension.waits)
        journal.ending = suspension

    def _another_kind(self, name: str) -> BaseException:
        return self._journal.fail(f"wait {name!r} is recorded as another kind; give it a new name")


class AllWaits(_WaitCall):
    """`all`, `all_settled`, or a single wait (WP-56)."""

    def __init__(
        self, journal: Journal, waits: Sequence[Wait[Any]], *, raises: bool = True
    ) -> None:
        super().__init__(journal, waits)
        self._raises = raises

    def _result(self) -> list[Any] | None:
        journal = self._journal
        for wait in self._waits:
            journal.claim(("wait", wait._message.name))
        entries = [self._ended_entry(wait._message, wait._won) for wait in self._waits]
        pairs = list(zip(self._waits, entries, strict=True))
        if pending := [wait for wait, entry in pairs if entry is None]:
            for wait in pending:
                wait._warn_if_reopened()
            self._open(Suspension([wait._message for wait in pending]))
            return None
        ended = [(wait, entry, wait._error(entry)) for wait, entry in pairs if entry is not None]
        for wait, entry, error in ended:
            wait._uses = wait._uses or 1
            journal.note_replayed(("wait", entry.name))
            if error is not None:
                self._failed.append(("wait", entry.name))
        journal.withhold(self._failed)
        results = []
        for wait, entry, error in ended:
            if error is not None and self._raises:
                raise error
            results.append(error or wait._value(("wait", entry.name), entry))
        journal.deliver(self._failed)
        return results

    def _ended_entry(self, wait: workers_pb2.JournalWait, won: Entry | None) -> Entry | None:
        # Other winners begin again: a handler may count on a second approval or pause.
        # An older worker may have submitted a subtask again; its record then counts.
        if won is not None and wait.HasField("subtask") and wait.name not in self._journal.waits:
            return won
        entry = self._journal.wait_entry(wait)
        if wait.name in self._journal.winners or (entry and entry.kind != entry_kind(wait)):
            raise self._another_kind(wait.name)
        return entry if entry is not None and entry.state != task_pb2.ENTRY_STATE_OPEN else None


class FirstWait(_WaitCall):
    """`first` (WP-85)."""

    def __init__(self, journal: Journal, name: str, waits: Sequence[Wait[Any]]) -> None:
        super().__init__(journal, waits)
        self._name = name

    def _result(self) -> Winner[Any] | None:
        journal, name = self._journal, self._name
        key: Key = ("wait", name)
        journal.claim(key, WORKFLOWS_SINCE)
        messages = [wait._message for wait in self._waits]
        names = [message.name for message in messages]
        if not names or len(set(names)) < len(names):
            raise journal.fail(f"first {name!r} needs one or more waits, with different names")
        if not all(map(is_name, names)):
            raise journal.fail(f"a wait of first {name!r}: {NAME_RULE}")
        if name in journal.waits:
            raise self._another_kind(name)
        suspension = Suspension(messages, name)
        if (entry := journal.winner_entry(suspension)) is None:
            for wait in self._waits:
                wait._warn_if_restarted()
            self._open(suspension)
            return None
        for wait in self._waits:
            wait._uses += 1
            wait._won = None
        journal.note_replayed(key)
        if entry.name not in names:
            raise journal.fail(f"first {name!r} was won by {entry.name!r}, which it no longer has")
        index = names.index(entry.name)
        if entry.kind != entry_kind(messages[index]):
            raise self._another_kind(entry.name)
        if (error := self._waits[index]._error(entry)) is not None:
            self._failed.append(key)
            journal.withhold(self._failed)
            raise error
        self._waits[index]._won = entry
        return Winner(entry.name, index, self._waits[index]._value(key, entry))


def entry_kind(wait: workers_pb2.JournalWait) -> task_pb2.EntryKind.ValueType:
    """The kind of entry that a wait becomes."""
    if wait.HasField("subtask"):
        return task_pb2.ENTRY_KIND_SUBTASK
    return task_pb2.ENTRY_KIND_RECEIVE if wait.signal else task_pb2.ENTRY_KIND_SLEEP
