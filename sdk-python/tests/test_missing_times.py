"""Times that only a subclass of `datetime` can hold, such as pandas' `NaT`."""

import math
from datetime import UTC, datetime

import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
@pytest.mark.parametrize("year", [math.nan, -5000, 10000])
def test_a_time_that_datetime_cannot_hold_is_reported(codec, year, caplog):
    """It is sent as its placeholder with one warning, and a strict codec refuses it."""
    odd = type(f"{codec.__name__}Time{year}", (datetime,), {"year": year})(1, 1, 1, tzinfo=UTC)
    placeholder = datetime(1, 1, 1, tzinfo=UTC)
    with pytest.raises(PayloadError, match="in the year 1;"):
        codec(strict=True).encode({"at": odd})
    for _ in range(2):
        assert codec().encode([odd, odd]) == codec(strict=True).encode([placeholder] * 2)
    assert len(caplog.records) == 1


@pytest.mark.parametrize("year", [1, 9999])
def test_other_times_of_a_subclass_are_accepted(year):
    """The first and last years are real times."""
    value = type("Stamp", (datetime,), {})(year, 1, 1, tzinfo=UTC)
    codec = JsonCodec(strict=True)
    assert codec.decode(*codec.encode(value), datetime) == value
