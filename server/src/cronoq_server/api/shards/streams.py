"""Routing of streams: keys become ids, each shard reports its own tasks, the parts are merged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext, suppress
from copy import copy
from functools import partial
from typing import Final, TypeAlias

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.access.auth import require_pools
from cronoq_server.api.access.handover import Handover
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.messages import write
from cronoq_server.api.messages.task_fields import fill_reference
from cronoq_server.api.services import Messages
from cronoq_server.api.shards.client import LOST, ShardClient
from cronoq_server.api.shards.merging import MARK, MergedWatch, as_merged, interleaved
from cronoq_server.api.shards.remote import Method, RemoteShard
from cronoq_server.api.shards.wait_route import WaitRoute
from cronoq_server.engine import (
    SECOND,
    ErrorReason,
    Instant,
    Refusal,
    TaskRef,
    likely_shard_of_lease,
)
from cronoq_server.runtime.refusals import Refused, task_unknown
from cronoq_server.runtime.watchers import first_try_at
from cronoq_server.sharding import FanOut, OnAll, OnTask, Shard

FEW_KEYS: Final = 4
"""The lookups of a call with so few do not queue behind those of large calls."""

SILENCE_TIMEOUT_S: Final = 30.0
"""Three intervals of bookmarks; another shard's watch is reopened after it."""

BUSY: Final = (ErrorReason.TOO_MANY_REQUESTS, ErrorReason.STORE_UNAVAILABLE)

Names: TypeAlias = dict[int, list[TaskRef]]
"""For each id, the names under which it was asked for and has not been reported yet."""

WaitMany: TypeAlias = Method[tasks_pb2.WaitManyRequest, Messages[tasks_pb2.TaskResults]]
Watch: TypeAlias = Method[tasks_pb2.WatchRequest, Messages[tasks_pb2.StatusEvents]]


@asynccontextmanager
async def wait_many(
    shards: ShardClient, method: WaitMany, request: tasks_pb2.WaitManyRequest
) -> AsyncIterator[AsyncIterator[tasks_pb2.TaskResults]]:
    """One result or error for each task named; a shard that is lost fails only its tasks."""
    deadline = time.monotonic() + shards.reader.timeout(request) / SECOND
    ids, keys, errors = shards.reader.references(request)
    named: list[tuple[TaskRef, int | Refusal]] = [(task_id, task_id) for task_id in ids]
    parts: dict[str, Names] = {}
    for name, found in [*named, *await _ids_of(shards, keys)]:
        if isinstance(found, Refusal):
            errors.append((name, found))
            continue
        try:
            owner = shards.owner(OnTask(found))
        except Refused as refused:
            errors.append((name, refused.refusal))
        else:
            parts.setdefault(owner.name, {}).setdefault(found, []).append(name)
    handover, route = Handover.of(caller(), request), WaitRoute(list(parts), shards.hung_shards)
    for replaced in filter(None, map(shards.wait_routes.get, handover.replaces)):
        if not call_context().forwarded:
            replaced.mark_replaced()
        for shard in replaced.shards:  # its parts must end even where this stream has no task
            parts.setdefault(shard, {})
    for name, refusal in errors:
        is_lost = refusal.reason in LOST
        if is_lost and isinstance(name, int) and (lost := shards.topology.of_id(name)):
            route.mark_lost(lost)
    streams = [_errors(errors)]
    for shard, names in parts.items():
        part = tasks_pb2.WaitManyRequest(
            ids=[task_id for task_id, asked in names.items() for _ in asked],
            timeout_s=max(0.0, deadline - time.monotonic()),  # looking up keys takes time
            without_output=request.without_output,
            columns=request.columns,
            stream_id=request.stream_id,
            replaces=request.replaces,
        )
        streams.append(route.follow(shard, _results(shards, method, shard, part, names, route)))
    notices = [route.expire_on_return(shards.until_back)] if request.stream_id else []
    if handover.key is not None:
        shards.wait_routes[handover.key] = route
    try:
        async with aclosing(interleaved(streams, notices)) as merged:
            yield merged
    finally:
        if handover.key is not None and shards.wait_routes.get(handover.key) is route:
            del shards.wait_routes[handover.key]


async def _errors(
    errors: Sequence[tuple[TaskRef, Refusal]],
) -> AsyncGenerator[tasks_pb2.TaskResults]:
    for message in write.error_messages(errors):
        yield message


