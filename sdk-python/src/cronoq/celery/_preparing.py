"""What a worker does before it connects: checks the pools, and saves the app's schedules."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from cronoq import Client, ScheduleSpec
from cronoq.app._schedules import sync_schedules, until_available
from cronoq.errors import PermissionDeniedError, PoolUnknownError
from cronoq.operations import ScheduleInfo

from ._broker import broker_of, missing_pools_message
from ._queues import named_queues
from ._schedules import Beat

logger = logging.getLogger("cronoq.celery")


async def prepare(app: Any, beat: Beat, served: set[str]) -> int:
    """Returns the number of saved schedules; waits for a server that does not answer."""
    broker = broker_of(app)
    access = broker.connect_options(broker.options.admin_token)
    async with Client(**access, deadline=broker.options.timeout) as client:
        try:
            return await until_available(lambda: _prepare(client, app, beat, served))
        except PermissionDeniedError:
            if names := beat.server_entries():
                logger.warning(
                    "beat_schedule is not saved: that needs the transport option admin_token; "
                    "without it, run `celery beat` for these entries: %s",
                    ", ".join(names),
                )
            return 0


async def _prepare(client: Client, app: Any, beat: Beat, served: set[str]) -> int:
    specs = list(beat.specs())
    named = named_queues(app) | served | {spec.template.pool for spec in specs}
    pools = await client.pools()
    missing = set() if pools.unavailable_shards else named - {pool.name for pool in pools}
    if missing:
        logger.warning("%s", missing_pools_message(sorted(missing)))
    if needed := sorted(missing & served):
        raise PoolUnknownError(f"cannot serve a queue without its pool: {', '.join(needed)}")
    if unserved := sorted(named - missing - served):
        logger.info("not served by this worker, see --pool: %s", ", ".join(unserved))
    if homeless := [spec.template.payload for spec in specs if spec.template.pool in missing]:
        logger.warning("these entries cannot run without their pools: %s", ", ".join(homeless))
    specs = [spec for spec in specs if spec.template.pool not in missing]
    return await _save(client, beat, specs, served)


async def _save(client: Client, beat: Beat, specs: list[ScheduleSpec], served: set[str]) -> int:
    def is_own(info: ScheduleInfo) -> bool:
        return info.kind == beat.kind

    def is_answered_here(info: ScheduleInfo) -> bool:
        """The workers of other queues may load a `beat_schedule` that this one does not."""
        return is_own(info) and (info.pool in served or not beat.uses_server)

    if not await _is_handed_over(client, beat):
        await _warn_of_removals(client, specs, is_answered_here)
        saved = await sync_schedules(client, specs, is_answered_here)
        if not await _is_handed_over(client, beat):  # See `Handover.record`.
            for notice in await asyncio.to_thread(beat.stored_notices):
                logger.warning("%s", notice)
            return saved
    if specs:
        logger.warning("%s", beat.handover.notice)
    return await sync_schedules(client, [], is_own)


async def _warn_of_removals(
    client: Client, specs: list[ScheduleSpec], is_own: Callable[[ScheduleInfo], bool]
) -> None:
    """A deleted entry looks the same as one of another app with this name."""
    own = {info.name for info in await client.schedules() if is_own(info)}
    if gone := own - {spec.name for spec in specs}:
        logger.warning(
            "removing schedules that this app does not declare for the server: %s; if they belong "
            "to another app of the same name, give each its own name, as in Celery('name')",
            ", ".join(sorted(gone)),
        )


async def _is_handed_over(client: Client, beat: Beat) -> bool:
    """Reads a listing, since a look-up by name would wait for every shard that is down."""
    return any(info.name == beat.handover.name for info in await client.schedules())
