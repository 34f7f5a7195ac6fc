"""Subclasses of built-in types, enums, unions and defaults in payloads and options."""

import dataclasses
import enum
import re
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal, TypedDict

import numpy as np
import pydantic
import pytest

from cronoq import App, JsonCodec, MsgpackCodec, PayloadError, outbox_text
from cronoq.testing import run_handler

each_codec = pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
PLAIN = [
    "<b>",
    7,
    1.5,
    b"\0\xff",
    {"a": 1},
    [1],
    datetime(2030, 1, 2, 3, tzinfo=UTC),
    date(2030, 1, 2),
    timedelta(seconds=90),
    Decimal("1.50"),
]


def derived(value):
    """The same value in a subclass whose `__str__` returns itself, as Django's SafeString does."""
    cls = type("Derived", (type(value),), {"__str__": lambda self: self})
    if isinstance(value, date):
        return cls.fromisoformat(value.isoformat())
    return cls(seconds=value.seconds) if isinstance(value, timedelta) else cls(value)


@each_codec
@pytest.mark.parametrize("plain", PLAIN, ids=lambda value: type(value).__name__)
def test_a_subclass_is_encoded_as_its_base_and_decoded_by_its_hint(codec, plain):
    """Alone and inside other values."""
    value = derived(plain)
    assert codec.encode({"v": [value, None]}) == codec.encode({"v": [plain, None]})
    decoded = codec.decode(*codec.encode(value), type(value))
    assert (decoded, type(decoded)) == (plain, type(value))


def test_subclasses_as_keys_and_the_refusal_of_nan():
    """A float's subclass is checked like a float."""
    assert JsonCodec().encode({derived(1): 0, derived("a"): 0})[0] == b'{"1":0,"a":0}'
    with pytest.raises(PayloadError, match="nan"):
        JsonCodec().encode([derived(float("nan"))])


@each_codec
def test_a_float_and_its_text_are_the_same_key(codec):
    """Generated callers have strings for the keys of a handler's `dict[float, …]`."""
    floats, texts = {0.8: 1, 1.0: 2}, {"0.8": 1, "1.0": 2}
    assert codec.decode(*codec.encode(texts), dict[float, int]) == floats
    assert codec.decode(*codec.encode(floats), dict[str, int]) == texts
    with pytest.raises(PayloadError):
        codec.decode(*codec.encode({"high": 1}), dict[float, int])


async def test_a_task_function_takes_and_returns_a_subclass_of_str():
    """As a rendered template is."""

    @App().task
    def render(body: str) -> str:
        return derived(body + "!")

    assert (await run_handler(render, render.spec(derived("hi")))).value() == "hi!"


@pytest.mark.parametrize("base", [enum.Enum, enum.StrEnum])
def test_enums_stand_for_their_values_in_options(base):
    """Kind, key, pool, tags and resources."""
    name = base("Name", {"A": "a"}).A

    def text(one):
        options = {"tags": {one: one}, "resources": {one: derived(1)}, "deps": [one]}
        return outbox_text(one, key=one, pool=one, **options)

    assert text(name) == text(derived("a")) == text("a")
    app = App()
    app.task(kind=name, pool=name)(lambda: None)
    assert (list(app.tasks), app.pools(), app.worker(name).options.pool) == (["a"], ["a"], "a")


@dataclasses.dataclass
class Paid:
    """A member of a union."""

    receipt: bytes
    cents: int = 100


@dataclasses.dataclass
class Refunded:
    """Has the fields of `Paid` and one more."""

    receipt: bytes
    cents: int = 100
    reason: str = ""


@dataclasses.dataclass
class Held:
    """Differs from `Freed` only in a literal."""

    state: Literal["held"] = "held"


@dataclasses.dataclass
class Freed:
    """See `Held`."""

    state: Literal["freed"] = "freed"


@dataclasses.dataclass
class Ledger:
    """Holds unions at several depths."""

    last: Paid | Refunded | None
    by_id: dict[int, list[Held | Freed]]
    pair: tuple[Refunded | Paid, int] | None = None


