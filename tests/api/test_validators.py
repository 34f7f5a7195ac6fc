"""Validation and sanitizing of strings and numbers for the stores."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cronoq_server.api.messages import validators
from cronoq_server.runtime.refusals import Refused

HOUR = 3600 * 1_000_000_000


@given(st.text(st.characters(categories=["Cc", "Cs", "L", "So"]), max_size=300))
def test_cleaned_text_can_be_stored(text: str) -> None:
    """Whatever a worker says, what is left encodes as UTF-8 and has no NUL."""
    cleaned = validators.clean(text, 200)
    cleaned.encode()
    assert "\0" not in cleaned
    assert len(cleaned) <= 200


def test_bad_characters_are_replaced_one_by_one() -> None:
    """NUL and lone surrogates become U+FFFD; the rest stays."""
    assert validators.clean("a\0b\ud800c\n") == "a\ufffdb\ufffdc\n"


def test_long_text_is_cut_and_marked() -> None:
    """A megabyte of message keeps its beginning and says that it was cut."""
    cleaned = validators.clean("x" * 1_000_000)
    assert len(cleaned) == validators.MESSAGE_MAX
    assert cleaned.startswith("xxx")
    assert cleaned.endswith("(1000000 characters, cut)")
    noted = validators.clean("x" * 9000 + "\nits details were dropped")
    assert noted.endswith("cut)\nits details were dropped")
    assert len(noted) == validators.MESSAGE_MAX


def test_requested_retry_delay_is_bounded() -> None:
    """At most a day; what is no duration is no wish."""
    assert validators.clean_delay(1.5) == 1_500_000_000
    assert validators.clean_delay(1e300) == 24 * HOUR
    assert validators.clean_delay(math.inf) == 24 * HOUR
    assert validators.clean_delay(-1) is None
    assert validators.clean_delay(math.nan) is None
    assert validators.clean_delay(None) is None


def test_fraction_is_from_zero_to_one() -> None:
    """Progress beyond its bounds is brought back to them."""
    assert validators.clean_fraction(1.5) == 1.0
    assert validators.clean_fraction(-math.inf) == 0.0
    assert validators.clean_fraction(math.nan) is None


@pytest.mark.parametrize(
    ("instant", "unit"),
    [
        (1_798_000_000, "seconds"),
        (1_798_000_000_000, "milliseconds"),
        (1798 * 10**12, "microseconds"),
    ],
)
def test_an_instant_in_another_unit_is_refused_with_that_unit(instant, unit):
    """As nanoseconds it would be in 1970, and the task would run at once."""
    with pytest.raises(Refused, match=f"not_before_unix_ns.* is a time in {unit};"):
        validators.instant(instant, "not_before_unix_ns")


@pytest.mark.parametrize("instant", [0, 1, 10**9, 3600 * 10**9, 1798 * 10**15])
def test_the_epoch_in_any_zone_is_an_instant(instant):
    """Programs use it for a time that has passed."""
    assert validators.instant(instant, "ended_since_unix_ns") == instant
