"""The scripted server answers as the real one does: one raw gRPC client observes both."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import grpc
import pytest
from cronoq_conformance import steps_server as steps
from cronoq_conformance import steps_submits
from cronoq_conformance.certificates import make_certificates
from cronoq_conformance.cluster import SECRET, Cluster, ShardedCluster
from cronoq_conformance.scripted_server import Peer
from cronoq_conformance.wire import fill, plain
from google.rpc import error_details_pb2, status_pb2

from cronoq_server._proto import tasks_pb2, tasks_pb2_grpc, workers_pb2, workers_pb2_grpc

REGISTER = {"pool": "default", "slots": 2, "protocol_version": 4, "worker_name": "w"}


@contextlib.asynccontextmanager
async def started(server):
    """Runs a cluster or a scripted peer."""
    try:
        await server.start()
        yield server
    finally:
        await server.stop()


async def observe(endpoint, client):
    """Returns what a client function observes at an endpoint."""
    async with grpc.aio.insecure_channel(endpoint) as channel, asyncio.timeout(60):
        return await client(channel)


async def scripted(client, *script):
    """Returns what a client observes while these scenario steps run at a scripted peer."""
    async with started(Peer(knows=["SubmitTasks"])) as peer, asyncio.TaskGroup() as group:
        observed = group.create_task(observe(peer.endpoint, client))
        scenario = SimpleNamespace(peers={"a": peer}, exchanges={}, saved={})
        for step, argument, fields in script:
            await step(scenario, argument, fields)
    return observed.result()


def summary(status):
    """Returns what a program may rely on in a status."""
    info = error_details_pb2.ErrorInfo()
    assert status.details[0].Unpack(info)
    return {"code": status.code, "domain": info.domain, "reason": info.reason}


async def refusal(answer):
    """Returns the status and the trailers of a call that fails."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await answer
    trailers = dict(tuple(raised.value.trailing_metadata()))
    status = status_pb2.Status.FromString(trailers.pop("grpc-status-details-bin"))
    assert (status.code, status.message) == (raised.value.code().value[0], raised.value.details())
    return {**summary(status), **trailers}


def work(channel, **register):
    """Opens a worker's stream and registers."""
    message = fill(workers_pb2.WorkerMessage(), {"register": {**REGISTER, **register}})
    token = (("authorization", f"Bearer {SECRET}"),)
    return workers_pb2_grpc.WorkersStub(channel).Work(iter([message]), metadata=token)


async def refused_stream(channel):
    """Returns the refusal of a worker's stream that the server ends without reading it.

    It sends nothing: grpc.aio replaces the status with INTERNAL if a write loses that race.
    """
    return await refusal(workers_pb2_grpc.WorkersStub(channel).Work().read())


