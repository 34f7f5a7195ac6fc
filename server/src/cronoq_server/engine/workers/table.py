"""The table of workers: their sessions, and the deadlines of the leases that they hold."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from cronoq_server.engine import ids
from cronoq_server.engine.core.records import Attempt, HeldPermits, Session, Task, TimerKind
from cronoq_server.engine.core.timers import ExpiryList, TimerHeap
from cronoq_server.engine.effects import Answer
from cronoq_server.engine.events import (
    Bulk,
    DeclareCapacity,
    Reschedule,
    ResizeResource,
    SetKindPaused,
    SetPoolPaused,
)
from cronoq_server.engine.model import Duration, Instant, Status
from cronoq_server.engine.workers.lost import LostWorkers
from cronoq_server.engine.workers.uploads import Uploads


class UndecidedCall(msgspec.Struct, eq=False):
    """A call that waits for prefetched tasks; see `undecided`.

    Attributes:
        event: The call.
        answer: Its answer without those tasks.
        leases: The tasks that still wait in their workers, by lease.
        until: Mono instant at which it stops waiting.
        aborts: By session, those that go out with the answer: (lease, reason).
    """

    event: Bulk | DeclareCapacity | Reschedule | ResizeResource | SetKindPaused | SetPoolPaused
    answer: Answer
    leases: dict[int, Task]
    until: Instant
    aborts: dict[int, list[tuple[int, str]]]


class Workers:
    """Sessions and leases.

    Attributes:
        sessions: By number; one without a stream stays while it holds anything.
        holders: The number of each session that can be resumed, by `Session.holder`.
        lease_lists: Lease deadlines by TTL; pools with the same TTL share a list.
        aborted_early: What is held for each lease that was aborted before it had gone out.
        lost: The workers whose connections broke lately.
        undecided: The calls that wait for prefetched tasks, oldest first.
        timed: The attempts whose timeouts run, by lease.
        timeouts: When those are over. Entries name leases, so that stale ones keep no task alive.
        estimate_ends: A heap of (mono instant, lease, task id) for `overruns`; some are stale.
        uploads: By number, of the sessions that have had slow uploads.
    """

    def __init__(self, epoch: int, lease_floor: int = 0, shard: int | None = None) -> None:
        self._sessions: dict[int, Session] = {}
        self._holders: dict[bytes, int] = {}
        self._with_heartbeat: set[int] = set()
        self._lease_lists: dict[Duration, ExpiryList] = {}
        timed: dict[int, Attempt] = {}
        self._timed = timed
        self._unreleased: deque[tuple[int, list[Attempt]]] = deque()
        self._aborted_early: dict[int, HeldPermits] = {}
        self._last_down: dict[str, int] = {}  # session numbers by pool
        self._lost_requests: Counter[str] = Counter()  # by pool
        self._lease_base = self._last_lease = max(ids.lease_base(epoch, shard), lease_floor)
        self._stalled: Duration = 0
        self._is_stopping = self._is_resting = False
        self.sessions: Final[Mapping[int, Session]] = self._sessions
        self.holders: Final[Mapping[bytes, int]] = self._holders
        self.lease_lists: Final[Mapping[Duration, ExpiryList]] = self._lease_lists
        self.aborted_early: Final[Mapping[int, HeldPermits]] = self._aborted_early
        self._undecided: list[UndecidedCall] = []
        self.undecided: Final[Sequence[UndecidedCall]] = self._undecided
        self.lost: Final = LostWorkers()
        self.timed: Final[Mapping[int, Attempt]] = timed
        self.timeouts: Final[TimerHeap[int]] = TimerHeap(lambda _at, _kind, lease: lease in timed)
        self.estimate_ends: Final[list[tuple[Instant, int, int]]] = []
        self._uploads: dict[int, Uploads] = {}
        self.uploads: Final[Mapping[int, Uploads]] = self._uploads

    def add(self, session: Session) -> None:
        """Adds a session."""
        self._sessions[session.number] = session
        if session.reports_requests:
            session.lost_requests = self._lost_requests[session.pool]
        if session.holder:
            self._holders[session.holder] = session.number
        if session.heartbeat:
            self._with_heartbeat.add(session.number)

    def remove(self, session: Session) -> None:
        """Forgets a session that holds nothing any more."""
        if self._sessions.pop(session.number, None) is not None:
            self._holders.pop(session.holder, None)
            self._with_heartbeat.discard(session.number)
            self._uploads.pop(session.number, None)

    @property
    def expects_idle_heartbeats(self) -> bool:
        """Whether a session owes heartbeats also without leases."""
        return bool(self._with_heartbeat)

    def note_uploading(self, session: Session, mono: Instant) -> None:
        """Notes that a session's stream is busy with uploads."""
        self._uploads.setdefault(session.number, Uploads()).note_busy(session, mono)

    def set_outage(self, session: Session, outage: str) -> None:
        """Notes why a webhook's endpoint is down; empty = it is up."""
        session.outage = outage
        if outage:
            self._last_down[session.pool] = session.number

    def outage_of(self, pool: str) -> str:
        """Why the endpoint of a pool's webhook is down; empty if it is up, or there is none."""
        session = self._sessions.get(self._last_down.get(pool, 0))
        return session.outage if session is not None and session.connected else ""

    def lost_requests(self, pool: str) -> int:
        """How many slots of a pool's webhook are held for the requests of earlier leaders."""
        return self._lost_requests[pool]

    def count_lost_requests(self, pool: str, change: int) -> dict[int, Session]:
        """Changes `lost_requests`; returns the sessions that this affects, by number."""
        self._lost_requests[pool] += change
        found = {n: s for n, s in self._sessions.items() if s.reports_requests and s.pool == pool}
        for session in found.values():
            session.lost_requests = self._lost_requests[pool]
        return found

    def attempt_of(self, lease: int) -> Attempt | None:
        """The attempt that holds a lease, in whichever session."""
        return next((s.leases[lease] for s in self._sessions.values() if lease in s.leases), None)

    def held_by_nobody(self, leases: Iterable[int]) -> list[int]:
        """Those of these leases that no session has, running or aborted, in ascending order."""
        left = set(leases)
        for session in self._sessions.values():
            if not left:
                break
            left -= (session.leases.keys() & left) | (session.stuck.keys() & left)
        return sorted(left)

    def is_prefetched(self, task: Task) -> bool:
        """Whether a task has a lease that only waits in its worker."""
        return bool(task.lease) and task.lease in self._sessions[task.session].waiting

    def shown_status(self, task: Task) -> int:
        """A task's status for callers and their filters, to whom a prefetched one is ready."""
        return Status.READY if task.lease and self.is_prefetched(task) else task.status

    def shown_attempt(self, task: Task) -> int:
        """The number of a task's last attempt, leaving out one that only waits in its worker."""
        is_repeat = task.offers is not None and task.offers.is_repeat
        return task.attempt - (self.is_prefetched(task) and not is_repeat)

    def prefetched(self, pool: str) -> list[Task]:
        """The tasks that wait in the workers of a pool."""
        return [
            session.leases[lease].task
            for session in self._sessions.values()
            if session.pool == pool
            for lease in session.waiting
            if lease in session.leases
        ]

    def add_undecided(self, call: UndecidedCall) -> None:
        """Keeps a call that cannot be answered yet."""
        self._undecided.append(call)

    def remove_undecided(self, call: UndecidedCall) -> None:
        """Forgets a call that is answered."""
        self._undecided.remove(call)

    @property
    def newest_lease(self) -> int:
        """Every later lease has a higher id."""
        return self._last_lease

    def is_of_earlier_leader(self, lease: int) -> bool:
        """Whether a lease id lies below all of this leadership."""
        return lease <= self._lease_base

    def take_leases(self, count: int) -> range:
        """The ids of the next leases."""
        first = self._last_lease + 1
        self._last_lease += count
        return range(first, first + count)

    def skip_leases(self, held: Iterable[int]) -> None:
        """Keeps later leases above those that a resuming worker names."""
        self._last_lease = ids.last_lease_after(self._last_lease, held)

    def hold_until_released(self, step: int, attempts: list[Attempt]) -> None:
        """Keeps a step's attempts, whose clocks start only when its effects are out."""
        self._unreleased.append((step, attempts))

    def take_released(self, step: int) -> Iterator[Attempt]:
        """Yields the attempts of all steps up to this one."""
        while self._unreleased and self._unreleased[0][0] <= step:
            yield from self._unreleased.popleft()[1]

    def note_aborted_early(self, held: HeldPermits) -> None:
        """Notes that a lease was aborted while its dispatch waits for a commit."""
        self._aborted_early[held.lease] = held

    def take_aborted_early(self, lease: int) -> HeldPermits | None:
        """Undoes `note_aborted_early` for a lease that has gone out."""
        return self._aborted_early.pop(lease, None)

    def leases_with(self, ttl: Duration) -> ExpiryList:
        """The list of lease deadlines for this TTL."""
        return self._lease_lists.setdefault(ttl, ExpiryList(ttl))

    def start_timeout(self, attempt: Attempt, at: Instant, kind: TimerKind) -> None:
        """Has an attempt time out at a monotonic instant."""
        self._timed[attempt.lease] = attempt
        self.timeouts.arm(at, kind, attempt.lease)

    def end_timeouts(self, attempts: Iterable[Attempt]) -> None:
        """Stops the timeouts of those attempts that have one."""
        timed = self._timed
        before = len(timed)
        for attempt in attempts:
            timed.pop(attempt.lease, None)
        self.timeouts.disarmed(before - len(timed))

    @property
    def stalled(self) -> Duration:
        """For how long this leader has stalled in all. Leases age by the mono clock less this."""
        return self._stalled

    def note_stall(self, length: Duration) -> None:
        """Keeps leases from aging while the leader could not read heartbeats."""
        self._stalled += length

    @property
    def is_stopping(self) -> bool:
        """Whether the server is shutting down."""
        return self._is_stopping

    @property
    def may_dispatch(self) -> bool:
        """Whether attempts may start."""
        return not (self._is_stopping or self._is_resting)

    def stop(self) -> None:
        """Starts no more attempts."""
        self._is_stopping = True

    def rest(self, is_resting: bool) -> None:
        """Starts no attempts while the store is slow."""
        self._is_resting = is_resting

    def close(self) -> None:
        """Cuts the links between attempts, their tasks and their deadlines."""
        for expiries in self._lease_lists.values():
            expiries.clear()
        for session in self._sessions.values():
            session.leases.clear()
        self._sessions.clear()
        self._unreleased.clear()
        self._aborted_early.clear()
        self._timed.clear()
        self._undecided.clear()
