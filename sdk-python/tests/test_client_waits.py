"""Waits and results, against a server played from a script."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from scripted_server import Refusal, ScriptedServer, make_status, result
from scripted_tasks import (
    UNAVAILABLE,
    Results,
)

from cronoq import (
    Client,
    TaskFailedError,
    TaskStatus,
)
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import (
    ClosedError,
    OutputUnavailableError,
    PayloadError,
    TaskUnknownError,
    WaitTimeoutError,
)


async def test_concurrent_waits_share_a_stream(
    server: ScriptedServer, client: Client, results: Results
) -> None:
    """However many callers, and two of them may wait for one task."""
    waits = [asyncio.create_task(client.result(n)) for n in (1, 2, 3, 3)]
    await results.asked.acquire()
    await results.end(*(result(n, b"%d" % n) for n in (1, 2, 3)))
    assert await asyncio.gather(*waits) == [1, 2, 3, 3]
    (request,) = server.requests("WaitMany")
    assert sorted(request.ids) == [1, 2, 3]


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_wait_outlives_the_cancellation_of_all_other_tasks(
    client: Client, results: Results, is_open: bool
) -> None:
    """As at a shutdown, before or after its stream has been opened."""
    wait = asyncio.create_task(client.wait(1))
    others = asyncio.all_tasks()
    for _ in range(2):  # One turn begins the wait, and the next creates its stream's task.
        await asyncio.sleep(0)
    (stream,) = asyncio.all_tasks() - others
    if is_open:
        await results.asked.acquire()
    stream.cancel()
    await results.asked.acquire()
    await results.end(result(1))
    assert (await wait).id == 1


async def test_a_client_that_is_closed_before_its_first_call_makes_none(
    server: ScriptedServer,
) -> None:
    """A watch would otherwise connect, and outlive the client."""
    client = Client(server.endpoint)
    await client.close()
    with pytest.raises(ClosedError):
        await anext(aiter(client.watch()))
    with pytest.raises(ClosedError):
        await anext(aiter(client.list()))


async def test_few_streams_serve_any_number_of_waits(
    server: ScriptedServer, client: Client, results: Results
) -> None:
    """When all are in use, new waits join one that is opened anew."""
    waits = []
    for number in range(1, 13):
        waits.append(asyncio.create_task(client.wait(number)))
        await results.asked.acquire()
    requests = server.requests("WaitMany")
    assert [len(request.ids) for request in requests[:5]] == [1, 1, 1, 1, 2]
    await results.end(*(result(n) for n in range(1, 13)))
    assert list(range(1, 13)) == [found.id for found in await asyncio.gather(*waits)]


async def test_steady_waits_leave_a_stream_open(
    server: ScriptedServer, client: Client, results: Results
) -> None:
    """Every target gets a long turn for a distant server's answer, within four streams."""
    waits, last_asked = [], {}
    for number in range(1, 71):
        waits.append(asyncio.create_task(client.wait(number)))
        await results.asked.acquire()
        last_asked |= dict.fromkeys(server.requests("WaitMany")[-1].ids, number)
        assert len(set(last_asked.values())) <= 4
    assert max(last_asked[number] for number in range(1, 41)) <= 55
    await results.end(*(result(n) for n in range(1, 71)))
    await asyncio.gather(*waits)


async def test_a_wait_ignores_a_failure_that_was_asked_for_earlier(
    server: ScriptedServer, client: Client
) -> None:
    """The task may have been redriven while that answer was in flight."""
    opened: asyncio.Queue[asyncio.Queue[task_pb2.TaskResult]] = asyncio.Queue()

    async def wait(_request: Any) -> AsyncIterator[Any]:
        answers: asyncio.Queue[task_pb2.TaskResult] = asyncio.Queue()
        opened.put_nowait(answers)
        yield tasks_pb2.TaskResults(results=[await answers.get()])

    server.on("WaitMany", wait)  # type: ignore[arg-type]
    early = asyncio.create_task(client.wait(1))
    first = await opened.get()
    late = asyncio.create_task(client.wait(1))
    first.put_nowait(task_pb2.TaskResult(id=1, status=task_pb2.TASK_STATUS_FAILED))
    assert (await early).status is TaskStatus.FAILED
    assert not late.done()
    (await opened.get()).put_nowait(result(1))
    assert (await late).status is TaskStatus.SUCCEEDED


