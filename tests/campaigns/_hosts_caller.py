"""Clients on their own host that submit, get, wait and cancel, and record what they see.

`python -m tests.campaigns._hosts_caller FOLDER SEED CALLERS PAUSE_S ADDRESS...` runs until an empty
input line, waits for all acknowledged tasks, and reads each once more. It prints `acknowledged KEY`
for each submit. With `readers` as the seed, it only reads the keys on its input. No call is
retried, so a failed call's outcome is unknown unless the server says otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc

from cronoq.errors import NOT_EXECUTED_REASONS, ErrorReason
from cronoq.transport._status import read_error_info
from cronoq_server._proto import task_pb2, tasks_pb2, tasks_pb2_grpc
from tests.campaigns._hosts_record import KEEPALIVE, STATUSES, Record, now

CALL_TIMEOUT_S = 2.5
WAIT_S = 1.5
RECENT = 24
"""How many recent keys the callers share."""
POOL = "hosts"
READERS = "readers"
REST_S = 0.05
"""After a failure, before the next host is asked."""


class Unknown(Exception):
    """A call failed with an unknown outcome."""


class NotDone(Exception):
    """A call failed without being executed."""


class Missing(Exception):
    """There is no such task."""


class Keys:
    """The recent and the acknowledged keys, shared by all callers of a process."""

    def __init__(self, prefix: str) -> None:
        self.recent: list[str] = []
        self.acknowledged: dict[str, None] = {}
        self._prefix = prefix
        self._number = 0

    def new(self) -> str:
        """An unused key."""
        self._number += 1
        key = f"{self._prefix}-{self._number}"
        self.recent.append(key)
        del self.recent[:-RECENT]
        return key

    def acknowledge(self, key: str) -> None:
        """Records and announces an acknowledged key."""
        self.acknowledged[key] = None
        print(f"acknowledged {key}", flush=True)

    def learn(self, key: str) -> None:
        """Records a key that another process had acknowledged."""
        self.recent.append(key)
        del self.recent[:-RECENT]


class Caller:
    """One client, which connects to the hosts in turn."""

    def __init__(self, addresses: list[str], first: int, record: Record) -> None:
        self._addresses = addresses
        self._next = first
        self._channel: grpc.aio.Channel | None = None
        self.record = record
        self.stub: Any = None

    async def connect(self) -> None:
        """Goes on to the next host."""
        await self.close()
        address = self._addresses[self._next % len(self._addresses)]
        self._next += 1
        self._channel = grpc.aio.insecure_channel(address, options=KEEPALIVE)
        self.stub = tasks_pb2_grpc.TasksStub(self._channel)

    async def close(self) -> None:
        """Gives the connection up."""
        if self._channel is not None:
            await self._channel.close()

    async def call(self, method: str, request: Any) -> Any:
        """Makes a call once; a failure raises `Unknown`, `NotDone` or `Missing`."""
        try:
            return await getattr(self.stub, method)(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            reason = _reason(error)
            if reason is ErrorReason.TASK_UNKNOWN:
                raise Missing from error
            if reason is ErrorReason.WAIT_TIMEOUT:
                raise NotDone from error
            await asyncio.sleep(REST_S)
            await self.connect()
            if reason in NOT_EXECUTED_REASONS:
                raise NotDone from error
            raise Unknown from error

    async def submit(self, key: str, keys: Keys) -> None:
        """Submits a key that may be there already."""
        spec = task_pb2.TaskSpec(pool=POOL, kind="work", key=key)
        call = now()
        try:
            answer = await self.call("Submit", tasks_pb2.SubmitRequest(task=spec))
        except Unknown:
            self.record.note("submit", key, call)
        except NotDone:
            return
        else:
            seen = {"id": answer.id, "duplicate": answer.duplicate}
            self.record.note("submit", key, call, returned=now(), **seen)
            keys.acknowledge(key)

    async def get(self, key: str) -> str:
        """Returns a task's status, or an empty string if the call failed."""
        call = now()
        try:
            found = await self.call("Get", tasks_pb2.GetRequest(task=task_pb2.TaskRef(key=key)))
        except Missing:
            self.record.note("get", key, call, returned=now(), missing=True)
        except Unknown, NotDone:
            return ""
        else:
            status = STATUSES[found.status]
            seen = {"id": found.id, "status": status, "attempt": found.attempt}
            self.record.note("get", key, call, returned=now(), **seen)
            return status
        return "missing"

    async def wait(self, key: str) -> None:
        """Waits for a task's end, for a while."""
        request = tasks_pb2.WaitRequest(task=task_pb2.TaskRef(key=key), timeout_s=WAIT_S)
        call = now()
        with contextlib.suppress(Unknown, NotDone, Missing):
            result = await self.call("Wait", request)
            seen = {"id": result.id, "status": STATUSES[result.status]}
            seen["output"] = result.output.decode()
            self.record.note("wait", key, call, returned=now(), **seen)

    async def cancel(self, key: str) -> None:
        """Cancels a task."""
        request = tasks_pb2.CancelRequest(task=task_pb2.TaskRef(key=key))
        call = now()
        try:
            answer = await self.call("Cancel", request)
        except Unknown:
            self.record.note("cancel", key, call)
        except Missing:
            self.record.note("cancel", key, call, returned=now(), missing=True)
        except NotDone:
            return
        else:
            self.record.note("cancel", key, call, returned=now(), cancelled=answer.cancelled)

    async def describe(self, key: str) -> bool:
        """Records how unsuccessful attempts ended; returns whether the call succeeded."""
        call = now()
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(key=key))
        try:
            detail = await self.call("Describe", request)
        except Unknown, NotDone:
            return False
        except Missing:
            self.record.note("get", key, call, returned=now(), missing=True)
            return True
        for attempt in detail.attempts:
            seen = {"attempt": attempt.number, "outcome": attempt.outcome}
            self.record.note("outcome", key, call, returned=now(), **seen)
        return True


