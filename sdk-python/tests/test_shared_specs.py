"""A task that shares a template is encoded exactly as it would be alone."""

from __future__ import annotations

import random
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from cronoq import NO_PAYLOAD, JsonCodec, Priority, TaskSpec
from cronoq._proto import tasks_pb2
from cronoq.client._columns import NAMES_KEPT, EncodedTask, SpecEncoder, as_columns, as_rows
from cronoq.transport._convert import fill_spec


def test_templates_survive_mutated_options_and_repeated_hours():
    """Both request forms equal the plain encoding."""
    rng, codec = random.Random(1), JsonCodec()
    encoder, tags, deps = SpecEncoder(codec), {}, []
    twice = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    options = [{}] * 20 + [{"tags": tags}, {"deps": deps}, {"priority": Priority.LOW}]
    options += [{"not_before": at} for at in (twice, twice.replace(fold=1), twice.astimezone(UTC))]
    tasks, alone = [], tasks_pb2.SubmitManyRequest()
    for number in range(1000):
        tags["n"], deps[:] = str(number % 3), [1] * (number % 2)
        payload, key = rng.choice([number, b"x", NO_PAYLOAD]), rng.choice(["", f"é{number}"])
        spec = TaskSpec("job", payload, key=key, **rng.choice(options))
        fill_spec(alone.tasks.add(), spec, codec)
        tasks.append(EncodedTask(*encoder.encode(spec)))
    assert as_rows(tasks) == alone
    columns, expanded = as_columns(tasks), tasks_pb2.SubmitManyRequest()
    for index, payload, key in zip(
        columns.spec_indexes, columns.payloads, columns.keys, strict=True
    ):
        expanded.tasks.add(payload=payload, key=key).MergeFrom(columns.specs[index])
    assert expanded == alone


def test_interleaved_tenants_share_templates():
    """One each; beyond the limit the oldest are forgotten."""
    encoder = SpecEncoder(JsonCodec())
    specs = [TaskSpec("job", tenant=str(number)) for number in range(NAMES_KEPT + 1)]
    columns = as_columns([EncodedTask(*encoder.encode(spec)) for spec in specs[:50] * 3])
    assert [spec.tenant for spec in columns.specs] == [spec.tenant for spec in specs[:50]]
    first, *_ = (encoder.encode(spec)[0] for spec in specs)
    assert encoder.encode(specs[0])[0] is not first
