"""A model's keys are those that its reader uses."""

import dataclasses
from typing import Annotated

import pydantic
import pytest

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
