"""Joins the shards' stored figures. A pool is in one shard, so no entry has to be added up."""

from __future__ import annotations

from cronoq_server._proto import figures_pb2
from cronoq_server.api.call_context import missing_shards
from cronoq_server.api.messages.figures import fit_errors, fit_figures
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import Unary
from cronoq_server.sharding import OnAll


async def list_errors(
    shards: ShardClient,
    method: Unary[figures_pb2.ListErrorsRequest, figures_pb2.ListErrorsResponse],
    request: figures_pb2.ListErrorsRequest,
) -> figures_pb2.ListErrorsResponse:
    """The largest groups of all shards."""
    found, _ = await shards.gather(shards.fan_out(OnAll(tuple(request.pools))), method, request)
    found = found or [(shards.own, await method.local(request))]  # empty, but has the window
    total = figures_pb2.ListErrorsResponse(unavailable_shards=missing_shards())
    for _, part in found:
        total.MergeFrom(part)
    total.groups_omitted = sum(part.groups_omitted for _, part in found)
    fit_errors(total, request.limit, shards.engine.limits.max_message_bytes)
    return total


async def get_figures(
    shards: ShardClient,
    method: Unary[figures_pb2.GetFiguresRequest, figures_pb2.GetFiguresResponse],
    request: figures_pb2.GetFiguresRequest,
) -> figures_pb2.GetFiguresResponse:
    """The kinds and pools of all shards."""
    found, _ = await shards.gather(shards.fan_out(OnAll(tuple(request.pools))), method, request)
    found = found or [(shards.own, await method.local(request))]  # empty, but has the window
    total = figures_pb2.GetFiguresResponse(unavailable_shards=missing_shards())
    for _, part in found:
        total.MergeFrom(part)
    total.omitted = sum(part.omitted for _, part in found)
    fit_figures(total, shards.engine.limits.max_message_bytes)
    return total
