"""Read-only views of tasks, sessions and pools, built on demand.

Half of these functions look at live state, the other half at what a store gave back; both give
the same values, so that no caller can tell where a task was found. Pages put both together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain

import msgspec

from cronoq_server.engine.core.records import CHILDREN_SHOWN, Pool, Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.dependencies.planning import resolve_parent
from cronoq_server.engine.effects import (
    LostWorkerView,
    Page,
    ParentView,
    PartPage,
    PoolView,
    Result,
    SnapshotView,
    StatusEvent,
    TaskDetail,
    TaskView,
    TotalsView,
    WorkerGroupView,
    WorkerView,
)
from cronoq_server.engine.events import Scope
from cronoq_server.engine.filters import may_pass
from cronoq_server.engine.insight.quality import efficiency
from cronoq_server.engine.insight.queue import lack_of_slots, ready_ids
from cronoq_server.engine.insight.silent import SilentWorkers
from cronoq_server.engine.memory import upkeep
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    SECOND,
    Now,
    Pairs,
    Status,
    TaskFilter,
    TaskSpec,
)
from cronoq_server.engine.mutations import OpenWait, StoredTask
from cronoq_server.engine.placement import Resource
from cronoq_server.engine.placement.placement import NO_FREE_SLOT
from cronoq_server.engine.placement.worker_index import CHANGES_LABEL, EXTENDED_LABEL, JOURNAL_LABEL
from cronoq_server.engine.sequences.undoing import awaited_turn
from cronoq_server.engine.sequences.views import (
    deadlock_note,
    head_before,
    member_ids,
    waiting_in_sequence,
)
from cronoq_server.engine.steps.journal import Journal
from cronoq_server.engine.tasks.overrides import current_spec
from cronoq_server.engine.trees.views import cancelled_work, waiting_for_trees

LOOKED_AT_MAX = 10_000
"""A page looks at no more than this many tasks; it may then be short."""

HEARTBEAT_GRACE = 2 * SECOND

WAITS_LISTED_MAX = 10
"""More waits of one kind than this are summarized."""

SLOTS_WITHHELD = "(idle slots are withheld until a bulk cancel ends)"
PREFETCHED = "a slot of the worker that has prefetched it"

_PLAIN_WORDS = {
    f"label {JOURNAL_LABEL}": f"a worker that reads journals ({JOURNAL_LABEL})",
    f"label {EXTENDED_LABEL}": f"a worker with an SDK of version 0.4 or newer ({EXTENDED_LABEL})",
    f"label {CHANGES_LABEL}": f"a worker with an SDK newer than 0.5.1 ({CHANGES_LABEL})",
}


def in_plain_words(lacks: tuple[str, ...]) -> tuple[str, ...]:
    """Placement's reasons, without the labels that only the server sets."""
    return tuple(_PLAIN_WORDS.get(lack, lack) for lack in lacks)


def task_view(state: State, task: Task, lacks: tuple[str, ...] | None = None) -> TaskView:
    """A live task; `lacks` is its `waiting_for`, if the caller knows that."""
    journal = state.steps.journals.get(task.id)
    is_ahead = task.lease and state.workers.is_prefetched(task)
    has_start = task.status == Status.SCHEDULED or (
        task.status == Status.BLOCKED and not task.attempt
    )
    last = task.history[-1] if task.history and task.status == Status.RETRYING else None
    return TaskView(
        task_id=task.id,
        spec=task.spec,
        status=Status.READY if is_ahead else task.status,
        attempt=state.workers.shown_attempt(task) if is_ahead else task.attempt,
        attempts_max=task.attempts_max,
        created_at=task.created_at,
        started_at=None if is_ahead else task.started_at,
        finished_at=None,
        message=task.message,
        has_output=False,
        next_run_at=task.due_at if has_start else task.retry_at,
        progress=task.progress,
        waiting_for=waiting_for(state, task) if lacks is None else lacks,
        journal_rows=0 if journal is None else journal.rows,
        journal_generation=0 if journal is None else journal.generation - journal.restarting,
        worker=state.workers.sessions[task.session].name if task.status == Status.RUNNING else "",
        compensating=journal is not None and journal.ending is not None,
        sequence_head=head_before(state, task),
        snoozed=task.id in state.capacity.pools[task.spec.pool].snoozed,
        attempt_ended_at=last.ended_at if last and last.number == task.attempt else None,
    )


