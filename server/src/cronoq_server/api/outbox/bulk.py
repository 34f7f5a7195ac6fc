"""Warns the caller of a bulk cancel or reschedule about waiting rows, which it does not reach."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.outbox.errors import OutboxError
from cronoq_server.outbox.registry import Outbox

CHECK_TIMEOUT_S: Final = 1.0


async def waiting_row_warnings(
    outboxes: Iterable[Outbox], wanted: tasks_pb2.TaskFilter, default_pool: str
) -> list[str]:
    """One warning for each outbox that may hold rows of the filter's pools, tenants and keys."""
    who = caller()
    pools = list(wanted.pools or who.pools or ())
    if default_pool in pools:
        pools.append("")
    tenants = [""] if wanted.without_tenant else list(wanted.tenants)
    if who.tenant is not None:
        tenants = [who.tenant]
    # A slow outbox must leave time for the change itself.
    within_s = call_context().answer_within_s()
    timeout_s = CHECK_TIMEOUT_S if within_s is None else min(CHECK_TIMEOUT_S, within_s / 4)

    async def check(outbox: Outbox) -> str | None:
        name, owner = outbox.config.name, outbox.config.tenant
        if owner and tenants and owner not in tenants:
            return None
        problem = f"outbox {name!r} could not be checked for waiting rows"
        if not outbox.relay.error:
            with suppress(OutboxError, TimeoutError):
                async with asyncio.timeout(timeout_s):
                    named = () if owner else tenants
                    if not await outbox.database.has_waiting(pools, named, wanted.keys):
                        return None
                problem = f"rows that may match still wait in outbox {name!r}"
        return (
            f"{problem}; they are left unchanged and will become tasks, "
            "so repeat this then, or cancel each by its key, as in `cronoq cancel key:KEY`"
        )

    return [warning for warning in await asyncio.gather(*map(check, outboxes)) if warning]
