"""The driver loop: drain the inbox, step the engine, commit, release effects.

Rules a change must keep:

1. Nothing of a step is seen before its mutations, and those of all steps before, are durable.
2. One batch is in flight at a time. What steps write meanwhile forms the next one,
   which leaves as soon as the one before is durable.
3. A step that wrote nothing is released after a check of the leadership, or a commit, that began
   after its reads had arrived. The one exception is a heartbeat's answer: it says nothing durable,
   so it waits for no commit while the one before proved the leadership a moment ago.
4. A batch keeps its number and its content however often it is tried.
5. The loop has no background task that could fail unnoticed: an error in it, in the engine or in
   the store's code ends `run`, and with it this leadership.

All scheduling decisions belong to the engine.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from enum import StrEnum

import msgspec

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.effects import Dispatch, Effect, Receipt, SnapshotView, TaskDetail
from cronoq_server.engine.engine import Engine, Step
from cronoq_server.engine.events import (
    ClockSet,
    DispatchRested,
    DispatchStopped,
    Event,
    GetRelatives,
    Released,
    SnapshotQuery,
)
from cronoq_server.engine.kinds.defaults import KindDefaults
from cronoq_server.engine.model import SECOND, Duration, Instant, Now, TaskFilter
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.runtime.clock import Alarm, Clock, after, within
from cronoq_server.runtime.effect_delivery import EffectDelivery, awaited_calls, volume
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.loading import Loader
from cronoq_server.runtime.lookups import Lookups
from cronoq_server.runtime.memory_watch import Gauge, MemoryWatch
from cronoq_server.runtime.meters import Meters
from cronoq_server.runtime.recovering import Recovering
from cronoq_server.runtime.refusals import NOT_LEADER, STOPPING, STORE_LATE, Refused
from cronoq_server.runtime.sessions import Sessions
from cronoq_server.runtime.watchers import Watchers
from cronoq_server.runtime.writer import Writer
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Batch, Fenced, Leadership, Rejected, Store, StoreError
from cronoq_server.stores.forks import lineage_of

log = SafeLogger(__name__)

RESTORED_INLINE = 10_000
"""With more recovered tasks than this the engine is rebuilt in a thread of its own."""

PROOF_COUNTS: Duration = 2 * SECOND
"""For this long after the store confirmed leadership, heartbeats need no new check."""

STALL_LOGGED: Duration = 2 * SECOND

LAST_COMMIT: Duration = 2 * SECOND
"""How long the last commit of a server that stops may take beyond its grace."""


class Ending(StrEnum):
    """Why a driver ended."""

    STOPPED = "stopped"
    """It was asked to, and its leadership is released."""
    FENCED = "fenced"
    """Another leadership has begun."""
    REJECTED = "rejected"
    """The store rejected a batch permanently; the replica must recover again."""


class DriverSettings(msgspec.Struct, frozen=True):
    """A driver's settings.

    Attributes:
        commit_timeout: After this a commit counts as not confirmed, nanoseconds.
        retention: How far back finished tasks are recovered, nanoseconds.
        step_tasks_max: Most tasks that enter one step.
        batch_mutations_max: A batch with this many mutations is full.
        batch_bytes_max: A batch with payloads and outputs of this size is full; what is written
            behind it waits for it.
        queued_max: Most tasks in calls that wait for a step, and most reports that do.
        unreleased_max: With this many effects and events waiting for the store no step is made.
        watch_buffer: Most events that wait for one watcher.
        submitted_bytes_max: With this many bytes of payloads in unanswered submits, further ones
            are refused. Workers' reports may queue up to a quarter of it.
        memory_gauge: Reads the process's real memory; None = only the engine's estimate counts.
    """

    commit_timeout: Duration = 30 * SECOND
    retention: Duration = 3600 * SECOND
    step_tasks_max: int = 2000
    batch_mutations_max: int = 20_000
    batch_bytes_max: int = 8 * 1024 * 1024
    queued_max: int = 100_000
    unreleased_max: int = 100_000
    watch_buffer: int = 10_000
    submitted_bytes_max: int = 1 << 50
    memory_gauge: Gauge | None = None


class _UnreleasedStep(msgspec.Struct, frozen=True):
    """A step's pending effects, and when the step ran (monotonic)."""

    number: int
    effects: tuple[Effect, ...]
    at: Instant