def waiting_for(
    state: State, task: Task, silent: dict[str, SilentWorkers] | None = None
) -> tuple[str, ...]:
    """What a task lacks before it can run, in words. `silent` is a cache for one page, by pool."""
    if task.status == Status.RUNNING:
        trouble = _worker_trouble(state, state.workers.sessions[task.session])
        return trouble or ((PREFETCHED,) if state.workers.is_prefetched(task) else ())
    removed = _unconfigured(state, task.spec, state.capacity.orphans)
    if removed and (missing := _unconfigured(state, task.spec, state.capacity.placeholders)):
        return tuple(f"{name} is not in the configuration" for name in missing)
    reasons = _reasons(state, task, silent)
    if reasons and removed:
        reasons += tuple(
            f"({name} is removed, and lasts only until a restart or failover)" for name in removed
        )
    return reasons


def _reasons(state: State, task: Task, silent: dict[str, SilentWorkers] | None) -> tuple[str, ...]:
    """Why a task waits whose pool and resources are in force."""
    if task.status == Status.READY:
        if outage := state.workers.outage_of(task.spec.pool):
            return (
                *state.placement.pauses_of(task),
                f"the pool's webhook is down: {outage}",
            )
        lacks = in_plain_words(state.placement.waiting_for(task))
        pool, silent = task.spec.pool, {} if silent is None else silent
        if NO_FREE_SLOT in lacks and _has_withheld_slots(state, pool):
            lacks += (SLOTS_WITHHELD,)
        if lost := state.workers.lost_requests(pool):
            lacks += (f"(requests of an earlier leader hold {lost} of the webhook's slots)",)
        if pool not in silent:
            sessions, mono = len(state.workers.sessions), state.timers.last_mono
            count = partial(_silent_workers, state, pool)
            silent[pool] = state.silent.of(pool, sessions, mono, count)
        return lacks + lack_of_slots(state, task, silent[pool])
    journal = state.steps.journals.get(task.id)
    if journal is not None and journal.suspended and task.id not in state.trees.deferred:
        unread = dict.fromkeys(f"(unread signal {name})" for _, name, _ in journal.unread)
        return (*_suspended_for(state, task, journal), *unread, *deadlock_note(state, task))
    if task.status == Status.BLOCKED:
        return (
            waiting_in_sequence(state, task)
            + waiting_for_trees(state, task)
            + tuple(
                f"dependency {parent.target}"
                for parent in parent_views(state, task.spec)
                if 0 < parent.status < FIRST_TERMINAL or parent.target in state.graph.awaited
            )
            + deadlock_note(state, task)
        )
    branch = state.trees.branches.get(task.id) if task.status == Status.RETRYING else None
    if branch is not None and any(held.retry for held in branch.handlers):
        return ("the handler of its last attempt to stop",)
    return ()


def _has_withheld_slots(state: State, pool: str) -> bool:
    fences = state.fences.by_id.values()
    kept = (one for fence in fences for one in chain(fence.withheld, fence.passed_over))
    return any(session.pool == pool and session.connected for session, _ in kept)


def _silent_workers(state: State, pool: str) -> SilentWorkers:
    lease_now = state.timers.last_mono - state.workers.stalled
    found = [
        session
        for session in state.workers.sessions.values()
        if session.pool == pool
        and (_is_unresponsive(state, session, lease_now) if session.connected else session.leases)
    ]
    attempts = sum(len(session.leases.keys() - session.waiting) for session in found)
    workers = sum(not session.is_webhook for session in found)
    return SilentWorkers(workers, sum(session.granted for session in found), attempts)


def _worker_trouble(state: State, session: Session) -> tuple[str, ...]:
    if not session.connected:
        if session.is_webhook:
            return ("its webhook request was cut off: the attempt fails when its lease expires",)
        return ("its worker is disconnected: the attempt goes on if it returns within the lease",)
    if _is_unresponsive(state, session, state.timers.last_mono - state.workers.stalled):
        return ("its worker does not respond: the attempt fails when its lease expires",)
    return ()


