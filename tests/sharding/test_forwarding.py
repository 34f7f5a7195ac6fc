"""Calls reach the shard that they concern, whichever server they are made to."""

from __future__ import annotations

import contextlib
import time
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.call_context import CallContext
from cronoq_server.api.messages.read import RECEIVE_MARGIN
from cronoq_server.engine.ids import shard_of
from cronoq_server.sharding.answers import read_status
from tests.api.conftest import reason_of
from tests.api.web import browsing
from tests.outbox.rig import eventually
from tests.sharding.conftest import SHARDS, Cluster, by_id, by_key, get, spec

EVERYWHERE = [(server, pool) for server in SHARDS for pool in ("default", "llm", "site")]
OWNERS = {pool: number for number, pools in SHARDS.values() for pool in pools}
SUCCEEDED = task_pb2.TaskStatus.TASK_STATUS_SUCCEEDED
CANCELLED = task_pb2.TaskStatus.TASK_STATUS_CANCELLED


async def refused(call: Any) -> tuple[grpc.StatusCode, str, dict[str, str]]:
    """The status, reason and metadata that a call is refused with."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = caught.value
    status = rpc_status.from_call(error)
    info = error_details_pb2.ErrorInfo()
    status.details[0].Unpack(info)
    metadata = {key: value for key, value in error.trailing_metadata() if isinstance(value, str)}
    return error.code(), info.reason, metadata


async def finish_one(cluster: Cluster, pool: str, output: bytes) -> None:
    """Runs one task of a pool, at the shard of that pool."""
    (home,) = [name for name, (_, pools) in SHARDS.items() if pool in pools]
    worker = await cluster.edges[home].worker(pool=pool)
    (lease,) = await worker.leases(1)
    await worker.complete(1, lease, output=output)
    await worker.receipt(1)
    await worker.close()


@pytest.mark.parametrize(("server", "pool"), EVERYWHERE)
async def test_task_lifecycle_through_any_server(cluster: Cluster, server: str, pool: str) -> None:
    """Submit, look, wait, read, retry and delete from a server that may not own it."""
    edge = cluster.edges[server]
    request = tasks_pb2.SubmitRequest(task=spec(pool, key="k", payload=b"p", tags={"a": "b"}))
    first = await edge.tasks.Submit(request)
    again = await edge.tasks.Submit(request)
    assert shard_of(first.id) == OWNERS[pool]
    assert (again.id, again.duplicate) == (first.id, True)
    await finish_one(cluster, pool, b"done")
    info = await edge.tasks.Get(get(by_id(first.id)))
    assert (info.status, info.pool, info.key, dict(info.tags)) == (SUCCEEDED, pool, "k", {"a": "b"})
    result = await edge.tasks.Wait(tasks_pb2.WaitRequest(task=by_key("k")))
    assert (result.id, result.output) == (first.id, b"done")
    detail = await edge.tasks.Describe(get(by_key("k")))
    assert detail.spec.payload == b"p"
    assert detail.spec.pool == pool
    deleted = await edge.tasks.Delete(tasks_pb2.DeleteRequest(task=by_id(first.id)))
    assert deleted.deleted
    code, reason, _ = await refused(edge.tasks.Get(get(by_id(first.id))))
    assert (code, reason) == (grpc.StatusCode.NOT_FOUND, "TASK_UNKNOWN")


async def test_every_server_shows_a_task_alike(cluster: Cluster) -> None:
    """Byte for byte: the answer that was passed on is the owner's."""
    task = spec(
        "llm",
        kind="k",
        key="key",
        payload=bytes(range(256)),
        priority=1,
        tags={"x": "ä", "y": ""},
        labels={"zone": "a"},
        tenant="t",
        timeout_s=2.5,
        delay_s=3600.0,
        on_miss=task_pb2.MissPolicy.MISS_POLICY_RUN_LATE,
        retry=task_pb2.RetryPolicy(
            max_attempts=7, initial_backoff_s=0.5, multiplier=2.0, max_backoff_s=9.0, jitter=True
        ),
        trace_context={"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"},
    )
    answer = await cluster.edges["cpu"].tasks.Submit(tasks_pb2.SubmitRequest(task=task))
    reported = [await cluster.edges[name].tasks.Describe(get(by_id(answer.id))) for name in SHARDS]
    assert reported[0] == reported[1] == reported[2]
    assert reported[0].spec == task


