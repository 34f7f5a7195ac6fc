"""Plausible bugs in journals, each with the invariant that it breaks."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import EntryKind, EntryState
from cronoq_server.engine.steps import compensation, reopening, repair, restart, suspension, waits
from cronoq_server.engine.tasks import cancellation
from cronoq_server.engine.workers import reports, sessions
from cronoq_server.runtime import StreamSession, loading
from tests.sim.journals.oracle import (
    ACTED,
    ASLEEP,
    COMPENSATION,
    FIRST,
    RECEIPT,
    SIGNAL,
    STEP,
    SUBTASK,
    SUBTASK_STEP,
    WAIT,
)


def _receipt_with_heartbeat(patch):
    patch(StreamSession, "deliver_early", StreamSession.deliver)


def _dropped_step_adopted(patch):
    resume = sessions._resume_aborted

    def adopt_all(unit, old, *rest):
        old.unrecorded.clear()
        return resume(unit, old, *rest)

    patch(sessions, "_resume_aborted", adopt_all)


def _not_recovered(**lost):
    restore = State.restore_journal

    def without(state, task, stored):
        return restore(state, task, replace(stored, **lost))

    return lambda patch: patch(State, "restore_journal", without)


def _not_loaded(kind):
    load = loading._fold

    async def without(*args, **kwargs):
        return tuple(entry for entry in await load(*args, **kwargs) if entry.kind != kind)

    return lambda patch: patch(loading, "_fold", without)


def _subtasks_outlive_starter(patch):
    cancel = cancellation.cancel_task

    def spare_subtasks(unit, task, *reason, **options):
        if not task.spec.starter:
            cancel(unit, task, *reason, **options)

    patch(cancellation, "cancel_task", spare_subtasks)


def _permits_kept_asleep(patch):
    def keep(unit, session, attempt, report):
        unit.state.capacity.resources.occupy(attempt.task.demand.needs)
        suspension.suspended(unit, session, attempt, report)

    patch(reports, "suspended", keep)


def _first_wait_wakes(patch):
    settle = suspension._settle

    def wake(unit, task, journal):
        if task.due_at is not None and not any(w.subtask for w in journal.waits.values()):
            journal.waits.clear()
            journal.first = ""
        settle(unit, task, journal)

    patch(suspension, "_settle", wake)


def _every_failure_forgotten(patch):
    def failures(_journal, calls, _end):
        return {
            k for k, e in calls.items() if e.kind == EntryKind.STEP and e.state == EntryState.FAILED
        }

    patch(repair, "_unhandled", failures)


def _subtasks_started_again(patch):
    patch(repair, "_reopened", lambda _: ())


def _redrive_drops_unread(patch):
    state = reopening.JournalState
    patch(reopening, "JournalState", lambda *args, **kept: state(*args, **{**kept, "unread": ()}))


def _restart_drops_unread(patch):
    rewrite = restart.rewrite

    def without(unit, task, journal, head, rows):
        journal.unread = ()
        rewrite(unit, task, journal, head, rows)

    patch(restart, "rewrite", without)


def _losers_fail(patch):
    drop = waits.drop_waits
    patch(waits, "drop_waits", lambda unit, task, _, why: drop(unit, task, EntryState.FAILED, why))


def _compensations_repeated(patch):
    fold = compensation.fold
    patch(compensation, "fold", lambda rows: fold(rows) * 2)


def _compensations_in_order(patch):
    fold = compensation.fold
    patch(compensation, "fold", lambda rows: fold(rows)[::-1])


BREAKS = {
    "receipt-with-heartbeat": (_receipt_with_heartbeat, RECEIPT),
    "dropped-step-adopted": (_dropped_step_adopted, RECEIPT),
    "steps-not-loaded": (_not_loaded(EntryKind.STEP), STEP),
    "unread-signals-not-recovered": (_not_recovered(unread=()), SIGNAL),
    "signal-ids-not-recovered": (_not_recovered(signal_ids=()), SIGNAL),
    "subtasks-not-loaded": (_not_loaded(EntryKind.SUBTASK), SUBTASK),
    "subtasks-outlive-starter": (_subtasks_outlive_starter, SUBTASK),
    "permits-kept-asleep": (_permits_kept_asleep, ASLEEP),
    "every-failure-forgotten": (_every_failure_forgotten, ACTED),
    "subtasks-started-anew": (_subtasks_started_again, SUBTASK_STEP),
    "redrive-drops-unread": (_redrive_drops_unread, SIGNAL),
    "restart-drops-unread": (_restart_drops_unread, SIGNAL),
    "losers-fail": (_losers_fail, FIRST),
    "compensations-not-recovered": (_not_recovered(compensations=0), COMPENSATION),
    "compensations-repeated": (_compensations_repeated, COMPENSATION),
    "compensations-in-order": (_compensations_in_order, COMPENSATION),
    "first-wait-wakes": (_first_wait_wakes, WAIT),
}

MUTANTS = {name: mutant for name, (mutant, _) in BREAKS.items()}
