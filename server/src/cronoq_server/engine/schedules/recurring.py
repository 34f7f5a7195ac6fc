"""Fires recurring schedules and applies their overlap policies.

An occurrence is created when it is due, never ahead, in the same step as the schedule's advance.
It is a fixed-start task that books nothing, tagged with its schedule, under a key made of the
schedule's name (or its template's key) and its instant: an instant whose key is live or retained
is not created again. `key_checks` covers the keys that only the store retains.

Overlap is checked against every live task of the schedule, also across a failover:

- `skip`: nothing is created while one is live.
- `allow`: they run concurrently.
- `queue`: waits for the previous one, whatever its outcome.
- `queue_on_success`: waits for the previous one to succeed; any other outcome breaks the chain, and
  later occurrences are skipped until the chain is repaired, which a put also does.

A manual trigger is not skipped for overlap; under a chain it queues like any other. A backfill and
`catch_up = all` create their occurrences as a chain, unless overlap is allowed.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from msgspec.structs import replace

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.dependencies.linking import key_arrived
from cronoq_server.engine.dependencies.planning import owner_of
from cronoq_server.engine.dependencies.resolution import (
    edge_holds,
    pin_parents,
    save_link,
    skip_message,
)
from cronoq_server.engine.effects import Backfilled, CaughtUpLate, Done, ScheduleView, Triggered
from cronoq_server.engine.events import (
    BackfillSchedule,
    Found,
    GetSchedule,
    KeyOwner,
    KeysFound,
    ListSchedules,
    PauseSchedule,
    PutSchedule,
    RemoveSchedule,
    Scope,
    TriggerSchedule,
)
from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.kinds.defaults import KindDefaults
from cronoq_server.engine.memory.limits import is_overdrawn
from cronoq_server.engine.model import (
    SECOND,
    Dependency,
    EdgeCondition,
    ErrorReason,
    Instant,
    MissPolicy,
    Overlap,
    Refusal,
    ScheduleSpec,
    TaskSpec,
)
from cronoq_server.engine.mutations import RecoveredChunk, ScheduleRemoved, Skip, StoredSchedule
from cronoq_server.engine.schedules import progress
from cronoq_server.engine.schedules.cron import (
    Calendar,
    CatchUp,
    Due,
    Fold,
    Gap,
    decide_due,
    occurrence_key,
    parse,
    trigger_key,
)
from cronoq_server.engine.schedules.redriven import release_all
from cronoq_server.engine.schedules.skips import covered, with_skip
from cronoq_server.engine.schedules.starts import DEFAULT_TOLERANCE, miss_if_late, tolerance_of
from cronoq_server.engine.schedules.table import Schedule
from cronoq_server.engine.schedules.timetable import EVERY_MIN, Timetable, stored_timetable
from cronoq_server.engine.schedules.warnings import outlasts_limits
from cronoq_server.engine.sequences.options import options_refusal
from cronoq_server.engine.steps.keys import occurrence_prefix
from cronoq_server.engine.tasks.admission import new_task
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.tasks.readiness import settle
from cronoq_server.engine.tasks.validation import resources_refusal

LEGACY_TAG = "cronoq.recurring"
"""The tag under which servers of version 0.2 named the schedule."""

STEP_OCCURRENCES_MAX = 500
"""A step takes up no further schedule after this many occurrences, so calls are served between."""

STEP_PAYLOAD_BYTES = 8 * 1024 * 1024
"""Likewise for their payloads: each occurrence stores a copy, and a step is committed whole."""

CLOCK_SKEW_MAX = 5 * SECOND
"""A predecessor's clock that was ahead by no more than this is simply waited for."""

_LOSS_NAMED = 86_400 * SECOND
_SKIPPED_AS_MISSED = (
    "it was paused, memory was full or no server was leading, and catch_up left it out"
)
_SKIPPED_FOR_OVERLAP = "the previous occurrence had not ended, and overlap is skip"
_SKIPPED_FOR_KEY = "another schedule had created an occurrence with the same key"
_SKIPPED_FOR_TENANT = "a task of another tenant had the key of the occurrence"
_SKIPPED_FOR_MEMORY = "the server has no memory for more tasks"

