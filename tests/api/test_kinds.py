"""Kinds over gRPC and HTTP: declaring, reading, and the defaults of each way to submit."""

from __future__ import annotations

import logging
import random

import grpc
import pytest

from cronoq_server import config
from cronoq_server._proto import admin_pb2, kinds_pb2, task_pb2, tasks_pb2
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.messages.submission import Columns
from cronoq_server.api.outbox.admission import read_row
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import SECOND, ResourceSettings
from cronoq_server.outbox.database import Row
from tests.api.conftest import ANY_PORT, serving
from tests.api.web import browsing, refused
from tests.engine.harness import WALL_ZERO, World
from tests.engine.test_kinds import declare

KIND = "/v1/kinds/default/greet"
DECLARATION = {
    "description": "Greets.",
    "options": {"priority": "high", "timeout_s": 9, "retry": {"max_attempts": 1}},
    "payload_schema": {"properties": {"b": {}, "a": {}}},
}
HIGH, NORMAL = task_pb2.PRIORITY_HIGH, task_pb2.PRIORITY_NORMAL


async def priorities(edge, ids):
    """The priorities of these tasks."""
    refs = [tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=int(one))) for one in ids]
    return [(await edge.tasks.Get(ref)).priority for ref in refs]


async def test_a_record_comes_back_as_it_was_declared(web):
    """A name may have slashes, and a schema keeps the order of its properties."""
    path = "/v1/kinds/default/shop%2Fgreet"
    for changed in True, False:
        assert (await web.put(path, json=DECLARATION)).json() == {"changed": changed}
    assert (await web.post(f"{path}/pause")).status_code == 204
    kind = (await web.get(path)).json()
    assert {part: kind[part] for part in DECLARATION} == DECLARATION
    assert list(kind["payload_schema"]["properties"]) == ["b", "a"]
    assert (kind["name"], kind["declared"], kind["paused"]) == ("shop/greet", True, True)
    assert (await web.get("/v1/kinds?schemas=true")).json()["kinds"] == [kind]
    assert "payload_schema" not in (await web.get("/v1/kinds")).json()["kinds"][0]
    await web.put(path, json={"options": {}, "payload_schema": None})
    assert DECLARATION.keys() & (await web.get(path)).json().keys() == {"description"}
    assert (await web.delete(path)).json() == {"removed": True}
    kind = (await web.get(path)).json()
    assert (kind["declared"], kind["paused"], "warning" in kind) == (False, True, True)


async def test_an_invalid_declaration_names_its_field_and_changes_nothing(web):
    """The limits of each part."""
    deep: dict = {}
    for _ in range(100):
        deep = {"items": deep}
    for body, reason, field in (
        ({"description": "x" * 4097}, "invalid_field", "description"),
        ({"payload_schema": {"title": "x" * 70_000}}, "too_large", "payload_schema"),
        ({"result_schema": [1]}, "invalid_field", "result_schema"),
        ({"result_schema": deep}, "invalid_field", "result_schema"),
        ({"options": {"tenant": "a"}}, "invalid_field", "options.tenant"),
        ({"options": {"timeout_s": -1}}, "invalid_field", "options.timeout_s"),
        ({"options": {"tags": {str(n): "x" * 256 for n in range(32)}}}, "too_large", "options"),
        ({"options": {"resources": {"no": 1}}}, "resource_unknown", "options.resources"),
    ):
        assert refused(await web.put(KIND, json=body)) == (400, reason, field)
    assert (await web.get("/v1/kinds")).json()["kinds"] == []


async def test_a_worker_declares_and_hears_what_was_refused(edge, caplog):
    """It is served anyway, and the audit log names it."""
    caplog.set_level(logging.INFO, "cronoq_server.api.audit")
    worker = await edge.worker(
        protocol_version=8,
        worker_name="pod-1",
        kinds=["greet", "keyed", "limited", "broken"],
        declarations=[
            {"name": "greet", "options": {"timeout_s": 9}},
            {"name": "keyed", "options": {"key": "k"}},
            {"name": "limited", "options": {"resources": {"no": 1}}},
            {"name": "broken", "payload_schema": "{"},
        ],
    )
    refusals = worker.registered.refused_declarations
    assert {one.name: one.message.partition(":")[0] for one in refusals} == {
        "keyed": "options.key",
        "limited": "options.resources",
        "broken": "payload_schema",
    }
    kind = await edge.admin.GetKind(kinds_pb2.KindRef(name="greet"))
    assert kind.declaration.options == task_pb2.TaskSpec(timeout_s=9)
    assert (kind.declared_by, kind.workers) == ("pod-1", 1)
    (line,) = [one for one in caplog.records if getattr(one, "operation", "") == "declare_kinds"]
    assert (line.on_kind, line.on_worker, line.who) == ("greet", "pod-1", "anonymous")
    assert (
        "did you mean 'greet'"
        in (await edge.admin.GetKind(kinds_pb2.KindRef(name="greeet"))).warning
    )
    await edge.submit(kind="limited")
    assert (await worker.leases(1))[0].kind == "limited"


