"""The calls about tasks, answered by this server's own shard."""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager, suppress
from typing import TypeAlias

from msgspec.structs import replace

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation, Principal, require_pools
from cronoq_server.api.access.handover import Handover
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.engine_client import WAIT_TIMEOUT, EngineClient
from cronoq_server.api.messages import columns, journal, redrive, rescheduling, validators, write
from cronoq_server.api.messages.read import SpecReader, is_search, read_selection
from cronoq_server.api.services import Messages, previews, tenancy
from cronoq_server.api.services.bulk_bounds import BulkBounds
from cronoq_server.api.services.bulk_deletion import delete_page
from cronoq_server.api.services.deletion_gate import DeletionGate
from cronoq_server.api.services.redrive_runs import DryRedrives
from cronoq_server.api.services.redrive_warnings import (
    bulk_warnings,
    detail_before,
    redrive_warnings,
)
from cronoq_server.engine import (
    COMPENSATION_TAG,
    Bulk,
    BulkAction,
    BulkResult,
    Cancel,
    Delete,
    Done,
    Duration,
    ErrorReason,
    Get,
    JournalView,
    Redriven,
    Refusal,
    Reschedule,
    Rescheduling,
    Rewind,
    Signal,
    TaskDetail,
    TaskFilter,
    TaskRef,
)
from cronoq_server.outbox.deletion import kept_by_rows
from cronoq_server.outbox.registry import Outboxes
from cronoq_server.runtime import answer_room
from cronoq_server.runtime.forgotten import forgotten_among
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.watch_stream import WatchStream
from cronoq_server.stores.base import StoreError

BulkPage: TypeAlias = (
    tasks_pb2.BulkRequest | tasks_pb2.RedriveManyRequest | tasks_pb2.RescheduleManyRequest
)

_BULK_ACTIONS = (BulkAction.CANCEL, BulkAction.RETRY, BulkAction.DELETE)

OTHER_LEASES_MAX = 100
SEARCH_FOR_S = 0.02
"""How long a listing goes on past empty pages, which a rare filter gives many of."""


