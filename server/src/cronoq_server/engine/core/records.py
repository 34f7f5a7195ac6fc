"""What the engine keeps of each task, attempt, session, pool and schedule.

Long-lived records (`Task`, `Attempt`, `Finished`) are not tracked by the garbage collector. They
must not stay in a cycle: a task names its lease by number, an attempt its session by number, and
`State.close` cuts the rest.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

import msgspec

from cronoq_server.engine.core.policies import effective_retry
from cronoq_server.engine.core.timers import ExpiryList, Node
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.insight.autoscale import Autoscaler
from cronoq_server.engine.insight.quality import Quality
from cronoq_server.engine.insight.tenants import Tenants
from cronoq_server.engine.model import (
    DEFAULT_RETRY,
    Duration,
    FailureInfo,
    Instant,
    Pairs,
    PastAttempt,
    PoolSettings,
    Priority,
    Progress,
    Status,
    TaskSpec,
)
from cronoq_server.engine.placement import (
    WaitingTask,
)
from cronoq_server.engine.placement.resources import Needs
from cronoq_server.engine.schedules.bookings import Bookings
from cronoq_server.engine.tasks.index import IdIndex

RESUMABLE_PROTOCOL = 4
"""First protocol version whose sessions outlive their streams."""

CHILDREN_SHOWN = 100
"""A task's detail lists this many children at most."""


class Offers(msgspec.Struct, gc=False, eq=False):
    """What became of a task's offers to workers; most tasks never have such a record.

    Attributes:
        same_attempt: Its next start goes on with the attempt number it has.
        is_repeat: Its last lease went on with the number of an earlier one.
        started_before: Its `started_at` before the last lease, if it has a journal and that lease
            went to a worker that prefetches.
        nacks: How often this attempt was refused.
        refusals: Sessions excluded after a nack, most recent last, each with the monotonic instant
            at which the exclusion ends.
        last_lost: The highest number under which a worker wrote in commits that the store has lost.
        first_number: The number of its first attempt, if it has a start limit and skipped some.
        counted_until: Monotonic instant up to which a lease that came back accounts for its time.
    """

    same_attempt: bool = False
    is_repeat: bool = False
    started_before: Instant | None = None
    nacks: int = 0
    refusals: tuple[tuple[int, Instant], ...] = ()
    last_lost: int = 0
    first_number: int = 1
    counted_until: Instant | None = None


class Task(WaitingTask, gc=False, eq=False, kw_only=True):
    """A live task. Instants named `*_at` are wall time; `since` is mono.

    While it is retrying, `since` is the end of its backoff. A further field costs 16 bytes a task.

    Attributes:
        spec: The submitted spec.
        created_at: When it arrived.
        status: What it is doing.
        attempt: Number of the last attempt started; 0 = none.
        attempts_max: Highest number its budget allows.
        due_at: Not before this instant; None = at once.
        miss_at: When its fixed start counts as missed; None = it has none (any more).
        deadline_at: When it should be done.
        expires_at: When it is missed if it has not started.
        started_at: When its last attempt started.
        retry_at: When its next attempt may start, while it is retrying.
        message: The reason for its status.
        lease: The lease it runs under; 0 = none.
        session: The session that holds the lease.
        offers: None until an attempt is given back or a session is excluded.
        unmet: Edges that do not hold yet.
        progress: The last progress a heartbeat brought.
        history: The last attempts that did not succeed.
        put_back: The id allocated when it was last redriven; 0 = never.
    """

    spec: TaskSpec
    created_at: Instant
    status: int = 0
    attempt: int = 0
    attempts_max: int = 0
    due_at: Instant | None = None
    miss_at: Instant | None = None
    deadline_at: Instant | None = None
    expires_at: Instant | None = None
    started_at: Instant | None = None
    retry_at: Instant | None = None
    message: str = ""
    lease: int = 0
    session: int = 0
    offers: Offers | None = None
    unmet: int = 0
    progress: Progress | None = None
    history: tuple[PastAttempt, ...] = ()
    put_back: int = 0

    @property
    def hold_order(self) -> int:
        """Its fixed start."""
        return self.due_at or 0

    @property
    def schedule(self) -> str:
        """The schedule whose occurrence it is; empty = none."""
        return next((value for name, value in self.spec.tags if name == SCHEDULE_TAG), "")

    @property
    def same_attempt(self) -> bool:
        """See `Offers`."""
        return self.offers is not None and self.offers.same_attempt

    @property
    def refusals(self) -> tuple[tuple[int, Instant], ...]:
        """See `Offers`."""
        return () if self.offers is None else self.offers.refusals

    def uncounted_wait(self, mono: Instant) -> Duration:
        """Time since it became ready, less the waits and runs of leases that came back."""
        if self.offers is None or self.offers.counted_until is None:
            return mono - self.since
        return mono - max(self.since, self.offers.counted_until)

    def own_offers(self) -> Offers:
        """Its `offers`, for a change."""
        if self.offers is None:
            self.offers = Offers()
        return self.offers

    def refused(self, session: int, until: Instant) -> None:
        """Excludes a session that refused it, until a monotonic instant."""
        others = [each for each in self.refusals if each[0] != session]
        self.own_offers().refusals = (*others, (session, until))

    def excluded(self, mono: Instant) -> tuple[int, ...]:
        """The sessions excluded at this monotonic instant, most recent last."""
        if self.refusals:
            self.own_offers().refusals = tuple(each for each in self.refusals if each[1] > mono)
        return tuple(session for session, _ in self.refusals)