@each_codec
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Paid | Refunded, Refunded(b"r")),
        (Refunded | Paid, Paid(b"p")),
        (Paid | Refunded | str, "none"),
        (Ledger, Ledger(None, {1: [Freed(), Held()]}, (Paid(b"p"), 2))),
        (bytes | None, b"\xff"),
        (bytes | None, None),
    ],
)
def test_unions_are_decoded_into_the_right_member(codec, hint, value):
    """Dataclasses are told apart by their fields."""
    assert codec.decode(*codec.encode(value), hint) == value


@each_codec
def test_a_value_that_fits_no_member_is_refused(codec):
    """With the usual error."""
    with pytest.raises(PayloadError, match="no member"):
        codec.decode(*codec.encode({"cents": 1}), Paid | Refunded)


@each_codec
def test_a_field_that_took_its_default_is_encoded_again(codec):
    """So that a reader without the class still gets it."""
    decoded = codec.decode(*codec.encode({"a": [{}]}), dict[str, list[Held]])
    assert codec.encode(decoded) == codec.encode({"a": [{"state": "held"}]})


class Deadlines(dict[int, date]):
    """Its base has the types of its items."""


class Rounds(list[Deadlines]):
    """One such class in another."""


class FinalRounds(Rounds):
    """It inherits the types."""


class ParsedDays(list[date]):
    """It converts its items itself."""

    def __init__(self, texts):
        super().__init__(map(date.fromisoformat, texts))


@each_codec
@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Deadlines({1: date.max}), Deadlines),
        (FinalRounds([Deadlines({1: date.max})]), FinalRounds),
        (ParsedDays(["2030-01-02"]), ParsedDays),
        (Counter([1, 1, 2]), Counter[int]),
    ],
)
def test_a_subclass_of_a_collection_restores_its_items(codec, value, hint):
    """Both keys and values."""
    decoded = codec.decode(*codec.encode(value), hint)
    assert (decoded, type(decoded)) == (value, type(value))


def test_a_subclass_keeps_items_that_do_not_fit_its_base(caplog):
    """Programs with an inexact hint go on working."""
    assert JsonCodec().decode(b'{"a":null}', "", Deadlines) == {"a": None}
    assert "Deadlines" in caplog.text


class Dated(TypedDict):
    """A row may have more keys."""

    day: date


class Rows(dict[int, list[Dated]]):
    """Its rows are nested."""


@each_codec
def test_a_subclass_keeps_the_undeclared_keys_of_its_items(codec):
    """Programs pass such rows on."""
    sent = {1: [{"note": "a", "day": date.max}]}
    assert repr(codec.decode(*codec.encode(sent), Rows)) == repr(sent)


@each_codec
@pytest.mark.parametrize(
    ("lossy", "written", "intact", "reason"),
    [
        (re.compile("a", re.IGNORECASE), "a", re.compile("(?i)a"), "loses its flags"),
        ({None: 1}, {"None": 1}, {"None": 1}, "the key None"),
    ],
)
def test_what_a_model_loses_is_refused_only_if_strict(
    codec, caplog, lossy, written, intact, reason
):
    """Otherwise it warns once, and writes the form that readers already know."""
    hint = re.Pattern[str] if written == "a" else dict[str | None, int]
    model = pydantic.create_model(f"For{type(codec).__name__}", held=(hint, ...))
    for _ in range(2):
        assert codec.decode(*codec.encode(model(held=lossy)), dict) == {"held": written}
    assert caplog.text.count(reason) == 1
    strict = type(codec)(strict=True)
    with pytest.raises(PayloadError, match=reason):
        strict.encode([model(held=lossy)] * 2)
    assert strict.decode(*strict.encode(model(held=intact)), model).held == intact


class Stock(TypedDict):
    """Because of the model, pydantic reads it, and returns the keys in this order."""

    bought: dict[str, int]
    sold: dict[str, int]
    total: pydantic.RootModel[int]


class Stocks(list[Stock]):
    """Its rows hold several dicts."""


@each_codec
def test_a_subclass_keeps_the_fields_of_its_items_apart(codec):
    """They may be sent in another order than they are declared in."""
    sent = [{"sold": {"a": 1, "b": 2}, "bought": {"c": 3}, "total": pydantic.RootModel[int](0)}]
    assert repr(codec.decode(*codec.encode(sent), Stocks)) == repr(sent)


class Bids(dict[Decimal, int]):
    """A key has several spellings."""