class TaskCalls:
    """`cronoq.v1.Tasks`, and the plain calls of `cronoq.v1.Workers`."""

    def __init__(self, engine: EngineClient, reader: SpecReader, outboxes: Outboxes) -> None:
        self._engine = engine
        self._reader = reader
        self._outboxes = outboxes
        self._bytes_max = engine.limits.max_message_bytes
        self._dry_redrives = DryRedrives()
        self._bounds = BulkBounds()
        self._deletions = DeletionGate(engine)

    # Single tasks

    async def signal(self, request: tasks_pb2.SignalRequest) -> tasks_pb2.SignalResponse:
        """Sends a signal to a task."""
        name, payload = validators.word(request.name, "name"), request.payload
        if len(payload) > self._reader.task_bytes_max:
            raise validators.too_large("payload", len(payload), self._reader.task_bytes_max)
        content_type = validators.word(request.content_type, "content_type", empty=True)
        signal_id = validators.word(request.id, "id", empty=True)
        wait = None
        if request.HasField("wait"):
            wait = validators.word(request.wait.name, "wait.name"), request.wait.attempt
        who, target = await self._own(request.task)
        done = await self._engine.ask(
            Done,
            lambda call: Signal(
                call, target, name, payload, content_type, signal_id, who.pools, wait
            ),
        )
        return tasks_pb2.SignalResponse(duplicate=not done.changed)

    async def cancel(self, request: tasks_pb2.CancelRequest) -> tasks_pb2.CancelResponse:
        """Ends a task, at once or after its compensations."""
        force = request.force or request.release
        who, target = await (self._own_id if force else self._own)(request.task)
        how = {"release": True} if request.release else {}
        with audit.change(
            who, Operation.CANCEL, is_audited=force, task=target, force=True, **how
        ) as record:
            done = await self._engine.ask(
                Done,
                lambda call: Cancel(
                    call, target, who.pools, force, request.release, request.if_ended
                ),
            )
        record()
        return tasks_pb2.CancelResponse(
            cancelled=done.changed, compensating=done.compensating, released=done.released
        )

    async def retry(self, request: tasks_pb2.RetryRequest) -> tasks_pb2.RetryResponse:
        """Redrives an ended task."""
        who, task_id = await self._own_id(request.task)
        done = await self._redrive(who, task_id, None, dry_run=False)
        return tasks_pb2.RetryResponse(retried=done.changed)

    async def redrive(self, request: tasks_pb2.RedriveRequest) -> tasks_pb2.RedriveResponse:
        """Redrives an ended task from where the caller says, and lists what it forgets."""
        rewind = redrive.read_rewind(request)
        who, task_id = await self._own_id(request.task)
        before = await detail_before(self._engine, who, task_id)
        done = await self._redrive(who, task_id, rewind, dry_run=request.dry_run)
        if done.changed and before is not None:
            more = await redrive_warnings(self._engine, who, before, rewind, done)
            done = replace(done, warnings=(*done.warnings, *more))
        return redrive.redrive_response(done, self._bytes_max)

    async def _redrive(
        self, who: Principal, task_id: int, rewind: Rewind | None, *, dry_run: bool
    ) -> Redriven:
        facts = {"task": task_id, **_audited(rewind)}
        with audit.change(who, Operation.RETRY, is_audited=not dry_run, **facts) as record:
            done = await self._engine.redrive(task_id, who.pools, rewind, dry_run=dry_run)
        if done.changed:
            record()
        return done

    async def reschedule(
        self, request: tasks_pb2.RescheduleRequest
    ) -> tasks_pb2.RescheduleResponse:
        """Changes the start or the priority of a waiting task, and says what it still waits for."""
        change = rescheduling.read_change(request.change, self._engine.wall())
        who, task_id = await self._own_id(request.task)
        how = rescheduling.audited(change)
        with audit.change(
            who, Operation.RESCHEDULE, is_audited=not request.dry_run, task=task_id, **how
        ) as record:
            done = await self._engine.ask(
                Done, lambda call: Reschedule(call, task_id, change, request.dry_run, who.pools)
            )
        if done.changed:
            record()
        response = tasks_pb2.RescheduleResponse(changed=done.changed)
        with suppress(Refused):  # the change is made, whatever has become of the task or the leader
            response.waiting_for.extend((await self._engine.get(task_id, who.pools)).waiting_for)
        return response

    async def delete(self, request: tasks_pb2.DeleteRequest) -> tasks_pb2.DeleteResponse:
        """Deletes an ended task."""
        who, task_id = await self._own_id(request.task)
        if self._outboxes.are_configured:
            task = await self._engine.get(task_id, who.pools)
            if await kept_by_rows(self._outboxes, {task_id: task.spec}):
                text = (
                    f"the row of task {task_id} may still be in an outbox, and would create the "
                    "task again; see `cronoq outbox`"
                )
                raise Refused(Refusal(ErrorReason.NOT_TERMINAL, text))
        async with self._deletions.admit(task_id):
            with audit.change(who, Operation.DELETE, task=task_id) as record:
                done = await self._engine.ask(Done, lambda call: Delete(call, task_id, who.pools))
        record()
        return tasks_pb2.DeleteResponse(deleted=done.changed)

    async def get(self, request: tasks_pb2.GetRequest) -> task_pb2.TaskInfo:
        """Shows a task."""
        if request.HasField("entry_index"):
            raise validators.invalid("entry_index", "applies only to Describe")
        who, target = await self._own(request.task)
        response = task_pb2.TaskInfo()
        write.fill_info(response, await self._engine.get(target, who.pools))
        return response

    async def describe(self, request: tasks_pb2.GetRequest) -> task_pb2.TaskDetail:
        """Shows a task with its payload, attempts, dependencies and journal."""
        who, target = await self._own(request.task)
        await answer_room.reserve()
        detail = await self._engine.ask(
            TaskDetail, lambda call: Get(call, target, detail=True, scope=who.pools)
        )
        response = write.detail_response(detail, self._bytes_max)
        if who.tenant is not None and response.HasField("queue"):
            response.queue.ClearField("ahead")  # it counts the tasks of other tenants
        if who.tenant is not None or who.pools is not None:
            response.ClearField("starter_marks")  # they confirm guesses about hidden starters
        entries = detail.journal
        if request.HasField("entry_index"):
            entries = entries[request.entry_index : request.entry_index + 1]
            response.spec.ClearField("payload")
            response.ClearField("attempts")
        if entries:
            journal.add_entries(response, entries, self._bytes_max)
        if answer_room.current.get() is not None:  # measuring a message serializes it
            await answer_room.reserve(response.ByteSize())
        return response

    async def wait(self, request: tasks_pb2.WaitRequest) -> task_pb2.TaskResult:
        """Waits for the end of a task."""
        timeout = self._reader.timeout(request)
        who, target = await self._own(request.task)
        result = await self._engine.wait(target, timeout, who.pools)
        await answer_room.reserve(len(result.output or b""))
        response = task_pb2.TaskResult()
        write.fill_result(response, result)
        return response

    async def get_output(self, request: workers_pb2.GetOutputRequest) -> workers_pb2.Output:
        """The output of a parent of a leased task."""
        result = await self._engine.parent_result(request.lease, request.task_id, caller().pools)
        await answer_room.reserve(len(result.output or b""))
        return write.output_response(result)

    async def _own(self, task: task_pb2.TaskRef) -> tuple[Principal, TaskRef]:
        """The caller, and the task that it names unless that is another tenant's."""
        who, target = caller(), self._reader.reference(task)
        if who.tenant is not None:
            target = await tenancy.own_id(self._engine, who, target)
        return who, target

    async def _own_id(self, task: task_pb2.TaskRef) -> tuple[Principal, int]:
        """Like `_own`, always by id: the audit log names no keys."""
        who, target = await self._own(task)
        if isinstance(target, str):
            target = await tenancy.own_id(self._engine, who, target)
        return who, target

    # Many tasks

    async def list_tasks(self, request: tasks_pb2.ListTasksRequest) -> tasks_pb2.ListTasksResponse:
        """One page of tasks."""
        who, wanted = self._own_filter(request)
        loop, after = asyncio.get_running_loop(), request.after
        if not request.newest_first:
            after = max(after, wanted.starter)  # subtasks have higher ids than their starter
        limit, has_previews = request.limit, request.payload_previews and not who.hide_contents
        if has_previews:
            limit = min(limit or previews.PAGE_MAX, previews.PAGE_MAX)
        until = loop.time() + SEARCH_FOR_S
        while True:
            page = await self._engine.list_tasks(
                wanted, after, limit, newest_first=request.newest_first, scope=who.pools
            )
            if request.newest_first and page.next_after <= wanted.starter:
                page = replace(page, next_after=0)
            after = page.next_after
            if page.tasks or not after or loop.time() >= until:
                break
        response = write.list_response(page, self._bytes_max - has_previews * previews.PAGE_BYTES)
        if has_previews:
            await previews.add_previews(self._engine.leader().store, response.tasks, page.tasks)
        response.searched = is_search(request)
        response.by_sequence = bool(request.sequence)
        if call_context().omits_forgotten:
            await self._omit_forgotten(response)
        return response

    async def _omit_forgotten(self, page: tasks_pb2.ListTasksResponse) -> None:
        starters = {
            task.id: task.starter
            for task in page.tasks
            if task.starter and COMPENSATION_TAG not in task.tags
        }
        forgotten: set[int] = set()
        with suppress(StoreError, TimeoutError):  # too many failures are better than no survey
            async with asyncio.timeout(self._engine.limits.request_timeout_s):
                forgotten = await forgotten_among(self._engine.leader().store, starters)
        for index in reversed(range(len(page.tasks) if forgotten else 0)):
            if page.tasks[index].id in forgotten:
                del page.tasks[index]

    async def bulk(self, request: tasks_pb2.BulkRequest) -> tasks_pb2.BulkResponse:
        """Cancels, redrives or deletes one page of tasks."""
        if request.HasField("selection"):
            return await self._cancel_ids(read_selection(request))
        action = BulkAction(
            validators.choice(request.action or request.search_action, _BULK_ACTIONS, "action")
        )
        return await self._bulk(request, action, force=request.force)

    async def _cancel_ids(self, ids: tuple[int, ...]) -> tasks_pb2.BulkResponse:
        who, own = self._own_filter(tasks_pb2.TaskFilter())
        with audit.change(who, Operation.BULK, action="cancel", ids=list(ids)) as record:
            done = await self._engine.ask(
                BulkResult,
                lambda call: Bulk(call, own, BulkAction.CANCEL, len(ids), scope=who.pools, ids=ids),
            )
        record(changed=done.changed)
        return tasks_pb2.BulkResponse(
            matched=done.matched,
            changed=done.changed,
            refused=done.refused,
            cancelled_ids=done.cancelled_ids,
        )

    async def redrive_many(self, request: tasks_pb2.RedriveManyRequest) -> tasks_pb2.BulkResponse:
        """Redrives one page of tasks from where the caller says."""
        return await self._bulk(request, BulkAction.RETRY, redrive.read_rewind(request))

    async def reschedule_many(
        self, request: tasks_pb2.RescheduleManyRequest
    ) -> tasks_pb2.BulkResponse:
        """Changes the start or the priority of one page of waiting tasks."""
        change = rescheduling.read_change(request.change, self._engine.wall())
        return await self._bulk(request, BulkAction.RESCHEDULE, change=change)

    async def _bulk(
        self,
        request: BulkPage,
        action: BulkAction,
        rewind: Rewind | None = None,
        *,
        force: bool = False,
        change: Rescheduling | None = None,
    ) -> tasks_pb2.BulkResponse:
        who, wanted = self._own_filter(request.filter)
        if change is not None:
            wanted = rescheduling.only_waiting(wanted, change)
        size, after, dry_run = self._engine.page_size(request.limit), request.after, request.dry_run
        run, revived = (wanted, rewind, who.pools), None
        if dry_run and action is BulkAction.RETRY:
            revived = self._dry_redrives.take(run, after)
        facts = {"action": action.name.lower(), "filter": audit.of_filter(wanted), "after": after}
        how: dict[str, object] = {"force": True} if force else {**_audited(rewind)}
        if change is not None:
            how |= rescheduling.audited(change)
        # Routing has left only this shard's.
        if (last_id := max(request.filter.last_ids, default=None)) is not None:
            how["last_id"] = last_id
        paging = (run, action, force, dry_run, last_id)
        if last_id is None:
            last_id = self._bounds.find(paging, after, self._engine.wall())
        event = Bulk(
            0,
            wanted,
            action,
            size,
            after,
            dry_run,
            who.pools,
            rewind=rewind,
            force=force,
            change=change,
            revived=revived,
            caller_limit=request.limit,
            last_id=last_id,
        )
        with audit.change(who, Operation.BULK, is_audited=not dry_run, **facts, **how) as record:
            if action is BulkAction.DELETE:
                done = await delete_page(self._engine, self._outboxes, event, record)
            else:
                done = await self._engine.ask(BulkResult, lambda call: replace(event, call=call))
        if done.newest_id and done.next_after:
            bound = last_id or done.newest_id
            self._bounds.keep(paging, done.next_after, bound, self._engine.wall())
        if revived is not None and done.next_after:
            revived.update(done.revived)
            self._dry_redrives.keep(run, done.next_after, revived)
        record(changed=done.changed)
        return tasks_pb2.BulkResponse(
            matched=done.matched,
            changed=done.changed,
            next_after=done.next_after,
            skipped_subtasks=done.skipped_subtasks,
            refused=done.refused,
            unchanged=done.unchanged,
            refused_by_cause=dict(done.refused_by_cause),
            repeated_steps=done.repeated_steps,
            warnings=await bulk_warnings(self._engine, who, wanted, done),
            last_end_unix_ns=done.last_end,
        )

    def _own_filter(
        self, message: tasks_pb2.ListTasksRequest | tasks_pb2.TaskFilter
    ) -> tuple[Principal, TaskFilter]:
        who, wanted = caller(), self._reader.filter(message)
        require_pools(who, *wanted.pools)
        return who, self._engine.with_resources(tenancy.own_filter(who, wanted))

    # Streams

    def get_journal(self, request: workers_pb2.GetJournalRequest) -> Messages[task_pb2.Journal]:
        """The journal of a leased task, then those of other leases that are not refused."""
        scope = caller().pools

        async def messages() -> AsyncGenerator[task_pb2.Journal]:
            leases = dict.fromkeys((request.lease, *request.other_leases[:OTHER_LEASES_MAX]))
            views = await _journals(lambda lease: self._engine.find_journal(lease, scope), leases)
            if answer_room.current.get() is not None:
                views[1:] = _within(views[1:], self._bytes_max)
                await answer_room.reserve(sum(view.size for view in views))
            if not all(view.entries for view in views):
                views = await _journals(self._engine.load_journal, views)
            view, *loaded = views
            for message in journal.journal_messages(view.entries, self._bytes_max, loaded):
                yield message

        return aclosing(messages())

    @asynccontextmanager
    async def wait_many(
        self, request: tasks_pb2.WaitManyRequest
    ) -> AsyncIterator[AsyncIterator[tasks_pb2.TaskResults]]:
        """One result or error for each task named; an invalid name fails alone."""
        who, timeout = caller(), self._reader.timeout(request)
        ids, keys, errors = self._reader.references(request)
        waiting: dict[int, list[TaskRef]] = {}
        unresolved: Sequence[TaskRef] = keys
        if who.tenant is None:
            for task_id in ids:
                waiting.setdefault(task_id, []).append(task_id)
        else:
            unresolved = (*ids, *keys)
        for name, found in await tenancy.own_ids(self._engine, who, unresolved):
            if isinstance(found, Refusal):
                errors.append((name, found))
            else:
                waiting.setdefault(found, []).append(name)
        results = self._results(who, waiting, errors, timeout, request)
        async with aclosing(results):
            yield results

    async def _results(
        self,
        who: Principal,
        waiting: dict[int, list[TaskRef]],
        errors: list[tuple[TaskRef, Refusal]],
        timeout: Duration,
        request: tasks_pb2.WaitManyRequest,
    ) -> AsyncGenerator[tasks_pb2.TaskResults]:
        """`waiting` has, for each id, the names under which it was asked for."""
        for message in write.error_messages(errors):
            yield message
        if not waiting and not request.replaces:
            return
        handover = Handover.of(who, request)
        outputs = not request.without_output
        to_messages = columns.result_columns if request.columns else write.result_messages
        stream = self._engine.results(
            tuple(waiting), (), timeout, who.pools, outputs=outputs, handover=handover
        )
        async with aclosing(stream):
            async for batch in stream:
                if not (batch.results or batch.refusals or batch.last):
                    yield tasks_pb2.TaskResults(expiring=True)
                    continue
                ended = [one for one in batch.results for _ in waiting.pop(one.task_id, ())]
                if outputs:
                    size = sum([len(one.output) for one in ended if one.output])
                    await answer_room.reserve(min(size, self._bytes_max))
                for portion in write.portions(ended) if outputs else (ended,):
                    for message in to_messages(portion, self._bytes_max, with_output=outputs):
                        yield message
                        del message
                    del portion
                answer_room.release()
                errors = [
                    (name, refusal)
                    for task_id, refusal in batch.refusals
                    for name in waiting.pop(int(task_id), ())
                ]
                del batch, ended  # the next ones may take long
                for message in write.error_messages(errors):
                    yield message
        if handover.is_replaced:
            return
        late = [(name, WAIT_TIMEOUT) for names in waiting.values() for name in names]
        for message in write.error_messages(late):
            yield message

    @asynccontextmanager
    async def watch_batches(
        self, request: tasks_pb2.WatchRequest
    ) -> AsyncIterator[AsyncIterator[tasks_pb2.StatusEvents]]:
        """Status events, many per message."""
        who, wanted = caller(), self._reader.watch_filter(request)
        require_pools(who, *wanted.pools)
        with self._engine.limiter.stream():
            wanted = await tenancy.own_watch(self._engine, who, wanted)
            watch = self._engine.watch(
                wanted,
                request.after_cursor,
                bookmarks=request.bookmarks,
                scope=who.pools,
                age_ms=request.age_ms,
                first_try_unix_ns=request.first_try_unix_ns,
            )
            async with watch as stream, aclosing(self._events(stream, request)) as messages:
                yield messages

    async def _events(
        self, stream: WatchStream, request: tasks_pb2.WatchRequest
    ) -> AsyncGenerator[tasks_pb2.StatusEvents]:
        async for batch in stream:
            for message in write.event_messages(
                batch, self._bytes_max, with_cursors=request.bookmarks
            ):
                yield message


