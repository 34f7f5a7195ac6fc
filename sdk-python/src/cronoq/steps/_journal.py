"""One attempt's view of its task's journal: its entries, and how the attempt has to end.

The first failed step, misuse or suspension becomes the attempt's `verdict`. Every later call raises
it again, and it replaces whatever the handler returns. Used from the event loop and from threads.

The theory of replay, with an example, is in the server's `engine/steps/__init__.py`.
"""

from __future__ import annotations

import asyncio
import re
import time
import weakref
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Literal, NamedTuple, Protocol

from msgspec.structs import replace

from cronoq._codec.payload import TRANSFORM_MARK, Codec, is_from_transform, is_sealed, transformed
from cronoq._proto import task_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import UnsupportedError
from cronoq.outcomes import Cancel, Permanent, Reject, Retryable, Snooze, Suspended
from cronoq.transport._reported import (
    Cancelled,
    Completed,
    Failed,
    Nacked,
    Outcome,
    Restarted,
    StepRecord,
    Suspension,
)

from ._backoffs import KEEPS_BACKOFF_SINCE, longest_backoff_s, replaces_backoff
from ._changes import Changes
from ._cut_off import CutOffSteps
from ._lease import LeaseState, Stop
from ._meaning import (
    contains,
    drop_tracebacks,
    is_shorter_snooze,
    longest_delay_s,
    meaning_of,
    reason_of,
)
from ._outages import outage_in
from ._result_order import ResultOrder
from ._running_steps import CancelWatch, RunningSteps
from ._siblings import Siblings
from ._unreplayed import STEP_KINDS, describe_signals, dropped_by_restart, growth_of, missed_by_wait

logger = SafeLogger("cronoq.worker")

JOURNALS_SINCE = 5
WORKFLOWS_SINCE = 6  # Step retries, `first`, compensation and restarts.
_NEARLY_FULL = 0.98  # The last chance for a handler that checks its fill only at its top.
NAME_MAX = 256
NAME_RULE = f"a name has 1 to {NAME_MAX} characters and no control characters"
_NAME = re.compile(rf"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{{1,{NAME_MAX}}}")
CONCURRENCY_HINT = "to wait in concurrent branches, make each branch a subtask"
# With names of the greatest length, so many still fit into a message.
UNHANDLED_MAX = 1000
# Turns of the loop in which steps that were requested together with a failed call can begin.
BEGINNING_TURNS = 4
# As many calls as a journal has rows by default.
REFUSALS_MAX = 10_000
# Beyond those, a handler pauses after so many calls. A finite loop still ends soon.
REFUSALS_PER_PAUSE = 100
REFUSAL_PAUSE_S = 0.01

Entry = task_pb2.JournalEntry
Key = tuple[Literal["step", "wait"], str]

_WAIT_KINDS = (task_pb2.ENTRY_KIND_SLEEP, task_pb2.ENTRY_KIND_RECEIVE, task_pb2.ENTRY_KIND_SUBTASK)
_NO_OUTCOME = (task_pb2.ENTRY_STATE_OPEN, task_pb2.ENTRY_STATE_LOST)
_ENDED = LeaseState(workers_pb2.Lease(), 0.0, 0.0, stop=Stop.LOST)


class JournalLimits(NamedTuple):
    """What a journal may hold; by default, what a server allows by default."""

    rows: int = 10_000
    size: int = 16 * 1024 * 1024


class JournalHost(Protocol):
    """What a journal needs of the worker."""

    codec: Codec

    @property
    def protocol_version(self) -> int:
        """The version that worker and server speak."""

    @property
    def journal_limits(self) -> JournalLimits:
        """The server's limits."""

    @property
    def is_stopping(self) -> bool:
        """Whether no further step may begin."""

    @property
    def max_output_bytes(self) -> int:
        """The most that one report may carry."""

    def record(self, run: Any, record: StepRecord) -> None:
        """Reports a step, and calls its `on_durable` at the receipt; callable from any thread.

        `run` is the object that the host made the journal with.
        """


class StepCancelled(Retryable):
    """The verdict after the handler cancelled a step; an error of its own takes precedence."""