async def test_batches_stay_whole_and_many_are_split(cluster: Cluster) -> None:
    """A batch is one shard's; tasks that stand on their own go each to theirs, in their order."""
    edge = cluster.edges["cpu"]
    batch = tasks_pb2.SubmitBatchRequest(tasks=[spec("llm"), spec("llm")])
    ids = [member.id for member in (await edge.tasks.SubmitBatch(batch)).tasks]
    assert [shard_of(task_id) for task_id in ids] == [2, 2]
    mixed = tasks_pb2.SubmitBatchRequest(tasks=[spec("llm"), spec("default")])
    code, reason, _ = await refused(edge.tasks.SubmitBatch(mixed))
    assert (code, reason) == (grpc.StatusCode.INVALID_ARGUMENT, "CROSS_SHARD_BATCH")
    pools = ["site", "default", "llm", "nowhere", "default", "llm"]
    many = tasks_pb2.SubmitManyRequest(tasks=[spec(pool) for pool in pools])
    outcomes = (await edge.tasks.SubmitMany(many)).outcomes
    assert [shard_of(one.response.id) for one in outcomes] == [200, 1, 2, 0, 1, 2]
    assert outcomes[3].error.code == grpc.StatusCode.NOT_FOUND.value[0]


@pytest.mark.parametrize("server", ["gpu", "cpu"])
async def test_a_wait_that_its_caller_gives_up_is_no_lost_shard(
    cluster: Cluster, server: str
) -> None:
    """The caller's own deadline ends it, whichever server is asked; nothing is out of reach."""
    edge = cluster.edges[server]
    task_id = await edge.submit(pool="llm")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await edge.tasks.Wait(tasks_pb2.WaitRequest(task=by_id(task_id)), timeout=1)
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    stream = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[task_id]), timeout=1)
    with contextlib.suppress(grpc.aio.AioRpcError):
        async for message in stream:
            assert [error.status.code for error in message.errors] == [4]
    assert await stream.code() in (grpc.StatusCode.OK, grpc.StatusCode.DEADLINE_EXCEEDED)


async def test_tasks_depend_on_their_own_shard_alone(cluster: Cluster) -> None:
    """Another shard's task or resource can't be waited for, whichever server is asked."""
    parent = await cluster.edges["gpu"].submit(pool="llm")
    child = spec("default", deps=[task_pb2.Dep(target=by_id(parent))])
    for edge in cluster.edges.values():
        call = edge.tasks.Submit(tasks_pb2.SubmitRequest(task=child))
        code, reason, _ = await refused(call)
        assert (code, reason) == (grpc.StatusCode.INVALID_ARGUMENT, "CROSS_SHARD_DEPENDENCY")
    own = spec("llm", deps=[task_pb2.Dep(target=by_id(parent))])
    assert (await cluster.edges["cpu"].tasks.Submit(tasks_pb2.SubmitRequest(task=own))).id


async def test_a_late_try_is_refused_whichever_shard_it_reaches(cluster: Cluster) -> None:
    """The owner has seen the later one."""
    request = tasks_pb2.CancelRequest(task=by_id(await cluster.edges["web"].submit(pool="llm")))
    await cluster.edges["web"].tasks.Cancel(request, metadata=[("cronoq-try", "a/2")])
    for edge in cluster.edges.values():
        _, reason, _ = await refused(edge.tasks.Cancel(request, metadata=[("cronoq-try", "a/1")]))
        assert reason == "INVALID_FIELD"


async def test_a_key_in_two_shards_is_refused(cluster: Cluster) -> None:
    """Reads and changes alike: only the id says which task is meant."""
    for pool in ("default", "llm"):
        await cluster.edges["web"].submit(pool=pool, key="twice")
    for edge in cluster.edges.values():
        for call in (
            edge.tasks.Get(get(by_key("twice"))),
            edge.tasks.Cancel(tasks_pb2.CancelRequest(task=by_key("twice"))),
            edge.tasks.Wait(tasks_pb2.WaitRequest(task=by_key("twice"))),
        ):
            code, reason, _ = await refused(call)
            assert (code, reason) == (grpc.StatusCode.FAILED_PRECONDITION, "KEY_AMBIGUOUS")
            assert "pool" not in await call.details()


