"""A small web application that receives webhooks, and verifies them with the standard's library."""

from __future__ import annotations

import asyncio
import base64
import json
import socket
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import uvicorn
from standardwebhooks import Webhook, WebhookVerificationError
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from cronoq_server.runtime.clock import cancel_and_wait

PATH = "/hooks/T0000/a-token-in-the-path"


def secret_of(word: str) -> str:
    """A secret in the specification's form."""
    return "whsec_" + base64.b64encode(word.encode().ljust(32, b".")).decode()


SECRET = secret_of("first")


class Delivery:
    """One request, which waits until the test answers it."""

    def __init__(self, request: Request, body: bytes) -> None:
        self.target = request.scope["raw_path"].decode()
        self.headers = dict(request.headers)
        self.peer = request.client
        self.body = body
        self.response: asyncio.Future[Response] = asyncio.get_running_loop().create_future()

    @property
    def task(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)

    def is_signed_by(self, secret: str) -> bool:
        """Whether the Standard Webhooks library accepts it with this secret."""
        try:
            Webhook(secret).verify(self.body, self.headers, json_parse=False)
        except WebhookVerificationError:
            return False
        return True

    def answer(self, status: int = 200, body: bytes = b"", **headers: str) -> None:
        """Responds; underscores in the names of headers stand for dashes."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self.response.set_result(Response(body, status, named))

    def stream(self, chunks: AsyncIterator[bytes], status: int = 200) -> None:
        """Responds with a body of unknown length."""
        self.response.set_result(StreamingResponse(chunks, status))


class Receiver:
    """The application; it answers 401 to a request that is not signed with `secret`."""

    def __init__(self, origin: str, secret: str | None) -> None:
        self.origin = origin
        self.url = origin + PATH
        self.secret = secret
        self.deliveries: list[Delivery] = []
        self._unread: asyncio.Queue[Delivery] = asyncio.Queue()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serves one request."""
        request = Request(scope, receive)
        delivery = Delivery(request, await request.body())
        if self.secret is None or delivery.is_signed_by(self.secret):
            self.deliveries.append(delivery)
            self._unread.put_nowait(delivery)
        else:
            delivery.answer(401)
        await (await delivery.response)(scope, receive, send)

    async def next(self) -> Delivery:
        """The next request that was accepted."""
        async with asyncio.timeout(60):
            return await self._unread.get()

    async def take(self, count: int) -> list[Delivery]:
        """The next requests that were accepted."""
        return [await self.next() for _ in range(count)]


def answer_all(deliveries: Iterable[Delivery], status: int = 200) -> None:
    """Answers those that are still open."""
    for delivery in deliveries:
        if not delivery.response.done():
            delivery.answer(status)


@contextmanager
def reserved_port() -> Iterator[socket.socket]:
    """A socket on loopback that refuses connections until `receiving` listens on it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound


@asynccontextmanager
async def hosting(app: Any, listener: socket.socket, **options: Any) -> AsyncIterator[None]:
    """Serves an ASGI application; `options` are uvicorn's."""
    config = uvicorn.Config(
        app, interface="asgi3", lifespan="off", ws="none", log_config=None, **options
    )
    config.timeout_keep_alive = 3600
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.startup([listener])
    try:
        yield
    finally:
        for listening in server.servers:
            listening.close()
        for connection in list(server.server_state.connections):
            connection.transport.abort()
        await cancel_and_wait(*server.server_state.tasks)
        await asyncio.sleep(0)


@asynccontextmanager
async def receiving(
    secret: str | None = SECRET, bound: socket.socket | None = None, **options: Any
) -> AsyncIterator[Receiver]:
    """Runs a receiver; `options` are uvicorn's."""
    with reserved_port() as own:
        listener = bound or own
        scheme = "https" if "ssl_certfile" in options else "http"
        receiver = Receiver(f"{scheme}://127.0.0.1:{listener.getsockname()[1]}", secret)
        async with hosting(receiver, listener, **options):
            yield receiver
