"""Steps, waits and signals on the wire."""

import grpc
import pytest

from cronoq_server import app
from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.api.access.auth import Authenticator
from cronoq_server.api.budget import Budget, Reservation
from cronoq_server.api.messages import journal
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.config import AuthConfig, LimitsConfig, TokenConfig
from cronoq_server.engine import EntryKind, EntryState, JournalEntry
from cronoq_server.engine.steps.journal import size_of
from cronoq_server.runtime import inbox
from tests.api.conftest import reason_of
from tests.api.web import refused, until

TOKEN = TokenConfig(token="t" * 32, role="worker", subtask_pools=frozenset({"granted"}))
WORKER = Authenticator(AuthConfig(tokens=(TOKEN,))).identify(f"Bearer {TOKEN.token}")
READER = journal.JournalReader(SpecReader(LimitsConfig(), ["own"]), WORKER, "own")


def test_siblings_beyond_the_limit_are_dropped():
    """They are only a hint, so the record stands."""
    names = tuple(f"{index:0255}" for index in range(40))
    assert READER.record(workers_pb2.StepRecord(name="a", siblings=names)).siblings == names[:32]


def test_a_sibling_with_a_line_break_is_dropped():
    """No step has such a name, and it would be stored as two."""
    record = workers_pb2.StepRecord(name="a", siblings=["b\nc", "d"])
    assert READER.record(record).siblings == ("d",)


async def test_a_task_records_waits_and_wakes(edge, web):
    """The worker and an operator both see the step, the signal and the subtask."""
    task_id = await edge.submit(key="k", priority=task_pb2.PRIORITY_HIGH)
    worker = await edge.worker(protocol_version=5)
    (first,) = await worker.leases(1)
    record = {
        "lease": first.lease,
        "name": "charge",
        "output": b"1",
        "content_type": "application/json",
    }
    waits = [{"name": "ok", "signal": "approved"}, {"name": "ship", "subtask": {}}]
    await worker.say(
        reports={
            "number": 1,
            "reports": [{"record": record}, {"suspend": {"lease": first.lease, "waits": waits}}],
        }
    )
    (subtask,) = await worker.leases(1)
    shown = (await web.get(f"/v1/tasks/{subtask.task_id}")).json()
    assert (shown["starter"], shown["priority"]) == (str(task_id), "high")
    await worker.complete(2, subtask, output=b"parcel")
    signal = {"name": "approved", "payload": True}
    for path, status in ((f"tasks/{task_id}/signals", 201), ("task-by-key/signals?key=k", 200)):
        answer = await web.post(f"/v1/{path}", json=signal, headers={"idempotency-key": "e"})
        assert answer.status_code == status
    (second,) = await worker.leases(1)
    assert second.journal
    stream = edge.workers.GetJournal(workers_pb2.GetJournalRequest(lease=second.lease))
    contents = {entry.name: entry.content async for part in stream for entry in part.entries}
    assert contents == {"charge": b"1", "ok": b"true", "ship": b"parcel"}
    await worker.complete(3, second)
    await worker.receipt(3)
    await worker.close()
    detail = (await web.get(f"/v1/tasks/{task_id}/detail")).json()
    entries = {entry["kind"]: entry for entry in detail["entries"]}
    assert (entries["step"]["content"], entries["receive"]["signal"]) == (1, "approved")
    assert entries["subtask"]["task_id"] == str(subtask.task_id)
    late = await web.post(f"/v1/tasks/{task_id}/signals", json=signal)
    assert refused(late)[:2] == (409, "task_ended")
    assert 'cronoq_journal_entries_total{kind="step"} 1' in (await web.get("/metrics")).text


@pytest.mark.parametrize(
    ("wait", "cause"),
    [
        ({"name": "", "limit_s": 1}, "wait name"),
        ({}, "needs a limit"),
        ({"limit_s": float("nan")}, "limit_s"),
        ({"limit_s": 1e9}, "one year"),
        ({"limit_s": 1, "limit_unix_ns": 1}, "excludes"),
        ({"signal": ""}, "signal"),
        ({"subtask": {"key": "k"}}, "no key"),
        ({"subtask": {"pool": "other"}}, "subtask_pools"),
    ],
)
def test_an_invalid_wait_fails_its_task(wait, cause):
    """For good, with the cause."""
    report = READER.suspend(workers_pb2.Suspend(lease=1, waits=[{"name": "w"} | wait]))
    assert report.permanent
    assert cause in report.message


def test_subtasks_may_go_to_the_own_pool_and_granted_ones():
    """An unset pool is left for the engine to fill in."""
    pools = ["", "own", "granted"]
    waits = [{"name": "w", "subtask": {"pool": pool}} for pool in pools]
    assert [
        wait.subtask.pool for wait in READER.suspend(workers_pb2.Suspend(waits=waits)).waits
    ] == pools


