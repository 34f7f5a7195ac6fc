"""Simulated worlds whose payloads are left to a store with failed and slow reads."""

from __future__ import annotations

import pytest

from cronoq_server.engine.mutations import made_whole
from cronoq_server.runtime import evicted_histories, sessions
from tests.sim import attempts, mutants
from tests.sim.scenario import simulate
from tests.sim.workload import EVICTIONS_EVERY


def evicting(number):
    """The outcome of one of these worlds."""
    return simulate(number * EVICTIONS_EVERY)


@pytest.mark.long
def test_no_invariant_is_broken_although_reads_fail_and_are_slow(caplog):
    """Both kinds of fault occur."""
    caplog.set_level("WARNING")
    for number in range(21, 60):  # few worlds have a failed read
        assert evicting(number).violations == []
        reasons = {record.args[0] for record in caplog.records if record.name.endswith(".payloads")}
        if len(reasons) > 1:
            return
    raise AssertionError(f"only these faults occurred: {reasons}")


def test_oracle_sees_a_history_that_is_not_completed():
    """Each change is compared with the one that is stored."""

    def mutant(patch):
        patch(evicted_histories, "made_whole", lambda change, _earlier: made_whole(change, None))

    assert mutants.catch(mutant, 1, 4, evicting).violations[0].invariant == attempts.INVARIANT


def test_oracle_sees_a_lease_without_its_payload():
    """Every lease is compared with what was stored."""

    def mutant(patch):
        patch(sessions, "_complete", lambda queue, *_: (queue, []))

    caught = mutants.catch(mutant, 1, 3, evicting)
    assert caught.violations[0].invariant == "a worker gets the payload that was submitted"


def test_oracle_sees_a_lease_that_overtakes_a_read():
    """Its worker would read leases out of order, and get one twice."""
    complete = sessions._complete

    def overtaking(queue, *args):
        parts = [complete([effect], *args) for effect in queue]
        return [e for ready, _ in parts for e in ready], [e for _, rest in parts for e in rest]

    caught = mutants.catch(lambda patch: patch(sessions, "_complete", overtaking), 7, 8, evicting)
    assert caught.violations[0].invariant == "leases rise"
