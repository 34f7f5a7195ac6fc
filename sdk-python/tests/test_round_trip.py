"""A spec that was read from the server is sent again as it is stored."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from msgspec import Raw
from msgspec.structs import replace

from cronoq import (
    Attempt,
    Client,
    JsonCodec,
    MsgpackCodec,
    TaskSpec,
    TransformingCodec,
    ZlibTransform,
)
from cronoq._codec.given_types import (
    _warn_once_of_bytes_type,
    _warn_once_of_named_transforms,
    signal_type,
)
from cronoq._proto import task_pb2
from cronoq.client._columns import EncodedTask, SpecEncoder
from cronoq.testing import run_task
from cronoq.transport._convert import fill_spec, read_detail, read_spec, read_template


class Marking:
    """A transform that changes every payload, as encryption does."""

    name = "mark"

    def wrap(self, payload: bytes) -> bytes:
        """Adds the mark."""
        return b"!" + payload

    def unwrap(self, payload: bytes) -> bytes:
        """Removes it."""
        return payload[1:]


def test_a_payload_is_transformed_once_and_the_transform_is_named() -> None:
    """In a schedule's template as in a submit."""
    codec = TransformingCodec(JsonCodec(), [Marking()])
    spec = TaskSpec("job", b"a,b", content_type="text/csv")
    stored = task_pb2.TaskSpec(kind="job", payload=b"!a,b", content_type="text/csv;transform=mark")
    for given in (spec, read_template(stored)):
        template, submitted = task_pb2.TaskSpec(), task_pb2.TaskSpec()
        fill_spec(template, given, codec)
        EncodedTask(*SpecEncoder(codec).encode(given)).fill(submitted)
        assert template == submitted == stored


def test_a_copied_task_tells_no_payload_from_empty_bytes() -> None:
    """Both are read as empty bytes."""
    for content_type in ("", "application/octet-stream"):
        stored = task_pb2.TaskSpec(kind="job", content_type=content_type)
        detail = task_pb2.TaskDetail(spec=stored)
        detail.info.status = task_pb2.TASK_STATUS_READY
        spec = read_detail(detail).spec
        filled, submitted = task_pb2.TaskSpec(), task_pb2.TaskSpec()
        fill_spec(filled, spec, JsonCodec())
        EncodedTask(*SpecEncoder(JsonCodec()).encode(spec)).fill(submitted)
        assert (spec.payload, filled, submitted) == (b"", stored, stored)


def test_a_spec_without_a_payload_compares_and_prints_as_any_other() -> None:
    """In both directions, and as a key."""
    message = task_pb2.TaskSpec(kind="job")
    read, plain = read_template(message), read_spec(message)
    assert (read == plain, plain == read, read != plain) == (True, True, False)
    assert read not in (TaskSpec("other", b""), None)
    assert repr(read) == repr(plain)
    empty = dict.fromkeys(("resources", "tags", "labels", "trace_context")) | {"deps": ()}
    assert replace(read, **empty) in {replace(plain, **empty)}


async def test_a_read_spec_has_no_payload_under_test_or_after_a_restart() -> None:
    """The handler gets None, as from a submitted copy."""
    spec, seen = read_template(task_pb2.TaskSpec(kind="job")), []

    async def handler(payload: object, attempt: Attempt) -> None:
        seen.append(payload)
        if len(seen) == 1:
            await attempt.restart(spec)

    await run_task(handler, spec)
    assert seen == [None, None]


def test_a_new_value_is_not_labelled_with_the_format_of_the_old_one() -> None:
    """The schedule was written with another codec. Its bytes keep their type."""
    stored = task_pb2.TaskSpec(payload=b"\x01", content_type="application/msgpack;form=plain")
    for payload, wanted in ((7, "application/json"), (b"\x07", stored.content_type)):
        sent = task_pb2.TaskSpec()
        fill_spec(sent, replace(read_template(stored), payload=payload), JsonCodec())
        assert sent.content_type == wanted


def test_raw_bytes_of_the_other_format_keep_their_type() -> None:
    """A codec passes them on unread, so only the caller knows their format."""
    sent = task_pb2.TaskSpec()
    fill_spec(sent, TaskSpec("job", Raw(b"7"), content_type="application/json"), MsgpackCodec())
    assert (sent.payload, sent.content_type) == (b"7", "application/json")


async def test_a_restart_labels_a_new_value_with_its_own_format() -> None:
    """As MessagePack, the JSON 7 would read as 55."""
    spec, seen = TaskSpec("job", b"\x01", content_type="application/msgpack"), []

    async def handler(payload: int, attempt: Attempt) -> None:
        seen.append(payload)
        if len(seen) == 1:
            await attempt.restart(replace(spec, payload=7))

    await run_task(handler, spec)
    assert seen == [1, 7]


async def test_a_signal_with_its_own_type_names_its_transforms() -> None:
    """Otherwise the receiver would not undo them. The caller may have named them already."""
    async with Client(codec=TransformingCodec(JsonCodec(), [Marking()])) as client:
        for given in ("text/csv", "text/csv;transform=mark"):
            with patch.object(type(client._caller), "call") as call:
                await client.signal(1, "rows", b"7", content_type=given)
            sent = call.call_args.args[1]
            assert (sent.payload, sent.content_type) == (b"!7", "text/csv;transform=mark")


async def test_a_signal_whose_type_names_an_older_key_names_the_new_one() -> None:
    """Forwarded bytes have both layers, and a new value has only the codec's."""
    old = "application/json;transform=old"
    async with Client(codec=TransformingCodec(JsonCodec(), [Marking()])) as client:
        for payload, kept in ((b"7", old), (7, "application/json")):
            with patch.object(type(client._caller), "call") as call:
                await client.signal(1, "rows", payload, content_type=old)
            sent = call.call_args.args[1]
            assert (sent.payload, sent.content_type) == (b"!7", f"{kept};transform=mark")


