"""Large gRPC messages under a memory cap."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from cronoq_server import app
from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.budget import Budget, Reservation
from cronoq_server.api.grpc import pacing, report_gate
from cronoq_server.api.grpc.pacing import Pacing, Room, Turns
from cronoq_server.api.grpc.report_gate import ReportGate
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.refusals import Refused
from tests.api.conftest import Edge, reason_of, serving
from tests.api.test_connections import PREFACE, SETTINGS, frame, raw
from tests.api.web import until

LARGE = b"x" * 200_000
CAP = 100 * len(LARGE)


@pytest.fixture
async def edge(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Edge]:
    """A server with room for one large message, whose turns do not expire."""
    monkeypatch.setattr(app, "memory_cap", lambda: 1)
    monkeypatch.setattr(app, "process_budget", lambda: Budget(0, lambda: (1, 1, 0)))
    monkeypatch.setattr(pacing, "TURN_S", 3600)
    async with serving() as made:
        yield made


@pytest.fixture
def shared(edge: Edge) -> Pacing:
    """The turns and the budget of that server."""
    assert edge.server.pacing is not None
    return edge.server.pacing


async def large_calls(edge: Edge) -> dict[str, Any]:
    """Calls with a large request or answer, by name."""
    task = task_pb2.TaskRef(id=await edge.submit(payload=LARGE))
    worker = await edge.worker()
    await worker.complete(1, *await worker.leases(1), output=LARGE)
    assert (await edge.tasks.Wait(tasks_pb2.WaitRequest(task=task))).output == LARGE
    return {
        "submit": lambda: edge.submit(payload=LARGE),
        "wait": lambda: edge.tasks.Wait(tasks_pb2.WaitRequest(task=task)),
        "many": lambda: edge.tasks.WaitMany(tasks_pb2.WaitManyRequest(ids=[task.id])).read(),
        "describe": lambda: edge.tasks.Describe(tasks_pb2.GetRequest(task=task)),
    }


@pytest.mark.parametrize("name", ["submit", "wait", "many", "describe"])
async def test_large_messages_take_turns(edge: Edge, shared: Pacing, name: str) -> None:
    """A burst passes a budget that fits one; a budget that others fill refuses only large ones."""
    call = (await large_calls(edge))[name]
    await until(lambda: not shared.budget.used_bytes)
    await asyncio.gather(*(call() for _ in range(5)))
    await until(lambda: not shared.budget.used_bytes)
    Reservation(shared.budget).resize(len(LARGE))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call()
    assert reason_of(caught.value)[0] == "TOO_MANY_REQUESTS"
    assert await edge.submit()
    await until(lambda: shared.requests.used_bytes == shared.answers.used_bytes == 0)


async def test_announced_reports_wait_for_memory(edge: Edge, shared: Pacing) -> None:
    """WP-29; small reports pass meanwhile, and a stream that ends frees its part."""
    stalled, large, small = [await edge.worker() for _ in range(3)]
    assert large.registered.announce_above_bytes <= shared.window_bytes
    for _ in range(3):
        await edge.submit()
    await stalled.say(next_message_bytes=shared.window_bytes + 1)
    await stalled.say(next_message_bytes=shared.window_bytes + 2)  # replaces the first
    await until(lambda: shared.reports.used_bytes == shared.window_bytes + 2)
    await small.say(next_message_bytes=shared.window_bytes)  # it arrives whether read or not
    await large.say(next_message_bytes=len(LARGE))
    await large.say(heartbeats=workers_pb2.Heartbeats(number=1))
    sending = asyncio.create_task(large.complete(1, *await large.leases(1), output=LARGE))
    await small.complete(1, *await small.leases(1))
    await small.receipt(1)
    assert not sending.done()
    stalled.stream.cancel()
    await sending
    await large.receipt(1)
    assert shared.reports.used_bytes == 0


async def test_stalled_report_stops_counting(monkeypatch: pytest.MonkeyPatch) -> None:
    """It lets others pass, and counts again once it has arrived."""
    monkeypatch.setattr(report_gate, "ARRIVAL_S", 0)
    gate = ReportGate(Budget(0, lambda: (1, 1, 0)), 0, 0)
    stalled = await gate.admit(1)
    (await gate.admit(2)).arrived()
    assert gate.used_bytes == 2
    stalled.arrived()
    assert gate.used_bytes == 3


@pytest.mark.usefixtures("edge")  # for its cap
async def test_waiting_for_memory_costs_no_lease() -> None:
    """The worker's heartbeats are behind its report, so the server renews in their place."""
    clock = ManualClock()
    async with serving(clock=clock) as edge:
        assert edge.server.pacing is not None
        gate = edge.server.pacing.reports
        (blocker := await gate.admit(1)).arrived()
        worker = await edge.worker()
        await worker.say(next_message_bytes=len(LARGE))
        await until(lambda: bool(gate._line))
        task_id = await edge.submit()
        await worker.leases(1)
        await clock.advance(20 * 10**9)
        blocker.release()
        await worker.say(heartbeats=workers_pb2.Heartbeats(number=1))  # names no lease
        await worker.hear("receipt")
        await clock.advance(20 * 10**9)
        assert await edge.status(task_id) == task_pb2.TASK_STATUS_RUNNING