class Attempt(Node, gc=False, eq=False, kw_only=True):
    """One attempt that holds a lease; it is a node of its pool's list of lease deadlines.

    Attributes:
        lease: The lease.
        task: Its task.
        began: Mono instant of dispatch, or of its start if it has waited in its worker.
        released: Whether it has gone out, so that its clocks run.
        is_returned: It was given back before its release, and ends with that.
        may_have_written: Whether it has logs or live output, or began under another leader.
    """

    lease: int
    task: Task
    began: Instant
    released: bool = False
    may_have_written: bool = False
    is_returned: bool = False


class HeldPermits(Node, gc=False, eq=False, kw_only=True):
    """Permits of a handler that may outlive its attempt; a node of its pool's lease deadlines.

    `session` and `lease` are 0 where the handler's worker is unknown. `task_id` names the branch
    that waits for the handler, or is 0. `retry` is its own task while the next attempt waits for
    it, with the mono instants at which its backoff ends and at which it starts regardless.
    `of_task` is the id of the task whose lease it had, also once no branch waits for it; 0 if
    that was deleted. `holder` is that of its session, while a new leader should expect the lease.
    Before the mono instant `kept_until`, it is renewed without a heartbeat.
    `released_from` names the branch that no longer waits for it, but stores its permits.
    `attempt` is the number of the handler's attempt, or 0 if that is unknown.
    `since` is when this leader began to hold them, on the lease clock.
    With `is_inherited`, an earlier leader aborted the handler, at an unknown time.
    With `is_slot`, it holds only a slot of its pool's webhook, for an earlier leader's request.
    """

    pool: str
    session: int
    lease: int
    needs: Needs
    task_id: int = 0
    retry: tuple[Task, Instant, Instant] | None = None
    of_task: int = 0
    holder: bytes = b""
    kept_until: Instant | None = None
    released_from: int = 0
    attempt: int = 0
    since: int = 0
    is_inherited: bool = False
    is_slot: bool = False


class Finished(msgspec.Struct, gc=False, eq=False):
    """What the engine keeps of a task that has ended; payload and spec are the store's."""

    task_id: int
    key: str
    pool: str
    status: int
    attempt: int
    finished_at: Instant
    message: str
    has_output: bool
    kept_from: Instant
    """Mono instant from which its retention counts."""
    tenant: str = ""

    @property
    def superseded_by(self) -> int:
        """The task that superseded it; 0 = none did."""
        return 0

    @property
    def failure(self) -> FailureInfo | None:
        """The code and details of the failure that ended it."""
        return None


class Superseded(Finished, gc=False, eq=False):
    """A finished task that was superseded. A field of `Finished` would cost every task memory."""

    superseded_by: int = 0

    @classmethod
    def of(cls, ended: Finished, newcomer: int) -> Superseded:
        """A record with the task that superseded it."""
        record = cls(*msgspec.structs.astuple(ended))
        record.superseded_by = newcomer
        return record


class FailedWithInfo(Finished, gc=False, eq=False):
    """A finished task whose handler gave its failure a code or details."""

    failure: FailureInfo | None = None

    @classmethod
    def of(cls, ended: Finished, failure: FailureInfo) -> FailedWithInfo:
        """A record with the failure."""
        record = cls(*msgspec.structs.astuple(ended))
        record.failure = failure
        return record


class NotTaken(Finished, gc=False, eq=False):
    """A task that was skipped as an `on_failure` branch that was not needed, or as part of one."""


class Pace:
    """How many attempts a session has finished lately."""

    __slots__ = ("_counts", "_total")

    def __init__(self) -> None:
        self._counts: deque[tuple[Instant, int]] = deque()
        self._total = 0

    def add(self, mono: Instant, count: int, forget: Instant) -> None:
        """Counts attempts that finished at `mono`, and forgets those up to `forget`."""
        self._counts.append((mono, count))
        self._total += count
        self.since(forget)

    def since(self, mono: Instant) -> int:
        """How many have finished after this instant; earlier ones are forgotten."""
        counts = self._counts
        while counts and counts[0][0] <= mono:
            self._total -= counts.popleft()[1]
        return self._total


