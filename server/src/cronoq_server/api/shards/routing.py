"""Which shards answer each call: one row per method, and the rules that the rows name.

A rule takes the shards, the method's name and the request, which it may change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api.backend import Backend, Stream
from cronoq_server.api.call_context import call_context, caller, missing_shards
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.listings import (
    SCHEDULES,
    WORKERS,
    cap_load,
    cap_values,
    thin_history,
)
from cronoq_server.api.messages.read import is_search
from cronoq_server.api.services.feeds import feed_wait_s
from cronoq_server.api.services.insight import list_failures
from cronoq_server.api.services.tasks import unbatched
from cronoq_server.api.shards import feeds, streams, submits
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.listings import merged_page
from cronoq_server.api.shards.remote import METHODS
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import OnAll, OnName, OnResource, OnTask, OnWork, Shard

Rule: TypeAlias = Callable[[ShardClient, str, Any], Awaitable[Any]]

PAGE_MARGIN: Final = 32 * 1024
"""Bytes that a joined page leaves for its cursor and the names of missing shards."""


def all_shards(shards: ShardClient) -> Backend:
    """All shards as one backend. A call without a row here fails the server's start."""
    rules: dict[str, Rule] = {
        "Submit": submits.submit,
        "SubmitBatch": submits.submit_batch,
        "SubmitMany": submits.submit_many,
        "SubmitColumns": submits.submit_columns,
        "Signal": partial(_by_task, changes=True),
        "Get": _get,
        "Describe": _by_task,
        "Cancel": partial(_by_task, changes=True),
        "Retry": partial(_by_task, changes=True),
        "Redrive": partial(_by_task, changes=True),
        "RedriveMany": _by_cursor,
        "Delete": partial(_by_task, changes=True),
        "Wait": _wait,
        "ReadFeed": _read_feed,
        "PollLive": feeds.poll_live,
        "ListTasks": _list_tasks,
        "Bulk": _bulk,
        "GetOutput": _own_shard,
        "Snapshot": partial(_fitted, cap_values),
        "ListFailures": _list_failures,
        "GetLoad": partial(_fitted, cap_load),
        "GetHistory": partial(_fitted, thin_history),
        "ListServers": _summed,
        "ListWorkers": partial(merged_page, WORKERS),
        "ListWorkersPage": partial(merged_page, WORKERS),
        "ListPools": _summed,
        "ListResources": partial(_fitted, cap_values),
        "ListRecurring": partial(merged_page, SCHEDULES),
        "ListRecurringPage": partial(merged_page, SCHEDULES),
        "PausePool": _by_pool,
        "ResumePool": _by_pool,
        "SetResource": _by_resource,
        "AddRecurring": _put_schedule,
        "PutRecurring": _put_schedule,
        "GetRecurring": _by_schedule,
        "PreviewRecurring": _by_schedule,
        "RemoveRecurring": partial(_by_schedule, changes=True),
        "PauseRecurring": partial(_by_schedule, changes=True),
        "TriggerRecurring": partial(_by_schedule, changes=True),
        "BackfillRecurring": partial(_by_schedule, changes=True),
    }
    watch_batches = partial(streams.watch_batches, shards)
    routed_streams: dict[str, Stream] = {
        "WaitMany": partial(streams.wait_many, shards),
        "GetJournal": shards.local.streams["GetJournal"],
        "Watch": unbatched(watch_batches),
        "WatchBatches": watch_batches,
    }
    return Backend(
        {method: partial(rules[method], shards, method) for method in shards.local.calls},
        {method: routed_streams[method] for method in shards.local.streams},
        partial(_check_worker, shards),
        shards.local.idle,
    )


def _check_worker(shards: ShardClient, pool: str) -> None:
    """A worker of another shard's pool is told where to go."""
    shards.local.check_worker(pool)
    shards.route(OnWork(pool))


# One shard


async def _own_shard(shards: ShardClient, method: str, request: Message) -> Any:
    return await shards.ask(shards.own, method, request)


