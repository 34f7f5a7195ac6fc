"""The work of `bench steps` with DBOS: `with_dbos.py URL SLEEPERS [TASKS STEPS SLEEPS IN_FLIGHT]`.

With the sizes it prints its rates and leaves sleepers behind; without, it recovers those.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time

from dbos import DBOS

entered = threading.Semaphore(0)


@DBOS.step()
async def _increment(number):
    return number + 1


@DBOS.workflow()
async def _steps(count):
    number = 0
    for _ in range(count):
        number = await _increment(number)
    return number


@DBOS.workflow()
async def _sleeps(count):
    for _ in range(count):
        await DBOS.sleep_async(0.001)
    return count


@DBOS.workflow()
async def _receives():
    entered.release()
    return await DBOS.recv_async("go", timeout_seconds=600)


@DBOS.workflow()
async def _sleeper():
    entered.release()
    await DBOS.sleep_async(86_400)


async def _start(count, *call):
    return await asyncio.gather(*(DBOS.start_workflow_async(*call) for _ in range(count)))


async def _results(handles):
    return await asyncio.gather(*(handle.get_result() for handle in handles))


async def _until_entered(count):
    await asyncio.to_thread(lambda: [entered.acquire() for _ in range(count)])


async def _rates(tasks, steps, sleeps, in_flight):
    rates = {}
    for name, workflow, each in (
        ("steps_per_s", _steps, steps),
        ("timer_wakeups_per_s", _sleeps, sleeps),
    ):
        began = time.perf_counter()
        assert await _results(await _start(tasks, workflow, each)) == [each] * tasks
        rates[name] = round(tasks * each / (time.perf_counter() - began))
    handles = await _start(tasks, _receives)
    await _until_entered(tasks)
    await asyncio.sleep(1)  # what a receive writes before it waits is not to be timed
    ids = [handle.workflow_id for handle in handles]
    began = time.perf_counter()
    for first in range(0, tasks, in_flight):
        await asyncio.gather(*(DBOS.send_async(i, i, "go") for i in ids[first : first + in_flight]))
    assert await _results(handles) == ids
    rates["signal_wakeups_per_s"] = round(tasks / (time.perf_counter() - began))
    return rates


async def _main(url, sleepers, *sizes):
    DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
    DBOS.launch()
    if sizes:
        print(json.dumps(await _rates(*sizes)), flush=True)
        await _start(sleepers, _sleeper)
    await _until_entered(sleepers)
    os._exit(0)  # the sleepers would keep it alive


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], *map(int, sys.argv[2:])))
