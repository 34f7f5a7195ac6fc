"""A worker whose start hook hangs says so."""

import asyncio
import logging
import threading

import pytest

from cronoq import Worker
from cronoq.worker import WorkerGroup, _slow_start


class _WarnedError(Exception):
    """Ends the start, so that no server is needed."""


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_hook_that_hangs_is_named(is_async, monkeypatch):
    """A plain function blocks the event loop, and is shown with its stack."""
    monkeypatch.setattr(_slow_start, "SLOW_START_S", 0.01)
    has_warned = threading.Event()
    wanted = "in load_model" if not is_async else "load_model_async has not returned"

    def watch(record: logging.LogRecord) -> bool:
        if wanted in record.getMessage():
            has_warned.set()
        return False

    def load_model():
        assert has_warned.wait(60)
        raise _WarnedError

    async def load_model_async():
        await asyncio.to_thread(load_model)

    monkeypatch.setattr(_slow_start.logger.logger, "filters", [watch])
    worker = Worker(endpoint="127.0.0.1:1")
    worker.on_child_start(load_model_async if is_async else load_model)
    with pytest.raises(_WarnedError):
        await WorkerGroup([worker]).run()
