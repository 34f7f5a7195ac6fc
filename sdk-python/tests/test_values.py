"""A value arrives equal, or is refused when it is encoded."""

import collections
import dataclasses
import json
import math
import sys
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, SecretStr

from cronoq import JsonCodec, MsgpackCodec, PayloadError

TABLE = Path(__file__).parents[2] / "conformance" / "vectors" / "values.json"
VECTORS = json.loads(TABLE.read_bytes())["vectors"]
CODECS = {"json": JsonCodec(), "msgpack": MsgpackCodec()}
SCALARS = {
    "bool": json.loads,
    "int": int,
    "float": float,
    "string": str,
    "bytes": bytes.fromhex,
    "time": datetime.fromisoformat,
}
each_codec = pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)


def native(value):
    """Builds the Python value that the table describes."""
    if "text" in value:
        return SCALARS[value["type"]](value["text"])
    if value["type"] == "null":
        return None
    items = [native(item) for item in value["items"]]
    if value["type"] == "map":
        return dict(zip(map(native, value["keys"]), items, strict=True))
    return set(items) if value["type"] == "set" else items


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_the_table_of_all_languages_holds(vector, name):
    """In both directions."""
    codec, common = CODECS[name], vector[name]
    own = common | common.get("python", {})
    if own["wire"] is None:
        with pytest.raises(PayloadError):
            codec.encode(native(vector["value"]))
        return
    wire = str.encode if name == "json" else bytes.fromhex
    assert codec.encode(native(vector["value"]))[0] == wire(own["wire"])
    arrived = codec.decode(wire(common["wire"]), codec.content_type, Any)
    assert repr(arrived) == repr(native(own.get("arrives", vector["value"])))


class Line(BaseModel, extra="forbid"):
    """A model with each kind of alias."""

    unit_price: int = Field(0, alias="unitPrice")
    read: int = Field(0, validation_alias=AliasChoices("r", "R"))
    written: int = Field(0, serialization_alias="w")
    deep: int = Field(0, validation_alias=AliasPath("a", 0))

    @pydantic.computed_field
    def double(self) -> int:
        """A key that validation would forbid."""
        return 2 * self.unit_price


@dataclasses.dataclass
class Box:
    """A dataclass between two models."""

    line: Line


class Order(BaseModel):
    """A model whose defaults would hide a lost value."""

    lines: dict[int, list[Box]] = {}
    anything: Any = None
    ratio: float = 0.0
    passwords: list[SecretStr] = []


@each_codec
def test_models_keep_their_values_under_every_kind_of_alias(codec):
    """Nested ones too; other languages see the alias."""
    order = Order(lines={1: [Box(Line(unitPrice=1, R=2, written=3, a=[4]))]})
    assert codec.decode(*codec.encode(order), Order) == order
    assert codec.decode(*codec.encode(order), Any)["lines"]["1"][0]["line"]["unitPrice"] == 1


def test_queued_payloads_with_field_names_are_read():
    """Earlier versions wrote them so."""
    assert JsonCodec().decode(b'{"unit_price":5}', "", Line).unit_price == 5


def test_computed_fields_are_sent_where_they_do_no_harm():
    """Readers without the model may depend on them."""

    class Lenient(Line, extra="ignore"):
        pass

    assert json.loads(JsonCodec().encode(Lenient(unitPrice=2))[0])["double"] == 4


@each_codec
def test_a_secret_is_sent_only_by_a_serializer(codec):
    """Asterisks never arrive in its place."""

    class Login(BaseModel):
        password: SecretStr

        @pydantic.field_serializer("password")
        def reveal(self, value):
            return value.get_secret_value()

    with pytest.raises(PayloadError, match="passwords is a secret"):
        codec.encode(Order(passwords=["x"]))
    assert codec.decode(*codec.encode(Login(password="x")), Login) == Login(password="x")