HOLDER_BYTES = 12
"""The length of `Session.holder`."""
WEBHOOK_HOLDER_PREFIX = b"hook"
"""Starts the holder of a webhook's session, so that a new leader can tell it from a worker's."""


class Session:
    """One worker's session.

    Attributes:
        leases: Attempts it holds, by lease, in order of dispatch.
        stuck: Leases that were aborted and whose handlers may still run: each takes a slot, and
            the permits noted with it.
        waiting: Those of `leases` and `stuck` that wait in the worker and take no slot yet, in
            order, with the bytes of their payloads. See `workers/prefetch.py`.
        prefetch: Most leases that may wait.
        pace: What it has finished lately, if it prefetches.
        named_at: When a heartbeat first named those of `stuck` that expired, on the lease clock.
        unrecorded: Those of `stuck` for which a step was reported and not written.
        holder: Digest of its token, pool and credential; empty if it can't be resumed.
        last_lease: Highest lease that its worker is known to have read.
        unresponsive: Whether it let a lease expire and has sent nothing since; it gets no work.
        outage: Of a webhook: why its endpoint is down; empty while it is up.
        heartbeat: The interval of its heartbeats, also while it is idle; 0 if it states none.
        heard_at: With that or with aborted handlers, when it was last heard of, on the lease clock.
        asked: Slots its worker asked for; if it is recovered, 0 unless a lease was sent ahead.
        most_asked: The most that it has asked for or announced, also before it resumed.
        granted: Slots it may use.
        concurrency: What it last asked for outside an outage.
        lost_requests: Of a webhook: how much of `concurrency` earlier leaders' requests take.
        withheld: Slots that a bulk cancel keeps free until its last page.
        connected: Whether its stream stands; without one it has no capacity.
        reports_requests: Whether its timeouts start with `RequestBegun`, as for a live webhook.
        reports_seen: Number of the last Reports read.
        beat_seen: Number of the last heartbeat read.
        renewed_ms: The last `HeartbeatsRead.age_ms`.
        unread_until: Up to this instant, reports may wait in its stream for the server.
        suspect: The last task that it was given of those that may kill their worker.
        turned_away: Other such tasks that wait for that one to end.
    """

    __slots__ = (
        "asked",
        "beat_seen",
        "concurrency",
        "connected",
        "connected_at",
        "granted",
        "heard_at",
        "heartbeat",
        "holder",
        "kinds",
        "known_kinds",
        "labels",
        "last_lease",
        "leases",
        "lost_requests",
        "most_asked",
        "name",
        "named_at",
        "number",
        "outage",
        "pace",
        "pool",
        "prefetch",
        "protocol",
        "renewed_ms",
        "reports_requests",
        "reports_seen",
        "resume_number",
        "sdk",
        "stuck",
        "suspect",
        "token",
        "turned_away",
        "unread_until",
        "unrecorded",
        "unresponsive",
        "waiting",
        "withheld",
    )

    def __init__(
        self,
        number: int,
        pool: str,
        name: str,
        labels: Pairs,
        kinds: tuple[str, ...],
        protocol: int,
        token: bytes,
        sdk: str,
        connected_at: Instant,
    ) -> None:
        self.number = number
        self.pool = pool
        self.name = name
        self.labels = labels
        self.kinds = kinds
        self.known_kinds: tuple[str, ...] = ()
        self.protocol = protocol
        self.token = token
        self.sdk = sdk
        self.connected_at = connected_at
        self.asked = 0
        self.most_asked = 0
        self.granted = 0
        self.concurrency = 0
        self.lost_requests = 0
        self.withheld = 0
        self.connected = True
        self.reports_requests = False
        self.reports_seen = 0
        self.beat_seen = self.renewed_ms = self.unread_until = 0
        self.leases: dict[int, Attempt] = {}
        self.stuck: dict[int, HeldPermits | None] = {}
        self.waiting: dict[int, int] = {}
        self.prefetch = 0
        self.pace = Pace()
        self.named_at: dict[int, int] = {}
        self.unrecorded: dict[int, None] = {}
        self.holder = b""
        self.resume_number = 0
        self.last_lease = 0
        self.unresponsive = False
        self.outage = ""
        self.heartbeat = 0
        self.heard_at: Instant | None = None
        self.suspect: Task | None = None
        self.turned_away: deque[Task] = deque()

    @property
    def is_recovered(self) -> bool:
        """Whether it stands for a session of an earlier leader; those have negative numbers."""
        return self.number < 0

    @property
    def is_webhook(self) -> bool:
        """Whether it stands for a webhook, of this leader or an earlier one."""
        return self.holder.startswith(WEBHOOK_HOLDER_PREFIX)

    def stored_holder(self, lease: int) -> bytes:
        """`holder`, then its slots if the lease waits: with those a new leader infers its start."""
        if lease in self.waiting and self.holder and self.asked:
            return self.holder + self.asked.to_bytes(4)
        return self.holder

    @property
    def is_draining(self) -> bool:
        """Whether its worker asked for no more leases."""
        return not self.asked

    @property
    def busy(self) -> int:
        """Slots taken, by attempts and by handlers that have not stopped yet."""
        return len(self.leases) + len(self.stuck) - len(self.waiting)

    @property
    def free(self) -> int:
        """Slots that can take an attempt now."""
        if not self.connected or self.unresponsive:
            return 0
        slots = self.granted
        if self.lost_requests:
            slots = min(slots, self.concurrency - self.lost_requests)
        return max(0, slots - self.busy - self.withheld)


