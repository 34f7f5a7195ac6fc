"""Runs the tests that are too slow for CI: `./justw campaign long`, about ten minutes.

They are those marked `long`, and all scenarios of the Java example.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence


def main(arguments: Sequence[str]) -> int:
    """The arguments go to pytest."""
    commands = (
        ("pytest", "-q", "-m", "long", *arguments),
        ("cronoq_conformance", "--quiet", "--lang=java", "--jobs=2"),
    )
    codes = [subprocess.call([sys.executable, "-m", *command]) for command in commands]
    return int(any(codes))
