"""What needs attention, and what else an operator reads: previews, windows, the audit log."""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from pathlib import Path

import grpc
import msgspec
import pytest

from cronoq import Client
from cronoq_server._proto import admin_pb2, attention_pb2, kinds_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.attention import survey
from cronoq_server.api.services.previews import preview
from cronoq_server.engine import SECOND, TaskSpec
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.telemetry import JsonFormatter
from tests.api.conftest import Edge, reason_of, serving
from tests.api.test_alerts import PATIENT, cancel, fail
from tests.api.web import browsing
from tests.api.webhooks import servers
from tests.api.webhooks.receiver import reserved_port

CONFIG = """
[[pools]]
name = "default"
[[pools]]
name = "mail"
[[auth.tokens]]
token = "token-of-an-administrator"
role = "admin"
[[auth.tokens]]
token = "token-of-a-viewer-of-mail"
role = "viewer"
pools = ["mail"]
hide_contents = true
[[auth.tokens]]
token = "token-of-the-dashboards"
role = "metrics"
"""
ADMIN, VIEWER, METRICS = (
    {"authorization": f"Bearer token-of-{who}"}
    for who in ("an-administrator", "a-viewer-of-mail", "the-dashboards")
)


async def titles(edge: Edge, **request: int | str) -> list[str]:
    """The titles of all items."""
    found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest(**request))
    return [item.title for item in found.items]


async def test_each_caller_sees_what_its_credential_allows(tmp_path: Path) -> None:
    """The state is made without authentication, and read after a restart with it."""
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\n"
    async with serving(CONFIG.partition("[[auth")[0] + store) as edge:
        await edge.submit(kind="pay", sequence="s", hold_on_failure=True, payload=b'{"cents": 5}')
        await fail(edge, "default", "declined")
        await edge.submit(pool="mail", payload=b"dear\n  reader")
    async with serving(CONFIG + store) as edge, browsing(edge) as web:

        async def seen(headers: dict[str, str], query: str = "") -> list[str]:
            found = (await web.get(f"/v1/attention{query}", headers=headers)).json()
            return [item["condition"] for item in found["items"]] + found["notes"]

        async def previews(headers: dict[str, str], query: str) -> list[str | None]:
            page = (await web.get(f"/v1/tasks{query}", headers=headers)).json()
            return [task.get("payload_preview") for task in page["tasks"]]

        shared = ["pool_without_workers", "leader_changed"]
        assert await seen(ADMIN) == ["sequence_held", "tasks_failed", *shared]
        assert await seen(ADMIN, "?pool=default") == ["sequence_held", "tasks_failed"]
        assert await seen(VIEWER) == shared
        note = "Your role cannot list tasks, so failures are not shown."
        assert await seen(METRICS) == [*shared, note]
        assert (await web.get("/v1/attention?pool=default", headers=VIEWER)).status_code == 403
        assert (await web.get("/v1/attention?pool=typo", headers=ADMIN)).status_code == 400

        assert await previews(ADMIN, "?payload_previews=true") == ['{"cents": 5}', "dear reader"]
        assert await previews(ADMIN, "") == [None, None]
        assert await previews(VIEWER, "?payload_previews=true") == [None]


async def test_the_head_of_a_held_sequence_is_not_said_to_have_failed(edge: Edge) -> None:
    """It may have been missed or, as here, skipped."""
    async with Client(str(edge.server.address)) as client:
        parent = await client.submit("charge")
        head = await client.submit("ship", deps=[parent.id], sequence="s", hold_on_failure=True)
        await parent.cancel()
    (item,) = (await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())).items
    assert item.detail.startswith(f"Task {head.id} ended without success ")


async def test_failures_are_counted_over_pages_within_the_span(monkeypatch) -> None:
    """A count that stops early says so, and so does a list that is cut."""
    monkeypatch.setattr(survey, "FAILURES_PAGE", 2)
    clock = ManualClock()
    async with serving(PATIENT, clock=clock) as edge:
        for number, kind in enumerate(["rare", "pay", "pay", "pay"]):
            await edge.submit(kind=kind, tenant="acme" * (number % 2))
            await fail(edge, "default", f"card {number} declined")
        few = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
        assert (few.more_failures, [(one.count, one.partial) for one in few.items]) == (
            True,
            [(2, True)],
        )
        monkeypatch.setattr(survey, "ITEMS_MAX", 1)
        whole = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest(max_failures=9))
        (pay,) = whole.items
        assert (pay.count, dict(pay.tenants), pay.without_tenant) == (3, {"acme": 2}, 1)
        assert (whole.more_failures, whole.notes) == (
            False,
            ["The list has only 1 of 2 failure groups."],
        )
        clock.stand_still(180 * SECOND)
        assert await titles(edge, span_s=60) == []


