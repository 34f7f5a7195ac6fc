"""A handler keeps its type hints inside a partial or a decorator that is a class."""

from __future__ import annotations

import copy
import functools
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest

from cronoq import App, Attempt, PayloadError, Step
from cronoq.testing import run_handler, run_handler_blocking, run_task

if TYPE_CHECKING:
    from sqlite3 import Connection


class Traced:
    """A decorator that is a class."""

    def __init__(self, function: Any) -> None:
        functools.update_wrapper(self, function)
        self.function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Passes the call on."""
        return self.function(*args, **kwargs)


def _double(price: Decimal, _db: Connection | None = None) -> Decimal:
    return price * 2


def _double_in(_db: Connection | None, price: Decimal) -> Decimal:
    return price * 2


def _times(price: Decimal, factor: int) -> Decimal:
    return price * factor


def _times_by(factor: int, price: Decimal) -> Decimal:
    return price * factor


def _named(function: Any, *args: Any, **kwargs: Any) -> Any:
    return functools.update_wrapper(functools.partial(function, *args, **kwargs), function)


wrapped = pytest.mark.parametrize(
    "function",
    [
        functools.partial(_double, _db=None),
        functools.partial(_double_in, None),
        _named(_times, factor=2),
        _named(_times_by, 2),
        functools.update_wrapper(functools.partial(_named(_times_by, 2)), _times_by),
        Traced(_double),
        Traced(functools.partial(_double_in, None)),
        functools.partial(Traced(_double_in), None),
    ],
)


@wrapped
def test_a_payload_is_decoded_into_the_inner_hint(function: Any) -> None:
    """Twice 12 is not 1212, even if another hint cannot be resolved."""
    assert run_handler_blocking(function, Decimal(12)).value() == "24"
    task = App().task(kind="double")(function)
    assert run_handler_blocking(task.handler(), {"price": "12"}).value(task.returns) == 24
    with pytest.raises(PayloadError, match="price"):
        task.spec("twelve")


@wrapped
async def test_a_step_is_decoded_into_the_inner_hint(function: Any) -> None:
    """The order of the wrappers does not matter."""

    async def handler(attempt: Attempt) -> bool:
        return await attempt.step("double", function, Decimal(12)) == 24

    assert (await run_task(handler)).value()


def test_hints_that_say_nothing_usable_are_ignored() -> None:
    """The payload stays untyped, and the attempt is found by its name."""

    def handler(price: Decimal | str, attempt: Any) -> Any:
        return [price, attempt.number]

    assert run_handler_blocking(functools.partial(handler), "12").value() == ["12", 1]


def test_a_decorator_with_its_own_parameters_gets_the_payload_as_sent() -> None:
    """It may convert the payload itself."""

    class FromCents(Traced):
        def __call__(self, price: Any) -> Any:
            return self.function(Decimal(price["cents"]) / 100)

    assert run_handler_blocking(FromCents(_double), {"cents": 1200}).value() == "24"


async def test_a_partial_of_an_async_object_is_awaited() -> None:
    """Its attempt is found by the hint."""

    class Adder:
        async def __call__(self, base: int, run: Attempt) -> int:
            return base + run.number

    assert (await run_handler(functools.partial(Adder(), 10))).value() == 11


def test_an_optional_attempt_is_filled_in() -> None:
    """A worker's handler may give it a default, as a task function may."""

    def handler(base: int, attempt: Attempt | None = None) -> int:
        return base + (attempt.number if attempt else 0)

    assert run_handler_blocking(handler, 10).value() == 11
    assert run_handler_blocking(functools.partial(handler), 10).value() == 11


def test_a_default_before_the_attempt_is_kept() -> None:
    """The attempt does not take its place."""

    def handler(base: int, factor: int = 2, attempt: Attempt | None = None) -> int:
        return base * factor + (attempt.number if attempt else 0)

    assert run_handler_blocking(handler, 10).value() == 21


def test_an_optional_attempt_keeps_its_default_if_it_cannot_be_passed() -> None:
    """The handler has the attempt already, or its decorator takes only the payload."""

    def second(attempt: Attempt, base: int, parent: Attempt | None = None) -> int:
        return 0 if parent else base + attempt.number

    def inner(base: int, attempt: Attempt | None = None) -> int:
        return 0 if attempt else base

    assert run_handler_blocking(second, 10).value() == 11
    decorated = functools.wraps(inner)(lambda base: inner(base) + 1)
    assert run_handler_blocking(decorated, 10).value() == 11


