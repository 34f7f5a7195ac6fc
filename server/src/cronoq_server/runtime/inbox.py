"""The engine's inbox: each call is a numbered event that awaits its answer.

Rules a change must keep:

1. Events enter the engine in the order in which they arrived, but heartbeats and `resumes` pass
   a backlog. Nothing overtakes the reports of its own session.
2. The queue is bounded, separately for calls and for workers' events. A call that finds it full is
   refused; a session that reports too fast is asked to wait (`room`), whatever callers do.
3. A refusal with `not_leader` or `stopping` means that nothing was executed. A call that entered
   the engine and whose answer was never released ends as `store_unavailable`: outcome unknown.
4. A caller that goes away leaves nothing behind: its event is dropped if it still waits here, and
   the engine is told to forget it.

The driver passes an answer to `resolve` only once it is durable. Bytes that the engine does not
keep are loaded from the store afterwards, in the caller's own task.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, get_args

from msgspec.structs import replace

from cronoq_server.engine import WorkerJoined
from cronoq_server.engine.effects import (
    Answer,
    Joined,
    Page,
    PartPage,
    Result,
    Results,
    Watching,
)
from cronoq_server.engine.events import (
    AttemptsReported,
    Completed,
    Event,
    Failed,
    FeedsWritten,
    Forget,
    HeartbeatsRead,
    ListTasks,
    Recorded,
    Report,
    Restarted,
    Scope,
    Signal,
    Submit,
    Suspended,
    Wait,
    Watch,
)
from cronoq_server.engine.model import Duration, Instant, Refusal, TaskRef
from cronoq_server.engine.mutations import Mutation
from cronoq_server.runtime import rereads, resumes
from cronoq_server.runtime.clock import Clock
from cronoq_server.runtime.listings import Listing, has_both_halves, redriven_ids
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.refusals import TOO_MANY, TOO_MANY_BYTES, UNKNOWN_OUTCOME
from cronoq_server.runtime.refusals import Refused as Refused

CALLS: Final = frozenset(
    kind for kind in get_args(Event) if "call" in kind.__struct_fields__ and kind is not Forget
)
"""Types of events that carry the number of a call and are answered."""

PULL_MAX = 128
"""Most results handed to a waiting caller at once, since their outputs are loaded together."""

PULL_LOADED_MAX = 2000
"""The same when no output has to be loaded, or those loaded so far are small."""

PULL_BYTES = 64 * 1024

SMALL_OUTPUT_BYTES = 1024
"""Outputs up to this size always wait for their caller in memory."""

SMALL_REPORTS_BYTES = 16 * 1024

SUBTASK_BYTES = 500
"""About what a reported subtask takes besides its payload."""


def weight(event: Event) -> int:
    """How many tasks an event is about; facts of sessions that name none weigh nothing."""
    kind = type(event)
    if kind is AttemptsReported:
        return len(event.reports)  # type: ignore[union-attr]
    if kind is Submit:
        return len(event.specs)  # type: ignore[union-attr]
    if type(event) is Wait or type(event) is Watch:
        return 1 + len(event.ids) + len(event.keys)
    return 1 if kind in CALLS else 0


def size_of(event: Event) -> int:
    """Bytes of payloads, outputs, messages and subtasks that an event brings."""
    kind = type(event)
    if kind is Submit:
        return sum([len(spec.payload) for spec in event.specs])  # type: ignore[union-attr,misc]
    if isinstance(event, AttemptsReported):
        return sum(
            [len(one.output) if type(one) is Completed else _size(one) for one in event.reports]
        )
    return len(event.payload) if isinstance(event, Signal) else 0


def _size(report: Report) -> int:
    if isinstance(report, Failed):
        return len(report.message) + (report.failure.size if report.failure else 0)
    if isinstance(report, Suspended):
        subtasks = [wait.subtask for wait in report.waits if wait.subtask is not None]
        return sum([SUBTASK_BYTES + len(spec.payload) for spec in subtasks])
    if isinstance(report, Recorded):
        content = report.compensation.payload if report.compensation else report.output
        return len(content) + len(report.failure or "")
    return len(report.payload) if isinstance(report, Restarted) else 0


class _Call:
    """A call with one answer."""

    __slots__ = ("arrived", "entered", "future")

    def __init__(self, arrived: Instant) -> None:
        self.arrived = arrived
        self.entered = False
        self.future: asyncio.Future[Answer | Watching] = asyncio.get_running_loop().create_future()

    def answer(self, answer: Answer | Watching) -> None:
        if not self.future.done():
            self.future.set_result(answer)


class ResultStream:
    """Streams task results to one waiting caller.

    Iterating gives `Results`, with outputs loaded; several that came together are one. Tasks that
    neither the engine nor the store knows are asked for once more, by a second event: one of them
    may have been redriven after the engine had left it to the store.
    """

    __slots__ = (
        "_again",
        "_barrier",
        "_build",
        "_held_bytes",
        "_inbox",
        "_is_interrupted",
        "_last",
        "_number",
        "_numbers",
        "_over",
        "_refusal",
        "_refusals",
        "_results",
        "_scope",
        "_timed_out",
        "_unknown",
        "_waiter",
        "_with_outputs",
        "arrived",
        "entered",
    )

    def __init__(
        self,
        inbox: Inbox,
        build: Callable[[int], Event],
        arrived: Instant,
        with_outputs: bool,
    ) -> None:
        self.arrived = arrived
        self.entered = False
        self._inbox = inbox
        self._build = build
        self._number = 0
        self._numbers: list[int] = []  # of its events that are not over
        self._barrier = 0  # the number of the event that `finish` posted
        self._again: set[TaskRef] = set()
        self._with_outputs = with_outputs
        self._results: list[Result] = []
        self._held_bytes = 0  # of large outputs that are queued, or in the batch being sent
        self._refusals: list[tuple[TaskRef, Refusal]] = []
        self._unknown: list[TaskRef] = []
        self._scope: Scope = None
        self._last = False
        self._timed_out = False
        self._is_interrupted = False
        self._over = False
        self._refusal: Refusal | None = None
        self._waiter: asyncio.Future[None] | None = None

    def begin(self) -> None:
        """Asks the engine."""
        self._number = self._inbox.post(self, self._build)
        self._numbers.append(self._number)

    def finish(self) -> None:
        """Ends the stream after the results of all events that are queued by now."""
        build: Any = self._build
        self._barrier = self._inbox.post(self, lambda call: replace(build(call), ids=(), keys=()))
        self._numbers.append(self._barrier)

    def interrupt(self) -> None:
        """Yields one empty batch instead of waiting. No other is empty, except the last."""
        self._is_interrupted = True
        self._wake()

    @property
    def is_finishing(self) -> bool:
        """Whether `finish` was called."""
        return bool(self._barrier)

    def push(self, results: Results) -> None:
        """Adds one step's results for this call."""
        self._results += [
            self._hold(one) if one.output and len(one.output) > SMALL_OUTPUT_BYTES else one
            for one in results.results
        ]
        self._refusals += results.refusals
        if results.unknown:
            self._unknown += results.unknown
            self._scope = results.scope
        if results.last:
            self._numbers.remove(results.call)
            is_cut = self.is_finishing and self._barrier not in self._numbers
            self._last = is_cut or not self._numbers
            self._timed_out = self._timed_out or results.timed_out
        self._wake()

    def _hold(self, result: Result) -> Result:
        """Counts a large output, or leaves it in the store. A stream may always hold one."""
        size, inbox = len(result.output or b""), self._inbox
        is_full = self._held_bytes > 0 and size > inbox.output_room_bytes
        if not self._with_outputs or (is_full and inbox.loader.remembers):
            return replace(result, output=None, fetch=True)
        self._set_held(self._held_bytes + size)
        return result

    def _set_held(self, size: int) -> None:
        self._inbox.output_room_bytes -= size - self._held_bytes
        self._held_bytes = size

    def answer(self, answer: Answer | Watching) -> None:
        """Ends the stream with a refusal, the only answer that is not `Results`."""
        assert isinstance(answer, Refusal), answer
        self._refusal = answer
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def __aiter__(self) -> ResultStream:
        return self

    async def __anext__(self) -> Results:
        """The next ends.

        Raises:
            Refused: The call is over before all ends are known.
        """
        if self._held_bytes:
            sizes = [len(one.output) for one in self._results if one.output]
            self._set_held(sum([size for size in sizes if size > SMALL_OUTPUT_BYTES]))
        while True:
            while not (self._results or self._unknown or self._refusals or self._last):
                if self._over:
                    raise StopAsyncIteration
                if self._refusal is not None:
                    self._over = True
                    raise Refused(self._refusal)
                if self._is_interrupted:
                    self._is_interrupted = False
                    return Results(self._number, [], last=False)
                self._waiter = asyncio.get_running_loop().create_future()
                await self._waiter
            batch = await self._completed(self._take())
            if batch.results or batch.refusals or batch.last:
                return batch

    def _take(self) -> Results:
        taken = self._results[:PULL_LOADED_MAX]
        unknown = self._unknown[:PULL_MAX] if len(taken) < PULL_MAX else []
        if self._with_outputs and any(result.fetch for result in taken):
            del taken[PULL_MAX:]
        del self._results[: len(taken)], self._unknown[: len(unknown)]
        refusals = tuple(self._refusals)
        self._refusals.clear()
        return Results(self._number, taken, refusals, tuple(unknown), self._scope)

    async def _completed(self, taken: Results) -> Results:
        """Adds what the engine does not hold: ends that only the store knows, and outputs."""
        loader, results, refusals = self._inbox.loader, taken.results, taken.refusals
        if taken.unknown:
            found, missing = await loader.ends_of(taken.unknown, taken.scope)
            results = results + found
            refusals = (*refusals, *(each for each in missing if each[0] in self._again))
            self._ask_again([target for target, _ in missing if target not in self._again])
        if self._with_outputs:
            results = await self._with_small_outputs(await self._with_first_outputs(results))
        last = self._last and not (self._results or self._unknown or self._refusals)
        if last:
            self._last = False
            self._over = True
        timed_out = last and self._timed_out
        return Results(self._number, results, refusals, last=last, timed_out=timed_out)

    async def _with_first_outputs(self, results: list[Result]) -> list[Result]:
        """Those results whose outputs fit one read; the others come first in the next pull."""
        filled, rest = await self._inbox.loader.with_outputs(results)
        self._results[:0] = rest
        return filled

    async def _with_small_outputs(self, results: list[Result]) -> list[Result]:
        """Adds further results while outputs are small: a message costs more than loading them."""
        added, size = results, 0
        while self._results and len(results) + PULL_MAX <= PULL_LOADED_MAX:
            size += sum([len(result.output or b"") for result in added])
            if size >= PULL_BYTES:
                break
            some = self._results[:PULL_MAX]
            del self._results[:PULL_MAX]
            added = await self._with_first_outputs(some)
            results = results + added
        return results

    def _ask_again(self, targets: list[TaskRef]) -> None:
        """Asks the engine once more for tasks that the store does not know either."""
        if not targets or self.is_finishing:
            return
        self._again.update(targets)
        ids = tuple(target for target in targets if isinstance(target, int))
        keys = tuple(target for target in targets if isinstance(target, str))
        build: Any = self._build
        number = self._inbox.post(self, lambda call: replace(build(call), ids=ids, keys=keys))
        self._numbers.append(number)
        self._last = False

    async def aclose(self) -> None:
        """Gives up waiting; the engine forgets the call."""
        self._over = True
        self._last = False
        self._results.clear()
        self._set_held(0)
        for number in self._numbers:
            self._inbox.forget(number)


