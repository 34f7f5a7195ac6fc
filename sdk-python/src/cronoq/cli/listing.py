"""Lists tasks by age across shards, whose ids tell age only within each."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Callable

from cronoq.views import TaskInfo

_SHARD_SHIFT = 56


async def by_age(
    listing: Callable[[int], AsyncIterable[TaskInfo]], *, newest_first: bool
) -> AsyncIterator[TaskInfo]:
    """Merges one listing per shard; `listing` gives the tasks beyond an id, in id order."""
    heads: dict[AsyncIterator[TaskInfo], TaskInfo] = {}
    after = 0
    while head := await anext(rest := aiter(listing(after)), None):
        heads[rest] = head
        shard = head.id >> _SHARD_SHIFT
        after = shard << _SHARD_SHIFT if newest_first else ((shard + 1) << _SHARD_SHIFT) - 1
        if not after:
            break

    def rank(tasks: AsyncIterator[TaskInfo]) -> float:
        created_at = heads[tasks].created_at
        created_s = created_at.timestamp() if created_at else 0.0
        return -created_s if newest_first else created_s

    while heads:
        rest = min(heads, key=rank)
        yield heads[rest]
        head = await anext(rest, None)
        if head and head.id >> _SHARD_SHIFT == heads[rest].id >> _SHARD_SHIFT:
            heads[rest] = head
        else:
            del heads[rest]
