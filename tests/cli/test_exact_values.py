"""Instants, payloads and outputs mean what was written."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest
import typer

from cronoq.cli.inputs import instant, typed_instant


@pytest.fixture
def new_york():
    """Its clocks go forward on 2026-03-08 at 07:00 UTC, and back on 2026-11-01 at 06:00 UTC."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("new_york")
@pytest.mark.parametrize(
    "text",
    [
        "20270102123000Z",
        "202701021230Z",
        "20270102123000",
        "20270102133000.000+0100",
        "20270102T1230",
        "2027-01-02_12:30",
        "2027-01-02 13:30:00 +0100",
        "2027-01-02t12:30:00,000000000Z",
        "2026-W53-6T12:30Z",
    ],
)
def test_the_forms_of_an_instant_agree(text):
    """A digit is never the separator of date and time."""
    assert typed_instant(text, "--at") == datetime(2027, 1, 2, 12, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    [
        "1801011200000",
        "2027-01-02112:30",
        "2027-01-021230Z",
        "2027-01-02T123Z",
        "2027-01-02 12.30",
        "2027-01-02 12:30.5",
        "2027-01-02T12:30+05.30",
    ],
)
def test_an_instant_that_python_misreads_is_refused(text):
    """The first is Unix time in milliseconds."""
    with pytest.raises(typer.BadParameter, match="ISO 8601"):
        instant(text, "--at")