async def test_short_leases_pass_only_stalled_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Behind a report that has arrived, they wait and are renewed."""
    monkeypatch.setattr(report_gate, "ARRIVAL_S", 3600)
    monkeypatch.setattr(report_gate, "PATIENCE_MIN_S", 0)
    gate, renewals = ReportGate(Budget(0, lambda: (1, 1, 0)), 0, 0), []
    await gate.admit(1)
    patient = asyncio.create_task(gate.admit(2))
    await until(lambda: bool(gate._line))
    (await gate.admit(4, lease_ttl_s=0.003)).arrived()
    held = asyncio.create_task(gate.admit(8, lease_ttl_s=0.003, renew=lambda: renewals.append(1)))
    await until(lambda: len(renewals) > 2)
    assert gate.used_bytes == 5
    patient.cancel()
    held.cancel()
    await until(lambda: not gate._line)


async def test_very_short_leases_are_renewed_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would expire before the worker may pass a stalled report."""
    monkeypatch.setattr(report_gate, "ARRIVAL_S", 3600)
    monkeypatch.setattr(report_gate, "PATIENCE_MIN_S", 3600)
    gate, renewals = ReportGate(Budget(0, lambda: (1, 1, 0)), 0, 0), []
    stalled = await gate.admit(1)
    held = asyncio.create_task(gate.admit(2, lease_ttl_s=0.1, renew=lambda: renewals.append(1)))
    await until(lambda: len(renewals) > 1)
    assert gate.used_bytes == 1
    stalled.release()
    (await held).release()


async def test_reports_use_free_memory() -> None:
    """Beyond their share, they wait only if memory is short."""
    gate = ReportGate(Budget(0, lambda: (0, 100, 0)), 0, 0)
    first, second, third = (asyncio.create_task(gate.admit(10)) for _ in range(3))
    await second
    assert gate.used_bytes == 20
    (await first).release()
    await third


async def test_the_cap_sets_the_flow_control_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server announces 1/8192 of it to a new connection."""
    initial_window_size = 4
    monkeypatch.setattr(app, "memory_cap", lambda: 1 << 30)
    monkeypatch.setattr(app, "process_budget", lambda: Budget(0, lambda: (1, 1, 0)))
    async with serving() as edge, raw(edge) as peer:
        peer.say(PREFACE, frame(SETTINGS))
        settings = dict(struct.iter_unpack("!HI", await peer.first(SETTINGS)))
    assert settings[initial_window_size] == 128 << 10


async def test_stalled_request_loses_its_turn(
    edge: Edge, shared: Pacing, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It counts against the budget until it leaves, and one that does not fit there is refused."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    silent: Any = edge.channel.stream_unary("/cronoq.v1.Tasks/Submit")
    first = silent()
    await until(lambda: shared.budget.used_bytes > 0)
    assert await silent().code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    monkeypatch.setattr(pacing, "TURN_S", 3600)
    assert await edge.submit()
    first.cancel()
    await until(lambda: not shared.budget.used_bytes)


async def test_stalled_connection_leaves_room_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its unsent answers are refused before they fill the budget."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    shared = Pacing(1, len(LARGE), Budget(8 * len(LARGE), lambda: (1, 1, 0)))
    first, second, other = (Room(shared, shared.answers, peer) for peer in "aab")
    await first.reserve(len(LARGE))
    with pytest.raises(Refused):
        await second.reserve(len(LARGE))
    await other.reserve(len(LARGE))


async def test_sender_of_small_messages_skips_the_line() -> None:
    """It gets a turn while large messages hold all the regular ones."""
    turns = Turns(10)
    turns.note_size("light", 1)
    await turns.acquire("heavy", 11)
    await turns.acquire("light", 4)
    assert turns.used_bytes == 15


async def test_one_connection_leaves_turns_to_others() -> None:
    """Callers that leave before or just after their turn comes hold nothing."""
    turns = Turns(10)
    await turns.acquire("a", 6)
    early, late, last = (asyncio.create_task(turns.acquire("a", 6)) for _ in range(3))
    await asyncio.create_task(turns.acquire("b", 1))
    assert turns.used_bytes == 7
    early.cancel()
    turns.adjust("a", -6)
    late.cancel()
    await last
    assert turns.used_bytes == 7


class Upload:
    """gRPC's side of a request, which arrives when `sent` is resolved."""

    def __init__(self, shared: Pacing, content: bytes | None = None) -> None:
        self.sent: asyncio.Future[bytes] = asyncio.Future()
        if content is not None:
            self.sent.set_result(content)
        context: Any = SimpleNamespace(read=lambda: self.sent)
        self.read = asyncio.create_task(Room(shared, shared.requests, "a").read(context))


