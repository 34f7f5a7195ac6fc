"""Instants and durations of other libraries in options."""

from datetime import UTC, datetime

import numpy as np
import pytest

from cronoq._durations import seconds
from cronoq.transport._convert import unix_ns


def test_an_instant_may_have_its_own_arithmetic():
    """That of pendulum has."""

    class Instant(datetime):
        def __sub__(self, other):
            return object()

    assert unix_ns(Instant(1970, 1, 1, 0, 0, 2, 5, tzinfo=UTC)) == 2_000_005_000


def test_a_numpy_duration_is_not_taken_for_seconds():
    """Its number is in its own unit."""
    assert seconds(np.float32(2)) == 2
    with pytest.raises(TypeError, match="timedelta64"):
        seconds(np.timedelta64(2, "M"))
