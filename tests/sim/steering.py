"""The other kinds of world, with operators who reschedule and handlers that snooze.

Some handlers also report an outage, as a webhook's pool does, which uses no attempt either.
Their own invariants show that a reschedule skips no dependency, sequence or wait.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from cronoq_server.engine import effects, events
from cronoq_server.engine.model import SECOND, Rescheduling
from cronoq_server.engine.tasks import recovery, rescheduling
from cronoq_server.engine.workers import reports
from cronoq_server.stores.base import Batch
from tests.sim import scenario
from tests.sim.journals import scenario as journals
from tests.sim.mutants.engine import frozen_worker_gets_work
from tests.sim.sequences.scenario import SequenceWorld
from tests.sim.trees.scenario import TreeWorld
from tests.sim.virtual_time import VirtualLoop
from tests.sim.world import World

if TYPE_CHECKING:
    from tests.sim.mutants import Mutant, Patch

RESCHEDULES = 120
FREEZES = 4


async def reschedule(world: World, live: list[int], ask: Callable[[Any], Awaitable[Any]]) -> None:
    """Reschedules some live task. Each task has one new priority, whoever gives it."""
    if not live:
        return
    rng, known = world.rng, world.known
    task_id = rng.choice(live)
    delay = rng.choice((0, 0, None, rng.randrange(8 * SECOND)))
    priority = 1 + task_id % 4 if delay is None or rng.random() < 0.3 else 0
    if delay:
        known.asked_postpone[task_id] = None
    change = Rescheduling(delay, priority=priority)
    answer = await ask(partial(events.Reschedule, target=task_id, change=change))
    if isinstance(answer, effects.Done) and answer.changed:
        world.count("rescheduled")
        if priority:
            known.priorities.setdefault(task_id, (known.history.attempt(task_id), priority))


class SteeredScenario(scenario.Scenario):
    """A world of plain tasks."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        super().__init__(loop, seed)
        self.world.known.snoozes = True

    def _plan_operators(self) -> None:
        super()._plan_operators()
        for _ in range(RESCHEDULES):
            self._later(self._reschedule)

    async def _reschedule(self) -> None:
        await reschedule(self.world, list(self.world.known.history.live), self.callers.operate)

    def _plan_faults(self) -> None:
        super()._plan_faults()
        for _ in range(FREEZES):
            self._later(self._freeze_busy_worker)

    async def _freeze_busy_worker(self) -> None:
        """A worker picked at random is mostly idle, so it would have no lease to lose."""
        if busy := [worker for worker in self.workers if worker.is_busy]:
            self.world.count("worker frozen")
            self.rng.choice(busy).freeze(25 * SECOND)


def _steered(kind: type[journals.JournalWorld]) -> type[journals.JournalWorld]:
    class Steered(kind):  # type: ignore[misc, valid-type]
        def __init__(self, loop: VirtualLoop, seed: int) -> None:
            super().__init__(loop, seed)
            self.known.snoozes = True
            self._debounced: set[int] = set()  # other invariants require that they keep their delay

        def committed(self, term: Any, batch: Batch) -> None:
            self._debounced.update(row.task_id for row in batch.inserted if row.spec.supersede)
            super().committed(term, batch)

        async def run(self) -> None:
            for _ in range(RESCHEDULES):
                self.spawn(self._sometime(self._reschedule))
            await super().run()

        async def _reschedule(self) -> None:
            live = self._open_to_operators(self.journals.live)
            await reschedule(self, [i for i in live if i not in self._debounced], self.ask)

    return Steered


_WITH_STEPS = [_steered(kind) for kind in (journals.JournalWorld, SequenceWorld, TreeWorld)]


def simulate(seed: int) -> scenario.Outcome:
    """Simulates one seed: an even one with plain tasks, an odd one with steps."""
    if seed % 2:
        return journals.simulate(seed, _WITH_STEPS[seed // 2 % len(_WITH_STEPS)])
    logging.disable(logging.CRITICAL)
    try:
        return scenario.simulate(seed, SteeredScenario)
    finally:
        logging.disable(logging.NOTSET)


def _priority_not_recovered(patch: Patch) -> None:
    """A new leader goes by the submitted priority."""
    apply = recovery.apply_overrides
    patch(recovery, "apply_overrides", lambda s, t, j: apply(s, t, replace(j, priority=0)))


def _suspension_ignored(patch: Patch) -> None:
    """A suspended task is moved like any other."""
    obstacle = rescheduling._obstacle

    def faulty(unit: Any, task: Any, change: Any, *, dry_run: bool) -> Any:
        found = obstacle(unit, task, change, dry_run=dry_run)
        return None if found and found[0] == "suspended" else found

    patch(rescheduling, "_obstacle", faulty)


def _outage_uses_attempt(patch: Patch) -> None:
    """An outage counts like any other failure."""
    failed = reports._failed
    patch(reports, "_failed", lambda u, s, a, r: failed(u, s, a, replace(r, uses_attempt=True)))


MUTANTS: dict[str, Mutant] = {
    "frozen-worker-gets-work": frozen_worker_gets_work,
    "outage-uses-attempt": _outage_uses_attempt,
    "priority-not-recovered": _priority_not_recovered,
    "suspension-ignored": _suspension_ignored,
}