def test_a_loosely_hinted_attempt_is_found_by_its_name() -> None:
    """Inside a partial, its hint does not make it a second payload."""

    def handler(base: int, attempt: Any | None) -> int:
        return base + (attempt.number if attempt else 0)

    assert run_handler_blocking(functools.partial(handler), 10).value() == 11


def test_an_attempt_that_is_not_passed_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """It is keyword-only, or behind a decorator that may pass it itself."""

    def keyword(base: int, *, attempt: Attempt | None = None) -> int:
        return 0 if attempt else base

    def inner(base: int, attempt: Attempt | None = None) -> int:
        return 0 if attempt else base

    for handler in (keyword, functools.wraps(inner)(lambda *args: inner(*args, attempt=None))):
        caplog.clear()
        assert run_handler_blocking(handler, 10).value() == 10
        assert "does not pass 'attempt'" in caplog.text


def test_a_decorator_object_gets_an_optional_attempt_by_its_name() -> None:
    """So does a decorated partial."""

    def handler(base: int, attempt: Attempt | None = None) -> int:
        return base + (attempt.number if attempt else 0)

    def loose(base: int, attempt: object | None = None) -> int:
        return base + (attempt is not None)

    bound = functools.partial(handler)
    decorated = functools.wraps(bound)(lambda *args: int(bound(*args)))
    for function in (Traced(handler), Traced(loose), decorated):
        assert run_handler_blocking(function, 10).value() == 11


def test_a_decorator_inside_a_partial_may_take_only_the_payload() -> None:
    """The optional attempt keeps its default, as it does without the partial."""

    def inner(base: int, context: Attempt | None = None) -> int:
        return 0 if context else base

    decorated = functools.wraps(inner)(lambda base: inner(base) + 1)
    assert run_handler_blocking(functools.partial(decorated), 10).value() == 11


def test_a_named_partial_keeps_its_keywords() -> None:
    """The function's own defaults do not replace them, inside other wrappers either."""

    def purge(days: int, *, dry_run: bool = False) -> Any:
        return [days, dry_run]

    named = _named(purge, dry_run=True)
    for function in (named, Traced(named), functools.partial(named), _named(named)):
        task = App().task(kind="purge")(function)
        assert run_handler_blocking(task.handler(), {"days": 3}).value() == [3, True]


def test_a_partial_may_stand_for_another_function() -> None:
    """As a decorator, it has all parameters of the function that it is named after."""

    def call(function: Any, first: Any) -> Any:
        return function(first)

    def double(price: int) -> int:
        return price * 2

    task = App().task(functools.update_wrapper(functools.partial(call, double), double))
    assert run_handler_blocking(task.handler(), {"price": 3}).value() == 6


def test_a_named_partial_with_variadic_arguments_keeps_its_payload() -> None:
    """Stored tasks have their first argument under the name of the bound parameter."""

    def total(first: int, *rest: int) -> int:
        return first + sum(rest)

    task = App().task(_named(total, 100))
    assert run_handler_blocking(task.handler(), {"first": 1, "rest": [2]}).value() == 103


@pytest.mark.parametrize("name", ["handler", "options", "spec", "_checked"])
def test_a_decorators_attribute_does_not_replace_a_task_method(name: str) -> None:
    """Its other attributes are still visible on the task."""
    function = Traced(_times)
    vars(function).update({name: str, "owner": "shop"})
    task: Any = App().task(function)
    assert task.options(priority=1).spec(Decimal(2), 3).priority == 1
    assert run_handler_blocking(task.handler(), {"price": "2", "factor": 3}).value() == "6"
    assert (task.owner, task.__module__, task.__doc__) == ("shop", __name__, None)
    assert name not in vars(task)


def test_an_extra_keyword_cannot_replace_the_attempt() -> None:
    """The caller refuses it, and so does the worker."""

    @App().task
    def note(*, attempt: Attempt, **fields: Any) -> Any:
        return [str(attempt), fields]

    outcome = run_handler_blocking(note.handler(), {"fields": {"attempt": 3}})
    assert outcome.is_permanent
    given: dict[str, Any] = {"attempt": 3}
    with pytest.raises(TypeError, match="attempt"):
        note.spec(**given)


async def test_a_copied_step_is_decoded_into_the_return_hint() -> None:
    """A deep copy still has no `as_type` of its own."""

    async def handler(attempt: Attempt) -> bool:
        return await attempt.step(copy.deepcopy(Step("double")), _double, Decimal(12)) == 24

    assert (await run_task(handler)).value()