def capped(taken: int = 0, message_bytes_max: int = len(LARGE)) -> Pacing:
    """The pacing of a process that takes so much of `CAP`."""
    return Pacing(CAP, message_bytes_max, Budget(CAP // 4, lambda: (taken, CAP, 0)))


@pytest.mark.parametrize(("taken", "held"), [(0, 0), (CAP // 2, len(LARGE))])
async def test_read_request_keeps_its_turn_only_if_memory_is_short(taken: int, held: int) -> None:
    """Otherwise submits that wait for room or for a result would delay those behind them."""
    shared = capped(taken)
    await Upload(shared, LARGE).read
    assert shared.requests.used_bytes == held


async def test_waiting_submits_of_one_connection_use_the_free_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They leave room for an answer, which they may be waiting for."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    shared = capped()
    reads = [Upload(shared, LARGE).read for _ in range(100)]
    assert 80 < (await asyncio.gather(*reads, return_exceptions=True)).count(LARGE) < 100
    await Room(shared, shared.answers, "a").reserve(len(LARGE))


async def test_late_requests_fit_under_a_high_message_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two messages of the largest size would not."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    shared = capped(message_bytes_max=CAP // 4)
    uploads = [Upload(shared) for _ in range(4)]
    await Upload(shared, b"last").read
    for upload in uploads:
        upload.sent.set_result(b"small")
        assert await upload.read == b"small"
    assert (shared.budget.used_bytes, shared.reserved) == (0, {})


async def test_slow_request_is_refused_only_if_memory_is_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Until then, only its caller's deadline bounds an upload."""
    monkeypatch.setattr(pacing, "TURN_S", 0)
    monkeypatch.setattr(pacing, "READ_TIMEOUT_S", 0)
    free = [(0, CAP, 0)] * 5
    budget = Budget(0, lambda: free.pop() if free else (CAP, CAP, 0))
    with pytest.raises(Refused):
        await Upload(Pacing(CAP, len(LARGE), budget)).read
    assert not free


async def test_turns_of_one_connection_come_in_order() -> None:
    """Although connections are served from both ends."""
    turns = Turns(0)
    first, *others = [asyncio.create_task(turns.acquire("a", 1)) for _ in range(4)]
    await first
    while others:
        turns.adjust("a", -1)
        done, _ = await asyncio.wait(others, return_when=asyncio.FIRST_COMPLETED)
        assert done == {others.pop(0)}


async def test_open_wait_holds_nothing_between_results(edge: Edge, shared: Pacing) -> None:
    """A stored output is read in a turn of the largest size, which ends once it is sent."""
    ended = (await (await large_calls(edge))["wait"]()).id
    request = tasks_pb2.WaitManyRequest(ids=[ended, await edge.submit()])
    await shared.answers.acquire("other", 1)
    stream = edge.tasks.WaitMany(request)
    await until(lambda: bool(shared.answers._waiting))
    shared.answers.adjust("other", -1)
    assert shared.answers.used_bytes == shared.message_bytes_max
    await stream.read()
    await until(lambda: shared.answers.used_bytes == shared.budget.used_bytes == 0)
    stream.cancel()
