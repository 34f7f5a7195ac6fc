"""What surrounds a Celery project's tasks: inspect, signals, Sentry, test workers and gevent."""

import os
import shutil
import subprocess

import pytest

from tests.bench.peers.brokers import redis
from tests.integrations.environments import ROOT, background, python_with
from tests.processes import running_server

SERVER = """
server = {grpc_addr = "127.0.0.1:0", shutdown_grace_s = 0, log_level = "error"}
pools = [{name = "celery"}, {name = "mail"}]
auth.tokens = [
  {token = "the-web-apps-token", role = "client"},
  {token = "the-workers-token", role = "worker"},
  {token = "the-operators-token", role = "admin"},
  {token = "the-probes-token", role = "metrics"},
]
"""


@pytest.fixture
def project(tmp_path):
    """The options that run a command in a copy of the project, with a server."""
    folder = shutil.copytree(ROOT / "tests/integrations/celery_monitoring", tmp_path / "project")
    with running_server(SERVER) as server:
        env = {
            "BROKER": f"cronoq://:the-web-apps-token@{server.address}",
            "PYTHONPATH": str(ROOT / "sdk-python/src"),
        }
        yield {"cwd": folder, "env": os.environ | env}


def _finish(*command, **options):
    """Returns the exit code and output of a command, none of whose processes outlives it."""
    with background(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options) as run:
        output, _ = run.communicate(timeout=600)
    return run.returncode, output


def test_monitoring_and_test_workers(project, tmp_path):
    """Runs cases.py. With a Redis URL as `BROKER`, its cases show what Celery does."""
    with redis(tmp_path) as place:
        project["env"]["REDIS_URL"] = place.url
        command = python_with("newest"), "-m", "pytest", "-x", "--tb=short", "cases.py"
        code, output = _finish(*command, **project)
    assert code == 0, output


@pytest.mark.parametrize(
    ("option", "stop"), [("--processes=1", ""), ("--slots=1", ""), ("--slots=1", "1")]
)
@pytest.mark.long
def test_tasks_and_a_stop_wait_for_the_receivers_of_worker_ready(project, option, stop):
    """The worker is connected meanwhile, and offers no slot."""
    project["env"]["STOP"] = stop
    project["env"]["BROKER"] = project["env"]["BROKER"].replace("web-apps", "operators")
    command = python_with("newest"), "-m", "cronoq.cli", "worker", "warming:app"
    code, output = _finish(*command, "--max-tasks=1", option, **project)
    assert code == 0, output
    assert (project["cwd"] / "seen").read_text() == "ready"


@pytest.mark.long
def test_a_project_that_patches_with_gevent_runs_in_greenlets(project):
    """Child processes are refused, with the reason."""
    project["env"]["BROKER"] = project["env"]["BROKER"].replace("web-apps", "operators")
    command = python_with("oldest"), "-m", "cronoq.cli", "worker", "green:app"
    code, output = _finish(*command, "--max-tasks=2", **project)
    assert (code, "gevent has patched this program" in output) == (0, True), output
    assert (project["cwd"] / "seen").read_text() == "loop: None"
    code, output = _finish(*command, "--processes=1", **project)
    assert (code, "which gevent has replaced" in " ".join(output.split())) == (2, True), output
