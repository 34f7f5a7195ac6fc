"""Values in the forms that other languages and codecs give them."""

import dataclasses
import enum
from collections import OrderedDict
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest

from cronoq import (
    App,
    JsonCodec,
    MsgpackCodec,
    PayloadError,
    TaskSpec,
    TransformingCodec,
    ZlibTransform,
)
from cronoq._codec.text_bytes import _warn_of_misreading
from cronoq.app._arguments import Arguments
from cronoq.cli.show import dumped
from cronoq.failures import make_failure

each_codec = pytest.mark.parametrize(
    "codec", [JsonCodec(strict=True), MsgpackCodec(strict=True)], ids=["json", "pack"]
)
AT = datetime(2030, 1, 2, tzinfo=UTC)


@dataclasses.dataclass
class Ping:
    """A payload without arguments."""


@dataclasses.dataclass
class File:
    """A payload with bytes."""

    data: bytes | None
    price: Decimal = Decimal(0)


@each_codec
@pytest.mark.parametrize("form", ["AP8=", [0, 255], {"type": "Buffer", "data": [0, 255]}])
def test_nested_bytes_are_read_in_the_form_of_every_sdk(codec, form):
    """Base64, a list of numbers and Node's Buffer."""
    assert codec.decode(*codec.encode([{"data": form}]), list[File]) == [File(b"\0\xff")]


@each_codec
@pytest.mark.parametrize("hint", [timedelta, timedelta | int | None])
def test_a_models_long_durations_are_read_without_a_model(codec, hint):
    """Pydantic writes years, and msgspec reads none."""
    sent = [timedelta(365), timedelta(400, 5, 7), -timedelta(730, 1), timedelta(364)]
    payload = codec.encode(pydantic.RootModel[list[timedelta]](sent))
    assert codec.decode(*payload, list[hint]) == sent


def test_a_converted_payload_keeps_the_digits_of_its_decimals():
    """The conversion does not go through floats."""
    read = JsonCodec().decode(b'{"data":[1],"price":0.12345678901234567890}', "", File)
    assert str(read.price) == "0.12345678901234567890"


@each_codec
def test_both_codecs_give_a_hint_the_same_keys_and_times(codec):
    """What no form of the value satisfies is still refused."""
    wanted = tuple[dict[int, str], dict[str, int]]
    read = codec.decode(*codec.encode([{"1": AT}, {2: 3}]), wanted)
    assert read == ({1: "2030-01-02T00:00:00Z"}, {"2": 3})
    with pytest.raises(PayloadError, match="data"):
        codec.decode(*codec.encode({"data": [256]}), File)


@each_codec
def test_a_strict_model_reads_both_codecs(codec):
    """Strict validation takes text for a time only from JSON."""

    class Event(pydantic.BaseModel, strict=True):
        at: datetime
        price: Decimal

    event = Event(at=AT, price=Decimal("1.50"))
    assert codec.decode(*codec.encode(event), Event) == event


@pytest.mark.parametrize(
    "encoded",
    [(b"", ""), *(c.encode(none) for c in (JsonCodec(), MsgpackCodec()) for none in (None, {}))],
)
def test_every_form_of_no_arguments_is_read(encoded):
    """Nothing, null and {}; a type with a required field refuses them."""

    def ping(count: int = 1) -> None: ...

    assert Arguments(ping, "ping").decode(*encoded, JsonCodec()) == {}
    assert JsonCodec().decode(*encoded, Ping) == Ping()
    assert JsonCodec().decode(*encoded, None) is None
    with pytest.raises(PayloadError):
        JsonCodec().decode(*encoded, File)


@pytest.mark.parametrize(
    ("value", "shown"), [(53, "53"), ({"id": 1790123456789012480}, '{"id": 1790123456789012480}')]
)
def test_the_command_shows_the_value_in_messagepack(value: Any, shown: str):
    """Even if its bytes are also valid JSON."""
    payload, content_type = MsgpackCodec().encode(value)
    assert dumped(payload, content_type) == shown
    assert f'"payload": {shown},' in dumped(TaskSpec("a", payload, content_type=content_type))


class Upload(pydantic.BaseModel):
    """Has bytes as text in JSON, which is pydantic's default."""

    parts: list[bytes | None]


class Decoding(pydantic.BaseModel, val_json_bytes="base64"):
    """Reads base64 by its configuration."""

    parts: list[bytes]


