"""Simulated worlds in which callers take the keys of occurrences, and ends leave memory at once."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from cronoq_server.engine.events import SubmitMode
from cronoq_server.engine.model import SECOND, Overlap, ScheduleSpec, TaskSpec
from cronoq_server.engine.schedules.cron import CatchUp, occurrence_key
from tests.seeds import seeds
from tests.sim import scenario
from tests.sim.workload import Draw

PERIOD = 5 * SECOND


class Forgetful(Draw):
    """Only the store knows finished tasks."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.remembers = self.has["schedules"] = True
        self.settings = replace(self.settings, store_remembers=True, finished_max=0)


class TakenKeys(scenario.Scenario):
    """One more schedule, whose keys are also submitted shortly before or after their time."""

    def _plan_schedules(self) -> None:
        super()._plan_schedules()
        spec = ScheduleSpec(
            "s", "*/5 * * * * *", self._task(""), overlap=Overlap.ALLOW, catch_up=CatchUp.ALL
        )
        for _ in range(3):
            self._later(partial(self._put, spec), holds_up=True)
        for _ in range(15):
            self._later(self._take_key, holds_up=True)

    def _task(self, key: str) -> TaskSpec:
        drawn = self.draw.spec("main", "")
        return TaskSpec(drawn.pool, drawn.kind, payload=drawn.payload, key=key)

    async def _take_key(self) -> None:
        wall = (await self.callers._reach()).clock.now().wall
        key = occurrence_key("s", (wall // PERIOD + self.rng.randrange(-1, 4)) * PERIOD)
        self.world.oracle.schedules.note_submitted(key)
        await self.callers.submit([self._task(key)], SubmitMode.ONE, 0, False)
        await self.callers.cancel(key)

    async def run(self) -> None:
        """Ends with a look at the stored keys."""
        await super().run()
        history = self.world.known.history
        for key, ids in history.by_key.items():
            if "@" in key and sum(each not in history.deleted for each in ids) > 1:
                self.world.known.broken("stored occurrences have different keys", key)


@pytest.mark.parametrize("seed", seeds(2, short=1, first=1))
def test_every_instant_is_accounted_for_and_no_key_is_stored_twice(seed, monkeypatch) -> None:
    """SC-30, through failovers and faults of the store."""
    monkeypatch.setattr(scenario, "Draw", Forgetful)

    assert scenario.simulate(seed, TakenKeys).violations == []
