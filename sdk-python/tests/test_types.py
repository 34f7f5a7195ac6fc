"""Type checkers find the mistakes in `typed_program.py`, and nothing else."""

import subprocess
import sys
from pathlib import Path


def test_mypy_checks_arguments_and_infers_results():
    """Under the repository's strict settings, an unused `type: ignore` is an error."""
    program = Path(__file__).with_name("typed_program.py")
    command = [sys.executable, "-m", "mypy", program]
    done = subprocess.run(command, cwd=program.parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