class Inbox:
    """The bounded queue of one leadership.

    Attributes:
        wakeup: Set whenever something arrives; the driver waits for it.
        loader: Loads bytes that answers lack.
        clock: The leadership's clock.
        output_room_bytes: What result streams may still hold of outputs, all together.
    """

    def __init__(
        self,
        clock: Clock,
        loader: Loader,
        queued_max: int = 100_000,
        submitted_bytes_max: int = sys.maxsize,
    ) -> None:
        self.wakeup = asyncio.Event()
        self.loader = loader
        self.clock = clock
        self.output_room_bytes = submitted_bytes_max // 4
        self._queued_max = queued_max
        self._queue: deque[Event] = deque()
        self._submitted_bytes_max = submitted_bytes_max
        self._submitted_bytes = 0
        self._asked = 0
        self._event_weight = 0
        self._has_new_beats = self._has_new_resumes = False
        self._senders: dict[int, resumes.Sender] = {}  # by session, since the queue was last empty
        self._arrivals: deque[Instant] = deque()  # of the queued reports and registrations
        self._report_sizes: deque[int] = deque()  # of the queued messages of reports
        self._reported_bytes = 0
        self._small_sizes: deque[int] = deque()  # the same, but 0 unless it came as a small one
        self._small_bytes = 0
        self._is_next_small = False
        self._reported_bytes_max = submitted_bytes_max // 4
        self._number = 0
        self._calls: dict[int, _Call | ResultStream] = {}
        self._listings: set[Listing] = set()
        self._refusal: Refusal | None = None
        self._closed = False
        self._room = asyncio.Event()
        self._room.set()

    def __len__(self) -> int:
        """How many events wait."""
        return len(self._queue)

    async def ask(self, build: Callable[[int], Event]) -> Answer:
        """Asks the engine and waits for its answer.

        Args:
            build: Makes the event of the call number it is given.

        Raises:
            Refused: The engine, the store or the end of this leadership refused it.
        """
        listing: Listing | None = None

        def tracked(number: int) -> Event:
            nonlocal listing
            event = build(number)
            if type(event) is ListTasks and has_both_halves(event):
                listing = Listing(event.scope, self.ask)
                self._listings.add(listing)
            return event

        try:
            part = await self.ask_raw(tracked)
            assert not isinstance(part, Watching), part
            answer = await rereads.complete(self.loader, part, lambda: self.ask_raw(build))
        finally:
            if listing is not None:
                self._listings.remove(listing)
        if listing is not None and type(part) is PartPage and type(answer) is Page:
            return await listing.complete(part, answer)
        return answer

    async def ask_gated(self, build: Callable[[int], Event], gate: asyncio.Semaphore) -> Answer:
        """Like `ask` for an output, but holds `gate` while the store reads it.

        It is not held for the engine's answer or the task's row, so cached outputs never fill it.
        """
        part = await self.ask_raw(build)
        assert not isinstance(part, Watching), part
        return await rereads.complete(self.loader.gated(gate), part, lambda: self.ask_raw(build))

    def note_changes(self, mutations: Sequence[Mutation]) -> None:
        """Tells the open listings of a step's redrives; call it before they are committed."""
        if self._listings and (ids := redriven_ids(mutations)):
            for listing in self._listings:
                listing.changed.update(ids)

    async def ask_raw(self, build: Callable[[int], Event]) -> Answer | Watching:
        """Like `ask`, for answers that need nothing from the store.

        Raises:
            Refused: The engine, the store or the end of this leadership refused it.
        """
        call = _Call(self._admit())
        size = 0

        def weighed(number: int) -> Event:
            nonlocal size
            event = build(number)
            size = size_of(event) if type(event) is Submit else 0
            if size and self._submitted_bytes >= self._submitted_bytes_max:
                raise Refused(TOO_MANY_BYTES)
            return event

        number = self.post(call, weighed)
        self._submitted_bytes += size
        try:
            answer = await call.future
        except asyncio.CancelledError:
            self.forget(number)
            raise
        finally:
            self._submitted_bytes -= size
        if type(answer) is Refusal:
            raise Refused(answer)
        return answer

    def results(self, build: Callable[[int], Event], *, outputs: bool = True) -> ResultStream:
        """Opens a call that receives task results as they arrive.

        Args:
            build: Makes the event (`Wait`) of the call number it is given.
            outputs: Whether outputs are wanted.

        Raises:
            Refused: No call is taken now.
        """
        stream = ResultStream(self, build, self._admit(), outputs)
        stream.begin()
        return stream

    def _admit(self) -> Instant:
        if self._refusal is not None:
            raise Refused(self._refusal)
        if self._asked >= self._queued_max:
            raise Refused(TOO_MANY)
        return self.clock.now().mono

    def post(self, call: _Call | ResultStream, build: Callable[[int], Event]) -> int:
        """Queues the event of a call that has been admitted; returns its number.

        Raises:
            Refused: No call is taken any more.
        """
        if self._refusal is not None:
            raise Refused(self._refusal)
        self._number = number = self._number + 1
        event = build(number)
        self._calls[number] = call
        self.tell(event)
        return number

    def tell(self, event: Event) -> None:
        """Queues an event that has no answer.

        Never blocks; ignored once the leadership is over.
        """
        if self._closed:
            return
        is_notice = type(event) is HeartbeatsRead and (event.is_assumed or event.is_unread)
        if is_notice and len(self._queue) >= self._queued_max:
            return  # timers make these, so a long outage would gather them without a bound
        self._queue.append(event)
        kind = type(event)
        if kind in CALLS:
            self._asked += weight(event)
        else:
            self._event_weight += weight(event) or 1
        if kind is AttemptsReported or kind is WorkerJoined:
            self._arrivals.append(self.clock.now().mono)
        if kind is HeartbeatsRead:
            self._has_new_beats = True
        elif kind is AttemptsReported:
            self._report_sizes.append(size := size_of(event))
            self._reported_bytes += size
            self._small_sizes.append(size if self._is_next_small else 0)
            self._small_bytes += self._small_sizes[-1]
            self._is_next_small = False
        elif kind is WorkerJoined and resumes.holds_leases(event):
            self._has_new_resumes = True
        if self._is_full():
            self._room.clear()
        self.wakeup.set()

    def tell_from(
        self, sender: resumes.Sender | None, event: AttemptsReported | FeedsWritten
    ) -> None:
        """Like `tell`, for an event that must still count if its worker's resume passes it."""
        if sender is not None:
            self._senders[event.session] = sender
        self.tell(event)

    async def room(self, size: Callable[[], int] | None = None) -> None:
        """Returns once the queue takes reports again; a stream reads nothing before.

        A message of small `size` has room of its own. Otherwise the heartbeats behind it would
        wait until all large outputs of others are stored, and its worker would lose its leases.
        """
        if size is not None and not self._room.is_set() and self._event_weight < self._queued_max:
            has_room = self._small_bytes < self._reported_bytes_max // 4
            if has_room and size() <= SMALL_REPORTS_BYTES:
                self._is_next_small = True  # subtasks take more in memory than on the wire
                return
        await self._room.wait()
        while self._reported_bytes > self._reported_bytes_max:  # an earlier waiter took the room
            await self._room.wait()
        self._is_next_small = False  # the last small message may have been dropped

    def forget(self, number: int) -> None:
        """Drops a call whose caller is gone."""
        if self._calls.pop(number, None) is not None:
            self.tell(Forget(number))

    def drain(self, tasks_max: int, bytes_max: int = sys.maxsize) -> list[Event]:
        """Takes what has arrived, in order, up to a number of tasks and of bytes.

        An event that is larger by itself comes alone.
        """
        queue, calls = self._queue, self._calls
        taken: list[Event] = []
        room, bytes_left = tasks_max, bytes_max
        while queue:
            event = queue[0]
            kind, tasks = type(event), weight(event)
            size = self._report_sizes[0] if kind is AttemptsReported else size_of(event)
            if taken and (tasks > room or size > bytes_left):
                break
            bytes_left -= size
            queue.popleft()
            if kind in CALLS:
                self._asked -= tasks
                call = calls.get(event.call)  # type: ignore[union-attr]
                if call is None:
                    continue
                call.entered = True
            else:
                self._event_weight -= tasks or 1
                if kind is AttemptsReported or kind is WorkerJoined:
                    self._arrivals.popleft()
                if kind is AttemptsReported:
                    self._reported_bytes -= self._report_sizes.popleft()
                    self._small_bytes -= self._small_sizes.popleft()
            room -= tasks
            taken.append(event)
        if not queue:
            self._senders.clear()
        self._make_room()
        return taken

    def drain_resumes(self) -> list[Event]:
        """Takes the registrations of workers that hold leases; `readdress` must follow the step."""
        if not self._has_new_resumes:
            return []
        self._has_new_resumes = False
        passes = resumes.passing(self._queue, self._senders)
        taken: list[Event] = []
        for _ in range(len(self._queue)):  # rotates all four queues once
            event = self._queue.popleft()
            is_taken = passes(event)
            entries: list[deque[int]] = []
            if type(event) is AttemptsReported:
                entries = [self._arrivals, self._report_sizes, self._small_sizes]
                if is_taken:
                    self._reported_bytes -= self._report_sizes[0]
                    self._small_bytes -= self._small_sizes[0]
            elif type(event) is WorkerJoined:
                entries = [self._arrivals]
            for each in entries:
                entry = each.popleft()
                if not is_taken:
                    each.append(entry)
            if is_taken:
                self._event_weight -= weight(event) or 1
            (taken if is_taken else self._queue).append(event)
        self._make_room()
        return taken

    def readdress(self, opened: list[tuple[resumes.Sender, Joined]]) -> dict[int, int]:
        """Has workers' queued reports count for their new sessions; returns each last number."""
        newest = {sender.identity: answer.session for sender, answer in opened}
        successors = {
            session: newest[sender.identity]
            for session, sender in self._senders.items()
            if sender.identity in newest
        }
        self._senders.update((answer.session, sender) for sender, answer in opened)
        last = {answer.session: answer.reports_seen for _, answer in opened}
        if successors:
            self._queue = resumes.readdress(self._queue, successors, last)
        return last

    def drain_heartbeats(self) -> list[Event]:
        """Takes heartbeats only.

        One must not overtake its session's reports, or their leases would seem lost. It stays,
        without its number, and a renewal of all that session's leases acknowledges it meanwhile.
        """
        if not self._has_new_beats:
            return []
        self._has_new_beats = False
        taken: list[Event] = []
        kept: deque[Event] = deque()
        reporting: set[int] = set()
        for event in self._queue:
            if type(event) is not HeartbeatsRead:
                kept.append(event)
                if type(event) is AttemptsReported:
                    reporting.add(event.session)
            elif event.is_assumed or event.is_unread or event.session not in reporting:
                taken.append(event)
                self._event_weight -= 1
            elif event.number:
                taken.append(
                    HeartbeatsRead(event.session, [], number=event.number, is_assumed=True)
                )
                kept.append(replace(event, number=0))
            else:
                kept.append(event)
        self._queue = kept
        self._make_room()
        return taken

    def report_lag(self, now: Instant) -> int:
        """How long the oldest queued report or registration has waited."""
        return max(0, now - self._arrivals[0]) if self._arrivals else 0

    def _is_full(self) -> bool:
        has_bytes = self._reported_bytes <= self._reported_bytes_max
        return self._event_weight >= self._queued_max or not has_bytes

    def _make_room(self) -> None:
        if not self._is_full():
            self._room.set()

    def is_waiting(self, number: int) -> bool:
        """Whether somebody still waits for this call."""
        return number in self._calls

    def set_entered(self, number: int, entered: bool) -> None:
        """Notes whether a call's event is in the engine, or held back before it."""
        call = self._calls.get(number)
        if call is not None:
            call.entered = entered

    def resolve(self, number: int, answer: Answer | Watching) -> bool:
        """Hands a durable answer to its caller; false if nobody waits for it any more."""
        call = self._calls.pop(number, None)
        if call is None:
            return False
        call.answer(answer)
        return True

    def push(self, results: Results) -> None:
        """Hands durable ends to the caller that waits for them."""
        stream = self._calls.get(results.call)
        if stream is None:
            return
        assert isinstance(stream, ResultStream), results.call
        if results.last:
            del self._calls[results.call]
        stream.push(results)

    def refuse_new(self, refusal: Refusal | None) -> None:
        """Refuses every new call from now on, or takes calls again (None)."""
        self._refusal = refusal

    def refuse_older(
        self, now: Instant, patience: Duration, answered: Iterable[tuple[int, Instant]]
    ) -> None:
        """Refuses callers that the store has kept waiting for too long.

        A call that waited for reasons of its own, such as a parked submit, is kept waiting by the
        store only from its answer on.

        Args:
            now: Mono instant.
            patience: How long a caller waits.
            answered: Calls whose answers wait for the store, with the mono instant of the answer.
        """
        late = [
            number
            for number, call in self._calls.items()
            if not call.entered and now - call.arrived >= patience
        ]
        for number, at in answered:
            call = self._calls.get(number)
            if call is not None:
                since = call.arrived if at - call.arrived <= patience else at
                if now - since >= patience:
                    late.append(number)
        for number in late:
            self.resolve(number, UNKNOWN_OUTCOME)

    def close(self, refusal: Refusal, answered: Iterable[int]) -> None:
        """Ends every call: nothing more is heard or answered.

        Args:
            refusal: For those of which nothing was executed.
            answered: Calls with an answer that was not released; their outcome is unknown.
        """
        self._closed = True
        self._refusal = refusal
        for number in answered:
            self.resolve(number, UNKNOWN_OUTCOME)
        for number in list(self._calls):
            self.resolve(number, refusal)
        self._queue.clear()
        self._arrivals.clear()
        self._asked = self._event_weight = self._reported_bytes = self._small_bytes = 0
        self._report_sizes.clear()
        self._small_sizes.clear()
        self._room.set()