class Encoded(pydantic.BaseModel):
    """Reads and writes base64 by the type of its field."""

    parts: list[pydantic.Base64Bytes]


def test_base64_is_not_taken_for_the_text_of_a_model() -> None:
    """Go says that it wrote base64. Without that, the text is what such a model stored."""
    payload, from_go = b'{"parts":["AP8="]}', "application/json;bytes=base64"
    with pytest.raises(PayloadError, match=r"Upload\.parts would take for text"):
        JsonCodec(strict=True).decode(payload, from_go, Upload)

    def save(upload: Upload) -> None:
        pass

    with pytest.raises(PayloadError, match=r"Upload\.parts would take for text"):
        Arguments(save, "save").decode(b'{"upload":%b}' % payload, from_go, JsonCodec(strict=True))
    assert JsonCodec().decode(payload, "application/json", Upload).parts == [b"AP8="]
    for model in (Decoding, Encoded):
        assert JsonCodec().decode(payload, from_go, model).parts == [b"\0\xff"]


def test_a_model_that_writes_bytes_as_text_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    """Once for each class."""

    class Note(pydantic.BaseModel):
        body: bytes

    for value in (Note(body=b"abcd"), Note(body=b""), Encoded(parts=[b"AP8="])):
        JsonCodec().encode(value)
    assert [message.split()[0] for message in caplog.messages] == ["Note.body"]


def test_a_model_reads_text_beside_base64() -> None:
    """The mark is for the whole payload, so only base64 that reaches a plain field is refused."""
    payload, marked = (
        b'{"parts":["some text",null],"other":"AP8="}',
        "application/json;bytes=base64",
    )
    assert JsonCodec().decode(payload, marked, Upload).parts == [b"some text", None]


@dataclasses.dataclass
class Parts:
    """Is written with base64."""

    parts: tuple[bytes, ...] = ()


def test_declared_bytes_are_marked_as_base64() -> None:
    """A model in the same payload writes text, and reads it again."""

    def save(data: bytes, count: int = 1) -> None:
        pass

    def both(data: bytes, upload: Upload) -> None:
        pass

    with pytest.raises(PayloadError, match="would take for text"):
        JsonCodec(strict=True).decode(*JsonCodec().encode(Parts((b"abc",))), Upload)
    codec = TransformingCodec(JsonCodec(), [ZlibTransform()])
    saved = Arguments(save, "save").encode({"data": bytes(2000)}, codec, check=True)
    assert saved[1] == "application/json;bytes=base64;omitted=count;transform=zlib"
    assert Arguments(save, "save").decode(*saved, codec) == {"data": bytes(2000)}
    values = {"data": b"a", "upload": Upload(parts=[b"abcd"])}
    arguments = Arguments(both, "both")
    assert arguments.decode(*arguments.encode(values, codec, check=False), codec) == values


@pytest.mark.parametrize(
    ("default", "is_named"),
    [
        (Decimal(0), False),
        (timedelta(), False),
        (enum.Enum("Level", {"LOW": 0})(0), False),
        (Parts(), False),
        (object(), False),
        (Decimal(1), True),
        (Parts((b"a",)), True),
    ],
)
def test_only_a_default_other_than_zero_is_named(default: Any, is_named: bool) -> None:
    """Go reads the others correctly as zero."""

    def run(size: Any = default) -> None:
        pass

    _, content_type = Arguments(run, "run").encode({}, JsonCodec(), check=False)
    assert ("omitted=size" in content_type) == is_named


@dataclasses.dataclass
class Envelope:
    """Declares no bytes."""

    content: object


