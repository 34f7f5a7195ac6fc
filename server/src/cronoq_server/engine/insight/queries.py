"""Questions about tasks: get, list, wait and watch.

Reads are events like any other, so that their answers are released only when everything they show
is durable. A task that the engine does not hold is not looked for here: the answer says so, and
the loader asks the store after the commit.
"""

from __future__ import annotations

from itertools import filterfalse

import msgspec

from cronoq_server.engine.core.records import Finished, Task, TimerKind
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import (
    FromStore,
    Result,
    Results,
    StatusEvent,
    Wanted,
    Watching,
)
from cronoq_server.engine.events import (
    Forget,
    Get,
    GetOutput,
    GetRelatives,
    ListTasks,
    ListWorkers,
    Scope,
    SnapshotQuery,
    Unwatch,
    Wait,
    Watch,
)
from cronoq_server.engine.insight.queue import position
from cronoq_server.engine.insight.views import (
    finished_detail,
    live_page,
    snapshot,
    task_detail,
    task_view,
    worker_view,
)
from cronoq_server.engine.kinds.views import Hints
from cronoq_server.engine.model import (
    ErrorReason,
    TaskFilter,
    TaskRef,
)
from cronoq_server.engine.tasks.ending import refuse_unknown
from cronoq_server.engine.tasks.retention import unpark_call


def get(unit: UnitOfWork, event: Get) -> None:
    """What is known of a task."""
    state = unit.state
    found = state.tasks.resolve(event.target, event.scope)
    if isinstance(found, Task) and event.detail:
        queue = position(state, found, unit.now.mono)
        detail = task_detail(state, found)
        view = Hints(state, event.scope).added_to(detail.view)
        unit.reply(event.call, msgspec.structs.replace(detail, view=view, queue=queue))
    elif isinstance(found, Task):
        unit.reply(event.call, Hints(state, event.scope).added_to(task_view(state, found)))
    elif found is None and is_hidden(state, event.target):
        refuse_unknown(unit, event.call, event.target)
    else:
        want = Wanted.DETAIL if event.detail else Wanted.VIEW
        target = event.target if found is None else found.task_id
        unit.reply(event.call, FromStore(target, want, event.scope))


def get_relatives(unit: UnitOfWork, event: GetRelatives) -> None:
    """The detail of a finished task."""
    unit.reply(event.call, finished_detail(unit.state, event.task))


def is_hidden(state: State, target: TaskRef) -> bool:
    """Whether the engine holds the task after all, so that only the scope hides it."""
    return state.tasks.resolve(target, None) is not None


def list_tasks(unit: UnitOfWork, event: ListTasks) -> None:
    """The live part of one page."""
    wanted = within(event.filter, event.scope)
    limit = min(event.limit, unit.state.settings.max_list)
    page = live_page(unit.state, wanted, event.after, limit, event.newest_first)
    live = tuple(map(Hints(unit.state, event.scope).added_to, page.live))
    unit.reply(event.call, msgspec.structs.replace(page, live=live))


def within(wanted: TaskFilter, scope: Scope) -> TaskFilter:
    """Cuts a filter down to the pools its caller may see."""
    if scope is None:
        return wanted
    pools = [pool for pool in wanted.pools if pool in scope] if wanted.pools else sorted(scope)
    # A name that no pool can have lets nothing through, where an empty list would let all.
    return msgspec.structs.replace(wanted, pools=tuple(pools) or ("",))


def wait(unit: UnitOfWork, event: Wait) -> None:
    """Reports each task's result: at once if it has ended, otherwise when it does."""
    state, call = unit.state, event.call
    live: dict[int, None] = {}
    ended: dict[int, Finished] = {}
    unknown: list[TaskRef] = []
    if event.scope is None:
        live = dict.fromkeys(filter(state.tasks.live.__contains__, event.ids))
    others: tuple[TaskRef, ...] = (*filterfalse(live.__contains__, event.ids), *event.keys)
    for target in dict.fromkeys(others):
        found = state.tasks.resolve(target, event.scope)
        if isinstance(found, Task):
            live[found.id] = None
        elif found is None:
            unknown.append(target)
        else:
            ended[found.task_id] = found
    pending, results = list(live), [_result_of(each) for each in ended.values()]
    if results or unknown or not pending:
        last = not pending
        scope = event.scope
        unit.replies.append(Results(call, results, (), tuple(unknown), scope, last))
    if not pending:
        return
    if event.until is not None and event.until <= unit.now.mono:
        unit.replies.append(Results(call, [], last=True, timed_out=True))
        return
    state.calls.wait(call, pending)
    if event.until is not None:
        state.timers.mono.arm(event.until, TimerKind.WAIT, call)


