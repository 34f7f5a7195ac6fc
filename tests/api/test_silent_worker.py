"""What an operator learns of a worker that stays connected and says nothing."""

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.testing import ManualClock
from tests.api.conftest import serving


async def test_its_expired_leases_are_logged_once(caplog):
    """However many it held."""
    clock = ManualClock()
    async with serving("[[pools]]\nname = 'default'\nlease_ttl_s = 1\n", clock=clock) as edge:
        worker = await edge.worker(slots=2)
        tasks = [await edge.submit(retry=task_pb2.RetryPolicy(max_attempts=1)) for _ in range(2)]
        await worker.leases(2)
        await clock.advance(seconds=2)
        for task in tasks:
            await edge.tasks.Wait(tasks_pb2.WaitRequest(task={"id": task}))
    assert [getattr(one, "action", "") for one in caplog.records].count("leases_expired") == 1
