"""Feeds in memory, against a plain list."""

import random

import pytest

from cronoq_server.feeds.blocks import Block, Position
from cronoq_server.feeds.memory import Memory
from tests.feeds.writer import LIVE, block, texts

KEY = (1, "default")


def numbers_after(memory, after, max_bytes):
    """Reads to the end; each entry's text must be its number."""
    found = []
    while (part := memory.read(KEY, Position(1, after), max_bytes)) is not None:
        numbers, after = range(part.first, part.last + 1), part.last
        assert texts(part) == list(map(str, numbers))
        found += numbers
    return found


@pytest.mark.parametrize("seed", range(20))
def test_gaps_repeats_and_limits(seed):
    """What is readable is what was added, less the oldest that were counted as dropped."""
    rng, added, last = random.Random(seed), [], 0
    memory = Memory(rng.choice((1, 300, 5000)))
    for _ in range(150):
        first = max(1, last + 1 + rng.choice((0, 0, 0, -4, -1, 1, 7)))
        numbers = range(first, first + rng.randint(1, 5))
        entries = block(1, LIVE, first, list(map(str, numbers))).entries
        memory.add([(KEY, 1, first, len(numbers), entries, False)])
        added += [number for number in numbers if number > last]
        last, extents = added[-1], list(memory.extents(KEY))
        assert [n for e in extents for n in range(e.first, e.last + 1)] == added[memory.dropped :]
        if last > extents[0].first and rng.random() < 0.1:
            memory.evict()
        after = max(0, last - rng.choice((0, 1, 2, 3, 9, 10_000)))
        expected = [number for number in added[memory.dropped :] if number > after]
        assert numbers_after(memory, after, rng.choice((1, 200, 9999))) == expected
        if tail := memory.newest(KEY).tail(after, 9999):
            assert texts(Block(1, 0, 0, tail)) == list(map(str, range(after + 1, last + 1)))
    for stored in list(memory.blocks(KEY, 200)):
        memory.release(KEY, stored)
    assert (memory.size, memory.tasks()) == (0, [])


@pytest.mark.parametrize("seed", range(5))
def test_remnants_take_their_share_and_the_oldest_go(seed, monkeypatch):
    """Whatever is left of a task ends with its last entry, and all bytes are accounted for."""
    monkeypatch.setattr("cronoq_server.feeds.memory.ACTIVE_S", -1)
    rng, memory, lasts = random.Random(seed), Memory(1 << 20), {}
    for step in range(600):
        key = (max(1, step // 3 - rng.choice((0, 0, 1, 30))), "default")
        first, count = lasts.pop(key, 0) + 1, rng.randint(1, 40)
        memory.add([(key, 1, first, count, block(1, LIVE, first, "x" * count).entries, False)])
        lasts[key] = first + count - 1
        while memory.size > 60_000:
            memory.evict()
    kept = {key: list(memory.extents(key)) for key in memory.tasks()}
    assert set(kept) == set(list(lasts)[-len(kept) :])
    assert all(extents[-1].last == lasts[key] for key, extents in kept.items())
    assert 15 <= sum(extents[0].first == lasts[key] for key, extents in kept.items()) <= 25
    while memory.size:
        memory.evict()
    assert (memory.tasks(), memory.dropped) == ([], memory.received)
