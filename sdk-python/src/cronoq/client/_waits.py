"""Multiplexes concurrent waits over a few streams.

Waits that begin in one turn of the event loop go out as one WaitMany stream. Few streams are open
at a time: when all are in use, new waits gather for a moment and then join the smallest one, which
is reopened. Targets are ids, since answers carry ids only. Waits change nothing, so a stream that
ends or breaks is simply opened again for what is still unanswered, in slices that the server
allows.

Reopening is a handover: the server registers the new stream and then ends the old ones, whose
answers count first. So no end is missed, even if its task is deleted or redriven at once. A
stream is also handed over when the server says that its slice is expiring. Joins wait for all
handovers. On a server before protocol 8, a join cancels the old streams instead.

A redrive can overtake an answer. So every wait is sent, even if its task is already awaited, and
an end other than success answers only the waits that began before its request. A later wait
falls back on that end if the task is gone by then: an earlier waiter may have deleted it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Coroutine, Iterable, Sequence
from functools import partial
from typing import Any

from cronoq._context import ATTEMPT
from cronoq._proto import tasks_pb2
from cronoq.errors import CronoqError, DeadlineError, TaskUnknownError, UnsupportedError
from cronoq.options import checked_seconds
from cronoq.spec import TaskStatus
from cronoq.transport._calls import WAIT, WAIT_MANY, BackoffSeries, Caller
from cronoq.transport._connection import client_closed, is_unavailable
from cronoq.transport._convert import read_result, read_results
from cronoq.transport._status import status_error
from cronoq.views import TaskResult

from ._frozen_clock import FROZEN_CLOCKS, FrozenClock
from ._stalled_handlers import HandlerWait, StalledHandlers

STREAMS_MAX = 4
TARGETS_PER_STREAM = 10_000
# How long new waits gather while all streams are in use, seconds.
GATHER_S = 0.005
# Replaced streams are cancelled after this long, so that a silent shard cannot block other waits.
HANDOVER_S = 2.0
# A handover needs all inherited targets in one request. This many fit any message size limit.
INHERITED_MAX = 20_000
# Steady new waits could reopen every stream before a distant server's answers arrive. So every nth
# join merges the streams younger than n joins into one, and pins that for n joins. Join 36, say,
# takes the streams of joins 1 to 35, and is not reopened before join 72. Thus every target gets
# ever longer turns, up to a second, while at most three streams are pinned.
PIN_SPANS = (216, 36, 6)
# The server ends a slice by itself; the call's own limit only guards against one that does not.
SLICE_ROOM_S = 30.0
# Single waits at a time toward a server that has no shared ones.
SINGLE_MAX = 256


class _Waiter(asyncio.Future[None]):
    """One caller's wait for any number of tasks: done with the last result or the first error."""

    __slots__ = ("count", "fallbacks", "number", "results")

    count: int
    fallbacks: dict[int, TaskResult] | None
    number: int
    results: dict[int, TaskResult]

    def add(self, result: TaskResult) -> None:
        """Takes the result of one of its tasks."""
        self.results[result.id] = result
        self.count -= 1
        if not self.count and not self.done():
            self.set_result(None)


class _Stream:
    """One open stream and what it still owes."""

    __slots__ = (
        "handover",
        "id",
        "is_open",
        "is_replaced",
        "opened_at",
        "pinned_until",
        "replaces",
        "targets",
        "task",
    )

    task: asyncio.Task[None]

    def __init__(self, targets: set[int], opened_at: int, pin_span: int) -> None:
        self.targets = targets
        self.opened_at = opened_at  # Time is counted in joins.
        self.pinned_until = opened_at + pin_span
        self.id = secrets.randbits(64) or 1
        self.replaces: list[int] = []
        self.handover: asyncio.Task[None] | None = None  # Done once those have ended.
        self.is_open = False
        self.is_replaced = False

    @property
    def is_taking_over(self) -> bool:
        """Whether streams that it replaces may still answer."""
        return self.handover is not None and not self.handover.done()

    def abort_handover(self) -> None:
        """Cancels the streams that it replaces."""
        self.replaces = []
        if self.handover is not None:
            self.handover.cancel()