async def test_a_queue_is_explained_as_its_cause_changes() -> None:
    """Without workers, without the right one, behind, and well."""
    clock = ManualClock()
    async with serving(
        PATIENT + "[[pools]]\nname = 'default'\nlease_ttl_s = 3600", clock=clock
    ) as edge:
        odd = await edge.submit(kind="odd")
        assert await titles(edge) == ["Pool default has no workers"]
        worker = await edge.worker(kinds=["work"], worker_name="pod-1")
        assert await titles(edge) == ["Pool default has no suitable worker"]
        await cancel(edge, odd)
        await edge.submit(kind="work")
        await worker.leases(1)
        waiting = await edge.submit(kind="work")
        assert await titles(edge) == []
        clock.stand_still(61 * SECOND)
        assert await titles(edge) == ["Pool default is behind"]
        await cancel(edge, waiting)
        assert await titles(edge) == []
        await worker.close()


async def test_only_tasks_without_a_suitable_worker_are_counted_as_such() -> None:
    """Each counts once, even if one of them is the oldest of a longer queue."""
    async with serving() as edge:
        for kind in ("odd", "odd", "rare", "work", "work"):
            await edge.submit(kind=kind)
        worker = await edge.worker(kinds=["work"])
        await worker.leases(1)
        found = await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())
        assert [(item.kind, item.count) for item in found.items] == [("odd", 2), ("rare", 1)]
        await worker.close()


async def test_a_task_without_a_suitable_worker_hides_no_backlog() -> None:
    """Even as the oldest; but such tasks alone do not put their pool behind."""
    clock = ManualClock()
    async with serving(
        PATIENT + "[[pools]]\nname = 'default'\nlease_ttl_s = 3600", clock=clock
    ) as edge:
        for kind in ("odd", "rare", "work"):
            await edge.submit(kind=kind)
        worker = await edge.worker(kinds=["work"])
        await worker.leases(1)
        waiting = await edge.submit(kind="work")
        clock.stand_still(61 * SECOND)
        unserved = ["odd cannot run in pool default", "rare cannot run in pool default"]
        assert await titles(edge) == [*unserved, "Pool default is behind"]
        await cancel(edge, waiting)
        assert await titles(edge) == unserved
        await worker.close()


@pytest.mark.parametrize("delayed", [0, 1, 5])
async def test_a_pool_is_behind_by_the_wait_of_its_served_tasks(delayed: int) -> None:
    """Neither an older unserved task counts, nor unserved ones that are not ready."""
    clock = ManualClock()
    async with serving(
        PATIENT + "[[pools]]\nname = 'default'\nlease_ttl_s = 3600", clock=clock
    ) as edge:
        for kind in ("odd", "work"):
            await edge.submit(kind=kind)
        for _ in range(delayed):
            await edge.submit(kind="odd", delay_s=3600)
        worker = await edge.worker(kinds=["work"])
        await worker.leases(1)
        clock.stand_still(61 * SECOND)
        await edge.submit(kind="work")
        assert await titles(edge) == ["odd cannot run in pool default"]
        clock.stand_still(70 * SECOND)
        _, behind = (await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())).items
        assert (behind.condition, behind.count) == ("pool_behind", 1)
        assert behind.detail.startswith("The oldest task has waited 70 s. Waiting for: ")
        assert "odd" not in behind.detail
        await worker.close()


async def test_a_webhook_that_is_down_is_no_missing_or_silent_worker() -> None:
    """Its port refuses connections."""
    with reserved_port() as port:
        url = f"http://127.0.0.1:{port.getsockname()[1]}/"
        async with servers.served(servers.pool(url)) as server:
            task = await server.submit()
            for attempt in (1, 2, 3):
                await server.reaches(task, "retrying", attempt)
                await server.clock.advance(seconds=1)
            await server.reaches(task, "retrying", 4)
            await server.submit()
            items = (await server.get("attention"))["items"]
    assert [item["condition"] for item in items] == ["webhook_down", "tasks_retrying"]
    assert "connection refused" in items[0]["detail"]


@pytest.mark.parametrize(
    ("payload", "content_type", "expected"),
    [
        (b"", "", ""),
        ("é".encode() * 1000, "", "é" * 119 + "…"),
        (b"x" + "€".encode() * 1000, "text/plain", "x" + "€" * 118 + "…"),
        (b"\x89PNG\r\n", "image/png", "(6 bytes)"),
        (b"\x1b[2J", "", "(4 bytes)"),
        ("\x9b2J".encode(), "", "(4 bytes)"),
        (msgspec.msgpack.encode({"id": 53}), "application/msgpack", '{"id":53}'),
        (b"\xc1", "application/msgpack", "(1 bytes)"),
    ],
    ids=range(8),
)
def test_a_preview_is_one_short_line(payload: bytes, content_type: str, expected: str) -> None:
    """What is no text is shown by its size."""
    spec = TaskSpec(kind="k", pool="default", payload=payload, content_type=content_type)
    assert preview(spec) == expected


