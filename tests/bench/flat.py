"""Measures whether a task's cost stays flat as the backlog, workers and schedules grow.

The engine alone, by the processor time of its steps. Each step reports what the one before
dispatched and submits as many. One thing grows and all others stay:

    waiting    tasks that wait in the same pool
    workers    that share a thousand slots
    schedules  that are due each second, beside what is submitted

The wire is left out: a message costs what it costs, and a thousand workers with a slot each send a
thousand. `e2e --by-backlog` has the whole server's share for each task.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from cronoq_server.engine import SECOND, EngineSettings, PoolSettings, TaskSpec
from cronoq_server.engine.events import PutSchedule, WorkerJoined
from cronoq_server.engine.model import ScheduleSpec
from cronoq_server.engine.schedules.cron import Calendar, parse
from tests.bench.engine_runner import EngineRunner
from tests.bench.environment import command_line, describe, print_result

SLOTS = 1_000
WAITING = 10_000
WORKERS = 10
WAITING_SIZES = (1_000, 10_000, 100_000, 1_000_000)
WORKER_COUNTS = (1, 10, 100, 1_000)
SCHEDULE_COUNTS = (1, 10, 100)
STEPS_PER_ROUND = 40
WARM_UP = 2
ROUNDS = 5
TICK = SECOND // 10
"""Time between two steps: every schedule is due in each tenth."""

LOAD = 1_000
PAYLOAD = bytes(200)


class Flat(EngineRunner):
    """An engine under a steady flow of tasks that are all alike."""

    def __init__(self, waiting: int, workers: int, schedules: int) -> None:
        pool = PoolSettings("default", max_pending=10_000_000)
        super().__init__(EngineSettings((pool,)), workers, TICK)
        for _ in range(waiting // LOAD):
            self._step([self._submit(LOAD)])
        self._step([self._schedule(number) for number in range(schedules)])
        self._step([self._join(worker, SLOTS // workers) for worker in range(workers)])

    def _spec(self) -> TaskSpec:
        return TaskSpec("default", "bench", PAYLOAD)

    def _schedule(self, number: int) -> PutSchedule:
        self._calls += 1
        spec = ScheduleSpec(f"s{number}", "* * * * * *", self._spec())
        calendar = parse(spec.cron, spec.zone)
        assert isinstance(calendar, Calendar), calendar
        return PutSchedule(self._calls, spec, calendar)

    def _join(self, worker: int, slots: int) -> WorkerJoined:
        token = worker.to_bytes(16, "big")
        return WorkerJoined(worker, "default", slots, f"w{worker}", (), (), 4, "", token)


def measure(what: str, counts: Sequence[int], rounds: int, steps: int) -> list[dict[str, Any]]:
    """Returns a row for each size of what grows; all sizes take turns, round by round."""
    normal = {"waiting": WAITING, "workers": WORKERS, "schedules": 0}
    engines = {count: Flat(**{**normal, what: count}) for count in counts}
    for engine in engines.values():
        for _ in range(WARM_UP):
            engine.round(steps)
    timed: dict[int, list[float]] = {count: [] for count in counts}
    for _ in range(rounds):
        for count, engine in engines.items():
            timed[count].append(1e6 * engine.round(steps))
    least = statistics.median(timed[counts[0]])
    return [
        {
            "grows": what,
            "count": count,
            "us_per_task": round(statistics.median(took), 2),
            "to_first": round(statistics.median(took) / least, 2),
        }
        for count, took in timed.items()
    ]


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("flat", __doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--steps", type=int, default=STEPS_PER_ROUND, help="per round")
    parser.add_argument("--waiting-max", type=int, default=max(WAITING_SIZES))
    options = parser.parse_args(arguments)
    sizes = [size for size in WAITING_SIZES if size <= options.waiting_max]
    rows = measure("waiting", sizes, options.rounds, options.steps)
    rows += measure("workers", WORKER_COUNTS, options.rounds, options.steps)
    rows += measure("schedules", SCHEDULE_COUNTS, options.rounds, options.steps)
    result = {**describe("flat"), "slots": SLOTS, "rounds": options.rounds, "rows": rows}
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=options.json)
    return 0
