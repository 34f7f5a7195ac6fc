"""The calls of `Client` that read or change existing tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any

from . import _calls
from ._convert import (
    fill_filter,
    fill_ref,
    one_or_many,
    read_detail,
    read_info,
    read_redrive,
    task_id_of,
)
from ._feed_reader import Chunk, LogLine, read_chunks, read_logs
from ._insight import InsightCalls
from ._pages import TaskPages, run_bulk
from ._proto import tasks_pb2
from ._watch import watch_events
from .errors import (
    InvalidFieldError,
)
from .options import (
    Seconds,
)
from .spec import (
    NO_PAYLOAD,
    BulkAction,
    HasId,
    Target,
    TaskFilter,
    new_key,
)
from .views import BulkOutcome, CancelOutcome, RedriveOutcome, StatusEvent, TaskDetail, TaskInfo


class TaskCalls(InsightCalls):
    """Calls that share no request or stream with other callers."""

    async def get(self, target: Target, *, call_deadline: Seconds | None = None) -> TaskInfo:
        """Returns a task's current state, by id or key."""
        request = tasks_pb2.GetRequest()
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        return read_info(
            await self._caller.call(_calls.GET, request, idempotent=True, ends_at=ends_at)
        )

    async def detail(self, target: Target, *, call_deadline: Seconds | None = None) -> TaskDetail:
        """Returns all that is known about a task: spec, payload, attempts, parents, children.

        Raises:
            UnsupportedError: The server is too old for it.
        """
        request = tasks_pb2.GetRequest()
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        return read_detail(
            await self._caller.call(_calls.DESCRIBE, request, idempotent=True, ends_at=ends_at)
        )

    async def cancel(
        self, target: Target, *, force: bool = False, call_deadline: Seconds | None = None
    ) -> bool:
        """Cancels a task; True if it is cancelled, by whichever call. See `request_cancel`."""
        outcome = await self.request_cancel(target, force=force, call_deadline=call_deadline)
        return outcome.cancelled

    async def request_cancel(
        self, target: Target, *, force: bool = False, call_deadline: Seconds | None = None
    ) -> CancelOutcome:
        """Cancels a task, and says whether its compensations are still pending.

        Args:
            target: Id, key or handle.
            force: End it at once, skipping its compensations and those of its subtasks.
            call_deadline: Deadline for this call, seconds.
        """
        request = tasks_pb2.CancelRequest(force=force)
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(_calls.CANCEL, request, idempotent=True, ends_at=ends_at)
        return CancelOutcome(cancelled=answer.cancelled, compensating=answer.compensating)

    async def signal(
        self,
        target: Target,
        name: str,
        payload: Any = NO_PAYLOAD,
        *,
        id: str = "",  # noqa: A002
        content_type: str = "",
        call_deadline: Seconds | None = None,
    ) -> bool:
        """Sends a task a signal, which is kept until an `Attempt.receive` takes it.

        Args:
            target: Id, key or handle.
            name: What the handler waits for.
            payload: Value for the handler.
            id: Idempotency id; the task remembers its last 100 ids.
            content_type: Overrides the codec's, for payloads that are bytes already.
            call_deadline: Deadline for this call, seconds.

        Returns:
            True if the signal is new, False if the task already had one with this `id`.

        Raises:
            TaskEndedError: The task has ended.
            MailboxFullError: It has too many unread signals.
        """
        try:
            # With an id of our own, a call whose answer was lost can be repeated.
            request = tasks_pb2.SignalRequest(name=name, id=id or new_key())
        except (TypeError, ValueError) as error:
            raise InvalidFieldError("signal: name and id must be Unicode text") from error
        fill_ref(request.task, target)
        if payload is not NO_PAYLOAD:
            request.payload, encoded_as = self._caller.options.codec.encode(payload)
            request.content_type = content_type or encoded_as
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(_calls.SIGNAL, request, idempotent=True, ends_at=ends_at)
        return not (id and answer.duplicate)

    async def retry(self, target: Target, *, call_deadline: Seconds | None = None) -> bool:
        """Requeues a task that ended without success, with a fresh attempt budget.

        Raises:
            KeyInUseError: Another live task has its key.
            DependencyImpossibleError: A dependency cannot be met any more.
            NotTerminalError: The task has not ended.
            NotRedrivableError: It was compensated, or a subtask that it needs is gone.
        """
        request = tasks_pb2.RetryRequest()
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(_calls.RETRY, request, idempotent=False, ends_at=ends_at)
        return answer.retried

    async def redrive(
        self,
        target: Target,
        *,
        from_entry: str = "",
        from_start: bool = False,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> RedriveOutcome:
        """`retry`, with a choice of where the handler continues and a list of what is forgotten.

        Args:
            target: Id, key or handle.
            from_entry: Also forget this step or wait, and all that began after it. Their effects
                are not undone.
            from_start: Forget every entry since the last restart.
            dry_run: Answer, but change nothing.
            call_deadline: Deadline for this call, seconds.

        Raises:
            ConflictError: As `retry`.
            UnsupportedError: The server is too old for it.
        """
        request = tasks_pb2.RedriveRequest(
            from_entry=from_entry, from_start=from_start, dry_run=dry_run
        )
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        return read_redrive(
            await self._caller.call(_calls.REDRIVE, request, idempotent=dry_run, ends_at=ends_at)
        )

    async def redrive_many(
        self,
        wanted: TaskFilter,
        *,
        from_entry: str = "",
        from_start: bool = False,
        limit: int = 0,
        after: int = 0,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> BulkOutcome:
        """Redrives all tasks that a filter finds, except subtasks; see `redrive` and `bulk`."""
        request = tasks_pb2.RedriveManyRequest(
            from_entry=from_entry, from_start=from_start, limit=limit, after=after, dry_run=dry_run
        )
        fill_filter(request.filter, wanted)
        return await run_bulk(self._caller, request, lambda: self._ends_at(call_deadline))

    async def delete(self, target: Target, *, call_deadline: Seconds | None = None) -> bool:
        """Deletes a finished task; True if it existed.

        Raises:
            ConflictError: The task has not finished.
        """
        request = tasks_pb2.DeleteRequest()
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(_calls.DELETE, request, idempotent=True, ends_at=ends_at)
        return answer.deleted

    async def bulk(
        self,
        action: BulkAction,
        wanted: TaskFilter,
        *,
        limit: int = 0,
        after: int = 0,
        dry_run: bool = False,
        force: bool = False,
        call_deadline: Seconds | None = None,
    ) -> BulkOutcome:
        """Cancels, retries or deletes all tasks that a filter finds.

        Args:
            action: What to do.
            wanted: Which tasks.
            limit: 0 is all. Otherwise one request changes at most so many, within the server's
                limit, and `next_after` says where to continue.
            after: Only tasks with a higher id.
            dry_run: Count, but change nothing.
            force: A cancel skips compensations.
            call_deadline: Time for each request, seconds.
        """
        request = tasks_pb2.BulkRequest(limit=limit, after=after, dry_run=dry_run, force=force)
        request.action = action  # type: ignore[assignment]
        fill_filter(request.filter, wanted)
        return await run_bulk(self._caller, request, lambda: self._ends_at(call_deadline))

    def list(
        self,
        wanted: TaskFilter | None = None,
        *,
        after: int = 0,
        page_size: int = 0,
        newest_first: bool = False,
        starter: int | HasId = 0,
    ) -> TaskPages:
        """Lists tasks in id order; iterate over it with `async for`.

        Args:
            wanted: Which tasks; all when None.
            after: Only tasks beyond this id.
            page_size: Tasks per request; 0 is the server's choice.
            newest_first: Highest ids first.
            starter: Only the subtasks and compensations of this task.
        """
        request = tasks_pb2.ListTasksRequest(
            after=after, limit=page_size, newest_first=newest_first
        )
        if starter:
            request.starter = task_id_of(starter)
        fill_filter(request, wanted or TaskFilter())
        return TaskPages(self._caller, request, self._deadline)

    def follow(
        self, target: Target, as_type: Any = Any, *, after: str = ""
    ) -> AsyncIterator[Chunk]:
        """Yields a task's live output until it has ended, through retries and reconnects.

        Args:
            target: Id, key or handle.
            as_type: Type to decode each chunk into; untyped by default.
            after: The position of a chunk seen before; from the beginning when empty.

        Raises:
            TaskUnknownError: There is no such task.
            UnsupportedError: The server is too old for it, or has feeds disabled.
        """
        return read_chunks(self._caller, target, as_type, after)

    def logs(
        self,
        target: Target,
        *,
        follow: bool = False,
        after: str = "",
        attempt: int = 0,
        last: int = 0,
    ) -> AsyncIterator[LogLine]:
        """Yields the log lines of a task's attempts, oldest first.

        Args:
            target: Id, key or handle.
            follow: Continue until the task has ended, through retries and reconnects.
            after: The position of a line seen before; from the beginning when empty.
            attempt: Only this attempt; all when 0.
            last: Start with the last N lines; with all when 0.

        Raises:
            TaskUnknownError: There is no such task.
            UnsupportedError: The server is too old for it, or has feeds disabled.
        """
        return read_logs(
            self._caller, target, follow=follow, after=after, attempt=attempt, last=last
        )

    def watch(
        self,
        *,
        pools: Sequence[str] = (),
        ids: Sequence[int] = (),
        keys: Sequence[str] = (),
        all_transitions: bool = False,
        after_cursor: bytes = b"",
    ) -> AsyncIterator[StatusEvent]:
        """Streams status changes indefinitely, reconnecting and resuming automatically.

        Terminal events are delivered at least once; other transitions may be missed across a
        reconnection. With an older server that has no cursors, the watch restarts instead of
        resuming.

        Args:
            pools: Tasks of these pools; with neither pools, ids nor keys: all.
            ids: These tasks.
            keys: Tasks with these keys.
            all_transitions: Every change; else only terminal ones.
            after_cursor: Resume after an event seen before.

        Raises:
            CursorUnknownError: The server cannot resume from that cursor.
        """
        request = tasks_pb2.WatchRequest(
            pools=one_or_many(pools or ()),
            ids=map(task_id_of, one_or_many(ids or ())),
            keys=one_or_many(keys or ()),
            all_transitions=all_transitions,
            after_cursor=after_cursor,
            bookmarks=True,
        )
        return watch_events(self._caller, request)
