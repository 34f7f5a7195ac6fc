"""Puts a task off at its handler's request, without using an attempt.

A snoozed task is `retrying`, so it keeps its turn in a sequence and its steps, and survives a
failover as any backoff does. Snoozes in a row share one entry of the history, which counts them:
they neither push failures out of it nor make the stored change grow.
"""

from __future__ import annotations

from cronoq_server.engine.core.policies import RETRY_AFTER_MAX, noting_cut
from cronoq_server.engine.core.records import Attempt, Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import Duration, Outcome, PastAttempt
from cronoq_server.engine.mutations import HISTORY_MAX
from cronoq_server.engine.steps.budget import renew_after_steps
from cronoq_server.engine.workers.attempts import end_attempt, fail_retryable, retry_after_wait

SNOOZES_MAX = 1000
"""Snoozes in a row that are free. The next one counts as a failed attempt."""


def snooze(
    unit: UnitOfWork, session: Session, attempt: Attempt, delay: Duration, reason: str
) -> None:
    """Ends an attempt, and has the next one start after `delay`, but within 24 hours."""
    state, task, because = unit.state, attempt.task, f": {reason}" if reason else ""
    before = _in_a_row(state, task)
    if before >= SNOOZES_MAX:
        message = f"snoozed more than {SNOOZES_MAX} times in a row, so the attempt counts{because}"
        fail_retryable(unit, session, attempt, Outcome.FAILED, message, delay)
        return
    end_attempt(unit, session, attempt)
    renew_after_steps(state, task, "")
    task.attempts_max += 1  # the attempt's number is a fencing token, so the budget grows
    message = f"snoozed {before + 1} times in a row{because}" if before else f"snoozed{because}"
    message = noting_cut(message, delay)
    began, ended = task.started_at or 0, unit.now.wall
    past = PastAttempt(task.attempt, session.name, began, ended, Outcome.SNOOZED, message, before)
    kept = task.history[:-1] if before else task.history[-(HISTORY_MAX - 1) :]
    state.memory.set_history(task, (*kept, past))
    state.totals.events[Total.SNOOZES] += 1
    retry_after_wait(unit, task, message, min(delay, RETRY_AFTER_MAX))


def _in_a_row(state: State, task: Task) -> int:
    """How many attempts directly before the running one snoozed, since a step or a redrive."""
    journal = state.steps.journals.get(task.id)
    if not task.history or (journal is not None and journal.progressed):
        return 0
    last = task.history[-1]
    is_row = last.outcome == Outcome.SNOOZED and last.number + 1 == task.attempt
    return last.repeats + 1 if is_row and not last.was_last else 0
