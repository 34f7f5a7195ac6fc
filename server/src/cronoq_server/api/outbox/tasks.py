"""Makes the key that `cronoq_outbox.submit` returned work at once in the calls about tasks.

This wraps the backend of all shards, since every leader can read every outbox. A call that names a
waiting row is held briefly, which is usually enough for the row to become a task.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation
from cronoq_server.api.backend import Backend, Call, Rpc, Stream
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import write
from cronoq_server.api.messages.read import NAMES_MAX
from cronoq_server.api.outbox.admission import read_row
from cronoq_server.api.outbox.bulk import waiting_row_warnings
from cronoq_server.api.outbox.lookup import HOLD_S, Found, KeyLookup, Waiting
from cronoq_server.api.services import Messages
from cronoq_server.api.services.outboxes import unreachable
from cronoq_server.api.shards.merging import interleaved
from cronoq_server.api.shards.remote import Method
from cronoq_server.engine import SECOND, ErrorReason, Refusal, Status, TaskView
from cronoq_server.outbox.database import Entry
from cronoq_server.outbox.errors import OutboxError, Undeletable
from cronoq_server.runtime.refusals import Refused

LOOKUPS_AT_ONCE: Final = 50

_READS: Final = (calls.GET, calls.DESCRIBE, calls.WAIT, calls.READ_FEED)

_WHILE_WAITING: Final[dict[Rpc, ErrorReason]] = {
    calls.WAIT: ErrorReason.WAIT_TIMEOUT,
    calls.RETRY: ErrorReason.NOT_TERMINAL,
    calls.REDRIVE: ErrorReason.NOT_TERMINAL,
    calls.DELETE: ErrorReason.NOT_TERMINAL,
}
"""Refusals of calls whose row still waits. Other calls get `store_unavailable`, to be retried."""


class OutboxTaskCalls:
    """The calls of a backend, extended to rows."""

    def __init__(self, inner: Backend, lookup: KeyLookup, engine: EngineClient) -> None:
        self._inner = inner
        self._lookup = lookup
        self._engine = engine
        self._reader = inner.reader
        self._shards = inner.shards

    def backend(self) -> Backend:
        """The backend with every method wrapped that takes a key."""
        functions: dict[Rpc, Callable[[Any], Any]] = {
            method: partial(self._by_key, method)
            for method in calls.BY_NAME.values()
            if isinstance(method, Call) and _names_a_task(method.name)
        }
        for call in (calls.LIST_TASKS, calls.BULK, calls.REDRIVE_MANY, calls.RESCHEDULE_MANY):
            functions[call] = partial(self._by_filter, call)
        for stream in (calls.WATCH_BATCHES, calls.WAIT_MANY):
            functions[stream] = partial(self._stream, stream)
        return replace(self._inner, functions=functions)

    def _applies(self, method: Rpc) -> bool:
        """The server that forwards a call has looked already, but only the owner can cancel."""
        if not self._lookup.outboxes.running:
            return False
        return method is calls.CANCEL or not call_context().forwarded

    # One task

    async def _by_key(self, method: Call[Any, Any], request: Any) -> Any:
        call, key = self._inner[method], request.task.key
        try:
            return await call(request)
        except Refused as refused:
            is_unknown = refused.refusal.reason is ErrorReason.TASK_UNKNOWN
            if not (is_unknown and key and self._applies(method)):
                raise
        if method is calls.CANCEL:
            await self._confirm_withdrawal(key)
        if method is calls.WAIT:
            found = await self._settle_within(request, [key])
        else:
            found = await self._settle([key], HOLD_S, doubts_all=method not in _READS)
        row = found.get(key)
        if isinstance(row, Refusal):
            raise Refused(row)
        try:
            response = None if row is None else await self._answer(method, request, row)
        except OutboxError as error:
            assert row is not None
            raise Refused(unreachable(row.outbox.config.name)) from error
        return await call(request) if response is None else response

    async def _confirm_withdrawal(self, key: str) -> None:
        """A repeated cancel must not call a key unknown whose row a failover would bring back."""
        for name, outbox in list(self._lookup.outboxes.running.items()):
            doubts_all = not (outbox.relay.error or outbox.relay.has_confirmed)
            try:
                await outbox.database.confirm_withdrawal(key, doubts_all=doubts_all)
            except OutboxError as error:
                raise Refused(unreachable(name)) from error

    async def _answer(self, method: Rpc, request: Any, row: Waiting) -> Any:
        """Answers for a waiting row; None = it has become a task meanwhile."""
        if method is calls.CANCEL:
            return await self._cancel(request, row)
        if method in (calls.GET, calls.DESCRIBE):
            detail = await self._describe(row)
            return detail.info if detail is not None and method is calls.GET else detail
        # Followers keep retrying: Python's would take the id 0 of an empty part for the task's.
        if method is calls.READ_FEED and not self._reader.timeout(request, "wait_s"):
            return tasks_pb2.FeedPart()
        raise Refused(row.refusal(_WHILE_WAITING.get(method, ErrorReason.STORE_UNAVAILABLE)))

    async def _describe(self, waiting: Waiting) -> task_pb2.TaskDetail | None:
        outbox, entry = waiting
        rows = await outbox.database.rows([entry.pool], (entry.tx, entry.id), 1)
        if not rows or rows[0].id != entry.id:
            return None
        wall = self._engine.wall()
        spec = read_row(self._reader, rows[0], wall, self._engine.leader().kind_defaults())
        if isinstance(spec, Refusal):
            raise Refused(spec)
        view = TaskView(
            task_id=0,
            spec=spec,
            status=Status.BLOCKED,
            attempt=0,
            attempts_max=0,
            created_at=wall - rows[0].age,
            started_at=None,
            finished_at=None,
            message="",
            has_output=False,
        )
        detail = task_pb2.TaskDetail()
        write.fill_info(detail.info, view)
        write.fill_spec(detail.spec, spec)
        detail.info.tenant = outbox.config.tenant or spec.tenant
        detail.info.waiting_for.append(f"outbox {outbox.config.name}")
        return detail

    async def _cancel(self, request: tasks_pb2.CancelRequest, waiting: Waiting) -> Any:
        """Deletes the row and its duplicates between two batches of their relay."""
        if request.if_ended:
            raise Refused(waiting.refusal(ErrorReason.NOT_TERMINAL))
        outbox, entry = waiting
        if self._shards is not None:
            owner = self._shards.pool_owner(entry.pool or self._reader.default_pool)
            if owner is not self._shards.own:
                cancel = Method(calls.CANCEL.name, self._inner.tasks.cancel)
                return await self._shards.ask(owner, cancel, request)
        async with outbox.relay.batch_lock:
            duplicates = filter(self._is_relayed_here, await self._lookup.duplicates(waiting))
            is_deleted = await _withdraw(request, waiting, list(duplicates))
        return await self._cancel_if_admitted(request) if is_deleted else None

    async def _cancel_if_admitted(
        self, request: tasks_pb2.CancelRequest
    ) -> tasks_pb2.CancelResponse:
        """A row may have become a task before its deletion, but only in this shard."""
        try:
            return await self._inner.tasks.cancel(request)
        except Refused as refused:
            reason = refused.refusal.reason
            if reason is ErrorReason.TASK_UNKNOWN:
                return tasks_pb2.CancelResponse(cancelled=True)
            # These would tell the caller that nothing was executed.
            if reason in (ErrorReason.NOT_LEADER, ErrorReason.STOPPING):
                text = "the row was deleted, but may have become a task: repeat the cancel"
                raise Refused(Refusal(ErrorReason.STORE_UNAVAILABLE, text)) from refused
            raise

    def _is_relayed_here(self, entry: Entry) -> bool:
        shards, pool = self._shards, entry.pool or self._reader.default_pool
        return shards is None or shards.topology.of_pool(pool) is shards.own

    # Many tasks

    async def _by_filter(self, method: Call[Any, Any], request: Any) -> Any:
        keys = (request if method is calls.LIST_TASKS else request.filter).keys
        if 0 < len(keys) <= NAMES_MAX and self._applies(method):
            await self._lookup.settle(await self._only_in_outboxes(keys), HOLD_S)
        if not (self._applies(method) and _begins_change_of_live_tasks(method, request)):
            return await self._inner[method](request)
        # Rows first: one that is admitted in between is then found as a task.
        outboxes = self._lookup.outboxes.running.values()
        warnings = await waiting_row_warnings(outboxes, request.filter, self._reader.default_pool)
        response = await self._inner[method](request)
        response.warnings.extend(warnings)
        return response

    def _stream(self, method: Stream[Any, Any], request: Any) -> Messages[Any]:
        if not (request.keys and self._applies(method)):
            return self._inner[method](request)
        _, keys, _ = self._reader.references(request)
        if method is calls.WAIT_MANY:
            return self._wait_many(request, keys)
        return self._once_admitted(method, request, keys)

    @asynccontextmanager
    async def _once_admitted(
        self, method: Stream[Any, Any], request: Any, keys: Sequence[str]
    ) -> AsyncIterator[AsyncIterator[Any]]:
        late = await self._only_in_outboxes(keys)
        found = await self._settle(late, self._engine.limits.max_wait_s)
        for _, refusal in _refusals(found, ErrorReason.STORE_UNAVAILABLE):
            raise Refused(refusal)
        async with self._inner[method](request) as messages:
            yield messages

    @asynccontextmanager
    async def _wait_many(
        self, request: tasks_pb2.WaitManyRequest, keys: Sequence[str]
    ) -> AsyncIterator[AsyncIterator[tasks_pb2.TaskResults]]:
        """Rows that wait do not delay the results of the other tasks."""
        late = await self._only_in_outboxes(keys, doubts_all=True)
        self._reader.timeout(request)
        later = tasks_pb2.WaitManyRequest()
        later.CopyFrom(request)
        later.ClearField("ids")
        later.ClearField("stream_id")
        later.ClearField("replaces")
        later.keys[:] = [key for key in request.keys if key in late]
        request.keys[:] = [key for key in request.keys if key not in late]
        parts = [self._results(request, []), self._results(later, list(late))]
        async with aclosing(interleaved(parts)) as results:
            yield results

    async def _results(
        self, request: tasks_pb2.WaitManyRequest, late: Sequence[str]
    ) -> AsyncGenerator[tasks_pb2.TaskResults]:
        errors = dict(_refusals(await self._settle_within(request, late), ErrorReason.WAIT_TIMEOUT))
        for message in write.error_messages([(k, errors[k]) for k in request.keys if k in errors]):
            yield message
        request.keys[:] = [key for key in request.keys if key not in errors]
        async with self._inner[calls.WAIT_MANY](request) as messages:
            async for message in messages:
                yield message

    async def _settle_within(self, request: Any, keys: Sequence[str]) -> Found:
        """Waits for admission, and deducts that time from the request's timeout."""
        timeout_s, began = self._reader.timeout(request) / SECOND, time.monotonic()
        found = await self._settle(keys, timeout_s, doubts_all=True)
        if keys:
            request.timeout_s = max(0.0, timeout_s - (time.monotonic() - began))
        return found

    async def _settle(
        self, keys: Collection[str], timeout_s: float, *, doubts_all: bool = False
    ) -> Found:
        """`KeyLookup.settle`, without refusals of keys that became tasks just before an outage."""
        found = await self._lookup.settle(keys, timeout_s, doubts_all=doubts_all)
        refused = [key for key, row in found.items() if isinstance(row, Refusal)]
        unknown = await self._unknown(refused)
        return {k: row for k, row in found.items() if isinstance(row, Waiting) or k in unknown}

    async def _only_in_outboxes(self, keys: Sequence[str], *, doubts_all: bool = False) -> set[str]:
        """The keys that have a row but no task."""
        return await self._unknown(list(await self._lookup.find(keys, doubts_all=doubts_all)))

    async def _unknown(self, keys: Sequence[str]) -> set[str]:
        late = set[str]()
        for start in range(0, len(keys), LOOKUPS_AT_ONCE):
            some = keys[start : start + LOOKUPS_AT_ONCE]
            answers = await asyncio.gather(*map(self._is_unknown, some))
            late.update(key for key, is_unknown in zip(some, answers, strict=True) if is_unknown)
        return late

    async def _is_unknown(self, key: str) -> bool:
        try:
            await self._inner[calls.GET](tasks_pb2.GetRequest(task=task_pb2.TaskRef(key=key)))
        except Refused as refused:
            return refused.refusal.reason is ErrorReason.TASK_UNKNOWN
        return False


