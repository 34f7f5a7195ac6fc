"""Idle heartbeats follow real time, so a server on a test's clock expects none."""

from cronoq import Client
from cronoq_server.runtime.manual_clock import ManualClock, settle
from tests.api.conftest import serving
from tests.api.test_alerts import PATIENT


async def test_an_idle_worker_neither_slows_a_manual_clock_nor_turns_unresponsive() -> None:
    """The clock would otherwise stop at every second."""
    clock, stops = ManualClock(), []

    async def pause() -> None:
        stops.append(clock.now())
        await settle()

    async with serving(PATIENT, clock=clock) as edge, Client(str(edge.server.address)) as client:
        worker = await edge.worker(protocol_version=8, heartbeat_ms=20_000)
        await clock.advance(minutes=10, pause=pause)
        assert len(stops) < 600
        assert [one.unresponsive for one in await client.workers()] == [False]
        await worker.close()