class Pool:
    """One pool's counts and rules.

    Attributes:
        retry: Its retry policy, without zeros.
        ahead: Running tasks that only wait in a worker.
        arrived: Tasks that have become ready under this leadership.
        autoscaler: The signal of how many slots it wants.
        bookings: Stretches of time booked for fixed starts.
        paused_bookings: Those of paused kinds, which are no demand for autoscaling.
        by_class: Live tasks that may be shed, by priority; kept only where the pool sheds.
        pending: Tasks that count against the queue's bound.
        pending_by_class: The same by priority.
        protected_by_class: Those of them with a step or wait, kept together with `by_class`.
        snoozed: The ids of retrying tasks that snoozed, are held back for memory or only put off.
        suspended: Tasks that are suspended.
        dispatched: Attempts started under this leadership.
        configured: Whether the configuration has it; of a pool that it no longer has, recovered
            tasks are kept and wait.
        counts: Tasks by status; of terminal ones, those that ended under this leadership.
        granted: Slots granted to connected sessions; their sum may exceed `max`.
        mean: Learned mean run time over all kinds, nanoseconds; None = nothing learned.
        quality: Its scheduling metrics.
        parked: Calls that wait for room, in order of arrival.
        means: Learned mean run time by kind, nanoseconds.
    """

    __slots__ = (
        "ahead",
        "arrived",
        "autoscaler",
        "bookings",
        "by_class",
        "configured",
        "counts",
        "dispatched",
        "granted",
        "leases",
        "mean",
        "means",
        "parked",
        "paused",
        "paused_bookings",
        "pending",
        "pending_by_class",
        "protected_by_class",
        "quality",
        "retry",
        "settings",
        "snoozed",
        "suspended",
        "tenants",
    )

    def __init__(self, settings: PoolSettings, leases: ExpiryList) -> None:
        self.configure(settings, leases)
        self.by_class: tuple[IdIndex, ...] = ()
        self.bookings = Bookings()
        self.paused_bookings = Bookings()
        self.quality = Quality()
        self.tenants = Tenants()
        self.ahead = 0
        self.arrived = 0
        self.mean: int | None = None
        self.pending = 0
        self.pending_by_class = [0] * (len(Priority) + 1)
        self.protected_by_class = [0] * (len(Priority) + 1)
        self.snoozed: set[int] = set()
        self.suspended = 0
        self.dispatched = 0
        self.counts = [0] * (len(Status) + 1)
        self.granted = 0
        self.paused = False
        self.parked: deque[int] = deque()
        self.means: dict[str, int] = {}

    def configure(self, settings: PoolSettings, leases: ExpiryList) -> None:
        """Takes the rules of the configuration."""
        self.settings = settings
        self.leases = leases
        self.retry = effective_retry(settings.retry, DEFAULT_RETRY)
        self.autoscaler = Autoscaler(settings.autoscale, settings.max, 0)
        self.configured = True

    def usable(self, slots: int) -> int:
        """How many of so many slots its `max` lets run at once."""
        return slots if self.settings.max is None else min(slots, self.settings.max)


class TimerKind(IntEnum):
    """What an entry of a timer heap is for."""

    DUE = 1
    MISS = 2
    EXPIRES = 3
    BACKOFF = 4
    AWAIT = 5
    PARK = 6
    WAIT = 7
    EXCLUSION = 8
    HOLD = 9
    SCHEDULE = 10
    TIMEOUT = 11
    WAIT_LIMIT = 12
    LATE_TIMEOUT = 13  # taken over from another leader, or put off once already
    HUNG = 14
    FENCE = 15
