"""The pytest plugin: the fixture `cronoq_server`, a real server with a manual clock.

It is loaded into every pytest session of an environment that has cronoq, so it imports nothing of
it before a test asks for a server.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import pytest

if TYPE_CHECKING:
    from cronoq.testing import TestServer

# To start a server on a busy machine; it takes a second at ease.
START_TIMEOUT_S = 300.0
_INITIAL_ENDPOINTS: WeakKeyDictionary[pytest.Session, str | None] = WeakKeyDictionary()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Notes which server the environment names before any fixture can change that."""
    _INITIAL_ENDPOINTS[session] = os.getenv("CRONOQ_ENDPOINT")


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Iterator[None]:
    """Watches the fixtures of a test that uses `cronoq_server` for workers that start too early."""
    if "cronoq_server" not in request.fixturenames:
        yield
        return
    from ._early_workers import guarding

    with guarding(fixturedef.argname, fixturedef.scope, _INITIAL_ENDPOINTS.get(request.session)):
        yield


class _Hosted:
    """A test server, looked after by an event loop on a thread of its own.

    So a test may be async, with whichever plugin, or not.
    """

    def __init__(self, args: Sequence[str]) -> None:
        self._args = args
        self._is_settled = threading.Event()
        self._server: TestServer | None = None
        self._failure: Exception | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._end: asyncio.Event | None = None
        self._thread = threading.Thread(target=self._live, name="cronoq-server", daemon=True)

    def start(self) -> TestServer:
        """Returns the server once it serves; raises what kept it from it."""
        self._thread.start()
        if not self._is_settled.wait(START_TIMEOUT_S):
            raise TimeoutError(f"cronoq-server did not serve within {START_TIMEOUT_S:.0f} s")
        if self._server is None:
            raise self._failure or RuntimeError("cronoq-server ended")
        return self._server

    def stop(self) -> None:
        """Ends the server in order and waits for that."""
        if self._loop is not None and self._end is not None:
            self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join()

    def _live(self) -> None:
        try:
            asyncio.run(self._serve())
        except (OSError, RuntimeError) as error:
            self._failure = error
        finally:
            self._is_settled.set()

    async def _serve(self) -> None:
        from cronoq.testing import start_test_server

        self._loop, self._end = asyncio.get_running_loop(), asyncio.Event()
        async with start_test_server(args=self._args) as self._server:
            self._is_settled.set()
            await self._end.wait()


@pytest.fixture(scope="session")
def cronoq_server_args() -> Sequence[str]:
    """More arguments for the servers of `cronoq_server`, such as `--config` and a path; none.

    Define a fixture of this name to give some.
    """
    return ()


def _django_queues() -> set[str]:
    """The queues in the settings of a Django project that uses this backend."""
    conf = sys.modules.get("django.conf")
    if conf is None or not (conf.settings.configured or os.getenv("DJANGO_SETTINGS_MODULE")):
        return set()
    backends = getattr(conf.settings, "TASKS", {}).values()
    queues = {queue for backend in backends for queue in backend.get("QUEUES", ())}
    return {queue for queue in queues if re.fullmatch(r"[A-Za-z0-9_.:-]{1,64}", queue)}


def _start(args: Sequence[str]) -> tuple[_Hosted, TestServer]:
    """Unless it has a configuration, the server gets a pool for each of Django's queues."""
    hosted, queues = _Hosted(args), _django_queues()
    is_configured = any(arg.startswith("--config") for arg in args) or "CRONOQ_POOLS" in os.environ
    with pytest.MonkeyPatch.context() as patch:
        if queues and not is_configured:
            pools = (f"{{name = {json.dumps(name)}}}" for name in sorted({"default", *queues}))
            patch.setenv("CRONOQ_POOLS", f"[{', '.join(pools)}]")
        try:
            return hosted, hosted.start()
        except (FileNotFoundError, RuntimeError) as error:
            pytest.fail(f"cronoq_server: {error}", pytrace=False)


@contextlib.contextmanager
def _pointing_at(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Sets the variables, and sets them again after a test's `monkeypatch.undo()`.

    It shares the test's patches, so that all changes of a variable are undone in order.
    """

    def point() -> None:
        monkeypatch.setenv("CRONOQ_ENDPOINT", endpoint)
        monkeypatch.setenv("CRONOQ_TEST_ENDPOINT", endpoint)
        monkeypatch.delenv("CRONOQ_TOKEN", raising=False)

    def undo_others() -> None:
        undo()
        point()

    undo = monkeypatch.undo
    point()
    with pytest.MonkeyPatch.context() as own:
        own.setattr(monkeypatch, "undo", undo_others)
        yield


@pytest.fixture
def cronoq_server(
    cronoq_server_args: Sequence[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[TestServer]:
    """A server in memory whose clock the test moves, one for each test; see `TestServer`.

    CRONOQ_ENDPOINT names it during the test, so an `App` without an endpoint finds it. Django's
    backend and worker use it whatever their settings say.
    """
    hosted, server = _start(cronoq_server_args)
    with _pointing_at(server.endpoint, monkeypatch):
        yield server
    if (backend := sys.modules.get("cronoq.django._backend")) is not None:
        backend.close_clients(server.endpoint)
    hosted.stop()
