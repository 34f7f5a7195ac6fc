"""A model's `Decimal` keeps the digits of a JSON number, or the loss is reported."""

import dataclasses
import json
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    RootModel,
    create_model,
)

from cronoq import JsonCodec, PayloadError

LONG = "12345678901234567.891"
EXACT = Decimal(LONG)


@dataclasses.dataclass
class Price:
    """A record that pydantic reads."""

    amount: Decimal


class Tree(BaseModel, strict=True):
    """Has an alias, and refers to itself."""

    amount: Decimal = Field(alias="N")
    below: "Tree | None" = None


def read(hint: Any, text: str, *, strict: bool = True) -> Any:
    """Reads a field beside a float with the same digits; `#` stands for them."""
    model = create_model(f"Model{id(hint)}", field=(hint, ...), ratio=(float, ...))
    payload = f'{{"field":{text},"ratio":#,"unknown":#}}'.replace("#", LONG).encode()
    value = JsonCodec(strict=strict).decode(payload, "application/json", model)
    assert value.ratio == float(LONG)
    return value.field


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (Decimal, "#", EXACT),
        (Decimal, "1E-400", Decimal("1e-400")),
        (Decimal, "1.10", Decimal("1.1")),
        (Annotated[Decimal, Field(gt=0), AfterValidator(lambda n: -n)], "#", -EXACT),
        (dict[str, list[Decimal | None]], '{"a":[#,null]}', {"a": [EXACT, None]}),
        (tuple[Any, Decimal, str], '[#,#," #"]', (float(LONG), EXACT, f" {LONG}")),
        (tuple[Decimal, ...], "[#,#]", (EXACT, EXACT)),
        (tuple[Decimal, bytes], "[#,[255]]", (EXACT, b"\xff")),
        (Price, '{"amount":#}', Price(EXACT)),
        (RootModel[set[Decimal]], "[#]", RootModel[set[Decimal]]({EXACT})),
        (Tree, '{"N":#,"below":{"amount":#}}', Tree(N=EXACT, below=Tree(N=EXACT))),
        (float | Decimal, "#", float(LONG)),
        (tuple[Decimal, float], "[#,NaN]", (EXACT, float("nan"))),
    ],
)
def test_only_decimals_gain_digits(hint, text, expected):
    """Other fields, and numbers that a float holds, are read as pydantic does."""
    assert repr(read(hint, text)) == repr(expected)


@pytest.mark.parametrize(
    "hint",
    [
        Decimal | str,
        Annotated[Decimal, BeforeValidator(lambda number: number + 0)],
        Annotated[Decimal, Field(decimal_places=2)],
    ],
)
def test_rounding_that_a_program_may_need_is_reported(hint, caplog):
    """Text would pick another member or fail a validator, and all digits break a constraint."""
    assert read(hint, "#", strict=False) == round(EXACT)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    with pytest.raises(PayloadError):
        read(hint, "#")


def test_ordinary_floats_are_not_examined_one_by_one(monkeypatch):
    """That would take many times as long as reading a vector."""
    model = create_model("Embedding", cost=(Decimal, ...), vector=(list[float], ...))
    vector = [1 / 3, 1e-5 / 3, 1e30 / 3]
    payload = json.dumps({"cost": 1.5, "vector": vector}).encode()
    with monkeypatch.context() as patch:
        patch.delattr(json, "loads")
        assert JsonCodec().decode(payload, "application/json", model).vector == vector


@pytest.mark.parametrize("media", ["json", "msgpack"])
def test_rounding_inside_a_json_field_is_reported(media):
    """Pydantic parses that text itself; a float or a string in it loses nothing."""
    model = create_model("Nested", field=(Json[tuple[Decimal, float]], ...))

    def decode(text: str) -> Any:
        payload = getattr(msgspec, media).encode({"field": text.replace("#", LONG)})
        return JsonCodec(strict=True).decode(payload, f"application/{media}", model).field

    assert decode('["#",#]') == (EXACT, float(LONG))
    with pytest.raises(PayloadError):
        decode("[#,1]")
