"""docs/celery.md, and the project of examples/celery/README.md on both brokers."""

import json
import os
import shutil
import subprocess

import pytest

from cronoq import ScheduleSpec, TaskFilter, TaskSpec
from cronoq.blocking import Client
from tests.bench.peers.brokers import redis
from tests.campaigns.celery import operations_tests
from tests.integrations.environments import PATIENCE_S, ROOT, background, python_with, run
from tests.ports import free_port
from tests.processes import running_server

HERE = ROOT / "tests/integrations"
FAST_RETRIES = "retry = {initial_backoff_s = 0.01}"
SERVER = f"""
server = {{grpc_addr = "127.0.0.1:0", shutdown_grace_s = 0, log_level = "error"}}
pools = [{{name = "celery", {FAST_RETRIES}}}, {{name = "mail", {FAST_RETRIES}}}]
"""
FORGETFUL = SERVER + "limits.key_retention_s = 0"
SHARDS = """
shards = [
  {{name = "up", number = 1, pools = ["celery"], endpoint = "http://127.0.0.1:{own}"}},
  {{name = "down", number = 2, pools = ["mail"], endpoint = "http://127.0.0.1:{down}"}},
]
"""
TOKENS = """
auth.tokens = [
  {token = "the-web-apps-token", role = "client"},
  {token = "the-one-queues-token", role = "client", pools = ["celery"]},
  {token = "the-one-tenants-token", role = "client", tenant = "a"},
  {token = "the-workers-token", role = "worker"},
  {token = "the-operators-token", role = "admin"},
]
"""


@pytest.fixture
def project(tmp_path):
    """The options that run a command in a copy of the example, with a Redis."""
    folder = shutil.copytree(ROOT / "examples/celery", tmp_path / "project")
    with redis(tmp_path) as place:
        env = {"REDIS_URL": place.url, "PYTHONPATH": str(ROOT / "sdk-python/src")}
        yield {"cwd": folder, "env": os.environ | env | {"C_FORCE_ROOT": "1"}}


@pytest.mark.long
def test_the_example_on_celerys_worker(project):
    """Shows that the example's tests describe Celery."""
    python = python_with("newest")
    with background(python, "-m", "celery", "-A", "proj", "worker", "--beat", **project):
        run(python, "-m", "pytest", "-x", "--tb=short", **project)


@pytest.mark.parametrize("version", ["newest", pytest.param("oldest", marks=pytest.mark.long)])
def test_the_example_on_cronoq(version, project):
    """The same tests, and those of what only cronoq does, with each supported end of Celery."""
    python = python_with(version)
    shutil.copy(HERE / "celery_cases.py", project["cwd"] / "test_z_cronoq.py")
    shutil.copy(HERE / "celery_cut_offs.py", project["cwd"] / "test_z_cut_offs.py")
    shutil.copy(HERE / "celery_crashes.py", project["cwd"] / "proj/crashes.py")
    with (project["cwd"] / "proj/tasks.py").open("a") as tasks:
        tasks.write("import proj.crashes\n")
    with (
        running_server(SERVER) as server,
        running_server(FORGETFUL) as forgetful,
        Client(server.address) as client,
    ):
        removed = TaskSpec("celery.beat:proj", "removed", pool="celery")
        client.put_schedule(ScheduleSpec(name="proj:removed", cron="@yearly", template=removed))
        project["env"] |= {
            "PROJ_SETTINGS": "proj.settings_cronoq",
            "CRONOQ_URL": f"cronoq://{server.address}",
            "FORGETFUL_URL": f"cronoq://{forgetful.address}",
            "CLOSED_PORT": str(free_port()),
        }
        with background(python, "-m", "cronoq.cli", "worker", "proj.celery:app", **project):
            run(python, "-m", "pytest", "--maxfail=5", "--tb=short", **project)