def _audited(rewind: Rewind | None) -> dict[str, str | bool]:
    """The fields that the audit log adds for a redrive that repeats finished work."""
    if rewind is None:
        return {}
    if rewind.keep_compensations:
        return {"from_entry": rewind.entry, "keep_compensations": True}
    return {"from_entry": rewind.entry} if rewind.entry else {"from_start": True}


@asynccontextmanager
async def unbatched(
    watch_batches: Callable[[tasks_pb2.WatchRequest], Messages[tasks_pb2.StatusEvents]],
    request: tasks_pb2.WatchRequest,
) -> AsyncIterator[AsyncIterator[task_pb2.StatusEvent]]:
    """`Watch` made of `WatchBatches`: one message per event or bookmark."""
    async with watch_batches(request) as batches:
        events = (
            event
            async for batch in batches
            for event in batch.events or [task_pb2.StatusEvent(cursor=batch.cursor)]
        )
        async with aclosing(events):
            yield events


async def _journals[T](
    read: Callable[[T], Awaitable[JournalView]], sources: Iterable[T]
) -> list[JournalView]:
    """Reads all at once. A refusal of the first is raised; other refused ones are left out."""

    async def outcome(source: T) -> JournalView | Refusal:
        try:
            return await read(source)
        except Refused as refused:
            return refused.refusal

    views = await asyncio.gather(*map(outcome, sources))
    if isinstance(views[0], Refusal):
        raise Refused(views[0])
    return [view for view in views if isinstance(view, JournalView)]


def _within(views: Iterable[JournalView], room: int) -> Iterator[JournalView]:
    """The journals that fit into so many bytes together."""
    for view in views:
        if view.size <= room:
            room -= view.size
            yield view
