"""Failure codes with the latest release's server and worker, and through an upgrade."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cronoq import (
    Attempt,
    Client,
    Permanent,
    StepFailedError,
    TaskFilter,
    TaskStatus,
    Worker,
)
from cronoq.errors import UnsupportedError
from cronoq.failures import FailureInfo
from tests.ports import free_port
from tests.released.sources import LATEST, released_path

ID = 2**63 - 1
DECLINED = FailureInfo("declined", b'{"card":%d}' % ID)
RELEASED_WORKER = """
import asyncio, sys
from cronoq import Permanent, Worker

worker = Worker(endpoint=sys.argv[1])

@worker.handler("order")
async def order(_payload: None, attempt) -> None:
    await attempt.subtask("charge")

@worker.handler("refund")
async def refund(_payload: None) -> None:
    raise Permanent("released")

asyncio.run(worker.run())
"""


@pytest.fixture(scope="module")
def released() -> str:
    """The `PYTHONPATH` of the release."""
    return released_path(LATEST)


@asynccontextmanager
async def python(path: str, *arguments: str) -> AsyncIterator[asyncio.StreamReader]:
    """Runs Python with a `PYTHONPATH`, yields its output, and ends it as a crash would."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, *arguments),
        env=os.environ | {"PYTHONPATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        process.kill()
        await process.communicate()


@asynccontextmanager
async def server(path: str, folder: Path, address: str) -> AsyncIterator[None]:
    """A server whose store is in a folder."""
    config = folder / "cronoq.toml"
    config.write_text(
        f'[server]\ngrpc_addr = "{address}"\nhttp_addr = "127.0.0.1:0"\nlog_format = "json"\n'
        f'[store]\nkind = "sqlite"\npath = {json.dumps(str(folder / "queue.db"))}\n'
    )
    async with python(path, "-m", "cronoq_server", "--config", str(config)) as output:
        log = b""
        while b"server_ready" not in (line := await output.readline()):
            assert line, log
            log += line
        yield


def decline(*_: Any) -> None:
    """Fails with `DECLINED`."""
    raise Permanent("no", code="declined", details={"card": ID})


async def test_codes_through_an_upgrade_of_the_server(released: str, tmp_path: Path) -> None:
    """One client and one worker stay. A replay sees what the first run saw, on either server."""
    address = f"127.0.0.1:{free_port()}"
    seen: dict[str, list[FailureInfo | None]] = {"before": [], "during": [], "after": []}
    caught, has_begun, is_down = asyncio.Event(), asyncio.Event(), asyncio.Event()
    worker = Worker(endpoint=address, slots=4)

    @worker.handler("pay")
    async def pay(_payload: None, attempt: Attempt) -> None:
        async def charge() -> None:
            seen[attempt.key].clear()  # If its attempt was lost, the step runs again.
            if attempt.key == "during":
                has_begun.set()
                await is_down.wait()
            decline()

        try:
            await attempt.step("charge", charge)
        except StepFailedError as error:
            seen[attempt.key].append(error.failure)
            caught.set()
            if attempt.key == "before":
                await attempt.receive("go")
            await attempt.sleep("replay", 0.001)
            raise

    chat = TaskFilter(sequence="chat")
    async with asyncio.timeout(110), Client(address) as client, AsyncExitStack() as running:
        async with server(released, tmp_path, address):
            await running.enter_async_context(worker)
            before = await client.submit("pay", key="before")
            await caught.wait()
            during = await client.submit("pay", key="during")
            await has_begun.wait()
            with pytest.raises(UnsupportedError, match="protocol 8"):
                await client.redrive_many(chat)
        is_down.set()
        async with server("", tmp_path, address), running.pop_all():
            after = await client.submit("pay", key="after")
            await before.signal("go")
            for task in (before, during, after):
                result = await task.wait()
                assert result.status is TaskStatus.FAILED
                assert set(seen[task.key]) == {result.failure}, task.key
            assert (seen["before"][0], seen["after"][0]) == (None, DECLINED)
            assert (await client.redrive_many(chat)).matched == 0


async def test_codes_beside_a_released_worker(released: str, tmp_path: Path) -> None:
    """They outlast a restart, and a redrive clears them. A starter passes its subtask's on."""
    address = f"127.0.0.1:{free_port()}"
    current, charging = Worker(endpoint=address), Worker(endpoint=address)

    @current.handler("order")
    async def order(_payload: None, attempt: Attempt) -> None:
        await attempt.subtask("refund")

    @current.handler("refund")
    @charging.handler("charge")
    async def fail(_payload: None) -> None:
        decline()

    async with asyncio.timeout(110), Client(address) as client:
        async with server("", tmp_path, address), current:
            first, refund = await client.submit("order"), await client.submit("refund")
            assert [(await task.wait()).failure for task in (first, refund)] == [DECLINED] * 2

        async with (
            server("", tmp_path, address),
            python(released, "-c", RELEASED_WORKER, address),
            charging,
        ):
            detail = await client.detail(first.id)
            assert [detail.task.failure, detail.entries[0].failure] == [DECLINED] * 2
            assert (await client.get(refund.id)).failure == DECLINED
            assert await client.retry(refund.id)
            result = await client.wait(refund.id)
            assert (result.message, result.failure) == ("released", None)

            # The released starter cannot pass the code on, but its journal has it.
            second = await client.submit("order")
            result = await second.wait()
            assert (result.status, result.failure) == (TaskStatus.FAILED, None)
            assert (await client.detail(second.id)).entries[0].failure == DECLINED
