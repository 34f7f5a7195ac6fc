"""Finds the tasks that must not be deleted, because their rows could create them again.

A row that is read twice finds its task only by key. The outboxes themselves are asked, since a new
leader does not know which rows its predecessor has left.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from cronoq_server.engine import SCHEDULE_TAG, TaskSpec, row_prefix
from cronoq_server.outbox.database import GENERATED_KEY
from cronoq_server.outbox.errors import OutboxError
from cronoq_server.outbox.registry import Outbox, Outboxes

CHECK_WITHIN_S: Final = 5.0
_POLL_S: Final = 0.05
_OCCURRENCE_SUFFIX: Final = re.compile(r"@[\d-]+T[\d:.]+Z$")


async def kept_by_rows(outboxes: Outboxes, specs: Mapping[int, TaskSpec]) -> frozenset[int]:
    """The ids of those tasks whose rows may still be in an outbox."""
    relayed = {task_id: spec for task_id, spec in specs.items() if _is_from_row(spec)}
    if not relayed or (outboxes.are_configured and not outboxes.running):
        return frozenset(relayed)
    found = await asyncio.gather(*(_kept_by(one, relayed) for one in outboxes.running.values()))
    return frozenset[int]().union(*found)


def _is_from_row(spec: TaskSpec) -> bool:
    """Subtasks and occurrences have prefixes too. Servers up to 0.5.1 stored none."""
    if GENERATED_KEY.fullmatch(spec.key):
        return True
    is_occurrence = SCHEDULE_TAG in dict(spec.tags) and _OCCURRENCE_SUFFIX.search(spec.key)
    return bool(spec.step_key_prefix) and not (spec.starter or is_occurrence)


async def _kept_by(outbox: Outbox, specs: Mapping[int, TaskSpec]) -> set[int]:
    """Gives a healthy relay time to delete the rows. Without an answer, its memory decides."""
    pools, tenant = outbox.config.pools, outbox.config.tenant
    asked = {
        task_id
        for task_id, spec in specs.items()
        if (pools is None or spec.pool in pools) and tenant in (None, spec.tenant)
    }
    kept = {task_id for task_id in asked if outbox.relay.may_remain(specs[task_id].key)}
    if not asked or (outbox.relay.error and not kept):
        return kept
    with suppress(OutboxError, TimeoutError):
        async with asyncio.timeout(CHECK_WITHIN_S):
            while True:
                # A standby has already confirmed the deletion of the rows that the relay forgot.
                keys = {specs[one].key for one in asked}
                rows = await outbox.write_times(keys, awaits_standby=bool(kept))
                left = {(key, prefix) for key, at in rows for prefix in ("", row_prefix(key, at))}
                # The current batch may hold a row that a former leader has deleted since.
                async with outbox.relay.batch_lock:
                    kept = {i for i in asked if (specs[i].key, specs[i].step_key_prefix) in left}
                if not kept:
                    break
                asked = kept
                outbox.relay.wake()
                await asyncio.sleep(_POLL_S)
                if outbox.relay.error:
                    break
    return kept
