"""The SDK with Pydantic AI, SQLAlchemy, SQLModel and pendulum, which the main tests lack."""

import os
import shutil
from pathlib import Path

import pytest

from tests.integrations.environments import ROOT, python_with, run


@pytest.mark.long
def test_their_types_in_payloads_and_agents(tmp_path):
    """See the files of cases."""
    for name in "hook_cases.py", "orm_cases.py", "pendulum_cases.py", "validation_cases.py":
        shutil.copy(Path(__file__).with_name(name), tmp_path / f"test_{name}")
    env = os.environ | {"PYTHONPATH": str(ROOT / "sdk-python/src")}
    run(python_with("newest"), "-m", "pytest", "--tb=short", cwd=tmp_path, env=env)
