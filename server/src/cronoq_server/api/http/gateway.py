"""Assembles the HTTP gateway from routes, middleware and listeners."""

from __future__ import annotations

import asyncio
import functools
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute
from starlette.routing import Route as StarletteRoute

from cronoq_server.api import errors
from cronoq_server.api.access.auth import Authenticator, Operation, require
from cronoq_server.api.backend import Backend
from cronoq_server.api.budget import Budget
from cronoq_server.api.http import answers
from cronoq_server.api.http.answers import Reply
from cronoq_server.api.http.listener import HttpListener
from cronoq_server.api.http.middleware import (
    HEADERS,
    METRICS,
    PROBES,
    WHO,
    Middleware,
    Receive,
    Scope,
    Send,
    answer,
    by_name,
    closing,
    probe,
)
from cronoq_server.api.http.openapi import document
from cronoq_server.api.http.profiling import PROFILE, Profiler, read_seconds
from cronoq_server.api.http.streams import WATCH
from cronoq_server.api.http.table import all_routes
from cronoq_server.config import Address, Config, LimitsConfig
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.ha import Replica
from cronoq_server.runtime.refusals import Refused
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.threads import in_thread_if_possible

Render = Callable[[str, frozenset[str] | None], Awaitable[tuple[str, bytes]]]
"""Makes a scrape from the `Accept` header and the caller's pools: the media type and the body."""

Endpoint = Callable[[Request], Coroutine[Any, Any, Response]]

OPENAPI: Final = "/openapi.json"

log = SafeLogger(__name__)


class _Direct(StarletteRoute):
    """A route that calls its endpoint without Starlette's wrappers, and answers refusals."""

    def __init__(self, path: str, endpoint: Endpoint, method: str) -> None:
        super().__init__(path, endpoint, methods=[method])
        if path == WATCH:
            self.methods = {method}  # no HEAD: a stream without a body has no visible end
        self.app = self._serve
        self._endpoint = endpoint

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive, send)
        try:
            response = await self._endpoint(request)
        except Refused as refused:
            response = await _finish(answers.refusal(refused.refusal), request)
        await response(scope, receive, send)


class _Application(Starlette):
    """An application whose only middleware turns errors into responses."""

    def build_middleware_stack(self) -> Any:
        return ExceptionMiddleware(self.router, self.exception_handlers)


def application(
    version: str,
    backend: Backend,
    metrics: Render,
    further: Sequence[BaseRoute] = (),
    profiler: Profiler | None = None,
) -> Starlette:
    """Builds the application for authenticated requests.

    Args:
        version: Of the server.
        backend: Answers the calls.
        metrics: Makes a scrape.
        further: Extra routes, such as the console; they find the caller in the request's scope.
        profiler: Takes profiles for operators; None = there is no such route.
    """
    app = _Application()
    app.router.redirect_slashes = False
    routes = all_routes(backend)
    for route in routes:
        path = ":path}".join(route.path.rsplit("}", 1)) if route.takes_slashes else route.path
        _add(app, path, route.method, functools.partial(route.respond, backend))
    # Built on first use and off the event loop: it takes longer than the rest of the set-up.
    describe = functools.cache(lambda: document(version, routes))

    async def openapi(request: Request) -> Response:
        return await _finish(answers.json(await in_thread_if_possible(describe)), request)

    async def scrape(request: Request) -> Response:
        require(request.scope[WHO], Operation.METRICS)
        accept = request.scope[HEADERS].get("accept", "")
        media, body = await metrics(accept, request.scope[WHO].pools)
        reply = Reply(body, headers=[(b"content-type", media.encode())])
        return await _finish(reply, request)

    async def profile(profiler: Profiler, request: Request) -> Response:
        require(request.scope[WHO], Operation.PROFILE)
        text = await profiler.take(read_seconds(request.scope["query_string"]))
        media = (b"content-type", b"text/plain; charset=utf-8")
        return await _finish(Reply(text.encode(), headers=[media]), request)

    _add(app, OPENAPI, "GET", openapi)
    _add(app, METRICS, "GET", scrape)
    if profiler is not None:
        _add(app, PROFILE, "GET", functools.partial(profile, profiler))
    app.router.routes.extend(further)
    app.add_exception_handler(HTTPException, _not_served)
    app.add_exception_handler(Exception, _failed)
    return app


def _add(app: Starlette, path: str, method: str, serve: Endpoint) -> None:
    app.router.routes.append(_Direct(path, serve, method))


