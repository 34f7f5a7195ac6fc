"""The routing rules that `api/calls.py` names: which shards answer a call.

A rule takes the shards, the call and its request, which it may change.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol, TypeAlias, cast

from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2, kinds_pb2, needs, task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.call_context import call_context, caller, missing_shards
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.listings import Listing
from cronoq_server.api.messages.read import is_search, read_selection
from cronoq_server.api.services.feeds import feed_wait_s
from cronoq_server.api.services.operators import ScheduleRequest
from cronoq_server.api.shards.client import LOST, ShardClient
from cronoq_server.api.shards.remote import (
    METHODS,
    Method,
    Request,
    Response,
    Result,
    Unary,
    too_old,
)
from cronoq_server.engine import SECOND, ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import OnAll, OnName, OnResource, OnTask, Shard

PAGE_MARGIN: Final = 32 * 1024
"""Bytes that a joined page leaves for its cursor and the names of missing shards."""

NAMES_SEARCHED_SINCE: Final = 8
"""The first protocol version whose search for text includes tenants and sequences."""

REDRIVE_WARNINGS: Final = needs.Need(8, "warnings")
"""What a shard needs to warn of a redrive's consequences."""

SAVING_CALLS: Final = (("SaveRecurring", math.inf), ("PutRecurring", 6), ("AddRecurring", 5))
"""The calls that put a schedule, newest first, and the highest version that may travel in each."""


class _NamesTask(Protocol):
    @property
    def task(self) -> task_pb2.TaskRef: ...


class _NamesPool(Protocol):
    pool: str


Rule: TypeAlias = Callable[[ShardClient, Unary[Request, Response], Request], Awaitable[Response]]


# One shard


def local(_shards: ShardClient, method: Method[Request, Result], request: Request) -> Result:
    """The server that receives the call answers it."""
    return method.local(request)


async def by_pool[OfPool: _NamesPool, Response](
    shards: ShardClient, method: Unary[OfPool, Response], request: OfPool
) -> Response:
    """The pool's shard answers."""
    return await shards.ask(shards.pool_owner(request.pool), method, request)


async def by_pool_or_default[OfPool: _NamesPool, Response](
    shards: ShardClient, method: Unary[OfPool, Response], request: OfPool
) -> Response:
    """Like `by_pool`, for a request that may leave the pool out."""
    request.pool = request.pool or shards.reader.default_pool
    return await by_pool(shards, method, request)


async def by_resource(
    shards: ShardClient,
    method: Unary[admin_pb2.SetResourceRequest, Response],
    request: admin_pb2.SetResourceRequest,
) -> Response:
    """The resource's shard answers."""
    return await shards.ask(shards.owner(OnResource(request.name)), method, request)


async def read_task[OfTask: _NamesTask, Response](
    shards: ShardClient, method: Unary[OfTask, Response], request: OfTask
) -> Response:
    """The task's shard answers."""
    return await shards.ask(await _task_owner(shards, request.task), method, request)


async def change_task[OfTask: _NamesTask, Response](
    shards: ShardClient, method: Unary[OfTask, Response], request: OfTask
) -> Response:
    """Like `read_task`, but a key is refused while a shard that might also have it is missing."""
    return await shards.ask(await _task_owner(shards, request.task, changes=True), method, request)


async def redrive(
    shards: ShardClient,
    method: Unary[tasks_pb2.RedriveRequest, tasks_pb2.RedriveResponse],
    request: tasks_pb2.RedriveRequest,
) -> tasks_pb2.RedriveResponse:
    """Like `change_task`, but a plain redrive says if its shard is too old to send warnings."""
    if request.from_entry or request.from_start:
        # Only without warnings do clients look for forgotten compensations themselves.
        return await change_task(shards, method, request)
    owner = await _task_owner(shards, request.task, changes=True)
    try:
        return await shards.ask(owner, replace(method, least=REDRIVE_WARNINGS), request)
    except Refused as refused:
        if refused.refusal != too_old(owner.name, REDRIVE_WARNINGS):
            raise
    response = await shards.ask(owner, method, request)
    if response.redriven:
        response.warnings.append(
            f"shard {owner.name!r} runs an older server, which gives no warnings, "
            "such as of skipped children or a deleted parent"
        )
    return response


