"""What a worker does before it connects: checks the pools, and saves the app's schedules."""

from __future__ import annotations

import asyncio
from typing import Any

from cronoq import Client, ScheduleSpec
from cronoq._safe_logger import SafeLogger
from cronoq.app._schedules import finish_sync, sync_schedules
from cronoq.errors import PermissionDeniedError, PoolUnknownError, ScheduleUnknownError
from cronoq.operations import ScheduleDetail, ScheduleInfo
from cronoq.worker._group import until_available

from ._broker import broker_of, missing_pools_message
from ._handover import RENAME
from ._queues import named_queues
from ._schedules import DEFAULT_QUEUE_TAG, TASK_TAG, Beat

logger = SafeLogger("cronoq.celery")


async def prepare(app: Any, beat: Beat, served: set[str]) -> int:
    """Returns the number of saved schedules; waits for a server that does not answer.

    Raises:
        SyncPostponedError: A shard is down, so `prepare_later` has to follow.
    """
    async with _admin_client(app) as client:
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


async def prepare_later(app: Any, beat: Beat, served: set[str]) -> None:
    """Saves the schedules once all shards answer, and then watches them."""
    await finish_sync(lambda: _admin_client(app), lambda: prepare(app, beat, served))
    await beat.watch().run()


def _admin_client(app: Any) -> Client:
    broker = broker_of(app)
    access = broker.connect_options(broker.options.admin_token)
    return Client(**access, deadline=broker.options.timeout)


async def _prepare(client: Client, app: Any, beat: Beat, served: set[str]) -> int:
    specs = list(beat.specs())
    beat.unsaved = {spec.name for spec in specs}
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
    return await _save(client, app, beat, specs, served)


async def _save(
    client: Client, app: Any, beat: Beat, specs: list[ScheduleSpec], served: set[str]
) -> int:
    def is_own(info: ScheduleInfo) -> bool:
        return info.kind == beat.kind

    def is_answered_here(info: ScheduleInfo) -> bool:
        """The workers of other queues may load a `beat_schedule` that this one does not."""
        is_left_to_beat = not beat.uses_server and info.name not in spared
        return is_own(info) and (info.pool in served or is_left_to_beat)

    spared = set() if beat.uses_server else await asyncio.to_thread(beat.schedules_of_namesakes)
    if not await _is_handed_over(client, beat):
        stored = {info.name: info for info in await client.schedules() if is_own(info)}
        for spec in [spec for spec in specs if spec.name in stored]:
            try:
                there = await client.schedule(spec.name, pool=stored[spec.name].pool)
            except ScheduleUnknownError:  # A beat or another worker has just removed it.
                continue
            if not _may_replace(app, beat, spec, there, served):
                specs = [each for each in specs if each is not spec]
        _warn_of_removals({name for name in stored if is_answered_here(stored[name])}, specs)
        saved = await sync_schedules(client, specs, is_answered_here)
        if not await _is_handed_over(client, beat):  # See `Handover.record`.
            for notice in await asyncio.to_thread(beat.stored_notices):
                logger.warning("%s", notice)
            beat.unsaved -= {spec.name for spec in specs}
            return saved
    if specs:
        logger.warning("%s", beat.handover.notice)
    return await sync_schedules(client, [], is_own)


def _may_replace(
    app: Any, beat: Beat, spec: ScheduleSpec, detail: ScheduleDetail, served: set[str]
) -> bool:
    """Tells an edited entry from that of another app with this name, and warns if it is unsure.

    Apps that share a server have separate queues. A deploy may move an entry too, but rarely while
    it changes the default queue or drops the entry's task.
    """
    own, there = spec.template.tags or {}, detail.spec.template
    stored = {tag: (there.tags or {}).get(tag, own[tag]) for tag in own}  # 0.5 saves no tags.
    has_same_times = beat.has_same_times(spec.template.payload, detail.schedule)
    if has_same_times and (there.pool, stored) == (spec.template.pool, own):
        return True
    is_related = stored[DEFAULT_QUEUE_TAG] == own[DEFAULT_QUEUE_TAG] and (
        stored[TASK_TAG] == own[TASK_TAG] or stored[TASK_TAG] in app.tasks
    )
    found = f"the schedule {spec.name}, which sends {stored[TASK_TAG]} to the queue {there.pool}"
    if is_related or there.pool in (spec.template.pool, *served):
        logger.warning("replacing %s; if another app of this name has saved it, %s", found, RENAME)
        return True
    logger.error(
        "the entry %s does not run, since another app of this name has saved %s: %s; if an earlier "
        "version of this app has, run `cronoq schedules remove %s` and restart this worker",
        spec.template.payload,
        found,
        RENAME,
        spec.name,
    )
    return False


def _warn_of_removals(stored: set[str], specs: list[ScheduleSpec]) -> None:
    """A deleted entry looks the same as one of another app with this name."""
    if gone := stored - {spec.name for spec in specs}:
        logger.warning(
            "removing schedules that this app does not declare for the server: %s; if they belong "
            "to another app of the same name, %s",
            ", ".join(sorted(gone)),
            RENAME,
        )


async def _is_handed_over(client: Client, beat: Beat) -> bool:
    """Reads a listing, since a look-up by name would wait for every shard that is down."""
    return any(info.name == beat.handover.name for info in await client.schedules())
