"""`PollLive` over all shards."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Any

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.services.feeds import poll_bytes_max, polled_columns
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import Unary
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import OnTask


async def poll_live(
    shards: ShardClient,
    method: Unary[tasks_pb2.PollLiveRequest, tasks_pb2.PollLiveResponse],
    request: tasks_pb2.PollLiveRequest,
) -> tasks_pb2.PollLiveResponse:
    """Asks each shard once. The positions of one that fails are declined: `ReadFeed` says why."""
    positions = list(zip(*polled_columns(request), strict=True))
    by_shard: defaultdict[str, list[int]] = defaultdict(list)
    for index, (task_id, _, _) in enumerate(positions):
        by_shard[(shards.topology.of_id(task_id) or shards.own).name].append(index)
    if by_shard.keys() <= {shards.own.name}:
        return await shards.ask(shards.own, method, request)

    async def ask(indexes: list[int]) -> tasks_pb2.PollLiveResponse | None:
        ids, attempts, afters = zip(*map(positions.__getitem__, indexes), strict=True)
        part = tasks_pb2.PollLiveRequest(task_ids=ids, attempts=attempts, afters=afters)
        try:
            return await shards.ask_part(shards.owner(OnTask(ids[0])), method, part)
        except Refused:
            return None

    found: list[tuple[int, int, bytes]] = []
    ended: dict[int, Any] = {}
    response = tasks_pb2.PollLiveResponse()
    answers = await asyncio.gather(*map(ask, by_shard.values()))
    for indexes, answer in zip(by_shard.values(), answers, strict=True):
        if answer is None:
            response.declined.extend(indexes)
        else:
            outer = indexes.__getitem__
            response.declined.extend(map(outer, answer.declined))
            found += zip(map(outer, answer.indexes), answer.counts, answer.entries, strict=True)
            ended.update(zip(map(outer, answer.ended), answer.statuses, strict=True))
    room = poll_bytes_max(shards.engine.limits)
    for index, count, entries in sorted(found):
        if (room := room - len(entries)) < 0:
            ended.pop(index, None)  # its last chunks have to come first
        else:
            response.indexes.append(index)
            response.counts.append(count)
            response.entries.append(entries)
    response.ended.extend(ended)
    response.statuses.extend(ended.values())
    return response
