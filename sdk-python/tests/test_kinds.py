"""What task functions and kinds declare, and which of their tasks ask for defaults."""

from __future__ import annotations

import enum
import functools
import inspect
import json
from collections import ChainMap
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Any, NoReturn

import msgspec
import pydantic
import pytest

from cronoq import NO_PAYLOAD, App, Attempt, Kind, RetryPolicy, TaskSpec, Worker
from cronoq._codec.schemas import schema_of, schemas_of

TIME = {"type": "string", "format": "date-time"}
NULL = {"type": "null"}


class Speed(enum.Enum):
    """An enum."""

    SLOW = "slow"
    FAST = "fast"


@dataclass
class Order:
    """A recursive dataclass."""

    at: datetime
    parts: list[Order]
    due: datetime | None = None


@dataclass
class Refund:
    """Another dataclass."""

    cents: int


class Paid(msgspec.Struct, tag=True, rename="camel"):
    """A struct with renamed fields."""

    paid_at: datetime


class Sent(msgspec.Struct, tag=True):
    """A struct with a time inside collections."""

    times: dict[str, tuple[int, datetime]]


class Customer(pydantic.BaseModel):
    """A model."""

    since: datetime


class Opaque:
    """A class that no library knows."""


class Email(str):
    """A subclass of a built-in type."""

    __slots__ = ()


def test_a_function_declares_its_arguments_as_one_object():
    """The attempt is no argument, and a string default may be a secret."""
    app = App(pool="shop")

    @app.task(retries=0, timeout=30, tenant="acme", key="once")
    def ship_order(
        order: Order,
        attempt: Attempt,
        *notes: str,
        speed: Speed = Speed.SLOW,
        token: str = "secret",
        anything=3,
    ) -> bytes:
        """Ships an order.

        At once.
        """
        raise NotImplementedError

    (declared,) = app.declarations()["shop"]
    assert declared.description == "Ships an order.\n\nAt once."
    assert declared.options == TaskSpec(timeout=30, retry=RetryPolicy(max_attempts=1))
    assert declared.result_schema == {"type": "string", "contentEncoding": "base64"}
    schema = dict(declared.payload_schema)
    assert set(schema.pop("$defs")) == {"Order", "Speed"}
    assert schema == {
        "title": "ShipOrderArguments",
        "type": "object",
        "properties": {
            "order": {"$ref": "#/$defs/Order"},
            "notes": {"type": "array", "items": {"type": "string"}},
            "speed": {"$ref": "#/$defs/Speed", "default": "slow"},
            "token": {"type": "string"},
            "anything": {"default": 3},
        },
        "required": ["order"],
        "additionalProperties": False,
        "x-cronoq-arguments": True,
    }


def test_every_datetime_has_its_format():
    """Wherever it is nested."""
    order = schema_of(Order)["$defs"]["Order"]["properties"]
    assert order["at"] == TIME
    assert order["due"]["anyOf"] == [TIME, NULL]
    events = schema_of(None | Paid | list[datetime] | Sent)
    assert {"type": "array", "items": TIME} in events["anyOf"]
    assert events["$defs"]["Paid"]["properties"]["paidAt"] == TIME
    times = events["$defs"]["Sent"]["properties"]["times"]
    assert times["additionalProperties"]["prefixItems"][1] == TIME
    assert TIME.items() <= schema_of(Customer)["properties"]["since"].items()


@pytest.mark.parametrize("first", [None, Annotated[int | bool, msgspec.Meta(title="count")]])
def test_only_the_datetime_of_a_union_has_its_format(first):
    """Older versions of msgspec keep None in its place, and an annotated union stays nested."""
    schema = schema_of(list[first | datetime])["items"]
    assert TIME in schema["anyOf"]
    assert str(schema).count("date-time") == 1


@pytest.mark.parametrize(
    ("hint", "wanted"),
    [
        (Any, None),
        (NoReturn, None),
        (None, NULL),
        (Email, {"type": "string"}),
        (Opaque, {"title": "Opaque", "x-cronoq-undescribed": True}),
        (object, {"title": "object"}),
        (Order | Refund, {"anyOf": [{"$ref": "#/$defs/Order"}, {"$ref": "#/$defs/Refund"}]}),
        (list[Order | Refund], {"x-cronoq-undescribed": True}),
    ],
)
def test_a_hint_that_msgspec_refuses_is_described_as_far_as_possible(hint, wanted):
    """It never fails the declaration."""
    schema = schema_of(hint)
    assert (schema and {key: part for key, part in schema.items() if key != "$defs"}) == wanted


def test_different_types_of_one_name_stay_apart():
    """The second gets a number."""
    other = msgspec.defstruct("Refund", [("reason", str)])
    schemas, definitions = schemas_of({"a": Refund, "b": list[other], "c": Refund})
    assert schemas["a"] == schemas["c"] == {"$ref": "#/$defs/Refund"}
    assert schemas["b"]["items"] == {"$ref": "#/$defs/Refund2"}
    assert definitions["Refund2"]["required"] == ["reason"]


