"""Prefetching: the session's queue on a manual clock, and handlers in threads and children."""

# ruff: noqa: D103

from __future__ import annotations

import asyncio
import contextvars
import threading
from typing import Any

import pytest
from scripted_server import PATIENCE_S, ScriptedServer, make_lease

from cronoq import App, Attempt, Worker
from cronoq._proto import task_pb2, workers_pb2
from cronoq.steps._journal import JournalLimits
from cronoq.transport._reported import Completed, Failed, StepRecord
from cronoq.worker import ChildDeath, RunOptions, _waiting
from cronoq.worker._journal_fetcher import JournalFetcher
from cronoq.worker._session import Received, WorkerSession
from cronoq.worker.processes import _messages as messages

PREFETCHING: dict[str, Any] = {"protocol_version": 8, "sequences": True, "prefetch": 100}


class Peer:
    """The server's side of a session with two slots."""

    def __init__(self) -> None:
        """Registers at time 0."""
        self.session = WorkerSession(workers_pb2.Register(slots=2, prefetch=100), 1 << 22)
        self.written: list[workers_pb2.WorkerMessage] = []
        self.connect(**PREFETCHING)

    def connect(self, **fields: Any) -> list[int]:
        """Accepts a new stream, and returns the leases whose handlers have to stop."""
        answer = workers_pb2.Registered(lease_ttl_s=30, session_token=b"t", slots=2, **fields)
        return [run.lease for run in self.session.registered(answer, self.written.append, 0.0)]

    def lease(self, *numbers: int, now: float = 0.0) -> Received:
        """Sends leases."""
        batch = workers_pb2.LeaseBatch(leases=map(make_lease, numbers))
        return self.session.receive(workers_pb2.ServerMessage(leases=batch), now)

    def take(self, count: int, now: float = 0.0) -> list[int]:
        """Fills slots."""
        return [run.lease for run in self.session.take_waiting(count, now)]

    def given_back(self) -> list[int]:
        """Returns the leases that were given back so far."""
        reports = [report for message in self.written for report in message.reports.reports]
        return [report.nack.lease for report in reports if report.nack.unstarted]


@pytest.mark.parametrize("value", [-1, 1.5, True, "4", 1 << 32])
def test_bad_values_are_refused(value: Any) -> None:
    app = App(prefetch=value)
    app.task(kind="work")(lambda: None)
    for make in (lambda: Worker(prefetch=value), lambda: RunOptions(prefetch=value), app.worker):
        with pytest.raises(ValueError, match="prefetch: at least 0"):
            make()


def test_the_timer_gives_back_without_the_event_loop() -> None:
    """A handler may be blocking the loop, which then never learns of these leases (WP-102)."""
    peer = Peer()
    assert peer.lease(1, 2, now=5.0).has_waiting
    assert peer.session.next_tick(5.0) == 6.0
    assert (peer.session.tick(5.99), peer.given_back()) == ([], [])
    assert (peer.session.tick(6.0), peer.given_back()) == ([], [1, 2])
    assert peer.take(2, now=6.0) == []
    assert peer.lease(3, now=6.0).has_waiting


def test_an_overdue_lease_does_not_start_if_the_timer_is_late() -> None:
    peer = Peer()
    peer.lease(1, 2)
    assert peer.take(1, now=0.99) == [1]
    assert (peer.take(1, now=1.0), peer.given_back()) == ([], [2])


@pytest.mark.parametrize("cause", ["timer", "blocked loop", "short queue", "timeout", "step"])
def test_reports_linger_while_many_leases_wait(cause: str) -> None:
    peer = Peer()
    peer.lease(*range(1, 101))
    session, done = peer.session, Completed(b"", "")
    for run in session.take_waiting(3, 0.0):
        assert session.report([(run, done)], 0.0)
    assert peer.written == []
    if cause == "timer":
        session.end_linger()
    elif cause == "blocked loop":
        session.tick(0.5)
    elif cause == "short queue":
        assert not session.report([(session.take_waiting(80, 0.0)[0], done)], 0.0)
    elif cause == "timeout":
        (run,) = session.take_waiting(1, 0.0)
        run.message.timeout_s = 0.5
        assert not session.report([(run, done)], 0.0)
    else:
        record = StepRecord("charge", b"", "", "", lambda: None)
        assert not session.report([(session.take_waiting(1, 0.0)[0], record)], 0.0)
    (message,) = peer.written
    assert [report.complete.lease for report in message.reports.reports[:3]] == [1, 2, 3]


def test_reports_leave_before_a_lease_with_a_timeout_starts() -> None:
    """They start that timeout, and its handler may block the loop that ends a linger (WP-101)."""
    peer = Peer()
    peer.lease(1)
    timed = make_lease(2)
    timed.timeout_s = 0.5
    peer.session.receive(workers_pb2.ServerMessage(leases={"leases": [timed]}), 0.0)
    peer.lease(*range(3, 101))
    assert peer.session.report([(peer.session.take_waiting(1, 0.0)[0], Completed(b"", ""))], 0.0)
    assert peer.written == []
    assert peer.take(1) == [2]
    (message,) = peer.written
    assert [report.complete.lease for report in message.reports.reports] == [1]


def test_only_fewer_slots_give_back() -> None:
    """The server reads the new number first, so that it sends nothing in their place (WP-103)."""
    peer = Peer()
    peer.lease(1, 2, 3)
    peer.take(1)
    peer.session.set_slots(3)
    assert peer.given_back() == []
    peer.session.set_slots(1)
    assert [one.WhichOneof("message") for one in peer.written] == ["set_slots"] * 2 + ["reports"]
    assert peer.given_back() == [2, 3]


