"""Plausible bugs, and the proof that the oracle sees each of them.

A mutant is a function that patches one bug into the engine or the driver; `patched` takes it out
again. `hunt` runs seeds under each until one breaks an invariant.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

from tests.sim.mutants import driver, engine, prefetch
from tests.sim.scenario import Outcome, simulate

Patch: TypeAlias = Callable[[object, str, Any], None]
Mutant: TypeAlias = Callable[[Patch], None]

MUTANTS: dict[str, Mutant] = {
    "effect-before-commit": driver.effect_before_commit,
    "lost-semaphore-release": engine.lost_semaphore_release,
    "attempt-not-counted": engine.attempt_not_counted,
    "fifo-broken": engine.fifo_broken,
    "id-reuse": engine.id_reuse,
    "epoch-unchecked": driver.epoch_unchecked,
    "double-dispatch-on-resume": engine.double_dispatch_on_resume,
    "token-changed-by-resume": engine.token_changed_by_resume,
    "overlap-guard-lost-at-failover": engine.overlap_guard_lost_at_failover,
    "dependency-edge-missed": engine.dependency_edge_missed,
    "timer-lost": engine.timer_lost,
    "retry-beyond-the-maximum": engine.retry_beyond_the_maximum,
    "read-before-durable": driver.read_before_durable,
    "attempts-ended-by-failover": engine.attempts_ended_by_failover,
    "token-bound-to-its-leader": engine.token_bound_to_its_leader,
    "permits-lost-at-failover": engine.permits_lost_at_failover,
    "permits-of-ended-lost-at-failover": engine.permits_of_ended_lost_at_failover,
    "permits-freed-at-abort": engine.permits_freed_at_abort,
    "undelivered-lease-counted": engine.undelivered_lease_counted,
    "interruption-counted": engine.interruption_counted,
    "schedules-wait-for-the-old-clock": engine.schedules_wait_for_the_old_clock,
    "progress-in-due-instants": engine.progress_in_due_instants,
    "buckets-refilled-at-failover": engine.buckets_refilled_at_failover,
    "resize-refuses-tasks": engine.resize_refuses_tasks,
    "paused-kind-starts": engine.paused_kind_starts,
    "nobody-declares-again": engine.nobody_declares_again,
    **{name: mutant for name, (mutant, _) in prefetch.BREAKS.items()},
}


@contextmanager
def patched(mutant: Mutant) -> Iterator[None]:
    """With this bug in it, for a while."""
    undo: list[tuple[object, str, Any]] = []

    def patch(owner: object, name: str, value: Any) -> None:
        undo.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    mutant(patch)
    try:
        yield
    finally:
        for owner, name, value in reversed(undo):
            setattr(owner, name, value)


def catch(
    mutant: Mutant, first: int, within: int, player: Callable[[int], Outcome] = simulate
) -> Outcome | None:
    """The outcome of the first seed that breaks an invariant under a mutant; None = it got away."""
    logging.disable(logging.CRITICAL)
    try:
        with patched(mutant):
            for seed in range(first, first + within):
                outcome = player(seed)
                if outcome.violations:
                    return outcome
    finally:
        logging.disable(logging.NOTSET)
    return None


def is_stale(caught: Outcome) -> bool:
    """Whether a mutant failed only because it no longer fits the code that it patches."""
    return bool(re.search(r"\b(TypeError|AttributeError)\b", caught.violations[0].text))


def hunt(
    first: int,
    within: int,
    only: str = "",
    mutants: dict[str, Mutant] = MUTANTS,
    player: Callable[[int], Outcome] = simulate,
) -> int:
    """Shows for each mutant when and how it was caught; 0 if all were."""
    names = [only] if only else list(mutants)
    free = 0
    for name in names:
        caught = catch(mutants[name], first, within, player)
        if caught is None:
            free += 1
            print(f"{name}: NOT CAUGHT within {within} seeds", flush=True)
        elif is_stale(caught):
            free += 1
            print(f"{name}: STALE: {caught.violations[0].text}", flush=True)
        else:
            invariant = caught.violations[0].invariant
            text = caught.violations[0].text.splitlines()[-1][:120]
            print(f"{name}: caught by seed {caught.seed}: {invariant} ({text})", flush=True)
    print(f"{len(names) - free} of {len(names)} mutants caught")
    return 1 if free else 0