class Driver:
    """Runs the engine for one leadership.

    Attributes:
        clock: Where its time comes from.
        inbox: Takes calls.
        leadership: The term it serves under.
        meters: Metrics about its commits.
        recovering: What it took over, and what it still reads.
        sessions: The connected workers.
        store: Where its batches go.
        turns: Rises whenever it does any work.
        watchers: The open watches.
    """

    def __init__(
        self,
        engine: Engine,
        store: Store,
        leadership: Leadership,
        clock: Clock,
        settings: DriverSettings | None = None,
    ) -> None:
        self._settings = settings = settings or DriverSettings()
        self.clock = clock
        self.store = store
        self.leadership = leadership
        self.meters = Meters()
        self.turns = 0
        self.inbox = Inbox(
            clock,
            Loader(store, self._relatives, self._enqueue),
            settings.queued_max,
            settings.submitted_bytes_max,
        )
        self.sessions = Sessions(self.inbox)
        self.watchers = Watchers(
            self.inbox,
            clock,
            epoch=leadership.epoch,
            position=leadership.position,
            buffer_max=settings.watch_buffer,
            lineage=lineage_of(leadership),
        )
        self._wakeup = self.inbox.wakeup
        self.recovering = Recovering(engine, store, leadership, settings.memory_gauge)
        self._memory = MemoryWatch(settings.memory_gauge)
        self._engine = engine
        self._lookups = Lookups(engine, store, self.inbox, clock)
        self._delivery = EffectDelivery(
            self.inbox,
            self.sessions,
            self.watchers,
            self._lookups.read_journal,
            self._lookups.find_keys,
        )
        self._writer = Writer(store, leadership, clock, settings.commit_timeout, self._wakeup)
        self._open_batch = Batch(leadership.position + 1)
        self._unreleased_steps: list[_UnreleasedStep] = []
        self._in_flight: list[_UnreleasedStep] = []
        self._unreleased_effects = 0
        self._own: list[Event] = []
        self._released = 0
        self._set_backs = clock.set_backs
        self._wake_at = Now(NEVER, NEVER)
        self._alarm: Alarm | None = None
        self._alarm_at = Now(NEVER, NEVER)
        self._armed_at: Instant = 0
        self._tick = max(1, min(SECOND, settings.commit_timeout // 10))
        self._late = False
        self._lag_checked_at: Instant = clock.now().mono
        self._proven_at: Instant = clock.now().mono - PROOF_COUNTS
        self._lost: Fenced | None = None
        self._ending: Ending | None = None
        self._recovered = False
        self._closing = False
        self._stop_timed_out = False
        self._progress = asyncio.Event()
        self._ended = asyncio.Event()

    @property
    def ready(self) -> bool:
        """Whether calls are taken: it leads, and the store keeps up."""
        return self._recovered and not self._late and not self._ended.is_set()

    @property
    def store_answers(self) -> bool:
        """Whether the store confirmed what it was last given, within `commit_timeout`."""
        return not (self._late or self._writer.failing)

    @property
    def has_stopped(self) -> bool:
        """Whether it has ended because it was asked to, rather than by losing its leadership."""
        return self._ending is Ending.STOPPED

    @property
    def commits_in_flight(self) -> int:
        """How many batches are on their way to the store: none or one."""
        return int(self._writer.committing)

    @property
    def awaits_store(self) -> bool:
        """Whether a commit, a check or a lookup is under way."""
        return self._writer.busy or len(self._lookups) > 0

    def leases(self) -> list[int]:
        """See `Engine.leases`."""
        return self._engine.leases()

    def kind_defaults(self) -> KindDefaults | None:
        """See `Engine.kind_defaults`."""
        wall = self.clock.now().wall
        return self._engine.kind_defaults(wall, lambda effect: self._delivery.release((effect,)))

    def with_resources(self, wanted: TaskFilter) -> TaskFilter:
        """See `Engine.with_resources`."""
        return self._engine.with_resources(wanted)

    def has_pool(self, name: str) -> bool:
        """See `Engine.has_pool`."""
        return self._engine.has_pool(name)

    def resource_kind(self, name: str) -> tuple[str, bool] | None:
        """See `Engine.resource_kind`."""
        return self._engine.resource_kind(name)

    def on_scaled(self, tell: Callable[[str, int], object]) -> None:
        """Registers `tell` to be called with a pool and its desired slots when they change."""
        self._delivery.on_scaled = tell

    def on_deleted(self, callback: Callable[[list[int]], object]) -> None:
        """Registers a callback for the ids of tasks whose deletion is durable."""
        self._writer.on_deleted = callback

    def on_dispatched(self, tell: Callable[[Dispatch], object]) -> None:
        """Registers the one callback that is called with every dispatch as it is sent."""
        self._delivery.on_dispatched(tell)

    def _enqueue(self, event: Event) -> None:
        self.inbox.tell(event)

    async def _relatives(self, task: StoredTask) -> TaskDetail:
        detail = await self.inbox.ask_raw(lambda call: GetRelatives(call, task))
        assert isinstance(detail, TaskDetail), detail
        return detail

    async def recover(self) -> int:
        """Loads the stored state and commits recovery's changes; call it before `run`.

        Returns:
            How many live tasks were taken over.

        Raises:
            Unavailable: The store can't be read.
            Fenced: Another leadership has begun.
            Rejected: The store refuses what recovery has to write.
        """
        try:
            now = await self._take_over()
            while self._write_on(now) or self._writer.busy:
                await self._wakeup.wait()
                self._wakeup.clear()
                self._release(self._take_durable())
            self._recovered = True
        except StoreError:
            self._engine.close()
            raise
        finally:
            await self._writer.abandon()
            if not self._recovered:
                await self._lookups.abandon()
                await self.recovering.abandon()
        return self.recovering.live

    async def _take_over(self) -> Now:
        """Rebuilds the engine from what the store holds; returns the instant of its step."""
        try:
            await self.recovering.load(self.clock.now().wall - self._settings.retention)
        except asyncio.CancelledError:
            self._engine.close()
            raise
        now = self._read_clock()
        if self.recovering.live > RESTORED_INLINE:
            # Meanwhile the leadership has to be kept and standby's calls to be answered.
            step = await self._restore_in_thread(now)
        else:
            step = self._engine.restore((), now)
        self._note(step, now)
        self._own.clear()
        self.recovering.warn_of_orphans()
        self.recovering.warn_of_clock(now.wall)
        return now

    async def _restore_in_thread(self, now: Now) -> Step:
        """Avoids executors, which refuse work once an embedding program's main thread has ended."""
        restored: Future[Step] = Future()
        restored.set_running_or_notify_cancel()

        def restore() -> None:
            try:
                restored.set_result(self._engine.restore((), now))
            except BaseException as error:  # noqa: BLE001 - raised in the caller
                restored.set_exception(error)

        try:
            threading.Thread(target=restore, name="restore").start()
        except RuntimeError:  # the process may start no more threads
            restore()
        return await asyncio.wrap_future(restored)

    async def run(self) -> Ending:
        """Serves until it is stopped or its leadership ends.

        An unexpected error is raised, after everything was torn down.
        """
        assert self._recovered, "recover comes first"
        ending: Ending | None = None
        self.recovering.go_on(self._wakeup.set)
        if len(self._lookups):
            self._wakeup.set()  # what recovery asked for may have been read already
        try:
            while not self._is_done():
                await self._rest()
                self._settle(self._read_clock())
                # One turn of the loop: what was released goes out, and more calls join the step.
                await asyncio.sleep(0)
                self._wakeup.clear()
                self._turn()
            ending = Ending.STOPPED
        except Fenced as error:
            # Its text only: a log record that is kept must not keep this driver alive.
            log.warning("leadership lost: %s", str(error), extra={"action": "leadership_lost"})
            ending = Ending.FENCED
        except Rejected as error:
            _log_rejected(error)
            ending = Ending.REJECTED
        finally:
            self._ending = ending
            await self._leave(ending)
        return ending

    def fence(self, lost: Fenced) -> None:
        """Ends `run` at once, because the leadership was found to be lost."""
        self._lost = lost
        self._wakeup.set()

    async def stop(self, grace: Duration) -> None:
        """Stops gracefully: no attempt starts, running ones may report, then the last commit.

        Until the running attempts have reported or the grace is over, every call is answered.

        Args:
            grace: How long running attempts are waited for, nanoseconds.
        """
        self.inbox.tell(DispatchStopped())
        deadline = after(self.clock.now(), grace)
        self.sessions.shutdown("the server is shutting down", not_leader=False, until=deadline.mono)
        await within(self.clock, deadline, self._attempts_ended())
        self._closing = True
        self.inbox.refuse_new(STOPPING)
        self.sessions.close(STOPPING)
        self._wakeup.set()
        latest = max(deadline.mono, self.clock.now().mono + LAST_COMMIT)
        if not await within(self.clock, Now(NEVER, latest), self._ended.wait()):
            self._stop_timed_out = True
            self._wakeup.set()
            await self._ended.wait()

    async def _attempts_ended(self) -> None:
        while not self._ended.is_set():
            self._progress.clear()
            try:
                view = await self.inbox.ask(SnapshotQuery)
            except Refused:
                view = None
            if isinstance(view, SnapshotView) and view.running == 0:
                return
            await self._progress.wait()

    # --- the loop --------------------------------------------------------------------------------

    def _is_done(self) -> bool:
        if not self._closing:
            return False
        waiting = (
            len(self.inbox) or len(self._lookups) or self._unreleased_steps or len(self._open_batch)
        )
        return self._stop_timed_out or not (waiting or self._writer.busy)

    async def _rest(self) -> None:
        """Waits for something to do."""
        if not self._wakeup.is_set():
            self._arm()
            await self._wakeup.wait()

    def _arm(self) -> None:
        """Arms the wake-up timer for the engine's `wake_at`."""
        rests = self._is_full() or self._is_backpressured()
        at = Now(NEVER, NEVER) if rests else self._wake_at
        if self._writer.busy or len(self._lookups):
            at = Now(at.wall, min(at.mono, self.clock.now().mono + self._tick))
        have = self._alarm_at
        if self._alarm is not None:
            if have.mono <= at.mono and have.wall <= at.wall:
                return
            self._alarm.cancel()
            self._alarm = None
        if at.mono != NEVER or at.wall != NEVER:
            self._alarm_at = at
            self._armed_at = self.clock.now().mono
            self._alarm = self.clock.call_at(at, self._ring)

    def _ring(self) -> None:
        self._alarm = None
        self._wakeup.set()
        # After a long recovery, a timer is overdue before it is armed.
        due = max(self._alarm_at.mono, self._armed_at)
        if (late := self.clock.now().mono - due) >= STALL_LOGGED:
            text = "the server stalled for at least %.1f s: it was paused, swapped or overloaded"
            log.warning(text, late / SECOND, extra={"action": "server_stalled"})

    def _settle(self, now: Now) -> None:
        """Starts the next commit if the last one has ended, and releases what is durable."""
        self.turns += 1
        if self._lost is not None:
            raise self._lost
        durable = self._take_durable()
        self._write_on(now)
        self._release(durable)

    def _turn(self) -> None:
        now = self._read_clock()
        self._settle(now)
        self._check_store_lag(now)
        self._step(now)
        self._write_on(now)

    def _read_clock(self) -> Now:
        now = self.clock.now()
        if self.clock.set_backs != self._set_backs:
            self._set_backs = self.clock.set_backs
            self._own.insert(0, ClockSet())
        return now

    def _step(self, now: Now) -> None:
        """Runs what has arrived through the engine, if there is anything or its time has come."""
        if self._is_backpressured():
            # Leases do not age meanwhile: the engine takes the pause for its own.
            return
        self._engine.is_batch_full = self._is_full()
        resumes: list[Event] = []
        if self._engine.is_batch_full:
            resumes = self.inbox.drain_resumes()
            events = resumes + self.inbox.drain_heartbeats()
            if not events:
                return
        else:
            room = self._settings.batch_bytes_max - self._open_batch.size
            arrived = self.inbox.drain(self._settings.step_tasks_max, room)
            events = self._lookups.hold_back(arrived, self._made(), self.watchers.ring.position)
            if len(self.inbox):
                self._wakeup.set()
        if self._released:
            self._own.append(Released(self._released))
            self._released = 0
        read = self.recovering.take()
        if read is not None:
            self._own.append(read)
        if self._own:
            events = self._own + events
            self._own = []
        wake = self._wake_at
        if events or wake.mono <= now.mono or wake.wall <= now.wall:
            if (reading := self._memory.read(now.mono)) is not None:
                events = [reading, *events]
            self._engine.report_lag = self.inbox.report_lag(now.mono)
            step = self._engine.step(events, now)
            self._note(step, now)
            if resumes:
                self.sessions.carry_over(resumes, step.effects)
            self._memory.log_shortage(now.mono, self._engine.memory_shortage)

    def _made(self) -> int:
        """Position of the last batch that holds anything, on its way or still forming."""
        batch = self._open_batch
        return batch.position if len(batch) else batch.position - 1

    def _note(self, step: Step, now: Now) -> None:
        """Queues a step's mutations and effects."""
        if step.mutations:
            self._open_batch.add(step.mutations)
            self.inbox.note_changes(step.mutations)
        if step.forgotten:
            self._lookups.note_forgotten(step.forgotten, self._made())
        if step.effects:
            self._unreleased_steps.append(_UnreleasedStep(step.number, step.effects, now.mono))
            self._unreleased_effects += volume(step.effects)
            if now.mono - self._proven_at < PROOF_COUNTS and self._writer.busy:
                for effect in step.effects:
                    if type(effect) is Receipt:
                        self.sessions.deliver_early(effect)
        self._wake_at = step.wake_at

    def _is_full(self) -> bool:
        settings, batch = self._settings, self._open_batch
        return len(batch) >= settings.batch_mutations_max or batch.size >= settings.batch_bytes_max

    def _is_backpressured(self) -> bool:
        """Whether so much waits for the store that even what writes nothing must wait."""
        return self._unreleased_effects >= self._settings.unreleased_max

    def _write_on(self, now: Now) -> bool:
        """Starts the next commit or check if none is in flight; returns whether it did."""
        if self._writer.busy:
            return False
        batch: Batch | None = self._open_batch
        if len(self._open_batch):
            self._open_batch = Batch(self._open_batch.position + 1)
        elif self._unreleased_steps:
            batch = None
        else:
            return False
        self._in_flight, self._unreleased_steps = self._unreleased_steps, []
        self._unreleased_effects = 0
        self._writer.begin(batch, now.mono)
        return True

    def _take_durable(self) -> list[_UnreleasedStep]:
        """Takes the steps that have just become durable.

        Raises:
            Fenced: Another leadership has begun.
            Rejected: The store will never take this batch.
        """
        if not self._writer.is_decided():
            return []
        durable = self._in_flight
        batch = self._writer.take()
        self._proven_at = self._writer.begun
        self._in_flight = []
        if batch is not None:
            self.meters.confirmed(batch, self._writer.begun, self.clock.now().mono)
            self.watchers.advance(batch.position)
            self._progress.set()
        return durable

    def _release(self, durable: list[_UnreleasedStep]) -> None:
        release = self._delivery.release
        for step in durable:
            if release(step.effects):
                self._released = step.number

    # --- a store that is late --------------------------------------------------------------------

    def _check_store_lag(self, now: Now) -> None:
        """Refuses callers that waited too long, and all new ones while the store is that late."""
        waits = self._writer.waits_since(now.mono)
        late = waits >= self._settings.commit_timeout
        if late != self._late:
            self._late = late
            self._own.append(DispatchRested(late))
            if not self._closing:
                self.inbox.refuse_new(STORE_LATE if late else None)
            if late:
                log.error("the store is late", extra={"action": "store_late"})
            else:
                log.warning("the store has caught up", extra={"action": "store_recovered"})
        looks = len(self._lookups) and now.mono - self._lag_checked_at >= self._tick
        if waits >= self._tick or looks:
            # Seldom while look-ups go on as they should: it looks at every call.
            self._lag_checked_at = now.mono
            self.inbox.refuse_older(now.mono, self._settings.commit_timeout, self._answered())

    def _answered(self) -> Iterable[tuple[int, Instant]]:
        """Calls whose answers wait for the store, with the instant of the answer."""
        for step in (*self._in_flight, *self._unreleased_steps):
            for call in awaited_calls(step.effects):
                yield call, step.at

    # --- the end ---------------------------------------------------------------------------------

    async def _leave(self, ending: Ending | None) -> None:
        """Tears down calls, watchers, sessions, the leadership and the engine."""
        refusal = STOPPING if ending is Ending.STOPPED else NOT_LEADER
        answered = [call for call, _ in self._answered()]
        self.inbox.close(refusal, answered)
        self.watchers.close(refusal)
        self.sessions.close(refusal)
        if self._alarm is not None:
            self._alarm.cancel()
        if ending is not Ending.STOPPED:
            self.sessions.shutdown("this server lost leadership", not_leader=True)
        try:
            await self._writer.abandon()
            await self._lookups.abandon()
            await self.recovering.abandon()
            if ending is not Ending.FENCED:
                last = after(self.clock.now(), LAST_COMMIT)
                await within(self.clock, last, self._give_up_term())
            self.sessions.shutdown("the server has stopped", not_leader=True)
        finally:
            # Also if this is cancelled in its turn: whoever waits for the end must see it.
            self._engine.close()
            self._progress.set()
            self._ended.set()

    async def _give_up_term(self) -> None:
        try:
            await self.store.release_leadership(self.leadership)
        except StoreError as error:
            log.warning(
                "the leadership could not be released, it runs out by itself: %s",
                str(error),
                extra={"action": "leadership_lost"},
            )
        else:
            log.info("leadership was released", extra={"action": "leadership_released"})


def _log_rejected(error: Rejected) -> None:
    log.error(
        "the store rejected a batch permanently: %s",
        str(error),
        extra={
            "action": "store_rejected",
            "mutation": error.kind,
            "task_id": error.task_id,
            "column": error.column,
        },
    )
