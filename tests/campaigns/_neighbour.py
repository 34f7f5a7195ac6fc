"""A well-behaved client that is timed during a fuzzing run.

`python -m tests.campaigns._neighbour ADDRESS [CALLS]` submits and gets tasks that many times, or
until its input ends. It prints an empty line after its first round, and at last its p99 in seconds.
"""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Any

import grpc

from cronoq_server._proto import task_pb2, tasks_pb2, tasks_pb2_grpc

PAUSE_S = 0.005


async def work(address: str, calls: int, ends: asyncio.Event) -> list[float]:
    """Returns the seconds of each round of two calls."""
    took_s: list[float] = []
    async with grpc.aio.insecure_channel(address) as channel:
        tasks: Any = tasks_pb2_grpc.TasksStub(channel)
        for number in range(calls):
            if took_s and ends.is_set():
                break
            began = time.perf_counter()
            spec = task_pb2.TaskSpec(pool="quiet", key=f"neighbour-{number % 50}")
            response = await tasks.Submit(tasks_pb2.SubmitRequest(task=spec))
            ref = task_pb2.TaskRef(id=response.id)
            try:
                info = await tasks.Get(tasks_pb2.GetRequest(task=ref))
                assert info.id == response.id
            except grpc.aio.AioRpcError as error:
                # Random bulk calls may have cancelled an earlier task, and deleted it just now.
                if not (response.duplicate and error.code() is grpc.StatusCode.NOT_FOUND):
                    raise
            took_s.append(time.perf_counter() - began)
            if number == 0:
                print(flush=True)
            await asyncio.sleep(PAUSE_S)
    return took_s


async def until_input_ends(address: str) -> list[float]:
    """Runs until standard input is closed."""
    ends = asyncio.Event()
    working = asyncio.create_task(work(address, sys.maxsize, ends))
    await asyncio.to_thread(sys.stdin.read)
    ends.set()
    return await working


def main(arguments: list[str]) -> int:
    """Works and prints."""
    address, *calls = arguments
    running = work(address, int(calls[0]), asyncio.Event()) if calls else until_input_ends(address)
    took_s = sorted(asyncio.run(running))
    print(f"{took_s[int(len(took_s) * 0.99)]:.6f}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
