"""The OpenAPI document is complete and accurate, and no request it allows breaks the server."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, get_args

import httpx
import msgspec
import pytest

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api.errors import STATUSES
from cronoq_server.api.http import names, openapi, parse, requests
from cronoq_server.api.http.routes import Route
from cronoq_server.api.http.serialize import error_body
from cronoq_server.api.http.table import all_routes
from cronoq_server.engine import ErrorReason, Refusal
from tests.api.conftest import Edge
from tests.campaigns._http_cases import attack_bytes, attack_routes

Serve = Callable[[str], Awaitable[Edge]]

LITTLE_PATIENCE = "[limits]\nmax_wait_s = 0.02\n[[pools]]\nname = 'default'\noverflow = 'reject'\n"


@pytest.fixture
def routes(edge: Edge) -> list[Route]:
    """All routes."""
    return all_routes(edge.server.api.backend)


def references(value: Any) -> Iterator[str]:
    """Every reference in a document."""
    if isinstance(value, dict):
        if isinstance(value.get("$ref"), str):
            yield value["$ref"]
        for part in value.values():
            yield from references(part)
    elif isinstance(value, list):
        for part in value:
            yield from references(part)


async def test_document_is_complete(web: httpx.AsyncClient, routes: list[Route]) -> None:
    """Every route is in it, with an answer and the refusals of all; every reference leads on."""
    document = (await web.get("/openapi.json")).json()
    reported = {
        (method.upper(), path)
        for path, methods in document["paths"].items()
        for method in methods
        if path.startswith("/v1/")
    }
    assert reported == {(route.method, route.path) for route in routes}
    operations = [one for methods in document["paths"].values() for one in methods.values()]
    assert len({one["operationId"] for one in operations}) == len(operations)
    for reference in references(document):
        place = document
        for part in reference.removeprefix("#/").split("/"):
            place = place[part]
        assert place
    assert {"/healthz", "/readyz", "/metrics", "/openapi.json"} <= document["paths"].keys()


def test_every_method_of_the_contract_has_a_route(routes: list[Route]) -> None:
    """Whatever a client or operator can call over gRPC can be called over HTTP."""
    methods = {
        method.name
        for file, name in ((tasks_pb2.DESCRIPTOR, "Tasks"), (admin_pb2.DESCRIPTOR, "Admin"))
        for method in file.services_by_name[name].methods
    }
    offered = {mirror.name for route in routes for mirror in route.mirrors}
    assert offered == methods
    for route in routes:
        assert len({mirror.operation for mirror in route.mirrors}) == 1, route.path


def test_examples_are_what_their_schemas_say(routes: list[Route]) -> None:
    """Every example of a body is read, every example of an answer has its shape."""
    for route in routes:
        if route.body is not None and route.example is not None:
            parse.body(json.dumps(route.example).encode(), route.body)
        for answer in route.answers.values():
            if answer.shape is not None and answer.example is not None:
                msgspec.json.decode(json.dumps(answer.example).encode(), type=answer.shape)


def test_examples_of_refusals_are_of_their_status() -> None:
    """The document's refusals bear reasons that have that status, or that only HTTP has."""
    only_http = {408, 413, 415, 431}
    for code, error in openapi.ERRORS.items():
        reason = ErrorReason(error["reason"])
        assert STATUSES[reason].http == code or code in only_http
    assert openapi.ERRORS.keys() == openapi.WORDS.keys()


@pytest.mark.parametrize("reason", list(ErrorReason))
def test_every_reason_has_its_status_in_json(reason: ErrorReason) -> None:
    """A refusal's code is that of the one table, its field stands apart from other facts."""
    refusal = Refusal(reason, "f: no", (("field", "f"), ("limit", "1")))
    body = error_body(refusal)
    assert (body.code, body.reason) == (STATUSES[reason].http, reason.value)
    assert (body.field, body.details) == ("f", {"limit": "1"})


@pytest.mark.parametrize(
    ("words", "numbers"),
    [
        (names.StatusName, names.STATUSES),
        (names.PriorityName, names.PRIORITIES),
        (names.ConditionName, names.CONDITIONS),
        (names.MissPolicyName, names.MISS_POLICIES),
        (names.OverlapName, names.OVERLAPS),
        (names.GapName, names.GAPS),
        (names.FoldName, names.FOLDS),
        (names.CatchUpName, names.CATCH_UPS),
        (names.ActionName, names.ACTIONS),
    ],
)
def test_enum_names_match_the_engine(words: Any, numbers: dict[str, int]) -> None:
    """Each enumeration has all of its words, and they lead to its numbers and back."""
    assert list(get_args(words)) == list(numbers)