_CHAINS = {
    Overlap.QUEUE: EdgeCondition.ON_COMPLETE,
    Overlap.QUEUE_ON_SUCCESS: EdgeCondition.ON_SUCCESS,
}


def put(unit: UnitOfWork, event: PutSchedule) -> None:
    """Creates or replaces a schedule."""
    unit.reply(event.call, apply_put(unit, event))


def apply_put(unit: UnitOfWork, event: PutSchedule) -> Done | Refusal:
    """Like `put`, but returns the answer."""
    state, spec, wall = unit.state, event.spec, unit.now.wall
    template = spec.template
    if not state.capacity.has_pool(template.pool):
        message = f"template.pool: there is no pool {template.pool!r}"
        return Refusal(ErrorReason.POOL_UNKNOWN, message)
    old = state.schedules.by_name.get(spec.name)
    if old is not None and old.stored.is_quarantined:
        old = None  # its pool and its state are unknown
    if old is not None and not _may_see(old, event.scope):
        message = f"name: {spec.name!r} is in use in a pool that you may not use"
        return Refusal(ErrorReason.KEY_IN_USE, message)
    if template.supersede and spec.overlap in _CHAINS:
        message = "template.supersede: cannot be combined with an overlap that queues"
        return Refusal(ErrorReason.FIELD_CONFLICT, message, (("field", "supersede"),))
    refusal = resources_refusal(state, template) or options_refusal(
        template, state.settings.store_holds
    )
    if refusal is not None:
        return refusal
    schedule = progress.new_schedule(spec, event.calendar, wall, old.stored if old else None)
    # An application goes on putting a schedule after its end.
    if schedule.stored.next_at is None and spec.end_at is None:
        message = f"cron: {spec.cron!r} is never due again"
        return Refusal(ErrorReason.CRON_NEVER_FIRES, message)
    paused = paused_by_put = event.paused
    if old is not None:
        schedule = progress.edited(old, schedule, state.settings.catch_up_max)
        if event.keeps_broken_chain and spec.overlap == Overlap.QUEUE_ON_SUCCESS:
            schedule.stored = replace(
                schedule.stored,
                chain_broken=old.stored.chain_broken,
                broken_at=old.stored.broken_at,
            )
        # Applications put their schedules at every start, which must not undo an operator's pause.
        if old.stored.paused and not old.stored.paused_by_put:
            paused, paused_by_put = True, False
    elif (removal := ScheduleRemoved(spec.name)) in unit.others:  # removed earlier in this step
        unit.others.remove(removal)
    schedule.stored = replace(schedule.stored, paused=paused, paused_by_put=paused_by_put)
    _save(unit, schedule)
    if spec.overlap == Overlap.ALLOW:
        release_all(unit, spec.name)
    state.schedules.versions.set_outdated(spec.name, None)
    review(unit, spec.name)
    return Done(
        True,
        shares_keys=state.schedules.is_shared(_key_base(schedule)),
        is_contested=state.schedules.versions.is_contested(spec),
    )


def review(unit: UnitOfWork, name: str) -> None:
    """Notes whether a schedule is outdated now."""
    schedules, restore_at = unit.state.schedules, None
    if (found := schedules.by_name.get(name)) and not found.stored.is_quarantined:
        pool = unit.state.capacity.pools.get(found.stored.spec.template.pool)
        if pool is not None and schedules.versions.replacements(found.stored.spec):
            restore_at = unit.now.mono + pool.settings.lease_ttl
    schedules.versions.set_outdated(name, restore_at)


def _view(unit: UnitOfWork, schedule: Schedule) -> ScheduleView:
    stored = schedule.stored
    is_overdue = (
        not stored.paused and stored.next_at is not None and stored.next_at <= unit.now.wall
    )
    if schedule.timetable is None and is_overdue and not stored.is_quarantined:
        # Only shown: another server, with other zone data, may be able to read it.
        reason = "this server cannot read its cron expression or time zone"
        stored = replace(stored, skipped_at=stored.next_at, skip_reason=reason)
    versions = unit.state.schedules.versions
    return ScheduleView(
        stored, versions.has_drifted(stored.spec), versions.is_contested(stored.spec)
    )