async def test_cancelling_by_key_finds_the_task_in_any_shard(cluster: Cluster) -> None:
    """And an unknown key is unknown everywhere."""
    await cluster.edges["cpu"].submit(pool="site", key="there")
    cancel = tasks_pb2.CancelRequest(task=by_key("there"))
    assert (await cluster.edges["gpu"].tasks.Cancel(cancel)).cancelled
    info = await cluster.edges["cpu"].tasks.Get(get(by_key("there")))
    assert info.status == CANCELLED
    nobody = tasks_pb2.CancelRequest(task=by_key("nobody"))
    code, reason, _ = await refused(cluster.edges["gpu"].tasks.Cancel(nobody))
    assert (code, reason) == (grpc.StatusCode.NOT_FOUND, "TASK_UNKNOWN")


async def test_a_call_marked_as_forwarded_is_not_forwarded(cluster: Cluster) -> None:
    """Forging the mark gains nothing but a refusal with directions."""
    mark = (("cronoq-forwarded", "web"),)
    request = tasks_pb2.SubmitRequest(task=spec("llm"))
    code, reason, metadata = await refused(
        cluster.edges["cpu"].tasks.Submit(request, metadata=mark)
    )
    assert (code, reason) == (grpc.StatusCode.FAILED_PRECONDITION, "WRONG_SHARD")
    assert metadata["cronoq-shard"] == "gpu"
    assert metadata["cronoq-shard-endpoint"] == cluster.endpoint("gpu")


async def test_a_forwarded_change_is_audited_with_its_caller(cluster: Cluster, caplog) -> None:
    """The address is the one that the first server logs for a change of its own."""
    caplog.set_level("INFO", "cronoq_server.api.audit")
    for pool in ("site", "llm"):
        await cluster.edges["web"].admin.PausePool(admin_pb2.PausePoolRequest(pool=pool))
    await cluster.edges["gpu"].admin.ResumePool(admin_pb2.ResumePoolRequest(pool="llm"))
    local, forwarded, direct = (vars(one) for one in caplog.records if one.name.endswith(".audit"))
    assert "forwarded_for" not in local | direct
    assert forwarded["forwarded_for"] == local["from"]


async def test_a_worker_is_sent_to_the_shard_of_its_pool(cluster: Cluster) -> None:
    """The refusal names shard and endpoint in its metadata."""
    stream = cluster.edges["cpu"].workers.Work()
    register = workers_pb2.Register(pool="llm", slots=1, protocol_version=4)
    await stream.write(workers_pb2.WorkerMessage(register=register))
    code, reason, metadata = await refused(stream.read())
    assert (code, reason) == (grpc.StatusCode.FAILED_PRECONDITION, "WRONG_SHARD")
    assert metadata["cronoq-shard"] == "gpu"
    assert metadata["cronoq-shard-endpoint"] == cluster.endpoint("gpu")


async def test_a_preview_of_an_edit_has_the_times_after_its_put(cluster: Cluster) -> None:
    """An interval keeps its anchor, whichever shard is asked. A bare expression edits nothing."""
    owner, other = cluster.edges["gpu"].admin, cluster.edges["web"].admin
    put = admin_pb2.RecurringRequest(name="s", every_s=5400, template=spec("llm", kind="x"))
    await owner.AddRecurring(put)
    second = int(time.time())
    await eventually(lambda: int(time.time()) > second)  # Anchors are whole seconds.
    put.jitter_s = 60
    edit = admin_pb2.PreviewRecurringRequest(spec=put)
    shown = [await admin.PreviewRecurring(edit) for admin in (owner, other)]
    await owner.AddRecurring(put)
    stored = await owner.PreviewRecurring(admin_pb2.PreviewRecurringRequest(name="s"))
    assert shown == [stored, stored]
    edit.spec.template.Clear()
    assert await owner.PreviewRecurring(edit) != stored


async def test_a_spec_is_previewed_while_its_shard_is_down(cluster: Cluster) -> None:
    """Both before and after a probe has noticed that."""
    put = admin_pb2.RecurringRequest(name="s", every_s=60, template=spec("llm"))
    request = admin_pb2.PreviewRecurringRequest(spec=put)
    await cluster.stop("gpu")
    assert (await cluster.edges["web"].admin.PreviewRecurring(request)).at_unix_ns
    await cluster.agree("gpu")
    assert (await cluster.edges["web"].admin.PreviewRecurring(request)).at_unix_ns


