"""A model's keys are those that its reader uses."""

import dataclasses
from typing import Annotated, Any, Literal, NewType, TypeVar

import pydantic
import pytest
from typing_extensions import TypeAliasType, TypedDict

from cronoq import App, Attempt, JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.schemas import schema_of
from cronoq.testing import run_handler


class Options(pydantic.BaseModel):
    """The declared class."""

    cents: int = 0


class Renamed(Options, alias_generator=str.upper):
    """As for an outside API."""


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
def test_a_field_is_written_for_its_declared_class(codec):
    """The subclass keeps its own keys where it is declared."""

    class Parcel(pydantic.BaseModel):
        base: list[Options]
        own: Renamed

    sent = codec.encode(Parcel(base=[Renamed(CENTS=5)], own=Renamed(CENTS=6)))
    assert codec.decode(*sent, dict) == {"base": [{"cents": 5}], "own": {"CENTS": 6}}


async def test_other_aliases_are_refused_in_arguments_and_steps():
    """The codec does not know their hints."""

    @App(strict_payloads=True).task
    def ship(options: Options | dict[str, list[Options]]) -> None: ...

    def choose() -> Options:
        return Renamed(CENTS=5)

    async def handler(attempt: Attempt):
        await attempt.step("choose", choose)

    for options in (choose(), {"north": [choose()]}):
        with pytest.raises(PayloadError, match="Renamed has aliases"):
            ship.spec(options)
    assert "without cents" in (await run_handler(handler)).failure


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
def test_a_subclass_that_a_validator_chooses_keeps_its_keys(codec):
    """The declared class does not read it."""

    class Parcel(pydantic.BaseModel):
        options: Annotated[Options, pydantic.BeforeValidator(Renamed.model_validate)]

    sent = codec.encode(Parcel(options={"CENTS": 5}))
    assert codec.decode(*sent, Parcel).options.cents == 5


@pytest.mark.parametrize("is_result", [False, True])
def test_a_dataclass_is_declared_with_the_aliases_of_each_use(is_result):
    """Pydantic has one definition per class."""

    @dataclasses.dataclass
    class Size:
        length: int = 1

    class Quote(pydantic.BaseModel, alias_generator=str.upper, serialize_by_alias=True):
        size: Size

    class Order(pydantic.BaseModel):
        quote: Quote
        size: Size

    definitions = schema_of(Order, is_result=is_result)["$defs"]
    assert list(definitions["Size"]["properties"]) == ["length"]
    assert list(definitions["Quote"]["properties"]["SIZE"]["properties"]) == ["LENGTH"]


@pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec(strict=True)])
def test_an_extra_key_may_be_the_name_of_an_aliased_field(codec):
    """As in documents that have both `_id` and `id`."""

    class Document(pydantic.BaseModel, extra="allow"):
        id: str = pydantic.Field(alias="_id")

        @pydantic.model_serializer(mode="wrap")
        def write(self, handler):
            return handler(self) | {"title": self.title.strip()}

    keys = {"_id": "65af", "id": "legacy-7", "title": "Dune"}
    sent = codec.encode(document := Document.model_validate(keys))
    assert codec.decode(*sent, dict) == keys
    assert codec.decode(*sent, Document) == document


def test_a_payload_schema_has_the_keys_that_plain_records_are_written_with():
    """They inherit the model's aliases, but a generated handler must read what an app sends."""

    @dataclasses.dataclass
    class Flags:
        dry_run: bool = False

    class Limits(TypedDict):
        rows: int

    class Job(pydantic.BaseModel, alias_generator=str.upper):
        flags: Flags
        limits: Limits

    codec, job = JsonCodec(), Job(FLAGS=Flags(dry_run=True), LIMITS={"ROWS": 1})
    written = codec.decode(*codec.encode(job), dict)
    assert written == {"FLAGS": {"dry_run": True}, "LIMITS": {"rows": 1}}
    assert codec.decode(*codec.encode(written), Job) == job
    schema = str(schema_of(Job))
    assert ("'dry_run'" in schema, "'rows'" in schema) == (True, True)
    assert ("DRY_RUN" in schema, "ROWS" in schema) == (False, False)


