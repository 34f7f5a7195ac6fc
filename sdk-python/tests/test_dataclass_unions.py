"""Unions of dataclasses and models read the forms that other languages write."""

from dataclasses import dataclass
from typing import Any, Literal

import pytest
from pydantic import Base64Bytes, BaseModel, Field, RootModel, create_model

from cronoq import JsonCodec, MsgpackCodec, PayloadError

pytestmark = pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])


@dataclass
class _Note:
    text: str


@dataclass
class _Photo:
    text: str
    data: bytes


@dataclass
class _Levels:
    text: str
    data: list[int]


@dataclass
class _Report:
    signature: bytes
    items: list[_Note | _Photo]


@pytest.mark.parametrize("data", [[255, 1], {"type": "Buffer", "data": [255, 1]}, "/wE="])
@pytest.mark.parametrize("extra", [{}, {"newer": 1}])
def test_foreign_bytes_keep_their_member(codec: Any, data: Any, extra: dict[str, int]) -> None:
    """Bytes in or beside a union are converted, and not dropped for a member without them."""
    sent = {"signature": data, "items": [{"text": "a", "data": data, **extra}, {"text": "b"}]}
    expected = _Report(b"\xff\x01", [_Photo("a", b"\xff\x01"), _Note("b")])
    assert codec.decode(*codec.encode(sent), _Report) == expected


def test_a_member_that_fits_goes_before_a_conversion(codec: Any) -> None:
    """A list of numbers stays one if a member wants that."""
    sent = _Levels("a", [1, 2])
    assert codec.decode(*codec.encode(sent), _Photo | _Levels) == sent


@pytest.mark.parametrize("hint", [bytes, Base64Bytes])
def test_listed_bytes_keep_their_model(codec: Any, hint: Any) -> None:
    """A union of models does not drop a list of bytes for a member without the field."""

    class Note(BaseModel):
        text: str

    photo: Any = create_model("Photo", __base__=Note, data=(hint, ...))
    item: Any = Note | photo
    report = create_model("Report", item=(item, Field(alias="Item")))
    sent = {"Item": {"text": "a", "data": [255, 1]}}
    assert codec.decode(*codec.encode(sent), report).item.data == b"\xff\x01"


@pytest.mark.parametrize("data", [[255, 254], "__4="])
@pytest.mark.parametrize("text", ["a", "123e4567-e89b-12d3-a456-426614174000"])
def test_bytes_keep_their_model_below_a_root(codec: Any, data: Any, text: str) -> None:
    """Also as URL-safe base64, or beside a text that looks like it."""
    note: Any = create_model("Note", text=(str, ...))
    photo: Any = create_model("Photo", __base__=note, data=(Base64Bytes, ...))
    read = codec.decode(*codec.encode({"text": text, "data": data}), RootModel[note | photo])
    assert (read.root.text, read.root.data) == (text, b"\xff\xfe")


def test_url_safe_bytes_keep_their_member(codec: Any) -> None:
    """The content type's mark also applies inside a union."""
    payload, content_type = codec.encode([{"text": "a", "data": "__4="}])
    read = codec.decode(payload, f"{content_type};bytes=base64url", list[_Note | _Photo])
    assert read == [_Photo("a", b"\xff\xfe")]


def test_a_dict_that_fits_goes_before_a_conversion(codec: Any) -> None:
    """It drops nothing, so there is no reason to take its list for bytes."""
    sent = {"text": "a", "data": [1, 2]}
    assert codec.decode(*codec.encode(sent), _Note | _Photo | dict[str, Any]) == sent


@dataclass
class _Signed:
    tag: Literal["signed"]
    inner: "_Signed | _Sealed | _Note | _Photo"


@dataclass
class _Sealed:
    tag: Literal["sealed"]
    inner: "_Signed | _Sealed | _Note | _Photo"


def test_a_deep_invalid_value_is_refused(codec: Any) -> None:
    """This would not end if each level doubled the work."""
    sent: Any = 1
    for _ in range(40):
        sent = {"tag": "sealed", "inner": sent}
    with pytest.raises(PayloadError, match="matches no member"):
        codec.decode(*codec.encode(sent), _Signed | _Sealed)
