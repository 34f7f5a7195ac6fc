"""Uses what commit dea2698 added to the Python SDK. Frozen: see ../test_programs.py."""

import asyncio
import json
import logging
import os
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from pytest import raises

import cronoq
from cronoq import Attempt, BulkAction, TaskFilter, TaskSpec, blocking, errors, testing

ENDPOINT, TOKEN = os.environ["CRONOQ_ENDPOINT"], os.environ["CRONOQ_TOKEN"]
worker = cronoq.Worker(endpoint=ENDPOINT, token=TOKEN, slots=4)
log = logging.getLogger("shop")
log.addHandler(cronoq.LogHandler())
charges = []


@dataclass
class Payment:
    item: str
    retries: int


def charge(item: str, *, retries: int, timeout: int) -> Payment:
    charges.append(item)
    log.warning("charging for %d s", timeout)
    return Payment(item, retries)


async def decline():
    raise cronoq.Permanent("declined")


@worker.handler("order")
async def order(item: str, task: Attempt) -> list:
    payment = await task.step("charge", charge, item, retries=2, timeout=3)
    length = await task.step("measure", asyncio.to_thread, len, item, as_type=int)
    with raises(cronoq.StepFailedError, match="declined"):
        await task.step("coupon", decline)
    await task.sleep("nap", timedelta(milliseconds=1))
    with raises(cronoq.ReceiveTimeoutError):
        await task.receive("address", name="early", timeout=0)
    with raises(cronoq.SubtaskFailedError) as failed:
        await task.subtask("ship", "", name="nothing")
    address = await task.receive("paid", str, timeout=timedelta(days=3))
    label, _ = await task.all(
        task.subtask(TaskSpec(kind="ship", payload=address), as_type=str),
        task.sleep("until", datetime(2020, 1, 1, tzinfo=UTC)),
    )
    task.log("shipped", "error")
    await task.emit(label)
    return [payment.retries, length, failed.value.status.name, label]


@worker.handler("ship")
def ship(address: str, task: Attempt) -> str:
    if not address:
        raise cronoq.Permanent("no address")
    label = task.step_blocking("print", str.upper, address)
    task.sleep_blocking("dry", 0)
    task.emit_blocking("printed")
    return label


@worker.handler("report")
async def report(_, task: Attempt) -> str:
    parent = await task.parent_result(task.parents[0], list)
    return parent.status.name


async def main():
    async with worker, cronoq.Client(ENDPOINT, token=TOKEN, deadline=30) as client:
        task = await client.submit("order", "tea", key="tea")
        assert await client.signal("tea", "paid", "dock 4", id="once")
        assert await task.result() == [2, 3, "FAILED", "DOCK 4"]
        assert charges == ["tea"]
        with raises(errors.TaskEndedError):
            await task.signal("paid")
        chunks = [chunk async for chunk in client.follow("tea", str)]
        assert [chunk.value for chunk in chunks] == ["DOCK 4"]
        lines = [line.text async for line in client.logs("tea")]
        assert lines == ["charging for 3 s", "shipped"]
        entries = {entry.name: entry for entry in (await client.detail("tea")).entries}
        assert entries["coupon"].message == "declined"
        assert (await client.get(entries["ship"].task_id)).starter == task.id
        child = await client.submit("report", deps=[task.id])
        assert await child.result() == "SUCCEEDED"
        wanted = TaskFilter(text="no address")
        assert (await client.bulk(BulkAction.DELETE, wanted)).changed == 1
    first = await testing.run_handler(order, "tea")
    assert (list(first.waits), first.journal["measure"]) == (["nap"], 3)


asyncio.run(main())
assert json.loads(cronoq.outbox_text("order", "tea", key="k"))["key"] == "k"
assert testing.run_handler_blocking(ship, "a", journal={"print": "B", "dry": None}).value() == "B"
with blocking.Client(ENDPOINT, token=TOKEN) as sync:
    assert [chunk.value for chunk in sync.follow("tea")] == ["DOCK 4"]
print("done")
