"""Tasks of a sequence keep their order, and never reach a server that would ignore it."""

from __future__ import annotations

import asyncio
import collections
import functools
import random

import grpc
import pytest
from scripted_server import Refusal, ScriptedServer, make_status
from scripted_tasks import EXHAUSTED, QUICK, UNAVAILABLE

from cronoq import BulkAction, Client, ScheduleSpec, TaskFilter, TaskHandle, TaskSpec, outbox_text
from cronoq._proto import admin_pb2, tasks_pb2
from cronoq.client._pool_batcher import RESEND_MAX
from cronoq.errors import (
    QueueFullError,
    ResourceUnknownError,
    UnsupportedError,
)

INVALID = grpc.StatusCode.INVALID_ARGUMENT
FULL = make_status(EXHAUSTED, "full", "QUEUE_FULL")
UNKNOWN = make_status(INVALID, "unknown", "RESOURCE_UNKNOWN")
SHARD_DOWN = make_status(UNAVAILABLE, "down", "SHARD_UNAVAILABLE")
LATER = make_status(grpc.StatusCode.FAILED_PRECONDITION, "later", "PREDECESSOR_REFUSED")


class Sequences:
    """Answers SubmitTasks for tasks whose key is their number; `refuse` decides on each."""

    def __init__(self, server: ScriptedServer, refuse=lambda _number: None) -> None:
        self.admitted: list[int] = []
        self.refuse = refuse
        self.check = lambda _request: None
        self.in_flight: collections.Counter[str] = collections.Counter()  # Requests by sequence.
        self.most_in_flight = 0
        server.on("SubmitTasks", self.submit)

    async def submit(self, request):
        """A call in the mode ONE waits until there is room."""
        names = request.sequences or ["declared"] * len(request.keys)
        self.in_flight.update(set(names))
        self.most_in_flight = max(self.most_in_flight, *self.in_flight.values())
        await asyncio.sleep(0)
        self.in_flight.subtract(set(names))
        self.check(request)
        response, stopped = tasks_pb2.SubmitColumnsResponse(), set()
        for index, (key, name) in enumerate(zip(request.keys, names, strict=True)):
            status = LATER if name in stopped else None
            if request.mode == tasks_pb2.SUBMIT_MODE_MANY:
                status = status or self.refuse(int(key))
            if status is None:
                self.admitted.append(int(key))
            else:
                stopped.add(name)
                response.errors.add(index=index, status=status)
            response.ids.append(0 if status else int(key) + 1)
        return response


def numbered(count: int, sequences: int = 1) -> list[TaskSpec]:
    """Task n is in sequence n modulo `sequences`."""
    return [TaskSpec(key=str(n), sequence=str(n % sequences)) for n in range(count)]


@pytest.mark.parametrize("seed", range(3))
async def test_order_survives_refusals_and_failovers(server: ScriptedServer, seed: int) -> None:
    """Also a server with a smaller limit on requests; one request per sequence is in flight."""
    rng = random.Random(seed)
    peer = Sequences(server, lambda _: rng.choice([None] * 30 + [FULL, SHARD_DOWN]))

    def check(request):
        if rng.random() < 0.2:
            raise Refusal(UNAVAILABLE, reason="NOT_LEADER")
        if len(request.keys) > 1 and rng.random() < 0.1:
            raise Refusal(INVALID, reason="BATCH_TOO_LARGE")

    peer.check = check
    async with Client(server.endpoint, backoff=QUICK, max_tasks_per_batch=40) as client:
        handles = await client.submit_many(numbered(200, 3))
    assert [handle.id for handle in handles] == list(range(1, 201))
    for name in range(3):
        assert [n for n in peer.admitted if n % 3 == name] == list(range(name, 200, 3))
    assert peer.most_in_flight == 1
    assert {name for name, _ in server.calls} == {"SubmitTasks"}


