"""Submits, against a server played from a script."""

from __future__ import annotations

import asyncio
import gc
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc
import pytest
from scripted_server import Refusal, ScriptedServer, make_status
from scripted_tasks import (
    EXHAUSTED,
    QUICK,
    UNAVAILABLE,
    Admission,
    request_sizes,
    with_short_deadline,
)

from cronoq import (
    Client,
    Dep,
    EdgeCond,
    MissPolicy,
    Priority,
    RetryPolicy,
    TaskHandle,
    TaskSpec,
    new_key,
)
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.client import _pool_batcher
from cronoq.client._batch import Member
from cronoq.client._coalesce import BATCHERS_KEPT
from cronoq.errors import (
    DeadlineError,
    InvalidFieldError,
    PayloadError,
    QueueFullError,
    RateLimitedError,
    TooLargeError,
    UnavailableError,
)


@pytest.mark.usefixtures("admission")
async def test_concurrent_submits_share_a_request(server: ScriptedServer, client: Client) -> None:
    """All that arrive in one turn of the loop go out together, in order."""
    handles = await asyncio.gather(*(client.submit("echo", n) for n in range(64)))
    assert list(range(1, 65)) == [handle.id for handle in handles]
    assert request_sizes(server) == [64]
    (request,) = server.requests("SubmitMany")
    assert [str(n).encode() for n in range(64)] == [task.payload for task in request.tasks]


@pytest.mark.usefixtures("admission")
async def test_a_single_submit_goes_out_at_once(server: ScriptedServer, client: Client) -> None:
    """Nobody waits for company."""
    await client.submit("echo", 1)
    assert request_sizes(server) == [1]


async def test_two_requests_are_in_flight_and_the_rest_gather(
    server: ScriptedServer, client: Client, admission: Admission
) -> None:
    """What arrives meanwhile forms the next request."""
    go, arrived = admission.hold()
    submits = []
    for turn in range(2):
        submits += [asyncio.create_task(client.submit("echo", turn)) for _ in range(3)]
        await arrived.acquire()
    submits += [asyncio.create_task(client.submit("echo", n)) for n in range(10)]
    await asyncio.sleep(0)
    submits += [asyncio.create_task(client.submit("echo", n)) for n in range(10)]
    await asyncio.sleep(0)
    go.set()
    await asyncio.gather(*submits)
    assert request_sizes(server) == [3, 3, 20]


async def test_five_full_requests_are_in_flight(
    server: ScriptedServer, admission: Admission
) -> None:
    """Waiting would not make them larger."""
    go, arrived = admission.hold()
    async with Client(server.endpoint, max_tasks_per_batch=2) as client:
        submits = [asyncio.create_task(client.submit("echo", n)) for n in range(13)]
        for _ in range(5):
            await arrived.acquire()
        assert request_sizes(server) == [2] * 5
        go.set()
        await asyncio.gather(*submits)
    assert sum(request_sizes(server)) == 13


async def test_pools_do_not_wait_for_each_other(
    server: ScriptedServer, client: Client, admission: Admission
) -> None:
    """They may be of different shards: one that is slow or gone holds up nobody else."""
    go, arrived = asyncio.Event(), asyncio.Semaphore(0)

    async def many(request: tasks_pb2.SubmitManyRequest) -> tasks_pb2.SubmitManyResponse:
        if request.tasks[0].pool == "slow":
            arrived.release()
            await go.wait()
        return await admission.many(request)

    server.on("SubmitMany", many)
    slow = []
    for _ in range(2):
        slow.append(asyncio.create_task(client.submit("echo", pool="slow")))
        await arrived.acquire()
    await asyncio.gather(*(client.submit("echo", pool="quick") for _ in range(5)))
    assert not any(task.done() for task in slow)
    go.set()
    await asyncio.gather(*slow)


async def test_a_submit_whose_request_is_cancelled_fails_at_once(server, client):
    """A shutdown handler cancels all other tasks; the caller must not wait out its deadline."""
    arrived = asyncio.Event()

    async def many(_):
        arrived.set()
        await asyncio.Event().wait()

    server.on("SubmitMany", many)
    submit = asyncio.create_task(client.submit("echo"))
    await arrived.wait()
    for batcher in client._here().submits._batchers.values():
        for task in batcher._running:
            task.cancel()
    with pytest.raises(UnavailableError, match="the task may exist"):
        await submit


