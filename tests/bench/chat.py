"""Measures the cost and latency of a chat application on the Python SDK.

Each user submits a question, follows the answer, verifies it, and asks again. One worker writes the
answers at 50 tokens a second each. Unlike in `live`, tasks start and end all the time.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import cronoq
from tests.bench.environment import command_line, describe, print_result, quantile
from tests.bench.system import running
from tests.bench.worker import WORKING
from tests.processes import cpu_seconds, started

TOKENS_PER_S = 50
TOKENS_PER_GROUP = 5


async def answer(tokens: int, task: cronoq.Attempt) -> None:
    """Emits the numbers below `tokens` as words, in groups as a model's API delivers them."""
    begun = time.monotonic()
    for number in range(tokens):
        if not number % TOKENS_PER_GROUP:
            await asyncio.sleep(begun + number / TOKENS_PER_S - time.monotonic())
        await task.emit(f" {number}")


async def _user(client: cronoq.Client, answer_s: float, delays: dict[str, list[float]]) -> NoReturn:
    await asyncio.sleep(random.uniform(0, answer_s / 2))
    while True:
        tokens = 1 + round(random.uniform(0.4, 1.6) * answer_s * TOKENS_PER_S)
        asked_at, words = time.time(), []
        async for chunk in client.follow(await client.submit("answer", tokens), str):
            if not words:
                delays["first"].append(time.time() - asked_at)
            if not len(words) % TOKENS_PER_GROUP:
                delays["chunk"].append(time.time() - chunk.at.timestamp())
            words.append(chunk.value)
        if words != [f" {number}" for number in range(tokens)]:
            raise RuntimeError(f"an answer of {tokens} tokens came as {len(words)}")
        delays["end"].append(time.time() - chunk.at.timestamp())


async def measure(address: str, pids: Sequence[int], users: int, seconds: float) -> dict[str, Any]:
    """Answers take a third of `seconds` on average, and so does the warm-up."""
    delays: dict[str, list[float]] = defaultdict(list)
    async with cronoq.Client(address) as client, asyncio.TaskGroup() as group:
        asking = [group.create_task(_user(client, seconds / 3, delays)) for _ in range(users)]
        await asyncio.sleep(seconds / 3)
        delays.clear()
        before, begun = [cpu_seconds(pid) for pid in pids], time.perf_counter()
        await asyncio.sleep(seconds)
        async with asyncio.timeout(120):  # no answer ever comes if the worker has died
            while len(delays) < 3:  # noqa: ASYNC110 - a short run on a busy machine
                await asyncio.sleep(seconds)
        took = time.perf_counter() - begun
        server, worker = (cpu_seconds(pid) - was for pid, was in zip(pids, before, strict=True))
        for user in asking:
            user.cancel()
    return {
        "users": users,
        "answers_per_s": round(len(delays["end"]) / took),
        "tokens_per_s": round(len(delays["chunk"]) * TOKENS_PER_GROUP / took),
        "server_core_percent": round(100 * server / took),
        "worker_core_percent": round(100 * worker / took),
        **{
            f"{name}_p99_ms": round(1000 * quantile(sorted(delays[name]), 0.99))
            for name in ("first", "chunk", "end")
        },
    }


def _run(users: int, seconds: float) -> dict[str, Any]:
    with (
        tempfile.TemporaryDirectory(prefix="cronoq-bench-") as folder,
        running(Path(folder), "sqlite", 0, 0) as system,
        started(("tests.bench.chat", system.address, str(users)), WORKING) as (worker, _),
    ):
        return asyncio.run(measure(system.address, (system.server, worker), users, seconds))


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("chat", __doc__)
    parser.add_argument("--users", type=int, nargs="+", default=(100, 1000, 2000))
    parser.add_argument("--seconds", type=float, default=36.0, help="for each number of users")
    options = parser.parse_args(arguments)
    result = describe("chat")
    rows = result["rows"] = [_run(users, options.seconds) for users in options.users]
    table = [tuple(rows[0]), *(tuple(map(str, row.values())) for row in rows)]
    print_result(result, table, as_json=options.json)
    return 0


def _work(endpoint: str, slots: int) -> None:
    worker = cronoq.Worker(
        endpoint=endpoint,
        slots=slots,
        drain_timeout=0,
        on_connect=lambda where: print(f"{WORKING}{where}", flush=True),
    )
    worker.handler("answer")(answer)
    worker.run_forever()


if __name__ == "__main__":
    _work(sys.argv[1], int(sys.argv[2]))
