"""Replays a step, or runs its function and records the outcome: on a loop or in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import threading
import time
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable
from typing import Any, get_origin

from cronoq import _forks
from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._codec.hints import has_untyped_part, is_untyped, return_type, warn_if_untyped
from cronoq._codec.payload import JSON_TYPE, require_decodable
from cronoq._codec.records import require_same_fields
from cronoq._codec.type_parts import record_types
from cronoq._proto import task_pb2, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq._signal_exit import is_signal_exit
from cronoq.failures import FailureInfo
from cronoq.outcomes import (
    Cancel,
    Permanent,
    Reject,
    Retryable,
    Snooze,
    StepFailedError,
    Suspended,
    failure_of,
    with_failure,
)
from cronoq.transport._convert import read_failure
from cronoq.transport._reported import FAILURE_INFO_SINCE, StepRecord, clean_message

from . import _deferred_cancel
from ._anyio_threads import warn_if_abandoned
from ._attempt_threads import start_in_thread, thread_call_of, threads_ended
from ._backoffs import replaces_backoff
from ._journal import (
    JOURNALS_SINCE,
    NAME_RULE,
    REFUSAL_PAUSE_S,
    WORKFLOWS_SINCE,
    Entry,
    Journal,
    Key,
    is_name,
)
from ._meaning import describe, longest_delay_s, meaning_of, message_of, reason_of
from ._options import INFER, Step
from ._result_warnings import has_typed_dict, warn_of_lost_class, warn_of_lost_keys, warn_of_sets
from ._running_steps import INSIDE, CancelWatch, RunningStep

logger = SafeLogger("cronoq.worker")

ERROR_TYPE_MAX = 128
# What a call raises other than a cancellation.
CALL_ERRORS = (Exception, SystemExit, Suspended, BaseExceptionGroup)
_NO_RECORDS: frozenset[type] = frozenset()

# Makes a context manager around the function of a step; tracing sets it.
AROUND_STEP: contextvars.ContextVar[Callable[[str], contextlib.AbstractContextManager[Any]]] = (
    contextvars.ContextVar("cronoq_around_step", default=contextlib.nullcontext)
)
# Returns what is called instead of a step's function; the test driver sets it.
REPLACE_CALL: contextvars.ContextVar[
    Callable[[str, functools.partial[Any]], Callable[[], Any]] | None
] = contextvars.ContextVar("cronoq_replace_call", default=None)
# Whether this task's last step has deferred a cancellation.
_HAS_OUTLASTED = contextvars.ContextVar("cronoq_has_outlasted", default=False)


class Withdrawn(Exception):
    """Ends a step without deciding it. The integration that raises it may call it again."""


class CancelledError(Exception):
    """Stands for a function's own `asyncio.CancelledError`, which task groups would ignore."""