async def test_grpc_gets_defaults_only_where_it_asks(edge, web):
    """Each task of a request decides for itself."""
    await web.put(KIND, json=DECLARATION)
    task, flags = task_pb2.TaskSpec(kind="greet"), [True, False]
    ids = [
        (await edge.tasks.Submit(tasks_pb2.SubmitRequest(task=task, kind_defaults=one))).id
        for one in flags
    ]
    batch = tasks_pb2.SubmitBatchRequest(tasks=[task] * 2, kind_defaults=flags)
    ids += [one.id for one in (await edge.tasks.SubmitBatch(batch)).tasks]
    many = tasks_pb2.SubmitManyRequest(tasks=[task] * 2, kind_defaults=flags)
    ids += [one.response.id for one in (await edge.tasks.SubmitMany(many)).outcomes]
    columns = tasks_pb2.SubmitTasksRequest(
        templates=[task], payloads=[b""] * 2, kind_defaults=flags
    )
    ids += (await edge.tasks.SubmitTasks(columns)).ids
    for name, asks in zip("ab", flags, strict=True):
        put = admin_pb2.RecurringRequest(name=name, every_s=999, template=task, kind_defaults=asks)
        await edge.admin.SaveRecurring(put)
        shown = (await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name=name))).spec
        await edge.admin.SaveRecurring(shown)
        trigger = admin_pb2.TriggerRecurringRequest(name=name)
        ids.append((await edge.admin.TriggerRecurring(trigger)).task_id)
    assert await priorities(edge, ids) == [HIGH, NORMAL] * 5


async def test_http_always_gets_defaults(edge, web):
    """An explicit `normal` is kept, and the defaults come before validation."""
    await web.put(KIND, json={"options": {"priority": "high", "sequence": "s"}})
    tasks = [{"kind": "greet", "hold_on_failure": True}, {"kind": "greet", "priority": "normal"}]
    ids = [(await web.post("/v1/tasks", json=task)).json()["id"] for task in tasks]
    for atomic in True, False:
        answer = await web.post("/v1/batches", json={"tasks": tasks, "atomic": atomic})
        ids += [one["id"] for one in answer.json()["tasks"]]
    await web.put("/v1/schedules/s", json={"every_s": 999, "template": {"kind": "greet"}})
    ids.append((await web.post("/v1/schedules/s/trigger")).json()["task_id"])
    assert await priorities(edge, ids) == [HIGH, NORMAL] * 3 + [HIGH]


@pytest.mark.parametrize("declared", ["high", None])
async def test_a_schedule_that_is_put_back_follows_its_kind(web, declared):
    """Also if the kind gets its priority later. An edited or stated priority stays."""

    async def put(template):
        answer = await web.put("/v1/schedules/s", json={"every_s": 999, "template": template})
        assert answer.is_success, answer.text
        task_id = (await web.post("/v1/schedules/s/trigger")).json()["task_id"]
        shown = (await web.get("/v1/schedules/s")).json()["template"]
        return shown, (await web.get(f"/v1/tasks/{task_id}")).json()["priority"]

    if declared:
        await web.put(KIND, json={"options": {"priority": declared}})
    shown, priority = await put({"kind": "greet"})
    assert await put(shown) == (shown, priority)
    assert shown["priority"] == priority == (declared or "normal")
    await web.put(KIND, json={"options": {"priority": "low"}})
    assert (await put(shown))[1] == "low"
    assert (await web.post("/v1/tasks", json=shown)).is_success
    assert (await put(shown | {"priority": "critical"}))[1] == "critical"
    stated, priority = await put({"kind": "greet", "priority": "normal"})
    assert (priority, await put(stated)) == ("normal", (stated, "normal"))


