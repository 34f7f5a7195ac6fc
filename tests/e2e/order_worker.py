"""A worker for orders: `python -m tests.e2e.order_worker ADDRESS LOG STEPS`.

It logs every run of a step, and kills itself in its STEPS-th. With 0 it lives, and is a newer
release, whose handler has one more step and two in another order.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys

import cronoq


def main(address: str, path: str, dies_at: int) -> None:
    """Works until it dies."""
    log = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    worker, runs = cronoq.Worker(endpoint=address, slots=16), itertools.count(1)

    def run(task: cronoq.Attempt, name: str) -> int:
        os.write(log, f"{task.task_id} {name} {task.number}\n".encode())
        if next(runs) == dies_at:
            os.kill(os.getpid(), signal.SIGKILL)
        return task.number

    @worker.handler("order")
    async def order(sleep_s: float, task: cronoq.Attempt) -> list[int]:
        for name in ("reserve", "charge") if dies_at else ("screen", "charge", "reserve"):
            await task.step(name, run, task, name)
        await task.sleep("cooling off", sleep_s)
        approval = await task.receive("approved", int)
        labels = await task.all(*(task.subtask("label", approval, name=box) for box in "ab"))
        await task.step("ship", run, task, "ship")
        return list(labels)

    @worker.handler("label")
    async def label(number: int) -> int:
        return number

    worker.run_forever()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
