"""The estimate of memory against measured growth, for every option and kind of backlog."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from cronoq_server.engine import effects, events
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.model import (
    SECOND,
    Dependency,
    EngineSettings,
    Now,
    PoolSettings,
    Progress,
    ResourceSettings,
    RetryPolicy,
    Supersede,
    TaskSpec,
)
from tests.engine.harness import MONO_ZERO, WALL_ZERO, Highest

COUNT = 300
DAY = 86_400 * SECOND
LOWEST, HIGHEST = 0.8, 1.5
"""Bounds of the estimate, as shares of the measured growth."""

Options = dict[str, Any]


def text(name: str, number: int) -> str:
    """A distinct value as long as a UUID."""
    return f"{name}-{number:032}"


def pairs(name: str, number: int) -> tuple[tuple[str, str], ...]:
    """A map with a distinct value, and names that are not shared either."""
    return tuple((f"{name}{index}", text(name, number)) for index in range(2))


OPTIONS: dict[str, Callable[[int], Options]] = {
    "pool": lambda n: {"pool": "fair", "tenant": text("tenant", n)},
    "kind": lambda n: {"kind": text("kind", n)},
    "payload": lambda n: {"payload": b"%900d" % n},
    "content_type": lambda n: {"content_type": text("type", n)},
    "priority": lambda n: {"priority": 1 + n % 4},
    "key": lambda n: {"key": text("key", n)},
    "deadline_in": lambda n: {"deadline_in": DAY + n},
    "deadline_at": lambda n: {"deadline_at": WALL_ZERO + n},
    "start_in": lambda n: {"start_in": DAY + n * 60 * SECOND},
    "start_at": lambda n: {"start_at": WALL_ZERO + DAY + n * 60 * SECOND},
    "tolerance": lambda n: {"start_in": DAY + n * 60 * SECOND, "tolerance": SECOND + n},
    "on_miss": lambda n: {"start_in": DAY + n * 60 * SECOND, "on_miss": 2},
    "duration_hint": lambda n: {"duration_hint": SECOND + n},
    "timeout": lambda n: {"timeout": DAY + n},
    "retry": lambda n: {"retry": RetryPolicy(5, SECOND + n)},
    "dependencies": lambda n: {
        "key": text("key", n),
        "dependencies": tuple(Dependency(text("key", n - back)) for back in (1, 2) if n >= back),
    },
    "resources": lambda n: {"resources": ((f"user:{n}", 1), (f"api:{n}", 1))[: 1 + n % 2]},
    "tags": lambda n: {"tags": pairs("tag", n)},
    "labels": lambda n: {"labels": pairs("label", n)},
    "tenant": lambda n: {"tenant": text("tenant", n)},
    "trace_context": lambda n: {"trace_context": pairs("trace", n)},
    "delay": lambda n: {"delay": DAY + n},
    "not_before": lambda n: {"not_before": WALL_ZERO + DAY + n},
    "expires_in": lambda n: {"expires_in": 400 * DAY + n},
    "sequence": lambda n: {"sequence": text("sequence", n)},
    "supersede": lambda n: {"sequence": text("sequence", n), "supersede": Supersede.WAITING},
    "max_delay": lambda n: {
        "sequence": text("sequence", n),
        "supersede": Supersede.WAITING,
        "delay": DAY,
        "max_delay": 2 * DAY + n,
    },
    "hold_on_failure": lambda n: {"sequence": text("sequence", n // 2), "hold_on_failure": True},
}
"""For each field of a spec, options that give every task a value of its own."""

SET_BY_THE_ENGINE = {
    "await_limit",
    "parent_scope",
    "starter",
    "inherited",
    "step_key_prefix",
    "starter_marks",
}

EXCLUSIVE = [
    {"deadline_in", "deadline_at"},
    {"start_in", "start_at", "tolerance", "on_miss", "delay", "not_before", "max_delay"},
    {
        "sequence",
        "supersede",
        "max_delay",
        "hold_on_failure",
        "start_in",
        "start_at",
        "tolerance",
        "on_miss",
    },
    {"supersede", "max_delay", "dependencies"},
]


class Bare:
    """An engine without a store, so that nothing else keeps what it is given."""

    def __init__(self) -> None:
        pools = (PoolSettings("default"), PoolSettings("fair", fair_share=True))
        resources = (
            ResourceSettings("user", permits=1, per_value=True),
            ResourceSettings("api", "token_bucket", rate=1, burst=1, per_value=True),
        )
        self.now = Now(WALL_ZERO, MONO_ZERO)
        self.engine = Engine(EngineSettings(pools, resources), Highest())
        self.engine.restore([], self.now)
        self.leases: list[int] = []

    def step(self, *happened: events.Event) -> None:
        """Steps a microsecond later; nothing may be refused."""
        self.now = Now(self.now.wall + 1000, self.now.mono + 1000)
        step = self.engine.step(happened, self.now)
        for effect in step.effects:
            if isinstance(effect, effects.Dispatch):
                self.leases += [lease.lease for lease in effect.leases]
                self.engine.step([events.Released(step.number)], self.now)
            elif isinstance(effect, effects.Reply):
                assert isinstance(effect.answer, effects.Admitted | effects.Done), effect.answer

    def submit(self, options: Iterable[Options]) -> None:
        """Submits tasks, ten in each call."""
        specs = [TaskSpec(**{"pool": "default", "kind": "work", **each}) for each in options]
        for start in range(0, len(specs), 10):
            self.step(events.Submit(1, specs[start : start + 10], events.SubmitMode.BATCH, 0))

    def run(self, report: Callable[[int], list[events.Report]], progress: bytes = b"") -> None:
        """Has a worker report on every task once, and leave."""
        self.step(events.WorkerJoined(1, "default", COUNT, "worker", (), (), 6, "", b"token"))
        self.step(events.SlotsSet(1, 0))
        leases, self.leases = self.leases, []
        if progress:
            shown = tuple((lease, Progress(progress + b"%d" % lease)) for lease in leases)
            self.step(events.HeartbeatsRead(1, leases, shown, 1, 0))
        self.step(*[events.AttemptsReported(1, report(lease), 0) for lease in leases])
        self.step(events.WorkerLost(1, True))


def _spare_tuples() -> list[tuple[int, ...]]:
    """Empties Python's free lists of short tuples, whose reuse is not traced."""
    return [(0,) * length for length in range(1, 6) for _ in range(2000)]