def _save(unit: UnitOfWork, schedule: Schedule) -> None:
    """Applies a schedule's new state: writes it and arms its next instant."""
    name = schedule.stored.spec.name
    if (old := unit.state.schedules.by_name.get(name)) is not None:
        schedule.resumed_at = unit.now.wall if old.stored.paused else old.resumed_at
    unit.state.schedules.put(schedule)
    unit.saved[name] = schedule
    arm(unit.state, schedule)
    _look_ahead(unit, schedule)


def _look_ahead(unit: UnitOfWork, schedule: Schedule) -> None:
    """Has the store asked for the next key of a schedule that is not due yet."""
    checks, name, at = unit.state.schedules.key_checks, schedule.stored.spec.name, schedule.due_at
    if at is None or schedule.timetable is None:
        checks.remove(name)
    elif at > unit.now.wall and unit.state.settings.store_remembers:
        # As in `_fire`, the timetable decides: a stored due instant need not be one of its own.
        coming = schedule.timetable.next_after(schedule.stored.processed_at)
        if coming is None:
            checks.remove(name)
            return
        key = occurrence_key(_key_base(schedule), schedule.timetable.nominal_of(coming))
        check = checks.by_name.get(name)
        if check is None or check.as_of is not None or key not in check.owners:
            checks.remove(name)
            unit.effects.append(checks.begin(name, [key], None))


def keys_found(unit: UnitOfWork, event: KeysFound) -> None:
    """Takes the store's answer, and queues the schedule if it has waited for that."""
    schedules = unit.state.schedules
    if schedules.key_checks.answer(event.schedule, event.number, event.owners):
        schedules.enqueue_checked(event.schedule)


def awaits_keys(state: State, name: str, due_by: Instant) -> bool:
    """Whether an occurrence that was due by this instant is still delayed by key lookups."""
    checks = state.schedules.key_checks
    check = checks.by_name.get(name)
    if name not in checks.behind_since and (check is None or check.as_of is None):
        return False
    at = state.schedules.by_name[name].due_at
    return at is not None and at <= due_by and not state.workers.is_stopping


def arm(state: State, schedule: Schedule) -> None:
    """Wakes the engine when the schedule is due."""
    at = schedule.due_at
    if at is not None:
        state.timers.wall.arm(at, TimerKind.SCHEDULE, schedule.stored.spec.name)


def _may_see(schedule: Schedule, scope: Scope) -> bool:
    return scope is None or schedule.stored.spec.template.pool in scope


def _find(unit: UnitOfWork, call: int, name: str, scope: Scope) -> Schedule | None:
    """The schedule of that name; refuses the call if it is missing or not visible."""
    schedule = unit.state.schedules.by_name.get(name)
    if schedule is None or not _may_see(schedule, scope):
        unit.refuse(call, ErrorReason.SCHEDULE_UNKNOWN, f"name: there is no schedule {name!r}")
        return None
    return schedule


def _find_intact(unit: UnitOfWork, call: int, name: str, scope: Scope) -> Schedule | None:
    """Like `_find`, and refuses a quarantined schedule, whose row must not be overwritten."""
    schedule = _find(unit, call, name, scope)
    if schedule is not None and schedule.stored.is_quarantined:
        message = f"name: schedule {name!r} is quarantined: {schedule.stored.skip_reason}"
        unit.refuse(call, ErrorReason.DATA_DAMAGED, message)
        return None
    return schedule


def remove(unit: UnitOfWork, event: RemoveSchedule) -> None:
    """Removes a schedule; what it has created stays."""
    schedule = unit.state.schedules.by_name.get(event.name)
    if schedule is None or not _may_see(schedule, event.scope):
        unit.reply(event.call, Done(False))
        return
    unit.state.schedules.remove(event.name)
    unit.saved.pop(event.name, None)
    unit.others.append(ScheduleRemoved(event.name))
    unit.reply(event.call, Done(True))


def get(unit: UnitOfWork, event: GetSchedule) -> None:
    """Reads the state of one schedule."""
    schedule = _find(unit, event.call, event.name, event.scope)
    if schedule is not None:
        unit.reply(event.call, _view(unit, schedule))


