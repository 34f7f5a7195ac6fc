"""pendulum's types in payloads; `test_libraries.py` runs this."""

# ruff: noqa: D103

from datetime import timedelta

import pendulum
import pytest
from pydantic import create_model

from cronoq import JsonCodec, PayloadError

CODEC = JsonCodec(strict=True)


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/St_Johns", "UTC", None])
def test_a_restored_time_computes_as_the_sent_one(zone):
    sent = pendulum.datetime(2027, 1, 31, microsecond=5, tz=zone)
    got = CODEC.decode(*CODEC.encode(sent), pendulum.DateTime)
    assert got.add(days=1, hours=1).isoformat() == sent.add(days=1, hours=1).isoformat()


def test_months_are_a_loss_unless_they_lie_between_two_times():
    month = pendulum.duration(months=1)
    for lossy in month, create_model("Plan", every=timedelta)(every=month):
        with pytest.raises(PayloadError, match="months"):
            CODEC.encode(lossy)
    between = pendulum.datetime(2027, 3, 1) - pendulum.datetime(2027, 2, 1)
    for exact in between, pendulum.duration(weeks=4):
        assert CODEC.decode(*CODEC.encode(exact), timedelta) == timedelta(days=28)
