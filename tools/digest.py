"""Condenses a failed part of the full check to one line per failed test: its name and its error."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from pathlib import Path

LINES_MAX = 20
LINE_LENGTH_MAX = 300

# The groups of a match make its line.
FAILURES = re.compile(
    "|".join(
        (
            r"^ *--- FAIL: (\S+).*(?:\n +(?!---)(\S.*))?",  # Go
            r"^(panic: .*)(?:\n\trunning tests:((?:\n\t\t.*)+))?",  # Go, also its timeout
            r"^thread '(.*?)'.* panicked at (.*):\n(.*)",  # Rust
            r"^(error(?:\[\w+\])?: .*)\n +--> (.*)",  # rustc and clippy
            r"^test at .*\n✖ (.*)\n(.*)",  # Node
            r"^(\S+: error\b.*)",  # mypy and tsc
            # pytest's stack dump after a hang or a crash
            r'(Timeout \(.*\)|Fatal Python error: .*)(?s:.*?)File ".*/(test_\w+\.py)", (.*)',
            r"^(cut off after .*)",
        )
    ),
    re.MULTILINE,
)


def from_report(report: Path) -> list[str]:
    """Return the tests of a JUnit report that did not pass."""
    if not report.exists():
        return []
    return [
        f"{case.get('classname')}.{case.get('name')}: {result.get('message') or result.tag}"
        for case in ElementTree.parse(report).iter("testcase")
        for result in case
        if result.tag in ("failure", "error", "skipped")
    ]


def from_output(output: str) -> list[str]:
    """Return the failures in a command's output, or its last lines if none is recognised."""
    found = [": ".join(filter(None, match.groups())) for match in FAILURES.finditer(output)]
    return found or [line for line in output.splitlines() if line.strip()][-4:] or ["no output"]


def digest(failures: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the lines to print. Parts take turns, so one with many failures hides no other."""
    lines = [
        " ".join(f"FAILED {part}: {failure}".split())[:LINE_LENGTH_MAX]
        for turn in zip_longest(*failures.values())
        for part, failure in zip(failures, turn, strict=True)
        if failure
    ]
    hidden = len(lines) - LINES_MAX
    return lines[:LINES_MAX] + ([f"and {hidden} more"] if hidden > 0 else [])