async def test_errors_of_calls_and_streams(tmp_path):
    """Reasons agree in trailers, in the outcomes of a list, and in the errors of a wait."""

    async def get(channel):
        request = fill(tasks_pb2.GetRequest(), {"task": {"id": 7}})
        return await refusal(tasks_pb2_grpc.TasksStub(channel).Get(request))

    async def submit(channel):
        request = fill(tasks_pb2.SubmitManyRequest(), {"tasks": [{"pool": "missing"}]})
        answer = await tasks_pb2_grpc.TasksStub(channel).SubmitMany(request)
        return summary(answer.outcomes[0].error)

    async def wait(channel):
        request = fill(tasks_pb2.WaitManyRequest(), {"ids": [7]})
        async for answer in tasks_pb2_grpc.TasksStub(channel).WaitMany(request):
            for error in answer.errors:
                return error.task.id, summary(error.status)
        raise AssertionError("the wait ended without an error")

    async def submit_sequences(channel):
        tasks = {
            "templates": [{"sequence": "s"}, {"sequence": "s", "timeout_s": -1}],
            "template_indexes": [0, 1, 0, 0],
            "payloads": [""] * 4,
            "keys": ["1", "2", "3", "4"],
            "sequences": ["", "", "t", ""],
        }
        request = fill(tasks_pb2.SubmitTasksRequest(), tasks)
        answer = await tasks_pb2_grpc.TasksStub(channel).SubmitTasks(request)
        return list(map(bool, answer.ids)), [(e.index, summary(e.status)) for e in answer.errors]

    second_invalid = {"count": 3, "refuse_once": {"2": "invalid_field"}}
    unknown = {"code": "NOT_FOUND", "reason": "task_unknown"}
    no_pool = {"code": "NOT_FOUND", "reason": "pool_unknown"}
    standing_by = {"code": "UNAVAILABLE", "reason": "not_leader"}
    async with started(Cluster(tmp_path, replicas=2, store="sqlite")) as cluster:
        leader, standby = (f"127.0.0.1:{replica.port}" for replica in cluster.replicas)
        for endpoint, client, *script in [
            (standby, get, (steps.call, "a", {"method": "Get", "refuse": standing_by})),
            (standby, refused_stream, (steps.refuse, "a", standing_by)),
            (leader, get, (steps.call, "a", {"method": "Get", "refuse": unknown})),
            (leader, submit, (steps.submit_many_outcomes, "a", {"outcomes": [no_pool]})),
            (leader, submit_sequences, (steps_submits.admit, "a", second_invalid)),
            (
                leader,
                wait,
                (steps.call, "a", {"method": "WaitMany"}),
                (steps.wait_error, "c", {"task": 7, **unknown}),
            ),
        ]:
            assert await scripted(client, *script) == await observe(endpoint, client)


async def test_redirect(tmp_path):
    """A redirect has the same status, reason and metadata."""

    async def register(channel):
        return await refusal(work(channel, pool="llm").read())

    shards = {"first": [], "other": ["llm"]}
    cluster = ShardedCluster(tmp_path, make_certificates(tmp_path), "plain", shards=shards)
    async with started(cluster):
        real = await observe(f"127.0.0.1:{cluster.named['first0'].port}", register)
    target = f"http://{cluster.gates['other'].endpoint}"
    redirect = {"code": "FAILED_PRECONDITION", "endpoint": target}
    assert await scripted(refused_stream, (steps.refuse, "a", redirect)) == real


async def test_session(tmp_path):
    """Registration, a lease and the receipts agree, apart from ids and tokens."""

    async def session(channel):
        stream = workers_pb2_grpc.WorkersStub(channel).Work()

        async def exchange(message):
            await stream.write(fill(workers_pb2.WorkerMessage(), message))
            return plain(await stream.read())

        registered = (await exchange({"register": REGISTER}))["registered"]
        (lease,) = plain(await stream.read())["leases"]["leases"]
        number = lease.pop("lease")
        beat = await exchange({"heartbeats": {"number": 1, "leases": [number]}})
        complete = {"complete": {"lease": number}}
        receipt = await exchange({"reports": {"number": 1, "reports": [complete]}})
        assert all([registered.pop("worker_id"), registered.pop("session_token")])
        registered.pop("announce_above_bytes", None)  # only scenarios that test WP-29 set it
        assert lease.pop("task_id")
        return registered, lease, beat, receipt

    async def submit_and_work(channel):
        task = {"kind": "work", "payload": '"x"', "content_type": "application/json"}
        request = fill(tasks_pb2.SubmitRequest(), {"task": task})
        await tasks_pb2_grpc.TasksStub(channel).Submit(request)
        return await session(channel)

    async with started(Cluster(tmp_path)) as cluster:
        real = await observe(cluster.endpoint, submit_and_work)
    assert real == await scripted(
        session,
        # The flags are off by default.
        (steps.stream, "a", {"accept": {"feeds": True, "columns": True, "sequences": True}}),
        (steps.lease, "s", {"leases": [{"lease": 1}]}),
        (steps.reports, "s", {"expect": [{"complete": {"lease": 1}}]}),
    )
