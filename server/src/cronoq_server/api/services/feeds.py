"""`ReadFeed` and `PollLive`, answered by this server's own shard.

A feed is read only through its task, so that of a deleted or foreign task is unknown. All readers
of a task share one wait for its end; while that stands, a read does not ask the engine. A poll
never does: it declines tasks without such a wait, unless the wait has just seen them succeed.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from itertools import count
from typing import Final

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.access.auth import Principal
from cronoq_server.api.call_context import call_context
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import (
    SECOND,
    EntryKind,
    ErrorReason,
    Instant,
    Outcome,
    Refusal,
    Status,
    TaskDetail,
    TaskRef,
    TaskView,
)
from cronoq_server.feeds.blocks import LIVE, LOG, NUMBER_MAX, Block, Position
from cronoq_server.feeds.buffer import FeedBuffer
from cronoq_server.feeds.losses import SPAN
from cronoq_server.feeds.service import Feeds
from cronoq_server.feeds.throttle import slices
from cronoq_server.runtime.refusals import NOT_LEADER, Refused, task_unknown

PART_BYTES: Final = 192 * 1024
"""Most bytes of entries in an answer; fits the lowest `max_message_bytes`."""

END_WAIT: Final = 30 * SECOND
"""How long the wait for a task's end stands before readers have to renew it."""

POLL_POSITIONS_MAX: Final = 1000
POSITIONS_PER_STEP: Final = 64
POLL_IDLE_S = 5.0
"""A feed that has been silent for this long is cheaper to wait for than to poll."""

POLL_BYTES_MAX: Final = 16 * 1024
"""A longer backlog is worth a read of its own."""

ENDED_FOR_S = 5.0
"""For this long after a task's end, polls are told of it."""

UNREPORTED: Final = frozenset(
    {
        Outcome.CANCELLED_BY_CLIENT,
        Outcome.TIMED_OUT,
        Outcome.LEASE_EXPIRED,
        Outcome.WORKER_LOST,
        Outcome.LEADER_LOST,
    }
)
"""Only a worker's report proves that all entries have arrived, and these ends have none."""

WAITS: Final = (EntryKind.SLEEP, EntryKind.RECEIVE, EntryKind.SUBTASK)

DISABLED: Final = Refusal(
    ErrorReason.UNSUPPORTED, "logs and live output are disabled on this server (feeds.enabled)"
)
NO_LOGS_FOR_TENANTS: Final = Refusal(
    ErrorReason.TENANT_NOT_ALLOWED,
    "this credential is bound to a tenant: it may read live output, but no logs",
)
MIXED_OUTPUT: Final = Refusal(
    ErrorReason.CURSOR_UNKNOWN,
    "an attempt ran twice under one number, after a loss in the store, and the live output of both "
    "runs is mixed: discard the chunks, and wait for the task's result",
)
LOST_POSITION: Final = Refusal(
    ErrorReason.CURSOR_UNKNOWN,
    "this position may be of an attempt that the store has lost in a failover or a restore: "
    "discard what was read, and read from the start",
)


class _Task:
    """What readers know of a task.

    Attributes:
        ended: Its final status, or 0.
        complete_at: The loop time before which its end is not told; see `Feeds.complete_at`.
        feed: The live output that polls continue.
        numbering: Set if it is older than a fork of the store.
        recorded_from: The first attempt that is known to have an entry in its journal.
    """

    __slots__ = (
        "complete_at",
        "created_at",
        "ended",
        "feed",
        "generation",
        "key",
        "numbering",
        "recorded_from",
        "refusal",
        "tenant",
        "waiting",
    )

    def __init__(self, view: TaskView, feeds: Feeds) -> None:
        self.complete_at = feeds.complete_at(view.finished_at)
        self.key = (view.task_id, view.spec.pool)
        self.numbering = None if feeds.losses is None else feeds.losses.numbering(view)
        self.created_at = view.created_at
        self.generation = view.journal_generation
        self.recorded_from = NUMBER_MAX
        self.tenant = view.spec.tenant
        self.ended = view.status if view.status >= Status.SUCCEEDED else 0
        self.feed: FeedBuffer | None = None
        self.refusal: Refusal | None = None
        self.waiting: asyncio.Task[None] | None = None

    def is_visible_to(self, who: Principal) -> bool:
        return who.may_use(self.key[1]) and who.tenant in (None, self.tenant)