def _suspended_for(state: State, task: Task, journal: Journal) -> list[str]:
    if journal.restarting:
        return ["its restart"]
    waits = list(journal.waits.values())
    subtasks = [wait.subtask for wait in waits if wait.subtask]
    found = []
    if len(subtasks) > WAITS_LISTED_MAX:
        shown = state.workers.shown_status
        running = sum(shown(state.tasks.live[each]) == Status.RUNNING for each in subtasks)
        found.append(f"{len(subtasks)} subtasks, {running} running")
        waits = [wait for wait in waits if not wait.subtask]
    found += map(_describe, waits[:WAITS_LISTED_MAX])
    if len(waits) > WAITS_LISTED_MAX:
        found.append(f"{len(waits) - WAITS_LISTED_MAX} more waits")
    if journal.first:
        return [f"the first of: {'; '.join(found)}"]
    if journal.ending is not None:
        branch = state.trees.branches.get(task.id)
        if branch is not None and not branch.is_quiet:
            found.append(f"before it compensates, {cancelled_work(branch)}")
        elif not waits and (turn := awaited_turn(state, task)) is not None:
            found.append(f"before it compensates, the turn after task {abs(turn.ahead)}")
        return found or ["its compensations"]
    return found


def _describe(wait: OpenWait) -> str:
    if wait.compensates:
        return f"compensation {wait.name} (task {wait.subtask})"
    if wait.subtask:
        return f"subtask {wait.subtask}"
    return f"signal {wait.signal}" if wait.signal else f"sleep {wait.name}"


def _unconfigured(state: State, spec: TaskSpec, absent: Collection[str]) -> list[str]:
    """A spec's pool if the configuration lacks it, and its resources among `absent`, in words."""
    missing = [] if state.capacity.has_pool(spec.pool) else [f"pool {spec.pool}"]
    if absent:
        for name, _ in spec.resources:
            rules = state.capacity.resources.rules_of(state.capacity.resources.account_name(name))
            if rules is None or rules.name in absent:
                missing.append(f"resource {name}")
    return missing


class Orphan(msgspec.Struct, frozen=True):
    """A pool or resource that is not configured, and how many tasks and schedules use it."""

    name: str
    tasks: int
    schedules: int


def orphans(state: State) -> list[Orphan]:
    """Everything that is used and not configured, the most used first."""
    absent = state.capacity.orphans
    if not absent and all(pool.configured for pool in state.capacity.pools.values()):
        return []
    tasks = Counter(
        name for t in state.tasks.live.values() for name in _unconfigured(state, t.spec, absent)
    )
    stored = (schedule.stored for schedule in state.schedules.by_name.values())
    templates = (each.spec.template for each in stored if not each.is_quarantined)
    schedules = Counter(name for spec in templates for name in _unconfigured(state, spec, absent))
    names = (tasks + schedules).most_common()
    return [Orphan(name, tasks[name], schedules[name]) for name, _ in names]


def parent_views(state: State, spec: TaskSpec) -> tuple[ParentView, ...]:
    """The statuses of a spec's parents; 0 = unknown."""
    found = []
    for edge in spec.dependencies:
        status = _status_of(state, resolve_parent(state, spec, edge.target) or 0)
        found.append(ParentView(edge.target, edge.condition, status))
    return tuple(found)


def _status_of(state: State, task_id: int) -> int:
    live = state.tasks.live.get(task_id)
    if live is not None:
        return state.workers.shown_status(live)
    ended = state.tasks.finished.get(task_id)
    return ended.status if ended is not None else 0


def task_detail(state: State, task: Task) -> TaskDetail:
    """A live task with everything around it."""
    return TaskDetail(
        task_view(state, task),
        task.history,
        parent_views(state, task.spec),
        tuple(sorted(state.graph.child_ids.get(task.id, ()))),
        evicted_bytes=state.memory.evicted.get(task.id, 0),
        is_redriven=bool(task.put_back),
    )


def finished_detail(state: State, stored: StoredTask) -> TaskDetail:
    """A finished task, with its parents and with children that came after its end."""
    detail = stored_detail(stored)
    children = sorted({*detail.children, *state.graph.child_ids.get(stored.task_id, ())})
    return msgspec.structs.replace(
        detail, parents=parent_views(state, stored.spec), children=tuple(children[:CHILDREN_SHOWN])
    )