def test_a_model_that_reads_no_names_keeps_the_aliases_of_its_plain_records():
    """Its own `__init__` validates anew, so the names that this SDK writes are lost on it."""

    @dataclasses.dataclass
    class Flags:
        dry_run: bool = False

    class Job(pydantic.BaseModel, alias_generator=str.upper):
        flags: Flags
        again: Flags | None = None

        def __init__(self, **fields):
            super().__init__(**fields)

    assert "DRY_RUN" in str(schema_of(Job))
    JsonCodec(strict=True).encode(Job(FLAGS=Flags()))
    with pytest.raises(PayloadError, match="validate_by_name"):
        JsonCodec(strict=True).encode(Job(FLAGS=Flags(dry_run=True)))


def test_a_model_that_reads_no_names_leaves_other_uses_of_a_record_alone():
    """There it is written and read by its names."""

    @dataclasses.dataclass
    class Flags:
        dry_run: bool

    class Own(pydantic.BaseModel):
        flags: Flags

        def __init__(self, **fields):
            super().__init__(**fields)

    class Aliased(pydantic.BaseModel, alias_generator=str.upper):
        flags: Flags

    assert "DRY_RUN" not in str(schema_of(tuple[Own, Aliased]))


def test_an_extra_key_that_replaces_a_field_is_refused():
    """A field with an `AliasPath` has only its name as a key."""

    class Document(pydantic.BaseModel, extra="allow"):
        id: str = pydantic.Field(validation_alias=pydantic.AliasPath("meta", "id"))

    with pytest.raises(PayloadError, match="collides"):
        JsonCodec(strict=True).encode(Document.model_validate({"meta": {"id": "a"}, "id": "b"}))


@pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec(strict=True)])
@pytest.mark.parametrize(
    "hint",
    [
        Annotated[list[Options], pydantic.Field(min_length=1, strict=True)],
        Annotated[list[Options], pydantic.Field(min_length=1), "a note"] | None,
        pydantic.conlist(Options, max_length=2),
        list[Annotated[Options, pydantic.Field(description="one")]],
    ],
)
def test_a_constrained_field_is_written_for_its_declared_class(codec, hint):
    """A constraint cannot choose a subclass."""
    parcel = pydantic.create_model("Parcel", options=(hint, ...))
    sent = codec.encode(parcel(options=[Renamed(CENTS=5)]))
    assert codec.decode(*sent, parcel).options == [Options(cents=5)]


@pytest.mark.parametrize("codec_class", [JsonCodec, MsgpackCodec])
def test_a_key_that_fills_two_fields_is_reported(codec_class, caplog):
    """The reader looks up an absent alias by name, which may be another field's alias."""

    class Shifted(pydantic.BaseModel):
        a: int = pydantic.Field(0, alias="b")
        b: int = pydantic.Field(0, alias="c")

    both = pydantic.create_model(codec_class.__name__, rows=(list[Shifted], ...), rest=(dict, {}))
    lax, strict = codec_class(), codec_class(strict=True)
    for rows in ([{"b": 1, "c": 2}], [{"c": 2}], [{}]):
        strict.decode(*lax.encode({"rows": rows, "rest": {"b": "b"}}), both)
    sent = lax.encode({"rows": [{"b": 1, "c": 2}, {"b": 1}]})
    with pytest.raises(PayloadError, match="fills both a and b"):
        strict.decode(*sent, both)
    for _ in range(2):
        assert lax.decode(*sent, both).rows[1].b == 1
    assert caplog.text.count("fills both a and b") == 1


def _unchanged(value):
    return value


class Checked(Options):
    """Its validator might read other keys."""

    @pydantic.model_validator(mode="before")
    @classmethod
    def check(cls, given):
        """It does not."""
        return given


class RenamedChecked(Checked, alias_generator=str.upper):
    """Like `Renamed`."""


class Larger(Options):
    """Has a field of its own."""

    note: str = ""


VALIDATED = Annotated[Options, pydantic.AfterValidator(_unchanged)]


@pytest.mark.parametrize("codec_class", [JsonCodec, MsgpackCodec])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (VALIDATED, Renamed(CENTS=5)),
        (dict[str, VALIDATED], {"a": Options(cents=5), "b": Renamed(CENTS=5)}),
        (pydantic.SerializeAsAny[Options] | None, Renamed(CENTS=5)),
        (pydantic.RootModel[list[VALIDATED]], [Renamed(CENTS=5)]),
        (Checked, RenamedChecked(CENTS=5)),
    ],
)
def test_keys_that_no_validator_reads_are_reported(codec_class, hint, value, caplog, request):
    """They are still sent, since the reader may be of another type or language."""
    parcel = pydantic.create_model(request.node.name, options=(hint, ...))(options=value)
    with pytest.raises(PayloadError, match=r"Renamed\w* .* does not read cents"):
        codec_class(strict=True).encode(parcel)
    assert b"CENTS" in codec_class().encode(parcel)[0]
    assert caplog.text.count("does not read cents") == 1