def _reason(error: grpc.aio.AioRpcError) -> ErrorReason | None:
    for name, content in (*(error.initial_metadata() or ()), *(error.trailing_metadata() or ())):
        if name == "grpc-status-details-bin":
            return read_error_info(content)[0]
    return None


async def act(caller: Caller, keys: Keys, rng: random.Random) -> None:
    """Runs one random operation."""
    roll = rng.random()
    if roll < 0.3 or not keys.recent:
        await caller.submit(keys.new(), keys)
        return
    key = rng.choice(keys.recent)
    doings: list[tuple[float, Callable[[str], Awaitable[object]]]] = [
        (0.36, lambda key: caller.submit(key, keys)),
        (0.78, caller.get),
        (0.96, caller.wait),
        (1.0, caller.cancel),
    ]
    await next(do for share, do in doings if roll < share)(key)


async def watch(caller: Caller) -> None:
    """Records every watch event, reopening the stream when it breaks."""
    while True:
        began = now()
        stream = caller.stub.Watch(tasks_pb2.WatchRequest(pools=[POOL], all_transitions=True))
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for event in stream:
                seen = {"id": event.id, "status": STATUSES[event.status], "attempt": event.attempt}
                caller.record.note("watch", event.key, began, returned=now(), **seen)
        await asyncio.sleep(REST_S)
        await caller.connect()


async def look_until_ended(caller: Caller, keys: list[str]) -> None:
    """Returns when each of these has ended, and has been looked at since."""
    for key in keys:
        while await caller.get(key) in ("", "blocked", "scheduled", "ready", "running", "retrying"):
            await caller.wait(key)
        while not await caller.describe(key):
            pass


async def run(folder: Path, seed: str, count: int, pause_s: float, addresses: list[str]) -> None:
    """Runs until a line of input arrives, then waits for all tasks."""
    keys = Keys(f"t{seed}")
    finishing = asyncio.Event()
    callers = []
    for number in range(count + 1):
        record = Record(folder / f"caller-{number}.ndjson", f"caller-{number}")
        callers.append(Caller(addresses, number, record))
        await callers[-1].connect()

    async def work(number: int) -> None:
        rng = random.Random(f"{seed} {number}")
        while not finishing.is_set():
            await act(callers[number], keys, rng)
            await asyncio.sleep(rng.uniform(0, 2 * pause_s))

    watching = asyncio.create_task(watch(callers[count]))
    working = asyncio.gather(*(work(number) for number in range(count)))
    await asyncio.to_thread(sys.stdin.readline)
    finishing.set()
    await working
    acknowledged = list(keys.acknowledged)
    shares = (acknowledged[number::count] for number in range(count))
    looking = zip(callers, shares, strict=False)
    await asyncio.gather(*(look_until_ended(caller, share) for caller, share in looking))
    watching.cancel()
    await asyncio.gather(watching, return_exceptions=True)
    for caller in callers:
        await caller.close()
        caller.record.close()
    print("finished", flush=True)


async def read(folder: Path, count: int, pause_s: float, addresses: list[str]) -> None:
    """Reads the tasks whose keys arrive on standard input, until an empty line."""
    keys = Keys("")
    reading: list[asyncio.Task[None]] = []
    callers = []

    async def look(caller: Caller) -> None:
        while True:
            if keys.recent:
                await caller.get(keys.recent[-1 - int(random.expovariate(0.2)) % len(keys.recent)])
            await asyncio.sleep(pause_s)

    for number in range(count):
        record = Record(folder / f"reader-{number}.ndjson", f"reader-{number}")
        callers.append(caller := Caller(addresses, number, record))
        await caller.connect()
        reading.append(asyncio.create_task(look(caller)))
    while key := (await asyncio.to_thread(sys.stdin.readline)).strip():
        keys.learn(key)
    for task in reading:
        task.cancel()
    await asyncio.gather(*reading, return_exceptions=True)
    for caller in callers:
        await caller.close()
        caller.record.close()
    print("finished", flush=True)


def main(arguments: list[str]) -> int:
    """Runs the callers."""
    folder, seed, count, pause_s, *addresses = arguments
    if seed == READERS:
        asyncio.run(read(Path(folder), int(count), float(pause_s), addresses))
    else:
        asyncio.run(run(Path(folder), seed, int(count), float(pause_s), addresses))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
