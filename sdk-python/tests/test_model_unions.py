"""A pydantic union reads the same member from both codecs."""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pydantic
import pytest
from pydantic_core import SchemaValidator
from typing_extensions import TypeAliasType

from cronoq import JsonCodec, Kind, MsgpackCodec, PayloadError
from cronoq._codec.hints import return_type

DAY, MIDNIGHT = date(2026, 3, 1), datetime(2026, 3, 1, tzinfo=UTC)


@dataclass
class Event:
    """A record inside a model."""

    at: datetime | date


class Stay(NamedTuple):
    """A record that travels as a list."""

    start: datetime | date


class Charge(pydantic.BaseModel):
    """A member whose text is a decimal."""

    kind: Literal["charge"] = "charge"
    values: list[float | Decimal]


class Voucher(pydantic.BaseModel):
    """A member with text under the same key."""

    kind: Literal["voucher"] = "voucher"
    values: list[str]


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (datetime | date, DAY),
        (date | datetime | None, MIDNIGHT),
        (list[datetime | date | Literal["never"]], [DAY, MIDNIGHT, "never"]),
        (Sequence[Event], [Event(DAY)]),
        (tuple[str, Event, Event | int], (str(DAY), Event(DAY), Event(DAY))),
        (dict[str, tuple[datetime | date, ...]], {str(DAY): (MIDNIGHT, DAY)}),
        (list[float | Decimal], [Decimal("0.10"), 0.5]),
        (list[Charge | Voucher], [Charge(values=[Decimal("0.10")]), Voucher(values=["007"])]),
    ],
)
def test_a_value_keeps_its_type(codec, hint, value):
    """Also under an alias."""
    model = pydantic.create_model("Model", field=(hint, pydantic.Field(alias="Field")))
    assert codec.decode(*codec.encode(model(Field=value)), model).field == value


def test_other_fields_get_their_values_as_they_were_sent():
    """Binary stays binary, and a validator still gets text."""

    class Model(pydantic.BaseModel):
        day: datetime | date
        data: bytes
        noon: Annotated[datetime | date, pydantic.BeforeValidator(lambda day: day + "T12:00Z")]

    codec = MsgpackCodec()
    for data in (b"\xff", [255]):
        read = codec.decode(*codec.encode({"day": DAY, "data": data, "noon": DAY}), Model)
        assert dict(read) == {"day": DAY, "data": b"\xff", "noon": MIDNIGHT.replace(hour=12)}


def test_another_member_keeps_its_text():
    """It reads the key as a further property, or through a path."""

    class Open(pydantic.BaseModel, extra="allow"):
        code: int

    class Nested(pydantic.BaseModel):
        code: int
        first: Any = pydantic.Field(validation_alias=pydantic.AliasPath("values", 0))

    codec = MsgpackCodec()
    encoded = codec.encode({"code": 1, "values": ["007"]})
    assert codec.decode(*encoded, Open | Charge).values == ["007"]
    assert codec.decode(*encoded, Nested | Charge).first == "007"


def test_a_deferred_model_keeps_a_date():
    """Its schema does not exist before the first read."""

    class Model(pydantic.BaseModel, defer_build=True):
        day: datetime | date

    codec = MsgpackCodec()
    assert codec.decode(*codec.encode({"day": DAY}), Model).day == DAY


@pytest.mark.parametrize(
    ("hint", "value"), [(Stay, Stay(DAY)), (OrderedDict[str, datetime | date], {"start": DAY})]
)
def test_other_containers_keep_a_date(hint, value):
    """Where pydantic has a schema for them; older versions call functions."""
    if pydantic.TypeAdapter(hint).core_schema["type"] not in ("named-tuple", "ordered-dict"):
        pytest.skip("this pydantic has no such schema")
    test_a_value_keeps_its_type(MsgpackCodec(), hint, value)


