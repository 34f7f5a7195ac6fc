"""Number formatting in the console."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

SOURCE = (
    Path(__file__).resolve().parents[2] / "server/src/cronoq_server/api/console/static/format.js"
)


def written(call: str, source: Path = SOURCE):
    """What a call of the module returns."""
    program = f"{source.read_text(encoding='utf-8')}\nconsole.log(JSON.stringify({call}));"
    command = ["node", "--input-type=module"]
    done = subprocess.run(command, input=program, capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("0", "0 s"),
        ("0.000250", "250 µs"),
        ("0.0015", "1.5 ms"),
        ("0.010", "10 ms"),
        ("0.5", "500 ms"),
        ("0.75", "750 ms"),
        ("0.9999", "1000 ms"),
        ("1", "1 s"),
        ("10", "10 s"),
        ("12.345", "12.3 s"),
        ("100", "100 s"),
        ("119.9", "120 s"),
        ("600", "10 min"),
        ("7200", "2.0 h"),
        ("null", "–"),
    ],
)
def test_lengths_of_time_keep_their_zeros(value: str, text: str) -> None:
    """Only zeros behind the point are left out."""
    assert written(f"seconds({value})") == text


@pytest.mark.parametrize(
    ("value", "text"),
    [("0", "0/s"), ("0.5", "0.5/s"), ("10", "10/s"), ("99.6", "100/s"), ("1234.5", "1,235/s")],
)
def test_rates_are_plain_numbers(value: str, text: str) -> None:
    """No exponent, whatever the size."""
    assert written(f"rate({value})") == text


@pytest.mark.parametrize(
    "text",
    [
        'Traceback (most recent call last):\n  File "a.py", line 1, in cause\nKeyError: 1\n\n'
        "The above exception was the direct cause of the following exception:\n\n"
        'Traceback (most recent call last):\n  File "a.py", line 9, in outer\n    call()\n'
        '  File "a.py", line 3, in inner\n    raise E\nE: broken',
        "E: broken\n    at inner (a.js:3:1)\n    at outer (a.js:9:1)",
        "E: broken\ngoroutine 7 [running]:\nmain.inner()\n\t/a.go:3 +0x1\nmain.outer()\n\t/a.go:9",
        "E: broken\n\nStack backtrace:\n   0: app::inner\n      at ./a.rs:3:1\n   1: app::outer",
    ],
    ids=["python", "javascript", "go", "rust"],
)
def test_the_innermost_frame_of_the_last_error_comes_first(text: str) -> None:
    """In each SDK's language."""
    last = written(f"exceptions({json.dumps(text)})", SOURCE.with_name("frames.js"))[0]
    inner, outer = last["frames"]

    assert last["message"].startswith("E: broken")
    assert "inner" in inner["place"]
    assert "outer" in outer["place"]


@pytest.mark.parametrize("summary", ["", "E: invalid\n\n"])
def test_an_error_keeps_its_repeated_lines(summary: str) -> None:
    """Two fields can have the same fault. Only a summary above the traceback is left out."""
    message = "E: invalid\nwidth\n  not a number\n\nheight\n  not a number\n\nE: invalid"
    text = f'{summary}Traceback (most recent call last):\n  File "a.py", line 1, in f\n{message}'
    (error,) = written(f"exceptions({json.dumps(text)})", SOURCE.with_name("frames.js"))

    assert error["message"] == message


def test_a_range_that_began_on_another_day_ends_with_a_date() -> None:
    """A bare time would read as one of that day."""
    assert written("((now) => instant(nanos(now), '1') === day.format(now))(Date.now())")


def test_names_are_matched_as_by_the_server() -> None:
    """Otherwise a page would hide rows that the server found."""
    pairs = '[["ΠΡΟΣΦΟΡΑ", "ΠΡΟΣ"], ["STRAẞE", "strasse"], ["a", "b"]]'
    assert written(f"{pairs}.map((pair) => includesInAnyCase(...pair))") == [True, True, False]