async def test_schedules_go_to_the_shard_of_their_pool(cluster: Cluster) -> None:
    """Put, shown, paused, triggered, previewed and removed through a server that owns none."""
    edge = cluster.edges["web"]
    put = admin_pb2.RecurringRequest(name="s", cron="0 3 * * *", template=spec("llm", kind="x"))
    await edge.admin.AddRecurring(put)
    detail = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))
    assert (detail.info.pool, detail.spec.template.kind) == ("llm", "x")
    await edge.admin.PauseRecurring(admin_pb2.PauseRecurringRequest(name="s", paused=True))
    assert (await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))).info.paused
    made = await edge.admin.TriggerRecurring(admin_pb2.TriggerRecurringRequest(name="s"))
    assert shard_of(made.task_id) == 2
    preview = await edge.admin.PreviewRecurring(
        admin_pb2.PreviewRecurringRequest(name="s", count=3)
    )
    assert len(preview.at_unix_ns) == 3
    listed = await edge.admin.ListRecurring(task_pb2.Empty())
    assert [info.name for info in listed.schedules] == ["s"]
    removed = await edge.admin.RemoveRecurring(admin_pb2.RemoveRecurringRequest(name="s"))
    assert removed.removed


async def test_every_server_shows_a_task_with_the_most_tags(
    cluster: Cluster,
) -> None:
    """A schedule adds tags of its own to those that its template has."""
    template = spec("llm", tags={f"tag-{number}": "x" for number in range(32)})
    request = admin_pb2.RecurringRequest(name="full", cron="@yearly", template=template)
    await cluster.edges["cpu"].admin.AddRecurring(request)
    trigger = admin_pb2.TriggerRecurringRequest(name="full")
    task_id = (await cluster.edges["cpu"].admin.TriggerRecurring(trigger)).task_id
    reported = [await edge.tasks.Describe(get(by_id(task_id))) for edge in cluster.edges.values()]
    for detail in reported:
        detail.ClearField("queue")  # it has waited longer with each call
    assert reported == [reported[0]] * len(reported)
    assert len(reported[0].spec.tags) > 32


async def test_a_schedule_name_in_two_shards_needs_its_pool(cluster: Cluster) -> None:
    """Names are unique within a shard; with the pool it is clear which one is meant."""
    edge = cluster.edges["web"]
    for home, pool in (("cpu", "default"), ("gpu", "llm")):
        put = admin_pb2.RecurringRequest(name="s", cron="0 3 * * *", template=spec(pool))
        # As an older server forwards it: without a look at the other shards.
        await cluster.edges[home].admin.AddRecurring(put, metadata=[("cronoq-forwarded", "web")])
        await edge.admin.AddRecurring(put)
    code, reason, _ = await refused(
        edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))
    )
    assert (code, reason) == (grpc.StatusCode.FAILED_PRECONDITION, "KEY_AMBIGUOUS")
    found = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s", pool="llm"))
    assert found.info.pool == "llm"
    await edge.admin.RemoveRecurring(admin_pb2.RemoveRecurringRequest(name="s", pool="llm"))
    left = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))
    assert left.info.pool == "default"


async def test_pools_are_paused_where_they_run(cluster: Cluster) -> None:
    """And the listing shows it, whichever server is asked."""
    await cluster.edges["web"].admin.PausePool(admin_pb2.PausePoolRequest(pool="llm"))
    listed = await cluster.edges["cpu"].admin.ListPools(task_pb2.Empty())
    assert {pool.name: pool.paused for pool in listed.pools} == {
        "default": False, "mail": False, "llm": True, "site": False,
    }  # fmt: skip


async def test_a_new_schedule_warns_of_a_shard_that_may_have_its_name(cluster):
    """Once, although two servers check, and not when it is put again."""
    await cluster.stop("gpu")
    put = admin_pb2.RecurringRequest(name="s", cron="0 3 * * *", template=spec("mail"))
    admin = cluster.edges["web"].admin
    (warning,) = (await admin.PutRecurring(put)).warnings
    assert "'gpu'" in warning
    assert not (await admin.PutRecurring(put)).warnings


