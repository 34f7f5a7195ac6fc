"""The work of `bench steps` with Temporal: `with_temporal.py ADDRESS TASKS STEPS SLEEPS IN_FLIGHT`.

A step is an activity, because a local activity is not durable before the next one begins.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
import uuid
from datetime import timedelta
from typing import Any

from temporalio import activity, workflow
from temporalio.client import Client, WorkflowHandle
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "bench"
ACTIVITY_TIMEOUT = timedelta(minutes=1)


@activity.defn
async def increment(number: int) -> int:
    """One step."""
    return number + 1


@workflow.defn
class Steps:
    """Runs activities in turn."""

    @workflow.run
    async def run(self, count: int) -> int:
        number = 0
        for _ in range(count):
            number = await workflow.execute_activity(
                increment, number, start_to_close_timeout=ACTIVITY_TIMEOUT
            )
        return number


@workflow.defn
class Sleeps:
    """Sleeps for a millisecond, repeatedly."""

    @workflow.run
    async def run(self, count: int) -> int:
        for _ in range(count):
            await workflow.sleep(0.001)
        return count


@workflow.defn
class Receives:
    """Returns the value of one signal."""

    def __init__(self) -> None:
        self._value = ""

    @workflow.run
    async def run(self) -> str:
        await workflow.wait_condition(lambda: bool(self._value))
        return self._value

    @workflow.signal
    def go(self, value: str) -> None:
        self._value = value

    @workflow.query
    def is_waiting(self) -> bool:
        return True


async def _start(client: Client, count: int, *call: Any) -> list[WorkflowHandle[Any, Any]]:
    starts = (
        client.start_workflow(*call, id=uuid.uuid4().hex, task_queue=QUEUE) for _ in range(count)
    )
    return await asyncio.gather(*starts)


async def _results(handles: list[WorkflowHandle[Any, Any]]) -> list[Any]:
    return await asyncio.gather(*(handle.result() for handle in handles))


async def _rates(
    client: Client, tasks: int, steps: int, sleeps: int, in_flight: int
) -> dict[str, int]:
    rates = {}
    for name, run, each in (
        ("steps_per_s", Steps.run, steps),
        ("timer_wakeups_per_s", Sleeps.run, sleeps),
    ):
        began = time.perf_counter()
        assert await _results(await _start(client, tasks, run, each)) == [each] * tasks
        rates[name] = round(tasks * each / (time.perf_counter() - began))
    handles = await _start(client, tasks, Receives.run)
    await asyncio.gather(*(handle.query(Receives.is_waiting) for handle in handles))
    began = time.perf_counter()
    for first in range(0, tasks, in_flight):
        some = handles[first : first + in_flight]
        await asyncio.gather(*(handle.signal(Receives.go, handle.id) for handle in some))
    assert await _results(handles) == [handle.id for handle in handles]
    rates["signal_wakeups_per_s"] = round(tasks / (time.perf_counter() - began))
    return rates


async def _main(address: str, *sizes: int) -> None:
    client = await Client.connect(address)
    async with Worker(
        client,
        task_queue=QUEUE,
        workflows=[Steps, Sleeps, Receives],
        activities=[increment],
        workflow_runner=UnsandboxedWorkflowRunner(),
    ):
        print(json.dumps(await _rates(client, *sizes)), flush=True)


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], *map(int, sys.argv[2:])))