@pytest.mark.parametrize("status", [task_pb2.TASK_STATUS_FAILED, task_pb2.TASK_STATUS_SUCCEEDED])
async def test_a_wait_gets_the_end_of_a_task_that_an_earlier_waiter_deletes(
    server: ScriptedServer, client: Client, status: task_pb2.TaskStatus
) -> None:
    """Its own request may be sent, or sent again, only after the delete."""
    opened, ended = asyncio.Event(), asyncio.Event()

    async def wait(_request: Any) -> AsyncIterator[Any]:
        if opened.is_set():
            ended.set()
            await early
            gone = make_status(grpc.StatusCode.NOT_FOUND, "no task 1", "task_unknown")
            yield tasks_pb2.TaskResults(errors=[{"task": {"id": 1}, "status": gone}])
        else:
            opened.set()
            await ended.wait()
            yield tasks_pb2.TaskResults(results=[{"id": 1, "status": status}])

    server.on("WaitMany", wait)  # type: ignore[arg-type]
    early = asyncio.create_task(client.wait(1))
    await opened.wait()
    assert (await client.wait(1)).status is TaskStatus(status)
    await early


async def test_a_wait_survives_a_broken_stream(client: Client, results: Results) -> None:
    """Across a failover, say."""
    results.failures = [
        Refusal(UNAVAILABLE, "reset"),
        Refusal(UNAVAILABLE, "standby", reason="not_leader"),
    ]
    await results.end(result(1))
    assert (await client.wait(1)).status is TaskStatus.SUCCEEDED


async def test_a_wait_goes_on_after_its_slice(server: ScriptedServer, client: Client) -> None:
    """A slice may end with an error per task, or by itself."""
    code = grpc.StatusCode.DEADLINE_EXCEEDED
    timed_out = tasks_pb2.WaitError(
        task=task_pb2.TaskRef(id=1), status=make_status(code, "slice", "wait_timeout")
    )
    messages = iter([tasks_pb2.TaskResults(errors=[timed_out]), None, result(1)])

    async def wait(_request: Any) -> AsyncIterator[Any]:
        message = next(messages)
        if isinstance(message, tasks_pb2.TaskResults):
            yield message
        elif message is not None:
            yield tasks_pb2.TaskResults(results=[message])

    server.on("WaitMany", wait)  # type: ignore[arg-type]
    assert (await client.wait(1)).id == 1
    assert len(server.requests("WaitMany")) == 3


async def test_a_wait_for_an_unknown_task_fails_alone(
    server: ScriptedServer, client: Client
) -> None:
    """Others on the same stream get their results."""

    async def wait(_request: tasks_pb2.WaitManyRequest) -> AsyncIterator[Any]:
        status = make_status(grpc.StatusCode.NOT_FOUND, "no task 9", "task_unknown")
        error = tasks_pb2.WaitError(task=task_pb2.TaskRef(id=9), status=status)
        yield tasks_pb2.TaskResults(results=[result(1)], errors=[error])

    server.on("WaitMany", wait)  # type: ignore[arg-type]
    known, unknown = await asyncio.gather(
        client.result(1), client.result(9), return_exceptions=True
    )
    assert known == "done"
    assert isinstance(unknown, TaskUnknownError)


async def test_a_wait_has_no_deadline_unless_given(client: Client, results: Results) -> None:
    """A timeout ends one wait, not the others for the same task."""
    long = asyncio.create_task(client.wait(1))
    with pytest.raises(WaitTimeoutError):
        await client.wait(1, timeout=0.01)
    await results.end(result(1))
    assert (await long).id == 1