async def _by_pool(shards: ShardClient, method: str, request: Any) -> Any:
    return await shards.ask(shards.pool_owner(request.pool), method, request)


async def _by_resource(shards: ShardClient, method: str, request: Any) -> Any:
    return await shards.ask(shards.owner(OnResource(request.name)), method, request)


async def _by_task(shards: ShardClient, method: str, request: Any, *, changes: bool = False) -> Any:
    owner = await _task_owner(shards, request.task, changes=changes)
    return await shards.ask(owner, method, request)


async def _get(shards: ShardClient, method: str, request: tasks_pb2.GetRequest) -> Any:
    target = shards.reader.reference(request.task)
    if isinstance(target, str):
        return await shards.find_task(target)
    return await shards.ask(shards.owner(OnTask(target)), method, request)


async def _wait(shards: ShardClient, _method: str, request: tasks_pb2.WaitRequest) -> Any:
    return await shards.wait(await _task_owner(shards, request.task, changes=False), request)


async def _read_feed(shards: ShardClient, method: str, request: tasks_pb2.ReadFeedRequest) -> Any:
    owner = await _task_owner(shards, request.task, changes=False)
    if owner is shards.own:
        return await shards.ask(owner, method, request)
    request.wait_s = feed_wait_s(shards.reader, request)
    with shards.engine.limiter.waiter():
        return await shards.remotes[owner.name].ask(method, request, request.wait_s)


async def _task_owner(shards: ShardClient, task: task_pb2.TaskRef, *, changes: bool) -> Shard:
    """The shard of a task; a key in `task` is replaced by the id."""
    target = shards.reader.reference(task)
    if isinstance(target, str):
        task.id = (await shards.find_task(target, changes=changes)).id
    return shards.owner(OnTask(task.id))


async def _by_schedule(
    shards: ShardClient, method: str, request: Any, *, changes: bool = False
) -> Any:
    if not request.name:
        return await _own_shard(shards, method, request)
    if not request.pool:
        lookup = admin_pb2.GetRecurringRequest(name=validators.name(request.name, "name"))
        found = await shards.locate(
            "GetRecurring", lookup, f"name {lookup.name!r}", changes=changes
        )
        if found is None:
            return await _own_shard(shards, method, request)
        owner, schedule = found
        request.pool = schedule.info.pool
        return await shards.ask(owner, method, request)
    return await _by_pool(shards, method, request)


async def _put_schedule(
    shards: ShardClient, method: str, request: admin_pb2.RecurringRequest
) -> Any:
    """Refuses to create a schedule whose name another shard has: both would run.

    A shard that can't be asked does not prevent the put; the answer names it as missing.
    """
    pool = request.template.pool or shards.reader.default_pool
    owner = shards.pool_owner(pool)
    if pool in owner.pools and caller().may_use(pool):
        lookup = admin_pb2.GetRecurringRequest(name=validators.name(request.name, "name"))
        route = shards.fan_out(OnName(changes=False))
        found, _ = await shards.gather(route, "GetRecurring", lookup)
        if found and all(shard is not owner for shard, _ in found):
            other, schedule = found[0]
            text = (
                f"schedule {request.name!r} exists in shard {other.name!r} (pool "
                f"{schedule.info.pool!r}): remove it there first, or choose another name"
            )
            details = (("shards", other.name), ("pool", schedule.info.pool))
            raise Refused(Refusal(ErrorReason.KEY_AMBIGUOUS, text, details))
    return await shards.ask(owner, method, request)


# All shards


async def _summed(shards: ShardClient, method: str, request: Message) -> Any:
    """The responses of all shards as one: lists are joined, counts are added."""
    found, _ = await shards.gather(shards.fan_out(OnAll()), method, request)
    total: Any = METHODS[method][1]()
    for _, part in found:
        _add(total, part)
    total.unavailable_shards.extend(missing_shards())
    return total


async def _fitted(
    fit: Callable[[Any, int], None], shards: ShardClient, method: str, request: Message
) -> Any:
    """The sum of all shards' responses, cut by `fit` to the size of one message."""
    total = await _summed(shards, method, request)
    fit(total, shards.engine.limits.max_message_bytes)
    return total


