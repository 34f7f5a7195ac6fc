"""Parameters that a decorator below `@app.task` fills in."""

import functools
from typing import Annotated

import pydantic
import pytest
from fastapi import Depends

from cronoq import App
from cronoq.testing import run_handler

PROVIDE = type("Provide", (), {"__module__": "dependency_injector.wiring"})()


def inject(function):
    """As dependency-injector's, it passes what is not among the keyword arguments."""

    @functools.wraps(function)
    def injecting(*args, **kwargs):
        return function(*args, **{"rate": 7, **kwargs})

    return injecting


def annotated(order: int, rate: Annotated[int, PROVIDE], extra: int) -> list[int]:
    """A required parameter may follow."""
    return [order, rate, extra]


def quoted(order: int, *, rate: "Annotated[int, 'per item', PROVIDE]", extra: int) -> list[int]:
    """The marker need not come first."""
    return [order, rate, extra]


def optional(order: int, rate: Annotated[int, Depends(PROVIDE)] = 0, extra: int = 0) -> list[int]:
    """The default is for type checkers."""
    return [order, rate, extra]


def depending(order: int, rate: int = Depends(PROVIDE), extra: int = 0) -> list[int]:
    """As in a FastAPI route."""
    return [order, rate, extra]


def default(order: int, rate: int = PROVIDE, extra: int = 0) -> list[int]:
    """The marker is the default."""
    return [order, rate, extra]


@pytest.mark.parametrize("function", [annotated, quoted, optional, depending, default])
@pytest.mark.parametrize("send_defaults", [False, True])
async def test_a_provided_parameter_is_optional(function, send_defaults):
    """A value that the caller gives goes first."""
    task = App(send_defaults=send_defaults).task(inject(function))
    assert (await run_handler(task, task.spec(1, extra=2))).value() == [1, 7, 2]
    assert (await run_handler(task, task.spec(1, rate=3, extra=2))).value() == [1, 3, 2]
    assert "rate" not in task.declaration().payload_schema["required"]


def test_the_other_parameters_stay_required():
    """Also one behind the provided one."""
    with pytest.raises(TypeError, match="missing a required argument: 'extra'"):
        App().task(inject(annotated)).spec(1)


async def test_a_field_in_a_hint_gives_a_default_only_with_validate_call():
    """A `Field` without a default leaves its parameter required."""

    def seat(
        row: Annotated[int, pydantic.Field(title="Row")],
        guests: Annotated[list[str], pydantic.Field(default_factory=lambda: ["Ann"])],
    ) -> list[str]:
        return guests * row

    task = App().task(pydantic.validate_call(seat))
    assert (await run_handler(task, task.spec(2))).value() == ["Ann", "Ann"]
    with pytest.raises(TypeError, match="'row'"):
        task.spec()
    with pytest.raises(TypeError, match="'guests'"):
        App().task(seat).spec(2)