def list_all(unit: UnitOfWork, event: ListSchedules) -> None:
    """One page of the schedules that the caller may see, by name."""
    schedules, after, text = unit.state.schedules.by_name, event.after, event.text.lower()
    names = sorted(
        name
        for name, schedule in schedules.items()
        if (after is None or (name, schedule.stored.spec.template.pool) > after)
        and text in name.lower()
        and _may_see(schedule, event.scope)
    )
    views = tuple(_view(unit, schedules[name]) for name in names[: event.limit])
    unit.reply(event.call, views)


def pause(unit: UnitOfWork, event: PauseSchedule) -> None:
    """Pauses or resumes; what was due during a pause is missed, and `catch_up` decides."""
    schedule = _find_intact(unit, event.call, event.name, event.scope)
    if schedule is None:
        return
    changed = replace(schedule.stored, paused=event.paused, paused_by_put=False)
    if event.repairs_chain and changed.chain_broken:
        changed = replace(changed, chain_broken=False, broken_at=0, first_task=0)
    if changed != schedule.stored:
        _save(unit, Schedule(changed, schedule.timetable))
    unit.reply(event.call, Done(True))


def trigger(unit: UnitOfWork, event: TriggerSchedule) -> None:
    """Creates one occurrence now."""
    schedule = _find_intact(unit, event.call, event.name, event.scope)
    if schedule is None:
        return
    if not unit.state.ids.left():
        unit.refuse(event.call, ErrorReason.IDS_EXHAUSTED, "no task id is left in this range")
        return
    instant, taken = unit.now.wall, unit.state.tasks.keys
    while (key := trigger_key(_key_base(schedule), instant)) in taken:
        # Calls of one step share its instant. A stride of one would try each earlier call's key.
        instant += len(taken)
    unit.reply(event.call, Triggered(_create(unit, schedule, key, None)))


def backfill(unit: UnitOfWork, event: BackfillSchedule) -> None:
    """Creates the occurrences of a range, except for those whose keys are live or retained."""
    schedule = _find_intact(unit, event.call, event.name, event.scope)
    if schedule is None:
        return
    if schedule.timetable is None:
        message = f"cron: {schedule.stored.spec.cron!r} can't be read"
        unit.refuse(event.call, ErrorReason.CRON_INVALID, message)
        return
    most = event.limit or unit.state.settings.backfill_max
    times = schedule.timetable
    instants = _nominal(times, event, most + 1)
    following = instants[most] if len(instants) > most else None
    end = event.end if following is None else following - 1
    created: set[Instant] = set()
    foreign: list[Instant] = []  # another tenant has their keys, so their skips stay
    for instant in instants[:most]:
        key = occurrence_key(_key_base(schedule), instant)
        if owner := _key_owner(unit.state, key, event.found):
            if _is_of_another_tenant(schedule.stored, owner):
                foreign.append(instant)
            continue
        if not unit.state.ids.left():
            end = instant - 1
            break
        created.add(instant)
        if not event.dry_run:
            behind = None
            if schedule.stored.spec.overlap == Overlap.SKIP:
                behind = EdgeCondition.ON_COMPLETE
            _create(unit, schedule, key, None, behind)
    if created and not event.dry_run:
        owed_max = unit.state.settings.catch_up_max
        schedule = progress.backfilled(schedule, created, unit.now.wall, owed_max)
    if instants and not event.dry_run:
        stored = schedule.stored
        for after, before in pairwise((event.start - 1, *foreign, end + 1)):
            stored = covered(stored, times, after + 1, before - 1)
        if created or stored is not schedule.stored:
            _save(unit, Schedule(stored, schedule.timetable))
    lost_until = unit.state.settings.lost_until or 0
    is_recent = unit.now.wall - lost_until < _LOSS_NAMED
    may_repeat = is_recent and any(instant < lost_until for instant in created)
    settings = unit.state.settings
    kept = settings.store_retention if settings.store_remembers else settings.key_retention
    is_old = any(instant < unit.now.wall - kept for instant in created)
    unit.reply(event.call, Backfilled(len(created), following, len(foreign), may_repeat, is_old))


def _nominal(times: Timetable, event: BackfillSchedule, limit: int) -> list[Instant]:
    """The instants of a backfill, which ignores jitter."""
    punctual = Timetable(replace(times.spec, jitter=0), times.nominal)
    return punctual.between(event.start, event.end, limit)