async def _results(
    shards: ShardClient,
    method: WaitMany,
    shard: str,
    request: tasks_pb2.WaitManyRequest,
    names: Names,
    route: WaitRoute,
) -> AsyncGenerator[tasks_pb2.TaskResults]:
    """One shard's results, with errors named as the caller named their tasks."""
    is_own = shard == shards.own.name
    try:
        async with AsyncExitStack() as stack:
            if is_own:
                stream = method.local(request)
            else:
                stack.enter_context(shards.engine.limiter.waiter(Handover.of(caller(), request)))
                remote = shards.remotes[shard]
                stream = aclosing(remote.listen(method.name, request, request.timeout_s))
            async for message in await stack.enter_async_context(stream):
                for result in message.results:
                    names[result.id].pop()
                for group in message.succeeded:
                    for task_id in group.ids:
                        names[task_id].pop()
                for error in message.errors:
                    fill_reference(error.task, names[error.task.id].pop())
                yield message
    except Refused as refused:
        if is_own or refused.refusal.reason not in LOST:
            raise
        lost = [(name, refused.refusal) for asked in names.values() for name in asked]
        if lost:
            route.mark_lost(shards.topology.named(shard))
        for message in write.error_messages(lost):
            yield message


async def _ids_of(shards: ShardClient, keys: Sequence[str]) -> list[tuple[str, int | Refusal]]:
    """The id of each key's task, in whichever shard, or why there is none."""

    async def id_of(key: str) -> tuple[str, int | Refusal]:
        try:
            async with shards.key_lookups if len(keys) > FEW_KEYS else nullcontext():
                return key, (await shards.find_task(key)).id
        except Refused as refused:
            return key, refused.refusal

    found = []
    step = shards.keys_at_once
    for start in range(0, len(keys), step):
        found += await asyncio.gather(*map(id_of, keys[start : start + step]))
    return found


@asynccontextmanager
async def watch_batches(
    shards: ShardClient, method: Watch, request: tasks_pb2.WatchRequest
) -> AsyncIterator[AsyncIterator[tasks_pb2.StatusEvents]]:
    """Events of all shards, each shard's in order."""
    wanted = shards.reader.watch_filter(request)
    require_pools(caller(), *wanted.pools)
    route = shards.route(OnAll(wanted.pools))
    if not isinstance(route, FanOut):
        is_part = call_context().forwarded
        local = method.local(request) if is_part else _own_watch(shards, method, copy(request))
        async with AsyncExitStack() as stack:
            try:
                batches = await stack.enter_async_context(local)
            except Refused as refused:
                is_unknown = refused.refusal.reason is ErrorReason.TASK_UNKNOWN
                if is_part or not (is_unknown and wanted.pools):
                    raise
            else:
                yield batches
                return
        route = FanOut((shards.own,))  # the task may be in a shard that the pools rule out
    ids = await _watched_ids(shards, request, route)
    asked = [shard for shard in route.ask if not ids or shard in ids]
    silent = [shard for shard in route.silent if not ids or shard in ids]
    covered = (*route.ask, *route.silent, *route.barred)
    if len(covered) == 1:
        request.after_cursor = as_merged(request.after_cursor, covered[0].number)
    bytes_max = shards.engine.limits.max_message_bytes
    first_try = max(0, first_try_at(_now(shards), request.age_ms, request.first_try_unix_ns))
    merged = MergedWatch(
        request.after_cursor, bytes_max, bookmarks=request.bookmarks, now=first_try
    )
    async with AsyncExitStack() as stack:
        if shards.own not in asked:  # the own shard's part counts the stream otherwise
            stack.enter_context(shards.engine.limiter.stream())
        for shard in asked:
            part = tasks_pb2.WatchRequest(
                pools=request.pools,
                ids=ids.get(shard),
                all_transitions=request.all_transitions,
                after_cursor=merged.start(shard.number),
                bookmarks=request.bookmarks,
                age_ms=request.age_ms,
                first_try_unix_ns=request.first_try_unix_ns,
            )
            if shard is shards.own:
                stream = method.local(part)
            else:
                stream = aclosing(_remote_watch(shards.remotes[shard.name], method, part))
            merged.add(shard.number, await stack.enter_async_context(stream))
        if silent:
            merged.end_with(partial(shards.until_back, silent))
        yield await stack.enter_async_context(aclosing(merged.batches()))


