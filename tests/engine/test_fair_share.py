"""Tenants share slot time, whatever their tasks claim."""

import itertools
from collections import Counter

import pytest

from cronoq_server.engine.model import SECOND, PoolSettings
from tests.engine.harness import World, spec

TICK = SECOND // 10


@pytest.mark.parametrize("hint", [None, 1, 86_400 * SECOND])
@pytest.mark.parametrize("ticks", [(2,), (20,), (1, 1, 1, 25)])
def test_tenants_get_equal_slot_time(hint: int | None, ticks: tuple[int, ...]) -> None:
    """Neither a wrong hint nor longer or uneven tasks change a tenant's share."""
    world = World(PoolSettings("default", fair_share=True), checks=False)
    session = world.join(slots=4)
    world.add(*[spec(tenant="a", duration_hint=hint)] * 1500)
    world.add(*[spec(tenant="b")] * 1500)
    lengths = {"a": itertools.cycle(ticks), "b": itertools.repeat(2)}
    left: dict[int, int] = {}
    used: Counter[str] = Counter()
    for _ in range(700):
        world.leap(TICK)
        for number, lease in list(world.out[session].items()):
            used[lease.spec.tenant] += 1
            left[number] = (left.get(number) or next(lengths[lease.spec.tenant])) - 1
            if not left[number]:
                world.complete(session, number)
    assert used["a"] / used.total() == pytest.approx(0.5, abs=0.04)
