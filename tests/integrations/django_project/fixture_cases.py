"""A project's own tests with the fixture `cronoq_server`; `test_django.py` runs them."""

# ruff: noqa: ARG001, D103, E402 - docs/django.md shows the first test; Django is set up first

import os

import django
import pytest
from django.conf import settings

settings.TASKS["direct"]["OPTIONS"] = {"ENDPOINT": os.environ["CRONOQ_ENDPOINT"], "TOKEN": "t" * 16}
django.setup()

from django.core.management import call_command
from shop import tasks

from cronoq.blocking import Client


def test_purge(cronoq_server):
    result = tasks.purge.enqueue(30)
    call_command("cronoq_worker", "--max-tasks=1")
    result.refresh()
    assert result.return_value == [30, 0]


@pytest.mark.parametrize("alias", ["default", "direct", "retrying"])
def test_a_task_runs_on_the_test_server(cronoq_server, alias):
    """With an outbox, with an endpoint, and with the endpoint of the environment."""
    result = tasks.purge.using(backend=alias, queue_name="idle").enqueue(30)
    with Client(cronoq_server.endpoint) as client:
        assert [task.key for task in client.list()] == [result.id]
    call_command("cronoq_worker", f"--backend={alias}", "--queue=idle", "--max-tasks=1")
    result.refresh()
    assert result.return_value == [30, 0]
