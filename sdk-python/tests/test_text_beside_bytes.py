"""Text that looks like base64, in a payload that also has bytes."""

import base64
import dataclasses
import enum
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError, TransformingCodec, ZlibTransform
from cronoq.app._arguments import Arguments

STRICT = JsonCodec(strict=True)
DATA = b"\0\xff"


@dataclasses.dataclass
class Note:
    """Declares bytes, and may have none."""

    text: str
    data: bytes | None


class Letters(pydantic.BaseModel, val_json_bytes="utf8"):
    """Writes its bytes as text."""

    text: bytes


class Encoded(pydantic.BaseModel):
    """Writes base64 in both codecs."""

    text: str
    data: pydantic.Base64Bytes


class ByHand(pydantic.BaseModel):
    """Writes base64 with a serializer."""

    data: Annotated[bytes, pydantic.PlainSerializer(lambda data: base64.b64encode(data).decode())]


@pytest.mark.parametrize(
    ("value", "marks"),
    [
        ([bytes(6), "abcd", DATA, "abcd", "", "éé", "abc"], ";bytes=base64;strings=0+1+1+1"),
        (Note("abcd", bytes(6)), ";bytes=base64;strings=1+1"),
        (Note("abcd", None), ""),
        (Note("a bc", DATA), ";bytes=base64"),
        (Note("AP8=", DATA), ";bytes=base64"),
        ([DATA, Letters(text=b"abcd")], ";bytes=base64;strings=0+1+1;text=text"),
        ([DATA, Letters(text=b"abc")], ";bytes=base64;strings=0+1;text=text"),
        ([DATA, ByHand(data=b"abc")], ";bytes=base64"),
        ([DATA, msgspec.Raw(b'["YWJj"]')], ";bytes=base64"),
        ([DATA, enum.Enum("Magic", {"ONE": b"abc"})(b"abc")], ";bytes=base64"),
    ],
)
def test_only_known_text_is_marked(value: Any, marks: str) -> None:
    """What a serializer has written may be base64."""
    assert STRICT.encode(value)[1] == "application/json" + marks


@pytest.mark.parametrize("codec", [STRICT, MsgpackCodec(strict=True)], ids=["json", "pack"])
def test_text_is_not_decoded_unnoticed(codec) -> None:
    """A plain codec decodes it, as 0.5.1 did for a sender that encodes base64 itself."""
    sent = codec.encode(Encoded(text="abcd", data=b"AP8="))
    assert codec.decode(*sent, Note) == Note("abcd", DATA)
    with pytest.raises(PayloadError, match="wrote text"):
        codec.decode(*sent, dict[str, bytes])
    assert JsonCodec().decode(*sent, dict[str, bytes])["text"] == b"i\xb7\x1d"


def test_a_decoded_value_may_have_a_cycle() -> None:
    """The reader searches it for bytes."""

    @dataclasses.dataclass
    class Node(Note):
        parent: Any = dataclasses.field(default_factory=list)

        def __post_init__(self) -> None:
            self.parent = self

    assert STRICT.decode(*STRICT.encode(Note("abcd", DATA)), Node).data == DATA


def test_counts_of_another_payload_are_ignored() -> None:
    """Someone may edit a payload and keep its content type."""
    marked = "application/json;bytes=base64;strings=1+1"
    assert STRICT.decode(b'["AP8="]', marked, list[bytes]) == [DATA]


@pytest.mark.parametrize("note", [{"text": "abcd"}, Letters(text=b"abcd")])
def test_a_model_gets_the_letters_in_compressed_arguments(note: Any) -> None:
    """The marks describe the whole payload, before its transforms."""

    class Plain(pydantic.BaseModel):
        text: bytes

    def save(note: Plain, data: bytes) -> None:
        pass

    arguments, codec = Arguments(save, "save"), TransformingCodec(STRICT, [ZlibTransform()])
    sent = arguments.encode({"note": note, "data": bytes(2000)}, codec, check=True)
    assert arguments.decode(*sent, codec) == {"note": Plain(text=b"abcd"), "data": bytes(2000)}


def test_too_many_runs_are_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    """The content type stays short, and no bytes are marked as text."""
    value = [Note("abcd" * size, b"\xff" * 3 * size) for size in range(1, 100)]
    sent = STRICT.encode(value)
    assert sent[1].endswith(";strings=0" + "+1" * 22 + "+176")
    assert STRICT.decode(*sent, list[Note]) == value
    assert "MessagePack" in caplog.text


def test_long_counts_leave_room_in_the_content_type() -> None:
    """The server cuts off an output's content type, whose end names the transforms."""
    texts = [f"{number:04}" for number in range(2400)]
    value = [base64.b64decode(text) if int(text) // 100 % 2 else text for text in texts]
    assert STRICT.encode(value)[1].endswith(";strings=" + "100+" * 15 + "900")


@pytest.mark.parametrize("raw", [b"1e999", rb'"\ud800"'])
def test_raw_json_needs_no_python_value(raw: bytes) -> None:
    """0.5.1 wrote it without parsing it."""
    assert raw in STRICT.encode([DATA, "abcd", msgspec.Raw(raw)])[0]


def test_an_ignored_number_may_be_out_of_range() -> None:
    """The marks still apply."""
    sent = STRICT.encode({"text": "abcd", "data": DATA, "more": msgspec.Raw(b"1e999")})
    assert sent[1].endswith(";strings=0+1+1")
    assert STRICT.decode(*sent, Note) == Note("abcd", DATA)


def test_a_key_may_be_a_record() -> None:
    """Such MessagePack can be read only with a type."""

    class Key(msgspec.Struct, frozen=True):
        id: int

    sent = MsgpackCodec().encode({Key(1): Encoded(text="abcd", data=b"AP8=")})
    assert MsgpackCodec().decode(*sent, dict[Key, Any])[Key(1)]["text"] == "abcd"


def test_marks_do_not_depend_on_the_order_of_keys() -> None:
    """A proxy or a `jsonb` column may rewrite the JSON."""
    _, marked = STRICT.encode(Note("abcd", DATA))
    rewritten = rb'{"data": "AP8=", "text": "\u0061bcd"}'
    assert STRICT.decode(rewritten, marked, Note) == Note("abcd", DATA)
    with pytest.raises(PayloadError, match="wrote text"):
        STRICT.decode(rewritten, marked, dict[str, bytes])


def test_base64_with_plus_and_slash_causes_no_warning() -> None:
    """Python 3.15 warns of them in the URL-safe decoder, and warnings are errors here."""
    codec, sent = JsonCodec(strict=True), (b"\xfb\xef\xff", "ab+/", "abcd")
    assert codec.decode(*codec.encode(sent), tuple[bytes, str, str]) == sent


def test_text_may_spell_the_bytes_of_a_list() -> None:
    """Only a text that is no longer a string was taken for base64."""
    marked, wanted = "application/json;bytes=base64;strings=1+1", tuple[bytes, bytes, str]
    read = STRICT.decode(b'["/+8AAQ==",[0,1,2],"AAEC"]', marked, wanted)
    assert read[1:] == (b"\0\1\2", "AAEC")
    with pytest.raises(PayloadError, match="taken for base64"):
        STRICT.decode(b'["/+8AAQ==","AAEC","AAEC"]', marked, wanted)