async def test_a_schedule_without_defaults_can_be_put_back(web):
    """As one that an SDK has put with `skip_kind_defaults`."""
    await web.put(KIND, json={"options": {"priority": "high"}})
    body = {"template": {"kind": "greet"}, "kind_defaults": False}
    for _ in range(2):
        assert (await web.put("/v1/schedules/s", json={"every_s": 999} | body)).is_success
        task_id = (await web.post("/v1/schedules/s/trigger")).json()["task_id"]
        assert (await web.get(f"/v1/tasks/{task_id}")).json()["priority"] == "normal"
        shown = (await web.get("/v1/schedules/s")).json()
        body = {name: shown[name] for name in body}


async def test_no_task_passes_a_refused_one_of_its_kind_s_sequence(web):
    """Neither task names the sequence."""
    await web.put(KIND, json={"options": {"sequence": "s"}})
    tasks = [{"kind": "greet", "timeout_s": -1}, {"kind": "greet"}]
    answer = await web.post("/v1/batches", json={"tasks": tasks, "atomic": False})
    assert answer.json()["tasks"][1]["error"]["reason"] == "predecessor_refused"


async def test_a_kind_s_expiry_does_not_end_a_task_before_its_start(web):
    """The caller of a reminder does not know that expiry."""
    await web.put(KIND, json={"options": {"expires_in_s": 3600}})

    async def submit(**start):
        task = (await web.post("/v1/tasks", json={"kind": "greet", **start})).json()
        return (await web.get(f"/v1/tasks/{task['id']}/detail")).json()

    now = int((await submit())["task"]["created_unix_ns"])
    for wait, expiry in (60, 3600), (7200, None):
        at = str(now + wait * SECOND)
        starts = {
            "delay_s": wait,
            "start_in_s": wait,
            "not_before_unix_ns": at,
            "start_unix_ns": at,
        }
        for name, value in starts.items():
            assert (await submit(**{name: value}))["spec"].get("expires_in_s") == expiry, name


def test_an_outbox_row_s_start_is_compared_with_the_expiry_from_its_call():
    """Its start is 30 s ahead, but only 10 s of the expiry are left."""
    world, reader = World(), SpecReader(LimitsConfig(), ["default"])
    declare(world, expires_in=60 * SECOND)
    text = f'{{"kind": "work", "not_before_unix_ns": "{WALL_ZERO + 30 * SECOND}"}}'
    row = Row(1, 1, "k", text, age=50 * SECOND, address="")
    task = read_row(reader, row, WALL_ZERO, world.engine.kind_defaults(WALL_ZERO))
    assert task.expires_in is None


def test_columns_get_the_same_defaults_as_rows():
    """Columns resolve them once for tasks that are alike."""
    for seed in range(150):
        _compare_columns_with_rows(seed)


def _compare_columns_with_rows(seed):
    rng, count = random.Random(seed), 40
    world = World(resources=(ResourceSettings("db", permits=5),))
    possible = {"priority": 1, "tags": (("a", ""),), "resources": (("db", 2),), "sequence": "k"}
    possible |= {"supersede": 1, "delay": 2 * SECOND, "max_delay": 4 * SECOND, "timeout": SECOND}
    possible |= {"hold_on_failure": True, "expires_in": 3 * SECOND}
    for kind in "ab":
        declare(world, kind, **dict(rng.sample(list(possible.items()), rng.choice([1, 2, 6]))))
    request = tasks_pb2.SubmitTasksRequest(
        templates=[{"kind": "a"}, {"kind": "b", "priority": 3}, {"timeout_s": 5, "sequence": "t"}],
        template_indexes=rng.choices(range(3), k=count),
        payloads=[b""] * count,
        kind_defaults=rng.choices([True, True, False], k=rng.choice([1, count])),
    )
    columns = {"kinds": ["", "a", "b"], "priorities": [0, 3], "sequences": ["", "s"]}
    for name, values in (columns | {"delays_s": [0, 1, 9]}).items():
        getattr(request, name).extend(rng.choices(values, k=rng.choice([0, count])))
    for column, value in (request.tags, "x"), (request.resources, 1):
        column.counts.extend(rng.choices([0, 1], k=rng.choice([0, count])))
        column.names.extend(rng.choices(["db", "own"], k=sum(column.counts)))
        column.values.extend([value] * sum(column.counts))
    reader, defaults = SpecReader(LimitsConfig(), ["default"]), world.engine.kind_defaults(0)
    tasks = Columns(request, reader)
    assert tasks.specs(reader, defaults) == tasks.in_rows().specs(reader, defaults), seed


