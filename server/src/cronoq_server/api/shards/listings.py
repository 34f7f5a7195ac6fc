"""Merges the shards' pages of schedules or workers into one page."""

from __future__ import annotations

from typing import Any

from cronoq_server._proto import admin_pb2, task_pb2
from cronoq_server.api.call_context import missing_shards
from cronoq_server.api.messages.listings import Listing
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import METHODS
from cronoq_server.sharding import OnAll


async def merged_page(
    listing: Listing[Any],
    shards: ShardClient,
    method: str,
    request: admin_pb2.PageRequest | task_pb2.Empty,
) -> Any:
    """Ends where the first of the shards' pages ends, or the next page would miss entries."""
    limit, pools = None, []
    if isinstance(request, admin_pb2.PageRequest):
        limit = shards.engine.page_size(request.limit)
        pools = [request.pool] if request.pool else []
    found, _ = await shards.gather(shards.fan_out(OnAll(tuple(pools))), method, request)
    parts = [part for _, part in found]
    entries = sorted(
        (entry for part in parts for entry in getattr(part, listing.field)), key=listing.position
    )
    page: Any = METHODS[method][1](unavailable_shards=missing_shards())
    ends = [
        (end, part.next_after) for part in parts if (end := listing.read_cursor(part.next_after))
    ]
    if ends:
        end, page.next_after = min(ends)
        entries = [entry for entry in entries if listing.position(entry) <= end]
    listing.fill(page, entries, limit, shards.engine.limits.max_message_bytes)
    return page
