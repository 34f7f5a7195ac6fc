"""Sequences over HTTP: their options, their holds, and what a tenant may do to them."""

from __future__ import annotations

import pytest

from cronoq import Client, Permanent, TaskSpec, Worker
from tests.api.conftest import serving
from tests.api.web import browsing, refused

DEBOUNCE = {"sequence": "s", "supersede": "waiting", "delay_s": 600, "max_delay_s": 900}
CONFLICTS = [
    ({"supersede": "all"}, "supersede"),
    ({"hold_on_failure": True}, "hold_on_failure"),
    ({"sequence": "s", "supersede": "latest"}, "supersede"),
    ({"sequence": "s", "supersede": "all", "deps": [{"key": "k"}]}, "supersede"),
    ({"sequence": "s", "delay_s": 1, "max_delay_s": 2}, "max_delay_s"),
    (DEBOUNCE | {"max_delay_s": 1}, "max_delay_s"),
    ({"sequence": "s" * 5000}, "sequence"),
]


async def hold(edge, names, pool: str = "default", **login) -> list[str]:
    """Holds these (tenant, sequence) with one task behind each head; returns the heads' ids."""
    address = str(edge.server.address)
    worker = Worker(endpoint=address, pool=pool, **login)

    @worker.handler("fail")
    async def fail(_: None) -> None:
        raise Permanent("no")

    specs = [
        TaskSpec("fail", None, pool=pool, tenant=tenant, sequence=name, hold_on_failure=True)
        for tenant, name in names
    ]
    async with worker, Client(address, **login) as client:
        heads = [task.id for task in await client.submit_batch(specs * 2)][: len(specs)]
        await client.wait_many(heads)
    return [str(head) for head in heads]


async def test_the_audit_line_of_a_release_names_the_task(edge, caplog):
    """Also if the caller named only the sequence."""
    [head] = await hold(edge, [("", "s")])
    caplog.set_level("INFO", "cronoq_server.api.audit")
    async with Client(str(edge.server.address)) as client:
        await client.release_sequence("s")
    assert [r.on_task for r in caplog.records if hasattr(r, "on_sequence")] == [int(head)]


async def test_options_come_back_and_name_the_successor(web):
    """In the task, its spec, its result and the listing of its sequence."""
    old, new = [(await web.post("/v1/tasks", json=DEBOUNCE)).json()["id"] for _ in range(2)]
    last = (await web.post("/v1/tasks", json={"sequence": "s"})).json()["id"]
    await web.post("/v1/tasks", json={"sequence": "other"})
    detail = (await web.get(f"/v1/tasks/{old}/detail")).json()
    assert detail["spec"].items() >= DEBOUNCE.items()
    assert (await web.get(f"/v1/tasks/{old}/wait")).json()["superseded_by"] == new
    listed = (await web.get("/v1/tasks?sequence=s")).json()["tasks"]
    assert [
        (t["id"], t["status"], t.get("superseded_by"), t.get("sequence_head")) for t in listed
    ] == [
        (old, "cancelled", new, None),
        (new, "scheduled", None, None),
        (last, "blocked", None, new),
    ]
    assert "cronoq_tasks_superseded_total 1.0" in (await web.get("/metrics")).text


async def test_wrong_combinations_name_their_field(web):
    """Alone, in a batch and in a schedule's template."""
    for task, field in CONFLICTS:
        assert refused(await web.post("/v1/tasks", json=task))[::2] == (400, field)
        batch = await web.post("/v1/batches", json={"tasks": [{}, task]})
        assert refused(batch)[::2] == (400, f"tasks[1].{field}")
        if "deps" not in task and "delay_s" not in task:
            schedule = await web.put("/v1/schedules/n", json={"every_s": 60, "template": task})
            assert refused(schedule)[::2] == (400, f"template.{field}")


async def test_occurrences_of_a_schedule_supersede_each_other(web):
    """Its template keeps the options."""
    template = {"sequence": "s", "supersede": "waiting"}
    await web.put("/v1/schedules/n", json={"every_s": 3600, "template": template})
    assert (await web.get("/v1/schedules/n")).json()["template"].items() >= template.items()
    old, new = [(await web.post("/v1/schedules/n/trigger")).json()["task_id"] for _ in range(2)]
    assert (await web.get(f"/v1/tasks/{old}")).json()["superseded_by"] == new


@pytest.mark.parametrize("fault", [{"knid": "x"}, {"delay_s": -1}, {"resources": {"typo": 1}}])
async def test_no_member_of_a_batch_passes_a_refused_one(web, fault):
    """Whether the schema, the validation or the engine refuses it."""
    tasks = [
        {"sequence": "s"},
        {"sequence": "s", **fault},
        {"sequence": "other"},
        {"sequence": "s", "pool": "default"},
        {"sequence": "s", "tenant": "acme"},
    ]
    answer = (await web.post("/v1/batches", json={"tasks": tasks, "atomic": False})).json()["tasks"]
    assert ["id" in outcome for outcome in answer] == [True, False, True, False, True]
    assert answer[3]["error"]["reason"] == "predecessor_refused"


async def test_held_sequences_are_paged_searched_and_released(edge, web):
    """A release says whether there was a hold."""
    heads = await hold(edge, [("", "a/1"), ("", "a/2"), ("", "b")])
    first = (await web.get("/v1/held-sequences?limit=2")).json()
    rest = (await web.get("/v1/held-sequences", params={"after": first["next_after"]})).json()
    assert [(s["task_id"], s["waiting"]) for s in first["sequences"] + rest["sequences"]] == [
        (head, 1) for head in heads
    ]
    assert "next_after" not in rest
    assert 'cronoq_sequences_held{pool="default"} 3.0' in (await web.get("/metrics")).text
    for was_held in True, False:
        answer = await web.post("/v1/held-sequences/release", json={"sequence": "a/1"})
        assert answer.json() == {"released": was_held}
    found = (await web.get("/v1/held-sequences?text=a/")).json()["sequences"]
    assert [one["sequence"] for one in found] == ["a/2"]


async def test_a_tenant_sees_and_releases_only_its_own_holds():
    """All three sequences have the same name."""
    admin, acme = "token-of-the-admin", "token-of-tenant-acme"
    tokens = (
        f"[[auth.tokens]]\ntoken = '{admin}'\nrole = 'admin'\n"
        f"[[auth.tokens]]\ntoken = '{acme}'\nrole = 'client'\ntenant = 'acme'\n"
    )
    async with serving(tokens) as edge, browsing(edge, authorization=f"Bearer {acme}") as web:
        await hold(edge, [("", "s"), ("acme", "s"), ("other", "s")], token=admin)

        async def tenants(token: str) -> list[str | None]:
            page = await web.get("/v1/held-sequences", headers={"authorization": f"Bearer {token}"})
            return [one.get("tenant") for one in page.json()["sequences"]]

        assert await tenants(acme) == ["acme"]
        path = "/v1/held-sequences/release"
        foreign = await web.post(path, json={"sequence": "s", "tenant": "other"})
        assert refused(foreign)[1] == "tenant_not_allowed"
        assert (await web.post(path, json={"sequence": "s"})).json() == {"released": True}
        assert await tenants(admin) == [None, "other"]


async def test_a_put_schedule_has_its_warnings_in_headers(web):
    """The answer has no body."""
    schedule = {"cron": "@daily", "template": {"sequence": "s", "supersede": "all"}}
    answer = await web.put("/v1/schedules/s", json=schedule)
    (warning,) = answer.headers.get_list("cronoq-warning")
    assert (answer.status_code, "supersede" in warning) == (204, True)