async def _finish(reply: Reply, request: Request) -> Response:
    return await answers.finish(reply, answers.allows_gzip(request.scope[HEADERS]))


async def _not_served(request: Request, error: Exception) -> Response:
    """No such path, or not with this method."""
    assert isinstance(error, HTTPException)
    method, path = request.scope["method"], request.scope["path"]
    text = (
        f"method not allowed: {method} {path}"
        if error.status_code == 405
        else f"there is no {path}; /openapi.json lists the routes"
    )
    reply = answers.refusal(Refusal(ErrorReason.UNSUPPORTED, text), code=error.status_code)
    if error.status_code == 405:
        reply.add(b"allow", ", ".join(_methods(request.app, path)).encode())
    return await _finish(reply, request)


def _methods(app: Starlette, path: str) -> list[str]:
    """The methods that a path knows."""
    found: set[str] = set()
    for route in app.routes:
        if isinstance(route, StarletteRoute) and route.path_regex.match(path):
            found |= route.methods or set()
    return sorted(found)


async def _failed(request: Request, error: Exception) -> Response:
    """Responds to an unexpected exception; the cause appears only in the log."""
    log.error(
        "%s %s failed",
        request.scope["method"],
        request.scope["path"],
        exc_info=error,
        extra={"action": "call_failed"},
    )
    return await answers.finish(answers.refusal(errors.DEFECT), accepts_gzip=False)


class Probes:
    """Serves metrics and health probes at `metrics_addr`, without authentication."""

    def __init__(self, replica: Replica, metrics: Render) -> None:
        self._replica = replica
        self._metrics = metrics

    async def __call__(self, scope: Scope, _receive: Receive, send: Send) -> None:
        """Serves one request."""
        path, method = scope["path"], scope["method"]
        if path in PROBES:
            reply = probe(self._replica, path, method, scope["query_string"])
        elif path == METRICS and method in ("GET", "HEAD"):
            headers = by_name(scope["headers"])
            media, body = await self._metrics(headers.get("accept", ""), None)
            reply = Reply(body, headers=[(b"content-type", media.encode())])
        else:
            text = f"only {METRICS}, {' and '.join(PROBES)} are served here"
            reply = answers.refusal(Refusal(ErrorReason.UNSUPPORTED, text), code=404)
        await answer(closing(reply), scope, send)


class HttpServer:
    """HTTP of one process: the gateway at `http_addr`, and metrics at `metrics_addr` if given."""

    def __init__(
        self,
        config: Config,
        app: Starlette,
        replica: Replica,
        authenticator: Authenticator,
        metrics: Render,
        tls: ssl.SSLContext | None = None,
        is_public: Callable[[str], bool] = lambda _: False,
        *,
        budget: Budget,
    ) -> None:
        """Prepares to listen.

        Args:
            config: Addresses and limits.
            app: As `application` makes it.
            replica: Whether the process is leader or standby.
            authenticator: Authenticates callers.
            metrics: Makes a scrape.
            tls: How connections to the gateway are encrypted; None = they are not.
            is_public: Whether a path is served without a credential.
            budget: Bounds large messages.
        """
        server, limits = config.server, config.limits
        self._middleware = Middleware(app, replica, authenticator, config, is_public, budget)
        self._gateway = HttpListener(server.http_addr, limits, self._middleware, tls)
        self._listeners = [self._gateway]
        if server.metrics_addr is not None:
            self._listeners.append(
                HttpListener(server.metrics_addr, limits, Probes(replica, metrics))
            )

    @property
    def address(self) -> Address:
        """Where the gateway is; with the real port once it has started."""
        return self._gateway.address

    def replace_limits(self, limits: LimitsConfig) -> None:
        """Applies new limits on bodies and connections."""
        self._middleware.body_bytes_max = limits.max_http_body_bytes
        for listener in self._listeners:
            listener.bound(limits.max_concurrent_streams)

    async def start(self) -> None:
        """Begins to listen, as a standby.

        Raises:
            AddressInUse: The address is taken.
        """
        for listener in self._listeners:
            await listener.start()

    def lead(self) -> None:
        """Serves calls from now on."""
        for listener in self._listeners:
            listener.lead()

    def stand_by(self) -> None:
        """Refuses calls from now on and closes connections soon."""
        for listener in self._listeners:
            listener.stand_by()

    async def close(self, grace_s: float) -> None:
        """Stops accepting; requests in flight get `grace_s` seconds to finish."""
        await asyncio.gather(*(listener.close(grace_s) for listener in self._listeners))