def worker_view(state: State, session: Session, lease_now: int) -> WorkerView:
    """A connected session."""
    return WorkerView(
        session=session.number,
        name=session.name,
        pool=session.pool,
        labels=session.labels,
        kinds=session.kinds,
        slots=session.granted,
        busy=session.busy,
        connected_at=session.connected_at,
        sdk=session.sdk,
        unresponsive=bool(session.outage) or _is_unresponsive(state, session, lease_now),
        outage=session.outage,
        known_kinds=session.known_kinds,
        prefetch=session.prefetch,
        ahead=len(session.waiting),
        hung=len(_hung_handlers(state, session, lease_now)),
        may_hide_hung=_may_hide_hung(state, session, lease_now),
    )


def _may_hide_hung(state: State, session: Session, lease_now: int) -> bool:
    """Whether it has aborted handlers of unknown age, or has any and is silent."""
    if any(held is None or held.is_inherited for held in session.stuck.values()):
        return True
    return bool(session.stuck) and _is_unresponsive(state, session, lease_now)


def _hung_handlers(state: State, session: Session, lease_now: int) -> list[int]:
    """The leases that aborted handlers have outlived; unknown while the worker is silent."""
    if not session.stuck or _is_unresponsive(state, session, lease_now):
        return []
    ttl = state.capacity.pools[session.pool].leases.length
    # A webhook's handler is not told of an abort, so it has until its request times out.
    ttl += dict(state.settings.webhook_timeouts).get(session.pool, 0)
    return [
        lease
        for lease, held in session.stuck.items()
        if lease not in session.waiting
        # A worker that let a lease expire may have read the abort only when it answered again.
        and lease_now - (session.named_at.get(lease, lease_now) if held is None else held.since)
        >= ttl
    ]


def _hung_permits(state: State, now: Now) -> Counter[Resource]:
    permits: Counter[Resource] = Counter()
    for session in state.workers.sessions.values():
        for lease in _hung_handlers(state, session, now.mono - state.workers.stalled):
            if (held := session.stuck[lease]) is not None:
                permits.update({one: amount for one, amount in held.needs if not one.is_bucket})
    return permits


def _is_unresponsive(state: State, session: Session, lease_now: int) -> bool:
    """Whether it has missed a heartbeat; a busy worker sends one every third of the TTL."""
    if session.unresponsive:
        return True
    silence = 0 if session.heard_at is None else lease_now - session.heard_at
    if session.heartbeat and silence > session.heartbeat + HEARTBEAT_GRACE:
        return True
    ttl = state.capacity.pools[session.pool].leases.length
    heard_at = session.heard_at if session.stuck else None
    oldest = next(iter(session.leases.values()), None)
    if heard_at is None and oldest is not None and oldest.released:
        heard_at = oldest.at - ttl
    return heard_at is not None and lease_now - heard_at > ttl // 3 + HEARTBEAT_GRACE


def snapshot(state: State, scope: Scope, now: Now, with_refills: bool = False) -> SnapshotView:
    """Counts of all pools that the caller may see."""
    pools = [pool for name, pool in state.capacity.pools.items() if scope is None or name in scope]
    names = {pool.settings.name: None for pool in pools}
    sessions = [s for s in state.workers.sessions.values() if s.connected and s.pool in names]
    views = tuple(
        _pool_view(state, pool, [s for s in sessions if s.pool == pool.settings.name], now)
        for pool in pools
    )
    if with_refills:
        placement, hung = state.placement, _hung_permits(state, now)
        views = tuple(
            msgspec.structs.replace(
                one,
                refilled_in=placement.refilled_in(one.name, now.mono),
                unstartable=one.unstartable + placement.blocked_by(one.name, hung),
            )
            for one in views
        )
    running = sum(pool.counts[Status.RUNNING] - pool.ahead for pool in pools)
    pending = sum(pool.pending + pool.ahead for pool in pools)
    return SnapshotView(
        views,
        running + pending,
        running,
        pending,
        _totals(state, pools, scope),
        len(sessions),
        upkeep.view(state) if scope is None else None,
    )