async def test_a_sequence_goes_on_after_a_final_refusal(server: ScriptedServer, client) -> None:
    """The caller sees that refusal only."""
    peer = Sequences(server, {1: UNKNOWN}.get)
    outcomes = await client.submit_many(numbered(4))
    assert list(map(type, outcomes)) == [TaskHandle, ResourceUnknownError, TaskHandle, TaskHandle]
    assert peer.admitted == [0, 2, 3]


async def test_a_pool_that_stays_full_costs_a_bounded_resend_per_task(server, client) -> None:
    """Each task waits for capacity alone, in turn."""
    peer = Sequences(server, lambda _: FULL)
    await client.submit_many(numbered(100))
    assert peer.admitted == list(range(100))
    assert max(len(request.keys) for request in server.requests("SubmitTasks")[1:]) <= RESEND_MAX


async def test_a_declared_sequence_keeps_its_order_at_a_full_pool(server, client) -> None:
    """The client asks for that sequence only after the refusals."""

    async def defaults(_request):
        assert peer.admitted == [0]
        return tasks_pb2.SequenceDefaultsResponse(kinds=[{"kind": "k", "sequence": "declared"}])

    async def alone(request):
        peer.admitted.append(int(request.task.key))
        return tasks_pb2.SubmitResponse(id=1)

    server.on("GetSequenceDefaults", defaults)
    server.on("Submit", alone)
    full = {1: FULL, RESEND_MAX: FULL}
    peer = Sequences(server, full.get)
    await client.submit_many([TaskSpec("k", key=str(n)) for n in range(2 * RESEND_MAX)])
    assert peer.admitted == list(range(2 * RESEND_MAX))


async def test_tasks_behind_one_that_found_no_room_report_the_full_pool(server, client) -> None:
    """None of them was admitted, so none has an unknown outcome."""
    peer = Sequences(server, lambda _: FULL)

    def check(request):
        if request.mode == tasks_pb2.SUBMIT_MODE_ONE:
            raise Refusal(EXHAUSTED, reason="QUEUE_FULL")

    peer.check = check
    assert list(map(type, await client.submit_many(numbered(3)))) == [QueueFullError] * 3


@pytest.mark.usefixtures("admission")
async def test_an_older_server_gets_only_tasks_without_sequence_options(server, client) -> None:
    """Once it is upgraded, the same client uses them."""
    options = [{"sequence": "s"}, {"supersede": "all"}, {"max_delay": 0}, {"hold_on_failure": True}]
    *refused, plain = await client.submit_many([*(TaskSpec(**one) for one in options), TaskSpec()])
    assert [(type(one), one.executed) for one in refused] == [(UnsupportedError, False)] * 4
    assert isinstance(plain, TaskHandle)
    assert [len(request.tasks) for _, request in server.calls] == [1]
    Sequences(server)
    assert (await client.submit(numbered(1)[0])).id == 1
    assert [handle.id for handle in await client.submit_batch(numbered(2))] == [1, 2]
    assert server.calls[-1][1].mode == tasks_pb2.SUBMIT_MODE_BATCH


async def test_bulk_calls_keep_a_sequence_from_an_older_server(server, client: Client) -> None:
    """It would ignore the field, and change every task."""

    async def change(_request):
        return tasks_pb2.BulkResponse(changed=1)

    server.on("Bulk", change)
    server.on("RedriveMany", change)
    for call in (functools.partial(client.bulk, BulkAction.CANCEL), client.redrive_many):
        assert (await call(TaskFilter())).changed == 1
        with pytest.raises(UnsupportedError, match="sequence") as refused:
            await call(TaskFilter(sequence="s"))
        assert (refused.value.details["protocol"], refused.value.executed) == ("8", False)
    assert len(server.calls) == 2


