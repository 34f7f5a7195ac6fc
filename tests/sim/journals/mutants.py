"""Plausible bugs in journals, each with the promise that it breaks."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server.engine import reports, workers
from cronoq_server.engine.model import EntryKind
from cronoq_server.engine.state import State
from cronoq_server.engine.steps import suspension
from cronoq_server.runtime import Session, loading
from tests.sim.journals.oracle import ASLEEP, RECEIPT, SIGNAL, STEP, SUBTASK, WAIT


def _receipt_with_heartbeat(patch):
    patch(Session, "deliver_early", Session.deliver)


def _dropped_step_adopted(patch):
    resume = workers._resume_aborted

    def adopt_all(unit, old, *rest):
        old.unrecorded.clear()
        return resume(unit, old, *rest)

    patch(workers, "_resume_aborted", adopt_all)


def _not_recovered(**lost):
    restore = State.restore_journal

    def without(state, task, stored):
        return restore(state, task, replace(stored, **lost))

    return lambda patch: patch(State, "restore_journal", without)


def _not_loaded(kind):
    load = loading.Loader._entries

    async def without(*args, **kwargs):
        return tuple(entry for entry in await load(*args, **kwargs) if entry.kind != kind)

    return lambda patch: patch(loading.Loader, "_entries", without)


def _subtasks_outlive_starter(patch):
    patch(suspension, "cancel_task", lambda *_: None)


def _permits_kept_asleep(patch):
    def keep(unit, session, attempt, report):
        unit.state.resources.occupy(attempt.task.demand.needs)
        suspension.suspended(unit, session, attempt, report)

    patch(reports, "suspended", keep)


def _first_wait_wakes(patch):
    settle = suspension._settle

    def wake(unit, task, journal):
        if task.due_at is not None and not any(w.subtask for w in journal.waits.values()):
            journal.waits.clear()
        settle(unit, task, journal)

    patch(suspension, "_settle", wake)


BREAKS = {
    "receipt-with-heartbeat": (_receipt_with_heartbeat, RECEIPT),
    "dropped-step-adopted": (_dropped_step_adopted, RECEIPT),
    "steps-not-loaded": (_not_loaded(EntryKind.STEP), STEP),
    "unread-signals-not-recovered": (_not_recovered(unread=()), SIGNAL),
    "signal-ids-not-recovered": (_not_recovered(signal_ids=()), SIGNAL),
    "subtasks-not-loaded": (_not_loaded(EntryKind.SUBTASK), SUBTASK),
    "subtasks-outlive-starter": (_subtasks_outlive_starter, SUBTASK),
    "permits-kept-asleep": (_permits_kept_asleep, ASLEEP),
    "first-wait-wakes": (_first_wait_wakes, WAIT),
}

MUTANTS = {name: mutant for name, (mutant, _) in BREAKS.items()}