@pytest.mark.parametrize("field", ["anything", "ratio"])
def test_infinity_in_a_model_is_refused_by_name_or_kept(field):
    """JSON refuses it, MessagePack keeps it."""
    order = Order(**{field: math.inf})
    with pytest.raises(PayloadError, match=f"{field}.* is inf"):
        JsonCodec().encode(order)
    assert MsgpackCodec().decode(*MsgpackCodec().encode(order), Order) == order


@pytest.mark.parametrize("value", [2**70, 0xCB7FF0])
def test_the_search_for_nan_refuses_nothing_else(value):
    """These values take its slow path."""
    assert json.loads(JsonCodec().encode([None, value, msgspec.Raw(b"1")])[0]) == [None, value, 1]


@each_codec
def test_numpy_values_arrive_as_plain_ones(codec):
    """Scalars, arrays and keys."""
    value = [np.mean([1, 2]), np.int64(3), np.True_, np.eye(2), {np.str_("a"): np.float32(0.5)}]
    assert codec.decode(*codec.encode(value), Any) == [1.5, 3, True, [[1, 0], [0, 1]], {"a": 0.5}]


@pytest.mark.parametrize(
    ("name", "value"),
    [("msgpack", 2**64), ("json", np.array([np.nan])), ("json", np.datetime64(1, "ns"))],
)
def test_what_would_change_is_refused(name, value):
    """Always with a PayloadError."""
    with pytest.raises(PayloadError):
        CODECS[name].encode(value)


def test_a_secret_beneath_an_unrelated_serializer_is_a_loss():
    """Asterisks that are plain text are none."""

    class Key(pydantic.BaseModel):
        pin: str | pydantic.SecretStr

    class Keys(pydantic.BaseModel):
        keys: Annotated[list[Key], pydantic.PlainSerializer(lambda keys: keys[::-1])]

    assert b"***" in JsonCodec(strict=True).encode(Keys(keys=[Key(pin="*" * 10)]))[0]
    with pytest.raises(PayloadError, match="keys holds a secret"):
        JsonCodec(strict=True).encode(Keys(keys=[Key(pin=pydantic.SecretStr("1"))]))


class Messages(collections.UserList, list):
    """Like Django's `ErrorList`."""


@dataclasses.dataclass(frozen=True)
class Review:
    """A record around such a list."""

    errors: Any


class Verdict(msgspec.Struct, frozen=True):
    """Another kind of record."""

    reviews: tuple[Review, ...]
    notes: list[str]


@each_codec
def test_a_list_that_keeps_its_items_in_an_attribute_arrives_whole(codec):
    """The built-in list that it also extends is empty."""
    value = Verdict((Review({"amount": Messages(["too high"])}),), [])
    sent = codec.decode(*codec.encode(value), Any)
    assert sent == {"reviews": [{"errors": {"amount": ["too high"]}}], "notes": []}
    assert type(value.reviews[0].errors["amount"]) is Messages


@pytest.mark.parametrize("is_argument", [False, True])
def test_a_web_form_that_hides_its_lists_is_refused_if_strict(is_argument, monkeypatch):
    """An empty field would arrive as `[""]`, which is true."""

    class MultiDict(dict):
        getlist = dict.__getitem__

    monkeypatch.setitem(sys.modules, "werkzeug.datastructures", collections)
    form = MultiDict(admin=[""])
    with pytest.raises(PayloadError, match="MultiDict is sent with a list for each key"):
        JsonCodec(strict=True).encode({"form": form} if is_argument else form)

    class Combined(MultiDict):
        def __len__(self):
            return 1

    with pytest.raises(PayloadError, match="would arrive empty"):
        JsonCodec().encode({"rest": [Combined()]} if is_argument else Combined())


@each_codec
def test_such_a_list_arrives_whole_from_a_model_and_spares_other_user_lists(codec):
    """A `UserList` that is a record is written as one."""

    class Form(BaseModel):
        errors: dict

    @dataclasses.dataclass
    class Bag(collections.UserList):
        data: list

    value = [Form(errors={"amount": Messages(["too high"])}), Bag([1]), []]
    sent = codec.decode(*codec.encode(value), Any)
    assert sent == [{"errors": {"amount": ["too high"]}}, {"data": [1]}, []]
