"""Deletes one page of a bulk call, in as many commits as its bytes need."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from cronoq_server.api.engine_client import EngineClient
from cronoq_server.engine import Bulk, BulkResult, ErrorReason
from cronoq_server.outbox.deletion import kept_by_rows
from cronoq_server.outbox.registry import Outboxes
from cronoq_server.runtime.refusals import STORE_LATE, Refused
from cronoq_server.stores.base import MeasuringStore, StoreError
from cronoq_server.stores.deletion_budget import count_within_budget


async def delete_page(
    engine: EngineClient, outboxes: Outboxes, event: Bulk, record: Callable[..., None]
) -> BulkResult:
    """Deletes the tasks that a dry run finds, except those whose outbox rows may remain.

    If a later part is refused, the page ends before it: a refusal would tell the caller that
    nothing was executed. If its outcome is unknown, `record` audits the earlier parts.
    """
    page = await _ask(engine, replace(event, dry_run=True))
    specs = dict(page.specs)
    if outboxes.are_configured:
        event = replace(event, kept=await kept_by_rows(outboxes, specs))
    elif event.dry_run:
        return page
    ids = tuple(sorted(specs))
    sizes = await _sizes(engine, ids) if ids and not event.dry_run else {}
    total = BulkResult(0, 0, page.next_after)
    cursor = event.after
    while ids:
        count = count_within_budget(ids, sizes)
        try:
            total = _sum(total, await _ask(engine, replace(event, selected=ids[:count])))
        except Refused as error:
            if total.changed:
                if error.refusal.reason is not ErrorReason.STORE_UNAVAILABLE:
                    return replace(total, next_after=cursor)
                record(changed=total.changed)
            raise
        cursor, ids = ids[count - 1], ids[count:]
    return total


async def _ask(engine: EngineClient, event: Bulk) -> BulkResult:
    return await engine.ask(BulkResult, lambda call: replace(event, call=call))


async def _sizes(engine: EngineClient, ids: tuple[int, ...]) -> dict[int, int]:
    store = engine.leader().store
    try:
        async with asyncio.timeout(engine.limits.request_timeout_s):
            return await store.measure_stored(ids) if isinstance(store, MeasuringStore) else {}
    except StoreError:
        return {}  # The deletion waits for the store, and then takes one commit.
    except TimeoutError as error:
        raise Refused(STORE_LATE) from error


def _sum(total: BulkResult, part: BulkResult) -> BulkResult:
    return replace(
        total,
        matched=total.matched + part.matched,
        changed=total.changed + part.changed,
        refused=total.refused + part.refused,
        warnings=tuple(dict.fromkeys(total.warnings + part.warnings)),
        last_end=max(total.last_end, part.last_end),
    )