class FeedCalls:
    """The feed calls of `cronoq.v1.Tasks`."""

    def __init__(self, engine: EngineClient, reader: SpecReader, feeds: Feeds) -> None:
        self._engine = engine
        self._reader = reader
        self._feeds = feeds
        self._awaited: dict[TaskRef, _Task] = {}  # by id
        self._just_ended: dict[int, _Task] = {}

    async def read_feed(self, request: tasks_pb2.ReadFeedRequest) -> tasks_pb2.FeedPart:
        """The entries after a position; waits for some, or for the task's end."""
        feed = validators.choice(request.feed, (LOG, LIVE), "feed")
        wait_s = feed_wait_s(self._reader, request)
        who = call_context().who
        if feed == LOG and who.tenant is not None:
            raise Refused(NO_LOGS_FOR_TENANTS)
        task = await self._find(who, self._reader.reference(request.task))
        position = Position(request.attempt, min(request.after, NUMBER_MAX))
        if task.numbering is not None:
            if (resolved := task.numbering.resolve(position)) is None:
                raise Refused(LOST_POSITION)
            position = resolved
        with self._engine.limiter.waiter():
            if request.last:
                tail = await self._feeds.before_last(feed, task.key, request.attempt, request.last)
                position = max(position, tail)
            max_bytes = min(request.max_bytes or PART_BYTES, PART_BYTES)
            part = await self._read(task, feed, position, max_bytes, wait_s)
            if feed == LIVE and part.continues:
                part.continues = not await self._skips_fresh_start(task, position, part.attempt)
                if not (
                    part.continues or position.attempt
                ):  # nothing before it belongs to the text
                    part.missed = part.first - 1
            if feed == LIVE and part.continues and not part.missed:
                part.missed = int(await self._skips_lost_attempt(task, position, part.attempt))
            # A reader that does not wait stops here, even if a new leader still withholds the end.
            stops = feed == LOG and bool(task.ended) and not (wait_s or part.count)
            incomplete = await self._incomplete(task, feed, position, part, stops=stops)
            part.incomplete_attempts.extend(incomplete)
        if task.numbering is not None and part.count:
            part.first += task.numbering.base
        return part

    async def poll_live(self, request: tasks_pb2.PollLiveRequest) -> tasks_pb2.PollLiveResponse:
        """The chunks that directly follow many positions; declines whatever needs more."""
        ids, attempts, afters = polled_columns(request)
        self._engine.leader()
        who, awaited, just_ended = call_context().who, self._awaited, self._just_ended
        sees_all = who.pools is None and who.tenant is None
        active_since, room = time.monotonic() - POLL_IDLE_S, poll_bytes_max(self._engine.limits)
        indexes, counts, entries, declined, ended, statuses = [], [], [], [], [], []
        async for some in slices(len(ids), POSITIONS_PER_STEP):
            for index, task_id, attempt, shown in zip(
                count(some.start), ids[some], attempts[some], afters[some]
            ):
                task = awaited.get(task_id) or just_ended.get(task_id)
                if (
                    task is None
                    or (feed := task.feed) is None
                    or feed.attempt != attempt
                    or feed.is_mixed
                    or task.ended > Status.SUCCEEDED  # its end may be missing
                    or not (feed.is_newest and (sees_all or task.is_visible_to(who)))
                ):
                    declined.append(index)
                    continue
                after = shown
                if task.numbering is not None:
                    after -= task.numbering.base
                    if not 0 <= after < SPAN:
                        declined.append(index)
                        continue
                if feed.last > after:
                    if not (tail := feed.tail(after, POLL_BYTES_MAX)):
                        declined.append(index)
                    if not tail or (room := room - len(tail)) < 0:
                        continue
                    indexes.append(index)
                    counts.append(feed.last - after)
                    entries.append(tail)
                elif feed.written_at < active_since and not task.ended:
                    declined.append(index)
                if task.ended:
                    ended.append(index)
                    statuses.append(task.ended)
        return tasks_pb2.PollLiveResponse(
            indexes=indexes,
            counts=counts,
            entries=entries,
            declined=declined,
            ended=ended,
            statuses=statuses,  # type: ignore[arg-type]
        )

    async def _find(self, who: Principal, target: TaskRef) -> _Task:
        task = self._awaited.get(target)
        if task is None:
            task = _Task(await self._engine.get(target, who.pools), self._feeds)
        if not task.is_visible_to(who):
            raise Refused(task_unknown(target))
        return task

    async def _read(
        self, task: _Task, feed: int, position: Position, max_bytes: int, wait_s: float
    ) -> tasks_pb2.FeedPart:
        loop, key = asyncio.get_running_loop(), task.key
        until = loop.time() + wait_s
        with self._feeds.readers.subscribed(feed, key) as changed:
            while True:
                if not self._feeds.enabled:
                    self._engine.leader()  # a server that no longer leads says that instead
                    # Feeds close a moment before that, and a reader must go on at the next leader.
                    raise Refused(NOT_LEADER if self._feeds.was_enabled else DISABLED)
                if feed == LIVE and self._feeds.live.is_mixed(key, position.attempt):
                    raise Refused(MIXED_OUTPUT)
                changed.clear()
                # Before the read: entries arrive ahead of the end.
                ended = task.ended if loop.time() >= task.complete_at else 0
                block = await self._feeds.read(feed, key, position, max_bytes)
                if block is not None:
                    part = _part(key[0], block, position)
                    if feed == LIVE:
                        self._complete_live(part, task, position, ended)
                        if wait_s and not task.ended and task.refusal is None:
                            self._await_end(task).feed = self._feeds.live.newest(key)  # for polls
                    return part
                if task.refusal is not None:
                    raise Refused(task.refusal)
                if ended or loop.time() >= until:
                    return tasks_pb2.FeedPart(task_id=key[0], ended=ended)  # type: ignore[arg-type]
                if not task.ended:
                    task = self._await_end(task)
                wake_at = min(until, task.complete_at) if task.ended else until
                timer = loop.call_at(wake_at, changed.set)
                try:
                    await changed.wait()
                finally:
                    timer.cancel()

    async def _incomplete(
        self, task: _Task, feed: int, position: Position, part: tasks_pb2.FeedPart, *, stops: bool
    ) -> list[int]:
        """The attempts that a part leaves behind, and whose last entries may be missing.

        Of live output only the last counts, since a retry emits again what was not recorded.
        If it is silent, the latest attempt whose recorded output may be gone counts instead.
        """
        is_last = part.ended or stops
        if not (is_last or (feed == LOG and part.attempt > max(position.attempt, 1))):
            return []
        is_answer = feed == LIVE and part.ended == task_pb2.TASK_STATUS_SUCCEEDED
        if is_answer and not self._feeds.live.may_have_dropped(task.created_at):
            return []
        if (detail := await self._detail(task)) is None:
            return []
        last, started_at = detail.view.attempt, detail.view.started_at
        found = {past.number for past in detail.attempts if past.outcome in UNREPORTED}
        if last and self._feeds.may_lack_end(feed, task.key, last, started_at or task.created_at):
            found.add(last)
        if feed == LIVE and last not in found:
            has_output = self._feeds.live.newest(task.key) is not None
            starts = _recorded_starts(detail, position.attempt, last, has_output=has_output)
            if erased := self._last_erased(detail, position.attempt, last):
                starts[erased] = task.created_at
            return sorted(
                number
                for number, began_at in starts.items()
                if self._feeds.may_lack_end(LIVE, task.key, number, began_at)
            )[-1:]
        if feed == LOG:
            found |= await self._feeds.unstored(_spans(detail))
        start = position.attempt if feed == LOG else max(position.attempt, last)
        stop = last + 1 if is_last else part.attempt
        return sorted(number for number in found if start <= number < stop)

    async def _skips_fresh_start(self, task: _Task, position: Position, attempt: int) -> bool:
        """Whether a redrive has forgotten all that was recorded up to a position's attempt.

        Workers cannot tell: forgotten rows count as a journal, and an attempt may emit nothing.
        """
        if not (task.generation and position.attempt < min(attempt, task.recorded_from)):
            return False
        if (detail := await self._detail(task)) is None:
            return False
        for entry in detail.journal:
            if entry.kind == EntryKind.RESTART:  # the text goes on across it
                task.recorded_from = min(task.recorded_from, entry.opened_in)
            elif entry.kind != EntryKind.SIGNAL:
                began = (entry.opened_in or entry.attempt) - max(0, entry.tries - 1)
                task.recorded_from = min(task.recorded_from, began)
        # Attempts before a later redrive have continued each other.
        fresh = min(task.recorded_from, detail.view.attempt)
        # A new reader that finds a later attempt first must still learn what was lost since.
        return position.attempt < fresh <= attempt and (position.attempt > 0 or fresh == attempt)

    async def _skips_lost_attempt(self, task: _Task, position: Position, attempt: int) -> bool:
        """Whether a former leader may have had output between a position and a later attempt.

        Each worker resends its own attempts, so one can be missing between two that are here.
        """
        start, is_older = position.attempt + 1, self._feeds.is_before_leadership
        if attempt <= start or not is_older(task.created_at):
            return False
        if (detail := await self._detail(task)) is None:
            return False
        if self._last_erased(detail, start, attempt):
            return True
        return any(map(is_older, _recorded_starts(detail, start, attempt).values()))

    def _last_erased(self, detail: TaskDetail, start: int, stop: int) -> int:
        """A former leader's last attempt in this range whose journal a restart erased; 0 = none."""
        restart = next((one for one in detail.journal if one.kind == EntryKind.RESTART), None)
        if restart is None:
            return 0
        last = min(restart.attempt, stop - 1)
        if not self._feeds.is_before_leadership(restart.at):
            last = min(last, self._feeds.former.last(detail.view.task_id))
        return last if last >= start else 0

    async def _detail(self, task: _Task) -> TaskDetail | None:
        try:
            return await self._engine.look_up_detail(task.key[0])
        except Refused as refused:
            if refused.refusal.reason != ErrorReason.TASK_UNKNOWN:
                raise
            return None  # deleted or expired since it ended

    def _complete_live(
        self, part: tasks_pb2.FeedPart, task: _Task, position: Position, ended: int
    ) -> None:
        """Adds what earlier attempts lost, and the task's end if nothing follows."""
        live = self._feeds.live
        if part.continues:
            part.missed += live.lost_between(task.key, task.created_at, position, part.attempt)
        feed = live.newest(task.key)
        if feed and (part.attempt, part.first + part.count - 1) == (feed.attempt, feed.last):
            part.ended = ended  # type: ignore[assignment]

    def _await_end(self, task: _Task) -> _Task:
        """Makes sure that the task's end wakes its readers; returns what they share."""
        task = self._awaited.setdefault(task.key[0], task)
        if task.waiting is None:
            self._just_ended.pop(task.key[0], None)  # it was redriven
            task.waiting = asyncio.create_task(self._wait(task))
        return task

    async def _wait(self, task: _Task) -> None:
        task_id = task.key[0]
        try:
            while True:
                stream = self._engine.results((task_id,), (), END_WAIT, None, outputs=False)
                async with aclosing(stream):
                    async for results in stream:
                        for result in results.results:
                            task.ended = result.status
                        for _, refusal in results.refusals:
                            task.refusal = refusal
                is_active = task.feed and task.feed.written_at >= time.monotonic() - POLL_IDLE_S
                if task.ended or task.refusal is not None or not is_active:
                    break
        except Refused as refused:
            task.refusal = refused.refusal
        finally:
            task.waiting = None
            del self._awaited[task_id]
            if task.ended and task.feed is not None:
                self._just_ended[task_id] = task
                asyncio.get_running_loop().call_later(
                    ENDED_FOR_S, self._just_ended.pop, task_id, None
                )
            for feed in (LOG, LIVE):
                self._feeds.readers.wake(feed, (task.key,))


