"""Lets the worker of `celery.contrib.testing`, and so the fixture `celery_worker`, run on cronoq.

`start_worker` makes a controller, calls its `start` in a thread and waits in `ensure_started`. It
stops it through `celery.worker.state`. Those two methods are replaced; the rest stays Celery's.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
from typing import Any
from urllib.parse import urlsplit

from celery.worker import state
from kombu.exceptions import OperationalError

from cronoq import Attempt, Worker
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError

from ._broker import SCHEMES, broker_of
from ._end_watch import EndWatch
from ._inspecting import make_inspectable, worker_name
from ._marks import MARK_KIND
from ._outages import on_behalf_of
from ._reminders import REMINDER_KIND, renew_reminder
from ._runner import Runner

logger = SafeLogger("cronoq.celery")

_POLL_S = 0.05


def adopt_test_worker(sender: Any, **_: Any) -> None:
    """Receives `worker_init`, which a controller sends from its constructor."""
    testing = sys.modules.get("celery.contrib.testing.worker")
    if testing is None or not isinstance(sender, testing.TestWorkController):
        return
    if urlsplit(str(sender.app.conf.broker_write_url)).scheme in SCHEMES:
        embedded = _EmbeddedWorker(sender)
        sender.start, sender.ensure_started = embedded.run, embedded.started.result


class _EmbeddedWorker:
    """Runs tasks on threads of this process. It saves no schedules, as Celery's runs no beat."""

    def __init__(self, controller: Any) -> None:
        self.started: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._controller = controller
        self._app = controller.app

    def run(self) -> None:
        try:
            asyncio.run(self._serve())
        except Exception as error:
            if self.started.done():
                raise
            self.started.set_exception(error)

    async def _serve(self) -> None:
        if self._controller.pool_cls.__module__.endswith("prefork"):
            logger.warning("start_worker runs tasks on threads, without time limits")
        async with contextlib.AsyncExitStack() as stack:
            for pool in sorted(self._app.amqp.queues.consume_from):
                await self._wait_ready(await stack.enter_async_context(self._worker(pool)))
                ends = EndWatch(self._app, pool, catches_up=False)  # not on other tests' tasks
                ends.start()
                stack.push_async_callback(asyncio.to_thread, ends.stop)
            self._controller.on_consumer_ready(self._controller.consumer)
            self.started.set_result(None)
            while state.should_stop is None and state.should_terminate is None:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    def _worker(self, pool: str) -> Worker:
        broker, node = broker_of(self._app), self._controller.hostname
        access = broker.connect_options(broker.options.worker_token)
        slots = self._controller.concurrency
        worker = Worker(**access, pool=pool, slots=slots, name=worker_name(node))
        make_inspectable(worker, self._app)
        runner = Runner(self._app, node)

        @worker.default_handler
        def handle(attempt: Attempt) -> Any:
            with on_behalf_of(attempt):
                if attempt.kind == REMINDER_KIND:
                    return renew_reminder(broker.client, attempt)
                return None if attempt.kind == MARK_KIND else runner.run(attempt)

        return worker

    async def _wait_ready(self, worker: Worker) -> None:
        options = worker.options
        prefix = f"cronoq at {options.endpoint}: cannot serve the queue {options.pool!r}"
        try:
            await asyncio.wait_for(worker.wait_ready(), broker_of(self._app).options.timeout)
        except CronoqError as error:
            raise OperationalError(f"{prefix}: {error}") from error
        except TimeoutError:
            raise OperationalError(f"{prefix}: no server answers") from None
