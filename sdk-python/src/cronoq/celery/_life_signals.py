"""Sends the signals that follow a worker's connection and its stop, on which probes rely."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from typing import Any

from celery import signals

from cronoq import Worker
from cronoq._safe_logger import SafeLogger
from cronoq.transport._connection import post

logger = SafeLogger("cronoq.celery")

HEARTBEAT_S = 2.0  # as in Celery
READY_WAIT_S = 30.0  # A receiver may wait for a task, or never return.


class LifeSignals:
    """Its methods run on the event loop; receivers do not, since they may block or use the ORM."""

    def __init__(self, sender: Any) -> None:
        self._sender = sender
        self._connections = 0
        self._has_connected = self._has_had_sigint = False
        self._heartbeat: threading.Thread | None = None
        self._announcements: list[threading.Thread] = []
        self._held: list[Worker] = []
        self._is_ready = False

    def starting(self, worker: Worker) -> None:
        """As in Celery, no task starts before the receivers of `worker_ready` have returned."""
        if signals.worker_ready.receivers and not self._is_ready:
            worker._withhold_slots(True)
            self._held.append(worker)

    def connected(self, _endpoint: str) -> None:
        """Notes that the server has accepted the worker of a pool."""
        self._connections += 1
        if not self._has_connected:
            self._has_connected = True
            loop = asyncio.get_running_loop()
            ready = threading.Thread(target=self._send_ready, args=(loop,), daemon=True)
            # `atexit` would first wait for the threads that a receiver is to stop.
            threading._register_atexit(  # type: ignore[attr-defined]
                self._shut_down, os.getpid(), ready, time.monotonic() + READY_WAIT_S
            )
            ready.start()
            loop.call_later(READY_WAIT_S, self._stop_waiting)
            self._beat()

    def _send_ready(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            signals.worker_ready.send(sender=self._sender)
        finally:
            post(loop, self._take_tasks)

    def _stop_waiting(self) -> None:
        if self._held:
            logger.warning("worker_ready is not done after %d s; taking tasks anyway", READY_WAIT_S)
        self._take_tasks()

    def _take_tasks(self) -> None:
        self._is_ready = True
        while self._held:
            self._held.pop()._withhold_slots(False)

    def disconnected(self, _endpoint: str, _reason: str) -> None:
        """Notes the end of such a connection. As in Celery, no heartbeat is sent without one."""
        self._connections -= 1

    def _beat(self) -> None:
        """Runs on the loop, so that a worker whose loop is stuck fails its probe."""
        is_sending = self._heartbeat is not None and self._heartbeat.is_alive()
        if self._connections > 0 and signals.heartbeat_sent.receivers and not is_sending:
            self._heartbeat = _send(signals.heartbeat_sent, sender=self._sender)
        asyncio.get_running_loop().call_later(HEARTBEAT_S, self._beat)

    def signalled(self, number: signal.Signals) -> bool:
        """Announces a stop, and returns whether it is warm: in Celery, all but a second SIGINT."""
        is_sigint = number is signal.SIGINT
        how = "Cold" if is_sigint and self._has_had_sigint else "Warm"
        self._has_had_sigint |= is_sigint
        options = {"sig": number.name, "how": how, "exitcode": 0}
        self._announcements.append(
            _send(
                signals.worker_shutting_down, daemon=False, sender=self._sender.hostname, **options
            )
        )
        return how == "Warm"

    def _shut_down(self, pid: int, ready: threading.Thread, ready_by: float) -> None:
        if os.getpid() == pid:  # A process that a task has forked inherits the hook.
            ready.join(max(0.0, ready_by - time.monotonic()))
            for thread in self._announcements:
                thread.join()
            try:
                self._sender.app.loader.shutdown_worker()
            finally:
                signals.worker_shutdown.send(sender=self._sender)


def _send(sent: Any, *, daemon: bool = True, **arguments: Any) -> threading.Thread:
    thread = threading.Thread(target=sent.send, kwargs=arguments, name=sent.name, daemon=daemon)
    thread.start()
    return thread
