"""`run_task` and the server's validation agree on conformance/vectors/subtasks.json."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cronoq import Attempt, JsonCodec, RetryPolicy, TaskSpec, TaskStatus
from cronoq._proto import task_pb2
from cronoq.testing import run_task
from cronoq.transport._convert import fill_spec, instant_of
from cronoq_server import engine
from cronoq_server._proto import workers_pb2
from cronoq_server.api.access.auth import ANONYMOUS
from cronoq_server.api.messages.journal import JournalReader
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.config import LimitsConfig
from cronoq_server.engine.core.state import State

Json = dict[str, Any]

FILE = Path(__file__).resolve().parents[2] / "conformance/vectors/subtasks.json"
VECTORS: list[Json] = json.loads(FILE.read_bytes())["vectors"]
DECLARED = engine.TaskSpec("", "", sequence="s", supersede=engine.Supersede.ALL, delay=0)
"""All that one option can need of another, so a kind with these defaults refuses the least."""

each_vector = pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])


def options_of(fields: Json) -> Json:
    """A vector's fields as keyword arguments."""
    options: Json = {}
    for field, value in fields.items():
        if field.endswith("_unix_ns"):
            name = field.replace("_unix_ns", "" if field.startswith("not") else "_at")
            options[name] = instant_of(int(value))
        elif field == "retry":
            options[field] = RetryPolicy(**options_of(value))
        else:
            options[field.removesuffix("_s")] = value
    return options


def spec_of(vector: Json) -> TaskSpec:
    """The subtask of a vector."""
    return TaskSpec(**{"kind": "ship", **options_of(vector["spec"])})


@each_vector
@pytest.mark.parametrize("call", ["compensate", "first"])
async def test_run_task_passes_a_vector(vector: Json, call: str) -> None:
    """A server also checks the subtask of a `first` that is decided without it."""

    async def handle(_payload: None, attempt: Attempt) -> None:
        if call == "compensate":
            await attempt.compensate("it", spec_of(vector))
        else:
            subtask = attempt.subtask(spec_of(vector), name="it")
            await attempt.first("race", attempt.sleep("now", 0), subtask)

    run = await run_task(handle, None)
    assert run.status is (TaskStatus.FAILED if vector["refused"] else TaskStatus.SUCCEEDED)
    assert (vector["refused"] or "") in run.message


def server_refusal(spec: TaskSpec) -> str:
    """Reads a compensation as the API does, and completes and checks it as the engine does."""
    sent = task_pb2.TaskSpec()
    fill_spec(sent, spec, JsonCodec())
    record = workers_pb2.StepRecord(name="it", kind_defaults=not spec.skip_kind_defaults)
    record.compensation.ParseFromString(sent.SerializeToString())
    reader = JournalReader(SpecReader(LimitsConfig(), ["default"]), ANONYMOUS, "default")
    report = reader.record(record)
    if isinstance(report, engine.RecordRefused):
        return report.message
    assert isinstance(report, engine.Recorded)
    read = report.compensation
    assert read is not None
    if report.kind_defaults:
        defaults = engine.KindDefaults(State(engine.EngineSettings(pools=()), Random(0)), 0)
        defaults.options[read.pool, read.kind] = DECLARED
        read = defaults.fill(read, has_priority=True)
    refusal = engine.sequence_conflict(read)
    return refusal.message if refusal else ""


@each_vector
def test_the_server_passes_a_vector(vector: Json) -> None:
    """It refuses the same field, or nothing."""
    refusal = server_refusal(spec_of(vector))
    assert vector["refused"] in refusal if vector["refused"] else not refusal
