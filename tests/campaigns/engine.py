"""The engine's brute-force comparisons at full size: placement by seed, and cron by year."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys

TESTS = ("tests/engine/test_placement_fuzz.py", "tests/engine/test_cron.py")


def main(arguments: list[str]) -> int:
    """Runs the tests in their long form; unknown arguments go to pytest."""
    parser = argparse.ArgumentParser(prog="campaign engine")
    parser.add_argument("--seeds", type=int, default=20_000, help="random worlds for placement")
    wanted, rest = parser.parse_known_args(arguments)
    env = os.environ | {"CRONOQ_PLACEMENT_SEEDS": str(wanted.seeds), "CRONOQ_WHOLE_SPAN": "1"}
    pytest = (sys.executable, "-m", "pytest", "-q", "-o", "faulthandler_timeout=0")
    return subprocess.call([*pytest, *TESTS, *rest], env=env)
