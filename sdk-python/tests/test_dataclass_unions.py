"""Unions of dataclasses and models read the forms that other languages write."""

from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import Base64Bytes, BaseModel, Field, create_model

from cronoq import JsonCodec, MsgpackCodec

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
