"""Sends the submits to one pool as batched requests.

A submit goes out at the next turn of the event loop, together with all that arrived by then. Two
requests of a pool may be in flight, more if they are full; what arrives meanwhile forms the next
ones, each bounded by count and by half a message. Every caller keeps its own deadline, cancellation
and outcome.

Rules a change must keep: a caller that gave up before its request went out is not submitted; a lost
request is sent again only for tasks with a key, unless nothing was executed; a task for a full pool
is sent again alone, as a call that waits for capacity. Tasks with a sequence keep their order: only
one request with such tasks is in flight, from its first try to its last, and they travel only in
the call that older servers lack. While it waits for capacity, queued tasks of other sequences
bypass it (SR-09 of docs/internals/worker-protocol.md).
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
from collections.abc import Coroutine
from typing import Any

from google.rpc import status_pb2

from cronoq._proto import needs, tasks_pb2
from cronoq.errors import (
    BatchTooLargeError,
    CronoqError,
    DeadlineError,
    PredecessorRefusedError,
    QueueFullError,
    TooLargeError,
    UnavailableError,
    UnsupportedError,
)
from cronoq.transport._calls import (
    SUBMIT,
    SUBMIT_MANY,
    SUBMIT_TASKS,
    BackoffSeries,
    Caller,
    is_lost,
    may_repeat,
    no_answer,
    no_sequences,
)
from cronoq.transport._connection import client_closed
from cronoq.transport._status import status_error

from ._batch import Batch, HeldSequences, Member, settle_columns, settle_rows
from ._columns import as_columns, as_rows

IN_FLIGHT_MAX = 2
# Full requests gain nothing from waiting, and more of them keep a server busy during its commits.
FULL_IN_FLIGHT_MAX = 5
# Calls that park for a full pool occupy the server each; the rest wait here in order.
PARKED_MAX = 64
# While more payload bytes than this wait for a full pool, `submit_all` takes no further tasks.
PARKED_BYTES_MAX = 32 * 1024 * 1024
# With less time left, another try would only turn "queue full" into "outcome unknown".
PARK_MIN_S = 0.1
# How many requests of a pool `submit_all` fills ahead of those in flight.
FILL_AHEAD = 2
# Fewer tasks gain nothing from columns.
COLUMNS_FROM = 4
# Refused tasks of sequences are sent again in requests of this many. If each try admits only one
# task, the cost would otherwise be quadratic.
RESEND_MAX = 32
# The pause after a bypass is this multiple of its duration, so that a long queue stays cheap.
BYPASS_PAUSE_FACTOR = 10
BYPASS_PAUSE_MIN_S = 0.05
BYPASS_PAUSE_MAX_S = 1.0


class PoolBatcher:
    """Joins the submits of one event loop to one pool into requests."""

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        options = caller.options
        self._caller = caller
        self._loop = loop
        self._count_max = options.max_tasks_per_batch
        self._size_max = options.max_message_bytes // 2
        self._queue: collections.deque[Batch] = collections.deque()
        self._open: Batch | None = None
        self._is_scheduled = self._is_closed = False
        self._in_flight: set[Batch] = set()
        self._parked: collections.deque[Member] = collections.deque()
        self._parked_count = self._parked_bytes = 0
        self._was_unparked = asyncio.Event()
        self._bypassing: Batch | None = None
        self._bypass_at = 0.0
        self._knows_many = self._knows_columns = True
        self._has_left = asyncio.Event()
        self._last_error: CronoqError | None = None
        self._running: set[asyncio.Task[None]] = set()

    @property
    def is_idle(self) -> bool:
        """Whether nothing is under way."""
        return not (self._queue or self._running or self._is_scheduled)

    def _has_backlog(self) -> bool:
        """Requests that wait only to keep their order count as in flight."""
        is_ordered = any(batch.is_sequenced for batch in self._in_flight)
        spare = FULL_IN_FLIGHT_MAX - len(self._in_flight) if is_ordered else 0
        return len(self._queue) > FILL_AHEAD + spare

    def enqueue_together(self, members: list[Member]) -> None:
        """Puts tasks that fit one request into the same one."""
        size = sum([member.size for member in members])
        batch = self._open
        if (
            batch is None
            or len(batch.members) + len(members) > self._count_max
            or batch.size + size > self._size_max
        ):
            batch = self._open = Batch()
            self._queue.append(batch)
        batch.members += members
        batch.size += size
        batch.is_sequenced |= any(True for m in members if m.is_sequenced or m.is_ordered)
        self._schedule()

    def enqueue(self, member: Member) -> bool:
        """Puts a task into the next request; True if its caller should `wait_for_room`."""
        size = member.size
        batch = self._open
        is_ahead = False
        if (
            batch is None
            or len(batch.members) >= self._count_max
            or batch.size + size > self._size_max
        ):
            batch = self._open = Batch()
            self._queue.append(batch)
            self._schedule()
            is_ahead = self._has_backlog() or self._parked_bytes > PARKED_BYTES_MAX
        batch.members.append(member)
        batch.size += size
        if member.is_sequenced or member.is_ordered:
            batch.is_sequenced = True
        if len(batch.members) == self._count_max:
            self._schedule()  # A full request may leave where another had to wait.
        return is_ahead

    async def wait_for_room(self, ends_at: float) -> None:
        """Waits for requests and parked tasks to leave, at most until `ends_at`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(ends_at):
                if self._has_backlog():
                    self._has_left.clear()
                    await self._has_left.wait()
                while self._parked_bytes > PARKED_BYTES_MAX:
                    self._was_unparked.clear()
                    await self._was_unparked.wait()

    def expire(self, member: Member) -> None:
        """Ends the wait for a task whose deadline has passed."""
        member.settle(member.queue_full or self.out_of_time(may_exist=member.may_exist))

    def out_of_time(self, *, may_exist: bool) -> CronoqError:
        """The error of a task whose deadline has passed, with what held it up."""
        error: CronoqError
        if self._last_error is not None:
            error = no_answer("submit", self._last_error)
        elif may_exist:
            error = DeadlineError("submit: the deadline passed, outcome unknown")
        else:
            error = DeadlineError("submit: the deadline passed before the task was sent")
        error.executed = None if may_exist else False
        return error

    def _schedule(self) -> None:
        if not self._is_scheduled and self._may_send():
            self._is_scheduled = True
            self._loop.call_soon(self._pump)

    def _may_send(self) -> bool:
        if not self._queue or self._bypassing is not None:
            return False
        if self._queue[0].is_sequenced and any(batch.is_sequenced for batch in self._in_flight):
            return False
        is_full = len(self._queue[0].members) >= self._count_max
        return len(self._in_flight) < (FULL_IN_FLIGHT_MAX if is_full else IN_FLIGHT_MAX)

    def _pump(self) -> None:
        self._is_scheduled = False
        while self._may_send():
            batch = self._queue.popleft()
            if batch is self._open:
                self._open = None
            self._has_left.set()
            self._in_flight.add(batch)
            self._spawn(self._send(batch)).add_done_callback(
                functools.partial(self._requeue_unstarted, batch)
            )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def _requeue_unstarted(self, batch: Batch, _task: asyncio.Task[None]) -> None:
        """A task that is cancelled before its start, as at a shutdown, runs no `finally` block."""
        if batch in self._in_flight:
            self._in_flight.remove(batch)
            batch.keep_open()
            if batch.members:
                self._queue.appendleft(batch)
            self._schedule()

    async def _send(self, batch: Batch) -> None:
        try:
            backoff = BackoffSeries(self._caller.options)
            while batch.members:
                if not (self._knows_many or batch.is_sequenced):
                    self._park_all(batch)
                    return
                await self._try(batch)
                if batch.is_sequenced and batch.members and batch.members[0].queue_full:
                    await self._submit_with_bypass(batch)
                    batch.keep_open()
                elif batch.members and batch.needs_backoff:
                    await asyncio.sleep(backoff.next_delay(self._last_error))
        except Exception as error:  # noqa: BLE001 - nobody else would answer these callers
            for member in batch.members:
                member.settle(error)
        except asyncio.CancelledError:
            _fail_cancelled(batch)
            raise
        finally:
            self._in_flight.discard(batch)
            if not self._in_flight and not self._queue:
                self._last_error = None  # It says nothing about later submits.
            self._schedule()

    async def _submit_with_bypass(self, batch: Batch) -> None:
        """Sends the first task alone, and lets other sequences pass while it waits."""
        parked = self._spawn(self._submit_alone(batch.members[0]))
        while True:
            pause_s = max(0.0, self._bypass_at - self._loop.time())
            await asyncio.wait([parked], timeout=pause_s)
            if parked.done():
                return parked.result()
            began, is_decided = self._loop.time(), True
            if self._bypassing is None and not self._may_send():
                part = self._bypassing = Batch()
                self._in_flight.add(part)
                try:
                    is_decided = await self._bypass(part, batch)
                except asyncio.CancelledError:
                    _fail_cancelled(part)
                    raise
                finally:
                    self._in_flight.remove(part)
                    self._bypassing = None
                self._drop_empty()
                self._schedule()
            now = self._loop.time()
            pause_s = (now - began) * BYPASS_PAUSE_FACTOR if is_decided else BYPASS_PAUSE_MAX_S
            self._bypass_at = now + min(max(pause_s, BYPASS_PAUSE_MIN_S), BYPASS_PAUSE_MAX_S)

    async def _bypass(self, part: Batch, own: Batch) -> bool:
        """Tries the waiting tasks that are first in their sequences; False after a failure."""
        queued = list(self._queue)
        ahead = [member for batch in self._in_flight for member in batch.members]
        if not await self._find_sequences(ahead):
            return False
        held, is_decided = HeldSequences(), True
        held.add(set(ahead).difference(own.members[1:]))
        for batch in own, *queued:
            if not await self._find_sequences(batch.members):
                return False
            parked = [batch.members.pop(0)] if batch is own else []
            part.members, part.is_sequenced = batch.take_free(held), True
            batch.members[:0] = parked
            kept = len(batch.members)
            await self._try(part)
            left, part.members = part.members, []
            if left:
                held.add(left)
                is_decided &= left[0].queue_full is not None
                # Tasks that have joined meanwhile must stay behind these.
                self._put_back(batch, left, kept)
        return is_decided

    def _put_back(self, batch: Batch, left: list[Member], index: int) -> None:
        batch.is_sequenced = True
        batch.members[index:index] = left
        if len(batch.members) > self._count_max:
            count = index + len(left)
            front, batch.members = batch.members[:count], batch.members[count:]
            self._queue.insert(self._queue.index(batch), Batch(front, is_sequenced=True))

    def _drop_empty(self) -> None:
        count = len(self._queue)
        self._queue = collections.deque(batch for batch in self._queue if batch.members)
        if self._open is not None and not self._open.members:
            self._open = None
        if len(self._queue) < count:
            self._has_left.set()

    async def _find_sequences(self, members: list[Member]) -> bool:
        """False if the sequence of a task stays unknown."""
        for member in members:
            if member.place is not None and member.place.is_unknown() and not member.call.done():
                await member.find_order(self._caller)
                if member.outcome is None and member.place.is_unknown():
                    member.place.pool.allow_lookup()
                    return False
        return True

    async def _try(self, batch: Batch) -> None:
        """Sends once and leaves in the batch what has to be sent again."""
        if not await self._stop_at_gaps(batch):
            batch.needs_backoff = True
            return
        now = self._loop.time()
        calls = {member.call for member in batch.members}
        ends = [call.ends_at for call in calls if call.ends_at > now and not call.done()]
        if len(ends) < len(calls):
            for member in batch.members:
                if member.call.ends_at <= now:
                    self.expire(member)
            batch.keep_open()
        if not ends:
            return
        left = max(ends) - now
        for member in batch.members:
            member.may_exist, member.queue_full = True, None
        batch.needs_backoff = False
        is_long = len(batch.members) >= COLUMNS_FROM
        in_columns = batch.is_sequenced or (is_long and self._knows_columns)
        try:
            refused = await self._submit(batch.members, left, in_columns=in_columns)
        except UnsupportedError as error:
            if "protocol" in error.details:
                _fail_newer(batch, error)
            elif in_columns:
                self._without_columns(batch, error)
            else:
                self._knows_many = False
        except DeadlineError:
            # What stood in the way, if anything did, says more than that the time is up.
            for member in batch.members:
                self.expire(member)
            batch.members = []
        except CronoqError as error:
            error.__traceback__ = None  # Its frames hold the members, which will hold the error.
            if isinstance(error, TooLargeError | BatchTooLargeError):
                await self._find_order(batch)
            self._failed(batch, error)
        else:
            self._last_error = None
            errors = {n: status_error(status, f"tasks[{n}].") for n, status in refused.items()}
            if any(
                isinstance(e, QueueFullError | PredecessorRefusedError) for e in errors.values()
            ):
                await self._find_order(batch)
            self._refused(batch, errors)

    async def _stop_at_gaps(self, batch: Batch) -> bool:
        """Drops the tasks that must not pass a failed one; False if those are not known yet."""
        may_have_settled, is_known = batch.is_sequenced, True
        error: CronoqError | None = None
        for member in batch.members:
            if (place := member.place) is None or place.pool.first_gap[0] >= place.index:
                continue
            if (left_s := member.call.ends_at - self._loop.time()) <= 0 or member.call.done():
                continue
            may_have_settled = True
            if error is None and place.needs_lookup():
                error = await place.pool.look_up(self._caller, left_s)
            if error is None or not place.needs_lookup():
                member.refuse_if_behind_gap()
            elif not isinstance(error, UnavailableError):
                is_known = False
            elif may_repeat(error, idempotent=bool(member.key)):
                self._last_error, is_known = error, False
            else:
                member.settle(error)  # Its submit would not have waited out this outage either.
        if may_have_settled:
            batch.keep_open()
        return is_known

    async def _find_order(self, batch: Batch) -> None:
        """Marks the tasks that must stay in order, before those of a request part."""
        for member in batch.members:
            await member.find_order(self._caller)
            batch.is_sequenced |= member.is_ordered

    async def _submit(
        self, members: list[Member], timeout: float, *, in_columns: bool
    ) -> dict[int, status_pb2.Status]:
        """Settles the admitted, and returns the refusals by index."""
        channel = self._caller.connection.channel()
        if in_columns:
            response = await channel.unary(SUBMIT_TASKS, as_columns(members), timeout)
            self._knows_columns = True  # The server may have been upgraded.
            return settle_columns(members, response)
        rows = as_rows(members, tasks_pb2.SubmitManyRequest())
        return settle_rows(members, await channel.unary(SUBMIT_MANY, rows, timeout))

    def _without_columns(self, batch: Batch, error: UnsupportedError) -> None:
        """Leaves the tasks that an older server can take in rows."""
        self._knows_columns = batch.is_sequenced = False
        for member in batch.members:
            if member.is_sequenced:
                member.settle(no_sequences(error))
        batch.keep_open()

    def _failed(self, batch: Batch, error: CronoqError) -> None:
        if isinstance(error, TooLargeError | BatchTooLargeError) and len(batch.members) > 1:
            # The server's limits are below this client's; each task may fit alone.
            if batch.is_sequenced:
                self._divide(batch, 1)
            else:
                self._park_all(batch)
            return
        batch.needs_backoff = True
        final = _with_advice(error)
        for member in batch.members:
            if may_repeat(error, idempotent=bool(member.key)):
                member.may_exist = bool(member.key)  # Without one, only the unexecuted is repeated.
                member.was_lost |= is_lost(error)
            else:
                member.settle(final)
        batch.keep_open()
        # Any other answer came from a server that is there.
        self._last_error = error if isinstance(error, UnavailableError) else None

    def _refused(self, batch: Batch, errors: dict[int, CronoqError]) -> None:
        again = []
        full: dict[tuple[str, str], QueueFullError] = {}
        for index, error in errors.items():
            member = batch.members[index]
            sequence = (member.place or member).sequence
            if isinstance(error, QueueFullError):
                member.queue_full = full[sequence] = error
                member.found_no_room = True
                if "has_children" in error.details:
                    member.is_ordered = batch.is_sequenced = True
                if member.is_sequenced or member.is_ordered:
                    again.append(member)
                elif "no_wait" in error.details:
                    member.settle(error)
                else:
                    self._park(member)
            elif isinstance(error, PredecessorRefusedError):
                member.queue_full, member.may_exist = full.get(sequence), bool(member.key)
                member.is_ordered = batch.is_sequenced = True
                batch.needs_backoff |= index == 0  # No server says that of the first; do not spin.
                again.append(member)
            elif may_repeat(error, idempotent=bool(member.key)):
                member.was_lost |= is_lost(error)
                batch.needs_backoff = True
                again.append(member)
            else:
                member.settle(error)
        batch.members = again
        if batch.is_sequenced:
            self._divide(batch, RESEND_MAX)

    def _divide(self, batch: Batch, count: int) -> None:
        """Keeps `count` members; the others go next, in requests of that size."""
        if batch is self._bypassing:
            return  # Its tasks return to their own place in the queue.
        members, batch.members = batch.members, batch.members[:count]
        for start in reversed(range(count, len(members), count)):
            self._queue.appendleft(Batch(members[start : start + count], is_sequenced=True))

    def _park_all(self, batch: Batch) -> None:
        for member in batch.members:
            self._park(member)
        batch.members = []

    def _park(self, member: Member) -> None:
        self._parked.append(member)
        self._parked_bytes += len(member.payload)
        if self._parked_count < PARKED_MAX:
            self._parked_count += 1
            self._spawn(self._submit_parked()).add_done_callback(self._end_parked)

    def _end_parked(self, task: asyncio.Task[None]) -> None:
        if self._parked and not task.cancelled():  # One was parked since the task returned.
            self._spawn(self._submit_parked()).add_done_callback(self._end_parked)
        else:
            self._parked_count -= 1
            if not self._parked_count:  # Tasks are left only if the last sender was cancelled.
                for member in self._take_parked():
                    member.settle(member.queue_full or _cancelled())

    def _take_parked(self) -> list[Member]:
        parked = list(self._parked)
        self._parked.clear()
        self._parked_bytes = 0
        self._was_unparked.set()
        return parked

    async def _submit_parked(self) -> None:
        """Sends parked tasks one after the other until none is left."""
        while self._parked:
            member = self._parked.popleft()
            self._parked_bytes -= len(member.payload)
            self._was_unparked.set()
            await self._submit_alone(member)

    async def _submit_alone(self, member: Member) -> None:
        """Sends a task in a call that waits for capacity."""
        backoff = BackoffSeries(self._caller.options)
        while not await self._stop_at_gaps(Batch([member])):  # noqa: ASYNC110 - a retry
            await asyncio.sleep(backoff.next_delay(self._last_error))
        call = member.call
        if member.outcome is not None or call.done():
            return
        if member.queue_full and call.ends_at - self._loop.time() < PARK_MIN_S:
            self.expire(member)
            return
        member.queue_full, member.may_exist = None, True
        sending = self._loop.create_task(self._call_for_one(member))
        # A caller that gives up takes its parked call with it.
        call.add_done_callback(sending.cancel)
        try:
            task_id, member.duplicate = await sending
        except Exception as error:  # noqa: BLE001 - nobody else would answer this caller
            member.settle(error.with_traceback(None) if isinstance(error, CronoqError) else error)
        except asyncio.CancelledError:
            if not call.done():
                member.settle(client_closed() if self._is_closed else _cancelled())
                raise
        else:
            member.settle(task_id)
        finally:
            call.remove_done_callback(sending.cancel)

    async def _call_for_one(self, member: Member) -> tuple[int, bool]:
        """Returns the task's id, and whether it is a duplicate."""
        idempotent, ends_at = bool(member.key), member.call.ends_at
        if member.is_sequenced:
            columns = as_columns([member], tasks_pb2.SUBMIT_MODE_ONE)
            done = await self._caller.call_for_sequence(
                SUBMIT_TASKS, columns, idempotent=idempotent, ends_at=ends_at
            )
            return done.ids[0], bool(done.duplicates)
        request = tasks_pb2.SubmitRequest(kind_defaults=member.template.kind_defaults)
        member.fill(request.task)
        response = await self._caller.call(SUBMIT, request, idempotent=idempotent, ends_at=ends_at)
        return response.id, response.duplicate

    async def close(self) -> None:
        """Cancels everything in flight; waiting callers get `ClosedError`."""
        batches = (*self._in_flight, *self._queue)
        self._queue.clear()
        self._open = None
        self._has_left.set()
        self._is_closed = True
        for member in (*(m for batch in batches for m in batch.members), *self._take_parked()):
            member.settle(client_closed())
        for task in tuple(self._running):
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


def _fail_newer(batch: Batch, error: UnsupportedError) -> None:
    """Leaves the tasks that need less than the version which the server has refused."""
    version = int(error.details["protocol"])
    newer = [m for m in batch.members if needs.of_task_spec(m.template.message).version >= version]
    for member in newer or batch.members:
        member.settle(error)
    batch.keep_open()


def _cancelled() -> CronoqError:
    """For a caller that outlives its request, as when a program cancels all other tasks."""
    return _with_advice(UnavailableError("the request was cancelled"))


def _fail_cancelled(batch: Batch) -> None:
    for member in batch.members:
        member.settle(_cancelled())


def _with_advice(error: CronoqError) -> CronoqError:
    """The error of a task that is not sent again; a transport's text does not say what to do."""
    if not isinstance(error, UnavailableError):
        return error
    text = f"{error.message}; the task may exist: only a submit with a key is safe to repeat"
    advised = type(error)(text, reason=error.reason, details=error.details)
    advised.__cause__ = error.__cause__
    return advised