async def test_an_inverted_window_is_refused(edge: Edge) -> None:
    """In listings, groups and bulk calls alike."""
    window = {"ended_since_unix_ns": 2, "ended_before_unix_ns": 1}
    bulk = tasks_pb2.BulkRequest(action=tasks_pb2.BULK_ACTION_DELETE, filter=window)
    listing = tasks_pb2.ListTasksRequest(**window)
    for call, request in (("ListTasks", listing), ("ListFailures", listing), ("Bulk", bulk)):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await getattr(edge.tasks, call)(request)
        assert reason_of(caught.value)[1]["field"] == "ended_before_unix_ns"


async def test_the_audit_log_has_the_filter_of_a_bulk_change(edge: Edge, caplog) -> None:
    """Keys and searched text are only counted."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    wanted = tasks_pb2.TaskFilter(
        kinds=["pay"],
        statuses=["TASK_STATUS_FAILED"],
        keys=["secret"],
        text="secret",
        tags={"batch": "7"},
        ended_since_unix_ns=0,
    )
    await edge.tasks.Bulk(tasks_pb2.BulkRequest(action=tasks_pb2.BULK_ACTION_RETRY, filter=wanted))
    (line,) = (JsonFormatter().format(one) for one in caplog.records if one.name.endswith("audit"))
    assert "secret" not in line
    assert json.loads(line)["on_filter"] == {
        "statuses": ["failed"],
        "kinds": ["pay"],
        "keys": 1,
        "text_length": 6,
        "tags": {"batch": "7"},
        "ended_since": "1970-01-01T00:00:00+00:00",
    }


async def test_the_audit_log_names_a_bulk_reschedule(edge: Edge, caplog) -> None:
    """All bulk calls share one permission, whose name must fit each."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    request = tasks_pb2.RescheduleManyRequest(
        filter={"kinds": ["pay"], "statuses": ["TASK_STATUS_RETRYING"]}, change={"delay_s": 0}
    )
    await edge.tasks.RescheduleMany(request)
    (line,) = (one.getMessage() for one in caplog.records if one.name.endswith("audit"))
    assert " change many tasks: action='reschedule' " in line


async def test_a_backlog_says_how_much_of_it_is_paused() -> None:
    """The oldest task waits for a slot, but more workers would not start the others."""
    clock = ManualClock()
    async with serving(
        PATIENT + "[[pools]]\nname = 'default'\nlease_ttl_s = 3600", clock=clock
    ) as edge:
        pause = kinds_pb2.PauseKindRequest(pool="default", name="odd", paused=True)
        await edge.admin.PauseKind(pause)
        for kind in ("work", "work", "odd", "odd"):
            await edge.submit(kind=kind)
        worker = await edge.worker()
        await worker.leases(1)
        clock.stand_still(61 * SECOND)
        (item,) = (await edge.admin.GetAttention(attention_pb2.GetAttentionRequest())).items
        await worker.close()
        assert item.detail.endswith("Paused kinds account for 2 of 3 tasks.")


async def test_a_pool_has_the_lost_commits_of_its_own_shard(edge: Edge) -> None:
    """Its tasks may be among them. The settings of servers do not concern it."""

    async def list_servers(_: object) -> admin_pb2.ListServersResponse:
        listed = admin_pb2.ListServersResponse()
        for shard in "", "other":
            listed.servers.add(shard=shard, store_losses=["lost"], reload_failed=True)
        return listed

    asked = replace(calls.survey(edge.server.api.backend), list_servers=list_servers)
    found = await asked.take("default", 0, 1, with_outboxes=False)
    assert [(item.condition, item.name) for item in found.items] == [("store_loss", "")]


@pytest.mark.parametrize("page", [1, 10])
@pytest.mark.parametrize(("doors", "suffix"), [("777", ""), ("787", " and similar")])
async def test_only_differing_messages_are_called_similar(
    monkeypatch: pytest.MonkeyPatch, page: int, doors: str, suffix: str
) -> None:
    """Within a page, and across pages."""
    monkeypatch.setattr(survey, "FAILURES_PAGE", page)
    async with serving(CONFIG.partition("[[auth")[0]) as edge:
        for door in doors:
            await edge.submit(kind="open")
            await fail(edge, "default", f"door {door} jammed")
        assert f"open: door 7 jammed{suffix}" in await titles(edge, max_failures=10)