class StepExecution:
    """One call of `step`."""

    kind = task_pb2.ENTRY_KIND_STEP
    yields_to_stop = True
    is_settled = False
    """Whether the journal implies its result, so that it waits neither for a turn nor a receipt."""

    def __init__(self, journal: Journal, options: Step[Any], call: functools.partial[Any]) -> None:
        self._journal = journal
        self._name = options.name
        self._policy = options.policy
        self._timeout_s = options.timeout_s
        self._as_type = options.as_type
        self._key: Key = ("step", options.name)
        self._call: Callable[[], Any] = call
        replace = REPLACE_CALL.get()
        if replace is not None and self.kind != task_pb2.ENTRY_KIND_COMPENSATION:
            # Now, so that the driver also learns of a step that a sibling's failure cuts off.
            self._call = replace(self._name, call)
        self._function = call.args[0] if call.func is asyncio.to_thread and call.args else call.func
        self._is_untyped = self._has_typed_dict = self._is_retried = self._is_durable = False
        self._records = _NO_RECORDS
        self._running: RunningStep
        self._turn: asyncio.Future[None] | None = None
        self._value: Any = None
        self._error: BaseException | None = None

    async def run(self) -> Any:
        """Returns the step's result."""
        try:
            if self._journal.take_pause():
                await asyncio.sleep(REFUSAL_PAUSE_S)
            if _HAS_OUTLASTED.get():
                await self._take_cancellation()
            order = self._journal.order.replay
            if order and self.is_settled:
                order.skip(self._name)
            elif order and (turn := order.hold(self._name)) is not None:
                await order.await_turn(turn, self._journal.run)
            if order and self._may_suspend() and not self.is_settled and order.take_preemption():
                await asyncio.sleep(0)
            if self._journal.running.is_replay_due and self._may_suspend() and not self.is_settled:
                await self._await_replay()
            if self._begin():
                try:
                    if self._journal.running.is_failure_propagating:
                        await self._execute_shielded()
                    else:
                        await self._execute()
                finally:
                    self._journal.running.end(self._running)
                if self._turn is not None and (receipts := self._journal.order.receipts):
                    await receipts.await_turn(self._turn, self._journal.run)
                    if (on_released := self._journal.order.on_released) is not None:
                        on_released(self._name)
            else:
                self._journal.order.note_replayed()
            return self._result()
        except asyncio.CancelledError:
            self._journal.deliver([self._key])
            raise
        except BaseException as error:
            if error is self._error or (
                isinstance(error, CALL_ERRORS) and not is_signal_exit(error)
            ):
                await self._journal.hold_back(error, [self._key])
            raise

    def run_blocking(self) -> Any:
        """See `run`."""
        if asyncio._get_running_loop() is not None:
            text = (
                "the blocking form would block the event loop; await the other in an async handler "
                "(under a manual clock, sync handlers also run in the event loop)"
            )
            raise self._journal.fail(f"step {self._name!r}: {text}")
        self._journal.pause_blocking()
        if order := self._journal.order.replay:
            order.release()  # A thread cannot wait for its turn, and would overtake.
        try:
            if self._journal.running.is_replay_due and self._may_suspend():
                self._journal.running.await_replay_blocking()
            if self._begin():
                try:
                    self._execute_blocking()
                finally:
                    self._journal.running.end(self._running)
            return self._result()
        except BaseException as error:
            if isinstance(error, CALL_ERRORS) or error is self._error:
                self._journal.hold_back_blocking(error, [self._key])
            raise

    # --- beginning ------------------------------------------------------------------------------

    def _may_suspend(self) -> bool:
        entry = self._journal.steps.get(self._name)
        return self.yields_to_stop and (entry is None or not self._has_outcome(entry))

    async def _await_replay(self) -> None:
        try:
            await self._journal.running.await_replay()
        except asyncio.CancelledError:
            # A timeout may have expired during the driver's delay, so this outcome must not count.
            self._journal.decide(Suspended())
            raise

    def _begin(self) -> bool:
        """Replays the step's entry, or returns True if the function has to run."""
        journal, policy = self._journal, self._policy
        with journal.lock:
            is_new_feature = policy is not None or self.kind != task_pb2.ENTRY_KIND_STEP
            journal.claim(self._key, WORKFLOWS_SINCE if is_new_feature else JOURNALS_SINCE)
            self._infer_type()
            entry = journal.steps.get(self._name)
            if entry is not None and entry.kind != self.kind:
                raise journal.fail(
                    f"{self._name!r} is recorded as another kind; give it a new name"
                )
            if entry is not None and self._has_outcome(entry):
                journal.note_replayed(self._key)
                self._replay(entry)
                return False
            journal.end_replay()
            self._check_type()
            if journal.host.is_stopping and self.yields_to_stop:
                raise journal.decide(Suspended())
            running = RunningStep(journal.running, self._name, self._timeout_s)
            running.confirmed_before = journal.confirmed
            if policy is not None:
                running.tries = 1 if entry is None else entry.tries + 1
                running.is_last_try = running.tries >= policy.max_attempts
            self._running = journal.running.by_name[self._name] = running
            journal.note_begun(self._name)
            if journal.run.stop is not None:
                running.cancel()
            return True

    def _has_outcome(self, entry: Entry) -> bool:
        return entry.state != task_pb2.ENTRY_STATE_OPEN

    def _infer_type(self) -> None:
        if self._as_type is INFER:
            try:
                hint = return_type(self._function)
            except NameError as error:
                text = f"step {self._name!r}: return hint: {error}; pass as_type"
                raise self._journal.fail(text) from error
            self._is_untyped = is_untyped(hint)
            self._as_type = Any if self._is_untyped else hint

    def _check_type(self) -> None:
        """Before the function runs: its effect could not be recorded."""
        try:
            if self._as_type is not Any and require_decodable(self._journal.codec, self._as_type):
                if get_origin(self._as_type) in (defaultdict, OrderedDict):
                    raise TypeError(f"{self._as_type} cannot be decoded, but dict[…] can")
                self._records = record_types(self._as_type)
                self._has_typed_dict = has_typed_dict(self._as_type)
                warn_of_sets(self._as_type)
        except TypeError as error:
            text = f"step {self._name!r}: {error}; change the return hint, or pass as_type"
            raise self._journal.fail(text) from error

    def _replay(self, entry: Entry) -> None:
        if entry.state == task_pb2.ENTRY_STATE_FAILED:
            self._journal.note_replayed_failure(self._name)
            raise StepFailedError(
                entry.message, entry.name, entry.error_type, failure=read_failure(entry)
            )
        self._value = self._journal.decode(self._key, entry, self._as_type)

    # --- running --------------------------------------------------------------------------------

    async def _execute(self) -> None:
        running = self._running
        running.task = asyncio.current_task()
        _deferred_cancel.note_begun(running)
        if (begun := running.steps.begun_this_turn) is not None and self._journal.order.is_alone:
            begun.add(self._name)
            asyncio.get_running_loop().call_soon(begun.discard, self._name)
        try:
            token = INSIDE.set(running)
            try:
                with AROUND_STEP.get()(self._name), _forks.boundary:
                    self._value = self._invoke()
                    if inspect.isawaitable(self._value):
                        self._value = await self._finish_call(self._value)
            except CALL_ERRORS as error:
                if is_signal_exit(error):
                    raise
                self._error = error
            except BaseException as error:
                if not self._take_as_failed_try(error):
                    if not isinstance(error, asyncio.CancelledError):
                        self._journal.note_escaped(self._name, error)
                    raise
            finally:
                INSIDE.reset(token)
            receipt = running.receipt = asyncio.get_running_loop().create_future()
            if self._record() and not self.is_settled:
                # Only a test driver confirms at once; a lone step may take no turn at all.
                yields = not receipt.done() or (begun is not None and self._name not in begun)
                try:
                    await receipt
                except asyncio.CancelledError as error:
                    is_delayed = self._journal.order.has_delayed(self._journal.run)
                    if self._error is not None or not is_delayed:
                        raise
                    await self._outlast(error)
                    return
                if yields and self._error is None:
                    self._turn = self._journal.order.hold_new()
        except asyncio.CancelledError:
            running.cancel()
            self._journal.note_cancelled(self._name, is_cut_off=running.receipt is None)
            raise

    async def _outlast(self, cancellation: asyncio.CancelledError) -> None:
        """Awaits the receipt all the same: undelayed, the step might have had it already."""
        receipt = self._running.receipt = asyncio.get_running_loop().create_future()
        if not self._is_durable and self._journal.run.stop is None:
            with ignoring_repeated_cancellation():
                await receipt
        _deferred_cancel.defer(cancellation)
        _HAS_OUTLASTED.set(True)

    async def _take_cancellation(self) -> None:
        """One that the step before has outlasted must end this one before it has any effect."""
        _HAS_OUTLASTED.set(False)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            self._journal.note_cancelled(self._name)
            raise

    async def _execute_shielded(self) -> None:
        """Lets the step finish if it is cancelled because a sibling has failed."""
        watch, inner = CancelWatch(self._journal.running), asyncio.create_task(self._execute())
        inner.add_done_callback(lambda _: wake())
        ended, wake = watch.waker()
        cancellation, is_excused, expects_repeat = None, False, False
        while not inner.done():
            try:
                with ignoring_repeated_cancellation() if is_excused else contextlib.nullcontext():
                    await ended
            except asyncio.CancelledError as error:
                ended, wake = watch.waker()
                if expects_repeat:
                    cancellation, expects_repeat = error, False
                    continue
                # A stop cancels both an excused wait and the handler; the step must get only one.
                is_stopped = self._journal.run.stop is not None
                expects_repeat = is_excused and is_stopped
                is_excused = not is_stopped and watch.follows_failure
                self._running.excused_wait = ended if is_excused else None
                if not is_excused:
                    self._journal.note_cancelled(self._name)  # It may have just ended.
                    inner.cancel()
                elif watch.is_by_bystander and cancellation is None:
                    logger.warning(
                        "task %d: step %r runs to its end, since its cancellation may follow from "
                        "another branch's failure; to limit it, use Step(timeout=…)",
                        self._journal.run.task_id,
                        self._name,
                    )
                cancellation = error
        if cancellation is not None:
            if not inner.cancelled():
                inner.exception()  # It is the journal's verdict already.
            raise cancellation
        inner.result()
        if self._turn is None and (receipts := self._journal.order.receipts):
            receipts.pause()  # The result has used some of its turns to get here.

    def _execute_blocking(self) -> None:
        token = INSIDE.set(self._running)
        try:
            with AROUND_STEP.get()(self._name), _forks.boundary:
                self._value = self._invoke()
                if inspect.iscoroutine(self._value):
                    self._value = asyncio.run(self._finish_call(self._value))
        except CALL_ERRORS as error:
            self._error = error
        except BaseException as error:
            if not self._take_as_failed_try(error):
                self._journal.note_escaped(self._name, error)
                raise
        finally:
            INSIDE.reset(token)
        receipt = self._running.receipt = threading.Event()
        if self._record():
            receipt.wait()

    def _take_as_failed_try(self, error: BaseException) -> bool:
        """Applies the step's retries to a Rust extension's panic, which is no `Exception`.

        A cancellation counts if nobody cancelled the step, as when a library cancels a future.
        Any other `BaseException` is control flow, which the handler may be waiting to catch.
        """
        if self._policy is None or self._journal.run.stop is not None:
            return False
        if self._running.is_task_cancelled:
            return False
        if type(error).__module__ == "pyo3_runtime":  # Each extension has its own class.
            self._error = error
            return True
        if not isinstance(error, asyncio.CancelledError):
            return False
        self._error = CancelledError(f"raised by the function of step {self._name!r}")
        self._error.__cause__ = error
        return True

    def _invoke(self) -> Any:
        call = self._call
        del self._call  # What a step keeps until its receipt adds to every garbage collection.
        return call()

    async def _finish_call(self, awaitable: Awaitable[Any]) -> Any:
        run, running = self._journal.run, self._running
        if (call := thread_call_of(awaitable)) is not None:
            # A thread learns of the timeout from `is_cancelled`, and its late value counts.
            return await asyncio.wrap_future(start_in_thread(run, call))
        if running.timeout_s is None:
            return await awaitable
        try:
            async with asyncio.timeout(running.timeout_s) as limit:
                return await awaitable
        except Exception as error:
            if limit.expired():
                if isinstance(error.__context__, asyncio.CancelledError):
                    warn_if_abandoned(run, error.__context__)
                running.has_expired = True
                await threads_ended(run, running)
            raise

    # --- recording ------------------------------------------------------------------------------

    def _record(self) -> bool:
        """Sends the record, if there is one; returns whether to wait for its receipt."""
        journal, running = self._journal, self._running
        record = StepRecord(self._name, b"", "", "", self._on_durable, tries=running.tries)
        if journal.guard is not None and (verdict := journal.guard(self._name, self._error)):
            raise verdict
        if self._error is None:
            self._fill_success(record)
        elif not self._fill_failure(record, self._error):
            return False
        record.duration_s = time.monotonic() - running.began_at
        journal.send(record, running.confirmed_before)
        if self.is_settled:
            journal.note_outcome()
        return journal.run.stop is None

    def _on_durable(self) -> None:
        self._journal.note_receipt(is_outcome=not self._is_retried)
        if not self._is_retried and self._journal.run.stop is None:
            self._journal.changes.note_recorded(self._name)
        self._is_durable = True
        self._running.wake()

    def _fill_success(self, record: StepRecord) -> None:
        """Encodes the value, and replaces it by what later attempts will see."""
        journal, value = self._journal, self._value
        output, content_type = journal.encode(
            f"step {self._name!r}: result", value, step=self._name
        )
        try:
            self._value = journal.codec.decode(output, content_type, self._as_type)
            if self._records:
                require_same_fields(value, self._value, self._records)
        except Exception as error:
            raise journal.fail(
                f"the result of {self._name!r} is not decodable: {reason_of(error)}", self._name
            ) from error
        if self._has_typed_dict:
            warn_of_lost_keys(self._as_type, value, self._value)
        if self._is_untyped:
            warn_if_untyped(self._function, value)
        elif has_untyped_part(self._as_type):
            warn_of_lost_class(self._as_type, value, self._value)
        record.output, record.content_type = output, content_type

    def _fill_failure(self, record: StepRecord, error: BaseException) -> bool:
        """Records an error as the outcome or a failed try; False if it only ends the attempt."""
        journal, running, policy = self._journal, self._running, self._policy
        if isinstance(error, Withdrawn):
            with journal.lock:
                journal.called.remove(self._key)
            return False
        meaning = meaning_of(error)
        if journal.is_passed_on(meaning):
            return False  # A misuse inside the step is not the step's result.
        if isinstance(meaning, Snooze | Reject):
            journal.give_back(error)
            return False
        record.error_type = clean_message(type(meaning).__name__[:ERROR_TYPE_MAX])
        least_delay_s = longest_delay_s(error)  # A timeout's error would hide it.
        if running.has_timed_out and not isinstance(meaning, Permanent | Cancel):
            record.error_type = "TimeoutError"
            text = f"step {self._name!r} exceeded its timeout of {running.timeout_s} s"
            delay_s = least_delay_s if replaces_backoff(error) else None
            meaning = with_failure(Retryable(text, retry_after=delay_s), failure_of(meaning))
            meaning.__cause__, error = error, meaning
            self._error = error
        is_own = isinstance(meaning, Permanent | Retryable)
        message = message_of(meaning) if is_own else describe(error)
        record.failure = clean_message(message) or "failed"
        kept = record.failure_info = failure_of(meaning)
        if kept is not None and journal.host.protocol_version < FAILURE_INFO_SINCE:
            # WP-93: the record may reach an upgraded server. An empty one still causes the warning.
            kept, record.failure_info = None, FailureInfo()
        is_try = journal.run.stop is None and not isinstance(meaning, Cancel)
        if isinstance(meaning, Permanent) or (is_try and running.is_last_try):
            if not isinstance(meaning, Permanent):
                task_id = journal.run.task_id
                logger.warning(
                    "task %d: step %r has no try left", task_id, self._name, exc_info=error
                )
            if journal.host.protocol_version < WORKFLOWS_SINCE:
                record.error_type = ""  # A replay would not have it.
            self._error = StepFailedError(
                record.failure, self._name, record.error_type, failure=kept
            )
            self._error.__cause__ = error
            return True
        if not is_try or policy is None:
            journal.fail_attempt(self._name, error, least_delay_s=least_delay_s)
            return False
        retry = workers_pb2.StepRetry(policy=policy, tries=running.tries)
        journal.fail_attempt(self._name, error, retry, least_delay_s=least_delay_s)
        record.will_retry = self._is_retried = True
        return True

    def _result(self) -> Any:
        # WP-52: after an abort, a receipt does not mean that the record was taken.
        is_unrecorded = self._error is not None and self._error is self._journal.verdict
        if self._journal.run.stop is not None and not is_unrecorded:
            raise asyncio.CancelledError
        if self._error is not None:
            raise self._error
        return self._value