async def test_schedules_and_holds_use_the_newer_calls(server: ScriptedServer, client) -> None:
    """Held sequences come from all pages."""

    async def save(_request):
        return admin_pb2.PutRecurringResponse()

    async def held(request):
        following = "" if request.after else "1"
        one = {"pool": request.pool, "sequence": request.after or "0"}
        return admin_pb2.ListHeldSequencesResponse(sequences=[one], next_after=following)

    server.on_admin("SaveRecurring", save)
    server.on_admin("ListHeldSequences", held)
    await client.put_schedule(ScheduleSpec(name="n", every=5, template=TaskSpec(sequence="s")))
    assert server.requests("SaveRecurring")[0].template.sequence == "s"
    found = await client.held_sequences(pool="p")
    assert [(one.pool, one.sequence) for one in found] == [("p", "0"), ("p", "1")]


def test_outbox_text_has_the_names_of_the_http_api() -> None:
    """The relay reads it as the body of a submit."""
    text = outbox_text("k", sequence="s", supersede="all", max_delay=2, hold_on_failure=True)
    assert text == (
        '{"kind":"k","sequence":"s","supersede":"all","max_delay_s":2.0,"hold_on_failure":true}'
    )


@pytest.mark.parametrize("turns", [1, 2])
async def test_submits_go_on_after_all_tasks_were_cancelled(
    server: ScriptedServer, turns: int
) -> None:
    """As at a shutdown. A task that is cancelled before its start runs no `finally` block."""
    Sequences(server)
    first, cancelled, last = numbered(3)
    async with Client(server.endpoint, deadline=20) as client:
        await client.submit(first)
        others = asyncio.all_tasks()
        submit = asyncio.create_task(client.submit(cancelled))
        for _ in range(turns):
            await asyncio.sleep(0)
        for task in asyncio.all_tasks() - others:
            task.cancel()
        await asyncio.wait([submit])
        assert (await client.submit(last)).id == 3


def stay_full(server: ScriptedServer) -> asyncio.Queue[None]:
    """Only task 9 has room. The result gets an item for each call that parks."""
    peer = Sequences(server, lambda number: None if number == 9 else FULL)
    parked: asyncio.Queue[None] = asyncio.Queue()

    async def park(_request):
        parked.put_nowait(None)
        await asyncio.Event().wait()

    async def submit(request):
        return await (park if request.mode == tasks_pb2.SUBMIT_MODE_ONE else peer.submit)(request)

    server.on("Submit", park)
    server.on("SubmitTasks", submit)
    return parked


async def test_a_task_bypasses_once_its_predecessor_is_given_up(server, client) -> None:
    """Both were in the request that still waits for room."""
    parked = stay_full(server)
    head, before, last = (
        asyncio.create_task(client.submit("k", key=key, sequence=sequence))
        for key, sequence in [("0", "s"), ("1", "t"), ("9", "t")]
    )
    await parked.get()
    before.cancel()
    assert (await last).id == 10
    assert head.cancel()


@pytest.mark.parametrize(("lists", "failures"), [(2, 0), (1, 1)])
async def test_a_task_bypasses_declared_sequences(server, client, monkeypatch, lists, failures):
    """Also if they take every place for a request, or if their first lookup has failed."""
    monkeypatch.setattr("cronoq.client._gaps.LOOKUP_WAIT_S", 60.0)  # a busy machine takes longer
    parked, waiting = stay_full(server), []

    async def defaults(_request):
        if len(server.requests("GetSequenceDefaults")) <= failures:
            raise Refusal(UNAVAILABLE)
        return tasks_pb2.SequenceDefaultsResponse(kinds=[{"kind": "k", "sequence": "declared"}])

    server.on("GetSequenceDefaults", defaults)
    for _ in range(lists):
        specs = [TaskSpec("k", key=str(n)) for n in range(4)]
        waiting.append(asyncio.create_task(client.submit_many(specs)))
        await parked.get()
    assert (await client.submit("other", key="9", sequence="t" if failures else "")).id == 10
    assert all(call.cancel() for call in waiting)
