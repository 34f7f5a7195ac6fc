"""Formats the chunks of many streams as server-sent events, without a message object per chunk.

Protobuf merges repeated occurrences of a singular message field, and appends to repeated fields. So
`FeedEntries`, parsed as one entry whose fields are all repeated, yields its fields as columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import msgspec
from google.protobuf import descriptor_pb2, message_factory
from google.protobuf.message import DecodeError

from cronoq_server._proto import task_pb2
from cronoq_server.api.http.feed_shapes import entries_of, events
from cronoq_server.api.http.payload import JSON_TYPE

Part: TypeAlias = tuple[int, int, int, bytes]
"""Chunks of one stream: their attempt, first number, count and serialized `FeedEntries`."""


def _columns_class() -> Any:
    file, field = descriptor_pb2.FileDescriptorProto(name="c"), descriptor_pb2.FieldDescriptorProto
    entry = file.message_type.add(name="Entry")
    for name, kind in (
        ("at_unix_ns", field.TYPE_INT64),
        ("content", field.TYPE_BYTES),
        ("content_type", field.TYPE_BYTES),
    ):
        number = task_pb2.FeedEntry.DESCRIPTOR.fields_by_name[name].number
        entry.field.add(name=name, number=number, type=kind, label=field.LABEL_REPEATED)
    file.message_type.add(name="Columns").field.add(
        name="entries",
        number=task_pb2.FeedEntries.ENTRIES_FIELD_NUMBER,
        type=field.TYPE_MESSAGE,
        type_name=".Entry",
        label=field.LABEL_OPTIONAL,
    )
    return message_factory.GetMessages([file])["Columns"]


_COLUMNS: Final = _columns_class()
_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


def chunk_events(parts: Sequence[Part]) -> list[bytes]:
    """Equals `events(entries_of(...))` of each part, but is faster for chunks of one-line JSON."""
    try:
        chunks = zip(*_json_columns(parts), strict=True)
    except ValueError, RecursionError, DecodeError, msgspec.DecodeError:
        if len(parts) > 1:
            return [chunk_events([part])[0] for part in parts]
        return [events(entries_of(attempt, first, raw)) for attempt, first, _, raw in parts]
    rendered = []
    for attempt, first, count, _ in parts:
        prefix, numbers = str(attempt), map(str, range(first, first + count))
        each = [
            f'id: {prefix}-{number}\ndata: {{"position":"{prefix}-{number}","attempt":{prefix},'
            f'"number":{number},"at_unix_ns":"{at}","missed":0,"first":false,'
            f'"content_type":"application/json","value":{value}}}\n\n'
            for number, (at, value) in zip(numbers, chunks, strict=False)
        ]
        rendered.append("".join(each).encode())
    return rendered


def _json_columns(parts: Sequence[Part]) -> tuple[list[int], list[str]]:
    """The times and values of all chunks; raises unless each is one line of JSON."""
    message, total = _COLUMNS(), 0
    for _, _, count, raw in parts:
        message.MergeFromString(raw)
        if not total:  # taken before a merge, the columns would stay empty
            entry = message.entries
            times, contents, types = entry.at_unix_ns, entry.content, entry.content_type
        total += count
        # Checked part by part, so that no stream can get a chunk of its neighbour.
        if not len(times) == len(contents) == len(types) == total:
            raise ValueError("a field is absent or repeated")
    text, instants = b"\n".join(contents[:]).decode(), times[:]
    values = text.split("\n")
    is_plain = len(values) == total and "\r" not in text and min(instants) >= 0
    if not is_plain or types[:].count(JSON_TYPE.encode()) != total:
        raise ValueError("not one line of JSON each")
    for value in values:
        _check_json(value)
    return instants, values