@pytest.mark.regression("R23")
def test_body_of_a_task_knows_every_field_of_the_contract() -> None:
    """What a task may say over gRPC it may say over HTTP, under the same name."""
    fields = {field.name for field in task_pb2.TaskSpec.DESCRIPTOR.fields}
    known = set(requests.NewTask.__struct_fields__)
    assert known - fields == {"payload_text", "payload_base64", "inherited_priority"}
    assert fields <= known


@pytest.mark.long
async def test_no_documented_request_breaks_the_server(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """Calls that it allows or forbids end in an answer that it tells of, and never in a defect."""
    edge = await serve(LITTLE_PATIENCE)
    address = str(edge.server.http_address)
    findings = await asyncio.to_thread(attack_routes, address, 400, 1)
    assert findings.faults == []
    assert {"200", "201", "400", "404"} <= findings.ends.keys()
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_broken_bytes_are_answered_or_hung_up_on(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """Requests that were damaged on the way get a refusal, an answer, or a closed connection."""
    edge = await serve(LITTLE_PATIENCE)
    findings = await asyncio.to_thread(attack_bytes, str(edge.server.http_address), 300, 1)
    assert findings.faults == []
    assert "400" in findings.ends
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_operation_ids_stay(routes: list[Route]) -> None:
    """Generated clients use them as method names, so renaming a handler must not change them."""
    on_one_task = """
        get_task get_task_detail get_task_output retry_task delete_task signal_task cancel_task
        wait_for_task redrive_task read_log read_live_output
    """
    others = """
        submit_task submit_batch list_tasks change_tasks redrive_tasks watch_tasks wait_for_tasks
        list_schedules get_schedule put_schedule remove_schedule pause_schedule resume_schedule
        trigger_schedule backfill_schedule list_occurrences preview_schedule list_pools pause_pool
        resume_pool list_resources set_resource list_workers get_snapshot list_outboxes
        retry_outbox_rows drop_outbox_rows list_failures get_load get_history list_servers
    """
    by_key = [f"{name}_by_key" for name in on_one_task.split()]
    assert {route.name for route in routes} >= {*on_one_task.split(), *by_key, *others.split()}


async def test_no_field_has_several_types(routes: list[Route]) -> None:
    """Client generators handle unions badly; `tests/campaigns/openapi.py` runs two of them."""
    for name, schema in openapi.document("1", routes)["components"]["schemas"].items():
        for field, part in schema["properties"].items():
            options = part.get("items", part).get("anyOf", [])
            assert len([one for one in options if one != {"type": "null"}]) <= 1, (name, field)
            assert "object" not in [one.get("type") for one in options], (name, field)


async def test_a_list_that_may_be_absent_is_nullable_without_a_default(routes: list[Route]) -> None:
    """Generated Java would otherwise send an empty list, which selects no task."""
    ids = openapi.document("1", routes)["components"]["schemas"]["BulkOrder"]["properties"]["ids"]
    assert (ids["type"], "default" in ids) == (["array", "null"], False)


async def test_a_null_payload_is_absent_and_null_ids_are_empty(web: httpx.AsyncClient) -> None:
    """Generated Java sends null for a payload that is not set, and Go for an empty slice."""
    submitted = await web.post("/v1/tasks", json={"payload": None, "payload_text": "hi"})
    detail = await web.get(f"/v1/tasks/{submitted.json()['id']}/detail")
    assert detail.json()["spec"]["payload_text"] == "hi"
    cancelled = await web.post("/v1/bulk", json={"action": "cancel", "ids": None})
    assert cancelled.json()["changed"] == 0


@pytest.mark.parametrize(
    ("path", "name", "is_allowed"),
    [
        ("/v1/kinds/{pool}/{name}", "billing/charge", True),
        ("/v1/kinds/{pool}/{name}/pause", "k" * 256, True),
        ("/v1/resources/{name}", "mails:ann@example.com", True),
        ("/v1/schedules/{name}", "billing/charge", False),
    ],
    ids=["kind", "long kind", "resource value", "schedule"],
)
async def test_a_path_allows_the_names_that_the_server_takes(
    routes: list[Route], path: str, name: str, is_allowed: bool
) -> None:
    """Generated clients check a pattern before they send."""
    for operation in openapi.document("1", routes)["paths"][path].values():
        (schema,) = (one["schema"] for one in operation["parameters"] if one["name"] == "name")
        assert bool(re.search(schema.get("pattern", ""), name)) == is_allowed