async def _drain(readers: list[asyncio.Task[None]]) -> None:
    """Lets replaced streams be read to their end."""
    try:
        await asyncio.wait(readers, timeout=HANDOVER_S)
    finally:
        for reader in readers:
            reader.cancel()


class SharedWaits:
    """Joins the waits of one event loop into streams."""

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        self._caller = caller
        self._loop = loop
        self._slice = checked_seconds("max_wait", caller.options.max_wait)
        self._waiting: dict[int, _Waiter] = {}
        self._also_waiting: dict[int, set[_Waiter]] = {}  # Beyond the first of each task.
        self._fresh: set[int] = set()
        self._streams: set[_Stream] = set()
        self._timer: asyncio.Handle | None = None
        self._joins = 0
        self._begun = 0
        self._knows_many = True
        self._knows_handover = True
        self._is_checking_clock = False
        self._is_closed = False
        self._singles = asyncio.Semaphore(SINGLE_MAX)
        self._running: set[asyncio.Task[None]] = set()
        self._handlers = StalledHandlers(caller, self._spawn)

    async def wait(self, ids: Sequence[int]) -> list[TaskResult]:
        """Returns the results of tasks, in order, when all have ended."""
        if not ids:
            return []
        waiter = _Waiter(loop=self._loop)
        fresh = dict.fromkeys(ids, waiter)
        waiter.count, waiter.results, waiter.fallbacks = len(fresh), {}, None
        waiter.number = self._begun = self._begun + 1
        for target in fresh.keys() & self._waiting.keys():
            self._also_waiting.setdefault(target, set()).add(fresh.pop(target))
        self._waiting.update(fresh)
        self._fresh.update(ids if self._knows_many else fresh)
        if self._fresh and self._timer is None:
            self._timer = self._loop.call_soon(self._open_fresh)
        if (attempt := ATTEMPT.get()) is not None:
            wait = HandlerWait(attempt.task_id, ids, waiter.results)
            self._handlers.watch(attempt.kind, waiter, wait)
        try:
            await waiter
        except BaseException:
            for target in ids:
                self._forget(target, waiter)
            raise
        return list(map(waiter.results.__getitem__, ids))

    def _forget(self, target: int, waiter: _Waiter) -> None:
        others = self._also_waiting.pop(target, set())
        others.discard(waiter)
        if self._waiting.get(target) is waiter:
            del self._waiting[target]
            if others:
                self._waiting[target] = others.pop()
        if others:
            self._also_waiting[target] = others

    def _open_fresh(self) -> None:
        self._timer = None
        clock = FROZEN_CLOCKS.get(self._caller.connection.endpoint)
        if clock is not None and not self._is_checking_clock:
            self._is_checking_clock = True
            self._spawn(self._fail_stalled(clock))
        if not self._knows_many:
            self._wait_singly(self._take_fresh())
        elif len(self._streams) < STREAMS_MAX:
            self._open(list(self._take_fresh()))
        else:
            self._timer = self._loop.call_later(GATHER_S, self._join_smallest)

    async def _fail_stalled(self, clock: FrozenClock) -> None:
        try:
            while self._waiting:
                for target, error in await clock.stalled(self._caller, tuple(self._waiting)):
                    self._fail((target,), error)
        finally:
            self._is_checking_clock = False

    def _take_fresh(self) -> set[int]:
        fresh, self._fresh = self._fresh, set()
        return self._waiting.keys() & fresh

    def _join_smallest(self) -> None:
        self._timer = None
        if any(stream.is_taking_over for stream in self._streams):
            self._open_fresh()
            return
        self._joins += 1
        pin_span = next((span for span in PIN_SPANS if self._joins % span == 0), 0)
        inherited: dict[int, None] = {}
        replaced, first_size = [], TARGETS_PER_STREAM
        for stream in self._streams_to_reopen(pin_span):
            is_needed = self._still_owed(stream) and stream.is_open
            inherited |= dict.fromkeys(stream.targets)
            stream.is_replaced = True
            self._streams.discard(stream)
            if is_needed and self._knows_handover and len(inherited) <= INHERITED_MAX:
                replaced.append(stream)
                first_size = max(first_size, len(inherited))
            else:
                stream.task.cancel()
        targets = list(inherited | dict.fromkeys(self._take_fresh()))
        if replaced:
            self._hand_over(replaced, targets[:first_size], pin_span)
            del targets[:first_size]
        self._open(targets, pin_span)

    def _hand_over(self, replaced: list[_Stream], targets: list[int], pin_span: int) -> _Stream:
        # First, so that it has started before the successor can abort it.
        handover = self._spawn(_drain([old.task for old in replaced]))
        successor = self._start(targets, pin_span)
        successor.replaces = [old.id for old in replaced]
        successor.handover = handover
        return successor

    def _renew(self, stream: _Stream) -> None:
        """Replaces an expiring stream with one of the same age and pin."""
        if self._knows_handover and self._still_owed(stream):
            stream.is_replaced = True
            self._streams.discard(stream)
            successor = self._hand_over([stream], list(stream.targets), 0)
            successor.opened_at, successor.pinned_until = stream.opened_at, stream.pinned_until

    def _streams_to_reopen(self, pin_span: int) -> list[_Stream]:
        """Returns those younger than the span, or else the smallest that is not pinned."""
        unpinned = [stream for stream in self._streams if stream.pinned_until <= self._joins]
        young = [stream for stream in unpinned if self._joins - stream.opened_at < pin_span]
        if young or len(self._streams) < STREAMS_MAX:
            return young
        return sorted(unpinned, key=lambda stream: len(stream.targets))[:1]

    def _open(self, targets: list[int], pin_span: int = 0) -> None:
        for start in range(0, len(targets), TARGETS_PER_STREAM):
            self._start(targets[start : start + TARGETS_PER_STREAM], pin_span)

    def _start(self, targets: list[int], pin_span: int) -> _Stream:
        stream = _Stream(set(targets), self._joins, pin_span)
        self._streams.add(stream)
        stream.task = self._spawn(self._follow(stream))
        stream.task.add_done_callback(partial(self._note_stream_end, stream))
        return stream

    def _note_stream_end(self, stream: _Stream, task: asyncio.Task[None]) -> None:
        self._streams.discard(stream)  # A task that is cancelled before its start runs no code.
        if not stream.is_replaced:
            self._resend_if_cancelled(stream.targets, task)

    def _resend_if_cancelled(self, targets: Iterable[int], task: asyncio.Task[None]) -> None:
        """A shutdown handler may cancel all tasks but the one that waits."""
        if task.cancelled() and not self._is_closed:
            self._fresh.update(self._waiting.keys() & targets)
            if self._fresh and self._timer is None:
                self._timer = self._loop.call_soon(self._open_fresh)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.Task(work, loop=self._loop)  # An eager task would run before it is set up.
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def _follow(self, stream: _Stream) -> None:
        """Keeps a stream open until it owes nothing."""
        backoff = BackoffSeries(self._caller.options)
        try:
            while self._still_owed(stream):
                last_error: CronoqError | None = None
                try:
                    needs_pause = await self._read(stream, backoff)
                except UnsupportedError:
                    if stream.replaces:
                        self._knows_handover = False
                        stream.abort_handover()
                        continue
                    self._knows_many = False
                    self._wait_singly(stream.targets)
                    return
                except DeadlineError:
                    needs_pause = True
                except CronoqError as error:
                    if stream.is_replaced:
                        return
                    if not is_unavailable(error):
                        self._fail(stream.targets, error)
                        return
                    needs_pause, last_error = True, error
                except Exception as error:  # noqa: BLE001 - nobody else would end these waits
                    self._fail(stream.targets, error)
                    return
                if needs_pause and self._still_owed(stream):
                    await asyncio.sleep(backoff.next_delay(last_error))
        finally:
            self._streams.discard(stream)
            stream.abort_handover()
            if self._fresh and self._timer is not None:
                # A stream is free: nothing to gather for any more.
                self._timer.cancel()
                self._timer = self._loop.call_soon(self._open_fresh)

    def _still_owed(self, stream: _Stream) -> bool:
        if stream.is_replaced:
            return False
        stream.targets = self._waiting.keys() & stream.targets
        return bool(stream.targets)

    async def _read(self, stream: _Stream, backoff: BackoffSeries) -> bool:
        """Reads one stream to its end; True if the next should back off."""
        request = tasks_pb2.WaitManyRequest(
            timeout_s=self._slice, columns=True, stream_id=stream.id, replaces=stream.replaces
        )
        request.ids.extend(list(stream.targets))
        begun = self._begun
        channel = self._caller.connection.channel()
        call = channel.stream(WAIT_MANY, request, self._slice + SLICE_ROOM_S)
        stream.is_open = True
        has_failed_part = False
        began_at = self._loop.time()
        try:
            async for message in call:
                if stream.handover is not None and stream.is_taking_over:
                    await asyncio.wait([stream.handover])
                if results := read_results(message):
                    backoff.reset()
                    self._deliver(results, begun)
                    stream.targets.difference_update([result.id for result in results])
                has_failed_part |= self._note_errors(message)
                if message.expiring:
                    self._renew(stream)
        finally:
            call.cancel()
            stream.is_open = False
        # A server that ends slices at once must not be asked again and again without a pause.
        is_short = self._loop.time() - began_at < self._slice / 2
        return has_failed_part or is_short

    def _note_errors(self, message: tasks_pb2.TaskResults) -> bool:
        has_retryable = False
        for failed in message.errors:
            error = status_error(failed.status)
            if isinstance(error, DeadlineError):
                continue
            if is_unavailable(error):
                has_retryable = True
                continue
            self._fail((failed.task.id,), error)
        return has_retryable

    def _take_waiters(self, target: int) -> Sequence[_Waiter]:
        first = self._waiting.pop(target, None)
        if first is None:
            return ()
        return (first, *self._also_waiting.pop(target, ())) if self._also_waiting else (first,)

    def _deliver(self, results: Iterable[TaskResult], begun: int) -> None:
        """Hands out the answers to a request that was sent after `begun` waits."""
        for result in results:
            for waiter in self._take_waiters(result.id):
                if waiter.number > begun and result.status is not TaskStatus.SUCCEEDED:
                    if self._waiting.setdefault(result.id, waiter) is not waiter:
                        self._also_waiting.setdefault(result.id, set()).add(waiter)
                    waiter.fallbacks = waiter.fallbacks or {}
                    waiter.fallbacks[result.id] = result
                    continue
                waiter.add(result)

    def _fail(self, targets: Iterable[int], error: Exception) -> None:
        for target in targets:
            for waiter in self._take_waiters(target):
                fallbacks = waiter.fallbacks or {}
                if isinstance(error, TaskUnknownError) and target in fallbacks:
                    waiter.add(fallbacks[target])
                elif not waiter.done():
                    waiter.set_exception(error)

    def _wait_singly(self, targets: Iterable[int]) -> None:
        for target in targets:
            task = self._spawn(self._wait_single(target))
            task.add_done_callback(partial(self._resend_if_cancelled, (target,)))

    async def _wait_single(self, target: int) -> None:
        """Waits for one task on a server that has no shared waits."""
        backoff = BackoffSeries(self._caller.options)
        async with self._singles:
            while target in self._waiting:
                request = tasks_pb2.WaitRequest(timeout_s=self._slice)
                request.task.id = target
                begun = self._begun
                ends_at = self._loop.time() + self._slice + SLICE_ROOM_S
                try:
                    answer = await self._caller.call(
                        WAIT, request, idempotent=True, ends_at=ends_at
                    )
                except CronoqError as error:
                    if not isinstance(error, DeadlineError) and not is_unavailable(error):
                        self._fail((target,), error)
                        return
                    await asyncio.sleep(backoff.next_delay(error))
                except Exception as error:  # noqa: BLE001 - nobody else would end these waits
                    self._fail((target,), error)
                else:
                    self._deliver([read_result(answer)], begun)

    async def close(self) -> None:
        """Cancels everything in flight; waiting callers get `ClosedError`."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for task in tuple(self._running):
            task.cancel()
        try:
            await asyncio.gather(*self._running, return_exceptions=True)
        finally:
            self._fail(tuple(self._waiting), client_closed())
