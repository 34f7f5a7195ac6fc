"""Schemas of results that pydantic describes, but writes only in part."""

from dataclasses import dataclass, field

from pydantic import BaseModel

from cronoq._codec.schemas import schema_of


class Meta(BaseModel):
    """Pydantic writes it."""

    etag: bytes


@dataclass
class File:
    """Msgspec writes it."""

    data: bytes
    meta: Meta
    size: int = field(init=False)


def test_a_dataclass_around_a_model_is_described_as_it_is_written():
    """Generated types would drop `size`, and read `data` as its base64 letters."""
    schema = schema_of(list[File], is_result=True)
    file, meta = (schema["$defs"][name]["properties"] for name in ("File", "Meta"))
    assert "size" in file
    assert file["data"]["contentEncoding"] == "base64"
    assert "contentEncoding" not in meta["etag"]


def test_a_dataclass_in_and_beside_a_model_has_two_forms():
    """One definition would corrupt the bytes of the other use."""

    class Folder(BaseModel):
        file: File

    schema = schema_of(tuple[File, Folder], is_result=True)
    assert schema["prefixItems"][0]["properties"]["data"]["contentEncoding"] == "base64"
    assert "contentEncoding" not in schema["$defs"]["File"]["properties"]["data"]
    repeated = schema_of(tuple[File, File, Folder], is_result=True)
    assert repeated["prefixItems"] == [{}, {}, {"$ref": "#/$defs/Folder"}]


def test_a_bare_model_is_any_value():
    """Generated types would drop all fields of the subclass."""
    assert schema_of(BaseModel, is_result=True) is None
