"""A server that forwards calls keeps none of their payloads; see `tests/api/test_garbage.py`."""

import grpc
import pytest

from cronoq_server._proto import tasks_pb2
from tests.api import test_garbage
from tests.api.test_garbage import call, holders
from tests.sharding.conftest import by_id, by_key, spec
from tests.sharding.test_forwarding import finish_one

payload = test_garbage.payload


@pytest.mark.parametrize("state", ["admitted", "refused", "down"])
@pytest.mark.parametrize("method", ["Submit", "SubmitMany", "SubmitBatch", "SubmitStream"])
async def test_submits(cluster, payload, method, state):
    """Whatever the owner answers."""
    task = spec("llm", payload=payload.encode(), timeout_s=-1 if state == "refused" else 1)
    if state == "down":
        await cluster.stop("gpu")
    fields = {"task": task} if method == "Submit" else {"tasks": [task]}
    request = getattr(tasks_pb2, f"{method}Request")(**fields)
    code = await call(cluster.edges["cpu"], f"Tasks/{method}", request)
    assert code is grpc.StatusCode.OK or state != "admitted"
    assert holders(payload) == []


@pytest.mark.parametrize("is_by_key", [False, True])
async def test_signals_and_answers(cluster, payload, is_by_key):
    """A key is looked for in all shards."""
    edge, content = cluster.edges["cpu"], payload.encode()
    task_id = await cluster.edges["gpu"].submit(pool="llm", key="k", payload=content)
    ref = by_key("k") if is_by_key else by_id(task_id)
    signal = tasks_pb2.SignalRequest(task=ref, name="a", payload=content[:4096])
    assert await call(edge, "Tasks/Signal", signal) is grpc.StatusCode.OK
    await finish_one(cluster, "llm", content)
    holders(payload)  # those of this test's own clients
    assert await call(edge, "Tasks/Signal", signal) is not grpc.StatusCode.OK
    for method, request in [
        ("Describe", tasks_pb2.GetRequest(task=ref)),
        ("Wait", tasks_pb2.WaitRequest(task=ref)),
        (
            "WaitMany",
            tasks_pb2.WaitManyRequest(**{"keys": ["k"]} if is_by_key else {"ids": [task_id]}),
        ),
    ]:
        assert await call(edge, f"Tasks/{method}", request) is grpc.StatusCode.OK
        assert holders(payload) == [], method