@pytest.mark.parametrize("limit", [1500, 10_000])
def test_a_large_journal_is_split_for_workers_and_cut_for_details(limit):
    """A detail says what it lacks."""
    entries = [
        JournalEntry(EntryKind.STEP, str(n), EntryState.DONE, 1, 1, bytes(1000)) for n in range(100)
    ]
    parts = list(journal.journal_messages(entries, limit))
    assert sum(len(entry.content) for part in parts for entry in part.entries) == 100_000
    detail = task_pb2.TaskDetail()
    journal.add_entries(detail, entries, limit)
    assert max(message.ByteSize() for message in (detail, *parts)) <= limit
    assert [entry.name for entry in detail.entries] == [
        entry.name for entry in entries[detail.entries_omitted :]
    ]
    assert all(entry.content_omitted != bool(entry.content) for entry in detail.entries)


async def test_an_invalid_record_is_aborted_before_its_receipt(edge):
    """Otherwise the handler would take the step for durable and run the next one."""
    task_id = await edge.submit()
    worker = await edge.worker(protocol_version=5)
    (lease,) = await worker.leases(1)
    await worker.say(reports={"number": 1, "reports": [{"record": {"lease": lease.lease}}]})
    assert (await worker.stream.read()).HasField("aborts")
    assert await edge.status(task_id) == task_pb2.TASK_STATUS_FAILED
    await worker.close()


async def test_other_journals_come_along_whole_or_not_at_all(serve):
    """One that is too large for a message, or whose lease is not held, is left out."""
    edge = await serve("[limits]\nmax_message_bytes = 262144\n")
    worker = await edge.worker(protocol_version=5, slots=3)
    for _ in range(3):
        await edge.submit()
    first, large, small = (lease.lease for lease in await worker.leases(3))
    steps = ((first, "a"), (large, "a"), (large, "b"), (small, "c"))
    reports = [
        {"record": {"lease": lease, "name": name, "output": bytes(150_000)}}
        for lease, name in steps
    ]
    await worker.say(reports={"number": 1, "reports": reports})
    await worker.receipt(1)
    request = workers_pb2.GetJournalRequest(lease=first, other_leases=[large, 1, small])
    own, rest = [part async for part in edge.workers.GetJournal(request)]
    assert [entry.name for entry in own.entries] == ["a"]
    assert [(other.lease, other.entries[0].name) for other in rest.others] == [(small, "c")]
    await worker.close()


async def test_journals_count_against_a_memory_cap(serve, monkeypatch):
    """Others come along only within one message, and a full budget refuses only large ones."""
    budget = Budget(0, lambda: (1, 1, 0))
    monkeypatch.setattr(app, "memory_cap", lambda: 1)
    monkeypatch.setattr(app, "process_budget", lambda: budget)
    edge = await serve("[limits]\nmax_message_bytes = 262144\n")
    worker = await edge.worker(protocol_version=5, slots=4)
    for _ in range(4):
        await edge.submit()
    first, second, third, small = (lease.lease for lease in await worker.leases(4))
    reports = [
        {"record": {"lease": lease, "name": "a", "output": bytes(1 if lease == small else 150_000)}}
        for lease in (first, second, third, small)
    ]
    await worker.say(reports={"number": 1, "reports": reports})
    await worker.receipt(1)

    async def others(lease, *wanted):
        request = workers_pb2.GetJournalRequest(lease=lease, other_leases=wanted)
        return [one.lease async for part in edge.workers.GetJournal(request) for one in part.others]

    assert await others(first, second, third, small) == [second, small]
    await until(lambda: not budget.used_bytes)
    Reservation(budget).resize(150_000)
    assert await others(small) == []
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await others(first)
    assert reason_of(caught.value)[0] == "STORE_UNAVAILABLE"
    await worker.close()


def test_a_replay_gets_the_whole_message_of_a_failed_step():
    """The first attempt has seen it, and may have chosen a branch by its end."""
    text = "x" * 32 * 1024
    assert READER.record(workers_pb2.StepRecord(name="a", failure=text)).failure == text
    for cut in ({"failure": text, "will_retry": True}, {"failure": text[1:] + "é"}):
        assert len(READER.record(workers_pb2.StepRecord(name="a", **cut)).failure) == 8192
    assert size_of(JournalEntry(EntryKind.STEP, "a", EntryState.FAILED, 1, 1, message=text)) == 8192


def test_the_message_of_a_failed_step_counts_in_the_inbox():
    """Reading pauses by these bytes."""
    report = READER.record(workers_pb2.StepRecord(name="a", failure="x" * 20_000))
    assert inbox._size(report) == 20_000
