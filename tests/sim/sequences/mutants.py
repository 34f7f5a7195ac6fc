"""Plausible bugs in sequences, each with the invariant that it breaks."""

from __future__ import annotations

from collections import OrderedDict

from msgspec.structs import replace

from cronoq_server.engine.model import Inherited, Supersede
from cronoq_server.engine.sequences import members, superseding
from cronoq_server.engine.sequences.table import Sequences
from cronoq_server.engine.tasks import admission, readiness, recovery
from cronoq_server.engine.workers import aborted
from tests.sim.sequences.oracle import HOLD, LAST, ORDER, OVERLAP, STEADY, SUPERSEDED


def _aborted_handlers_ignored(patch):
    note = aborted.handler_aborted

    def only_outside_sequences(unit, task, held):
        if not task.spec.sequence:
            note(unit, task, held)

    patch(aborted, "handler_aborted", only_outside_sequences)


def _newest_goes_next(patch):
    join = Sequences.join

    def join_in_front(self, task):
        join(self, task)
        sequence = self.of(task.spec)
        if task.id in (sequence.behind or ()) and not sequence.markers:
            sequence.behind = OrderedDict({task.id: task, **sequence.behind})

    patch(Sequences, "join", join_in_front)


def _redriven_keeps_its_old_place(patch):
    patch(members, "_arrival", lambda task: task.id)


def _holds_not_recovered(patch):
    restore = recovery.restore_sequences
    patch(recovery, "restore_sequences", lambda state, _chunks, live: restore(state, (), live))


def _submit_during_a_run_dropped(patch):
    admit = admission.admit

    def drop(unit, task):
        admit(unit, task)
        head = unit.state.sequences.of(task.spec).head
        if task.spec.supersede and head is not None and head.attempt:
            unit.abandoned.append((task.id, "a duplicate"))

    patch(admission, "admit", drop)


def _waiting_cancels_started(patch):
    find = superseding._superseded_by

    def as_all(state, spec):
        return find(state, replace(spec, supersede=Supersede.ALL))

    patch(superseding, "_superseded_by", as_all)


def _age_not_inherited(patch):
    patch(readiness, "inherit_ages", lambda *_: None)


def _max_delay_from_the_newest(patch):
    inheritance = superseding._inheritance

    def anew(unit, old, spec):
        return Inherited(unit.now.wall, inheritance(unit, old, spec).ready_at)

    patch(superseding, "_inheritance", anew)


BREAKS = {
    "aborted-handlers-ignored": (_aborted_handlers_ignored, OVERLAP),
    "newest-goes-next": (_newest_goes_next, ORDER),
    "redriven-keeps-its-old-place": (_redriven_keeps_its_old_place, ORDER),
    "holds-not-recovered": (_holds_not_recovered, HOLD),
    "submit-during-a-run-dropped": (_submit_during_a_run_dropped, LAST),
    "waiting-cancels-started": (_waiting_cancels_started, SUPERSEDED),
    "age-not-inherited": (_age_not_inherited, STEADY),
    "max-delay-from-the-newest": (_max_delay_from_the_newest, STEADY),
}

MUTANTS = {name: mutant for name, (mutant, _) in BREAKS.items()}