async def test_a_declared_pool_takes_tasks_and_does_not_become_the_default(serve):
    """Its settings have the rules of the file."""
    async with browsing(await serve("[[pools]]\nname = 'main'\n")) as web:
        for body, field in (
            ({"pools": [{"name": "mail", "max": 0}]}, "pools[0].max"),
            ({"resources": [{"name": "smtp", "rate": 1}]}, "resources[0].burst"),
            ({"pools": [{"name": "a"}], "remove_pools": ["a"]}, "remove_pools[0]"),
        ):
            assert refused(await web.post("/v1/capacity", json=body))[2] == field
        pool = {"name": "default", "retry": {"max_attempts": 7}, "tenant_weights": {"a": 2}}
        body = {"pools": [pool], "resources": [{"name": "smtp", "permits": 1}]}
        assert (await web.post("/v1/capacity", json=body)).json()["changed_pools"] == ["default"]
        for task in {}, {"pool": "default", "resources": {"smtp": 1}}:
            await web.post("/v1/tasks", json=task)
        tasks = (await web.get("/v1/tasks")).json()["tasks"]
        assert [(one["pool"], one["max_attempts"]) for one in tasks] == [
            ("main", 3),
            ("default", 7),
        ]


async def test_limited_credentials_learn_nothing_of_other_pools_or_tenants():
    """Not from a listing, its counts or a warning."""
    admin, limited = "token-of-the-admin", "token-of-tenant-acme"
    text = (
        "[[pools]]\nname = 'default'\n[[pools]]\nname = 'mail'\n"
        f"[[auth.tokens]]\ntoken = '{admin}'\nrole = 'admin'\n"
        f"[[auth.tokens]]\ntoken = '{limited}'\nrole = 'client'\n"
        "tenant = 'a'\npools = ['default']\n"
    )
    async with serving(text) as edge, browsing(edge, authorization=f"Bearer {admin}") as web:
        await web.put("/v1/kinds/mail/greet", json={})
        await web.post("/v1/tasks", json={"kind": "greet"})
        assert len((await web.get("/v1/kinds")).json()["kinds"]) == 2
        assert (await web.get(KIND)).json()["warning"].endswith("pool mail has it")
        assert not (await web.get(KIND)).json()["waiting_hidden"]
        web.headers["authorization"] = f"Bearer {limited}"
        assert (await web.get("/v1/kinds")).json()["kinds"] == []
        kind = (await web.get(KIND)).json()
        assert (kind["waiting"], "mail" in kind["warning"]) == (0, False)
        assert kind["waiting_hidden"]


@pytest.mark.parametrize(
    ("batch", "expected"),
    [
        # Each task is its key, the keys that it depends on, and whether it names the sequence.
        ([("a", "b", 0), ("b", "", 0), ("c", "b", 0)], ["", "s", "s"]),
        ([("a", "c", 0), ("b", "a", 0), ("c", "", 0), ("d", "a", 0)], ["", "", "s", "s"]),
        ([("a", "b", 1), ("b", "", 0), ("c", "", 0)], ["s", "", "s"]),
        ([("a", "", 0), ("b", "a", 0)], ["s", "s"]),
        ([("a", "b", 1), ("b", "", 1), ("c", "", 0)], None),
        ([("a", "b", 0), ("b", "a", 0)], None),
    ],
)
async def test_a_default_sequence_that_would_close_a_cycle_is_left_out(
    edge, batch, expected, caplog
):
    """The options that need the sequence go with it. Other cycles are still refused."""
    kind = {"name": "greet", "options": {"sequence": "s", "hold_on_failure": True, "timeout_s": 9}}
    await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=[kind]))
    request = tasks_pb2.SubmitBatchRequest(kind_defaults=[True])
    for key, parents, is_named in batch:
        deps = [{"target": {"key": parent}} for parent in parents]
        request.tasks.add(kind="greet", key=key, deps=deps, sequence="s" * is_named)
    if expected is None:
        with pytest.raises(grpc.aio.AioRpcError, match=r"wait for each other|behind it"):
            await edge.tasks.SubmitBatch(request)
        return
    await edge.tasks.SubmitBatch(request)
    assert caplog.text.count("without the kind's sequence") == (not all(expected))
    for (key, _, _), sequence in zip(batch, expected, strict=True):
        spec = (await edge.tasks.Describe(tasks_pb2.GetRequest(task={"key": key}))).spec
        assert (spec.sequence, spec.hold_on_failure) == (sequence, bool(sequence))
        assert spec.timeout_s == 9