async def _withdraw(
    request: tasks_pb2.CancelRequest, waiting: Waiting, duplicates: Sequence[Entry]
) -> bool:
    """Deletes a row with its duplicates, and audits that if the cancel is forced."""
    outbox, entry = waiting
    name, force = outbox.config.name, request.force or request.release
    how = {"release": True} if request.release else {}
    with audit.change(
        caller(), Operation.CANCEL, is_audited=force, outbox=name, row=entry.id, force=True, **how
    ) as record:
        try:
            is_deleted = await outbox.database.withdraw(entry, *duplicates)
        except OutboxError as error:  # as a refusal, it is audited as unconfirmed
            cause = (error,) if isinstance(error, Undeletable) else ()
            raise Refused(unreachable(name, *cause)) from error
    if is_deleted:
        record()
    return is_deleted


def _names_a_task(method: str) -> bool:
    """Whether a method of the `Tasks` service takes one task by id or key."""
    described = tasks_pb2.DESCRIPTOR.services_by_name["Tasks"].methods_by_name.get(method)
    field = described and described.input_type.fields_by_name.get("task")
    return bool(field and field.message_type is task_pb2.TaskRef.DESCRIPTOR)


def _begins_change_of_live_tasks(method: Rpc, request: Any) -> bool:
    """Whether this is the first page of a bulk cancel or reschedule by filter."""
    action = method is calls.BULK and (request.action or request.search_action)
    is_cancel = action == tasks_pb2.BULK_ACTION_CANCEL and not request.HasField("selection")
    return (is_cancel or method is calls.RESCHEDULE_MANY) and not request.after


def _refusals(found: Found, while_waiting: ErrorReason) -> list[tuple[str, Refusal]]:
    return [
        (key, row.refusal(while_waiting) if isinstance(row, Waiting) else row)
        for key, row in found.items()
    ]