async def test_a_schedule_is_not_put_into_a_second_shard(cluster):
    """It would run in both. Within its shard it may change its pool."""

    def put(edge, pool):
        return edge.admin.AddRecurring(
            admin_pb2.RecurringRequest(name="s", cron="0 3 * * *", template=spec(pool))
        )

    for edge in cluster.edges.values():
        await put(edge, "default")
        await put(edge, "mail")
        with pytest.raises(grpc.aio.AioRpcError, match="exists in shard 'cpu'"):
            await put(edge, "llm")
    assert len((await edge.admin.ListRecurring(task_pb2.Empty())).schedules) == 1


async def test_a_forwarded_submit_whose_wait_times_out_names_its_task(cluster):
    """The caller's deadline does not lose the id."""
    edge = cluster.edges["cpu"]
    request = tasks_pb2.SubmitRequest(task=spec("llm"), wait=True)
    for timeout in (1, 2, 4, 8, 16):  # The answer has a tenth of that time to arrive.
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await edge.tasks.Submit(request, timeout=timeout)
        trailers = dict(tuple(caught.value.trailing_metadata()))
        if b"task_id" in trailers.get("grpc-status-details-bin", b""):
            break
    reason, details = reason_of(caught.value)
    assert (reason, shard_of(int(details["task_id"]))) == ("WAIT_TIMEOUT", 2)


async def test_an_endpoint_that_leads_to_another_shard_is_not_believed(shards, monkeypatch):
    """Neither by a probe, nor by a call that gets there between two probes."""
    endpoint = Cluster.endpoint
    monkeypatch.setattr(
        Cluster,
        "endpoint",
        lambda self, name: (
            endpoint(self, "gpu").replace("localhost", "127.0.0.1")
            if name == "web"
            else endpoint(self, name)
        ),
    )
    cluster = await shards("", "localhost")
    edge, peers = cluster.edges["cpu"], cluster.servers["cpu"].peers
    while not peers.answering()["gpu"]:
        await peers.probe()
    await peers.probe()
    assert peers.answering() == {"gpu": True, "web": False}
    task_id = await edge.submit(pool="llm")
    peers._peers["web"].answers = True
    page = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
    assert ([task.id for task in page.tasks], page.unavailable_shards) == ([task_id], ["web"])


async def test_joined_pages_respect_the_message_limit(shards):
    """Each shard's part fits alone; together they would not."""
    limit = 256 * 1024
    edge = (await shards(f"[limits]\nmax_message_bytes = {limit}\n")).edges["cpu"]
    tags = {f"{number:0256}": "v" * 256 for number in range(30)}
    ids = [await edge.submit(pool=pool, tags=tags) for pool in ["default"] * 10 + ["llm"] * 10]
    first = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest())
    second = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest(after=first.next_after))
    assert first.ByteSize() <= limit
    assert [task.id for task in (*first.tasks, *second.tasks)] == ids


@pytest.mark.parametrize("pool", ["default", "llm"])
async def test_outcomes_above_the_message_limit_arrive(shards, pool):
    """Refusals can be much larger than their tasks, and must not hide what was admitted."""
    limit = 256 * 1024
    cluster = await shards(f"[limits]\nmax_message_bytes = {limit}\nmax_tasks_per_batch = 4000\n")
    invalid = spec(pool, tags={"\N{BUG}" * 60: "\0"})
    request = tasks_pb2.SubmitManyRequest(tasks=[spec(pool), *[invalid] * 3999])
    response = await cluster.edges["cpu"].tasks.SubmitMany(request, timeout=20)
    assert shard_of(response.outcomes[0].response.id) == OWNERS[pool]
    assert response.ByteSize() > limit + RECEIVE_MARGIN


async def test_columns_reach_every_shard(cluster):
    """Submits are split by pool, and results come back in columns."""
    edge = cluster.edges["cpu"]
    request = tasks_pb2.SubmitColumnsRequest(
        specs=[spec("llm"), spec("default"), spec("nowhere")],
        spec_indexes=[0, 1, 2],
        payloads=[b""] * 3,
    )
    response = await edge.tasks.SubmitColumns(request)
    assert [shard_of(task_id) for task_id in response.ids] == [2, 1, 0]
    request.atomic = True
    assert (await refused(edge.tasks.SubmitColumns(request)))[1] == "CROSS_SHARD_BATCH"
    await finish_one(cluster, "llm", b"done")
    results = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=response.ids[:1], columns=True))
    assert [message.succeeded[0].outputs async for message in results] == [[b"done"]]