@pytest.mark.parametrize("buffer", [bytes, bytearray])
async def test_a_restart_transforms_bytes_with_a_content_type_once(buffer) -> None:
    """Otherwise they would be stored unencrypted, or be unreadable."""
    codec, seen = TransformingCodec(JsonCodec(), [ZlibTransform()]), []
    padded = buffer(b"7".ljust(10_000))

    async def handler(payload: int, attempt: Attempt) -> None:
        seen.append((payload, attempt.content_type))
        if len(seen) == 1:
            await attempt.restart(TaskSpec(payload=padded, content_type="application/json"))
        if len(seen) == 2:
            same = TaskSpec(payload=attempt.payload, content_type=attempt.content_type)
            await attempt.restart(same)

    await run_task(handler, 1, codec=codec)
    assert seen[1:] == [(7, "application/json;transform=zlib")] * 2


def test_the_old_format_is_recognized_in_any_spelling() -> None:
    """Readers ignore its case and the spaces around it."""
    sent = task_pb2.TaskSpec()
    fill_spec(sent, TaskSpec("job", 7, content_type="Application/MsgPack ;a=b"), JsonCodec())
    assert sent.content_type == "application/json"


def test_a_new_value_is_sent_with_its_own_parameters() -> None:
    """Without them, readers take base64 for the bytes themselves."""
    for codec, given, wanted in (
        (JsonCodec(), "json", "json;bytes=base64"),
        (JsonCodec(), "json;bytes=base64url;strings=1;text=*;v=2", "json;v=2;bytes=base64"),
        (MsgpackCodec(), "msgpack;form=json", "msgpack;form=json"),
    ):
        sent = task_pb2.TaskSpec()
        fill_spec(sent, TaskSpec("job", [b"\xff"], content_type=f"application/{given}"), codec)
        assert sent.content_type == f"application/{wanted}"


async def test_a_signal_of_raw_json_keeps_its_counts() -> None:
    """Without them, readers decode its text as base64. Other values get their own."""
    marked = "application/json;bytes=base64"
    async with Client() as client:
        for payload, counts in ((Raw(b'["/w==","abcd"]'), ";strings=0+1+1"), ([b"a"], "")):
            with patch.object(type(client._caller), "call") as call:
                await client.signal(1, "rows", payload, content_type=f"{marked};strings=0+1+1")
            assert call.call_args.args[1].content_type == marked + counts


def test_a_signal_keeps_the_callers_own_layers_and_warns_once(caplog) -> None:
    """Only bytes whose type names the codec's transforms are ambiguous."""
    _warn_once_of_named_transforms.cache_clear()
    json, raw, mark = "application/json", "application/octet-stream", ";transform=mark"
    packed, reference = f"{json};transform=zlib", f"{json};transform=ref"
    for applied in ("", mark):
        assert signal_type(7, reference + applied, json + applied) == reference + applied
        assert signal_type(7, packed + applied, json + applied) == json + applied
        assert signal_type(b"7", "", raw + applied) == raw + applied
        assert signal_type(b"7", packed, raw + applied) == packed + applied
    assert not caplog.records
    for given in (json + mark, packed + mark):
        assert signal_type(b"7", given, raw + mark) == given
        assert len(caplog.records) == 1


@pytest.mark.parametrize("name", ["mark", "zlib"])
def test_a_nested_codec_reads_its_own_output(name) -> None:
    """Whether or not the two transforms share a name."""
    outer = Marking()
    outer.name = name
    codec = TransformingCodec(TransformingCodec(JsonCodec(), [ZlibTransform()]), [outer])
    for text in ("a", "a" * 2000):
        assert codec.decode(*codec.encode(text), str) == text


async def test_a_transform_error_without_text_is_named() -> None:
    """A cipher with the wrong key raises such an error."""

    class Refusing(Marking):
        def unwrap(self, _payload: bytes) -> bytes:
            raise LookupError

    async def handler(attempt: Attempt) -> None:
        await attempt.step("a", str, as_type=str)

    run = await run_task(handler, codec=TransformingCodec(JsonCodec(), [Refusing()]))
    assert "is not decodable: LookupError" in repr(run)


@pytest.mark.parametrize("buffer", [bytearray, memoryview])
async def test_transformed_bytes_in_a_buffer_are_sent_as_they_are(buffer) -> None:
    """Database drivers return such buffers. Covers a submit, a test helper and a restart."""
    codec, seen = TransformingCodec(JsonCodec(), [Marking()]), []
    spec = TaskSpec(payload=buffer(b"!7"), content_type="application/json;transform=mark")

    async def handler(payload: int, attempt: Attempt) -> None:
        seen.append(payload)
        if len(seen) == 1:
            await attempt.restart(spec)

    await run_task(handler, spec, codec=codec)
    assert (EncodedTask(*SpecEncoder(codec).encode(spec)).payload, seen) == (b"!7", [7, 7])


def test_a_value_that_replaces_stored_bytes_warns_of_their_content_type(caplog) -> None:
    """It may be deliberate, so the type stays."""
    _warn_once_of_bytes_type.cache_clear()
    stored = task_pb2.TaskSpec()
    fill_spec(stored, TaskSpec("job", b"x"), JsonCodec())
    fill_spec(task_pb2.TaskSpec(), read_spec(stored), JsonCodec())
    assert not caplog.records
    fill_spec(task_pb2.TaskSpec(), replace(read_spec(stored), payload={"a": 1}), JsonCodec())
    assert "clear the content type" in caplog.text