async def test_submits_to_a_full_pool_fail_when_their_calls_are_cancelled(
    server, client, admission, monkeypatch
):
    """The one whose call has parked may exist, and the one behind it does not."""
    monkeypatch.setattr(_pool_batcher, "PARKED_MAX", 1)
    admission.refused["full"] = make_status(EXHAUSTED, "full", "queue_full")
    arrived = asyncio.Event()

    async def park(_):
        arrived.set()
        await asyncio.Event().wait()

    server.on("Submit", park)
    submits = asyncio.gather(client.submit("full"), client.submit("full"), return_exceptions=True)
    await arrived.wait()
    for batcher in client._here().submits._batchers.values():
        for task in batcher._running:
            task.cancel()
    async with asyncio.timeout(20):  # Their deadline would give the same errors.
        assert [type(error) for error in await submits] == [UnavailableError, QueueFullError]


async def test_pools_with_nothing_under_way_are_forgotten(
    client: Client, admission: Admission
) -> None:
    """Many distinct pool names do not fill memory."""
    for number in range(3 * BATCHERS_KEPT):
        await client.submit("echo", pool=f"pool-{number}")
    assert admission.next_id == 3 * BATCHERS_KEPT + 1
    assert len(client._here().submits._batchers) <= BATCHERS_KEPT


@pytest.mark.usefixtures("admission")
async def test_requests_are_split_by_count(server: ScriptedServer) -> None:
    """No request holds more tasks than the server takes."""
    async with Client(server.endpoint, max_tasks_per_batch=10) as client:
        await asyncio.gather(*(client.submit("echo", n) for n in range(25)))
    assert sorted(request_sizes(server)) == [5, 10, 10]  # Two are on their way at once.


@pytest.mark.usefixtures("admission")
async def test_requests_are_split_by_size(server: ScriptedServer) -> None:
    """Half a message is the most, unless one task alone is larger."""
    async with Client(server.endpoint, max_message_bytes=1_000_000) as client:
        sizes = [200_000, 200_000, 200_000, 900_000, 100]
        await asyncio.gather(*(client.submit("echo", b"x" * size) for size in sizes))
    assert sorted(request_sizes(server)) == [1, 1, 1, 2]  # Two are on their way at once.


@pytest.mark.usefixtures("admission")
async def test_a_task_too_large_is_refused_before_it_is_sent(
    server: ScriptedServer, client: Client
) -> None:
    """And takes nobody with it."""
    big, small = await asyncio.gather(
        client.submit("echo", b"x" * 5_000_000),
        client.submit("echo", 1),
        return_exceptions=True,
    )
    assert isinstance(big, TooLargeError)
    assert isinstance(small, TaskHandle)
    assert request_sizes(server) == [1]


@pytest.mark.usefixtures("admission")
async def test_a_cancelled_caller_is_not_submitted(server: ScriptedServer, client: Client) -> None:
    """If it gave up before its request went out."""
    submits = [asyncio.create_task(client.submit("echo", n)) for n in range(3)]
    await asyncio.sleep(0)
    submits[1].cancel()
    outcomes = await asyncio.gather(*submits, return_exceptions=True)
    assert isinstance(outcomes[1], asyncio.CancelledError)
    (request,) = server.requests("SubmitMany")
    assert [task.payload for task in request.tasks] == [b"0", b"2"]