def test_other_aliases_that_lose_nothing_are_not_reported():
    """A validator reads them, or the value is the default. Another field may still change."""

    class Parcel(pydantic.BaseModel):
        chosen: Annotated[Options, pydantic.BeforeValidator(Renamed.model_validate)]
        default: VALIDATED
        hops: Annotated[int, pydantic.AfterValidator(lambda hops: hops + 1)]

    JsonCodec(strict=True).encode(Parcel(chosen={"CENTS": 5}, default=Renamed(), hops=0))


def test_exchanged_aliases_are_reported():
    """Both fields are read, but from each other's key."""

    class Route(pydantic.BaseModel):
        start: str
        end: str

    class Reversed(Route):
        start: str = pydantic.Field(alias="end")
        end: str = pydantic.Field(alias="start")

    class Trip(pydantic.BaseModel):
        route: Annotated[Route, pydantic.AfterValidator(_unchanged)]

    with pytest.raises(PayloadError, match="does not read start, end"):
        JsonCodec(strict=True).encode(Trip(route=Reversed(start="a", end="b")))


def test_the_fields_of_a_subclass_are_missed_beside_a_validator_too():
    """Pydantic writes only those of the hint."""
    parcel = pydantic.create_model("Parcel", options=(VALIDATED, ...))
    with pytest.raises(PayloadError, match="loses note"):
        JsonCodec(strict=True).encode(parcel(options=Larger(note="fragile")))


T = TypeVar("T")
Nested = TypeAliasType("Nested", "list[Nested]")


@pytest.mark.parametrize(
    "hint",
    [
        TypeAliasType("Many", list[Options]),
        TypeAliasType("Many", dict[str, T] | list[Options], type_params=(T,))[int],
        list[NewType("Own", Options)],
        list[Options] | TypeAliasType("Meta", dict[str, Any]),
        TypeAliasType("Many", list[Options] | Literal["none"]),
        list[TypeAliasType("Either", Options | Nested)],
    ],
)
def test_a_class_is_found_behind_another_name(hint):
    """A `type` statement or `NewType` makes no difference."""
    parcel, codec = pydantic.create_model("Parcel", options=(hint, ...)), JsonCodec(strict=True)
    assert codec.decode(*codec.encode(parcel(options=[Renamed(CENTS=5)])), dict) == {
        "options": [{"cents": 5}]
    }
    with pytest.raises(PayloadError, match="loses note"):
        codec.encode(parcel(options=[Larger(note="fragile")]))


def test_a_quoted_name_behind_another_name_may_be_the_subclass():
    """So that keeps its keys."""
    hint = TypeAliasType("Many", tuple[Options, "Renamed"])
    parcel = pydantic.create_model("Parcel", options=(hint, ...), __module__=__name__)
    sent = JsonCodec(strict=True).encode(parcel(options=(Options(), Renamed(CENTS=5))))
    assert b"CENTS" in sent[0]


def test_a_validator_is_found_behind_another_name():
    """It chooses the subclass, which therefore keeps its keys."""
    chosen = Annotated[T, pydantic.BeforeValidator(Renamed.model_validate)]
    hint = TypeAliasType("Chosen", chosen, type_params=(T,))[Options]
    parcel = pydantic.create_model("Parcel", options=(hint, ...))
    assert b"CENTS" in JsonCodec(strict=True).encode(parcel(options={"CENTS": 5}))[0]


@pytest.mark.parametrize("cents", [0, 5])
async def test_a_step_refuses_keys_that_no_validator_reads(cents):
    """Unless the default is the same."""

    def choose() -> Checked:
        return RenamedChecked(CENTS=cents)

    async def handler(attempt: Attempt):
        await attempt.step("choose", choose)

    assert ("without cents" in ((await run_handler(handler)).failure or "")) == bool(cents)


def test_an_argument_whose_keys_no_validator_reads_is_refused():
    """Unless the default is the same."""

    @App(strict_payloads=True).task
    def ship(options: list[Checked]) -> None: ...

    ship.spec([RenamedChecked(CENTS=0)])
    with pytest.raises(PayloadError, match="does not read cents"):
        ship.spec([RenamedChecked(CENTS=5)])