@pytest.mark.parametrize(
    ("value", "is_marked"),
    [
        ({"parts": [b"abc"]}, True),
        ([1, ({"a": Envelope(bytearray(b"abc"))},)], True),
        (Encoded(parts=[b"AP8="]), True),
        ({"data": b"abc", "upload": Upload(parts=[None])}, True),
        ({"data": b"abc", "upload": Upload(parts=[b"some text"])}, True),
        ({"upload": Upload(parts=[b"some text"])}, False),
        ({"rows": [{"data": None}] * 500 + [{"data": b"abc"}]}, True),
        ([Envelope(0xC4)] * 500 + [OrderedDict(a=Envelope({b"abc"}))], True),
        ([Envelope(0xC4)] * 500 + [OrderedDict(a=Decimal(1))], False),
        ({"rows": [{"data": b"abc"}] * 500}, True),
        ({"rows": [{"data": None}] * 500 + [{"data": b"ab"}]}, True),
        ({"rows": [{"data": "YWI="}] * 500}, False),
        ({"parts": ["abcd", b""]}, False),
    ],
)
def test_bytes_that_no_type_declares_are_marked(value: object, is_marked: bool) -> None:
    """Wherever they are. 0xC4 is also MessagePack's marker of binary."""
    assert JsonCodec().encode(value)[1] == "application/json" + ";bytes=base64" * is_marked


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_a_private_attrs_argument_is_not_lost_in_silence(codec, caplog) -> None:
    """It is not written. A field outside `__init__` is the object's own state."""
    attrs = pytest.importorskip("attrs")

    @attrs.define
    class Account:
        _limit: int = 0
        _cache: int = attrs.field(default=0, init=False)

    @attrs.define
    class Bank:
        accounts: list[Account]

    bank, strict = Bank([Account(5)]), codec(strict=True)
    _warn_of_misreading.cache_clear()
    assert codec().decode(*strict.encode(bank), Bank) == Bank([Account(0)])
    assert "Account._limit" in caplog.text
    with pytest.raises(PayloadError, match="_limit is not sent"):
        strict.decode(*strict.encode(bank), Bank)
    assert strict.decode(*strict.encode({"accounts": [{"_limit": 5}]}), Bank) == bank


def test_private_fields_of_an_attrs_class_are_not_searched() -> None:
    """The encoder leaves them out, so they may refer back to their owner."""

    class Node:
        __attrs_attrs__ = (SimpleNamespace(name="data"), SimpleNamespace(name="_hidden"))

        def __init__(self, data: Any, hidden: Any = None) -> None:
            self.data, self._hidden = data, hidden

    for data, mark in ((0xC4, ""), (b"abc", ";bytes=base64")):
        assert JsonCodec().encode(Node(data, b"abc"))[1] == "application/json" + mark
    node = Node(0xC4)
    node._hidden = node
    assert JsonCodec().encode(node) == (b'{"data":196}', "application/json")


@each_codec
def test_text_that_looks_like_base64_is_marked(codec) -> None:
    """The model reads it, and the next value has no mark."""
    upload = Upload(parts=[b"abcd"])
    payload, content_type = codec.encode([upload])
    assert content_type.endswith(";text=parts")
    assert b"abcd" in payload
    assert codec.decode(payload, content_type, list[Upload]) == [upload]
    for other in ({"parts": ["abcd"]}, Encoded(parts=[b"AP8="]), Upload(parts=[b"some text"])):
        assert "text=" not in codec.encode(other)[1]
    assert codec.encode(pydantic.RootModel[bytes](b"abcd"))[1].endswith(";text=*")


@each_codec
def test_a_models_text_is_not_taken_for_base64(codec) -> None:
    """The reader would get three other bytes."""

    def save(parts: list[bytearray]) -> None:
        pass

    sent = codec.encode(Upload(parts=[b"abcd"]))
    for wanted in (Parts, Encoded, dict[str, list[bytes]]):
        with pytest.raises(PayloadError, match="wrote bytes as text"):
            codec.decode(*sent, wanted)
    with pytest.raises(PayloadError, match="wrote bytes as text"):
        Arguments(save, "save").decode(*sent, codec)
    assert codec.decode(*sent, dict[str, list[str]]) == {"parts": ["abcd"]}


@each_codec
def test_text_and_base64_in_one_model_are_told_apart(codec) -> None:
    """Each field is refused only by a reader that would change it."""

    class Mixed(Encoded):
        note: bytes
        url: pydantic.Base64UrlBytes = b"\xff\xfe"

    @dataclasses.dataclass
    class Noted(Parts):
        note: str = ""

    mixed = Mixed(parts=[b"AP8="], note=b"abcd")
    sent = codec.encode(mixed)
    assert sent[1].endswith(";bytes=base64url;strings=0+2+1;text=note")
    assert codec.decode(*sent, Mixed) == mixed
    assert codec.decode(*sent, Noted) == Noted((b"\0\xff",), "abcd")
    with pytest.raises(PayloadError, match="would take for text"):
        codec.decode(*sent, Upload)