def assert_close(fill: Callable[[Bare], None]) -> None:
    """Compares the estimate of what `fill` adds with what Python has allocated for it."""
    bare = Bare()
    before = bare.engine.memory().used
    untraced = _spare_tuples()
    tracemalloc.start()
    try:
        fill(bare)
        bare.engine._state.steps.cache.trim(0)  # it has a bound of its own
        traced = _spare_tuples()
        del untraced, traced  # in this order, the free lists take the untraced ones
        measured = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    estimate = bare.engine.memory().used - before
    bare.engine.close()
    assert LOWEST <= estimate / measured <= HIGHEST, (estimate // COUNT, measured // COUNT)


def test_every_option_is_measured() -> None:
    """A new field of `TaskSpec` needs a row in `OPTIONS`, and perhaps a weight."""
    assert set(OPTIONS) | SET_BY_THE_ENGINE == set(TaskSpec.__struct_fields__)
    for name, options in OPTIONS.items():
        assert name in options(5)


@pytest.mark.parametrize("name", OPTIONS)
def test_an_option_with_distinct_values(name: str) -> None:
    """Each by itself, so that the others cannot hide its error."""
    assert_close(lambda bare: bare.submit(map(OPTIONS[name], range(COUNT))))


@pytest.mark.parametrize("seed", range(3))
def test_a_mix_of_all_options(seed: int) -> None:
    """Each task has a random part of them."""
    rng = random.Random(seed)

    def mixed(number: int) -> Options:
        chosen: set[str] = set()
        options: Options = {"key": text("key", number)}
        for name in rng.sample(list(OPTIONS), rng.randrange(len(OPTIONS))):
            if not any(name in group and chosen & group for group in EXCLUSIVE):
                chosen.add(name)
                options |= OPTIONS[name](number)
        return options

    assert_close(lambda bare: bare.submit(map(mixed, range(COUNT))))


def _suspended(*waits: Callable[[int], events.WaitSpec]) -> Callable[[int], list[events.Report]]:
    return lambda lease: [events.Suspended(lease, tuple(wait(lease) for wait in waits))]


def _subtask(index: int) -> Callable[[int], events.WaitSpec]:
    return lambda n: events.WaitSpec(f"part#{index}", subtask=TaskSpec("", "part", b"%d" % n))


REPORTS: dict[str, Callable[[int], list[events.Report]]] = {
    "success": lambda lease: [events.Completed(lease, b"", "")],
    "short failure": lambda lease: [events.Failed(lease, text("refused", lease), False, DAY)],
    "long failure": lambda lease: [events.Failed(lease, f"{lease:3000}", False, DAY)],
    "final failure": lambda lease: [events.Failed(lease, f"{lease:3000}", True, None)],
    "wide failure": lambda lease: [events.Failed(lease, f"{lease:500}\N{FIRE}", False, DAY)],
    "step": lambda lease: [
        events.Recorded(lease, "charge", b"", ""),
        events.Failed(lease, "later", False, DAY),
    ],
    "sleep": _suspended(lambda n: events.WaitSpec(text("nap", n), limit_in=DAY)),
    "receive": _suspended(lambda n: events.WaitSpec(text("go", n), text("signal", n))),
    "subtask": _suspended(_subtask(0)),
    "fan-out": _suspended(*map(_subtask, range(8))),
}


@pytest.mark.parametrize("name", REPORTS)
def test_what_attempts_leave_behind(name: str) -> None:
    """Histories, finished records, journals, waits and subtasks."""

    def fill(bare: Bare) -> None:
        bare.submit({} for _ in range(COUNT))
        bare.run(REPORTS[name])

    assert_close(fill)


def test_progress_that_is_kept_for_a_retry() -> None:
    """The next attempt gets it."""

    def fill(bare: Bare) -> None:
        bare.submit({} for _ in range(COUNT))
        bare.run(REPORTS["short failure"], progress=b"p" * 1000)

    assert_close(fill)


def test_unread_signals() -> None:
    """With their ids."""

    def fill(bare: Bare) -> None:
        bare.submit({"key": text("key", n)} for n in range(COUNT))
        for n in range(4):
            keys = [text("key", task) for task in range(COUNT)]
            bare.step(*[events.Signal(1, key, f"{key}/{n}", signal_id=str(n)) for key in keys])

    assert_close(fill)
