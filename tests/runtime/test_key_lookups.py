"""The driver looks up the keys of a schedule's occurrences."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import Cancel, GetSchedule, PutSchedule
from cronoq_server.engine.model import SECOND, Overlap, ScheduleSpec
from cronoq_server.engine.schedules.cron import CatchUp, Fold, Gap, occurrence_key, parse
from tests.runtime.rig import done, real, task

MINUTE = 60 * SECOND


@pytest.mark.parametrize("fault", ["none", "slow", "failing"])
async def test_only_the_occurrence_with_a_stored_key_is_left_out(fault: str) -> None:
    """SC-30: the others are created even without catch-up, however late the store answers."""
    async with real(remembers=True, engine={"finished_max": 0, "store_remembers": True}) as rig:
        key = occurrence_key("s", (rig.clock.now().wall // MINUTE + 2) * MINUTE)
        [by_hand] = (await done(rig.submit(task(key=key)))).ids
        await done(rig.ask(lambda call: Cancel(call, by_hand)))
        if fault == "slow":
            rig.store.hold_searches()
        elif fault == "failing":
            rig.store.fail_searches(10_000)
        spec = ScheduleSpec("s", "* * * * *", task(), overlap=Overlap.ALLOW, catch_up=CatchUp.NONE)
        calendar = parse(spec.cron, spec.zone, Gap(spec.gap), Fold(spec.fold))
        await done(rig.ask(lambda call: PutSchedule(call, spec, calendar)))

        await rig.clock.advance(3 * MINUTE + 10 * SECOND - rig.clock.now().wall % MINUTE)
        rig.store.fail_searches(0)
        rig.store.let_go()
        await rig.clock.advance(30 * SECOND)

        stored = (await done(rig.ask(lambda call: GetSchedule(call, "s")))).stored
        assert (stored.last_task - by_hand, stored.skipped) == (2, 0)


async def test_outdated_lookups_do_not_pile_up() -> None:
    """A schedule goes on skipping overlaps while the store answers no lookup."""
    async with real(remembers=True, engine={"store_remembers": True}) as rig:
        spec = ScheduleSpec("s", "* * * * * *", task(), overlap=Overlap.SKIP)
        calendar = parse(spec.cron, spec.zone, Gap(spec.gap), Fold(spec.fold))
        await done(rig.ask(lambda call: PutSchedule(call, spec, calendar)))
        await rig.clock.advance(SECOND)
        rig.store.hold_searches()

        await rig.clock.advance(10 * SECOND)

        pending = len(rig.driver._lookups)
        stored = (await done(rig.ask(lambda call: GetSchedule(call, "s")))).stored
        rig.store.let_go()
        assert (stored.skipped, pending) == (10, 2)
