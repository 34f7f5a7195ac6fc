"""What viewers see, and what credentials that are limited to some pools do not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from cronoq.cli.app import run
from cronoq_server import config
from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.access.auth import PERMISSIONS, Role
from cronoq_server.api.services.redaction import redact
from tests.api.conftest import ANY_PORT, Edge, serving
from tests.api.web import browsing

SECRET = b"card-4111"
POOLS = """
[[pools]]
name = 'mine'
[[pools]]
name = 'theirs'
[[resources]]
name = 'customer'
permits = 1
per_value = true
[[resources]]
name = 'gpu-of-theirs'
permits = 1
"""
TOKENS = """
[[auth.tokens]]
token = 'token-of-the-viewer'
role = 'viewer'
[[auth.tokens]]
token = 'token-of-the-hidden'
role = 'viewer'
hide_contents = true
[[auth.tokens]]
token = 'token-of-the-limited'
role = 'viewer'
pools = ['mine']
"""
DONE = task_pb2.TaskRef(key="done")


def bearer(who: str) -> dict[str, str]:
    """The header with a credential of `TOKENS`."""
    return {"authorization": f"Bearer token-of-the-{who}"}


@pytest.fixture
async def edge() -> AsyncIterator[Edge]:
    """A finished task, a schedule, and waiting tasks in both pools; then credentials apply."""
    async with serving(f"metrics_top = 10\n{POOLS}") as edge:
        await edge.submit(pool="mine", key="done", payload=SECRET, content_type="text/plain")
        worker = await edge.worker(pool="mine")
        await worker.complete(1, *await worker.leases(1), output=SECRET)
        await worker.receipt(1)
        await worker.close()
        await edge.submit(pool="mine", resources={"customer:ann": 1})
        await edge.submit(
            pool="theirs", tenant="theirs", resources={"customer:theirs": 1, "gpu-of-theirs": 1}
        )
        template = task_pb2.TaskSpec(pool="mine", payload=SECRET, content_type="text/plain")
        schedule = admin_pb2.RecurringRequest(name="yearly", cron="@yearly", template=template)
        await edge.admin.PutRecurring(schedule)
        edge.server.reload(config.parse(f"{ANY_PORT}metrics_top = 10\n{POOLS}{TOKENS}"))
        yield edge


def test_a_viewer_has_only_calls_that_read() -> None:
    """A call that is added to one of its operations must only read."""
    reading = ("Get", "List", "Describe", "Wait", "Watch", "Read", "Poll", "Preview", "Snapshot")
    allowed = [n for n, rpc in calls.BY_NAME.items() if rpc.operation in PERMISSIONS[Role.VIEWER]]
    assert [name for name in allowed if not name.startswith(reading)] == []


@pytest.mark.parametrize("who", ["viewer", "hidden"])
async def test_contents_are_hidden_over_grpc(edge: Edge, who: str) -> None:
    """The same answers carry the contents for a viewer without the option."""
    metadata = tuple(bearer(who).items())
    answers: list[Any] = [
        await edge.tasks.Describe(tasks_pb2.GetRequest(task=DONE), metadata=metadata),
        await edge.tasks.Wait(tasks_pb2.WaitRequest(task=DONE), metadata=metadata),
        await edge.admin.GetRecurring(
            admin_pb2.GetRecurringRequest(name="yearly"), metadata=metadata
        ),
    ]
    for columns in (False, True):
        request = tasks_pb2.WaitManyRequest(keys=["done"], columns=columns)
        answers += [one async for one in edge.tasks.WaitMany(request, metadata=metadata)]
    assert [SECRET in one.SerializeToString() for one in answers] == [who == "viewer"] * 5
    assert answers[0].info.key == "done"
    assert answers[1].status == task_pb2.TASK_STATUS_SUCCEEDED
    assert answers[1].output_available == (who == "viewer")


@pytest.mark.parametrize("who", ["viewer", "hidden"])
async def test_contents_are_hidden_over_http(edge: Edge, who: str) -> None:
    """Feeds are refused, and no viewer can delete."""
    async with browsing(edge, **bearer(who)) as web:
        (task,) = (await web.get("/v1/tasks?key=done")).json()["tasks"]
        path = f"/v1/tasks/{task['id']}"
        for shown in (f"{path}/detail", f"{path}/wait", "/v1/schedules/yearly"):
            answer = await web.get(shown)
            assert answer.status_code == 200
            has_secret = SECRET in answer.content or b"Y2FyZC00MTEx" in answer.content
            assert has_secret == (who == "viewer"), shown
        for feed in ("log", "live"):
            status = (await web.get(f"{path}/{feed}")).status_code
            assert status == (200 if who == "viewer" else 403)
        assert (await web.delete(path)).status_code == 403


async def test_feeds_are_refused_over_grpc(edge: Edge) -> None:
    """They have nothing but contents."""
    request = tasks_pb2.ReadFeedRequest(task=DONE, feed=task_pb2.FEED_LOG)
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await edge.tasks.ReadFeed(request, metadata=tuple(bearer("hidden").items()))
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_redaction_reaches_journals_and_progress_and_keeps_cursors() -> None:
    """Nested messages are cleared too."""
    progress = task_pb2.Progress(data=SECRET, fraction=0.5)
    detail = task_pb2.TaskDetail(
        info=task_pb2.TaskInfo(progress=progress, tags={"a": "b"}),
        entries=[task_pb2.JournalEntry(name="charge", content=SECRET)],
    )
    assert redact(detail) == task_pb2.TaskDetail(
        info=task_pb2.TaskInfo(progress=task_pb2.Progress(fraction=0.5), tags={"a": "b"}),
        entries=[task_pb2.JournalEntry(name="charge", content_omitted=True)],
    )
    assert redact(task_pb2.StatusEvent(cursor=b"c", progress=progress)).cursor == b"c"


@pytest.mark.parametrize("path", ["/metrics", "/v1/resources", "/v1/snapshot", "/v1/load"])
async def test_a_limited_credential_sees_no_other_pool(edge: Edge, path: str) -> None:
    """The unlimited caller asks first, so that a shared reading would show."""
    async with browsing(edge) as web:
        assert "theirs" in (await web.get(path, headers=bearer("viewer"))).text
        text = (await web.get(path, headers=bearer("limited"))).text
    assert "customer:ann" in text
    assert "theirs" not in text


async def test_sums_of_a_resource_cover_only_visible_values(edge: Edge) -> None:
    """Otherwise they would count other pools' values."""
    listed = await edge.admin.ListResources(
        task_pb2.Empty(), metadata=tuple(bearer("limited").items())
    )
    assert [(one.name, one.waiting, one.values) for one in listed.resources] == [
        ("customer", 1, 1),
        ("customer:ann", 1, 0),
    ]


def test_only_viewers_can_hide_contents() -> None:
    """Other roles would ignore it."""
    with pytest.raises(config.ConfigError, match="hide_contents"):
        config.parse(TOKENS.replace("'viewer'", "'client'"))


async def test_the_command_says_that_an_output_is_hidden(
    edge: Edge, capsys: pytest.CaptureFixture[str]
) -> None:
    """The SDKs wait for results in columns, which need an output for each task."""
    target = ["--endpoint", str(edge.server.address), "--token", "token-of-the-hidden"]
    assert await asyncio.to_thread(run, [*target, "wait", "key:done"]) == 0
    assert await asyncio.to_thread(run, [*target, "output", "key:done"]) == 1
    assert "may not see it" in " ".join(capsys.readouterr().err.split())
