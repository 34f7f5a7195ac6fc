"""Aborted handlers that do not return are named as the cause of what they block."""

import pytest

from cronoq_server.engine import SECOND
from cronoq_server.runtime.manual_clock import ManualClock
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal

CONFIG = """
[[pools]]
name = "default"
lease_ttl_s = 3
[[resources]]
name = "push"
permits = 1
"""


async def test_a_handler_is_hung_from_a_lease_ttl_after_its_abort_until_it_ends(capsys):
    """Before that, it may only be cleaning up."""
    clock = ManualClock()
    async with serving(CONFIG, clock=clock) as edge:
        me, worker = Terminal(edge, capsys), await edge.worker(worker_name="pod-7", slots=2)
        first, _ = [await edge.submit(resources={"push": 1}) for _ in range(2)]
        (lease,) = await worker.leases(1)
        await me.type("cancel", str(first))
        for number in 1, 2:
            assert "working" in await me.type("workers")
            await clock.advance(2 * SECOND)
            await worker.say(heartbeats={"leases": [lease.lease], "number": number})
            while (await worker.stream.read()).receipt.heartbeats < number:
                pass
        assert "1 hung" in await me.type("workers")
        hung, used_up = (await me.ask("attention"))["items"]
        assert (hung["condition"], hung["name"], hung["count"]) == ("handlers_hung", "pod-7", 1)
        assert "Hung handlers" in used_up["detail"]
        await worker.complete(1, lease)
        await worker.leases(1)
        assert not (await me.ask("attention"))["items"]


async def test_a_handler_whose_lease_expired_has_a_lease_ttl_from_its_next_heartbeat(capsys):
    """A worker that was frozen reads the abort only then."""
    clock = ManualClock()
    async with serving(CONFIG, clock=clock) as edge:
        me, worker = Terminal(edge, capsys), await edge.worker(slots=1)
        await edge.submit()
        (lease,) = await worker.leases(1)
        await clock.advance(8 * SECOND)
        for number, state in enumerate(("working", "working", "1 hung"), 1):
            await clock.advance(2 * SECOND)
            await worker.say(heartbeats={"leases": [lease.lease], "number": number})
            while (await worker.stream.read()).receipt.heartbeats < number:
                pass
            assert state in await me.type("workers", "--deadline=60")


@pytest.mark.parametrize(("limit", "severity"), [(2, "critical"), (3, "warning")])
async def test_hung_handlers_that_fill_a_pools_max_are_critical(capsys, limit, severity):
    """Nothing can start, although each worker has a free slot."""
    clock, leases = ManualClock(), []
    config = f"[[pools]]\nname = 'default'\nlease_ttl_s = 3\nmax = {limit}"
    async with serving(config, clock=clock) as edge:
        me = Terminal(edge, capsys)
        for kind in "a", "b":
            worker = await edge.worker(slots=2, kinds=[kind])
            task_id = await edge.submit(kind=kind)
            leases.append((worker, *await worker.leases(1)))
            await me.type("cancel", str(task_id))
        for number in 1, 2:
            await clock.advance(2 * SECOND)
            for worker, lease in leases:
                await worker.say(heartbeats={"leases": [lease.lease], "number": number})
                while (await worker.stream.read()).receipt.heartbeats < number:
                    pass
        items = (await me.ask("attention"))["items"]
        assert [item["severity"] for item in items] == [severity] * 2