def _pool_view(state: State, pool: Pool, sessions: list[Session], now: Now) -> PoolView:
    groups: dict[Pairs, list[int]] = {}
    stuck = 0
    for session in sessions:
        group = groups.setdefault(session.labels, [0, 0])
        group[0] += session.granted
        group[1] += session.busy
        stuck += sum(lease not in session.waiting for lease in session.stuck)
    counts = pool.counts
    name = pool.settings.name
    by_status, by_class = list(counts), list(pool.pending_by_class)
    by_status[Status.READY] += pool.ahead
    by_status[Status.RUNNING] -= pool.ahead
    since = [
        (task.since, task.id)
        for priority in (1, 2, 3, 4)
        if (task := state.placement.longest_waiting(name, priority)) is not None
    ]
    for prefetched in state.workers.prefetched(name) if pool.ahead else ():
        by_class[prefetched.priority] += 1
        since.append((prefetched.since, prefetched.id))
    capacity = pool.usable(sum(group[0] for group in groups.values()))
    busy = sum(group[1] for group in groups.values())
    quality, lease_now = pool.quality, now.mono - state.workers.stalled
    gone = sum(
        1
        for s in state.workers.sessions.values()
        if s.leases and s.pool == name and not s.connected and not s.is_webhook
    )
    unstartable, of_paused_kinds = state.placement.unstartable(name)
    return PoolView(
        name=name,
        capacity=capacity,
        busy=busy,
        stuck=stuck,
        pending_by_class=tuple(by_class[1:]),
        workers_connected=len(sessions),
        dispatched=pool.dispatched,
        succeeded=counts[Status.SUCCEEDED],
        failed=counts[Status.FAILED] + counts[Status.DEAD_LETTERED],
        groups=tuple(
            WorkerGroupView(labels, pool.usable(group[0]), group[1])
            for labels, group in groups.items()
        ),
        paused=pool.paused,
        oldest_ready_at=min(since)[0] - now.mono + now.wall if since else None,
        held=state.placement.held(name),
        desired=pool.autoscaler.desired_with(
            counts[Status.RUNNING] - pool.ahead, state.placement.held(name)
        ),
        reservations=pool.bookings.total,
        priority_adherence=quality.adherence.value,
        fixed_start_hit_rate=quality.starts.value,
        utilization=min(1.0, busy / capacity) if capacity else 0.0,
        schedule_efficiency=efficiency(capacity, busy, counts[Status.READY]),
        waits=quality.wait_quantiles(),
        cost=quality.ran.spread().total / SECOND,
        waited=quality.waited.spread(),
        ran=quality.ran.spread(),
        lagged=quality.lagged.spread(),
        suspended=pool.suspended,
        woke=quality.woke.spread(),
        by_status=tuple(by_status),
        waiting_for=waiting_for(state, state.tasks.live[min(since)[1]]) if since else (),
        unresponsive=gone + sum(_is_unresponsive(state, s, lease_now) for s in sessions),
        workers_disconnected=gone,
        sequences_held=state.sequences.held.get(name, 0),
        lost_workers=tuple(_lost_workers(state, name, now)),
        ahead=pool.ahead,
        snoozed=len(pool.snoozed),
        unstartable=unstartable,
        hung=sum(len(_hung_handlers(state, session, lease_now)) for session in sessions),
        of_paused_kinds=of_paused_kinds,
        is_down=bool(state.workers.outage_of(name))
        and all(s.outage or not s.granted for s in sessions),
    )


def _lost_workers(state: State, pool: str, now: Now) -> Iterable[LostWorkerView]:
    for loss in state.workers.lost.of(pool, now.wall):
        session = state.workers.sessions.get(loss.session)
        leases = 0 if session is None else len(session.leases)
        yield LostWorkerView(loss.name, loss.at, loss.attempts, leases)


