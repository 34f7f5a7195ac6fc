"""The pool of the features' load whose worker is a URL, and the endpoint behind it."""

from __future__ import annotations

import itertools
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse

from tests.api.webhooks.receiver import SECRET, Delivery, hosting
from tests.ports import free_port

WEBHOOK_POOL = "hooks"
FAILS_ONE_IN = 5


def webhook_address() -> str:
    """An address on loopback for the endpoint."""
    return f"127.0.0.1:{free_port()}"


def webhook_pool(address: str) -> str:
    """The pool's table, for a server that reaches the endpoint at this address."""
    return (
        f'\n[[pools]]\nname = "{WEBHOOK_POOL}"\n'
        f'webhook = {{ url = "http://{address}/", secrets = ["{SECRET}"], timeout_s = 5 }}\n'
    )


@asynccontextmanager
async def echoing(address: str) -> AsyncIterator[None]:
    """Serves the endpoint, which echoes payloads."""
    numbers = itertools.count(1)

    async def echo(scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        with suppress(ClientDisconnect):  # its server was killed
            delivery = Delivery(request, await request.body())
            status = 200 if next(numbers) % FAILS_ONE_IN else 500
            status = status if delivery.is_signed_by(SECRET) else 401
            await JSONResponse(delivery.task["payload"], status)(scope, receive, send)

    host, port = address.split(":")
    with socket.create_server((host, int(port))) as listener:
        async with hosting(echo, listener):
            yield