async def get_task[OfTask: _NamesTask](
    shards: ShardClient, method: Unary[OfTask, task_pb2.TaskInfo], request: OfTask
) -> task_pb2.TaskInfo:
    """Like `read_task`; the search for a key already yields the response."""
    target = shards.reader.reference(request.task)
    if isinstance(target, str):
        return await shards.find_task(target)
    return await shards.ask(shards.owner(OnTask(target)), method, request)


async def parent_output(
    shards: ShardClient,
    method: Unary[workers_pb2.GetOutputRequest, Response],
    request: workers_pb2.GetOutputRequest,
) -> Response:
    """The parent's shard answers, which also has the lease; 0 names no stored task."""
    owner = shards.owner(OnTask(request.task_id)) if request.task_id else shards.own
    return await shards.ask(owner, method, request)


async def wait(
    shards: ShardClient,
    method: Unary[tasks_pb2.WaitRequest, Response],
    request: tasks_pb2.WaitRequest,
) -> Response:
    """Like `read_task`, for as long as the request's timeout."""
    if (owner := await _task_owner(shards, request.task)) is shards.own:
        return await method.local(request)
    request.timeout_s = shards.reader.timeout(request) / SECOND
    with shards.engine.limiter.waiter():
        return await shards.remotes[owner.name].ask(method, request, request.timeout_s)


async def read_feed(
    shards: ShardClient,
    method: Unary[tasks_pb2.ReadFeedRequest, Response],
    request: tasks_pb2.ReadFeedRequest,
) -> Response:
    """Like `read_task`, for as long as the request may wait for entries."""
    if (owner := await _task_owner(shards, request.task)) is shards.own:
        return await method.local(request)
    request.wait_s = feed_wait_s(shards.reader, request)
    with shards.engine.limiter.waiter():
        return await shards.remotes[owner.name].ask(method, request, request.wait_s)


async def _task_owner(
    shards: ShardClient, task: task_pb2.TaskRef, *, changes: bool = False
) -> Shard:
    """The shard of a task; a key in `task` is replaced by the id."""
    target = shards.reader.reference(task)
    if isinstance(target, str):
        task.id = (await shards.find_task(target, changes=changes)).id
    return shards.owner(OnTask(task.id))


async def read_schedule[OfSchedule: ScheduleRequest, Response](
    shards: ShardClient,
    method: Unary[OfSchedule, Response],
    request: OfSchedule,
    *,
    changes: bool = False,
) -> Response:
    """The shard of the request's pool answers, or else the one that has the name."""
    if not request.name:
        return await method.local(request)
    if request.pool:
        return await by_pool(shards, method, request)
    lookup = admin_pb2.GetRecurringRequest(name=validators.name(request.name, "name"))
    found = await shards.locate(
        shards.get_schedule, lookup, f"name {lookup.name!r}", changes=changes
    )
    if found is None:
        return await method.local(request)
    owner, schedule = found
    request.pool = schedule.info.pool
    return await shards.ask(owner, method, request)


async def preview_schedule(
    shards: ShardClient,
    method: Unary[admin_pb2.PreviewRecurringRequest, Response],
    request: admin_pb2.PreviewRecurringRequest,
) -> Response:
    """A spec goes to the shard that would store it, which knows the schedule that it replaces.

    If that shard can't be asked, it is named as missing, and the spec counts as a new schedule.
    """
    template = request.spec.template
    pool = template.pool or shards.reader.default_pool
    if not template.ByteSize():
        return await read_schedule(shards, method, request)
    owner = shards.topology.of_pool(pool) or shards.own
    try:
        return await shards.ask(shards.pool_owner(pool), method, request)
    except Refused as refused:
        reasons = (*LOST, ErrorReason.WRONG_SHARD, ErrorReason.UNSUPPORTED)
        if owner is shards.own or refused.refusal.reason not in reasons:
            raise
    call_context().add_missing([owner.name])
    return await method.local(request)


