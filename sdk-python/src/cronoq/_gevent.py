"""Makes gRPC and the blocking client cooperate with gevent, in programs that it has patched."""

from __future__ import annotations

import asyncio
import functools
import importlib
import sys
from typing import Any


def _is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def prepare_grpc() -> None:
    """Keeps gRPC's threads, which are greenlets then, from blocking the whole process."""
    if _is_patched():
        _init_grpc()


@functools.cache
def _init_grpc() -> None:
    importlib.import_module("grpc.experimental.gevent").init_gevent()


def run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Runs a loop on the calling thread or greenlet until it is stopped."""
    if not _is_patched():
        loop.run_forever()
        return
    greenlet = sys.modules["greenlet"]
    switcher = greenlet.gettrace()
    if not isinstance(switcher, _LoopSwitcher):
        switcher = _LoopSwitcher(switcher)
        greenlet.settrace(switcher)
    switcher.run(greenlet.getcurrent(), loop)


class _LoopSwitcher:
    """Shows a background loop as running only within its own greenlet.

    asyncio keeps the running loop per native thread. Other greenlets would see ours: a second
    client could not start, and libraries that refuse to block inside a loop would raise.
    """

    def __init__(self, next_tracer: Any) -> None:
        self._next_tracer = next_tracer
        self._loops: dict[object, asyncio.AbstractEventLoop] = {}
        self._outer: asyncio.AbstractEventLoop | None = None

    def run(self, current: object, loop: asyncio.AbstractEventLoop) -> None:
        self._loops[current] = loop
        self._enter(None)
        try:
            loop.run_forever()
        finally:
            del self._loops[current]
            asyncio._set_running_loop(self._outer)

    def _enter(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._outer = asyncio._get_running_loop()
        asyncio._set_running_loop(loop)

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        origin, target = greenlets
        if origin in self._loops:
            asyncio._set_running_loop(self._outer)
        if target in self._loops:
            self._enter(self._loops[target])
        if self._next_tracer is not None:
            self._next_tracer(event, greenlets)