class Journal:
    """The journal of one running attempt.

    Attributes:
        steps: The steps and compensations that the attempt began with, by name.
        waits: Its waits likewise, except for the parts of a `first`.
        winners: The winning wait of each `first` that is over, by the name of the `first`.
        called: The steps and waits that the handler has called in this attempt.
        unawaited: The waits that it has made since the last error, and has passed to no call.
        ending: What a `Suspended` verdict reports.
        confirmed: Records of this attempt whose receipt has come.
        excludes_older_workers: Set by an integration whose records SDKs up to 0.5.1 would misread.
        guard: Lets an integration reject what a step has done, given its name and error, or what
            the handler has done between steps, given "". It returns the verdict that it has set.
    """

    def __init__(self, run: LeaseState, host: JournalHost, entries: Iterable[Entry] = ()) -> None:
        self.run = run
        self.host = host
        self.codec = host.codec
        self.running = RunningSteps()
        self.lock = self.running.lock
        self.verdict: BaseException | None = None
        self.ending: Suspension | Restarted = Suspension(())
        self.version_needed = JOURNALS_SINCE
        self.steps: dict[str, Entry] = {}
        self.waits: dict[str, Entry] = {}
        self.winners: dict[str, Entry] = {}
        self.changes = Changes(run.message.tried)
        self.siblings = Siblings()
        self.excludes_older_workers = False
        self.called: set[Key] = set()
        self.calls = self.confirmed = 0
        self.dropped_wait: str | None = None
        self.unawaited: set[str] = set()
        self.guard: Callable[[str, BaseException | None], BaseException | None] | None = None
        self._newest: Key | None = None
        self._withheld: dict[Key, None] = {}
        self._delivered: dict[Key, None] = {}
        self._raised: list[BaseException] = []
        self._escaped: tuple[tuple[str, BaseException], ...] = ()
        self._sent = self._sent_bytes = 0
        self._has_new_outcome = self._is_closed = False
        self._cleanups: tuple[Callable[[], object], ...] | None = ()
        self._step_errors = self._refusals = self._futile_calls = 0
        self._first_refusal: tuple[BaseException, TracebackType | None] | None = None
        self._delay_s = 0.0
        self._wants_backoff = self._is_given_back = False
        self._backoffs: tuple[workers_pb2.StepRetry, ...] = ()
        self._failed_step = self._undecodable_signal = self._unknown_change = ""
        self._step_retry: workers_pb2.StepRetry | None = None
        self._cut_off: CutOffSteps | None = None
        self._entries = list(entries)
        for entry in self._entries:
            self._load(entry)
        self._held_failures = 0
        self._fresh_failures = 0
        results = [entry for entry in self.steps.values() if _is_result(entry)]
        journal = weakref.ref(self)  # A cycle would keep the entries until a collection.
        self.order = ResultOrder(
            results, self.running, lambda: _is_failing(journal()), run.message.timeout_s
        )

    def _load(self, entry: Entry) -> None:
        kind, name = entry.kind, entry.name
        if kind in STEP_KINDS:
            self.steps[name] = entry
            self.changes.load(("step", name), entry.before)
            if kind != task_pb2.ENTRY_KIND_STEP or entry.state != task_pb2.ENTRY_STATE_OPEN:
                self._newest = ("step", name)
        elif kind == task_pb2.ENTRY_KIND_RESTART:
            self.run.payload, self.run.content_type = entry.content, entry.content_type
        elif kind in _WAIT_KINDS:
            self.changes.load(("wait", entry.first or name), "")
            if not entry.first:
                self.waits[name] = entry
                self._newest = ("wait", name)
            elif entry.state not in _NO_OUTCOME:
                self.winners[entry.first] = entry
                self._newest = ("wait", entry.first)

    def has_wait(self, name: str) -> bool:
        """Whether the attempt began with a wait or a `first` of this name."""
        return name in self.waits or name in self.winners

    def wait_entry(self, wait: workers_pb2.JournalWait) -> Entry | None:
        """The entry of a wait outside a `first`."""
        return self.waits.get(wait.name)

    def winner_entry(self, suspension: Suspension) -> Entry | None:
        """The entry that won a `first`."""
        return self.winners.get(suspension.first)

    # --- replay (WP-64) -------------------------------------------------------------------------

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier attempt has been where the handler is."""
        return self._newest is not None

    def note_replayed(self, key: Key) -> None:
        """A call was answered by its entry."""
        if key == self._newest:
            self._newest = None
        if self._cut_off is not None:
            self._cut_off.note_replayed(is_wait=key[0] == "wait")

    def note_replayed_failure(self, step: str) -> None:
        """A step's entry is a failure, which the handler is about to learn."""
        self.withhold([("step", step)])
        self._cut_off = self._cut_off or CutOffSteps(self.run.task_id)

    def note_begun(self, step: str) -> None:
        """A step's function is about to run."""
        self.changes.note_begun(step)
        self.siblings.note_begun(step)
        if self._cut_off is None or self.changes.has_reached(step):
            return
        if self._withheld or self.running.is_failure_propagating:
            self._cut_off.note_begun(step)

    def warn_of_dropped_signals(self) -> None:
        """The handler restarts. No error, since a deploy may have removed these receives."""
        if dropped := dropped_by_restart(self._entries, self.called):
            logger.warning(
                "task %d: its restart drops %s that the replay has not reached; restart only "
                "after the recorded receives, and guard a lower count with changed()",
                self.run.task_id,
                describe_signals(dropped),
            )

    def warn_of_missed_signals(self, waits: Iterable[workers_pb2.JournalWait]) -> None:
        """The handler suspends; see `warn_of_dropped_signals`."""
        signals = {wait.signal for wait in waits if wait.signal}
        if signals and (missed := missed_by_wait(self._entries, self.called, signals)):
            logger.warning(
                "task %d: its new wait misses %s taken by receives that this code has not called; "
                "if one was renamed, or moved into or out of a first, keep its old form with "
                "changed()",
                self.run.task_id,
                describe_signals(missed),
            )

    def end_replay(self) -> None:
        """A call has no entry."""
        self._newest = None

    # --- calls ----------------------------------------------------------------------------------

    def require(self, what: str, version: int = JOURNALS_SINCE, name: str | None = None) -> None:
        """The checks that every call begins with."""
        self.calls += 1
        if (verdict := self.check()) is not None:
            raise self._refusal(verdict)
        if self.run.stop is not None or self._is_closed:
            raise asyncio.CancelledError
        if self.host.protocol_version < version:
            lacks = "keeps no journals" if version == JOURNALS_SINCE else "is too old for it"
            text = f"{_label(what, name)}: unsupported: this server or its store {lacks}"
            self.fail(text)
            raise UnsupportedError(text)
        self.version_needed = max(self.version_needed, version)
        if (outer := self.running.current) is not None:
            text = f"is inside step {outer.name!r}: steps do not nest"
            raise self.fail(f"{_label(what, name)} {text}")
        if isinstance(self.ending, Suspension) and self.ending.waits:
            raise self.fail(
                f"{_label(what, name)} began beside wait {self.ending.waits[0].name!r}: "
                f"one wait at a time, or several in one all() or first(); {CONCURRENCY_HINT}"
            )

    def _refusal(self, verdict: BaseException) -> BaseException:
        """What a call raises after the verdict. A loop that catches it would block the worker."""
        self._refusals += 1
        if self._refusals == 1:
            self._first_refusal = verdict, verdict.__traceback__
        elif self._first_refusal and self._first_refusal[0] is verdict:
            # Each raise adds its frames, and a loop may log them each time.
            BaseException.with_traceback(*self._first_refusal)
        if self._refusals < REFUSALS_MAX:
            return verdict
        if self._refusals == REFUSALS_MAX:
            logger.warning(
                "task %d: its handler keeps calling steps after an error, and is unwound; "
                "let the error pass, and use Step(retries=…) in place of a loop",
                self.run.task_id,
            )
        return Suspended()  # It passes `except Exception`; the verdict still ends the attempt.

    def take_pause(self) -> bool:
        """Counts a call, and returns whether it has to wait for `REFUSAL_PAUSE_S` first.

        No exception ends a loop that catches `BaseException`, but others can run beside it.
        """
        if self.verdict is None and self.run.stop is None and not self._is_closed:
            return False
        self._futile_calls += 1
        if self._futile_calls == 2 * REFUSALS_MAX:
            logger.error(
                "task %d: its handler cannot be unwound, and keeps its slot until it returns; "
                "catch Exception instead of BaseException around steps and waits",
                self.run.task_id,
            )
        return self._futile_calls > REFUSALS_MAX and self._futile_calls % REFUSALS_PER_PAUSE == 0

    def pause_blocking(self) -> None:
        """Makes the pause of `take_pause` in a thread."""
        if self.take_pause() and asyncio._get_running_loop() is None:
            time.sleep(REFUSAL_PAUSE_S)

    def claim(self, key: Key, version: int = JOURNALS_SINCE) -> None:
        """Begins a step or wait."""
        what, name = key
        self.require(what, version, name)
        if not is_name(name):
            raise self.fail(f"{_label(what, name)}: {NAME_RULE}")
        if key in self.called:
            raise self.fail(f"{what} name {name!r} is used twice; in a loop, add the index to it")
        if change := self.changes.visit(key):
            self._unknown_change = change
            raise self.decide(Reject(f"this code predates the change '{change}'"))
        self.called.add(key)
        self._delivered.clear()  # WP-80: the handler has acted on them.
        self.running.note_call()

    def decode(self, key: Key, entry: Entry, as_type: Any) -> Any:
        """Decodes the content of an entry, or fails the task; a transform's outage is retried."""
        try:
            return self.codec.decode(entry.content, entry.content_type, as_type)
        except Exception as error:
            what = f"the result of {entry.name!r}"
            if outage := outage_in(error, f"{what} cannot be unwrapped"):
                raise self.decide(outage) from error
            if entry.kind == task_pb2.ENTRY_KIND_RECEIVE and self.verdict is None:
                if is_from_transform(error) or is_sealed(
                    self.codec, entry.content, entry.content_type
                ):
                    raise self.fail(
                        f"the signal for '{entry.name}' cannot be unwrapped: {reason_of(error)}; "
                        "a redrive keeps it, unless it goes back to this wait"
                    ) from error
                # WP-54: servers below version 6 recognize this wording.
                what, self._undecodable_signal = f"the signal for '{entry.name}'", key[1]
            raise self.fail(f"{what} is not decodable: {reason_of(error)}") from error

    def encode(
        self, what: str, value: Any, content_type: str = "", step: str = ""
    ) -> tuple[bytes, str]:
        """Encodes a value for a report, or fails the task; see `fail` for `step`.

        Bytes with a content type, such as a task function's arguments, are encoded already.
        """
        try:
            if isinstance(value, bytearray | memoryview) and TRANSFORM_MARK in (content_type or ""):
                value = bytes(value)
            if content_type and type(value) is bytes:
                content, media = transformed(value, content_type, self.codec)
            else:
                content, media = self.codec.encode(value)
        except Exception as error:
            if not step and (outage := outage_in(error, f"{what} not encodable")):
                raise self.decide(outage) from error
            raise self.fail(f"{what} not encodable: {reason_of(error)}", step) from error
        if type(content) is not bytes or type(media) is not str or not media.isascii():
            raise self.fail(f"{what} not encodable: the codec gave no bytes", step)
        self.require_size(what, len(content), step)
        return content, media

    def require_size(self, what: str, size: int, step: str = "") -> None:
        """Fails the task if a report cannot carry so many bytes."""
        if size > (limit := self.host.max_output_bytes):
            raise self.fail(f"{what} too large ({size} > {limit})", step)

    def send(self, record: StepRecord, confirmed_before: int) -> None:
        """Reports a record with its place among the others (WP-81)."""
        with self.lock:
            record.overlaps = self._sent - confirmed_before
            record.siblings = self.siblings.take(record.name)
            record.excludes_older_workers = self.excludes_older_workers
            if self._withheld:
                record.withheld = sum(what == "step" for what, _ in self._withheld)
            if record.failure and not record.will_retry:
                self._withheld["step", record.name] = None
            self._sent += 1
            self._sent_bytes += len(record.output) + len(record.failure)
            if record.compensation is not None:
                self._sent_bytes += len(record.compensation.payload)
            self.host.record(self.run, record)

    def note_outcome(self) -> None:
        """An outcome is sent whose receipt nobody awaits; it renews the budget all the same."""
        self._has_new_outcome = True

    def note_receipt(self, *, is_outcome: bool) -> None:
        """A record is durable."""
        with self.lock:
            self.confirmed += 1
            self.siblings.note_receipt()
            self._has_new_outcome |= is_outcome

    # --- verdicts -------------------------------------------------------------------------------

    def fail(self, message: str, step: str = "") -> BaseException:
        """Fails the task for good, unless there is a verdict already; returns what to raise.

        If the result of a `step` is at fault, a milder verdict is replaced: it would run it again.
        """
        error = Permanent(message)
        if step:
            self.fail_attempt(step, error)
        return self.decide(error)

    def fail_unawaited(self, name: str) -> BaseException:
        """Fails the task, which would otherwise skip a wait such as an approval."""
        return self.fail(
            f"wait {name!r} was never awaited: add await, or in a sync handler use "
            "sleep_blocking, receive_blocking or subtask_blocking"
        )

    def check(self) -> BaseException | None:
        """Returns the verdict that keeps the handler from going on or succeeding, if any."""
        if self.dropped_wait is not None:
            return self.fail_unawaited(self.dropped_wait)
        if self.guard is not None and not self.running.by_name:
            self.guard("", None)
        return self.verdict

    def decide(self, verdict: BaseException) -> BaseException:
        """Sets the verdict unless there is one; returns what to raise."""
        with self.lock:
            if self.verdict is None:
                self.verdict = verdict
            return self.verdict

    def is_passed_on(self, error: BaseException) -> bool:
        """Whether a step's function only passes on the verdict.

        A sibling's ordinary error may be its own too, as when both await one future.
        """
        if error is not self.verdict:
            return False
        is_special = isinstance(error, Suspended | StepCancelled | Snooze | Reject)
        return is_special or _ends_task(error) or not self._failed_step

    def fail_attempt(
        self,
        step: str,
        error: BaseException,
        retry: workers_pb2.StepRetry | None = None,
        *,
        least_delay_s: float = 0,
    ) -> None:
        """A step ended without an outcome; with `retry`, by a try of its own."""
        with self.lock:
            self._step_errors += 1
            self._delay_s = max(self._delay_s, longest_delay_s(error), least_delay_s)
            if not replaces_backoff(error):
                self._wants_backoff = True
                if retry is not None:
                    self._backoffs += (retry,)
            if not self._failed_step:
                self._failed_step, self._step_retry = step, retry
            elif retry is None and self._step_retry is not None:
                # WP-82: the task's attempts are spent on this step.
                self._failed_step, self._step_retry = step, None
            # Nothing that uses no attempt may hide this failure, or the step would get a free try.
            is_free = _means(self.verdict, Snooze, Reject)
            is_final = _ends_task(error) and not _ends_task(self.verdict)
            if is_free or is_final or isinstance(self.verdict, Suspended | StepCancelled):
                self.verdict = error
            self.decide(error)

    def give_back(self, error: BaseException) -> None:
        """A step has snoozed or rejected the attempt, which is no failure (WP-53, WP-94)."""
        with self.lock:
            self._step_errors += 1
            self._delay_s = max(self._delay_s, longest_delay_s(error))
            self._is_given_back = True
            is_longer = self.verdict is not None and is_shorter_snooze(self.verdict, error)
            adds_delay = _means(self.verdict, Reject) and _means(error, Snooze)
            if is_longer or adds_delay or isinstance(self.verdict, Suspended):
                self.verdict = error
            self.decide(error)

    def yields_to(self, error: BaseException) -> bool:
        """Whether the handler's error replaces the verdict.

        It may explain a cancellation, or answer the only error of a step with a snooze (WP-94).
        """
        if isinstance(self.verdict, StepCancelled):
            is_free = self._is_given_back and _means(error, Snooze, Reject)
            return not (is_free or isinstance(error, asyncio.CancelledError))
        return (
            self._step_errors == 1
            and self.verdict is not None
            and isinstance(meaning_of(error), Snooze)
            and not isinstance(meaning_of(self.verdict), Permanent | Cancel | Reject | Snooze)
        )

    def note_cancelled(self, step: str, *, is_cut_off: bool = False) -> None:
        """A cancellation reached a step, so the handler saw what a replay would not show it.

        If it ended the function, which will run again, it also counts beside a sibling's error.
        """
        counts = is_cut_off and not isinstance(self.verdict, Suspended | StepCancelled)
        if self.run.stop is None and (self.verdict is None or counts):
            text = (
                f"step {step!r} was cancelled; to limit it, use the step timeout: Step(timeout=…)"
            )
            self.fail_attempt(step, StepCancelled(text))

    def note_escaped(self, step: str, error: BaseException) -> None:
        """A step raised a `BaseException`, which is a failure only if the handler lets it pass."""
        with self.lock:
            self._escaped += ((step, error),)

    def note_uncaught(self, error: BaseException) -> None:
        """The handler has raised this; the verdict must not hide what escaped from a step."""
        if self.run.stop is None and self.verdict is not None:
            for step, escaped in self._escaped:
                if contains(error, escaped):
                    self.fail_attempt(step, escaped)

    # --- failures on their way to the handler (WP-53, WP-80) ------------------------------------

    def withhold(self, keys: Iterable[Key]) -> None:
        """These entries have failed, and the handler is about to learn it."""
        with self.lock:
            self._withheld.update(dict.fromkeys(keys))

    def deliver(self, keys: Iterable[Key]) -> None:
        """The handler learns how these entries ended."""
        with self.lock:
            for key in keys:
                if self._withheld.pop(key, True) is None:
                    self._delivered[key] = None

    async def hold_back(self, error: BaseException, keys: list[Key]) -> None:
        """Waits until the caller may raise the error of a call: when no step is running."""
        self._raised.append(error)
        self.unawaited.clear()
        if self.running.current is not None:
            return
        watch = CancelWatch(self.running)
        self._held_failures += 1
        try:
            if self.verdict is None:
                await self._let_siblings_begin()
            await self.running.idle(watch)
            # Together with a failure that has just come, which a task group would else cut off.
            while self._fresh_failures and self.verdict is None:
                await asyncio.sleep(0)
                await self.running.idle(watch)
            if self.verdict is None:
                self.running.note_failure_raised()
        except asyncio.CancelledError:
            if keys and not watch.follows_failure:
                self.note_cancelled(keys[0][1])
            raise
        finally:
            self._held_failures -= 1
            self.deliver(keys)

    async def _let_siblings_begin(self) -> None:
        self._fresh_failures += 1
        try:
            for _ in range(BEGINNING_TURNS + 2 * self.order.is_holding):
                await asyncio.sleep(0)
        finally:
            self._fresh_failures -= 1
        if self._held_failures > 1:  # The earlier ones go first.
            await asyncio.sleep(0)

    def hold_back_blocking(self, error: BaseException, keys: list[Key]) -> None:
        """See `hold_back`."""
        self._raised.append(error)
        self.unawaited.clear()
        if self.running.current is None and asyncio._get_running_loop() is None:
            self.running.idle_blocking()
        self.deliver(keys)

    # --- what the handler may ask ---------------------------------------------------------------

    def _failure_place(self, step: str = "") -> str:
        """Where a failure now would be: at a step, or after so many calls (WP-82)."""
        if not step or self._step_retry is None:
            step = self._failed_step or step
        if step:
            return f"step:{step}"
        return f"call:{len(self.called)}" if self.called else ""

    def is_last(self, message: workers_pb2.Lease) -> bool:
        """Whether a failure now would end the task (WP-83)."""
        step = self.running.current
        if step is not None and step.tries:
            return step.is_last_try
        if (step is None and self._step_retry is not None) or not message.HasField("last_attempt"):
            return False
        has_moved = self._failure_place(step.name if step else "") != message.last_attempt.place
        return not (message.last_attempt.renewable and self._has_new_outcome and has_moved)

    def fill(self, message: workers_pb2.Lease) -> float:
        """The used fraction of the nearer limit (WP-87)."""
        limits = self.host.journal_limits
        rows = (message.journal + self._sent) / limits.rows
        size = (message.journal_bytes + self._sent_bytes) / limits.size
        fill = min(1.0, max(rows, size))
        if self.is_replaying and (
            self.calls or fill + growth_of(self._entries, rows, size) < _NEARLY_FULL
        ):
            return 0.0  # A restart here would drop the outcomes that are yet to be replayed.
        return fill

    # --- the attempt's end ----------------------------------------------------------------------

    def interrupt(self) -> None:
        """The attempt was asked to stop."""
        self.running.interrupt()

    def close(self) -> None:
        """The handler has ended: no further call begins."""
        with self.lock:
            self._is_closed = True

    def explain(self, outcome: Outcome) -> Outcome:
        """Adds what a redrive, the attempt budget and later attempts need to know."""
        match outcome:
            case Failed():
                return self._explain_failure(replace(outcome, tried_steps=self.changes.tried))
            case Cancelled(reason):
                return Cancelled(reason, self.changes.tried)
            case Nacked(reason):
                return Nacked(reason, self._unknown_change)
            case Completed() | Restarted() if self.unawaited:
                # Not an error: a handler may make a wait that only one of its branches needs.
                logger.warning(
                    "task %d: wait %r was never awaited, so it never began; await it, or to start "
                    "a task without waiting, submit it in a step",
                    self.run.task_id,
                    min(self.unawaited),
                )
                return outcome
            case _:
                return outcome

    def _explain_failure(self, failure: Failed) -> Failed:
        if failure.permanent:
            unhandled = [*self._delivered, *self._withheld][:UNHANDLED_MAX]
            return replace(
                failure,
                unhandled_steps=tuple(name for what, name in unhandled if what == "step"),
                unhandled_waits=tuple(name for what, name in unhandled if what == "wait"),
                undecodable_signal=self._undecodable_signal,
            )
        if self.run.stop is not None:
            return failure
        failure = failure.delayed(self._delay_s)
        if self._step_errors > 1 and self.host.protocol_version >= KEEPS_BACKOFF_SINCE:
            is_applied = failure.retry_after_s is None or failure.keeps_backoff
            applied = self._step_retry if is_applied else None
            failure = failure.delayed(longest_backoff_s(self._backoffs, applied))
            if self._wants_backoff and self._step_retry is None and not is_applied:
                # One step's delay does not replace the task's backoff for another.
                failure = replace(failure, keeps_backoff=True)
        return replace(failure, place=self._failure_place(), step_retry=self._step_retry)

    def at_release(self, cleanup: Callable[[], object]) -> None:
        """Calls `cleanup` when the attempt's steps and threads are over, or now if they are."""
        if self._cleanups is None:
            cleanup()
        else:
            self._cleanups += (cleanup,)

    def release(self) -> None:
        """Breaks the cycles that would keep megabytes until the collector runs."""
        cleanups, self._cleanups = self._cleanups, None
        for cleanup in cleanups or ():
            cleanup()
        for error in (*self._raised, self.verdict):
            if error is not None:
                drop_tracebacks(error)
        for held in (self._raised, self._entries, self.steps, self.waits, self.winners):
            held.clear()
        self.ending, self._escaped, self._first_refusal = Suspension(()), (), None
        if not self.running.by_name:
            self.run, self.verdict = _ENDED, None


def _means(error: BaseException | None, *kinds: type[Exception]) -> bool:
    return error is not None and isinstance(meaning_of(error), kinds)


def _ends_task(error: BaseException | None) -> bool:
    return _means(error, Permanent, Cancel)


def _is_result(entry: Entry) -> bool:
    return entry.kind != task_pb2.ENTRY_KIND_STEP or entry.state == task_pb2.ENTRY_STATE_DONE


def _is_failing(journal: Journal | None) -> bool:
    return journal is None or journal.verdict is not None or journal._held_failures > 0


def _label(what: str, name: str | None) -> str:
    return what if name is None else f"{what} {name!r:.300}"


def is_name(name: object) -> bool:
    """Whether a server accepts this name."""
    if not isinstance(name, str):
        return False
    return (0 < len(name) <= NAME_MAX and name.isprintable()) or _NAME.fullmatch(name) is not None
