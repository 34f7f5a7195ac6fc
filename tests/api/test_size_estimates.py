"""Messages that are split by an estimate of their size stay within the limit.

Samples are derived from the types' fields, so a new field that an estimate omits fails here.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

import pytest
from msgspec import inspect

from cronoq._proto import task_pb2, workers_pb2
from cronoq.transport._reported import Outcome, StepRecord
from cronoq.worker import _reports
from cronoq_server.api.messages import validators, worker_frames, write
from cronoq_server.engine import Lease, Result, StatusEvent
from cronoq_server.runtime.watch_reads import WatchBatch

LIMIT = 100_000
COPIES = 30
TEXT = "\N{BUG}" * 4000
LABEL = TEXT[: validators.LABEL_MAX]

FIXED: dict[str, object] = {
    # The estimates cover these with a constant, so they get their largest valid value.
    "TaskSpec.pool": "p" * validators.NAME_MAX,
    "TaskSpec.kind": LABEL,
    "TaskSpec.content_type": LABEL,
    "Lease.step_key_prefix": "k" * 64,
    "Progress.content": bytes(validators.PROGRESS_MAX),
    "StatusEvent.pool": "p" * validators.NAME_MAX,
    # Content types are estimated as ASCII.
    "Completed.content_type": "t" * validators.LABEL_MAX,
    "Restarted.content_type": "t" * validators.LABEL_MAX,
    "StepRecord.content_type": "t" * validators.LABEL_MAX,
    # These have no content of variable size.
    "Failed.step_retry": None,
    "StepRecord.on_durable": None,
    # A snooze would cut the message.
    "Failed.snoozed": False,
}
OPAQUE: dict[type, list[Any]] = {
    task_pb2.TaskSpec: [task_pb2.TaskSpec(), task_pb2.TaskSpec(key=TEXT)],
    workers_pb2.JournalWait: [workers_pb2.JournalWait(), workers_pb2.JournalWait(name=TEXT)],
}


def samples(of: inspect.Type) -> Iterator[tuple[str, Any]]:
    """A small value, then one for each field in which only that field is large, with its path."""
    match of:
        case inspect.StrType():
            yield from [("", "x"), ("", TEXT)]
        case inspect.BytesType():
            yield from [("", b"x"), ("", TEXT.encode())]
        case inspect.BoolType():
            yield "", True
        case inspect.IntType() | inspect.FloatType() | inspect.EnumType():
            yield "", 1
        case inspect.UnionType():
            yield from samples(of.types[0])
        case inspect.TupleType():
            for parts in zip(*map(samples, of.item_types), strict=False):
                yield "", tuple(value for _, value in parts)
        case inspect.CollectionType():
            items = list(samples(of.item_type))
            yield from ((path, (value,)) for path, value in items)
            if isinstance(of.item_type, inspect.IntType):
                yield "", (2**63,) * 2000
        case inspect.StructType() | inspect.DataclassType():
            yield from struct_samples(of)
        case _:
            assert isinstance(of, inspect.CustomType), of
            yield from (("", value) for value in OPAQUE[of.cls])


def struct_samples(of: inspect.StructType | inspect.DataclassType) -> Iterator[tuple[str, Any]]:
    """The samples of a type with fields."""
    fields = {}
    for field in of.fields:
        name = f"{of.cls.__name__}.{field.name}"
        fields[field.name] = [("", FIXED[name])] if name in FIXED else list(samples(field.type))
    small = {name: values[0][1] for name, values in fields.items()}
    yield "", of.cls(**small)
    for name, values in fields.items():
        for path, value in values[1:]:
            yield f".{name}{path}", of.cls(**small | {name: value})


def report_messages(outcomes: list[Any]) -> Iterator[workers_pb2.WorkerMessage]:
    """What a Python worker sends for these outcomes."""
    for part in _reports.split([(1, 1, one) for one in outcomes], LIMIT):
        yield _reports.pack(1, part, columns=False)


def event_messages(events: list[StatusEvent]) -> Iterator[Any]:
    """What a watch sends for these events."""
    batch = WatchBatch(events=[(one, bytes(32)) for one in events], cursor=b"")
    return write.event_messages(batch, LIMIT, with_cursors=True)


@pytest.mark.parametrize(
    ("cls", "pack"),
    [
        (Lease, lambda many: worker_frames.lease_batches(many, 0, LIMIT)),
        (Lease, lambda many: worker_frames.lease_columns(many, 0, LIMIT)),
        (Result, lambda many: write.result_messages(many, LIMIT, with_output=True)),
        (StatusEvent, event_messages),
        *((cls, report_messages) for cls in (*get_args(Outcome), StepRecord)),
    ],
)
def test_every_field_counts(cls, pack):
    """Count a field that fails in its estimate, or list it in `FIXED` if it is always small."""
    omitted = [
        path
        for path, value in samples(inspect.type_info(cls))
        if max(message.ByteSize() for message in pack([value] * COPIES)) > LIMIT
    ]
    assert not omitted