def feed_wait_s(reader: SpecReader, request: tasks_pb2.ReadFeedRequest) -> float:
    """How long a read may wait, so that its empty answer arrives before the caller's deadline."""
    wait_s = reader.timeout(request, "wait_s") / SECOND
    within_s = call_context().answer_within_s()
    return wait_s if within_s is None else min(wait_s, within_s)


def polled_columns(request: tasks_pb2.PollLiveRequest) -> tuple[list[int], list[int], list[int]]:
    """The tasks, attempts and numbers of a poll's positions."""
    size = len(request.task_ids)
    if size > POLL_POSITIONS_MAX:
        raise validators.invalid("task_ids", f"may have at most {POLL_POSITIONS_MAX} elements")
    if not size == len(request.attempts) == len(request.afters):
        raise validators.invalid("task_ids", "must be as many as attempts and afters")
    return request.task_ids[:], request.attempts[:], request.afters[:]


def poll_bytes_max(limits: LimitsConfig) -> int:
    """Most bytes of entries in the answer to a poll."""
    return min(1024 * 1024, limits.max_message_bytes * 3 // 4)


def _spans(detail: TaskDetail) -> dict[int, tuple[Instant, Instant]]:
    """The start and end of each attempt that has left a trace, by its number."""
    view = detail.view
    spans = {past.number: (past.started_at, past.ended_at) for past in detail.attempts}
    # An attempt that suspended its task ended when its waits opened, and began after earlier ones.
    woken_at = view.created_at
    for entry in detail.journal:
        if entry.kind in WAITS:
            ended_at = entry.began_at or entry.at
            spans.setdefault(entry.attempt, (min(woken_at, ended_at), ended_at))
            woken_at = entry.at
    if view.attempt and view.finished_at is not None:
        spans.setdefault(view.attempt, (view.started_at or view.created_at, view.finished_at))
    # One that a stopping worker handed back has left only its steps.
    for entry in reversed(detail.journal):
        if entry.kind == EntryKind.STEP and entry.attempt < view.attempt:
            spans.setdefault(entry.attempt, (view.created_at, entry.at))
    return spans


def _recorded_starts(
    detail: TaskDetail, start: int, stop: int, *, has_output: bool = True
) -> dict[int, Instant]:
    """The earliest start of each attempt in this range of numbers that wrote to the journal.

    A restart erases the times before it. If some output is here, its own time counts; otherwise
    a task that outlived a leader would report a loss at each restart from then on.
    """
    starts = {past.number: past.started_at for past in detail.attempts}
    ends = {past.number: past.ended_at for past in detail.attempts}
    recorded = {entry.attempt for entry in detail.journal if entry.kind != EntryKind.SIGNAL}
    for entry in detail.journal:
        if entry.kind in (*WAITS, EntryKind.RESTART):
            ends[entry.attempt] = max(entry.at, ends.get(entry.attempt, 0))
        if entry.kind == EntryKind.RESTART and has_output:
            starts[entry.attempt] = entry.at
    earliest = detail.view.created_at
    for number in sorted({*recorded, *ends}):
        starts.setdefault(number, earliest)
        earliest = max(earliest, ends.get(number, 0))
    return {number: starts[number] for number in recorded if max(start, 1) <= number < stop}


def _part(task_id: int, block: Block, position: Position) -> tasks_pb2.FeedPart:
    seen = position.number if block.attempt == position.attempt else 0
    return tasks_pb2.FeedPart(
        task_id=task_id,
        attempt=block.attempt,
        first=block.first,
        count=block.last - block.first + 1,
        entries=block.entries,
        missed=block.first - seen - 1,
        continues=block.continues,
    )
