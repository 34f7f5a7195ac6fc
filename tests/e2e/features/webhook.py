"""The pool of the features' load whose worker is a URL, and the endpoint behind it."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse

from tests.api.webhooks.receiver import SECRET, Delivery, hosting, reserved_port
from tests.e2e.features.load import WEBHOOK_POOL

FAILS_ONE_IN = 5


@asynccontextmanager
async def webhook_pool() -> AsyncIterator[str]:
    """Serves the endpoint, which echoes payloads; yields the pool's table for the servers."""
    numbers = itertools.count(1)

    async def echo(scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        with suppress(ClientDisconnect):  # its server was killed
            delivery = Delivery(request, await request.body())
            status = 200 if next(numbers) % FAILS_ONE_IN else 500
            status = status if delivery.is_signed_by(SECRET) else 401
            await JSONResponse(delivery.task["payload"], status)(scope, receive, send)

    with reserved_port() as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        async with hosting(echo, listener):
            yield (
                f'\n[[pools]]\nname = "{WEBHOOK_POOL}"\n'
                f'webhook = {{ url = "{url}", secrets = ["{SECRET}"] }}\n'
            )