def _result_of(ended: Finished) -> Result:
    return Result(
        ended.task_id,
        ended.status,
        ended.message,
        fetch=ended.has_output,
        superseded_by=ended.superseded_by,
        failure=ended.failure,
    )


def watch(unit: UnitOfWork, event: Watch) -> None:
    """From now on transitions are published; named tasks that ended before are reported at once."""
    state = unit.state
    state.calls.count_watch(1)
    ended: list[StatusEvent] = []
    unknown: list[TaskRef] = []
    named: tuple[TaskRef, ...] = (*event.ids, *event.keys)
    for target in named:
        found = state.tasks.resolve(target, event.scope)
        if found is None:
            unknown.append(target)
        elif isinstance(found, Finished):
            ended.append(_event_of(found))
    unit.replies.append(Watching(event.call, tuple(ended), tuple(unknown)))


def _event_of(ended: Finished) -> StatusEvent:
    return StatusEvent(
        ended.task_id,
        ended.pool,
        ended.key,
        ended.status,
        ended.attempt,
        ended.finished_at,
        ended.message,
        superseded_by=ended.superseded_by,
        failure=ended.failure,
    )


def unwatch(unit: UnitOfWork, _event: Unwatch) -> None:
    """One watch less."""
    unit.state.calls.count_watch(-1)


def forget(unit: UnitOfWork, event: Forget) -> None:
    """The caller of a parked submit or of a wait is gone."""
    state = unit.state
    if unpark_call(state, event.call) is not None:
        state.timers.mono.disarmed()
        unit.room_made = True  # those behind it may want less
    elif event.call in state.calls.waits:
        state.calls.stop_waiting(event.call)
        unit.results.pop(event.call, None)
        state.timers.mono.disarmed()


def take_snapshot(unit: UnitOfWork, event: SnapshotQuery) -> None:
    """Counts of all pools."""
    unit.reply(event.call, snapshot(unit.state, event.scope, unit.now, event.with_refills))


def list_workers(unit: UnitOfWork, event: ListWorkers) -> None:
    """One page of the connected sessions, by number."""
    scope, after, text = event.scope, event.after, event.text.casefold()
    matching = (
        session
        for session in unit.state.workers.sessions.values()
        if session.connected
        and (scope is None or session.pool in scope)
        and (after is None or (session.number, session.pool) > after)
        and text in session.name.casefold()
    )
    shown = sorted(matching, key=lambda session: session.number)[: event.limit]
    unit.reply(event.call, tuple(worker_view(unit.state, s, unit.lease_now) for s in shown))


def get_output(unit: UnitOfWork, event: GetOutput) -> None:
    """A parent's output, for the worker that holds a lease of its child."""
    state = unit.state
    session = state.workers.sessions.get(event.session) if event.session is not None else None
    attempt = (
        state.workers.attempt_of(event.lease)
        if session is None
        else session.leases.get(event.lease)
    )
    if not event.task_id:  # answered by any shard, also one without the lease
        message = "a parent that this task names by key is not stored, so its outcome is unknown"
        unit.refuse(event.call, ErrorReason.TASK_UNKNOWN, message)
        return
    if attempt is None or (event.scope is not None and attempt.task.spec.pool not in event.scope):
        # Not TASK_UNKNOWN, which tells a handler that the parent is gone.
        message = f"the attempt has ended: lease {event.lease} is not held"
        unit.refuse(event.call, ErrorReason.TASK_ENDED, message)
        return
    if event.task_id not in state.graph.parents.get(attempt.task.id, ()):
        message = f"lease {event.lease} does not run a task that depends on {event.task_id}"
        unit.refuse(event.call, ErrorReason.TASK_UNKNOWN, message)
        return
    journal = state.steps.journals.get(event.task_id)
    if journal is not None and (end := journal.earlier_end) is not None:
        unit.reply(event.call, Result(event.task_id, end.status, end.message, failure=end.failure))
        return
    unit.reply(event.call, FromStore(event.task_id, Wanted.OUTPUT, None))
