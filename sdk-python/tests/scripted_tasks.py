"""Scripts for the task calls of a `ScriptedServer`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
from scripted_server import PATIENCE_S, Refusal, ScriptedServer

from cronoq import Backoff, Worker
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import (
    DeadlineError,
)

QUICK = Backoff(initial=0.001, maximum=0.01)
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED


class Admission:
    """Answers SubmitMany and Submit by giving out ids, or as scripted for a kind."""

    def __init__(self, server: ScriptedServer) -> None:
        self.next_id = 1
        self.by_key: dict[str, int] = {}
        self.refused: dict[str, Any] = {}
        self.before: Callable[[], Any] | None = None
        server.on("SubmitMany", self.many)
        server.on("Submit", self.one)

    def hold(self) -> tuple[asyncio.Event, asyncio.Semaphore]:
        """Holds requests until the event is set; the semaphore counts their arrivals."""
        go, arrived = asyncio.Event(), asyncio.Semaphore(0)

        async def before() -> None:
            arrived.release()
            await go.wait()

        self.before = before
        return go, arrived

    async def many(self, request: tasks_pb2.SubmitManyRequest) -> tasks_pb2.SubmitManyResponse:
        """Admits or refuses each task."""
        if self.before is not None:
            await self.before()
        answer = tasks_pb2.SubmitManyResponse()
        for task in request.tasks:
            outcome = answer.outcomes.add()
            if task.kind in self.refused:
                outcome.error.CopyFrom(self.refused[task.kind])
            else:
                outcome.response.CopyFrom(self.admit(task))
        return answer

    async def one(self, request: tasks_pb2.SubmitRequest) -> tasks_pb2.SubmitResponse:
        """Admits one task."""
        return self.admit(request.task)

    def admit(self, task: task_pb2.TaskSpec) -> tasks_pb2.SubmitResponse:
        """Gives out an id, the old one for a known key."""
        if task.key in self.by_key:
            return tasks_pb2.SubmitResponse(id=self.by_key[task.key], duplicate=True)
        task_id = self.next_id
        self.next_id += 1
        if task.key:
            self.by_key[task.key] = task_id
        return tasks_pb2.SubmitResponse(id=task_id)


def request_sizes(server: ScriptedServer) -> list[int]:
    """How many tasks each SubmitMany had."""
    return [len(request.tasks) for request in server.requests("SubmitMany")]


async def with_short_deadline(call: Callable[[float], Awaitable[Any]]) -> Any:
    """Doubles a call's deadline while it is too short for even one try on this machine."""
    deadline = 0.05
    while deadline < PATIENCE_S:
        try:
            return await call(deadline)
        except DeadlineError:
            deadline *= 2
    raise AssertionError("every deadline passed without a cause")


class Results:
    """Answers WaitMany: ids that have ended at once, others when they end."""

    def __init__(self, server: ScriptedServer) -> None:
        self.ended: dict[int, task_pb2.TaskResult] = {}
        self.changed = asyncio.Condition()
        self.asked = asyncio.Semaphore(0)
        self.failures: list[Refusal] = []
        server.on("WaitMany", self.wait)  # type: ignore[arg-type]

    async def end(self, *results: task_pb2.TaskResult) -> None:
        """Tasks have ended."""
        async with self.changed:
            self.ended.update({result.id: result for result in results})
            self.changed.notify_all()

    async def wait(self, request: tasks_pb2.WaitManyRequest) -> AsyncIterator[Any]:
        """Streams results until all are sent."""
        self.asked.release()
        if self.failures:
            raise self.failures.pop(0)
        owed = set(request.ids)
        while owed:
            async with self.changed:
                await self.changed.wait_for(lambda: self.ended.keys() & owed)  # noqa: B023
                found = sorted(owed & self.ended.keys())
            yield tasks_pb2.TaskResults(results=[self.ended[n] for n in found])
            owed -= set(found)


def play_get(server: ScriptedServer) -> None:
    """Answers each Get with task 1."""

    async def get(_request: Any) -> task_pb2.TaskInfo:
        return task_pb2.TaskInfo(id=1, status=task_pb2.TASK_STATUS_READY)

    server.on("Get", get)


def quick_worker(endpoint: str, **options: Any) -> Worker:
    """A worker that reconnects at once, and whose handler does nothing."""
    worker = Worker(endpoint=endpoint, backoff=QUICK, **options)
    worker.default_handler(lambda: None)
    return worker