def test_bytes_in_a_dict_are_not_taken_for_text() -> None:
    """The model would get `b"YWJj"`."""
    with pytest.raises(PayloadError, match="would take for text"):
        JsonCodec(strict=True).decode(*JsonCodec().encode({"parts": [b"abc"]}), Upload)


def test_binary_is_not_taken_for_base64() -> None:
    """`Base64Bytes` would decode `b"abcd"` into three other bytes."""

    class Both(Encoded):
        note: bytes = b""
        rest: Any = None
        maybe: pydantic.Base64UrlBytes | None = None

    codec = MsgpackCodec(strict=True)
    for value in ({"parts": [b"abcd"]}, Encoded(parts=[b"YWJjZA=="])):
        assert codec.decode(*codec.encode(value), Encoded).parts == [b"abcd"]
    for raw in (b"abcd", b"\xfb\xff", b"a", b""):
        sent = {"parts": [raw] * 12, "note": raw, "rest": [raw], "maybe": raw}
        assert vars(codec.decode(*codec.encode(sent), Both)) == sent


def test_a_validator_that_raises_for_a_probe_hides_nothing() -> None:
    """Other fields keep their binary, and its error for the real value reaches the caller."""

    class Packed(Encoded):
        body: Annotated[bytes, pydantic.AfterValidator(lambda raw: {b"known": raw}[raw])]

    codec, sent = MsgpackCodec(), {"parts": [b"abcd"], "body": b"known"}
    assert vars(codec.decode(*codec.encode(sent), Packed)) == sent
    with pytest.raises(KeyError, match="other"):
        codec.decode(*codec.encode(sent | {"body": b"other"}), Packed)


@pytest.mark.parametrize("part", [b"\xff\x00", b"same", b"ab-cd"])
def test_binary_that_no_probe_can_protect_is_refused_if_strict(part: bytes) -> None:
    """Also if it decodes to nothing, or another field keeps the same binary."""

    class Signed(Encoded):
        body: Annotated[bytes, pydantic.AfterValidator(lambda raw, it: it.data["parts"] and raw)]

    codec = MsgpackCodec(strict=True)
    with pytest.raises(PayloadError, match="decodes as base64"):
        codec.decode(*codec.encode({"parts": [part], "body": b"same"}), Signed)


def test_binary_that_a_union_takes_for_base64_is_refused_if_strict() -> None:
    """The sender may have meant either member."""

    class Either(pydantic.BaseModel):
        data: pydantic.Base64Bytes | bytes

    sent = MsgpackCodec().encode({"data": b"abcd"})
    assert MsgpackCodec().decode(*sent, Either).data == b"i\xb7\x1d"
    with pytest.raises(PayloadError, match="decodes as base64"):
        MsgpackCodec(strict=True).decode(*sent, Either)


def test_base64_that_a_program_handles_itself_is_read_with_one_warning(caplog) -> None:
    """Each reader gets what 0.5.1 gave it."""

    class Letters(pydantic.BaseModel):
        data: bytes

    class Both(Letters):
        other: pydantic.Base64Bytes = b""

    def store(data: bytes) -> None:
        pass

    by_hand = JsonCodec().encode(Letters(data=b"AP8="))
    arguments, packed = Arguments(store, "store"), MsgpackCodec().encode({"data": b"abcd"})
    caplog.clear()
    for _ in range(2):
        assert arguments.decode(*by_hand, App().codec) == {"data": b"\0\xff"}
        assert JsonCodec().decode(*JsonCodec().encode(File(b"\0\xff")), Letters).data == b"AP8="
        assert JsonCodec().decode(*packed, Both).data == b"abcd"
    assert len(caplog.messages) == 2
    assert all("may be misread" in message for message in caplog.messages)
    with pytest.raises(PayloadError, match="wrote bytes as text in 'data'"):
        arguments.decode(*by_hand, App(strict_payloads=True, transforms=[ZlibTransform()]).codec)


@each_codec
def test_text_is_read_as_a_string(codec) -> None:
    """As the HTTP API and webhooks store it."""
    for wanted in (str, Any, str | None):
        assert codec.decode('"é\n'.encode(), "Text/HTML; charset=UTF-8", wanted) == '"é\n'
    assert codec.decode(b"", "text/plain", str) == ""
    assert codec.decode(b"abcd", "text/plain", bytes | None) == b"abcd"
    for refused in (
        (b"abcd", "text/plain", bytearray),
        (b"1", "text/plain", int),
        (b"\xff", "text/plain", str),
        (b"a\0", "text/plain;charset=utf-16le", str),
    ):
        with pytest.raises(PayloadError):
            codec.decode(*refused)


