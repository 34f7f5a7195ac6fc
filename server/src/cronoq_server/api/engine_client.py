"""Asks the current leader's engine, within the server's limits: values in, values out.

Every method raises `Refused` if the engine refuses, this process does not lead, or a limit is
reached. Nothing here knows messages or shards.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

from cronoq_server.api.access.auth import ANONYMOUS, Principal
from cronoq_server.api.access.concurrency import ConcurrencyLimiter
from cronoq_server.api.access.handover import Handover
from cronoq_server.api.access.rates import SubmitRates
from cronoq_server.api.wait_streams import WaitStreams
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import (
    SECOND,
    YEAR,
    Admitted,
    Duration,
    ErrorReason,
    Event,
    Get,
    GetJournal,
    GetOutput,
    Instant,
    JournalView,
    ListTasks,
    Page,
    Redrive,
    Redriven,
    Refusal,
    Result,
    Results,
    Rewind,
    Submit,
    SubmitMode,
    TaskDetail,
    TaskFilter,
    TaskRef,
    TaskSpec,
    TaskView,
    Wait,
    needs_fresh_rows,
)
from cronoq_server.runtime.driver import Driver
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.watch_stream import WatchFilter, WatchStream

if TYPE_CHECKING:
    from cronoq_server.api.tracing import Tracing

A = TypeVar("A")
Scope: TypeAlias = frozenset[str] | None
"""The pools that a caller may see; None = all."""

NO_ANSWER: Final = Refusal(
    ErrorReason.STORE_UNAVAILABLE, "no answer within request_timeout_s; the outcome is unknown"
)
WAIT_TIMEOUT: Final = Refusal(ErrorReason.WAIT_TIMEOUT, "the task has not ended yet")
NO_ROOM: Final = (ErrorReason.QUEUE_FULL, ErrorReason.SHED_NONE)
"""Clients repeat submits that were refused for these reasons, so they cost no rate."""
REREADS_MAX: Final = 10
"""How often a redrive reads a changing tree again before its caller is told to call again."""


class EngineClient:
    """The way to the engine.

    Attributes:
        limits: Bounds on what callers may ask for.
        leader: The current driver; raises `Refused` when this process does not lead.
        limiter: Bounds concurrent requests, waits and streams.
    """

    def __init__(
        self, limits: LimitsConfig, leader: Callable[[], Driver], tracing: Tracing | None
    ) -> None:
        self.limits = limits
        self.leader = leader
        self.limiter = ConcurrencyLimiter(limits)
        self._tracing = tracing
        self._wait_streams = WaitStreams()
        self._rates = SubmitRates(limits.submits_per_second_per_token)

    def replace_limits(self, limits: LimitsConfig) -> None:
        """Applies other limits from now on."""
        self.limits = limits
        self.limiter.replace(limits)
        self._rates.per_second = limits.submits_per_second_per_token

    def wall(self) -> Instant:
        """The leader's wall time."""
        return self.leader().clock.now().wall

    async def ask(self, kind: type[A], build: Callable[[int], Event]) -> A:
        """Sends the event that `build` makes of a call number, and returns its answer."""
        with self.limiter.request():
            return await self._ask(kind, build, self.limits.request_timeout_s)

    async def get(self, target: TaskRef, scope: Scope = None) -> TaskView:
        """Shows a task."""
        with self.limiter.request():
            return await self.look_up(target, scope)

    async def look_up(self, target: TaskRef, scope: Scope) -> TaskView:
        """Like `get`, as a part of another call: it does not count as a request."""
        timeout_s = self.limits.request_timeout_s
        return await self._ask(TaskView, lambda call: Get(call, target, scope=scope), timeout_s)

    async def look_up_detail(self, task_id: int) -> TaskDetail:
        """Like `look_up`, with the task's attempts."""
        timeout_s = self.limits.request_timeout_s
        return await self._ask(TaskDetail, lambda call: Get(call, task_id, detail=True), timeout_s)

    async def redrive(
        self, task_id: int, scope: Scope, rewind: Rewind | None, *, dry_run: bool
    ) -> Redriven:
        """Redrives a task, reading its tree again if a part of that ends while it is read."""

        def event(call: int) -> Redrive:
            return Redrive(call, task_id, scope, None, rewind, dry_run)

        for _ in range(REREADS_MAX):
            try:
                return await self.ask(Redriven, event)
            except Refused as error:
                if not needs_fresh_rows(error.refusal):
                    raise
        return await self.ask(Redriven, event)

    async def parent_result(self, lease: int, task_id: int, scope: Scope = None) -> Result:
        """The result of a parent of a leased task."""
        return await self.ask(Result, lambda call: GetOutput(call, None, lease, task_id, scope))

    async def find_journal(self, lease: int, scope: Scope) -> JournalView:
        """The journal of a leased task, without the entries that only the store has."""
        with self.limiter.request():
            inbox = self.leader().inbox
            return await self._journal(inbox.ask_raw(lambda call: GetJournal(call, lease, scope)))

    async def load_journal(self, view: JournalView) -> JournalView:
        """Adds the entries that `find_journal` has left out."""
        with self.limiter.request():
            return await self._journal(self.leader().inbox.loader.complete(view))

    async def _journal(self, answer: Awaitable[object]) -> JournalView:
        try:
            async with asyncio.timeout(self.limits.request_timeout_s):
                view = await answer
        except TimeoutError as error:
            raise Refused(NO_ANSWER) from error
        assert isinstance(view, JournalView), view
        return view

    def with_resources(self, wanted: TaskFilter) -> TaskFilter:
        """Completes a caller's filter, if it names a resource."""
        return self.leader().with_resources(wanted) if wanted.resource else wanted

    def page_size(self, limit: int) -> int:
        """The size of a page that is asked for with `limit`; 0 is the largest."""
        return min(limit or self.limits.max_list, self.limits.max_list)

    async def list_tasks(
        self,
        wanted: TaskFilter,
        after: int,
        limit: int = 0,
        *,
        newest_first: bool = False,
        scope: Scope = None,
    ) -> Page:
        """One page of tasks."""
        size = self.page_size(limit)
        return await self.ask(
            Page, lambda call: ListTasks(call, wanted, after, size, newest_first, scope)
        )

    async def submit(
        self,
        specs: list[TaskSpec],
        mode: SubmitMode,
        parking_s: float | None = None,
        who: Principal = ANONYMOUS,
        stop_reasons: frozenset[ErrorReason] = frozenset(),
    ) -> Admitted:
        """Admits tasks.

        Args:
            specs: The tasks, validated and permitted.
            mode: How they belong together; `MANY` never waits for room.
            parking_s: How long to wait for room in a full pool; None = `max_wait_s`.
            who: Whose rate they use, and whose pools and tenant bound their keys.
            stop_reasons: See `Submit`.
        """
        driver = self.leader()
        now = driver.clock.now()
        parks = mode is not SubmitMode.MANY
        if parking_s is None:
            parking_s = self.limits.max_wait_s
        until = now.mono + min(YEAR, round(parking_s * SECOND))
        with self.limiter.request(may_park=parks):
            self._rates.take(who.name, len(specs), now.mono)
            try:
                admitted = await self._ask(
                    Admitted,
                    lambda call: Submit(
                        call,
                        specs,
                        mode,
                        until,
                        who.pools,
                        tenant=who.tenant,
                        stop_reasons=stop_reasons,
                    ),
                    None if parks else self.limits.request_timeout_s,
                )
            except Refused as refused:
                if refused.refusal.reason in NO_ROOM:
                    self._rates.refund(who.name, len(specs))
                raise
        if admitted.refusals:
            self._rates.refund(who.name, sum(r.reason in NO_ROOM for _, r in admitted.refusals))
        if self._tracing is not None:
            self._tracing.admitted(driver, specs, admitted, now)
        return admitted

    async def wait(self, target: TaskRef, timeout: Duration, scope: Scope = None) -> Result:
        """Waits for the end of a task; refuses with `wait_timeout` if it does not come in time."""
        ids = (target,) if isinstance(target, int) else ()
        keys = (target,) if isinstance(target, str) else ()
        async with aclosing(self.results(ids, keys, timeout, scope, outputs=True)) as stream:
            async for results in stream:
                for _, refusal in results.refusals:
                    raise Refused(refusal)
                for result in results.results:
                    return result
        raise Refused(WAIT_TIMEOUT)

    async def results(
        self,
        ids: tuple[int, ...],
        keys: tuple[str, ...],
        timeout: Duration,
        scope: Scope,
        *,
        outputs: bool,
        handover: Handover | None = None,
    ) -> AsyncGenerator[Results]:
        """The results of tasks as they come, until all have come or the time is over."""
        driver = self.leader()
        until = driver.clock.now().mono + timeout
        handover = handover or Handover(None, [])
        with self.limiter.waiter(handover):
            stream = driver.inbox.results(
                lambda call: Wait(call, ids, keys, until, scope), outputs=outputs
            )
            async with aclosing(stream):
                with self._wait_streams.registered(stream, handover, timeout / SECOND):
                    async for results in stream:
                        yield results
                        del results  # the next ones may take long

    @asynccontextmanager
    async def watch(
        self,
        wanted: WatchFilter,
        cursor: bytes = b"",
        *,
        bookmarks: bool = False,
        scope: Scope = None,
        age_ms: int = 0,
        first_try_unix_ns: int = 0,
    ) -> AsyncIterator[WatchStream]:
        """Status events after a cursor (empty = from `age_ms` ago); an unknown task is refused."""
        stream = await self.leader().watchers.open(
            wanted,
            after_cursor=cursor or None,
            bookmarks=bookmarks,
            scope=scope,
            age_ms=age_ms,
            first_try_unix_ns=first_try_unix_ns,
        )
        async with aclosing(stream):
            for _, refusal in stream.refusals:
                raise Refused(refusal)
            yield stream

    async def _ask(
        self, kind: type[A], build: Callable[[int], Event], timeout_s: float | None
    ) -> A:
        try:
            async with asyncio.timeout(timeout_s):
                answer = await self.leader().inbox.ask(build)
        except TimeoutError as error:
            raise Refused(NO_ANSWER) from error
        if isinstance(answer, Refusal):
            raise Refused(answer)
        assert isinstance(answer, kind), answer
        return answer
