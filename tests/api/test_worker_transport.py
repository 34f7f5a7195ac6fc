"""What a worker's stream writes and keeps when its transport fails, idles or closes."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from typing import Any

import grpc
import pytest

from cronoq_server._proto import workers_pb2
from cronoq_server.api.grpc.worker_stream import WorkerStream
from cronoq_server.api.messages import worker_frames
from cronoq_server.api.messages.worker_frames import ReportReader
from cronoq_server.engine import Get, Status
from tests.runtime.rig import done, real, settle, task


class BreaksUnderLeases:
    """A transport that carries leases to the worker, and then says that it failed."""

    def __init__(self, arrives: bool) -> None:
        self.sent: list[workers_pb2.ServerMessage] = []
        self._arrives = arrives

    async def read(self) -> Any:
        """The worker is silent."""
        return await asyncio.get_running_loop().create_future()

    async def write(self, message: workers_pb2.ServerMessage) -> None:
        """Ends the stream under the first leases."""
        if message.HasField("leases") or not self._arrives:
            if self._arrives:
                self.sent.append(message)
            raise ConnectionResetError
        self.sent.append(message)


@pytest.mark.parametrize("arrives", [True, False])
async def test_leases_that_may_have_arrived_are_not_offered_again(arrives: bool) -> None:
    """How a write ends says nothing of it: only what never reached the transport goes back."""
    async with real() as rig:
        session = rig.join(slots=2)
        admitted = await done(rig.submit(task(), task()))
        registration = worker_frames.Registration("default", 2, "w", (), (), 4, "", None)
        transport: Any = BreaksUnderLeases(arrives)
        stream = WorkerStream(session, registration, transport, ReportReader(1 << 22), 1 << 22)
        await stream.run()
        await settle()
        for task_id in admitted.ids:
            view = await done(rig.ask(partial(Get, target=task_id)))
            assert view.status == (Status.RUNNING if arrives else Status.READY)


async def test_idle_stream_holds_no_message() -> None:
    """Each worker would pin its last payloads and outputs."""
    unread = [workers_pb2.WorkerMessage(complete={"lease": 99})]
    messages: list[object] = [workers_pb2.WorkerMessage(), *unread]

    class Transport:
        async def read(self) -> Any:
            return unread.pop() if unread else await asyncio.Future()

        async def write(self, message: workers_pb2.ServerMessage) -> None:
            messages.append(message)

    async with real() as rig:
        registration = worker_frames.Registration("default", 1, "w", (), (), 4, "", None)
        stream = WorkerStream(rig.join(), registration, Transport(), ReportReader(1 << 22), 1 << 22)
        running = asyncio.create_task(stream.run())
        await done(rig.submit(task()))
        await settle()
        unused, *counts = map(sys.getrefcount, messages)
        running.cancel()
        await asyncio.wait([running])
    assert len(counts) >= 3
    assert set(counts) == {unused}


async def test_no_lease_is_written_after_a_half_close() -> None:
    """A worker that stops right after its Register costs no attempt."""

    class HalfClosed:
        async def read(self) -> Any:
            return grpc.aio.EOF

        async def write(self, _message: workers_pb2.ServerMessage) -> None:
            pass

    async with real() as rig:
        session = rig.join()
        (task_id,) = (await done(rig.submit(task()))).ids
        registration = worker_frames.Registration("default", 1, "w", (), (), 4, "", None)
        await WorkerStream(
            session, registration, HalfClosed(), ReportReader(1 << 22), 1 << 22
        ).run()
        assert (await done(rig.ask(partial(Get, target=task_id)))).status == Status.READY
