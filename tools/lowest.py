"""Runs Python tests with the lowest versions of the direct dependencies that the packages allow.

The environment is kept in build/lowest. Arguments go to pytest.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Sequence

from tools.quickstart import ROOT

VENV = ROOT / "build/lowest"
PACKAGES = ("-e", "./server", "-e", "./sdk-python[cli,otel,pydantic]")
TEST_TOOLS = (
    "attrs",
    "gevent",
    "fastapi",
    "grimp",
    "hypothesis",
    "mypy",
    "numpy",
    "playwright",
    "psutil",
    "pytest",
    "pytest-asyncio",
    "pyyaml",
    "ruff",
    "schemathesis",
    "standardwebhooks",
    "trustme",
)
# Old libraries use what Python and their own, newer dependencies have deprecated since.
OLD_WARNINGS = ("-Wignore::DeprecationWarning", "-Wignore::SyntaxWarning")
DEFAULT_TESTS = (
    "tests/stores/test_postgres.py",  # first: its conftest must precede any import of the suite
    "tests/api",
    "tests/cli",
    "tests/engine/test_cron.py",
    "tests/engine/test_cron_pattern.py",
    "tests/figures",
    "tests/outbox",
    "sdk-python/tests",
)


def locked_tools() -> list[str]:
    """Return the test tools at their locked versions: their lower bounds are not under test."""
    lock = (ROOT / "requirements/dev.txt").read_text("utf-8")
    pins = re.finditer(r"^([\w-]+)==[^\\\n]+", lock, re.MULTILINE)
    return [pin[0].strip() for pin in pins if pin[1] in TEST_TOOLS]


def main(arguments: Sequence[str]) -> int:
    """Make the environment, run pytest in it, and return the exit code."""
    python = str(VENV / "bin/python")
    env = os.environ | {"PATH": f"{VENV / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    install = ("uv", "pip", "install", "--quiet", "--system-certs", "--python", python)
    for command in (
        (sys.executable, "-m", "venv", "--clear", "--without-pip", str(VENV)),
        (*install, "--resolution", "lowest-direct", *PACKAGES, *locked_tools()),
        (python, "-m", "pytest", *OLD_WARNINGS, *(arguments or DEFAULT_TESTS)),
    ):
        if code := subprocess.run(command, cwd=ROOT, env=env, check=False).returncode:
            return code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
