"""A pydantic union reads the same member from both codecs."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Literal

import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec

DAY, MIDNIGHT = date(2026, 3, 1), datetime(2026, 3, 1, tzinfo=UTC)


@dataclass
class Event:
    """A record inside a model."""

    at: datetime | date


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