@each_codec
def test_a_subclass_stays_plain_if_its_keys_would_coincide(codec):
    """No item is lost or doubled."""
    sent = {"1.0": 1, "1.00": 2, "3": 3}
    assert codec.decode(*codec.encode(sent), Bids) == sent


class Lot(TypedDict):
    """Pydantic may add a key."""

    total: pydantic.RootModel[int]
    size: Annotated[int, pydantic.Field(default=1)]


class Lots(dict[Annotated[str, pydantic.AfterValidator(str.lower)], Lot]):
    """Pydantic may change a key."""


@each_codec
@pytest.mark.parametrize(
    "sent", [{"a": {"total": 1, "note": "x"}}, {"Ab": {"total": 1}, "AB": {"total": 2}}]
)
def test_a_subclass_stays_plain_if_its_keys_would_be_replaced(codec, sent):
    """An undeclared key cannot be told from a renamed one, and must not be lost."""
    assert codec.decode(*codec.encode(sent), Lots) == sent


class _Located(pydantic.BaseModel):
    city: str = pydantic.Field("", validation_alias=pydantic.AliasPath("address", "city"))

    def __init__(self, **fields):
        super().__init__(**fields)


class _Renamed(pydantic.BaseModel):
    key: pydantic.SecretStr | None = pydantic.Field(None, alias="apiKey")

    @pydantic.model_serializer
    def _dump(self):
        return {"apiKey": self.key}


_needs_units = pytest.mark.skipif(
    "ser_json_temporal" not in pydantic.ConfigDict.__annotations__, reason="needs pydantic 2.12"
)


class _Grant(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow", ser_json_temporal="seconds")
    until: date = date(2030, 1, 1)
    uses: dict[pydantic.SecretStr, int] = {}


@each_codec
@pytest.mark.parametrize(
    ("lossy", "reason"),
    [
        (_Located(address={"city": "Oslo"}), "validate_by_name"),
        (_Renamed(apiKey="k"), "asterisks"),
        (_Grant(uses={"k": 1}), "asterisks"),
        pytest.param(_Grant(until=date.max), "as milliseconds", marks=_needs_units),
        (_Grant(more={None: 1}), "the key None"),
    ],
)
def test_a_strict_codec_refuses_what_a_model_would_not_read_back(codec, lossy, reason):
    """The same models pass with their defaults."""
    strict, model = type(codec)(strict=True), type(lossy)
    with pytest.raises(PayloadError, match=reason):
        strict.encode(lossy)
    assert strict.decode(*strict.encode(model()), model) == model()


@each_codec
def test_the_lost_fields_of_a_nested_subclass_are_reported(codec):
    """Pydantic writes it as the declared class."""
    base = pydantic.create_model("Message", text=(str, ""))
    reply = pydantic.create_model("Reply", __base__=base, calls=(int, 0))
    state = pydantic.create_model("State", messages=(list[base], ...))
    strict = type(codec)(strict=True)
    strict.encode(state(messages=[reply(text="a")]))
    with pytest.raises(PayloadError, match="Reply, which loses calls"):
        strict.encode(state(messages=[reply(calls=1)]))
    grown = pydantic.create_model("Grown", __base__=base, calls=(list[int], [1]))()
    strict.encode(state(messages=[grown]))
    grown.calls.clear()
    with pytest.raises(PayloadError, match="Grown, which loses calls"):
        strict.encode(pydantic.RootModel[list[base]]([grown]))
    embedded = pydantic.create_model("Embedded", __base__=base, vector=(object, [0, 0]))
    sent = state(messages=[embedded(vector=np.ones(3))])
    assert codec.decode(*codec.encode(sent), dict) == {"messages": [{"text": ""}]}


@_needs_units
@each_codec
def test_a_model_that_makes_up_for_a_loss_is_not_refused(codec):
    """It reads seconds as such, however large."""

    class Exact(_Grant, val_temporal_unit="seconds"):
        pass

    strict = type(codec)(strict=True)
    assert strict.decode(*strict.encode(Exact(until=date.max)), Exact).until == date.max


def test_numpy_strings_keep_their_trailing_nuls():
    """A digest may end in one."""
    value = {"digest": np.bytes_(b"a\0"), "name": np.str_("a\0")}
    assert JsonCodec().encode(value) == JsonCodec().encode({"digest": b"a\0", "name": "a\0"})