def test_a_member_that_cannot_read_an_object_has_no_say():
    """It misses a required field, or has another integer as its tag."""

    class Open(pydantic.BaseModel, extra="allow"):
        code: int

    class Old(pydantic.BaseModel):
        version: Literal[1] = 1
        day: str

    class New(pydantic.BaseModel):
        version: Literal[2] = 2
        day: datetime | date = pydantic.Field(validation_alias=pydantic.AliasChoices("day", "on"))

    codec = MsgpackCodec()
    for other in (Open, Old):
        for sent in ({"version": 2, "day": DAY}, {"on": DAY}):
            assert codec.decode(*codec.encode(sent), other | New).day == DAY


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[timedelta | time | None], [time(1, 2, 3), timedelta(hours=1), None]),
        (dict[timedelta | time, int], {time(1): 1, timedelta(hours=1): 2}),
        (dict[datetime | date, int], {DAY: 1, MIDNIGHT: 2}),
        (dict[date | datetime, int], {DAY: 1, MIDNIGHT: 2}),
        (dict[int | Decimal, int], {3: 1}),
    ],
)
def test_times_and_keys_keep_their_type(codec, strict, hint, value):
    """Also where pydantic's own JSON reader would take the first member."""
    if "_use_prebuilt" not in (SchemaValidator.__text_signature__ or ""):
        pytest.skip("this pydantic may ignore a changed schema")
    model = pydantic.create_model("Model", field=(hint, ...), __config__={"strict": strict})
    read = codec.decode(*codec.encode([model(field=value)]), list[model])[0].field
    assert read == value
    assert strict or list(map(type, read)) == list(map(type, value))


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
def test_the_options_of_a_field_apply(codec):
    """A path leads to a union, a declared order holds, and an omitted tag refuses nothing."""

    class Model(pydantic.BaseModel):
        last: datetime | date = pydantic.Field(validation_alias=pydantic.AliasPath("a", "b", -1))
        first: str = pydantic.Field(validation_alias=pydantic.AliasPath("a", "b", 0))
        ordered: datetime | date = pydantic.Field(union_mode="left_to_right")

    class Lenient(pydantic.BaseModel):
        version: pydantic.OnErrorOmit[Literal[1]] = 1
        at: str

    read = codec.decode(*codec.encode({"a": {"b": [DAY, DAY]}, "ordered": DAY}), Model)
    assert (read.last, read.first, type(read.ordered)) == (DAY, str(DAY), datetime)
    assert codec.decode(*codec.encode({"version": 2, "at": DAY}), Lenient | Event).at == str(DAY)


def test_a_model_with_a_union_of_times_keeps_its_config():
    """It hides input in errors, and applies to a named type that another model uses too."""
    names = TypeAliasType("names", list[str])

    class Inner(pydantic.BaseModel, str_to_upper=True):
        a: names
        b: names

    class Outer(pydantic.BaseModel, str_strip_whitespace=True, hide_input_in_errors=True):
        at: timedelta | time
        a: names
        inner: Inner
        next: "Outer | None" = None

    codec, sent = JsonCodec(), {"at": "P1D", "a": [" a"], "inner": {"a": [" a"], "b": []}}
    read = codec.decode(*codec.encode([sent | {"next": sent}]), list[Outer])[0].next
    assert (read.a, read.inner.a) == (["a"], [" A"])
    with pytest.raises(PayloadError) as refused:
        codec.decode(*codec.encode(sent | {"a": "secret"}), Outer)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
def test_a_decimal_does_not_become_a_boolean(codec):
    """Compared by `repr`, since `True` equals `Decimal(1)`. A word is still a boolean."""
    model = pydantic.RootModel[list[bool | Decimal]]
    values = [Decimal(1), Decimal(0), True, False]
    assert repr(codec.decode(*codec.encode([*values, "yes"]), model).root) == repr([*values, True])


class Mail(pydantic.BaseModel):
    """Fits the same values as `Text`."""

    to: bytes


class Text(pydantic.BaseModel):
    """Fits the same values as `Mail`."""

    to: bytes


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("to", ["ann", [255]])
def test_a_union_keeps_its_order(codec: JsonCodec, to: object) -> None:
    """The first member that fits wins, also after an equal union with another order was used."""
    for first, second in [(Mail, Text), (Text, Mail)]:
        assert type(codec.decode(*codec.encode({"to": to}), first | second)) is first
        assert type(codec.decode(*codec.encode([{"to": to}]), list[first | second])[0]) is first


def test_a_kind_keeps_the_order_of_its_union() -> None:
    """`typing` caches subscripts by equality."""
    for first, second in [(Mail, Text), (Text, Mail)]:
        call = Kind[None, first | second]("notify").call(None)
        assert call.returns.__args__ == (first, second)


def test_a_nested_function_keeps_the_order_of_its_union() -> None:
    """The functions share their code, by which return hints are cached."""
    for first, second in [(Mail, Text), (Text, Mail)]:

        def step() -> first | second: ...

        assert return_type(step).__args__ == (first, second)
