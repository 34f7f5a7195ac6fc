"""Types with pydantic models that do not read back what they write."""

from typing import Any

import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.schemas import schema_of


class Photo(pydantic.BaseModel):
    """Has no bytes of its own."""

    title: str = ""


class Book(pydantic.BaseModel, serialize_by_alias=True):
    """Writes a key that it does not read."""

    page_count: int = pydantic.Field(24, serialization_alias="pageCount")


@pytest.mark.parametrize("hint", [tuple[Photo, bytes], list[Photo | bytes]])
def test_bytes_beside_a_model_are_not_misread_silently(hint: Any) -> None:
    """Pydantic reads the whole type, and so takes the letters of base64 for the bytes."""
    codec = JsonCodec(strict=True)
    sent = codec.encode((Photo(), b"\xff\xd8"))
    with pytest.raises(PayloadError, match="Base64Bytes"):
        codec.decode(*sent, hint)
    assert codec.decode(*sent, tuple[Photo, pydantic.Base64Bytes])[1] == b"\xff\xd8"


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_an_unread_alias_is_not_dropped_silently(codec: Any) -> None:
    """The default replaces the value, unless the payload also has a key that the model reads."""
    sent = codec().encode([Book(page_count=80)])
    assert codec().decode(*sent, list[Book]) == [Book()]
    with pytest.raises(PayloadError, match="pageCount"):
        codec(strict=True).decode(*sent, list[Book])
    for plain in ({}, {"page_count": 80, "pageCount": 80}):
        assert codec(strict=True).decode(*codec().encode(plain), Book) == Book(**plain)


def test_a_result_is_declared_under_its_written_keys() -> None:
    """Generated callers would otherwise drop the field."""
    for is_result, key in ((True, "pageCount"), (False, "page_count")):
        schema = schema_of(Book, is_result=is_result)
        assert schema is not None
        assert list(schema["properties"]) == [key]