ADMIN, LIMITED = "token-of-the-admin", "token-with-limits"


def tokens(role, limits):
    """A configuration with an admin, and one credential with these limits."""
    return (
        f"[[auth.tokens]]\ntoken = '{ADMIN}'\nrole = 'admin'\n"
        f"[[auth.tokens]]\ntoken = '{LIMITED}'\nrole = '{role}'\n{limits}\n"
    )


async def test_a_default_sequence_is_that_of_the_callers_tenant():
    """Only one task of the batch names the tenant, but both will have it."""
    async with serving(tokens("client", "tenant = 'acme'")) as edge:
        admin, limited = ([("authorization", f"Bearer {one}")] for one in (ADMIN, LIMITED))
        kinds = [{"name": "greet", "options": {"sequence": "s"}}]
        await edge.admin.DeclareKinds(kinds_pb2.DeclareKindsRequest(kinds=kinds), metadata=admin)
        request = tasks_pb2.SubmitBatchRequest(kind_defaults=[True])
        request.tasks.add(kind="greet", key="a", deps=[{"target": {"key": "b"}}])
        request.tasks.add(kind="greet", key="b", tenant="acme")
        await edge.tasks.SubmitBatch(request, metadata=limited)
        for key, sequence in ("a", ""), ("b", "s"):
            ref = tasks_pb2.GetRequest(task={"key": key})
            assert (await edge.tasks.Describe(ref, metadata=admin)).spec.sequence == sequence


async def test_a_credential_names_a_pool_that_is_declared_later(caplog):
    """Until then it sees nothing, and the server warns of the name."""
    text = tokens("admin", "pools = ['shop']")
    listings = "tasks pools kinds workers resources schedules held-sequences load failures history"
    async with (
        serving(text) as edge,
        browsing(edge, authorization=f"Bearer {ADMIN}") as admin,
        browsing(edge, authorization=f"Bearer {LIMITED}") as web,
    ):
        await admin.post("/v1/tasks", json={"kind": "secret"})
        for listing in listings.split():
            page = await web.get(f"/v1/{listing}")
            assert (listing, page.status_code, "secret" in page.text) == (listing, 200, False)
        assert refused(await web.post("/v1/tasks", json={"pool": "shop"}))[1] == "pool_unknown"

        await admin.post("/v1/capacity", json={"pools": [{"name": "shop"}]})
        assert edge.server.reload(config.parse(ANY_PORT + text)) == ()
        task = (await web.post("/v1/tasks", json={"pool": "shop"})).json()["id"]
        assert [one["id"] for one in (await web.get("/v1/tasks")).json()["tasks"]] == [task]
        assert (await web.post("/v1/tasks", json={"pool": "default"})).status_code == 403
    warned = [one.args for one in caplog.records if getattr(one, "action", "") == "pool_missing"]
    assert warned == [("auth.tokens[1].pools", "shop")]


async def test_keep_existing_neither_replaces_nor_removes(web):
    """An identical declaration gets no warning."""

    def declare_capacity(permits, **more):
        body = {"resources": [{"name": "smtp", "permits": permits}], "keep_existing": True}
        return web.post("/v1/capacity", json=body | more)

    for permits, changed, warnings in (1, ["smtp"], 0), (1, [], 0), (2, [], 1):
        done = (await declare_capacity(permits)).json()
        assert (done["changed_resources"], len(done["warnings"])) == (changed, warnings)
    for removal in "remove_pools", "remove_resources":
        assert refused(await declare_capacity(1, **{removal: ["old"]}))[2] == "keep_existing"


async def test_sequence_defaults_over_http(serve):
    """Only kinds with a sequence or a hold are listed, and the default kind only once."""
    async with browsing(await serve("")) as web:
        await web.put(KIND, json=DECLARATION)
        await web.put("/v1/kinds/default/post", json={"options": {"hold_on_failure": True}})
        await web.put("/v1/kinds/default/default", json={"options": {"sequence": "ledger"}})
        assert (await web.get("/v1/pools/default/sequence-defaults")).json()["kinds"] == [
            {"kind": "default", "sequence": "ledger", "hold_on_failure": False},
            {"kind": "post", "hold_on_failure": True},
        ]