async def _remote_watch(
    remote: RemoteShard, method: Watch, request: tasks_pb2.WatchRequest
) -> AsyncGenerator[tasks_pb2.StatusEvents]:
    """Another shard's watch, reopened from its cursor when it falls silent, as in RR-26.

    The bookmarks of the other shards hide that silence from the client, except at the start.
    """
    timeout_s = SILENCE_TIMEOUT_S
    while True:
        cursor = request.after_cursor  # A message frees replaced values only with itself.
        with suppress(TimeoutError):
            async with aclosing(remote.listen(method.name, request)) as batches:
                while True:
                    can_resume = request.bookmarks and cursor
                    async with asyncio.timeout(timeout_s if can_resume else None):
                        batch = await anext(batches, None)
                    if batch is None:
                        return
                    cursor = batch.cursor or cursor
                    yield batch
        timeout_s = 2 * timeout_s if request.after_cursor == cursor else SILENCE_TIMEOUT_S
        request.after_cursor = cursor


@asynccontextmanager
async def _own_watch(
    shards: ShardClient, method: Watch, request: tasks_pb2.WatchRequest
) -> AsyncIterator[AsyncIterator[tasks_pb2.StatusEvents]]:
    """A watch of this shard alone, with merged cursors, so that any server can resume it."""
    is_merged = request.after_cursor.startswith(MARK)  # older servers gave the shard's own
    merged = MergedWatch(
        request.after_cursor if is_merged else b"",
        shards.engine.limits.max_message_bytes,
        bookmarks=request.bookmarks,
        now=_now(shards),
    )
    if is_merged:
        request.after_cursor = merged.start(shards.own.number)
    async with method.local(request) as own:
        merged.add(shards.own.number, own)
        async with aclosing(merged.batches()) as batches:
            yield batches


def _now(shards: ShardClient) -> Instant:
    try:
        return shards.engine.wall()
    except Refused:  # a standby has no clock of its own, and may still watch other shards
        return time.time_ns()


async def _watched_ids(
    shards: ShardClient, request: tasks_pb2.WatchRequest, route: FanOut
) -> dict[Shard, list[int]]:
    """The tasks that a watch names, by shard.

    Raises:
        Refused: No shard has one of them, or its shard can't be asked for this caller.
    """
    by_shard: dict[Shard, list[int]] = {}
    ids = list(request.ids)
    for _, found in await _ids_of(shards, request.keys):
        if isinstance(found, Refusal):
            raise Refused(found)
        ids.append(found)
    for task_id in ids:
        owner = shards.topology.of_id(task_id)
        if owner is None or not owner.is_open_to(caller().pools):
            raise Refused(task_unknown(task_id))
        if owner in route.barred:
            shards.route(OnTask(task_id))
        by_shard.setdefault(owner, []).append(task_id)
    return by_shard


def get_journal(
    shards: ShardClient,
    method: Method[workers_pb2.GetJournalRequest, Messages[task_pb2.Journal]],
    request: workers_pb2.GetJournalRequest,
) -> Messages[task_pb2.Journal]:
    """This shard answers if it holds the lease, or else the one that the lease's id suggests.

    That is only a hint, so the caller gets this shard's refusal if the other fails too, unless
    that is merely busy. No third shard is asked: those of older releases share their lease ids.
    """
    number = likely_shard_of_lease(request.lease)
    likely = next((shard for shard in shards.topology.shards if shard.number == number), None)
    if likely is None or likely is shards.own:
        return method.local(request)

    async def messages() -> AsyncGenerator[task_pb2.Journal]:
        try:
            async with method.local(request) as parts:  # refuses before its first part, if at all
                async for part in parts:
                    yield part
        except Refused:
            try:
                with shards.engine.limiter.request():
                    if shards.owner(OnTask(likely.last_id())) is likely:
                        remote, limits = shards.remotes[likely.name], shards.engine.limits
                        forwarded = remote.listen(method.name, request, limits.request_timeout_s)
                        async with aclosing(forwarded):
                            async for part in forwarded:
                                yield part
                        return
            except Refused as refused:
                if refused.refusal.reason in BUSY:
                    raise
            raise

    return aclosing(messages())
