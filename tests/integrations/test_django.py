"""The backend of docs/django.md, and the project of examples/django/README.md."""

import re
import shutil
import subprocess

import httpx
import pytest

from cronoq import TaskFilter
from cronoq.testing import find_server
from tests.integrations.environments import (
    PATIENCE_S,
    ROOT,
    background,
    page_with,
    python_with,
    run,
)
from tests.ports import free_port

API_CASES = ("ThroughOutbox OnCommit InTestCase Setup", "Retries Command")
PROCESS_CASES = ("Deployments", "Processes")


@pytest.mark.parametrize(
    ("version", "cases"),
    [
        *(("newest", cases) for cases in API_CASES),
        *(pytest.param("newest", cases, marks=pytest.mark.long) for cases in PROCESS_CASES),
        *(
            pytest.param("oldest", cases, marks=pytest.mark.long)
            for cases in API_CASES + PROCESS_CASES
        ),
    ],
)
def test_backend(version, cases, env, tmp_path):
    """Django 6 with its own tasks, and Django 4.2 with `django-tasks`."""
    project = shutil.copytree(ROOT / "tests/integrations/django_project", tmp_path / "project")
    command = python_with(version), "-m", "unittest", "-v"
    command += tuple(f"backend_cases.{name}" for name in cases.split())
    env = env | {"DJANGO_SETTINGS_MODULE": "shop.settings"}
    with background(*command, cwd=project, env=env) as cases:
        assert cases.wait(PATIENCE_S) == 0


def test_the_fixture_takes_the_place_of_the_settings(env, client, tmp_path):
    """The project's server and outbox get nothing."""
    project = shutil.copytree(ROOT / "tests/integrations/django_project", tmp_path / "project")
    env = env | {"DJANGO_SETTINGS_MODULE": "shop.settings", "CRONOQ_SERVER": find_server()}
    command = python_with("newest"), "-m", "pytest", "-p", "pytest_cronoq", "fixture_cases.py"
    assert "4 passed" in run(*command, cwd=project, env=env)
    assert not list(client.list(TaskFilter(kinds=["shop.tasks.purge"], pools=["idle"])))


@pytest.mark.parametrize("name", ["schema.sql", "remove.sql"])
def test_the_migration_has_the_servers_sql(name):
    """The SDK cannot import it."""
    copy = ROOT / "sdk-python/src/cronoq/django/outbox" / name
    assert copy.read_bytes() == (ROOT / "server/src/cronoq_server/outbox" / name).read_bytes()


@pytest.mark.long
async def test_example(env, tmp_path):
    """A text is posted, its result appears, and the admin links to the task."""
    data = shutil.ignore_patterns("*.sqlite3*")
    project = shutil.copytree(ROOT / "examples/django", tmp_path / "project", ignore=data)
    site, queue, console = (f"127.0.0.1:{free_port()}" for _ in range(3))
    env = env | {"QUEUE_ADDRESS": queue, "CONSOLE_ADDRESS": console, "CRONOQ_SERVER": find_server()}
    command = python_with("newest"), project / "run.py", site
    with background(*command, env=env, stdout=subprocess.PIPE) as process:
        password = process.stdout.readline().split()[-1]
        async with httpx.AsyncClient(base_url=f"http://{site}", timeout=60, trust_env=False) as web:
            await page_with(web, "/")
            web.headers["X-CSRFToken"] = web.cookies["csrftoken"]
            posted = await web.post("/", data={"text": "One two, one."})
            page = await page_with(web, posted.headers["location"], "Successful: 3 words")
            assert "one: 2" in page.text
            await web.post("/admin/login/", data={"username": "admin", "password": password})
            admin = await web.get("/admin/reports/report/")
            [key] = re.findall(rf'{console}/#/tasks\?key=(\w+)"', admin.text)
            assert "succeeded" in (await web.get(f"http://{console}/v1/tasks?key={key}")).text
