"""Settings for all tests: repeatable property tests, and cheap in-process servers.

Warnings are errors, tests have no retries and no time limits of their own; see the root pyproject.
"""

import gc
import sys
from pathlib import Path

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


@pytest.fixture(scope="session", autouse=True)
def _cgroups_read_once():
    """Reads this machine's cgroup limits once, since that is most of the cost of building a server.

    Server processes, and tests with a root directory of their own, still read the files.
    """
    with pytest.MonkeyPatch.context() as patch:
        if cgroups := sys.modules.get("cronoq_server.cgroups"):
            read, real = cgroups.limiting, Path("/")
            own = list(read(real))
            patch.setattr(
                cgroups, "limiting", lambda root: iter(own) if root == real else read(root)
            )
        yield


@pytest.fixture
def production_gc(monkeypatch):
    """In-process servers freeze and unfreeze objects as a server process does."""
    from cronoq_server import app, runtime

    monkeypatch.setattr(app, "tune_gc", runtime.tune_gc)
    monkeypatch.setattr(app, "unfreeze_gc", runtime.unfreeze_gc)
    yield
    gc.collect()
    gc.freeze()
