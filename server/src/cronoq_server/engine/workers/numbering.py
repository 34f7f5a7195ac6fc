"""Keeps two runs of a task from writing logs or live output under one attempt number.

Feeds are told apart by task and attempt, and a number can come again in two ways:

- After a nack. It then stays only if the run wrote nothing.
- After lost commits. Entries of the lost run are dropped (`feeds/losses.py`), but its handler may
  go on writing, and its worker could get the task again. So a number is skipped once a worker has
  shown entries with it.

A skipped number costs no attempt of the budget, and lifts no start limit (`Offers.first_number`).
"""

from __future__ import annotations

from collections.abc import Iterator

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import FeedsWritten
from cronoq_server.engine.model import Instant

SKIP_MAX = 100_000
"""A worker cannot use up a task's numbers by naming one that is further ahead."""


def feeds_written(unit: UnitOfWork, event: FeedsWritten) -> None:
    """Notes the numbers under which a worker has written."""
    session, live = unit.state.workers.sessions.get(event.session), unit.state.tasks.live
    if session is None:
        return
    for task_id, number in event.attempts:
        task = live.get(task_id)
        if task is not None and task.attempt == number and task.lease in session.leases:
            session.leases[task.lease].may_have_written = True
    for task_id, number in event.lost:
        task = live.get(task_id)
        if task and task.spec.pool == session.pool and 0 <= number - task.attempt <= SKIP_MAX:
            offers = task.own_offers()
            offers.last_lost = max(offers.last_lost, number)


def note_unclaimed(state: State, task: Task) -> None:
    """A recovered lease that its worker no longer has may have run, and ended in lost commits."""
    lost_until = state.settings.lost_until
    if lost_until is not None and (task.started_at or 0) <= lost_until:
        offers = task.own_offers()
        offers.last_lost = max(offers.last_lost, task.attempt)


def note_undone(state: State, task: Task) -> None:
    """A first start that a former leader has undone may have been such a lease."""
    lost_until = state.settings.lost_until
    if lost_until is not None and max(task.created_at, task.due_at or 0) <= lost_until:
        task.own_offers().last_lost = 1


def skip_past(task: Task, number: int) -> None:
    """Moves the number of the attempt that is about to start beyond this one."""
    skipped = max(0, number + 1 - task.attempt)
    task.attempt += skipped
    task.attempts_max += skipped


def last_attempt_number(state: State, task_id: int) -> int | None:
    """The highest number that a task will not use again; None if the task is not in memory."""
    if (task := state.tasks.live.get(task_id)) is not None:
        return task.attempt - task.same_attempt
    ended = state.tasks.finished.get(task_id)
    return None if ended is None else ended.attempt


def last_attempts_with_journal(state: State) -> Iterator[tuple[int, int]]:
    """The id and last attempt number of each started task that has a journal, in order of id."""
    for task_id in sorted(state.steps.journals):
        if (number := last_attempt_number(state, task_id) or 0) > 0:
            yield task_id, number


def may_write(state: State, session: int, task_id: int, number: int, lost_at: Instant) -> bool:
    """Whether entries from a session are certainly of a run that the store knows.

    That is so if the session runs the attempt, or if the task has not started since the loss.
    """
    task, holder = state.tasks.live.get(task_id), state.workers.sessions.get(session)
    if holder and task and task.attempt == number and task.lease in holder.leases:
        return True
    last = last_attempt_number(state, task_id)
    if last is None or number > last:
        return False
    at = state.tasks.finished[task_id].finished_at if task is None else task.started_at
    if (at or 0) < lost_at:
        return True
    aborted = () if holder is None else holder.stuck.values()
    return any(held is not None and held.of_task == task_id for held in aborted)