async def test_sequences_keep_their_order_and_options_between_shards(cluster):
    """A task that the router refuses stops its sequence, like one that the owner refuses."""
    edge = cluster.edges["cpu"]
    local = (await edge.tasks.Submit(tasks_pb2.SubmitRequest(task=spec("default")))).id
    crossing = spec("llm", deps=[{"target": {"id": local}}])
    request = tasks_pb2.SubmitTasksRequest(
        templates=[spec("llm"), crossing, spec("llm", kind="\n")],
        template_indexes=[0, 1, 0, 2, 0, 0],
        payloads=[b"x"] * 6,
        sequences=["a", "a", "a", "b", "b", "c"],
        keys=["", "", "", "", "", "k"],
        tags={"counts": [0, 0, 0, 0, 0, 1], "names": ["n"], "values": ["v"]},
    )
    response = await edge.tasks.SubmitTasks(request)
    assert {error.index: read_status(error.status).reason for error in response.errors} == {
        1: "cross_shard_dependency",
        2: "predecessor_refused",
        3: "invalid_field",
        4: "predecessor_refused",
    }
    stored = (await edge.tasks.Describe(get(by_id(response.ids[5])))).spec
    assert (stored.sequence, stored.key, stored.payload, stored.tags) == (
        "c",
        "k",
        b"x",
        {"n": "v"},
    )
    one = await edge.tasks.Submit(tasks_pb2.SubmitRequest(task=spec("llm", sequence="c")))
    page = await edge.tasks.ListTasks(tasks_pb2.ListTasksRequest(sequence="c"))
    assert ([task.id for task in page.tasks], page.by_sequence) == ([response.ids[5], one.id], True)
    schedule = admin_pb2.RecurringRequest(
        name="s", cron="@daily", template=spec("llm", sequence="c")
    )
    await edge.admin.AddRecurring(schedule)
    saved = await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))
    assert saved.spec.template.sequence == "c"


async def test_a_child_shares_the_refusal_of_a_parent_that_the_router_postpones(cluster):
    """The owner never sees that parent."""
    edge = cluster.edges["cpu"]
    local = (await edge.tasks.Submit(tasks_pb2.SubmitRequest(task=spec("default")))).id
    tasks = [
        spec("llm", sequence="s", deps=[{"target": {"id": local}}]),
        spec("llm", sequence="s", key="parent"),
        spec("llm", deps=[{"target": {"key": "parent"}}]),
    ]
    response = await edge.tasks.SubmitMany(tasks_pb2.SubmitManyRequest(tasks=tasks))
    reasons = [read_status(outcome.error).reason for outcome in response.outcomes]
    assert reasons == ["cross_shard_dependency", *["predecessor_refused"] * 2]


async def test_a_request_without_memory_is_not_forwarded_empty(cluster, monkeypatch) -> None:
    """The owner would take it for another request, or refuse it as invalid."""

    def fail(_):
        raise MemoryError

    # The test's own stub has bound the method already.
    monkeypatch.setattr(tasks_pb2.SubmitRequest, "SerializeToString", fail)
    request = tasks_pb2.SubmitRequest(task=spec("llm"))
    code, reason, _ = await refused(cluster.edges["cpu"].tasks.Submit(request))
    assert (code, reason) == (grpc.StatusCode.UNAVAILABLE, "STORE_UNAVAILABLE")


async def test_a_parked_submit_is_answered_although_two_hops_prolong_its_timeout() -> None:
    """Each may make it 3 % longer."""
    assert CallContext(remaining_s=120 * 1.03**2, forwarded=True).parking_s() < 119


async def test_a_wait_is_answered_although_grpc_prolongs_its_timeout() -> None:
    """A submit that waits would otherwise end without its task's id."""
    assert CallContext(remaining_s=52).answer_within_s() < 50.5


async def test_an_unchecked_credential_need_not_be_valid_metadata(cluster: Cluster) -> None:
    """Without authentication it means nothing."""
    async with browsing(cluster.edges["cpu"]) as web:
        headers = {"authorization": "Bearer é".encode()}
        answer = await web.post("/v1/tasks", json={"pool": "llm"}, headers=headers)
    assert answer.status_code == 201