async def test_a_zero_timeout_polls(
    server: ScriptedServer, client: Client, results: Results, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It returns the results of ended tasks, and does not wait for a live one."""
    monkeypatch.setattr("cronoq.client._client._POLL_LIMIT_S", 3600)
    status = task_pb2.TASK_STATUS_SUCCEEDED

    async def get(_request: Any) -> task_pb2.TaskInfo:
        return task_pb2.TaskInfo(id=1, status=status)

    server.on("Get", get)
    await results.end(result(1))
    assert await client.result(1, timeout=0) == "done"
    assert len(await client.wait_many(iter([1, 1]), timeout=-1)) == 2
    status = task_pb2.TASK_STATUS_RUNNING
    with pytest.raises(WaitTimeoutError):
        await client.wait(2, timeout=0)


async def test_a_wait_by_key_finds_the_task_first(
    server: ScriptedServer, client: Client, results: Results
) -> None:
    """Answers of a shared stream carry ids only."""

    async def get(_request: Any) -> task_pb2.TaskInfo:
        return task_pb2.TaskInfo(id=5, status=task_pb2.TASK_STATUS_RUNNING)

    server.on("Get", get)
    await results.end(result(5, b'"by key"'))
    assert await client.result("some-key") == "by key"


async def test_many_results_come_in_order(client: Client, results: Results) -> None:
    """Whatever the order in which they end."""
    await results.end(*(result(n, b"%d" % n) for n in range(1, 101)))
    found = await client.wait_many(range(100, 0, -1))
    assert list(range(100, 0, -1)) == [client.decode(item, int) for item in found]
    with pytest.raises(WaitTimeoutError):
        await client.wait_many([1, 999], timeout=0.01)


async def test_an_old_server_is_waited_for_task_by_task(
    server: ScriptedServer, client: Client
) -> None:
    """It does not implement WaitMany, and its slices time out."""
    calls: list[int] = []

    async def wait(request: tasks_pb2.WaitRequest) -> task_pb2.TaskResult:
        calls.append(request.task.id)
        if calls.count(request.task.id) == 1:
            raise Refusal(grpc.StatusCode.DEADLINE_EXCEEDED, "slice")
        return result(request.task.id)

    server.on("Wait", wait)
    assert await asyncio.gather(client.result(1), client.result(2)) == ["done", "done"]
    assert sorted(calls) == [1, 1, 2, 2]


@pytest.mark.parametrize(
    ("status", "word"),
    [
        (task_pb2.TASK_STATUS_FAILED, "failed"),
        (task_pb2.TASK_STATUS_DEAD_LETTERED, "dead_lettered"),
        (task_pb2.TASK_STATUS_CANCELLED, "cancelled"),
        (task_pb2.TASK_STATUS_SKIPPED, "skipped"),
        (task_pb2.TASK_STATUS_MISSED, "missed"),
        (task_pb2.TASK_STATUS_SHED, "shed"),
    ],
)
async def test_the_result_of_a_task_without_success_is_an_error(
    client: Client, results: Results, status: task_pb2.TaskStatus.ValueType, word: str
) -> None:
    """With its status and message."""
    await results.end(task_pb2.TaskResult(id=1, status=status, message="why"))
    with pytest.raises(TaskFailedError, match=f"task 1 {word}: why") as caught:
        await client.result(1)
    assert (caught.value.task_id, caught.value.status) == (1, word)


async def test_an_output_that_is_no_longer_kept_is_an_error(
    client: Client, results: Results
) -> None:
    """Not an empty value."""
    await results.end(task_pb2.TaskResult(id=1, status=task_pb2.TASK_STATUS_SUCCEEDED))
    with pytest.raises(OutputUnavailableError):
        await client.result(1)


async def test_results_are_decoded_into_the_wanted_type(client: Client, results: Results) -> None:
    """Or refused, if they are not of it."""
    await results.end(result(1, b'{"x": 1}'), result(2, b"[1]"))
    assert await client.result(1) == {"x": 1}
    assert await client.result(2, list[int]) == [1]
    assert await client.result(1, bytes) == b'{"x": 1}'
    with pytest.raises(PayloadError):
        await client.result(1, list[int])
