"""Generated types carry the values of handlers in other languages."""

from typing import Any

import msgspec
import pytest

from cronoq import Attempt, JsonCodec, MsgpackCodec
from cronoq._codegen import WRITERS, KindSchemas, generate
from cronoq.testing import run_task


class Cover(msgspec.Struct, tag=True):
    """As generated for a field with three states."""

    limit: int | msgspec.UnsetType | None = msgspec.UNSET


class Photo(msgspec.Struct, tag=True):
    """A union's member with bytes."""

    data: bytes


@pytest.mark.parametrize("output", [{}, {"limit": None}, {"limit": 5}])
async def test_a_subtask_returns_a_field_with_three_states(output: dict[str, Any]):
    """`UnsetType` is no obstacle to decoding."""

    async def handler(attempt: Attempt) -> bool:
        return await attempt.subtask("cover", None, Cover) == Cover(**output)

    assert (await run_task(handler, subtasks={"cover": output})).value()


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("data", [[0, 255], {"type": "Buffer", "data": [0, 255]}, "AP8="])
def test_bytes_are_read_inside_a_union(codec, data):
    """In the forms of Rust, TypeScript and Go."""
    encoded = codec.encode([{"type": "Photo", "data": data}, [data], {"type": "Cover"}, "AP8="])
    read = codec.decode(*encoded, list[Cover | Photo | list[bytes] | str])
    assert read == [Photo(b"\0\xff"), [b"\0\xff"], Cover(), "AP8="]


@pytest.mark.parametrize("language", WRITERS)
@pytest.mark.parametrize("further", [True, {}, False])
def test_a_type_that_drops_allowed_properties_is_named(language, further):
    """As for pydantic's `extra="allow"` and zod's `looseObject`. TypeScript keeps them."""
    schema = {"properties": {"source": {"type": "string"}}, "additionalProperties": further}
    warnings = generate([KindSchemas("p", "job", "", schema, schema)], language).warnings
    assert len(warnings) == (0 if further is False or language == "typescript" else 2)


def test_rust_tells_whole_bytes_from_a_list_of_numbers():
    """A reader of bytes would take the text of a JSON list for them."""
    file = {"type": "string", "contentEncoding": "base64"}
    digest = {"type": "array", "items": {"type": "integer", "format": "uint8"}, "maxItems": 32}
    source = generate([KindSchemas("p", "hash", "", file, digest)], "rust").source
    assert "cronoq::Payload::bytes(task.0)" in source
    assert "type Output = Vec<u16>;" in source