def backfill_keys(state: State, event: BackfillSchedule) -> list[str]:
    """Keys of a backfill that the engine does not hold: the store may know them."""
    schedule = state.schedules.by_name.get(event.name)
    if schedule is None or schedule.timetable is None:
        return []
    instants = _nominal(schedule.timetable, event, event.limit or state.settings.backfill_max)
    keys = [occurrence_key(_key_base(schedule), instant) for instant in instants]
    return [key for key in keys if key not in state.tasks.keys]


def occurrences_per_step(spec: ScheduleSpec) -> int:
    """How many occurrences fit into one step by their payloads."""
    return max(1, STEP_PAYLOAD_BYTES // (len(spec.template.payload) or 1))


def fire_due(unit: UnitOfWork, *, is_batch_full: bool) -> None:
    """Creates what is due, as much as fits into one step; punctual schedules go first.

    Not once the server shuts down: what comes due then is the next leader's to catch up.
    """
    state, wall = unit.state, unit.now.wall
    for name in dict.fromkeys(unit.due_schedules):
        stored = state.schedules.by_name[name].stored
        is_late = wall > (stored.next_at or 0) + tolerance_of(stored.spec.template)
        state.schedules.enqueue(name, wall, is_late=is_late)
    unit.due_schedules.clear()
    if _has_room_for_held(state):
        state.schedules.release_held()
    budget, room = STEP_OCCURRENCES_MAX, 0 if is_batch_full else STEP_PAYLOAD_BYTES
    while budget > 0 and room > 0 and state.schedules.has_due and has_backlog(state):
        name, seen_at = state.schedules.take_due(wall)
        schedule = state.schedules.by_name.get(name)
        if schedule is None or schedule.timetable is None or schedule.due_at is None:
            continue
        check = state.schedules.key_checks.by_name.get(name)
        if check is not None and check.as_of is not None:
            if not check.is_answered:
                continue
            seen_at = max(check.as_of, schedule.due_at)  # a put may have moved it
        as_of = min(seen_at, wall)
        if schedule.due_at > as_of:
            arm(state, schedule)  # the clock was set back, or it was put anew
            _look_ahead(unit, schedule)
        elif schedule.stored.spec.catch_up != CatchUp.NONE and is_overdrawn(state):
            state.schedules.hold(name)  # it catches up once there is room
        else:
            count = _fire(unit, schedule, schedule.timetable, as_of)
            budget -= 1 + count
            room -= max(1, count) * len(schedule.stored.spec.template.payload)


def has_backlog(state: State) -> bool:
    """Whether schedules that are due wait for another step."""
    return (state.schedules.has_due or _has_room_for_held(state)) and not state.workers.is_stopping


def _has_room_for_held(state: State) -> bool:
    return bool(state.schedules.held) and not is_overdrawn(state)


def _fire(unit: UnitOfWork, schedule: Schedule, times: Timetable, as_of: Instant) -> int:
    """Creates the occurrences due at `as_of`, or first has their keys looked up.

    Returns:
        How many instants it looked at.
    """
    settings, stored = unit.state.settings, schedule.stored
    spec, checks = stored.spec, unit.state.schedules.key_checks
    waited = max(0, as_of - checks.behind_since.get(spec.name, as_of))
    tolerance = tolerance_of(spec.template) + waited
    due = decide_due(
        times,
        stored.processed_at,
        as_of,
        tolerance,
        CatchUp(spec.catch_up),
        settings.catch_up_max,
        settings.catch_up_window + waited,
    )
    skipped, reason, latest_at = due.skipped, _SKIPPED_AS_MISSED, stored.latest_at
    passed: list[Instant] = []  # includes the first and the last skipped due instant
    if skipped:
        kept_from = due.late[0] if due.late else as_of - tolerance
        missed = stored.processed_at + 1, kept_from - 1
        passed = times.between(*missed, 1) + times.latest(*missed, 1)
    skips, behind = spec.overlap == Overlap.SKIP, None
    piled_up = bool(due.late) or len(due.on_time) > 1  # a tolerance may exceed the interval
    if skips and spec.catch_up == CatchUp.ALL and (piled_up or _is_catching_up(unit.state, spec)):
        skips, behind = False, EdgeCondition.ON_COMPLETE
    if not skips:
        due = _first_part(due, occurrences_per_step(spec))
    instants = (*due.late, *due.on_time)
    nominals = [times.nominal_of(instant) for instant in instants]
    keys = [occurrence_key(_key_base(schedule), nominal) for nominal in nominals]
    # An overlap is skipped without asking the store: by its answer, the overlap may be over.
    overlaps = skips and bool(unit.state.schedules.occurrences.get(spec.name))
    tasks = unit.state.tasks
    owners = checks.last_known_owners(spec.name) if overlaps else checks.owners(spec.name)
    needs_keys = settings.store_remembers and not overlaps
    if needs_keys and not all(key in owners or key in tasks.keys for key in keys):
        unit.effects.append(checks.begin(spec.name, keys, as_of))
        return len(instants)
    checks.discard(spec.name)
    for instant, nominal, key in zip(instants, nominals, keys, strict=True):
        is_latest = latest_at in (nominal, instant)  # older servers stored the due instant
        is_repeat = is_latest or progress.is_local_repeat(stored, times, nominal)
        if is_repeat or not unit.state.ids.left():
            continue
        known = _key_owner(unit.state, key) or owners.get(key)
        if known and known.task_id not in tasks.deleted:
            if _is_of_another(unit.state, stored, known.task_id):
                skipped, reason = skipped + 1, _SKIPPED_FOR_KEY
                passed.append(instant)
            elif _is_of_another_tenant(stored, known):
                skipped, reason = skipped + 1, _SKIPPED_FOR_TENANT
                passed.append(instant)
            continue
        if skips and unit.state.schedules.occurrences.get(spec.name):
            skipped, reason = skipped + 1, _SKIPPED_FOR_OVERLAP
            passed.append(instant)
            continue
        if _yields_to_newer(spec, due, instant, as_of):
            skipped, reason = skipped + 1, _SKIPPED_AS_MISSED
            passed.append(instant)
            continue
        if spec.catch_up == CatchUp.NONE and is_overdrawn(unit.state):
            skipped, reason = skipped + 1, _SKIPPED_FOR_MEMORY
            passed.append(instant)
            continue
        prefix = occurrence_prefix(stored, nominal)
        created = tasks.live.get(_create(unit, schedule, key, instant, behind, prefix))
        if created is not None and outlasts_limits(created.spec, unit.now.wall - instant):
            unit.effects.append(CaughtUpLate(spec.name))
        latest_at = max(latest_at, nominal)
        lag = max(0, unit.now.wall - max(instant, schedule.resumed_at))  # a pause is no lag
        unit.state.capacity.pools[spec.template.pool].quality.lagged.count(lag)
    stored = schedule.stored
    if skipped:
        ends = [times.nominal_of(at) for at in (*passed[:1], *passed[-1:])]
        skip = Skip(min(ends, default=0), max(ends, default=as_of), as_of, reason)
        stored = with_skip(stored, skipped, skip)
    if latest_at != stored.latest_at:
        stored = replace(stored, latest_at=latest_at, latest_offset_s=times.offset_s(latest_at))
    schedule.timetable = remaining = times.advanced(due.processed)
    schedule.stored = replace(
        stored,
        processed_at=due.processed,
        nominal_at=remaining.after,
        owed=remaining.owed,
        next_at=due.next_at,
    )
    _save(unit, schedule)
    return len(instants)


def _first_part(due: Due, most: int) -> Due:
    """Leaves the instants after the first `most` to later steps.

    A single one is not left, since it would not count as piled up, and could be skipped.
    """
    instants = (*due.late, *due.on_time)
    if len(instants) <= most + 1:
        return due
    late = due.late[:most]
    return Due(late, instants[len(late) : most], due.skipped, instants[most - 1], instants[most])


def _key_owner(state: State, key: str, found: Found = None) -> KeyOwner | None:
    task_id = state.tasks.keys.get(key, 0)
    if owner := owner_of(state, key, task_id, None):
        return KeyOwner(task_id, owner.tenant)
    task = found.get(key) if found else None
    return None if task is None else KeyOwner(task.task_id, task.spec.tenant)


def _is_of_another_tenant(stored: StoredSchedule, owner: KeyOwner) -> bool:
    """Whether a task has neither the schedule's tenant, nor one that was replaced after it."""
    last_task = dict(stored.past_tenants).get(owner.tenant, 0)
    return owner.tenant != stored.spec.template.tenant and owner.task_id > last_task


def _is_of_another(state: State, stored: StoredSchedule, task_id: int) -> bool:
    """Whether another schedule created the task that has the key of a due occurrence."""
    spec = stored.spec
    if task_id in state.tasks.live:
        return state.tasks.live[task_id].schedule not in ("", spec.name)
    # An ended task keeps no tags here, but none of this schedule's own comes after its last.
    return task_id > stored.last_task and state.schedules.is_shared(spec.template.key or spec.name)


def _is_catching_up(state: State, spec: ScheduleSpec) -> bool:
    """Whether the oldest live occurrence was created late, even if within a long tolerance."""
    alive = state.schedules.occurrences.get(spec.name)
    if not alive:
        return False
    oldest = state.tasks.live[next(iter(alive))]
    start, tolerance = oldest.spec.start_at, min(tolerance_of(oldest.spec), DEFAULT_TOLERANCE)
    return start is not None and oldest.created_at > start + tolerance


def _yields_to_newer(spec: ScheduleSpec, due: Due, instant: Instant, as_of: Instant) -> bool:
    """Whether `latest` leaves an occurrence out, as a newer one would be skipped for it (SC-42)."""
    if spec.catch_up != CatchUp.LATEST or spec.overlap != Overlap.SKIP or not due.on_time:
        return False
    if instant in due.late and spec.template.on_miss in (MissPolicy.SKIP, MissPolicy.FAIL):
        return False  # it ends at once
    return instant < due.on_time[-1] or (due.next_at is not None and due.next_at <= as_of)


def _key_base(schedule: Schedule) -> str:
    spec = schedule.stored.spec
    return spec.template.key or spec.name


def _create(
    unit: UnitOfWork,
    schedule: Schedule,
    key: str,
    start: Instant | None,
    behind: EdgeCondition | None = None,
    step_key_prefix: str = "",
) -> int:
    """Creates one occurrence and notes it as the schedule's last.

    Args:
        unit: The step.
        schedule: Whose.
        key: Its key.
        start: Its fixed start; None = at once.
        behind: Condition on the one before; None = as the schedule's overlap says.
        step_key_prefix: What its step keys begin with; empty = its id.

    Returns:
        The task's id.
    """
    state, stored = unit.state, schedule.stored
    if behind is None:
        behind = _CHAINS.get(Overlap(stored.spec.overlap))
    parent = _chained_to(state, schedule, behind) if behind is not None else 0
    spec = _occurrence_spec(unit, schedule, key, start, parent, behind)
    task = new_task(unit, state.ids.take(), replace(spec, step_key_prefix=step_key_prefix))
    _place(unit, task, parent, behind)
    key_arrived(unit, task)
    schedule.stored = replace(
        schedule.stored,
        last_task=task.id,
        first_task=schedule.stored.first_task or task.id,
    )
    unit.saved[stored.spec.name] = schedule
    miss_if_late(unit, task)
    return task.id


def _chained_to(state: State, schedule: Schedule, behind: EdgeCondition) -> int:
    """The occurrence that the next one waits for; 0 = none.

    If the last one ended while queued, an earlier one may still live. One that has ended counts
    only if it belongs to the current chain: a put replaces a broken chain with a new one.
    """
    stored = schedule.stored
    last = stored.last_task
    if last in state.tasks.live:
        return last
    if stored.chain_broken and behind == EdgeCondition.ON_SUCCESS:
        return last  # even if only the store knows it: a redrive has to check this edge
    if alive := state.schedules.occurrences.get(stored.spec.name):
        return next(reversed(alive))
    if stored.first_task and last in state.tasks.finished:
        return last
    return 0


def _occurrence_spec(
    unit: UnitOfWork,
    schedule: Schedule,
    key: str,
    start: Instant | None,
    parent: int,
    behind: EdgeCondition | None,
) -> TaskSpec:
    state, spec = unit.state, schedule.stored.spec
    template = spec.template
    if spec.kind_defaults and (options := state.kinds.options.get((template.pool, template.kind))):
        defaults = KindDefaults(state, unit.now.wall, unit.effects.append)
        if behind is not None and options.supersede:
            defaults.left_out(template, "supersede", "queued occurrences would cancel each other")
            options = replace(options, supersede=0)
        timed = replace(template, start_at=start)
        changes = defaults.changes(replace(options, delay=None), timed, not spec.lacks_priority)
        template = replace(template, **changes)
    tags = [pair for pair in template.tags if pair[0] not in (SCHEDULE_TAG, LEGACY_TAG)]
    tags += [(SCHEDULE_TAG, spec.name), (LEGACY_TAG, spec.name)]
    edges: tuple[Dependency, ...] = ()
    if parent and behind is not None:
        edges = (Dependency(parent, behind),)
    return replace(
        template,
        key=key,
        tags=tuple(sorted(tags)),
        start_at=start,
        start_in=None,
        on_miss=template.on_miss or MissPolicy.RUN_LATE,
        dependencies=edges,
    )


def _place(unit: UnitOfWork, task: Task, parent: int, behind: EdgeCondition | None) -> None:
    """Sets a new occurrence's status, chaining it to its predecessor if needed."""
    state = unit.state
    chain_broken = state.schedules.by_name[task.schedule].stored.chain_broken
    if chain_broken and behind == EdgeCondition.ON_SUCCESS:
        # A parent that has left memory may be pruned, and a link to it would never be removed.
        if parent in state.tasks.live or parent in state.tasks.finished:
            state.graph.show_child(parent, task.id)
            save_link(unit, parent, task.id)
        # Even if the previous one was redriven and succeeded: a repair is explicit.
        _skip(unit, task, "the chain of its schedule is broken")
        return
    if not parent or behind is None:
        settle(unit, task)
        return
    pin_parents(state, task, (parent,))
    if parent in state.tasks.live:
        state.graph.add_edge(parent, task, behind)
        task.unmet = 1
        unit.transition(task, Cause.WAITS_FOR_PARENTS)
        return
    save_link(unit, parent, task.id)
    status = state.tasks.finished[parent].status
    if edge_holds(behind, status):
        settle(unit, task)
    else:
        _skip(unit, task, skip_message(parent, behind, status))


def _skip(unit: UnitOfWork, task: Task, why: str) -> None:
    unit.transition(task, Cause.WAITS_FOR_PARENTS)
    finish(unit, task, Cause.PARENT_IMPOSSIBLE, why)


def clock_set(unit: UnitOfWork, skew: int = 0) -> None:
    """The wall clock was set back: schedules go on with their first occurrence after now."""
    wall = unit.now.wall
    for schedule in list(unit.state.schedules.by_name.values()):
        times = schedule.timetable
        if times is not None and progress.is_ahead_of(schedule.stored, wall + skew):
            _save(unit, progress.rewound(schedule.stored, times, wall))


def restore_schedules(unit: UnitOfWork, chunks: Iterable[RecoveredChunk]) -> None:
    """Loads stored schedules; one that can't be read is kept, shown, and never due."""
    for chunk in chunks:
        for stored in chunk.schedules:
            spec = stored.spec
            if stored.is_quarantined:
                reason = "its stored row cannot be read; put it again, or remove it"
                shown = replace(stored, skipped_at=unit.now.wall, skip_reason=reason)
                unit.state.schedules.put(Schedule(shown, None))
                continue
            schedule = progress.restored(stored, _restored_timetable(stored), unit.now.wall)
            unit.state.schedules.put(schedule)
            unit.state.capacity.keep_orphan(spec.template)
            arm(unit.state, schedule)
            _look_ahead(unit, schedule)
    clock_set(unit, CLOCK_SKEW_MAX)


def _restored_timetable(stored: StoredSchedule) -> Timetable | None:
    spec = stored.spec
    if spec.every >= EVERY_MIN:
        return stored_timetable(stored, None)
    parsed = parse(spec.cron, spec.zone, Gap(spec.gap), Fold(spec.fold), both_days=spec.both_days)
    return stored_timetable(stored, parsed) if isinstance(parsed, Calendar) else None
