"""The `Testing` service, which controls the clock of a test server.

Time moves from timer to timer, and at each the server does all that is due before it moves on.
Workers are other processes, so it also waits, for a bounded real time, for the attempts that
started on the way: their leases would otherwise expire before a worker had read them.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from time import monotonic

import grpc

from cronoq_server._proto import task_pb2, testing_pb2
from cronoq_server.api import calls
from cronoq_server.api.access.auth import Authenticator
from cronoq_server.api.backend import Rpc
from cronoq_server.api.grpc.servicer import Body, Context, service_handler
from cronoq_server.api.messages import validators
from cronoq_server.engine import SECOND, YEAR, SnapshotQuery
from cronoq_server.runtime.driver import Driver
from cronoq_server.runtime.manual_clock import ManualClock, settle
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

ROUNDS = 2
"""Engine round trips after which all due work, and its consequences, is done."""

PAUSE_S = 2.0
"""Real time for which an advance waits for one attempt; tests may hold handlers on purpose."""

PAUSES_S = 20.0
"""Real time for which all stops of one advance wait together."""

SETTLE_S = 10.0
SETTLE_MAX_S = 3600
POLL_S = 0.002


class ClockService:
    """The service `cronoq.v1.Testing`."""

    def __init__(self, clock: ManualClock, leader: Callable[[], Driver]) -> None:
        """Moves a clock.

        Args:
            clock: The one that the server goes by.
            leader: The current driver; raises `Refused` when this process does not lead.
        """
        self._clock = clock
        self._leader = leader
        self._moving = asyncio.Lock()

    def handler(self, authenticator: Authenticator) -> grpc.GenericRpcHandler:
        """The service's handler."""
        bodies: dict[Rpc, Body] = {
            calls.ADVANCE: self.advance,
            calls.SETTLE: self.settle,
            calls.SETTLE_ATTEMPTS: self.settle_attempts,
        }
        return service_handler(testing_pb2.DESCRIPTOR, "Testing", bodies, authenticator)

    async def advance(
        self, request: testing_pb2.AdvanceRequest, _context: Context
    ) -> task_pb2.Empty:
        """Moves the clock forward."""
        seconds = request.seconds
        if math.isnan(seconds) or not 0 < seconds <= YEAR / SECOND:
            text = f"must be above 0 and at most a year ({YEAR // SECOND} s), not {seconds:g}"
            raise validators.invalid("seconds", text)
        async with self._moving:
            driver = self._leader()
            ignored, left_s = set(driver.leases()), PAUSES_S

            async def pause() -> None:
                nonlocal left_s
                began = monotonic()
                running = await _await_attempts(driver, ignored, left_s, PAUSE_S)
                if running is not None:
                    ignored.update(running)
                    left_s -= monotonic() - began

            await self._clock.advance(round(seconds * SECOND), pause=pause, omits_sweeps=True)
            if left_s <= 0:
                log.warning(
                    "the test clock stopped waiting for attempts after %g s, so handlers may have "
                    "lost their leases; advance it in several calls",
                    PAUSES_S,
                    extra={"action": "test_clock_outran"},
                )
            await self._rest()
        return task_pb2.Empty()

    async def settle(self, _request: task_pb2.Empty, _context: Context) -> task_pb2.Empty:
        """Returns when everything that is due has been done."""
        async with self._moving:
            await self._rest()
        return task_pb2.Empty()

    async def settle_attempts(
        self, request: testing_pb2.SettleAttemptsRequest, _context: Context
    ) -> testing_pb2.SettleAttemptsResponse:
        """`settle`, which also waits until no attempt runs."""
        if not 0 <= request.timeout_s <= SETTLE_MAX_S:
            text = f"must be from 0 to {SETTLE_MAX_S}, not {request.timeout_s:g}"
            raise validators.invalid("timeout_s", text)
        async with self._moving:
            await self._rest()
            running = await _await_attempts(self._leader(), set(), request.timeout_s or SETTLE_S)
            await self._rest()
        return testing_pb2.SettleAttemptsResponse(running=len(running or ()))

    async def _rest(self) -> None:
        for _ in range(ROUNDS):
            await settle()
            # Its answer leaves when all steps before it are durable and their effects are out.
            await self._leader().inbox.ask(SnapshotQuery)


async def _await_attempts(
    driver: Driver, ignored: set[int], timeout_s: float, each_s: float = math.inf
) -> set[int] | None:
    """Waits until only ignored leases are held; returns the others, or None if there were none.

    Gives up after `timeout_s`, or when no attempt has started for `each_s`.
    """
    until = end = monotonic() + timeout_s
    seen, running = set[int](), None
    await settle()
    while held := set(driver.leases()) - ignored:
        if not held <= seen:
            seen, until = held, min(end, monotonic() + each_s)
        if monotonic() >= until:
            return held
        running = set[int]()
        await asyncio.sleep(POLL_S)
        await settle()  # an attempt's end may start the next one after a read of the store
    return running
