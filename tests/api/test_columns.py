"""Columns say the same as rows: on submit, in leases, in reports and in results."""

import grpc
import pytest
from msgspec.structs import replace

from cronoq_server._proto import tasks_pb2, workers_pb2
from cronoq_server.api.messages import columns, worker_frames
from cronoq_server.engine import (
    Completed,
    Failed,
    JournalEntry,
    LastAttempt,
    Lease,
    Progress,
    Result,
    Status,
    TaskSpec,
)
from tests.api.conftest import reason_of

Request = tasks_pb2.SubmitColumnsRequest


async def test_tasks_go_all_the_way_in_columns(edge):
    """Ids rise in the order of the request, whatever the tasks share."""
    payloads, keys = [b"%d" % n for n in range(6)], ["", "ä", "", "b", "", ""]
    request = Request(
        specs=[{"kind": "a"}, {"kind": "b"}], spec_indexes=[0, 1] * 3, payloads=payloads, keys=keys
    )
    ids = (await edge.tasks.SubmitColumns(request)).ids[:]
    assert ids == sorted(set(ids))
    worker = await edge.worker(slots=6, columns=True)
    leases = await worker.hear("lease_columns")
    assert (leases.task_ids, leases.payloads, leases.keys) == (ids, payloads, keys)
    assert [leases.shared[index].kind for index in leases.shared_indexes] == ["a", "b"] * 3
    assert worker.registered.columns
    completes = {"leases": leases.leases[1:], "outputs": payloads[1:], "content_type": "text/plain"}
    fail = {"lease": leases.leases[0], "permanent": True}
    await worker.say(reports={"number": 1, "reports": [{"fail": fail}, {"completes": completes}]})
    await worker.receipt(1)
    await worker.close()
    whole = tasks_pb2.TaskResults()
    async for message in edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=ids, columns=True)):
        whole.MergeFrom(message)
    assert [result.id for result in whole.results] == ids[:1]
    assert whole.succeeded == [
        tasks_pb2.ResultColumns(ids=ids[1:], outputs=payloads[1:], content_type="text/plain")
    ]
    request.atomic = True
    assert (await edge.tasks.SubmitColumns(request)).duplicates == [1, 3]


async def test_refusals_are_those_of_the_row_calls(serve):
    """A bad task fails alone, or its whole atomic request, in the same words."""
    edge = await serve("[limits]\nmax_message_bytes = 262144\n")
    for spec, payload, key in (
        ({"kind": "\n"}, b"", ""),
        ({"pool": "nowhere"}, b"", ""),
        ({}, bytes(200_000), ""),
        ({}, b"", "\0"),
        ({}, b"", "ä" * 200),
    ):
        rows = [{}, spec | {"payload": payload, "key": key}]
        request = Request(
            specs=[{}, spec], spec_indexes=[0, 1], payloads=[b"", payload], keys=["", key]
        )
        response = await edge.tasks.SubmitColumns(request)
        many = await edge.tasks.SubmitMany(tasks_pb2.SubmitManyRequest(tasks=rows))
        assert [bool(task_id) for task_id in response.ids] == [True, False]
        assert [(error.index, error.status.message) for error in response.errors] == [
            (1, many.outcomes[1].error.message)
        ]
        request.atomic = True
        batch = edge.tasks.SubmitBatch(tasks_pb2.SubmitBatchRequest(tasks=rows))
        assert await edge.tasks.SubmitColumns(request).details() == await batch.details() != ""


async def test_columns_that_do_not_fit_together_are_refused(edge):
    """So is a small request that would expand beyond the message limit."""
    tags = {f"{number:0256}": "v" * 256 for number in range(30)}
    for field, request in (
        ("tasks", Request(specs=[{}])),
        ("specs", Request(payloads=[b""])),
        ("specs", Request(specs=[{}], payloads=[b""], spec_indexes=[1])),
        ("specs", Request(specs=[{"key": "k"}], payloads=[b""])),
        ("keys", Request(specs=[{}], payloads=[b""], keys=["a", "b"])),
        ("tasks", Request(specs=[{"tags": tags}], payloads=[b""] * 1000)),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await edge.tasks.SubmitColumns(request)
        assert reason_of(caught.value)[1]["field"] == field


def test_leases_that_differ_in_any_field_share_nothing():
    """Expanded, the columns are the rows; every field of the message takes part."""
    base = Lease(1, 1, 1, TaskSpec("p", "k"), 5)
    own = {
        "attempt": 2,
        "ttl": 6,
        "deadline_at": 7,
        "progress": Progress(b"x"),
        "parents": (8,),
        "journal_rows": 9,
        "journal_bytes": 10,
        "generation": 11,
        "last_attempt": LastAttempt(True, "step:a"),
    }
    pairs = (("a", "b"),)
    spec = {
        "pool": "q",
        "kind": "l",
        "priority": 1,
        "content_type": "t",
        "timeout": 1,
        "tags": pairs,
        "trace_context": pairs,
        "key": "k",
        "payload": b"p",
    }
    leases = [base, *(replace(base, **{name: value}) for name, value in own.items())]
    leases += [replace(base, spec=replace(base.spec, **{name: spec[name]})) for name in spec]
    leases.append(replace(base, journal_rows=9, entries=(JournalEntry(1, "step", 2, 1, 1, b"x"),)))
    rows = [message.lease for message in worker_frames.single_leases(leases, 5)]
    assert {field for row in rows for field, _ in row.ListFields()} == set(
        workers_pb2.Lease.DESCRIPTOR.fields
    )
    (message,) = worker_frames.lease_columns(leases, 5, 1 << 20)
    sent = message.lease_columns
    for at, row in enumerate(rows):
        lease = workers_pb2.Lease(
            lease=sent.leases[at],
            task_id=sent.task_ids[at],
            payload=sent.payloads[at],
            key=sent.keys[at],
        )
        lease.MergeFrom(sent.shared[sent.shared_indexes[at]])
        assert lease == row


def test_columns_keep_to_the_size_limits():
    """Large leases and results go in rows; an output that is too large fails alone."""
    limit, large = 1 << 18, bytes(200_000)
    leases = [Lease(1, 1, 1, TaskSpec("p", "k", large), 5)] * 5
    assert len(list(worker_frames.lease_columns(leases, 5, limit))) == 5
    entries = (JournalEntry(1, "step", 2, 1, 1, bytes(16_000)),)
    leases = [
        Lease(1, 1, n, TaskSpec("p", "k"), 5, journal_rows=1, entries=entries) for n in range(50)
    ]
    assert max(one.ByteSize() for one in worker_frames.lease_columns(leases, 5, limit)) <= limit
    results = [Result(1, Status.SUCCEEDED, output=large)] * 5
    assert len(list(columns.result_columns(results, limit, with_output=True))) == 5
    reports = workers_pb2.Reports(
        reports=[{"completes": {"leases": [1, 2], "outputs": [large, b""]}}]
    )
    assert list(map(type, worker_frames.ReportReader(limit).reports(reports))) == [
        Failed,
        Completed,
    ]