@pytest.mark.long
def test_deploys_outages_and_beat_on_both_brokers():
    """The quick forms; `./justw campaign celery` runs all."""
    done = operations_tests("newest", "-x", "-m", "not long", capture_output=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_a_shard_that_is_down_holds_up_no_other(tmp_path):
    """The worker starts, and runs an occurrence and a retry. Only `revoke` needs both shards."""
    python, own, down = python_with("newest"), free_port(), free_port()
    shutil.copy(HERE / "celery_shards.py", tmp_path)
    config = SERVER.replace("127.0.0.1:0", f"127.0.0.1:{own}") + SHARDS.format(own=own, down=down)
    env = {"CRONOQ_URL": f"cronoq://127.0.0.1:{own}", "PYTHONPATH": str(ROOT / "sdk-python/src")}
    options = {"cwd": tmp_path, "env": os.environ | env}
    with running_server(config, "--shard=up") as server, Client(server.address) as client:
        client.submit("celery.beat:sharded", "report", pool="celery")
        command = "-m", "cronoq.cli", "worker", "celery_shards:app", "--slots=1", "--max-tasks=3"
        with background(python, *command, **options) as worker:
            assert (worker.wait(PATIENCE_S), (tmp_path / "reported").exists()) == (0, True)
        done = subprocess.run(
            [python, "celery_shards.py"],
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            **options,
        )
    assert "OperationalError" in done.stderr


@pytest.mark.long
def test_revocations_in_shards_that_cannot_be_read(tmp_path):
    """Runs the cases of `celery_other_shards.py`."""
    own, down = free_port(), free_port()
    shutil.copy(HERE / "celery_other_shards.py", tmp_path / "test_shards.py")
    config = SERVER.replace(":0", f":{own}") + SHARDS.format(own=own, down=down) + TOKENS
    with running_server(config, "--shard=up") as sharded, running_server(SERVER) as plain:
        env = {"SHARDED": sharded.address, "UNSHARDED": plain.address, "DOWN": f"127.0.0.1:{down}"}
        env = os.environ | env | {"PYTHONPATH": str(ROOT / "sdk-python/src")}
        run(python_with("newest"), "-m", "pytest", "--tb=short", cwd=tmp_path, env=env)


@pytest.mark.long
def test_a_revocation_reaches_a_shard_that_only_a_call_site_names(tmp_path):
    """A redrive still overrides the revocation of a task that existed."""
    python, own, other = python_with("newest"), free_port(), free_port()
    shutil.copy(HERE / "celery_shards.py", tmp_path)
    config = SERVER + SHARDS.format(own=own, down=other)
    env = {"CRONOQ_URL": f"cronoq://127.0.0.1:{own}", "PYTHONPATH": str(ROOT / "sdk-python/src")}
    options = {"cwd": tmp_path, "env": os.environ | env}
    with (
        running_server(config.replace(":0", f":{other}"), "--shard=down") as server,
        running_server(config.replace(":0", f":{own}"), "--shard=up"),
        Client(server.address) as client,
    ):
        while client.pools().unavailable_shards:
            pass
        run(python, "-c", "import celery_shards as s; s.revoke_in_an_unnamed_queue()", **options)
        tasks = list(client.list(TaskFilter(kinds=["celery.accumulate"])))
        client.retry(tasks[1])
        command = "-m", "cronoq.cli", "worker", "celery_shards:app", "--slots=1", "--pool=mail"
        run(python, *command, "--max-tasks=3", **options)
        ends = [client.get(task).status.name for task in tasks]
    assert ends == ["CANCELLED", "SUCCEEDED", "SUCCEEDED"]


@pytest.mark.long
def test_django_with_sentry_and_tokens(tmp_path):
    """Each final failure is one event, and the worker names what it ignores and lacks."""
    python = python_with("newest")
    folder = shutil.copytree(HERE / "celery_django", tmp_path / "project")
    with running_server(SERVER + TOKENS) as server:
        url = f"cronoq://:the-web-apps-token@{server.address}"
        env = os.environ | {"CRONOQ_URL": url, "PYTHONPATH": str(ROOT / "sdk-python/src")}
        run(python, "publish.py", cwd=folder, env=env)
        command = python, "-m", "cronoq.cli", "worker", "mysite.celery:app", "--processes=1"
        with (
            Client(server.address, token="the-operators-token") as client,
            (tmp_path / "log").open("w") as log,
            background(*command, "--max-tasks=4", cwd=folder, env=env, stderr=log) as worker,
        ):
            code, schedules = worker.wait(PATIENCE_S), client.schedules()
    printed = (tmp_path / "log").read_text()
    assert code == 0, printed
    assert [(info.name, info.every_s) for info in schedules] == [("mysite:count", 3600)]
    assert "worker_send_task_events is ignored" in printed
    assert '[[pools]]\nname = "video"' in printed
    assert (folder / "count").read_text() == "1"
    events = [json.loads(line) for line in (folder / "sentry.jsonl").read_text().splitlines()]
    (raised,) = (event for event in events if "exception" in event)
    (killed,) = (event for event in events if "exception" not in event)
    assert raised["exception"]["values"][-1]["value"] == "order 7"
    assert raised["extra"]["celery-job"]["task_name"] == "shop.tasks.charge"
    assert "time limit" in killed["logentry"]["formatted"]


@pytest.mark.long
def test_django_on_threads(tmp_path):
    """The worker's signals may use the database, and unenforced time limits are named."""
    python = python_with("newest")
    folder = shutil.copytree(HERE / "celery_django", tmp_path / "project")
    with running_server(SERVER + TOKENS) as server:
        url = f"cronoq://:the-web-apps-token@{server.address}"
        env = os.environ | {"CRONOQ_URL": url, "PYTHONPATH": str(ROOT / "sdk-python/src")}
        run(python, "publish.py", cwd=folder, env=env)
        command = "-m", "cronoq.cli", "worker", "mysite.celery:app", "--slots=1", "--max-tasks=1"
        done = subprocess.run(
            [python, *command],
            cwd=folder,
            env=env,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert "time limits are not enforced" in done.stderr
    assert (folder / "count").read_text() == "1"
