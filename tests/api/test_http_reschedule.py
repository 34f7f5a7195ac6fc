"""Reschedules over HTTP."""

from __future__ import annotations

import logging

import pytest

from cronoq_server.api.services.bulk_bounds import TTL, BulkBounds
from tests.api.web import refused


async def submit(web, **fields):
    """Submits a task; returns its id."""
    return (await web.post("/v1/tasks", json={"kind": "mail", **fields})).json()["id"]


async def test_a_task_runs_now_or_says_why_not(web, caplog):
    """Only a real change is audited, by id."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    task = await submit(web, delay_s=3600, key="secret")
    child = await submit(web, deps=[{"id": task}])
    path = f"/v1/tasks/{task}/reschedule"
    assert (await web.post(path, json={"dry_run": True})).json()["changed"]
    assert (await web.get(f"/v1/tasks/{task}")).json()["status"] == "scheduled"
    assert (await web.post("/v1/task-by-key/reschedule?key=secret")).json()["changed"]
    assert not (await web.post(path)).json()["changed"]
    assert [(r.on_task, r.on_delay_s) for r in caplog.records if hasattr(r, "on_task")] == [
        (int(task), 0)
    ]
    assert refused(await web.post(f"/v1/tasks/{child}/reschedule"))[:2] == (
        409,
        "not_reschedulable",
    )
    raised = await web.post(f"/v1/tasks/{child}/reschedule", json={"priority": "high"})
    assert raised.json() == {"changed": True, "waiting_for": [f"dependency {task}"]}
    await web.post(f"/v1/tasks/{child}/cancel")
    assert (await web.get(f"/v1/tasks/{child}")).json()["priority"] == "high"
    assert refused(await web.post(f"/v1/tasks/{child}/reschedule"))[:2] == (409, "task_ended")


async def test_a_filter_selects_the_tasks(web, caplog):
    """Those that cannot move are counted by cause, and the audit record has the filter."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    task = await submit(web, delay_s=3600)
    await submit(web, deps=[{"id": task}])
    other = await submit(web, kind="other", delay_s=3600)
    wanted = {"kinds": ["mail"], "statuses": ["scheduled", "blocked"]}
    done = (await web.post("/v1/reschedules", json={"filter": wanted})).json()
    assert (done["matched"], done["changed"], done["refused_by_cause"]) == (2, 1, {"dependency": 1})
    assert (await web.get(f"/v1/tasks/{other}")).json()["status"] == "scheduled"
    (record,) = (r for r in caplog.records if hasattr(r, "on_filter"))
    assert (record.on_action, record.on_filter["kinds"]) == ("reschedule", ["mail"])


@pytest.mark.parametrize(
    "body",
    [
        {"delay_s": -1},
        {"delay_s": 1, "not_before_unix_ns": "1800000000000000000"},
        {"not_before_unix_ns": "9000000000000000000"},
        {"priority": "urgent"},
        {"filter": {"kinds": ["mail"]}},
        {"filter": {"statuses": ["failed"]}},
        {"filter": {"ended_since_unix_ns": "1800000000000000000"}},
    ],
)
async def test_a_request_that_cannot_be_honoured_is_refused(web, body):
    """A filter for ended tasks does not just match nothing."""
    assert (
        refused(
            await web.post("/v1/reschedules", json={"filter": {"statuses": ["ready"]}, **body})
        )[0]
        == 400
    )


@pytest.mark.parametrize(("field", "empty"), [("keys", []), ("tenants", []), ("sequence", "")])
async def test_an_empty_condition_is_refused(web, field, empty):
    """It would run every delayed task now."""
    await submit(web, delay_s=3600)
    wanted = {"statuses": ["scheduled"]}
    answer = await web.post("/v1/reschedules", json={"filter": wanted | {field: empty}})
    assert (answer.status_code, f"filter.{field}" in answer.text) == (400, True)
    assert (await web.post("/v1/reschedules", json={"filter": wanted})).json()["changed"] == 1


@pytest.mark.parametrize(("path", "body"), [("reschedules", {}), ("bulk", {"action": "cancel"})])
async def test_later_pages_spare_what_was_created_after_the_first(web, path, body):
    """Such as the delayed subtask of a workflow that the first page has started."""
    for _ in range(3):
        await submit(web, delay_s=3600)
    body, cursors = body | {"filter": {"statuses": ["scheduled"]}, "limit": 1}, []
    for _ in range(3):
        body["after"] = (await web.post(f"/v1/{path}", json=body)).json().get("next_after")
        cursors.append(bool(int(body["after"] or 0)))
        await submit(web, delay_s=3600)
    assert cursors == [True, True, False]


def test_a_bound_outlasts_a_repeated_page_and_an_earlier_call():
    """Callers with the same request cannot be told apart."""
    bounds = BulkBounds()
    bounds.keep("request", 4, last_id=15, now=0)
    bounds.keep("request", 4, last_id=10, now=0)
    for cursor in range(2000):
        bounds.keep("a long call", cursor, last_id=2000, now=0)
    assert [bounds.find("request", 4, now) for now in (0, 1, TTL)] == [15, 15, None]