async def test_each_caller_keeps_its_own_deadline(
    server: ScriptedServer, client: Client, admission: Admission, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One runs out of time, the others of the same request go on."""
    go = asyncio.Event()
    loop = asyncio.get_running_loop()
    now = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now)  # Until the request has arrived.

    async def before() -> None:
        monkeypatch.undo()
        await go.wait()

    admission.before = before
    short = asyncio.create_task(client.submit("echo", 1, call_deadline=0.01))
    long = asyncio.create_task(client.submit("echo", 2))
    with pytest.raises(DeadlineError):
        await short
    go.set()
    assert (await long).id == 2
    assert request_sizes(server) == [2]


async def test_each_caller_gets_its_own_error(client: Client, admission: Admission) -> None:
    """Typed by reason, beside callers that succeed."""
    code = grpc.StatusCode.INVALID_ARGUMENT
    admission.refused["bad"] = make_status(code, "kind: too long", "invalid_field")
    good, bad = await asyncio.gather(
        client.submit("good"), client.submit("bad"), return_exceptions=True
    )
    assert isinstance(good, TaskHandle)
    assert isinstance(bad, InvalidFieldError)
    assert str(bad) == "kind: too long"


async def test_an_error_speaks_of_the_callers_task_only(
    client: Client, admission: Admission
) -> None:
    """Not of its place in a request that the caller knows nothing of."""
    code = grpc.StatusCode.INVALID_ARGUMENT
    details = {"field": "tasks[1].key", "index": "1", "limit": "256"}
    status = make_status(code, "tasks[1].key: too long", "invalid_field", details)
    admission.refused["bad"] = status
    _, bad = await asyncio.gather(
        client.submit("good"), client.submit("bad"), return_exceptions=True
    )
    assert isinstance(bad, InvalidFieldError)
    assert (str(bad), bad.details) == ("key: too long", {"field": "key", "limit": "256"})


async def test_a_task_for_a_full_pool_is_sent_again_as_a_call_that_parks(
    server: ScriptedServer, client: Client, admission: Admission
) -> None:
    """Only that one; the others are through."""
    admission.refused["full"] = make_status(EXHAUSTED, "full", "queue_full")
    first, second = await asyncio.gather(client.submit("full", key="k"), client.submit("echo"))
    assert (first.id, first.key, second.id) == (2, "k", 1)
    assert [request.task.kind for request in server.requests("Submit")] == ["full"]


async def test_a_parked_call_that_ends_full_says_so(
    server: ScriptedServer, client: Client, admission: Admission
) -> None:
    """There was no room in time, or the pool does not park."""
    admission.refused["full"] = make_status(EXHAUSTED, "full", "queue_full")

    async def one(_request: Any) -> Any:
        raise Refusal(EXHAUSTED, "still full", reason="queue_full")

    server.on("Submit", one)
    with pytest.raises(QueueFullError, match="still full"):
        await client.submit("full")


async def test_a_lost_request_is_sent_again_for_members_with_a_key(
    server: ScriptedServer, client: Client, admission: Admission
) -> None:
    """For the others the outcome is unknown."""
    losses = iter([True, False])

    async def before() -> None:
        if next(losses):
            raise Refusal(UNAVAILABLE, "connection reset")

    admission.before = before
    keyed, plain = await asyncio.gather(
        client.submit("echo", key="k"), client.submit("echo"), return_exceptions=True
    )
    assert isinstance(keyed, TaskHandle)
    assert isinstance(plain, UnavailableError)
    assert plain.executed is None
    assert request_sizes(server) == [2, 1]


@pytest.mark.parametrize("reason", ["not_leader", "stopping"])
async def test_a_request_that_was_not_executed_is_sent_again_for_all(
    client: Client, admission: Admission, reason: str
) -> None:
    """A key is not needed for that."""
    losses = iter([True, True, False])

    async def before() -> None:
        if next(losses):
            raise Refusal(UNAVAILABLE, "standby", reason=reason)

    admission.before = before
    handles = await asyncio.gather(client.submit("echo", key="k"), client.submit("echo"))
    assert [handle.id for handle in handles] == [1, 2]


@pytest.mark.usefixtures("admission")
async def test_a_repetition_of_a_known_key_is_a_duplicate(client: Client) -> None:
    """Same id, nothing changed."""
    key = new_key()
    first = await client.submit("echo", key=key)
    second = await client.submit("echo", key=key)
    assert (first.duplicate, second.duplicate, second.id) == (False, True, first.id)


async def test_a_submit_that_never_reached_a_server_says_why(server: ScriptedServer) -> None:
    """After its deadline, with what stood in the way; one by one and in bulk."""
    await server.stop()
    async with Client(server.endpoint, backoff=QUICK) as client:
        with pytest.raises(UnavailableError, match="failed to connect"):
            await with_short_deadline(lambda s: client.submit("echo", call_deadline=s))

        async def many(deadline: float) -> Any:
            (outcome,) = await client.submit_many([TaskSpec("echo")], call_deadline=deadline)
            if isinstance(outcome, DeadlineError):
                raise outcome
            return outcome

        assert isinstance(await with_short_deadline(many), UnavailableError)


async def test_submits_without_an_answer_run_out_of_time(
    client: Client, admission: Admission
) -> None:
    """Each gets the error, and an expired deadline does not block the next."""
    admission.before = asyncio.Event().wait
    for kind in ("first", "second", "third"):
        with pytest.raises(DeadlineError):
            await client.submit(kind, call_deadline=0.03)
        # Until its request has ended too, so that the next one comes after it.
        batchers = client._here().submits._batchers.values()
        await asyncio.gather(*(task for batcher in batchers for task in batcher._running))


async def test_an_answer_is_nothing_that_stands_in_the_way(
    client: Client, admission: Admission
) -> None:
    """A server that has refused one request is there."""
    never = asyncio.Event()

    async def refuse() -> None:
        raise Refusal(EXHAUSTED, "slow down", reason="rate_limited")

    admission.before = refuse
    with pytest.raises(RateLimitedError):
        await client.submit("refused")
    admission.before = never.wait
    with pytest.raises(DeadlineError):
        await client.submit("unanswered", call_deadline=0.03)


async def test_a_refusal_of_the_whole_request_reaches_every_caller(
    client: Client, admission: Admission
) -> None:
    """It is not repeated."""

    async def before() -> None:
        raise Refusal(EXHAUSTED, "slow down", reason="rate_limited")

    admission.before = before
    outcomes = await asyncio.gather(
        client.submit("a", key="a"), client.submit("b"), return_exceptions=True
    )
    assert [RateLimitedError, RateLimitedError] == [type(outcome) for outcome in outcomes]


async def test_an_old_server_gets_single_submits(server: ScriptedServer, client: Client) -> None:
    """It does not implement SubmitMany."""
    admission = Admission(server)
    del server.answers["/cronoq.v1.Tasks/SubmitMany"]
    handles = await asyncio.gather(*(client.submit("echo", n) for n in range(5)))
    assert {1, 2, 3, 4, 5} == {handle.id for handle in handles}
    assert admission.next_id == 6


async def test_many_tasks_are_admitted_or_refused_one_by_one(
    server: ScriptedServer, admission: Admission
) -> None:
    """In order, over as many requests as it takes, errors in their places."""
    code = grpc.StatusCode.INVALID_ARGUMENT
    admission.refused["bad"] = make_status(code, "no", "invalid_field")
    specs = [TaskSpec("bad" if n % 7 == 0 else "echo", n) for n in range(95)]
    specs[3] = TaskSpec("echo", object())
    async with Client(server.endpoint, max_tasks_per_batch=10, backoff=QUICK) as client:
        outcomes = await client.submit_many(specs)
    for number, outcome in enumerate(outcomes):
        if number == 3:
            assert isinstance(outcome, PayloadError)
        elif number % 7 == 0:
            assert isinstance(outcome, InvalidFieldError)
        else:
            assert isinstance(outcome, TaskHandle)
    assert max(request_sizes(server)) == 10
    assert sum(request_sizes(server)) == 94


async def test_many_tasks_share_one_deadline(client: Client, admission: Admission) -> None:
    """What is not admitted by then is an error in its place."""
    never = asyncio.Event()
    admission.before = never.wait
    (outcome,) = await client.submit_many([TaskSpec("echo")], call_deadline=0.01)
    assert isinstance(outcome, DeadlineError)
    never.set()


@pytest.mark.regression("R23")
@pytest.mark.usefixtures("admission")
async def test_every_task_option_is_sent(server: ScriptedServer, client: Client) -> None:
    """Field by field."""
    instant = datetime(2030, 1, 2, 3, 4, 5, 678901, tzinfo=UTC)
    await client.submit(
        "kind",
        {"a": [1, "é"]},
        pool="pool",
        priority=Priority.HIGH,
        key="key",
        deadline_at=instant,
        start_in=timedelta(seconds=1.5),
        tolerance=2,
        on_miss=MissPolicy.SKIP,
        duration_hint=3,
        timeout=timedelta(minutes=1),
        retry=RetryPolicy(max_attempts=5, initial_backoff=0.5, multiplier=3, max_backoff=9),
        deps=[7, "parent", Dep(8, EdgeCond.ON_FAILURE)],
        resources={"api": 2},
        tags={"t": "v"},
        labels={"gpu": ""},
        tenant="tenant",
        trace_context={"traceparent": "00"},
        delay=4,
        not_before=instant,
        expires_in=5,
    )
    (request,) = server.requests("SubmitMany")
    ns = 1_893_553_445_678_901_000
    deps = [
        task_pb2.Dep(target=task_pb2.TaskRef(id=7)),
        task_pb2.Dep(target=task_pb2.TaskRef(key="parent")),
        task_pb2.Dep(target=task_pb2.TaskRef(id=8), cond=task_pb2.EDGE_COND_ON_FAILURE),
    ]
    retry = task_pb2.RetryPolicy(
        max_attempts=5,
        initial_backoff_s=0.5,
        multiplier=3,
        max_backoff_s=9,
        jitter=True,
        inherit_jitter=True,
    )
    assert request.tasks[0] == task_pb2.TaskSpec(
        payload='{"a":[1,"é"]}'.encode(),
        content_type="application/json",
        kind="kind",
        pool="pool",
        priority=task_pb2.PRIORITY_HIGH,
        key="key",
        deadline_unix_ns=ns,
        start_in_s=1.5,
        tolerance_s=2,
        on_miss=task_pb2.MISS_POLICY_SKIP,
        duration_hint_s=3,
        timeout_s=60,
        retry=retry,
        deps=deps,
        resources={"api": 2},
        tags={"t": "v"},
        labels={"gpu": ""},
        tenant="tenant",
        trace_context={"traceparent": "00"},
        delay_s=4,
        not_before_unix_ns=ns,
        expires_in_s=5,
    )


@pytest.mark.usefixtures("admission")
async def test_a_task_can_depend_on_what_was_just_submitted(
    server: ScriptedServer, client: Client
) -> None:
    """By its handle."""
    parent = await client.submit("parent")
    await client.submit("child", deps=[parent])
    (edge,) = server.requests("SubmitMany")[1].tasks[0].deps
    assert edge.target.id == parent.id


@pytest.mark.usefixtures("admission")
async def test_a_client_may_be_used_from_several_loops(client: Client) -> None:
    """Each has requests of its own."""

    async def use() -> int:
        return (await client.submit("echo")).id

    found = [await use(), await asyncio.to_thread(asyncio.run, use()), await use()]
    assert found == [1, 2, 3]


@pytest.mark.usefixtures("admission")
async def test_unset_task_options_are_not_sent(server: ScriptedServer, client: Client) -> None:
    """No payload is not an empty JSON value, and absent is not zero."""
    await client.submit("kind")
    await client.submit("kind", None)
    first, second = server.requests("SubmitMany")
    assert first.tasks[0] == task_pb2.TaskSpec(kind="kind")
    assert second.tasks[0].payload == b"null"


@pytest.mark.usefixtures("admission")
@pytest.mark.parametrize(
    "spec",
    [
        TaskSpec("kind", not_before=datetime(2030, 1, 1)),
        TaskSpec("kind", not_before=datetime(9999, 1, 1, tzinfo=UTC)),
        TaskSpec("kind", key="\ud800"),
        TaskSpec("kind", resources={"api": -1}),
        TaskSpec("kind", tags={"a": 1}),  # type: ignore[dict-item]
        TaskSpec(5),  # type: ignore[arg-type]
    ],
    ids=[
        "naive instant",
        "far instant",
        "lone surrogate",
        "negative amount",
        "number as tag",
        "number as kind",
    ],
)
async def test_what_the_wire_cannot_hold_is_an_invalid_field(
    server: ScriptedServer, client: Client, spec: TaskSpec
) -> None:
    """Before anything is sent, and without harm to others."""
    bad, good = await asyncio.gather(
        client.submit(spec), client.submit("echo"), return_exceptions=True
    )
    assert isinstance(bad, InvalidFieldError)
    assert isinstance(good, TaskHandle)
    assert request_sizes(server) == [1]


async def test_a_batch_is_one_request(server: ScriptedServer, client: Client) -> None:
    """Its answers come in order."""

    async def batch(request: tasks_pb2.SubmitBatchRequest) -> tasks_pb2.SubmitBatchResponse:
        answers = [tasks_pb2.SubmitResponse(id=n) for n, _ in enumerate(request.tasks, 10)]
        return tasks_pb2.SubmitBatchResponse(tasks=answers)

    server.on("SubmitBatch", batch)
    specs = [TaskSpec("map", 1, key="m"), TaskSpec("reduce", deps=["m"])]
    handles = await client.submit_batch(specs)
    assert [(handle.id, handle.key) for handle in handles] == [(10, "m"), (11, "")]


@pytest.mark.parametrize("keys", [("a", "b"), ("a", "")], ids=["all keyed", "one without key"])
async def test_a_lost_batch_is_sent_again_only_if_all_have_keys(
    server: ScriptedServer, client: Client, keys: tuple[str, str]
) -> None:
    """Else it might be admitted twice."""
    losses = iter([True, False])

    async def batch(request: tasks_pb2.SubmitBatchRequest) -> tasks_pb2.SubmitBatchResponse:
        if next(losses):
            raise Refusal(UNAVAILABLE, "reset")
        answers = [tasks_pb2.SubmitResponse(id=1) for _ in request.tasks]
        return tasks_pb2.SubmitBatchResponse(tasks=answers)

    server.on("SubmitBatch", batch)
    specs = [TaskSpec("echo", key=key) for key in keys]
    if all(keys):
        assert len(await client.submit_batch(specs)) == 2
    else:
        with pytest.raises(UnavailableError):
            await client.submit_batch(specs)


@pytest.mark.usefixtures("admission")
async def test_a_list_keeps_no_payload_that_is_admitted(server) -> None:
    """So a generator's memory does not grow with its length."""
    count, size, held = 100, 200_000, []
    gc.collect()  # The tracebacks of earlier tests hold members too.

    def specs():
        for _ in range(count):
            yield TaskSpec("echo", bytes(size))
        members = [one for one in gc.get_objects() if isinstance(one, Member)]
        held.append(sum(len(member.payload) for member in members))

    async with Client(server.endpoint, max_tasks_per_batch=2) as client:
        assert len({handle.id for handle in await client.submit_many(specs())}) == count
    assert 0 < held[0] <= 20 * size


async def test_tasks_after_the_deadline_are_not_even_encoded(server, admission) -> None:
    """The last payload would be refused otherwise."""
    admission.before = asyncio.Event().wait
    specs = [*[TaskSpec("echo")] * 20, TaskSpec("echo", object())]
    async with Client(server.endpoint, max_tasks_per_batch=1) as client:
        outcomes = await client.submit_many(specs, call_deadline=0.05)
    assert len(outcomes) == len(specs)
    assert isinstance(outcomes[-1], DeadlineError)
    assert outcomes[-1].executed is False


async def test_a_full_pool_slows_the_reading_of_a_list(server, admission, monkeypatch) -> None:
    """Tasks are taken as room appears, and none is lost."""
    monkeypatch.setattr(_pool_batcher, "PARKED_BYTES_MAX", 1000)
    monkeypatch.setattr(_pool_batcher, "PARKED_MAX", 1)
    admission.refused["full"] = make_status(EXHAUSTED, "full", "queue_full")
    ahead = []

    def specs():
        for taken in range(300):
            ahead.append(taken - admission.next_id)
            yield TaskSpec("full", bytes(100))

    async with Client(server.endpoint, max_tasks_per_batch=5) as client:
        handles = await client.submit_many(specs())
    assert sorted(handle.id for handle in handles) == list(range(1, 301))
    assert max(ahead) <= 60
