"""Runs small scenarios through the engine and records the tasks' outcomes.

The manual's outcome tables come from here, so that they can't say what the engine does
not do.
"""

from __future__ import annotations

from cronoq_server.engine.dependencies.resolution import edge_holds
from cronoq_server.engine.events import PutSchedule
from cronoq_server.engine.model import (
    FIRST_TERMINAL,
    SECOND,
    EdgeCondition,
    MissPolicy,
    Overlap,
    PoolSettings,
    RetryPolicy,
    ScheduleSpec,
    Status,
    TaskSpec,
)
from cronoq_server.engine.schedules.cron import Calendar, parse
from tests.engine.harness import World

ENDS = tuple(status for status in Status if status >= FIRST_TERMINAL)
SCHEDULE = "s"
NO_RETRY = RetryPolicy(max_attempts=1)


def word(status: int) -> str:
    """A status as the wire's documentation writes it."""
    return f"`{Status(status).name.lower()}`"


def table(head: list[str], rows: list[list[str]]) -> list[str]:
    """A table in Markdown."""
    lines = [head, ["---"] * len(head), *rows]
    return ["| " + " | ".join(cells) + " |" for cells in lines]


def dependencies() -> list[str]:
    """The effect of each end of a parent on its child, by the edge's condition."""
    head = ["parent ended", *(f"`{condition.name.lower()}`" for condition in EdgeCondition)]
    rows = [
        [
            word(status),
            *("goes on" if edge_holds(edge, status) else "`skipped`" for edge in EdgeCondition),
        ]
        for status in ENDS
    ]
    return table(head, rows)


def misses() -> list[str]:
    """The outcome of a missed fixed start, before and after a worker arrives."""
    rows = []
    for policy in MissPolicy:
        world = World()
        spec = TaskSpec("default", "default", start_in=10 * SECOND, on_miss=policy)
        task = world.add(spec)
        world.advance(11 * SECOND)
        at_tolerance = world.status(task)
        world.advance(SECOND)
        late = world.status(task)
        world.join()
        served = world.status(task) if late < FIRST_TERMINAL else late
        cells = (at_tolerance, late, served)
        rows.append([f"`{policy.name.lower()}`", *(word(status) for status in cells)])
    return table(["policy", "at start + tolerance", "after it", "when a worker comes"], rows)


def overlaps() -> list[str]:
    """The next occurrence's fate, by the state of the previous one when it is due."""
    stands = ["alive", "succeeded", "failed", "cancelled"]
    rows = [
        [f"`{overlap.name.lower()}`", *(_next_occurrence(overlap, stand) for stand in stands)]
        for overlap in Overlap
    ]
    return table(["overlap", *(f"the one before: {stand}" for stand in stands)], rows)


def _next_occurrence(overlap: Overlap, stand: str) -> str:
    world = World(PoolSettings("default", lease_ttl=3600 * SECOND))
    template = TaskSpec("default", "default", retry=NO_RETRY)
    spec = ScheduleSpec(SCHEDULE, "* * * * *", template, overlap=overlap)
    calendar = parse(spec.cron)
    assert isinstance(calendar, Calendar)
    world.ask(PutSchedule(world.call(), spec, calendar))
    session = world.join(slots=2)
    world.advance(60 * SECOND)
    first = min(world.ledger.rows)
    if stand == "succeeded":
        world.complete(session, world.lease_of(first).lease)
    elif stand == "failed":
        world.fail(session, world.lease_of(first).lease)
    elif stand == "cancelled":
        world.cancel(first)
    before = set(world.ledger.rows)
    world.advance(60 * SECOND)
    made = sorted(set(world.ledger.rows) - before)
    return word(world.status(made[0])) if made else "none is created"