async def change_schedule[OfSchedule: ScheduleRequest, Response](
    shards: ShardClient, method: Unary[OfSchedule, Response], request: OfSchedule
) -> Response:
    """Like `read_schedule`, but a bare name is refused while a shard is missing."""
    return await read_schedule(shards, method, request, changes=True)


_UNCHECKED = "shard {!r} could not be asked: if it has a schedule of this name, both will run"


async def put_schedule(
    shards: ShardClient,
    method: Unary[admin_pb2.RecurringRequest, Response],
    request: admin_pb2.RecurringRequest,
) -> Response:
    """Refuses to create a schedule whose name another shard has: both would run.

    A shard that can't be asked does not prevent the put; the answer names it as missing.
    """
    pool = request.template.pool or shards.reader.default_pool
    owner, unchecked = shards.pool_owner(pool), list[Shard]()
    if pool in owner.pools and caller().may_use(pool):
        lookup = admin_pb2.GetRecurringRequest(name=validators.name(request.name, "name"))
        route = shards.fan_out(OnName(changes=False))
        found, missing = await shards.gather(route, shards.get_schedule, lookup)
        unchecked = [] if found else missing
        if found and all(shard is not owner for shard, _ in found):
            other, schedule = found[0]
            text = (
                f"schedule {request.name!r} exists in shard {other.name!r} (pool "
                f"{schedule.info.pool!r}): remove it there first, or choose another name"
            )
            details = (("shards", other.name), ("pool", schedule.info.pool))
            raise Refused(Refusal(ErrorReason.KEY_AMBIGUOUS, text, details))
    saved = await _put_at(shards, owner, method, request)
    if (warnings := getattr(saved, "warnings", None)) is not None:  # the oldest call has none
        notes = [_UNCHECKED.format(shard.name) for shard in unchecked]
        warnings.extend([note for note in notes if note not in warnings])  # the owner checks too
    return saved


async def _put_at(
    shards: ShardClient,
    owner: Shard,
    method: Unary[admin_pb2.RecurringRequest, Response],
    request: admin_pb2.RecurringRequest,
) -> Response:
    if owner is shards.own:
        return await method.local(request)
    if request.kind_defaults:
        try:
            return await _save_at(shards, owner, method, request)
        except Refused as refused:  # an older shard has no defaults, so it needs no flag
            if refused.refusal.reason is not ErrorReason.UNSUPPORTED:
                raise
    request.ClearField("kind_defaults")
    return await _save_at(shards, owner, method, request)


async def _save_at(
    shards: ShardClient,
    owner: Shard,
    method: Unary[admin_pb2.RecurringRequest, Response],
    request: admin_pb2.RecurringRequest,
) -> Response:
    need = needs.of_recurring_request(request)
    for name, knows in SAVING_CALLS:
        if need.version <= knows:
            try:
                saved = await shards.ask(owner, replace(method, name=name), request)
            except Refused as refused:
                if refused.refusal.reason is not ErrorReason.UNSUPPORTED:
                    raise
            else:
                response = METHODS[method.name][1]
                return cast("Response", saved if isinstance(saved, response) else response())
    raise Refused(too_old(owner.name, need))


# All shards


async def summed(
    shards: ShardClient, method: Unary[Request, Response], request: Request
) -> Response:
    """The responses of all shards as one: lists are joined, counts are added."""
    found, _ = await shards.gather(shards.fan_out(OnAll()), method, request)
    total = _empty_response(method.name)
    for _, part in found:
        _add(total, cast("Message", part))
    return cast("Response", total)


