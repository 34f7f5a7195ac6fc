"""A task that shares a template is encoded exactly as it would be alone."""

from __future__ import annotations

import enum
import random
from datetime import UTC, datetime, timedelta
from types import MappingProxyType
from zoneinfo import ZoneInfo

import pytest

from cronoq import NO_PAYLOAD, JsonCodec, Priority, TaskSpec
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.client._columns import TEMPLATES_KEPT, EncodedTask, SpecEncoder, as_columns, as_rows
from cronoq.errors import InvalidFieldError
from cronoq.transport._convert import _warn_of_zero, fill_spec, uses_sequence


class Word(enum.Enum):
    """Not a string."""

    A = "a"


def expand(request):
    """The rows that a request in columns stands for."""
    plain = {"keys": "key", "kinds": "kind", "priorities": "priority", "tenants": "tenant"}
    plain |= {"payloads": "payload", "delays_s": "delay_s", "sequences": "sequence"}
    maps = {"tags": "tags", "resources": "resources", "trace_contexts": "trace_context"}
    rows = tasks_pb2.SubmitManyRequest(
        tasks=[request.templates[index] for index in request.template_indexes]
    )
    for name, field in plain.items():
        for task, value in zip(rows.tasks, getattr(request, name), strict=True):
            if value:
                setattr(task, field, value)
    for name, field in maps.items():
        column = getattr(request, name)
        entries = zip(column.names, column.values, strict=True)
        for task, count in zip(rows.tasks, column.counts, strict=True):
            getattr(task, field).update(next(entries) for _ in range(count))
    return rows


def test_templates_survive_mutated_options_and_repeated_hours():
    """Both request forms equal the plain encoding, and keep to the sizes of their tasks."""
    rng, codec = random.Random(1), JsonCodec()
    encoder, tags, deps = SpecEncoder(codec), {}, []
    twice = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    values = {
        "kind": ["job", "jöb", Word.A],
        "payload": [1, b"x", NO_PAYLOAD],
        "key": ["é", "k" * 200, Word.A],
        "priority": [Priority.LOW, 2, 0, 9],
        "tenant": ["t", None],
        "tags": [tags, MappingProxyType({"a": "é" * 200}), {"a": Word.A}],
        "labels": [tags],
        "resources": [{"r": 2**32 - 1}, {"r": 0}],
        "trace_context": [tags],
        "deps": [deps],
        "delay": [0, 1.5, -1, timedelta(hours=1)],
        "not_before": [twice, twice.replace(fold=1), twice.astimezone(UTC)],
        "sequence": ["s", Word.A, None],
        "supersede": ["waiting", "all"],
        "max_delay": [0],
        "hold_on_failure": [True],
    }
    tasks, alone = [], tasks_pb2.SubmitManyRequest()
    for number in range(3000):
        tags["n"], deps[:] = str(number % 3), [1] * (number % 2)
        names = rng.sample(list(values), rng.randint(0, 4))
        spec = TaskSpec(**{name: rng.choice(values[name]) for name in names})
        fill_spec(message := alone.tasks.add(), spec, codec)
        tasks.append(task := EncodedTask(*encoder.encode(spec)))
        assert task.size > max(message.ByteSize(), as_columns([task]).ByteSize())
        assert task.is_sequenced == uses_sequence(message)
    assert as_rows(tasks, tasks_pb2.SubmitManyRequest()).tasks == alone.tasks
    assert expand(as_columns(tasks)).tasks == alone.tasks


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("key", "\ud800"),
        ("tags", {"a": 1}),
        ("resources", {"r": -1}),
        ("resources", {"r": 1.5}),
        ("priority", "high"),
        ("delay", "soon"),
        ("timeout", 0),
        ("sequence", 0),
        ("supersede", True),
        ("hold_on_failure", "yes"),
    ],
)
def test_a_bad_value_is_refused_before_it_joins_a_column(name, value):
    """With the error of the plain encoding, which names the field and the kind."""
    spec = TaskSpec("job", **{name: value})
    with pytest.raises(InvalidFieldError) as plain:
        fill_spec(task_pb2.TaskSpec(), spec, JsonCodec())
    with pytest.raises(InvalidFieldError) as shared:
        SpecEncoder(JsonCodec()).encode(spec)
    assert (shared.value.message, shared.value.details) == (plain.value.message, {"field": name})


def test_tasks_that_differ_only_in_columns_share_one_template():
    """Other templates are remembered up to a limit."""
    encoder = SpecEncoder(JsonCodec())
    specs = [
        TaskSpec(n, key=n, tenant=n, tags={n: n}, resources={n: 1}, delay=int(n), sequence=n)
        for n in "123"
    ]
    assert len(as_columns([EncodedTask(*encoder.encode(spec)) for spec in specs]).templates) == 1
    first, *_ = (encoder.encode(TaskSpec(timeout=n + 1))[0] for n in range(TEMPLATES_KEPT + 1))
    assert encoder.encode(TaskSpec(timeout=1))[0] is not first


@pytest.mark.parametrize("name", ["key", "tenant"])
def test_a_name_of_zero_is_dropped_with_a_warning(name, caplog):
    """Any other number is refused, but released programs may pass zero for none."""
    _warn_of_zero.cache_clear()
    for value in (None, False, []):
        SpecEncoder(JsonCodec()).encode(TaskSpec("job", **{name: value}))
    assert not caplog.records
    SpecEncoder(JsonCodec()).encode(TaskSpec("job", **{name: 0}))
    assert f"{name}=0 counts as no {name}" in caplog.text
