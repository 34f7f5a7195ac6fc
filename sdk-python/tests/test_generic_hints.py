"""Type variables, aliases and wrappers keep their types, or cause a warning."""

# ruff: noqa: D101, D103

import functools
from decimal import Decimal
from typing import Annotated, TypeVar

import pydantic
import pytest
from typing_extensions import TypeAliasType

from cronoq import App, Attempt, JsonCodec, Step
from cronoq._codec.hints import is_untyped, return_type, warn_if_untyped
from cronoq._codec.unapplied import _extras_of
from cronoq.errors import PayloadError
from cronoq.testing import run_task


class Order(pydantic.BaseModel):
    count: int


AnyOrder = TypeVar("AnyOrder", bound=Order)
Positive = TypeAliasType("Positive", Annotated[int, pydantic.Field(gt=0)])


def test_a_result_is_read_as_the_model_that_bounds_its_type():
    def repeat(order: AnyOrder) -> AnyOrder:
        return order

    assert App().task(kind="repeat")(repeat).returns is Order
    assert return_type(repeat) is Order


def test_a_type_parameter_resolves_in_a_string():
    def first(items) -> "Item":  # noqa: F821
        return items[0]

    first.__type_params__ = (TypeVar("Item"),)  # as `def first[Item]` sets it
    assert is_untyped(return_type(first))


def scale(factor: int, amount: "Unimported"):  # noqa: F821
    return factor * amount


@pytest.mark.parametrize("function", [functools.partial(scale, 2), lambda *args: scale(2, *args)])
def test_a_wrapper_that_hides_a_hint_is_warned_of(function, caplog):
    App().task(kind="scale")(function).spec(Decimal(12))
    assert "its Decimal arrives as a string" in caplog.text


def test_an_unhinted_decimal_result_is_warned_of(caplog):
    warn_if_untyped(scale, Decimal(12))
    assert "its Decimal may arrive as a string" in caplog.text


@pytest.mark.parametrize("as_type", [None, list[Order]])
async def test_a_step_whose_type_variable_loses_a_class_is_warned_of(as_type, caplog):
    item = TypeVar("item")

    def page(*items: item) -> list[item]:
        return list(items)

    async def handler(_: None, attempt: Attempt) -> None:
        await attempt.step(
            Step("page", as_type=as_type) if as_type else "page", page, Order(count=1)
        )

    (await run_task(handler)).value()
    assert ("its Order arrives as a dict" in caplog.text) == (as_type is None)


def test_a_constraint_in_an_alias_is_found():
    assert len(list(_extras_of(list[Positive]))) == 1


async def test_a_result_that_loses_its_subclass_is_warned_of(caplog):
    class Rush(Order):
        hours: int

    @App().task(kind="hurry")
    async def hurry(order: AnyOrder) -> AnyOrder:
        return Rush(count=order.count, hours=2)

    await run_task(hurry, hurry.spec(Order(count=1)))
    assert "a Rush arrives as its Order" in caplog.text


async def test_a_test_payload_that_a_worker_would_read_differently_is_warned_of():
    @App().task(kind="weigh")
    async def weigh(bag: dict) -> None:
        pass

    with pytest.warns(UserWarning, match="names of arguments"):
        await run_task(weigh, {"bag": {"kg": 9}})


def test_a_recursive_alias_is_refused_with_its_cause():
    """The decoder's own error speaks of a stack overflow."""
    type Tree = dict[str, Tree] | int
    with pytest.raises(PayloadError, match="a type alias refers to itself"):
        JsonCodec().decode(b'{"a": 1}', "application/json", Tree)
