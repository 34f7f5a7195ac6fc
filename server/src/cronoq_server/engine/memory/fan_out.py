"""Holds back suspensions, above all those that start subtasks, while memory is short.

A held task's attempt ends without a failure, and none of its waits is opened. It is `retrying`
until there is room; then its handler replays up to the same waits, for which memory is set aside.
Holds are not stored: a new leader runs these tasks at once, and holds them again if it must.

Subtasks in memory may themselves be held, so holding alone could deadlock. Two rules prevent that:

1. At each depth of the trees, one task may suspend beyond the limits. The deepest held task then
   either gets that place, or waits for a task whose subtasks are not held. Sleeps and waits for
   signals may last for weeks, so they have other places.
2. Subtasks may wait for a held task in other ways, such as a signal or a sequence. So when none of
   them is ready or running, one more task is let go each second, up to `limits.ceiling`.

Example: there is room for 100 000 subtasks, and 600 tasks start 1 000 each. The first hundred get
theirs, and the others are held. Whenever 1 000 subtasks have ended, the oldest held one runs again.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Attempt, Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import Suspended
from cronoq_server.engine.memory import limits
from cronoq_server.engine.memory.held import Need
from cronoq_server.engine.memory.weights import JOURNAL, TASK, WAIT, weigh_options
from cronoq_server.engine.model import SECOND, Status
from cronoq_server.engine.mutations import SMALL_PAYLOAD_BYTES
from cronoq_server.engine.steps.budget import renew_after_wait
from cronoq_server.engine.tasks.readiness import became_ready
from cronoq_server.engine.workers.attempts import end_attempt

HELD: Final = "held back until the server has memory for its waits (limits.max_memory_bytes)"

FAN_OUT_PERCENT: Final = 75
"""Share of the limit that subtasks may fill; the rest is left for submits."""

RESERVED_PERCENT: Final = 10
"""Share of the limit that subtasks get even when submitted tasks have filled it."""

LAST_PERCENT: Final = 93
"""Share of the process's cap beyond which not even one task for each depth may suspend."""

_BURST_DIVISOR: Final = 8
"""One step adds at most this fraction of the limit, since its batch takes as much again."""

_STEP_RELEASES_MAX: Final = 2000
_SUBTASKS_CHECKED: Final = 1000
_DEPTH_MAX: Final = 1000


def hold_back(unit: UnitOfWork, session: Session, attempt: Attempt, report: Suspended) -> bool:
    """Ends the attempt and holds its task if its waits do not fit; returns whether it did."""
    state, task, held = unit.state, attempt.task, unit.state.memory.held
    if not 0 < len(report.waits) <= state.settings.max_waits:
        return False
    size, subtasks = _weigh(state, report)
    promise = held.promised.get(task.id)
    held.remove(task.id)
    is_promised = promise is not None and size <= promise.size
    if is_promised or _fits(state, size, subtasks, held.granted_bytes):
        held.granted_bytes += size
        return False
    need = Need(size, subtasks, _depth(state, task), subtasks < len(report.waits))
    if _take_overdraft(state, task.id, need):
        held.granted_bytes += size
        return False
    end_attempt(unit, session, attempt)
    renew_after_wait(state, task)
    state.unbook(task)
    task.due_at = task.miss_at = None
    task.message, task.retry_at, task.since = HELD, unit.now.wall, unit.now.mono
    unit.transition(task, Cause.WILL_RETRY)
    state.capacity.pools[task.spec.pool].snoozed.add(task.id)
    unit.changed[task.id] = task
    if not held.tasks:
        held.check_at = unit.now.mono + SECOND
    held.hold(task.id, need)
    return True


def release(unit: UnitOfWork) -> None:
    """Lets held tasks run again as far as there is room, the deepest first."""
    state, held = unit.state, unit.state.memory.held
    may_exceed = False
    if unit.now.mono >= held.check_at:
        held.check_at = unit.now.mono + SECOND
        may_exceed = _stands_still(state)
    left = _STEP_RELEASES_MAX
    for line in sorted(held.by_line, reverse=True):
        while left and line in held.by_line:
            task = state.tasks.live[next(iter(held.by_line[line]))]
            need = held.tasks[task.id]
            if task.status != Status.RETRYING:  # it was cancelled, and compensates
                held.remove(task.id)
                continue
            fits = _fits(state, need.size, need.subtasks, held.promised_bytes)
            if not (fits or _take_overdraft(state, task.id, need)):
                if not may_exceed or _expected(state) + need.size > limits.ceiling(state):
                    break
                may_exceed = False
            left -= 1
            held.remove(task.id)
            held.promise(task.id, need)
            task.message, task.retry_at = "", None
            became_ready(unit, task, unit.now.mono)


def _weigh(state: State, report: Suspended) -> tuple[int, int]:
    """What a suspension would add, and how many subtasks it has."""
    size, subtasks = JOURNAL, 0
    evicts = state.settings.payload_budget is not None
    for wait in report.waits:
        size += WAIT + len(wait.name)
        if (spec := wait.subtask) is not None:
            length = len(spec.payload)
            size += TASK + weigh_options(spec)
            size += min(length, SMALL_PAYLOAD_BYTES) if evicts else length
            subtasks += 1
    return size, subtasks


def _expected(state: State) -> int:
    """What is used, with the waits of this step, which are weighed only at its end."""
    held = state.memory.held
    return state.memory.used + held.promised_bytes + held.granted_bytes * WAIT // (WAIT + TASK)


def _fits(state: State, size: int, subtasks: int, burst: int) -> bool:
    total = _expected(state) + size
    if not subtasks:
        return total <= limits.ceiling(state)
    limit = limits.limit(state)
    if burst and burst + size > limit // _BURST_DIVISOR:
        return False
    if 100 * total <= FAN_OUT_PERCENT * limit:
        return True
    taken = state.memory.subtasks + WAIT * len(state.steps.subtasks)
    reserved = taken + state.memory.held.promised_bytes + size
    return 100 * reserved <= RESERVED_PERCENT * limit and total <= limits.ceiling(state)


def _depth(state: State, task: Task) -> int:
    """How many live starters are above a task. Beyond `_DEPTH_MAX`, each has a depth of its own."""
    above, depth = task, 0
    while (starter := state.tasks.live.get(above.spec.starter)) is not None:
        above, depth = starter, depth + 1
        if depth == _DEPTH_MAX:
            return _DEPTH_MAX + task.id
    return depth


def _take_overdraft(state: State, task_id: int, need: Need) -> bool:
    """Gives a task the place beyond the limits in its line, if that is free."""
    held = state.memory.held
    owner = held.overdrafts.get(need.line, 0)
    journal = state.steps.journals.get(owner)
    waits = () if journal is None else journal.waits.values()
    if owner in held.promised or any(wait.subtask or need.has_other_waits for wait in waits):
        return False
    if _expected(state) + need.size > state.memory.pressure.bound(LAST_PERCENT):
        return False
    if need.depth < _DEPTH_MAX:
        held.overdrafts[need.line] = task_id
    return True


def _stands_still(state: State) -> bool:
    """Whether none of the oldest subtasks can be run by a worker."""
    live = state.tasks.live
    return not any(
        subtask in live and live[subtask].status in (Status.READY, Status.RUNNING)
        for subtask in islice(state.steps.subtasks, _SUBTASKS_CHECKED)
    )