def test_a_failover_to_a_server_without_prefetch_empties_the_queue() -> None:
    peer = Peer()
    peer.lease(1, 2, 3, 4)
    peer.take(2)
    peer.session.broken()
    assert peer.connect(protocol_version=7, sequences=True, adopted=[1, 3]) == [2]
    assert peer.given_back() == [3]
    assert [run.lease for run in peer.lease(5).begun] == [5]


@pytest.mark.parametrize("slots", [1, 3])
async def test_threads_keep_order_slots_and_contexts(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch, slots: int
) -> None:
    """A thread goes on with the next lease by itself, and leaves coroutines to the loop."""
    monkeypatch.setattr(_waiting, "WAIT_MAX_S", 3600.0)
    worker = Worker(endpoint=server.endpoint, slots=slots, prefetch=100)
    is_used = contextvars.ContextVar("is_used", default=False)
    free, started = threading.BoundedSemaphore(slots), []
    start = threading.Thread.start

    def start_in_context(thread: threading.Thread) -> None:
        """As with Python's `thread_inherit_context`."""
        context, run = contextvars.copy_context(), thread.run
        monkeypatch.setattr(thread, "run", lambda: context.run(run))
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_in_context)
    is_used.set(True)

    def enter(attempt: Attempt) -> None:
        assert not is_used.get()
        assert free.acquire(blocking=False)
        is_used.set(True)
        started.append(attempt.fencing_token)

    @worker.handler("plain")
    def plain(attempt: Attempt) -> None:
        enter(attempt)
        threading.Event().wait(0.001)  # Lets other threads run.
        free.release()

    @worker.handler("coroutine")
    async def coroutine(attempt: Attempt) -> None:
        enter(attempt)
        await asyncio.sleep(0)
        free.release()

    numbers = list(range(1, 61))
    async with asyncio.timeout(PATIENCE_S), worker:
        stream = await server.stream()
        await stream.accept(**PREFETCHING, lease_ttl_s=3600)
        await stream.lease(
            *(make_lease(n, kind="plain" if n % 7 else "coroutine") for n in numbers)
        )
        reports = await stream.reports(len(numbers))
        ending = asyncio.create_task(stream.end_of_worker())
        ending.add_done_callback(lambda _: stream.end())
    assert sorted(report.complete.lease for report in reports) == numbers
    assert (started if slots == 1 else sorted(started)) == numbers


async def test_a_coroutine_hands_its_slot_on_at_once(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two handlers wake in one turn of the loop; the first one's slot does not wait for both."""
    monkeypatch.setattr(_waiting, "WAIT_MAX_S", 3600.0)
    worker = Worker(endpoint=server.endpoint, slots=2, prefetch=100)
    is_used = contextvars.ContextVar("is_used", default=False)
    both_run, release, happened = asyncio.Event(), asyncio.Event(), []

    @worker.handler("work")
    async def work(attempt: Attempt) -> None:
        happened.append((attempt.fencing_token, "inherits" if is_used.get() else "starts"))
        is_used.set(True)
        if attempt.fencing_token == 2:
            both_run.set()
        await release.wait()
        happened.append((attempt.fencing_token, "ends"))

    async with asyncio.timeout(PATIENCE_S), worker:
        stream = await server.stream()
        await stream.accept(**PREFETCHING, lease_ttl_s=3600)
        await stream.lease(*(make_lease(number, kind="work") for number in (1, 2, 3)))
        await both_run.wait()
        release.set()
        reports = await stream.reports(3)
        ending = asyncio.create_task(stream.end_of_worker())
        ending.add_done_callback(lambda _: stream.end())
    assert sorted(report.complete.lease for report in reports) == [1, 2, 3]
    assert happened.index((3, "starts")) < happened.index((2, "ends"))


async def test_a_fetched_journal_that_replays_without_waiting_frees_its_slot(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_waiting, "WAIT_MAX_S", 3600.0)
    monkeypatch.setattr(
        JournalFetcher, "fetch", lambda self, runs: self._deliver([(run, []) for run in runs])
    )
    worker = Worker(endpoint=server.endpoint, slots=1, prefetch=100)

    @worker.handler("work")
    async def work(attempt: Attempt) -> None:
        pass

    async with asyncio.timeout(PATIENCE_S), worker:
        stream = await server.stream()
        await stream.accept(**PREFETCHING, lease_ttl_s=3600)
        await stream.lease(*(make_lease(n, kind="work", journal=1) for n in (1, 2, 3)))
        reports = await stream.reports(3)
        ending = asyncio.create_task(stream.end_of_worker())
        ending.add_done_callback(lambda _: stream.end())
    assert [report.complete.lease for report in reports] == [1, 2, 3]


def test_messages_of_children_survive_any_split() -> None:
    job = messages.Job(
        job=1,
        message=make_lease(2, tags={"a": "ż"}),
        lease=2**64 - 1,
        task_id=3,
        payload=b"\0\xff",
        key="ż",
        kind="work",
        content_type="",
        journal_rows=1,
        entries=[task_pb2.JournalEntry(name="step")],
        protocol_version=8,
        journal_limits=JournalLimits(5, 6),
        max_output_bytes=7,
        has_feeds=True,
        death=ChildDeath("crash", "killed", False),
        arrived_at=1.5,
    )
    outcomes = (Completed(b"\xff", "a/b"), Failed("\ud800"), None)
    sent: list[Any] = [job, *(messages.Ended(1, outcome, 5, 1 << 40) for outcome in outcomes)]
    decoder, data = messages.Decoder(), b"".join(map(messages.encode, sent))
    assert [one for byte in data for one in decoder.feed(bytes([byte]))] == sent
