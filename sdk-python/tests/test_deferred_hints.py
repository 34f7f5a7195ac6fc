"""The return hint of a step whose other hints only a type checker can evaluate."""

from decimal import Decimal

import pytest

from cronoq._codec.hints import NO_HINT, return_type


def define(signature: str):
    """A function with deferred annotations."""
    scope = {"Decimal": Decimal}
    exec(f"def step{signature}: ...", scope)
    return scope["step"]


@pytest.mark.parametrize("hint", ["Unimported", "Decimal[int]"])
def test_only_the_return_hint_must_resolve(hint):
    """A parameter's type may be imported under `TYPE_CHECKING`, or be generic only in stubs."""
    assert return_type(define(f"(db: {hint}) -> list[Decimal]")) == list[Decimal]
    assert return_type(define(f"(db: {hint})")) is NO_HINT
    with pytest.raises(NameError, match="Missing"):
        return_type(define(f"(db: {hint}) -> list[Missing]"))


def test_a_parameter_may_name_a_submodule_that_is_not_imported():
    """Evaluating such a hint raises `AttributeError`, as a builtin's missing hints do."""
    assert return_type(define("(db: Decimal.missing) -> list[Decimal]")) == list[Decimal]
    assert return_type(define("(db: Decimal.missing)")) is NO_HINT
    assert return_type(print) is NO_HINT