def test_only_a_definition_with_declarable_options_skips_the_defaults():
    """The options of one call do not count."""
    app = App(pool="shop")
    plain = app.task(kind="plain", tenant="acme", tags={}, labels=ChainMap())(lambda: None)
    limited = app.task(kind="limited", delay=0)(lambda: None)
    assert not plain.spec().skip_kind_defaults
    assert not plain.options(timeout=5).call().skip_kind_defaults
    assert limited.options(delay=None).call().skip_kind_defaults
    assert plain.declaration().options is None

    remote = Kind[None, Refund]("refund", pool="shop").options(timeout=5)
    call = remote.call(None, key="a")
    assert (call.payload, call.timeout, call.key, call.returns) == (NO_PAYLOAD, 5, "a", Refund)
    assert not call.skip_kind_defaults
    assert remote.declaration().options is None
    assert Kind[int, int]("refund", timeout=5).call(1).skip_kind_defaults


@pytest.mark.parametrize(("options", "skips"), [({}, True), ({"timeout": 5}, False)])
def test_a_kind_takes_an_explicit_skip_kind_defaults(options, skips):
    """It overrides what the definition's other options imply."""
    kind, flag = Kind("refund", **options), {"skip_kind_defaults": skips}
    assert Kind("refund", **options, **flag).spec(1).skip_kind_defaults is skips
    assert kind.options(**flag).spec(1).skip_kind_defaults is skips
    assert kind.spec(1, **flag).skip_kind_defaults is skips


@pytest.mark.parametrize(
    ("pool", "declared"),
    [("", ["a"]), ("default", ["a"]), ("mail", ["b"]), ("staging", ["a"])],
)
async def test_a_worker_of_an_app_declares_the_functions_of_its_pool(server, pool, declared):
    """A pool that no function names takes the place of the default one."""
    app = App(server.endpoint)
    app.task(kind="a")(lambda: None)
    app.task(kind="b", pool="mail")(lambda: None)
    async with app.worker(pool) as worker:
        stream = await server.stream()
        await stream.accept(protocol_version=8)
        await worker.wait_ready()
    assert [one.name for one in stream.register.declarations] == declared
    assert json.loads(stream.register.declarations[0].payload_schema)["x-cronoq-arguments"]


def test_a_kind_refuses_a_handler_that_needs_more_than_the_payload():
    """Other handlers may take the attempt; this one would dead-letter every task."""
    kind, worker = Kind[int, int]("square"), Worker()
    with pytest.raises(TypeError, match="current_attempt"):
        kind.handle(worker, lambda number, attempt: number * attempt.number)
    kind.handle(worker, int)  # It has no signature.


def test_a_kind_accepts_a_handler_whose_signature_is_not_its_own():
    """A decorator may supply an argument and still advertise it."""

    def scale(number, factor): ...

    injected = functools.wraps(scale)(lambda number: scale(number, 2))
    injected.__signature__ = inspect.signature(scale)
    Kind[int, int]("scale").handle(Worker(), injected)


def test_registering_does_not_evaluate_annotations():
    """Their types may be defined further down."""
    module = {"__name__": __name__}
    exec(compile("def bill(order: Later): ...", "shop", "exec", dont_inherit=True), module)
    task = App().task(module["bill"])
    Kind[int, None]("bill").handle(Worker(), module["bill"])
    module["Later"] = int
    assert task.declaration().payload_schema["properties"] == {"order": {"type": "integer"}}


def test_sets_in_defaults_are_sorted() -> None:
    """Their order depends on the hash seed, so each start would change the declaration."""

    class Inner(msgspec.Struct, frozen=True):
        members: frozenset[int] | None = frozenset([8, 1])
        ordered: tuple[int, ...] = (8, 1)

    class Model(pydantic.BaseModel):
        nested: dict[str, list[tuple[set[int]]]] = {"a": [({8, 1},)]}
        either: list[int] | set[int] = [8, 1]

    outer = msgspec.defstruct("Outer", [("default", Inner, Inner())])
    named = (schema_of(outer) or {})["$defs"]
    assert named["Inner"]["properties"]["members"]["default"] == [1, 8]
    inner = named["Outer"]["properties"]["default"]["default"]
    assert (inner["members"], list(inner["ordered"])) == ([1, 8], [8, 1])
    fields = (schema_of(Model) or {})["properties"]
    assert fields["nested"]["default"] == {"a": [[[1, 8]]]}
    assert fields["either"]["default"] == [8, 1]
    assert "x-cronoq" not in str([named, fields])


def test_a_list_of_unique_items_keeps_its_default_order() -> None:
    """It has the schema of a set, but may be an order of preference."""
    unique: dict[str, Any] = {"uniqueItems": True}

    class Model(pydantic.BaseModel):
        languages: list[str] = pydantic.Field(["en", "de"], json_schema_extra=unique)

    hint = Annotated[tuple[str, ...], msgspec.Meta(extra_json_schema=unique)]
    struct = msgspec.defstruct("Struct", [("languages", hint, ("en", "de"))])
    for schema in (schema_of(Model) or {}, (schema_of(struct) or {})["$defs"]["Struct"]):
        assert list(schema["properties"]["languages"]["default"]) == ["en", "de"]


def test_a_type_that_allows_any_value_is_declared():
    """Otherwise the schema of the kind's previous type would stay stored."""

    @App().task
    def quote() -> Any: ...

    assert quote.declaration().result_schema == {}
    declared = Kind[Any, Any]("quote").declaration()
    assert declared.payload_schema == declared.result_schema == {}
    untyped = Kind("quote").declaration()
    assert untyped.payload_schema is untyped.result_schema is None
