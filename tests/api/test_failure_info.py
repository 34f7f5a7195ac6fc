"""A failure's code and details over gRPC and HTTP, from memory and from the store."""

import pytest

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.messages.failures import DETAILS_MAX, read_failure
from cronoq_server.api.services.redaction import redact
from tests.api.conftest import serving
from tests.api.web import browsing

GIVEN = task_pb2.FailureInfo(code="out_of_stock", details=b'{\n "sku": 1790123456789012480\n}')
KEPT = task_pb2.FailureInfo(code="out_of_stock", details=b'{"sku":1790123456789012480}')


async def test_callers_get_them_before_and_after_a_restart(tmp_path):
    """A credential that hides contents does not."""
    store = f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/q.db'\nfull_sync = false\n"

    async def check(edge):
        result = await edge.tasks.Wait(tasks_pb2.WaitRequest(task={"id": task}))
        info = await edge.tasks.Get(tasks_pb2.GetRequest(task={"id": task}))
        watch = edge.tasks.Watch(tasks_pb2.WatchRequest(ids=[task]))
        event = await watch.read()
        watch.cancel()
        for message in (result, info, event):
            assert message.failure == KEPT
            assert not redact(message).HasField("failure")
        async with browsing(edge) as web:
            shown = (await web.get(f"/v1/tasks/{task}")).json()["failure"]
        assert shown == {"code": "out_of_stock", "details": {"sku": 1790123456789012480}}

    async with serving(store) as edge:
        task, worker = await edge.submit(), await edge.worker()
        (lease,) = await worker.leases(1)
        failed = workers_pb2.Fail(lease=lease.lease, message="no", permanent=True, failure=GIVEN)
        await worker.say(reports={"number": 1, "reports": [{"fail": failed}]})
        await check(edge)
    async with serving(store) as edge:
        await check(edge)


@pytest.mark.parametrize(
    ("details", "problem"),
    [
        (b"{", "not JSON"),
        (b'"\xff"', "not JSON"),
        (b"[" * 1_000_000, "not JSON"),
        (b'"%s"' % (b"x" * DETAILS_MAX), f"the limit is {DETAILS_MAX}"),
    ],
    ids=["cut", "bytes", "deep", "large"],
)
def test_details_that_cannot_be_kept_are_named_in_the_message(details, problem):
    """The failure and its code still count."""
    message, failure = read_failure("no", task_pb2.FailureInfo(code="c", details=details))
    assert (failure.code, failure.details, problem in message) == ("c", None, True)


def test_the_message_never_repeats_the_code():
    """A credential that hides contents still sees the message."""
    assert read_failure("", task_pb2.FailureInfo(code="declined"))[0] == "failed"