def _totals(state: State, pools: Sequence[Pool], scope: Scope) -> TotalsView:
    """Totals of the pools that the caller may see; server-wide counters are 0 for a subset."""

    def ended(status: Status) -> int:
        return sum(pool.counts[status] for pool in pools)

    totals = state.totals.events if scope is None else [0] * len(Total)
    return TotalsView(
        submitted=totals[Total.SUBMITTED],
        dispatched=sum(pool.dispatched for pool in pools),
        succeeded=ended(Status.SUCCEEDED),
        failed=ended(Status.FAILED),
        dead_lettered=ended(Status.DEAD_LETTERED),
        cancelled=ended(Status.CANCELLED),
        skipped=ended(Status.SKIPPED),
        missed=ended(Status.MISSED),
        shed=ended(Status.SHED),
        retries=totals[Total.RETRIES],
        timeouts=totals[Total.TIMEOUTS],
        lease_expiries=totals[Total.LEASE_EXPIRIES],
        stale_completions=totals[Total.STALE_REPORTS],
        entries=tuple(
            (kind.name.lower(), count)
            for kind, count in state.totals.entries.items()
            if scope is None
        ),
        signals=tuple(state.totals.signals.items()) if scope is None else (),
        compensations=tuple(state.totals.compensations.items()) if scope is None else (),
        superseded=totals[Total.SUPERSEDED],
        snoozes=totals[Total.SNOOZES],
    )


# --- what a store gave back ----------------------------------------------------------------------


def stored_view(stored: StoredTask) -> TaskView:
    """A task that only the store holds."""
    change = stored.change
    assert change is not None, "only ended tasks are asked of the store"
    return TaskView(
        task_id=stored.task_id,
        spec=current_spec(stored),
        status=change.status,
        attempt=change.attempt,
        attempts_max=change.attempts_max,
        created_at=stored.created_at,
        started_at=change.started_at,
        finished_at=change.at if change.status >= FIRST_TERMINAL else None,
        message=change.message,
        has_output=change.has_output,
        next_run_at=None,
        progress=change.progress,
        journal_rows=0 if change.journal is None else change.journal.rows,
        journal_generation=0 if change.journal is None else change.journal.generation,
        superseded_by=change.superseded_by if change.status >= FIRST_TERMINAL else 0,
        failure=change.failure,
    )


def stored_detail(stored: StoredTask) -> TaskDetail:
    """The same with its past attempts and its children; its parents are not looked up."""
    assert stored.change is not None
    parents = tuple(ParentView(e.target, e.condition, 0) for e in stored.spec.dependencies)
    return TaskDetail(
        stored_view(stored),
        stored.change.history,
        parents,
        stored.change.children,
        is_redriven=bool(stored.change.put_back),
    )


def stored_result(stored: StoredTask) -> Result:
    """How it ended; its output still has to be fetched, if it has one."""
    change = stored.change
    assert change is not None
    return Result(
        stored.task_id,
        change.status,
        change.message,
        fetch=change.has_output,
        superseded_by=change.superseded_by,
        failure=change.failure,
    )


def stored_event(stored: StoredTask) -> StatusEvent:
    """The transition that ended it."""
    change = stored.change
    assert change is not None
    return StatusEvent(
        task_id=stored.task_id,
        pool=stored.spec.pool,
        key=stored.spec.key,
        status=change.status,
        attempt=change.attempt,
        at=change.at,
        message=change.message,
        progress=change.progress,
        superseded_by=change.superseded_by,
        failure=change.failure,
    )


# --- pages ---------------------------------------------------------------------------------------


def live_page(
    state: State, wanted: TaskFilter, after: int, limit: int, newest_first: bool
) -> PartPage:
    """The live tasks of a page, in id order from the cursor on."""
    finished = not wanted.statuses or any(s >= FIRST_TERMINAL for s in wanted.statuses)
    found, following = scan(state, wanted, after, limit, newest_first)
    views = []
    known: dict[object, tuple[str, ...]] = {}  # ready tasks that ask alike lack the same
    silent: dict[str, SilentWorkers] = {}
    for task in found:
        if (
            task.status != Status.READY
            or task.spec.tenant
            or task.refusals
            or task.id in state.starts.held
        ):
            views.append(task_view(state, task, waiting_for(state, task, silent)))
            continue
        if task.demand not in known:
            known[task.demand] = waiting_for(state, task, silent)
        views.append(task_view(state, task, known[task.demand]))
    return PartPage(tuple(views), following, wanted, after, limit, newest_first, finished)


