"""The SDK with SQLAlchemy and SQLModel, on which the project does not depend."""

import os
import shutil
from pathlib import Path

from tests.integrations.environments import ROOT, python_with, run


def test_rows_in_payloads_and_agents(tmp_path):
    """See `orm_cases.py`."""
    shutil.copy(Path(__file__).with_name("orm_cases.py"), tmp_path / "test_rows.py")
    env = os.environ | {"PYTHONPATH": str(ROOT / "sdk-python/src")}
    run(python_with("newest"), "-m", "pytest", "--tb=short", cwd=tmp_path, env=env)
