"""Pagination of listings and bulk calls."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import closing

from cronoq._cancelled_reads import CancelledRead, GuardedGenerator, Requests
from cronoq._proto import tasks_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError, InvalidFieldError, UnsupportedError
from cronoq.spec import TaskFilter
from cronoq.transport._calls import (
    BULK,
    LIST_TASKS,
    REDRIVE_MANY,
    RESCHEDULE_MANY,
    Caller,
    no_sequences,
)
from cronoq.transport._convert import fill_filter, instant_of, is_search, read_info
from cronoq.views import BulkOutcome, TaskInfo

logger = SafeLogger("cronoq.client")

_CANNOT_SEARCH = "this server cannot filter by text, time, signature or resource"
_BULK_METHODS = {
    tasks_pb2.BulkRequest: BULK,
    tasks_pb2.RedriveManyRequest: REDRIVE_MANY,
    tasks_pb2.RescheduleManyRequest: RESCHEDULE_MANY,
}
_ID_JUMP = 1 << 32
"""Ids are consecutive, except for larger jumps between leaders and between shards."""


class TaskPages:
    """Tasks of a listing, fetched page by page while they are read.

    Attributes:
        unavailable_shards: Shards that the pages read so far lack; each is logged once.
        scanned: About how many tasks the iteration has passed, matching or not; for progress.
    """

    def __init__(
        self, caller: Caller, request: tasks_pb2.ListTasksRequest, deadline: float
    ) -> None:
        self._caller = caller
        self._request = request
        self._deadline = deadline
        self.unavailable_shards: set[str] = set()
        self.scanned = 0
        self._warns = True

    def _without_warnings(self) -> TaskPages:
        """For a caller that reports `unavailable_shards` itself."""
        self._warns = False
        return self

    async def first(self) -> list[TaskInfo]:
        """Reads the first page alone.

        It may be short or empty although there are more tasks further on: a server looks at a
        bounded number of tasks for one page. Use it for polling.
        """
        return [read_info(message) for message in (await self._page(self._request)).tasks]

    async def _page(self, request: tasks_pb2.ListTasksRequest) -> tasks_pb2.ListTasksResponse:
        ends_at = asyncio.get_running_loop().time() + self._deadline
        page = await self._caller.call(LIST_TASKS, request, idempotent=True, ends_at=ends_at)
        if is_search(request) and not page.searched:
            raise UnsupportedError(_CANNOT_SEARCH)
        if request.sequence and not page.by_sequence:
            raise no_sequences()
        if request.starter:  # Older servers ignore it.
            page.tasks.sort(key=lambda task: task.starter != request.starter)
            del page.tasks[sum(task.starter == request.starter for task in page.tasks) :]
        for shard in page.unavailable_shards:
            if self._warns and shard not in self.unavailable_shards:
                logger.warning("a listing is incomplete: shard %r is unavailable", shard)
        self.unavailable_shards.update(page.unavailable_shards)
        return page

    def __aiter__(self) -> AsyncIterator[TaskInfo]:
        return GuardedGenerator(self._tasks())

    async def _tasks(self) -> AsyncIterator[TaskInfo | CancelledRead]:
        request = tasks_pb2.ListTasksRequest()
        request.CopyFrom(self._request)
        with closing(Requests()) as requests:
            while True:
                while isinstance(page := await requests.run(self._page, request), CancelledRead):
                    yield page
                for message in page.tasks:
                    yield read_info(message)
                # Pages may be short or empty; only 0 is the end.
                if not page.next_after:
                    return
                step = abs(page.next_after - request.after)
                self.scanned += step if step < _ID_JUMP else len(page.tasks)
                request.after = page.next_after


def fill_bulk_filter(
    message: tasks_pb2.TaskFilter, wanted: TaskFilter, *, refused: Collection[str] = ()
) -> None:
    """Fills in a bulk call's filter; warns of an empty list, whose caller may mean no task.

    An empty list is an error in the fields that `refused` names.
    """
    fill_filter(message, wanted)
    for name in ("sequence", "pools", "statuses", "kinds", "keys", "tenants"):
        default_type = str if name == "sequence" else tuple
        if not getattr(message, name) and not isinstance(getattr(wanted, name), default_type):
            if name in refused:
                raise InvalidFieldError(
                    f"filter.{name}: is empty, which would select every task; omit it for that",
                    details={"field": f"filter.{name}"},
                    executed=False,
                )
            logger.warning("filter: %s is empty, so it does not narrow this bulk change", name)


async def run_bulk(
    caller: Caller,
    request: tasks_pb2.BulkRequest | tasks_pb2.RedriveManyRequest | tasks_pb2.RescheduleManyRequest,
    ends_at: Callable[[], float],
) -> BulkOutcome:
    """Makes one request if it has a limit, else as many as it takes, each with its own deadline."""
    method = _BULK_METHODS[type(request)]
    if isinstance(request, tasks_pb2.BulkRequest) and is_search(request.filter):
        # An older server then refuses the call, instead of changing too many tasks.
        request.search_action, request.action = request.action, tasks_pb2.BULK_ACTION_UNSPECIFIED
    matched = changed = skipped = refused = unchanged = repeated = last_end = 0
    causes: Counter[str] = Counter()
    warnings: set[str] = set()
    unavailable: set[str] = set()
    while True:
        try:
            page = await caller.call(method, request, idempotent=request.dry_run, ends_at=ends_at())
        except CronoqError as error:
            is_action_missing = error.details.get("field") == "action"
            if is_search(request.filter) and is_action_missing and not changed:
                raise UnsupportedError(_CANNOT_SEARCH) from error
            if changed:
                error.executed = None
                error.add_note(f"{changed} tasks were changed; continue with after={request.after}")
            raise
        matched += page.matched
        changed += page.changed
        skipped += page.skipped_subtasks
        refused += page.refused
        unchanged += page.unchanged
        repeated += page.repeated_steps
        last_end = max(last_end, page.last_end_unix_ns)
        warnings.update(page.warnings)
        causes.update(dict(page.refused_by_cause))
        unavailable.update(page.unavailable_shards)
        if request.limit or not page.next_after:
            return BulkOutcome(
                matched=matched,
                changed=changed,
                next_after=page.next_after,
                unavailable_shards=tuple(sorted(unavailable)),
                skipped_subtasks=skipped,
                refused=refused,
                unchanged=unchanged,
                repeated_steps=repeated,
                warnings=tuple(sorted(warnings)),
                refused_by_cause=tuple(sorted(causes.items())),
                last_end=instant_of(last_end) if last_end else None,
            )
        request.after = page.next_after