def scan(
    state: State,
    wanted: TaskFilter,
    after: int,
    limit: int,
    newest_first: bool,
    is_exempt: Callable[[State, Task], bool] | None = None,
) -> tuple[list[Task], int]:
    """Live tasks that match a filter and are not exempt, from a cursor on.

    The filter's text is not checked against an abridged message; the runtime does that.

    Returns:
        At most `limit` of them, and the cursor after what was looked at; 0 = all was.
    """
    found: list[Task] = []
    looked_at = last = 0
    tasks = state.tasks.live
    for task_id in _candidates(state, wanted, after, newest_first):
        task = tasks.get(task_id)
        if task is None:
            continue
        if looked_at == LOOKED_AT_MAX or len(found) == limit:
            return found, last
        looked_at += 1
        last = task_id
        status = state.workers.shown_status(task) if task.lease else task.status
        matches = may_pass(task.spec, status, wanted, task.message)
        if matches and not (is_exempt and is_exempt(state, task)):
            found.append(task)
    return found, 0


def _candidates(state: State, wanted: TaskFilter, after: int, newest_first: bool) -> Iterable[int]:
    """Candidate ids for a filter, from a cursor on, in the page's order."""
    pools = [name for name in state.capacity.pools if not wanted.pools or name in wanted.pools]
    live = [s for s in range(1, FIRST_TERMINAL) if not wanted.statuses or s in wanted.statuses]
    if Status.READY in live and Status.RUNNING not in live:
        live += [Status.RUNNING] * any(state.capacity.pools[name].ahead for name in pools)
    count = sum(state.capacity.pools[name].counts[status] for name in pools for status in live)
    if not count or wanted.ended_since is not None or wanted.ended_before is not None:
        return ()
    if wanted.keys:
        named = [
            task_id for key in wanted.keys if (task_id := state.tasks.keys.get(key)) is not None
        ]
    elif wanted.statuses == (Status.RUNNING,):
        sessions = state.workers.sessions.values()
        named = [attempt.task.id for s in sessions for attempt in s.leases.values()]
    elif wanted.sequence and (members := member_ids(state, wanted, LOOKED_AT_MAX)) is not None:
        named = members
    elif wanted.schedule:
        named = list(state.schedules.occurrences.get(wanted.schedule, ()))
    elif count <= LOOKED_AT_MAX < len(state.tasks.live) and (
        few := _few(state, pools, live, count)
    ):
        named = few
    else:
        return state.tasks.walk(after, newest_first)
    # A set, since a filter may repeat a key.
    behind = {i for i in named if not after or (i < after if newest_first else i > after)}
    return sorted(behind, reverse=newest_first)


def _few(state: State, pools: list[str], statuses: list[int], count: int) -> list[int]:
    """The `count` tasks with these pools and statuses, if queues and sessions hold them all."""
    found: list[int] = []
    if Status.READY in statuses:
        found += (task_id for name in pools for task_id in ready_ids(state, name))
    if Status.RUNNING in statuses:
        sessions = (s for s in state.workers.sessions.values() if s.pool in pools)
        found += (attempt.task.id for s in sessions for attempt in s.leases.values())
    return found if len(found) == count else []


def merge_page(part: PartPage, stored: Sequence[StoredTask], stored_next: int) -> Page:
    """Puts live and finished tasks of a page into one order.

    A task seen in both counts once, as the engine has it. Nothing beyond the nearer of both
    cursors is given out, or the next page would miss tasks.

    Args:
        part: The engine's half.
        stored: The store's half, in the page's order.
        stored_next: The store's cursor; 0 = there is nothing behind.
    """
    views = {view.task_id: view for view in map(stored_view, stored)}
    views.update((view.task_id, view) for view in part.live)
    order = sorted(views, reverse=part.newest_first)
    bounds = [cursor for cursor in (part.live_next, stored_next) if cursor]
    if bounds:
        bound = max(bounds) if part.newest_first else min(bounds)
        order = [i for i in order if (i >= bound if part.newest_first else i <= bound)]
    more = bool(bounds) or len(order) > part.limit
    order = order[: part.limit]
    cursor = 0
    if more:
        cursor = order[-1] if len(order) == part.limit else bound
    return Page(tuple(views[i] for i in order), cursor)
