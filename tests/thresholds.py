"""Shrinks the server's size thresholds, so that small workloads reach the code behind them.

The tables list only thresholds that must not change a result: when to compact or merge, and how
much to do at once. A module that imports a threshold by name needs its own entry.
"""

from __future__ import annotations

import random
from contextlib import ExitStack
from unittest import mock

PLACEMENT = {
    "engine.placement.fair_queue": ("BLOCK_MAX", "_SPARE_MAX"),
    "engine.placement.fifo_queue": ("BACK_MAX", "UNIFORM_MAX", "_SLACK"),
    "engine.placement.gates": ("IDLE_DEMANDS_MAX",),
    "engine.placement.task_queue": ("_DONE_MAX",),
    "engine.placement.window_timers": ("_DEAD_MIN",),
    "engine.placement.worker_index": ("FITTING_MAX",),
}

SIMULATED = PLACEMENT | {
    "engine.capacity.bucket_levels": ("STEP_REMOVALS_MAX",),
    "engine.core.timers": ("_REBUILD_MIN",),
    "engine.dependencies.graph": ("CHILDREN_GONE_MIN",),
    "engine.memory.fan_out": ("_STEP_RELEASES_MAX", "_SUBTASKS_CHECKED"),
    "engine.memory.guards": ("PAGE_SUBTASKS",),
    "engine.memory.histories": ("_HEADLINES_MAX", "_STAND_INS_MAX"),
    "engine.memory.upkeep": ("RECOUNT_AFTER", "SWEPT_AT_ONCE"),
    "engine.schedules.key_checks": ("AWAITED_KEYS_MAX",),
    "engine.schedules.recurring": ("STEP_OCCURRENCES_MAX", "STEP_PAYLOAD_BYTES"),
    "engine.sequences.deadlocks": ("NODES_PER_STEP",),
    "engine.steps.cache": ("JOURNAL_BYTES_MAX", "TOTAL_BYTES_MAX"),
    "engine.tasks.admission": ("PARKED_GONE_MIN",),
    "engine.tasks.index": ("_BLOCK_MAX",),
    "engine.tasks.readiness": ("STEP_TIMERS_MAX",),
    "engine.tasks.recovery": ("_AT_ONCE",),
    "runtime.evicted_histories": ("_TASKS_AT_ONCE",),
    "runtime.forgotten": ("SUBTASKS_AT_ONCE",),
    "runtime.histories": ("ROWS_AT_ONCE", "BYTES_AT_ONCE", "SUBTASKS_AT_ONCE"),
    "runtime.inbox": ("PULL_MAX", "PULL_LOADED_MAX", "PULL_BYTES"),
    "runtime.listings": ("ASKED_AT_ONCE",),
    "runtime.loading": ("FOLDED_AT_ONCE", "PART_BYTES"),
    "runtime.lookups": (
        "JOURNALS_AT_ONCE",
        "KEYS_AT_ONCE",
        "ROWS_AT_ONCE",
        "BYTES_AT_ONCE",
        "PAYLOADS_AT_ONCE",
    ),
    "runtime.named": ("PART_BYTES", "UNMEASURED"),
    "runtime.payloads": ("READ_BYTES",),
    "runtime.recovering": ("ENDED_FIRST",),
    "runtime.redrive_pages": ("PAYLOADS_AT_ONCE", "GROWTH", "BYTES_AT_ONCE"),
    "runtime.stored_ends": ("TOMBSTONES_AT_ONCE",),
    "runtime.watch_reads": ("PAGE", "COMPLETED_AT_ONCE"),
    "runtime.watch_stream": ("CATCH_UP",),
    "stores.memory_disk": ("CHUNK", "_TRIM_MIN"),
}

SHRUNK_MAX = 4

SMALLEST = {"BLOCK_MAX": 2}
"""Thresholds that cannot be 1: a block is split into halves."""


def shrunk(table: dict[str, tuple[str, ...]], seed: int) -> ExitStack:
    """Sets about two thirds of the thresholds to 1-4, until the returned context exits.

    Each has its own generator, so a new entry changes no other draw.
    """
    with ExitStack() as stack:
        for module, names in table.items():
            for name in names:
                rng = random.Random(f"{seed} {module} {name}")
                if rng.random() < 2 / 3:
                    value = rng.randint(SMALLEST.get(name, 1), SHRUNK_MAX)
                    stack.enter_context(mock.patch(f"cronoq_server.{module}.{name}", value))
        return stack.pop_all()


def for_world(seed: int) -> ExitStack:
    """Shrinks the thresholds in two simulated worlds of 17, a period that no other draw shares."""
    return shrunk(SIMULATED if seed % 17 in (5, 14) else {}, seed)
