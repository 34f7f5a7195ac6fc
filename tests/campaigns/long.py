"""Runs the tests that are too slow for CI: `./justw campaign long`.

They are those marked `long`, all scenarios of the Java example, the links and examples of Rust's
reference, the tests of the history checker, and a fresh run of the code generators.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence


def main(arguments: Sequence[str]) -> int:
    """The arguments go to pytest."""
    commands = (
        (sys.executable, "-m", "pytest", "-q", "-m", "long", *arguments),
        (sys.executable, "-m", "cronoq_conformance", "--quiet", "--lang=java", "--jobs=2"),
        ("just", "sdk-rust-doc"),
        ("just", "history"),
        ("just", "gen-check"),
    )
    codes = [subprocess.call(command) for command in commands]
    return int(any(codes))