def test_a_parameter_that_no_payload_can_fill_is_warned_of(caplog) -> None:
    """Both members travel as strings. One with a default may never be sent."""

    def remind(due: datetime | str, at: datetime, until: datetime | str = "") -> None:
        pass

    Arguments(remind, "remind").warn_if_unreadable(JsonCodec())
    (message,) = caplog.messages
    assert message.startswith("task 'remind': change the hint of argument 'due'")


def test_an_argument_that_would_lose_its_type_is_warned_of(caplog) -> None:
    """Once, and only without a hint."""

    def pay(price, at: datetime, note) -> None:
        pass

    arguments = Arguments(pay, "pay")
    for _ in range(2):
        arguments.encode({"price": Decimal(1), "at": AT, "note": "a"}, JsonCodec(), check=False)
    assert caplog.messages == [
        "task 'pay': argument 'price' has no type hint, so its Decimal arrives as a string"
    ]


@each_codec
@pytest.mark.parametrize("raw", [b"\0\xff", b"abcd", b""])
def test_a_model_reads_the_bytes_of_rust_and_typescript(codec, raw: bytes) -> None:
    """Only in its fields for bytes."""

    class Both(Encoded):
        note: bytes
        rest: Any

    class Timed(Encoded, strict=True):
        at: datetime

    for form in (list(raw), {"type": "Buffer", "data": list(raw)}):
        sent = codec.encode({"parts": [form], "note": form, "rest": form, "at": AT})
        for model in (Upload, Decoding, Encoded, Timed):
            assert codec.decode(*sent, model).parts == [raw]
        assert vars(codec.decode(*sent, Both)) == {"parts": [raw], "note": raw, "rest": form}
    with pytest.raises(PayloadError, match="parts"):
        codec.decode(*codec.encode({"parts": [[256]]}), Upload)


@each_codec
@pytest.mark.parametrize("raw", [b"\xfb\xff\xfe", b"\xfb\xff"])
def test_url_safe_base64_is_marked_and_read(codec, raw: bytes) -> None:
    """`Base64Bytes` would skip its letters. The tag and the name look like such base64 too."""

    class Sent(Decoding, ser_json_bytes="base64"):
        tag: str = "new_file"
        name: str = "-__-"

    class New(Encoded):
        tag: Literal["new_file"]
        name: str

    class Old(pydantic.BaseModel):
        tag: Literal["old"]

    sent = codec.encode(Sent(parts=[raw]))
    assert ";bytes=base64url;" in sent[1]
    for wanted in (Sent, Encoded, Parts):
        assert list(codec.decode(*sent, wanted).parts) == [raw]
    read = codec.decode(*sent, Annotated[New | Old, pydantic.Field(discriminator="tag")])
    assert (read.parts, read.name) == ([raw], "-__-")
    with pytest.raises(PayloadError, match="would take for text"):
        codec.decode(*sent, Upload)


def test_details_never_have_bytes_as_text() -> None:
    """They have no content type that could say so."""

    def read(details: Any, wanted: Any) -> Any:
        failure, _ = make_failure("code", details)
        assert failure
        return failure.details_as(wanted)

    for wanted in (Upload, Encoded, Parts):
        assert list(read(Upload(parts=[b"abcd"]), wanted).parts) == [b"abcd"]
    assert read(b"abcd", bytes) == b"abcd"
    with pytest.raises(PayloadError, match="would take for text"):
        read(Parts((b"abcd",)), Upload)


def test_text_beside_bytes_is_not_url_safe_base64() -> None:
    """A slug or a UUID has only letters of that alphabet."""
    codec = JsonCodec(strict=True)
    sent = codec.encode({"parts": ["new-file"], "other": b"\0"})
    assert codec.decode(*sent, Upload).parts == [b"new-file"]
    with pytest.raises(PayloadError):
        codec.decode(*sent, Parts)


def test_dashes_beside_empty_bytes_are_no_misreading() -> None:
    """`Base64Bytes` would decode them to nothing, but they are in another field."""
    codec = JsonCodec(strict=True)
    assert codec.decode(*codec.encode({"parts": [b""], "rule": "----"}), Encoded).parts == [b""]