def _add(total: Message, part: Message) -> None:
    for field, value in part.ListFields():
        so_far = getattr(total, field.name)
        if isinstance(value, int | float):
            setattr(total, field.name, so_far + value)
        elif isinstance(value, Message):
            so_far.SetInParent()
            _add(so_far, value)
        else:
            so_far.extend(value)


async def _list_tasks(
    shards: ShardClient, method: str, request: tasks_pb2.ListTasksRequest
) -> tasks_pb2.ListTasksResponse:
    """One page in the order of ids, from the cursor's shard on until it is full."""
    route = shards.fan_out(OnAll(shards.reader.filter(request).pools))
    after, size = request.after, shards.engine.page_size(request.limit)
    bytes_max = shards.engine.limits.max_message_bytes - PAGE_MARGIN
    page = tasks_pb2.ListTasksResponse(searched=is_search(request))
    passed = 0  # the cursor behind the shards that are in the page
    for shard in _from_cursor(route.ask, after, request.newest_first):
        if len(page.tasks) >= size:
            page.next_after = passed
            break
        request.after = after if _holds(shard, after) else 0
        request.limit = size - len(page.tasks)
        part = await shards.ask_part(shard, method, request)
        if part is None:
            continue
        if page.searched and not part.searched:  # an older server, which ignored the search
            call_context().add_missing([shard.name])
            continue
        if page.tasks and page.ByteSize() + part.ByteSize() > bytes_max:
            page.next_after = passed
            break
        page.MergeFrom(part)
        if page.next_after:
            break
        passed = shard.number << 56 if request.newest_first else shard.last_id()
    page.unavailable_shards.extend(missing_shards())
    return page


async def _list_failures(shards: ShardClient, _method: str, request: Any) -> Any:
    return await list_failures(partial(_list_tasks, shards, "ListTasks"), request)


async def _bulk(
    shards: ShardClient, method: str, request: tasks_pb2.BulkRequest
) -> tasks_pb2.BulkResponse:
    if request.action and is_search(request.filter):
        # An older server must refuse this, not ignore the search and change every task.
        request.search_action = request.action
        request.ClearField("action")
    return await _by_cursor(shards, method, request)


async def _by_cursor(
    shards: ShardClient,
    method: str,
    request: tasks_pb2.BulkRequest | tasks_pb2.RedriveManyRequest,
) -> tasks_pb2.BulkResponse:
    """A call works on one shard; its cursor leads to the next."""
    route = shards.fan_out(OnAll(shards.reader.filter(request.filter).pools))
    left = _from_cursor(route.ask, request.after, newest_first=False)
    response = tasks_pb2.BulkResponse()
    if left:
        if not _holds(left[0], request.after):
            request.after = 0
        try:
            response = await shards.ask(left[0], method, request)
        except Refused as refused:
            is_search_action = isinstance(request, tasks_pb2.BulkRequest) and request.search_action
            if is_search_action and "action: has no value 0" in refused.refusal.message:
                message = (
                    f"shard {left[0].name} runs an older server, which cannot filter by text, "
                    "time, signature or resource; none of its tasks were changed"
                )
                raise Refused(Refusal(ErrorReason.UNSUPPORTED, message)) from refused
            raise
        if not response.next_after and len(left) > 1:
            response.next_after = left[0].last_id()
    response.unavailable_shards.extend(missing_shards())
    return response


def _holds(shard: Shard, cursor: int) -> bool:
    """Whether a cursor is one of the shard's ids."""
    return cursor >> 56 == shard.number


def _from_cursor(shards: Sequence[Shard], after: int, newest_first: bool) -> list[Shard]:
    """The shards that a cursor has not passed, in the page's order."""
    order = sorted(shards, key=lambda shard: shard.number, reverse=newest_first)
    if not after:
        return order
    if newest_first:
        return [shard for shard in order if shard.number << 56 < after]
    return [shard for shard in order if shard.last_id() > after]
