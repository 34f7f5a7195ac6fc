"""A server that has run out of open files does not blame the endpoint."""

from __future__ import annotations

import asyncio
import resource
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.api.webhooks.receiver import receiving
from tests.api.webhooks.servers import eventually, pool, served

QUOTA = "[[resources]]\nname = 'quota'\nkind = 'token_bucket'\nrate = 0.00001\nburst = 1\n"


@contextmanager
def no_free_files() -> Iterator[None]:
    """Open files stay usable."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize("host", ["127.0.0.1", "shop.test"])
async def test_a_request_waits_for_a_free_file(host: str, caplog, monkeypatch) -> None:
    """It uses no attempt and no token. A resolver without files may only say that it failed."""
    resolve = socket.getaddrinfo

    def resolver(_, *arguments, **options):
        if resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 0:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return resolve("127.0.0.1", *arguments, **options)

    async def actions() -> list[str]:
        await asyncio.sleep(0)
        found = (getattr(record, "action", "") for record in caplog.records)
        return [action for action in found if action.startswith("webhook")]

    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    async with (
        receiving() as receiver,
        served(pool(receiver.url.replace("127.0.0.1", host)) + QUOTA) as server,
    ):
        task_id = await server.submit(delay_s=1, resources={"quota": 1})
        with no_free_files():
            await server.clock.advance(seconds=1)
            await eventually(actions, bool)
        assert await actions() == ["webhook_no_files"]
        assert not (await server.workers())[0].get("outage")
        await server.clock.advance(seconds=1)
        (await receiver.next()).answer()
        await server.reaches(task_id, "succeeded", 1)
