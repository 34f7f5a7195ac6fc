"""Large transfers of one worker do not make each other late."""

import pytest

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.grpc import uploads, worker_stream
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving


async def test_an_upload_renews_the_leases_whose_results_follow(monkeypatch):
    """Their heartbeat would wait behind it."""
    monkeypatch.setattr(worker_stream, "RENEWAL_TTLS", 0)
    async with serving(clock=(clock := ManualClock())) as edge:
        ids = [await edge.submit() for _ in range(2)]
        worker = await edge.worker(slots=2)
        first, _ = await worker.leases(2)
        await clock.advance(seconds=20)
        await worker.complete(1, first)
        while not (await worker.hear("receipt")).renewed_ms:
            pass
        await edge.tasks.Wait(tasks_pb2.WaitRequest(task=task_pb2.TaskRef(id=ids[0])))
        await clock.advance(seconds=20)
        other = await edge.tasks.Get(tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=ids[1])))
        assert (other.status, other.attempt) == (task_pb2.TASK_STATUS_RUNNING, 1)


async def test_small_results_do_not_form_a_large_message():
    """It might never arrive within the stream's deadline."""
    async with serving() as edge:
        ids = [await edge.submit() for _ in range(5)]
        worker = await edge.worker(slots=5)
        await worker.complete(1, *await worker.leases(5), output=bytes(50_000))
        await worker.receipt(1)
        stream = edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=ids))
        assert [len(message.results) async for message in stream] == [2, 2, 1]


@pytest.mark.parametrize("is_announced", [True, False])
async def test_a_timeout_waits_for_an_upload_that_its_result_may_follow(monkeypatch, is_announced):
    """Finished work would run again."""
    monkeypatch.setattr(uploads, "SAMPLE_S", 0)
    monkeypatch.setattr(uploads, "NOTICE_EVERY_S", 0)
    async with serving(clock=(clock := ManualClock())) as edge:
        await edge.submit()
        timed = await edge.submit(timeout_s=1, retry={"max_attempts": 1})
        worker = await edge.worker(slots=2, protocol_version=8)
        large, small = await worker.leases(2)
        size = worker.registered.announce_above_bytes + 1
        assert size > 1
        if is_announced:
            await worker.say(next_message_bytes=size)
        for number in range(1, 9):
            await worker.say(heartbeats={"number": number})  # shows that the server has read on
            while (await worker.hear("receipt")).heartbeats < number:
                pass
            if await edge.status(timed) != task_pb2.TASK_STATUS_RUNNING:
                break
            await clock.advance(seconds=0.5)
            if not is_announced and number == 2:
                await worker.hear("aborts")
        await worker.complete(1, large, output=bytes(size))
        await worker.complete(2, small)
        await worker.receipt(2)
        assert (await edge.status(timed) == task_pb2.TASK_STATUS_SUCCEEDED) is is_announced


async def test_quick_uploads_put_off_no_timeout():
    """A worker that sends many large results over a fast link has nothing queued behind them."""
    now, notices = [0.0], []
    watch = uploads.UploadWatch(lambda: notices.append(now[0]), lambda: now[0])
    for share in (0.1, 0.9):
        for _ in range(10):
            watch.announced()
            now[0] += share * uploads.SAMPLE_S / 10
            watch.arrived()
            now[0] += (1 - share) * uploads.SAMPLE_S / 10
        watch.sample()
        assert len(notices) == (share > 0.5)
    watch.close()