async def scrub(
    shards: ShardClient,
    method: Unary[admin_pb2.ScrubRequest, admin_pb2.ScrubResponse],
    request: admin_pb2.ScrubRequest,
) -> admin_pb2.ScrubResponse:
    """One shard after the other, since they may share a disk, for as long as the caller waits."""
    left: list[str] = []
    also: list[str] = []
    for shard in shards.fan_out(OnAll()).ask:
        try:
            if shard is shards.own:
                part = await method.local(request)
            else:
                part = await _scrub_remote(shards, shard, method, request)
        except Refused as refused:
            part = admin_pb2.ScrubResponse(left=[refused.refusal.message])
        prefix = f"shard {shard.name}: "  # a remote shard's answer may have it already
        left += (prefix + line.removeprefix(prefix) for line in part.left)
        also += (prefix + line.removeprefix(prefix) for line in part.also_removed)
    return admin_pb2.ScrubResponse(
        left=left, also_removed=also, unavailable_shards=missing_shards()
    )


async def _scrub_remote(
    shards: ShardClient,
    shard: Shard,
    method: Unary[admin_pb2.ScrubRequest, admin_pb2.ScrubResponse],
    request: admin_pb2.ScrubRequest,
) -> admin_pb2.ScrubResponse:
    """A shard that is too old to be told a customer still removes its logs and stale bytes."""
    remote = shards.remotes[shard.name]
    try:
        return await remote.ask(method, request, None)
    except Refused as refused:
        has_customer = request.erased_tenants or request.erased_tags
        # An older shard always keeps its history.
        has_fallback = has_customer or request.keep_history
        if refused.refusal.reason is not ErrorReason.UNSUPPORTED or not has_fallback:
            raise
        plain = admin_pb2.ScrubRequest(skip_rewrite=request.skip_rewrite)
        part = await remote.ask(method, plain, None)
        plain.keep_history = True
        if request != plain:
            part.left.append(refused.refusal.message)
        return part


def fitted(fit: Callable[[Response, int], None]) -> Rule[Request, Response]:
    """Like `summed`; `fit` cuts the sum to the size of one message."""

    async def rule(
        shards: ShardClient, method: Unary[Request, Response], request: Request
    ) -> Response:
        total = await summed(shards, method, request)
        fit(total, shards.engine.limits.max_message_bytes)
        return total

    return rule


def paged(listing: Listing[Any]) -> Rule[Request, Response]:
    """Merges the shards' pages, up to the first of their ends: the next would miss entries."""

    async def rule(shards: ShardClient, method: Unary[Request, Any], request: Request) -> Any:
        limit, pools = None, []
        if isinstance(request, admin_pb2.PageRequest | kinds_pb2.ListKindsRequest):
            limit = shards.engine.page_size(request.limit)
            pools = [request.pool] if request.pool else []
        found, _ = await shards.gather(shards.fan_out(OnAll(tuple(pools))), method, request)
        parts = [part for _, part in found]
        entries = sorted(
            (entry for part in parts for entry in getattr(part, listing.field)),
            key=listing.position,
        )
        page = _empty_response(method.name)
        ends = [
            (end, part.next_after)
            for part in parts
            if (end := listing.read_cursor(part.next_after))
        ]
        if ends:
            end, page.next_after = min(ends)
            entries = [entry for entry in entries if listing.position(entry) <= end]
        listing.fill(page, entries, limit, shards.engine.limits.max_message_bytes)
        return page

    return rule


def _empty_response(method: str) -> Any:
    response: Any = METHODS[method][1]
    return response(unavailable_shards=missing_shards())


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


async def list_tasks(
    shards: ShardClient,
    method: Unary[tasks_pb2.ListTasksRequest, tasks_pb2.ListTasksResponse],
    request: tasks_pb2.ListTasksRequest,
) -> tasks_pb2.ListTasksResponse:
    """One page in the order of ids, from the cursor's shard on until it is full."""
    asked = _selected(shards, request)
    after, size = request.after, shards.engine.page_size(request.limit)
    bytes_max = shards.engine.limits.max_message_bytes - PAGE_MARGIN
    page = tasks_pb2.ListTasksResponse(
        searched=is_search(request), by_sequence=bool(request.sequence)
    )
    passed = 0  # the cursor behind the shards that are in the page
    for shard in _from_cursor(asked, after, request.newest_first):
        if len(page.tasks) >= size:
            page.next_after = passed
            break
        request.after = after if _holds(shard, after) else 0
        request.limit = size - len(page.tasks)
        part = await shards.ask_part(shard, _for_text(method, request.text, "text"), request)
        if part is None and request.text:  # it is named as missing, but may have some matches
            part = await shards.ask_part(shard, method, request)
        if part is None:
            continue
        if (page.searched and not part.searched) or (page.by_sequence and not part.by_sequence):
            # An older server, which ignored the condition.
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


