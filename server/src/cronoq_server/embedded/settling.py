"""Makes a manual clock wait until the scheduler has done all that is due."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from cronoq_server.runtime import Driver
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.stores.base import StoreError


@contextlib.asynccontextmanager
async def holding_clock(driver: Driver, *, has_database: bool) -> AsyncIterator[None]:
    """Holds a manual clock whenever this driver is busy; does nothing to another clock.

    Args:
        driver: That of the current term.
        has_database: Whether to wait for the store too. A custom one may itself wait for the clock.
    """
    if not isinstance(driver.clock, ManualClock):
        yield
        return
    seen = driver.turns

    async def is_busy() -> bool:
        nonlocal seen
        waits = has_database and driver.ready and driver.store_answers
        if waits:
            # One round trip per stop, or the clock would outrun the leadership's keepalive.
            with contextlib.suppress(StoreError):
                await driver.leadership.check()
        before, seen = seen, driver.turns
        return seen != before or (waits and driver.awaits_store)

    driver.clock.busy_checks.append(is_busy)
    try:
        yield
    finally:
        driver.clock.busy_checks.remove(is_busy)
