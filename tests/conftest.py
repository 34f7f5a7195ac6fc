"""Settings for all tests: repeatable property tests, and cheap garbage collections.

Warnings are errors, tests have no retries and no time limits of their own; see the root pyproject.
"""

import gc
import sys

import pytest
from hypothesis import HealthCheck, settings

# The same examples in every run: a failure is found again by running the test again.
settings.register_profile(
    "cronoq",
    deadline=None,
    derandomize=True,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("cronoq")


def pytest_collection_finish():
    """Keeps imported modules and collected tests out of all garbage collections.

    An in-process server would unfreeze and scan them whenever it starts or stops leading, which
    takes longer than most tests. Here it collects young objects only; see `production_gc`.
    """
    gc.freeze()
    if app := sys.modules.get("cronoq_server.app"):
        from cronoq_server.runtime.collector import THRESHOLDS

        gc.set_threshold(*THRESHOLDS)
        app.tune_gc = app.unfreeze_gc = lambda: gc.collect(1)


@pytest.fixture
def production_gc(monkeypatch):
    """In-process servers freeze and unfreeze objects as a server process does."""
    from cronoq_server import app, runtime

    monkeypatch.setattr(app, "tune_gc", runtime.tune_gc)
    monkeypatch.setattr(app, "unfreeze_gc", runtime.unfreeze_gc)
    yield
    gc.collect()
    gc.freeze()