def test_details_keep_what_a_serializer_makes_of_bytes() -> None:
    """It may hide them. Only the alphabet of base64 is changed."""

    class Sent(pydantic.BaseModel):
        keys: list[Annotated[bytes, pydantic.PlainSerializer(lambda _: "hidden")]]
        data: pydantic.Base64UrlBytes

    failure, _ = make_failure("code", Sent(keys=[b"secret"], data=b"-_8="))
    assert failure
    assert failure.details == {"keys": ["hidden"], "data": "+/8="}


@pytest.mark.parametrize(
    "key", [enum.IntEnum("Gear", "A B C"), enum.IntFlag("Lamps", "A B"), Literal[2, 3]]
)
def test_digits_are_a_key_of_an_integer_enum(key):
    """Generated types have strings as keys, also in MessagePack."""
    codec = MsgpackCodec()
    assert codec.decode(*codec.encode({"3": 1}), dict[key, int]) == {3: 1}


class Page(NamedTuple):
    """A record that travels as an array."""

    data: bytes
    number: int = 1


class Scan(msgspec.Struct, array_like=True, tag=True):
    """One whose array begins with a tag."""

    data: bytes


class Counts(msgspec.Struct, array_like=True, tag=True):
    """One that must keep its list."""

    data: list[int]


@each_codec
@pytest.mark.parametrize("form", ["AP8=", [0, 255], {"type": "Buffer", "data": [0, 255]}])
def test_bytes_are_read_in_records_that_are_arrays(codec, form):
    """Their fields have positions instead of names, and the last may be left out."""
    assert codec.decode(*codec.encode([form]), Page) == Page(b"\0\xff")
    assert codec.decode(*codec.encode([form, 2]), Page | int) == Page(b"\0\xff", 2)
    rows = codec.encode([["Scan", form], ["Counts", [1]]])
    assert codec.decode(*rows, list[Scan | Counts]) == [Scan(b"\0\xff"), Counts([1])]
    with pytest.raises(PayloadError):
        codec.decode(*codec.encode([form, 2, 3]), Page)


@dataclasses.dataclass
class Review:
    """A payload whose reader sets its fields anew."""

    notes: list[str] = dataclasses.field(init=False)
    due: datetime = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        """Runs after decoding too."""
        self.notes, self.due = [], AT


@dataclasses.dataclass
class Draft:
    """A payload whose field only pydantic ignores."""

    notes: list[str] = dataclasses.field(init=False, default_factory=list)


class Folder(pydantic.BaseModel):
    """A model around a dataclass."""

    draft: Draft = pydantic.Field(alias="Draft")


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_a_field_outside_init_is_not_reset_in_silence(codec, caplog) -> None:
    """One that the reader derives again, or keeps, has lost nothing."""
    strict, review, draft = codec(strict=True), Review(), Draft()
    for part, value, wanted in (
        (review, {"a": [review]}, dict[str, list[Review]]),
        (draft, Folder(Draft=draft), Folder),
    ):
        _warn_of_misreading.cache_clear()
        assert strict.decode(*strict.encode(value), wanted) == value
        part.notes.append("no cap on liability")
        codec().decode(*strict.encode(value), wanted)
        assert f"{type(part).__name__}.notes" in caplog.text
        with pytest.raises(PayloadError, match="init=False"):
            strict.decode(*strict.encode(value), wanted)
    assert strict.decode(*strict.encode(draft), Draft) == draft
    assert strict.decode(*strict.encode({"Draft": {}}), Folder) == Folder(Draft=Draft())


@dataclasses.dataclass
class Shelf:
    """A payload that derives a model, which its hint would read as a dict."""

    index: dict = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        """Runs after decoding too."""
        self.index = {"first": Folder(Draft=Draft())}


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_a_derived_model_in_an_untyped_field_is_not_reset(codec) -> None:
    """It differs from what was sent only in its form."""
    strict = codec(strict=True)
    assert strict.decode(*strict.encode(Shelf()), Shelf) == Shelf()


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_an_optional_buffer_is_read_from_bytes(kind):
    """Like the bare type."""
    got = JsonCodec().decode(*JsonCodec().encode(bytearray(b"x")), kind | None)
    assert (type(got), bytes(got)) == (kind, b"x")
