"""The workers of Celery and Django start with their schedules although a shard is down."""

import asyncio
import os

import pytest

from cronoq import Client, ScheduleSpec, TaskSpec
from tests.integrations.environments import ROOT, background, python_with
from tests.outbox.rig import eventually
from tests.sharding.conftest import sharded

CELERY = """
import os, celery, cronoq.celery

app = celery.Celery("shop", broker=os.environ["SERVER"].replace("http", "cronoq"))
app.conf.task_default_queue = "default"
app.conf.beat_schedule = {
    name: {"task": "work", "schedule": 86400, "options": {"queue": queue}}
    for name, queue in [("far", "llm"), ("new", "default"), ("edited", "default")]
}
"""
DJANGO = """
import os

SECRET_KEY, INSTALLED_APPS = "test", ["cronoq.django"]
entries = {
    name: {"task": f"jobs.{task}", "every": 86400}
    for name, task in [("far", "far"), ("new", "near"), ("edited", "near")]
}
TASKS = {"default": {
    "BACKEND": "cronoq.django.Backend",
    "QUEUES": ["default", "llm"],
    "OPTIONS": {"ENDPOINT": os.environ["SERVER"], "SCHEDULES": entries},
}}
"""
JOBS = """
from django.tasks import task

@task
def near(): pass

@task(queue_name="llm")
def far(): pass
"""


@pytest.mark.parametrize(
    ("project", "command", "prefix"),
    [
        (CELERY, "cronoq.cli worker shop:app --slots=1 --pool=default", "shop:"),
        (DJANGO, "django cronoq_worker --settings=shop --queue=default", "django:default:"),
    ],
    ids=["celery", "django"],
)
async def test_schedules_that_are_not_found_wait_for_the_shard(project, command, prefix, tmp_path):
    """An edit is saved at once. A removal waits, since it may be half of a renaming."""
    python = await asyncio.to_thread(python_with, "newest")
    (tmp_path / "shop.py").write_text(project)
    (tmp_path / "jobs.py").write_text(JOBS)

    async def crons():
        return {one.name.removeprefix(prefix): one.cron for one in await client.schedules()}

    async def has_caught_up():
        return await crons() == {"far": "", "new": "", "edited": ""}

    async with sharded() as cluster, Client(cluster.endpoint("cpu")) as client:
        task = TaskSpec("celery.beat:shop", pool="default")
        for name in prefix + "edited", prefix + "old":
            await client.put_schedule(ScheduleSpec(name=name, cron="0 0 1 1 *", template=task))
        await cluster.stop("gpu")
        await cluster.agree("gpu")
        env = {"SERVER": cluster.endpoint("cpu"), "PYTHONPATH": str(ROOT / "sdk-python/src")}
        with background(python, "-m", *command.split(), cwd=tmp_path, env=os.environ | env) as run:
            await eventually(client.workers)
            assert await crons() == {"edited": "", "old": "0 0 1 1 *"}
            await cluster.start("gpu")
            await cluster.agree()
            await eventually(has_caught_up)
            run.terminate()
            assert await asyncio.to_thread(run.wait, 60) == 0
