"""Runs the example Celery project through deploys, outages and each arrangement of beat.

`./justw campaign celery [PYTEST ARGUMENTS]` takes about fifteen minutes. Each test runs on Redis
with Celery's own worker, and on cronoq. Further ones mix in the last release's server or workers.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from typing import Any

from tests.bench.peers.brokers import redis_program
from tests.integrations.environments import ROOT, python_with
from tests.processes import SERVER
from tests.released.sources import LATEST, released_path

_NOTHING_SELECTED = 5  # pytest's exit code


def operations_tests(
    frameworks: str,
    *arguments: str,
    path: str = "operations",
    env: Mapping[str, str] | None = None,
    **options: Any,
) -> subprocess.CompletedProcess[str]:
    """Runs the tests in `examples/celery/operations` with the `newest` or `oldest` frameworks."""
    env = {
        "CRONOQ_SERVER": shlex.join(SERVER),
        "REDIS_SERVER": redis_program(),
        "PYTHONPATH": str(ROOT / "sdk-python/src"),
        **(env or {}),
    }
    command = python_with(frameworks), "-m", "pytest", "-p", "no:cacheprovider", "--tb=short"
    return subprocess.run(
        [*command, path, *arguments],
        cwd=ROOT / "examples/celery",
        env=os.environ | env,
        text=True,
        **options,
    )


def main(arguments: Sequence[str]) -> int:
    """django-celery-beat needs the oldest Django, and the release needs the newest protobuf."""
    with tempfile.TemporaryDirectory() as folder:
        cases = shutil.copy(ROOT / "tests/released/celery_cases.py", f"{folder}/test_released.py")
        env = {"RELEASED_PATH": released_path(LATEST)}
        options = "-c", "pytest.ini", "-o", "pythonpath=operations", *arguments
        mixed = operations_tests("newest", *options, path=cases, env=env)
    codes = {mixed.returncode, operations_tests("oldest", *arguments).returncode}
    return max(codes - {_NOTHING_SELECTED}, default=_NOTHING_SELECTED)