class ChangedExecution(StepExecution):
    """A step whose result is a JSON boolean, whatever the codec (WP-89)."""

    def __init__(self, journal: Journal, name: str, before: str) -> None:
        if not is_name(before):
            raise journal.fail(f"changed {name!r}: before: {NAME_RULE}")
        is_new = not journal.changes.has_reached(before)
        super().__init__(journal, Step(name), functools.partial(bool, is_new))
        self._before = before
        # A guard that a deploy adds must not delay its branch, which may have won a race.
        own = journal.steps.get(name)
        has_entry = any(before in one for one in (journal.steps, journal.waits, journal.winners))
        self.is_settled = has_entry and (own is None or own.content == b"false")

    def _replay(self, entry: Entry) -> None:
        if entry.content not in (b"true", b"false"):
            raise self._journal.fail(f"{self._name!r} is recorded as a step; give it a new name")
        self._value = entry.content == b"true"

    def _fill_success(self, record: StepRecord) -> None:
        record.output, record.content_type = b"true" if self._value else b"false", JSON_TYPE
        record.before = self._before if self._value else ""


class LateRecord(StepExecution):
    """A step whose work is done already, so that even a stopping worker records it."""

    yields_to_stop = False

    def __init__(self, journal: Journal, name: str, value: Any) -> None:
        super().__init__(journal, Step(name, as_type=Any), functools.partial(lambda: value))

    async def run_for(self, step: RunningStep) -> None:
        """Records the value while a running step waits for that.

        An error is not held back, since that would wait for the step. The record counts as begun
        with the step, so a redrive still forgets the failures that were recorded meanwhile.
        """
        if self._begin():
            self._running.confirmed_before = step.confirmed_before
            try:
                await self._execute()
            finally:
                self._journal.running.end(self._running)
        self._result()


class CompensationExecution(StepExecution):
    """A step without a function, whose record is a subtask (WP-86)."""

    kind = task_pb2.ENTRY_KIND_COMPENSATION

    def __init__(
        self, journal: Journal, name: str, spec: task_pb2.TaskSpec, kind_defaults: bool
    ) -> None:
        super().__init__(journal, Step(name, as_type=Any), functools.partial(int))
        self._spec = spec
        self._kind_defaults = kind_defaults

    def _has_outcome(self, entry: Entry) -> bool:  # noqa: ARG002
        return True

    def _replay(self, entry: Entry) -> None:
        pass

    def _invoke(self) -> None:
        pass

    def _fill_success(self, record: StepRecord) -> None:
        self._journal.require_size(f"compensation {self._name!r}", self._spec.ByteSize())
        record.compensation = self._spec
        record.kind_defaults = self._kind_defaults