async def bulk(
    shards: ShardClient,
    method: Unary[tasks_pb2.BulkRequest, tasks_pb2.BulkResponse],
    request: tasks_pb2.BulkRequest,
) -> tasks_pb2.BulkResponse:
    """`by_cursor`, with a search in a form that an older server cannot misread.

    A selection goes to the shard of its tasks.
    """
    if request.HasField("selection"):
        owners = [shards.owner(OnTask(task_id)) for task_id in read_selection(request)]
        if len({owner.name for owner in owners}) > 1:
            raise validators.invalid("ids", "must be of one shard; make a call for each")
        return await shards.ask(owners[0] if owners else shards.own, method, request)
    if request.action and is_search(request.filter):
        # An older server must refuse this, not ignore the search and change every task.
        request.search_action = request.action
        request.ClearField("action")
    return await by_cursor(shards, method, request)


async def by_cursor[
    OfFilter: tasks_pb2.BulkRequest | tasks_pb2.RedriveManyRequest | tasks_pb2.RescheduleManyRequest
](
    shards: ShardClient, method: Unary[OfFilter, tasks_pb2.BulkResponse], request: OfFilter
) -> tasks_pb2.BulkResponse:
    """A call works on one shard; its cursor leads to the next."""
    left = _from_cursor(_selected(shards, request.filter), request.after, newest_first=False)
    response = tasks_pb2.BulkResponse()
    if left:
        if not _holds(left[0], request.after):
            request.after = 0
        if last_ids := request.filter.last_ids:
            last_ids[:] = [max((one for one in last_ids if _holds(left[0], one)), default=0)]
        try:
            guarded = _for_text(method, request.filter.text, "filter.text")
            response = await shards.ask(left[0], guarded, request)
        except Refused as refused:
            is_search_action = isinstance(request, tasks_pb2.BulkRequest) and request.search_action
            # A server before protocol 5 sees no action.
            if is_search_action and ("field", "action") in refused.refusal.details:
                message = (
                    f"shard {left[0].name} runs an older server, which cannot filter by text, "
                    "time, signature or resource; none of its tasks were changed"
                )
                raise Refused(Refusal(ErrorReason.UNSUPPORTED, message)) from refused
            reason, details = refused.refusal.reason, refused.refusal.details
            if reason is ErrorReason.QUEUE_FULL and not call_context().forwarded:
                message = f"shard {left[0].name!r}: {refused}"
                raise Refused(Refusal(reason, message, details)) from refused
            raise
        if not response.next_after and len(left) > 1:
            response.next_after = left[0].last_id()
    response.unavailable_shards.extend(missing_shards())
    return response


def _selected(
    shards: ShardClient, wanted: tasks_pb2.ListTasksRequest | tasks_pb2.TaskFilter
) -> list[Shard]:
    """The shards to ask. Exclusions are taken out of the filter, so older shards can serve it."""
    excluded = set(wanted.excluded_shards)
    if unknown := excluded.difference(shard.name for shard in shards.topology.shards):
        text = f"there is no shard {validators.shown(min(unknown))}"
        raise validators.invalid("excluded_shards", text)
    del wanted.excluded_shards[:]
    route = shards.fan_out(OnAll(shards.reader.filter(wanted).pools))
    call_context().add_missing([shard.name for shard in route.ask if shard.name in excluded])
    return [shard for shard in route.ask if shard.name not in excluded]


def _for_text(method: Unary[Request, Response], text: str, field: str) -> Unary[Request, Response]:
    """Has a shard refuse a search for text if it would not look at tenants and sequences."""
    return replace(method, least=needs.Need(NAMES_SEARCHED_SINCE, field)) if text else method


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
