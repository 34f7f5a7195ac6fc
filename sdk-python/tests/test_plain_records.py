"""Typed dicts, named tuples and dataclasses, alone and around models."""

import dataclasses
import math
from typing import NamedTuple

import pydantic
import pytest
from typing_extensions import TypedDict

from cronoq import JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.schemas import schema_of


class Item(pydantic.BaseModel):
    """The model inside."""

    sku: str


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("base", [TypedDict, NamedTuple])
def test_a_model_inside_is_read(codec, base):
    """Before Python 3.12, pydantic requires the typed dict of typing_extensions."""

    class Line(base):
        item: Item
        label: bytes

    line = Line(item=Item(sku="x"), label=b"hello")
    assert codec.decode(*codec.encode(line), Line) == line


def test_an_inner_model_with_bytes_is_refused():
    """It could take another language's base64 for text."""

    class File(pydantic.BaseModel):
        body: bytes

    class Download(NamedTuple):
        file: File

    codec = JsonCodec()
    with pytest.raises(PayloadError, match="File can only be read"):
        codec.decode(*codec.encode(Download(File(body=b"a"))), Download)


def test_extra_items_are_not_dropped_in_silence():
    """Msgspec reads only the named keys."""

    class Tags(TypedDict, extra_items=str):
        name: str

    class Closed(TypedDict, closed=True):
        name: str

    codec = JsonCodec(strict=True)
    assert codec.decode(*codec.encode({"name": "a"}), Closed) == {"name": "a"}
    with pytest.raises(PayloadError, match="extra items of Tags"):
        codec.decode(*codec.encode({"name": "a", "env": "test"}), Tags)


def test_an_infinite_default_is_not_declared():
    """It would become null, and a generated caller would leave out an explicit None."""

    @dataclasses.dataclass
    class Plain:
        limit: float | None = math.inf
        bounds: tuple[float, float] = (0, math.inf)

    class Model(pydantic.BaseModel):
        plain: Plain = Plain()
        limit: float | None = math.inf
        bounds: tuple[float, float] = (0, math.inf)

    for hint in Plain, Model:
        assert "'default'" not in str(schema_of(hint))
