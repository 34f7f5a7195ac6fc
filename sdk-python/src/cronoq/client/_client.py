"""The async client.

Every call has a deadline (60 s by default) that includes its retries; waits have none by default. A
client can be used from any event loop and in a forked child: it detects both and sets up what it
needs there.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, overload

import msgspec

from cronoq._cancel_scopes import ignoring_repeated_cancellation
from cronoq._cancelled_reads import GuardedGenerator
from cronoq._codec.given_types import signal_type
from cronoq._codec.payload import Codec
from cronoq._hooks import HookTasks
from cronoq._proto import tasks_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.errors import (
    ClosedError,
    CronoqError,
    InvalidFieldError,
    OutputUnavailableError,
    TaskFailedError,
    WaitTimeoutError,
)
from cronoq.feeds._reader import Chunk, LogLine, read_chunks, read_logs
from cronoq.options import (
    FOREVER_S,
    Backoff,
    ClientOptions,
    Keepalive,
    OnSubmit,
    Seconds,
    Submission,
    TlsOptions,
    checked_seconds,
    or_environment,
)
from cronoq.spec import (
    NO_PAYLOAD,
    BulkAction,
    HasId,
    Priority,
    Target,
    TaskFilter,
    TaskOptions,
    TaskSpec,
    TaskStatus,
    new_key,
)
from cronoq.transport import _calls
from cronoq.transport._calls import Caller
from cronoq.transport._client_connection import Connection
from cronoq.transport._convert import (
    enum_values,
    fill_filter,
    fill_ref,
    make_spec,
    one_or_many,
    read_detail,
    read_info,
    read_redrive,
    task_id_of,
)
from cronoq.transport._endpoint import parse_configured
from cronoq.transport._rescheduling import read_reschedule, write_change
from cronoq.views import (
    BulkOutcome,
    CancelOutcome,
    RedriveOutcome,
    RescheduleOutcome,
    StatusEvent,
    TaskDetail,
    TaskInfo,
    TaskResult,
)

from ._batch import Member
from ._coalesce import SubmitCoalescer
from ._columns import EncodedTask, as_columns, as_rows
from ._figure_calls import FigureCalls
from ._gaps import SequencePlaces
from ._kind_calls import KindCalls
from ._pages import TaskPages, fill_bulk_filter, run_bulk
from ._snapshots import (
    EncodedSignal,
    NextChunk,
    have_plain_payloads,
    in_chunks,
    original_of,
    snapshot,
)
from ._submit_hook import observed
from ._waits import SharedWaits
from ._watch import watch_events

__all__ = ["Client", "TaskHandle", "TaskOptions"]

T = TypeVar("T")
_OUTBOX_POLL_S = 0.1
# Keys that wait_many looks up at a time.
_LOOKUPS_MAX = 32
# How long the server may take to answer a wait with a timeout of zero.
_POLL_LIMIT_S = 1.0


class TaskHandle:
    """A submitted task.

    Attributes:
        id: The task's id.
        key: Its key, empty if it has none.
        duplicate: True if the key was known and this submission changed nothing.
    """

    __slots__ = ("_client", "duplicate", "id", "key")

    def __init__(self, client: Client, task_id: int, key: str, duplicate: bool) -> None:
        self._client = client
        self.id = task_id
        self.key = key
        self.duplicate = duplicate

    def __repr__(self) -> str:
        return f"TaskHandle(id={self.id}, key={self.key!r}, duplicate={self.duplicate})"

    @overload
    async def result(self, *, timeout: Seconds | None = None) -> Any: ...
    @overload
    async def result(self, as_type: type[T], *, timeout: Seconds | None = None) -> T: ...
    async def result(self, as_type: Any = Any, *, timeout: Seconds | None = None) -> Any:
        """Waits for success and returns the decoded output; see `Client.result`."""
        return await self._client.result(self.id, as_type, timeout=timeout)

    async def wait(self, *, timeout: Seconds | None = None) -> TaskResult:
        """Waits until the task has ended with any status; see `Client.wait`."""
        return await self._client.wait(self.id, timeout=timeout)

    async def cancel(self, *, force: bool = False) -> bool:
        """Cancels the task; see `Client.cancel`."""
        return await self._client.cancel(self.id, force=force)

    async def signal(self, name: str, payload: Any = NO_PAYLOAD, *, id: str = "") -> bool:  # noqa: A002
        """Sends the task a signal; see `Client.signal`."""
        return await self._client.signal(self.id, name, payload, id=id)


def _id_or_key(target: Target) -> int | str:
    target = enum_values(target)
    return target if isinstance(target, str) else task_id_of(target)


class _Shared:
    """What the callers of one event loop share."""

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.pid = os.getpid()
        self.submits = SubmitCoalescer(caller, loop)
        self.waits = SharedWaits(caller, loop)
        self.hooks = HookTasks(SafeLogger("cronoq.client"))

    async def close(self) -> None:
        await self.submits.close()
        await self.waits.close()


class Client(FigureCalls, KindCalls):
    """A client of one cronoq server (or of the balancer in front of several).

    Use it as an async context manager, or call `close` at the end. All methods raise `CronoqError`
    subclasses; see `cronoq.errors`.
    """

    def __init__(
        self,
        endpoint: str | None = None,
        *,
        token: str | None = None,
        tls: TlsOptions | None = None,
        backoff: Backoff | None = None,
        connect_timeout: Seconds = 5.0,
        keepalive: Keepalive | None = None,
        codec: Codec | None = None,
        max_message_bytes: int = 4 * 1024 * 1024,
        deadline: Seconds = 60.0,
        max_wait: Seconds = 60.0,
        max_tasks_per_batch: int = 1000,
        trace_context: Callable[[], Mapping[str, str]] | None = None,
        on_submit: OnSubmit | None = None,
    ) -> None:
        """Makes a client; nothing is sent before its first call. See `ClientOptions`.

        Raises:
            EndpointError: The endpoint is malformed.
            ValueError: An option is out of its range.
        """
        endpoint, token = or_environment(endpoint, token)
        defaults = ClientOptions()
        self.options = ClientOptions(
            endpoint=endpoint,
            token=token,
            tls=tls,
            backoff=backoff or defaults.backoff,
            connect_timeout=connect_timeout,
            keepalive=keepalive or defaults.keepalive,
            codec=codec or defaults.codec,
            max_message_bytes=max_message_bytes,
            deadline=deadline,
            max_wait=max_wait,
            max_tasks_per_batch=max_tasks_per_batch,
            trace_context=trace_context,
            on_submit=on_submit,
        )
        parsed = parse_configured(endpoint, tls=tls is not None)
        super().__init__(Caller(self.options, Connection(self.options, parsed)), deadline)
        self._shared: dict[asyncio.AbstractEventLoop, _Shared] = {}

    def __repr__(self) -> str:
        return f"Client({self.options.endpoint!r})"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancels calls in flight and closes the connection; idempotent."""
        self._is_closed = True
        shared = self._shared.pop(asyncio.get_running_loop(), None)
        try:
            if shared is not None and shared.pid == os.getpid():
                with ignoring_repeated_cancellation():
                    await shared.close()
        finally:
            self._caller.connection.close()
        if shared is not None and shared.pid == os.getpid():
            await shared.hooks.wait()

    def _here(self) -> _Shared:
        """What is shared on this loop of this process, made on first use."""
        loop = asyncio.get_running_loop()
        shared = self._shared.get(loop)
        if shared is None or shared.pid != os.getpid():
            if self._is_closed:
                raise ClosedError("the client is closed")
            for gone in [other for other in self._shared.copy() if other.is_closed()]:
                self._shared.pop(gone, None)  # Other threads do the same.
            shared = self._shared[loop] = _Shared(self._caller, loop)
        return shared

    # --- submitting -------------------------------------------------------------------------------

    async def submit(
        self,
        task: str | TaskSpec,
        payload: Any = NO_PAYLOAD,
        *,
        call_deadline: Seconds | None = None,
        **options: Unpack[TaskOptions],
    ) -> TaskHandle:
        """Submits one task; concurrent submits share requests.

        Args:
            task: Kind of the task, or a whole spec (payload and options then replace its own).
            payload: Value for the handler.
            call_deadline: Deadline for this call, seconds; the client's deadline when None.
            options: Task options, see `TaskSpec`.

        Returns:
            The handle, once the task is acknowledged durably.

        Raises:
            UnavailableError: No server answered; without a key the outcome may be unknown.
            QueueFullError: The queue stayed full until shortly before the deadline.
            InvalidRequestError: The task is refused.
            UnsupportedError: It has a sequence, and the server is too old for that.
        """
        spec = make_spec(task, payload, options)
        ends_at = self._ends_at(call_deadline)
        if self.options.on_submit is None:
            return await self._submit(self._traced(spec), ends_at)
        with self._watched("submit", (spec,)) as submission:
            handle = await self._submit(self._traced(spec, submission), ends_at)
            submission.task_ids = (handle.id,)
        return handle

    async def _submit(self, spec: TaskSpec, ends_at: float) -> TaskHandle:
        (place,) = await self._here().submits.submit_all((spec,), ends_at)
        handle = self._handle(place)
        if isinstance(handle, CronoqError):
            try:
                raise handle
            finally:
                del place, handle  # A cycle through this frame would keep the payload.
        return handle

    async def submit_many(
        self, tasks: Iterable[TaskSpec], *, call_deadline: Seconds | None = None
    ) -> list[TaskHandle | CronoqError]:
        """Submits many tasks, independently: some may be refused while others are admitted.

        Tasks of one sequence are admitted in the order of the list, without those that are refused.
        After a refusal, the later ones with `hold_on_failure` get `PredecessorRefusedError`.
        The deadline covers the whole list. If `tasks` raises or the call is cancelled, what was
        sent stays admitted, so give the tasks keys.

        Returns:
            Per task, in order, its handle or the error that refused it.
        """
        return await self._submit_list(tasks, SequencePlaces(), call_deadline)

    async def _submit_list(
        self,
        tasks: Iterable[TaskSpec | NextChunk],
        sequences: SequencePlaces,
        call_deadline: Seconds | None = None,
    ) -> list[TaskHandle | CronoqError]:
        """Consecutive calls with the same `sequences` count as one list."""
        sequences.forget_declarations()
        ends_at = self._ends_at(call_deadline)
        specs: list[TaskSpec] = []
        with self._watched("submit_many", specs) as submission:
            is_traced = self.options.on_submit or self.options.trace_context
            if is_traced:
                tasks = self._traced_each(tasks, specs, submission)
            places = await self._here().submits.submit_all(tasks, ends_at, sequences)
            handles = [self._handle(place) for place in places]
            if is_traced:
                submission.task_ids = [getattr(handle, "id", 0) for handle in handles]
        return handles

    def _read_ahead(self, tasks: Iterable[TaskSpec]) -> Iterable[Sequence[TaskSpec]]:
        """The tasks in chunks that stay valid while a blocking caller reads on."""
        if isinstance(tasks, list | tuple) and self._may_encode_later(tasks):
            return [tasks]
        options = self.options
        if options.trace_context and not options.on_submit:  # The hook's context would come first.
            tasks = map(self._traced, tasks)
        snapshots = (snapshot(spec, options.codec) for spec in tasks)
        return in_chunks(snapshots, options.max_tasks_per_batch)

    def _may_encode_later(self, specs: Sequence[TaskSpec]) -> bool:
        """An `on_submit` hook runs on the loop, and may still change a payload."""
        return self.options.on_submit is not None or have_plain_payloads(specs)

    def _read_one(self, task: str | TaskSpec, payload: Any, options: TaskOptions) -> TaskSpec:
        """The task, with a payload such as a database row encoded on the caller's thread."""
        spec = make_spec(task, payload, options)
        return spec if self._may_encode_later((spec,)) else snapshot(spec, self.options.codec)

    def _read_signal(self, payload: Any) -> Any:
        """The payload of a signal, encoded on the caller's thread."""
        if payload is NO_PAYLOAD:
            return payload
        return EncodedSignal(payload, *self.options.codec.encode(payload))

    def _read_all(self, tasks: Iterable[TaskSpec]) -> Sequence[TaskSpec]:
        """The tasks, each as it was when a generator yielded it."""
        return [spec for chunk in self._read_ahead(tasks) for spec in chunk]

    def _traced_each(
        self, tasks: Iterable[TaskSpec | NextChunk], seen: list[TaskSpec], submission: Submission
    ) -> Iterator[TaskSpec | NextChunk]:
        for spec in tasks:
            if isinstance(spec, NextChunk):
                yield spec
                continue
            seen.append(original_of(spec))
            yield self._traced(spec, submission)

    @contextlib.contextmanager
    def _watched(self, operation: str, tasks: Sequence[TaskSpec]) -> Iterator[Submission]:
        """Calls the `on_submit` hook when a submission begins and ends."""
        submission = Submission(operation, tasks)
        hook = self.options.on_submit
        if hook is None:
            yield submission
            return
        with observed(hook, submission, self._here().hooks):
            yield submission

    def _traced(self, spec: TaskSpec, submission: Submission | None = None) -> TaskSpec:
        """The spec with the present trace context, if it names none and the program wants it."""
        # Anything but a spec is refused when it is encoded.
        if getattr(spec, "trace_context", ()) is not None:
            return spec
        if submission is not None and submission.trace_context is not None:
            return msgspec.structs.replace(spec, trace_context=submission.trace_context)
        ask = self.options.trace_context
        return spec if ask is None else msgspec.structs.replace(spec, trace_context=ask())

    def _handle(self, place: Member | CronoqError) -> TaskHandle | CronoqError:
        if not isinstance(place, Member):
            return place
        if isinstance(place.outcome, int):
            return TaskHandle(self, place.outcome, place.key, place.duplicate)
        assert place.outcome is not None
        if isinstance(place.outcome, CronoqError):
            return place.outcome
        raise place.outcome

    async def submit_batch(
        self, tasks: Sequence[TaskSpec], *, call_deadline: Seconds | None = None
    ) -> list[TaskHandle]:
        """Submits tasks atomically: all are admitted, or none and the error names the index.

        Tasks may depend on each other's keys in any order.
        """
        ends_at = self._ends_at(call_deadline)
        tasks = self._read_all(tasks)
        given = list(map(original_of, tasks)) if self.options.on_submit else tasks
        with self._watched("submit_batch", given) as submission:
            handles = await self._submit_batch(tasks, ends_at, submission)
            submission.task_ids = [handle.id for handle in handles]
        return handles

    async def _submit_batch(
        self, tasks: Sequence[TaskSpec], ends_at: float, submission: Submission
    ) -> list[TaskHandle]:
        encode, encoded = self._here().submits.encoder.encode, []
        for index, spec in enumerate(tasks):
            try:
                encoded.append(EncodedTask(*encode(self._traced(spec, submission))))
            except CronoqError as error:
                error.details = {**error.details, "index": str(index)}
                error.add_note(f"in tasks[{index}]")
                raise
        # With a key on each, a repetition finds the tasks of the first try.
        idempotent = all(task.key for task in encoded)
        if any(task.is_sequenced for task in encoded):
            request = as_columns(encoded, tasks_pb2.SUBMIT_MODE_BATCH)
            done = await self._caller.call_for_sequence(
                _calls.SUBMIT_TASKS, request, idempotent=idempotent, ends_at=ends_at
            )
            duplicates = set(done.duplicates)
            answers = [(task_id, index in duplicates) for index, task_id in enumerate(done.ids)]
        else:
            rows = as_rows(encoded, tasks_pb2.SubmitBatchRequest())
            response = await self._caller.call(
                _calls.SUBMIT_BATCH, rows, idempotent=idempotent, ends_at=ends_at
            )
            answers = [(answer.id, answer.duplicate) for answer in response.tasks]
        return [
            TaskHandle(self, task_id, spec.key, duplicate)
            for spec, (task_id, duplicate) in zip(tasks, answers, strict=True)
        ]

    # --- waiting ----------------------------------------------------------------------------------

    async def wait(self, target: Target, *, timeout: Seconds | None = None) -> TaskResult:
        """Waits until a task has ended with any status; concurrent waits share streams.

        Args:
            target: Id, key or handle.
            timeout: Longest wait, seconds; forever when None. Zero or less polls: it waits only
                for the server's answer, up to a second.

        Raises:
            WaitTimeoutError: The task had not ended by then.
            TaskUnknownError: There is no such task.
        """
        target = enum_values(target)
        if timeout is None and not isinstance(target, str):
            return (await self._here().waits.wait((task_id_of(target),)))[0]
        try:
            async with self._time_limit(timeout, (target,)):
                if isinstance(target, str):
                    # Shared streams answer by id.
                    target = await self._id_of(target)
                return (await self._here().waits.wait((task_id_of(target),)))[0]
        except TimeoutError as error:
            if isinstance(error, CronoqError):
                raise
            name = target if isinstance(target, str) else task_id_of(target)
            raise self._wait_timeout(f"task {name} has not ended") from error

    def _time_limit(
        self, timeout: Seconds | None, targets: Iterable[Target]
    ) -> contextlib.AbstractAsyncContextManager[object]:
        seconds = None if timeout is None else checked_seconds("timeout", timeout)
        if seconds is None or seconds > 0:
            return asyncio.timeout(seconds)
        return self._poll_limit(targets)

    @contextlib.asynccontextmanager
    async def _poll_limit(self, targets: Iterable[Target]) -> AsyncIterator[None]:
        """A time limit that expires early when one of the tasks is found to be live."""

        async def find_live() -> None:
            with contextlib.suppress(CronoqError):  # The wait itself reports errors.
                for target in targets:
                    if not (await self.get(target)).status.is_terminal and not limit.expired():
                        limit.reschedule(0)
                        return

        async with asyncio.timeout(_POLL_LIMIT_S) as limit:
            search = asyncio.create_task(find_live())
            try:
                yield
            finally:
                search.cancel()

    async def _id_of(self, key: str) -> int:
        while True:
            # A task whose row still waits in an outbox has no id yet.
            if task_id := (await self.get(key, call_deadline=FOREVER_S)).id:
                return task_id
            await asyncio.sleep(_OUTBOX_POLL_S)

    def _wait_timeout(self, text: str) -> WaitTimeoutError:
        outage = self._caller.connection.reachability.outage
        return WaitTimeoutError(f"{text} as far as is known: {outage}" if outage else text)

    async def _ids_of(self, targets: Iterable[Target]) -> list[int]:
        named = [one.id if type(one) is TaskHandle else _id_or_key(one) for one in targets]
        keys = list({one for one in named if isinstance(one, str)})
        found: dict[Any, int] = {}

        async def look_up() -> None:
            while keys:
                key = keys.pop()
                found[key] = await self._id_of(key)

        lookups = [asyncio.ensure_future(look_up()) for _ in keys[:_LOOKUPS_MAX]]
        try:
            await asyncio.gather(*lookups)
        finally:
            for lookup in lookups:
                lookup.cancel()
        return [found[one] if isinstance(one, str) else one for one in named]

    async def wait_many(
        self, targets: Iterable[Target], *, timeout: Seconds | None = None
    ) -> list[TaskResult]:
        """Waits until all of the tasks have ended and returns their results in order.

        Raises:
            WaitTimeoutError: Some had not ended by then.
            TaskUnknownError: One of them does not exist.
        """
        targets = tuple(one_or_many(targets))
        try:
            async with self._time_limit(timeout, targets):
                ids = await self._ids_of(targets)
                return await self._here().waits.wait(ids)
        except TimeoutError as error:
            if isinstance(error, CronoqError):
                raise
            raise self._wait_timeout("some tasks have not ended") from error

    @overload
    async def result(self, target: Target, *, timeout: Seconds | None = None) -> Any: ...
    @overload
    async def result(
        self, target: Target, as_type: type[T], *, timeout: Seconds | None = None
    ) -> T: ...
    async def result(
        self, target: Target, as_type: Any = Any, *, timeout: Seconds | None = None
    ) -> Any:
        """Waits for a task to succeed and returns its output.

        Args:
            target: Id, key or handle.
            as_type: Type to decode into; untyped by default.
            timeout: Longest wait, seconds; forever when None.

        Raises:
            TaskFailedError: The task ended otherwise.
            OutputUnavailableError: It succeeded, but the output is no longer kept.
            PayloadError: The output is not of that type.
            WaitTimeoutError: The task had not ended by then.
        """
        return self.decode(await self.wait(target, timeout=timeout), as_type)

    def decode(self, result: TaskResult, as_type: Any = Any) -> Any:
        """Returns the output in a result, as `result` does."""
        if result.status is not TaskStatus.SUCCEEDED:
            status = result.status.name.lower()
            raise TaskFailedError(
                result.id, status, result.message, result.superseded_by, result.failure
            )
        if result.output is None:
            if not result.output_available:
                raise OutputUnavailableError(f"the output of task {result.id} is no longer kept")
            return self.options.codec.decode(b"", "", as_type)
        return self.options.codec.decode(result.output, result.content_type, as_type)

    # --- existing tasks ---------------------------------------------------------------------------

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
        self,
        target: Target,
        *,
        force: bool = False,
        release: bool = False,
        if_ended: bool = False,
        call_deadline: Seconds | None = None,
    ) -> CancelOutcome:
        """Cancels a task, and says whether its compensations are still pending.

        Args:
            target: Id, key or handle.
            force: End it at once, skipping its compensations and those of its subtasks. If it has
                ended in another way than by a forced cancel, this also acts like `release`.
            release: End it like `force`, and let what follows it go on without waiting for its
                subtasks and aborted handlers.
            if_ended: Raise `NotTerminalError` for a live task, so that `release` spares one that
                was redriven.
            call_deadline: Deadline for this call, seconds.
        """
        request = tasks_pb2.CancelRequest(force=force, release=release, if_ended=if_ended)
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(_calls.CANCEL, request, idempotent=True, ends_at=ends_at)
        return CancelOutcome(
            cancelled=answer.cancelled, compensating=answer.compensating, released=answer.released
        )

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
            raise InvalidFieldError("signal: name and id must be valid Unicode strings") from error
        fill_ref(request.task, target)
        if payload is not NO_PAYLOAD:
            sent = payload if type(payload) is EncodedSignal else self._read_signal(payload)
            request.payload = sent.data
            request.content_type = signal_type(sent.value, content_type or "", sent.content_type)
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
        keep_compensations: bool = False,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> RedriveOutcome:
        """`retry`, with a choice of where the handler continues and a list of what is forgotten.

        Args:
            target: Id, key or handle.
            from_entry: Also forget this step or wait, and all that began after it. Their effects
                are not undone.
            from_start: Forget every entry since the last restart.
            keep_compensations: Confirm that the compensations registered before `from_entry` undo
                only steps that are kept. Without it, a redrive that would keep one is refused.
            dry_run: Answer, but change nothing.
            call_deadline: Deadline for this call, seconds.

        Raises:
            ConflictError: As `retry`.
            UnsupportedError: The server is too old for it.
        """
        request = tasks_pb2.RedriveRequest(
            from_entry=from_entry,
            from_start=from_start,
            keep_compensations=keep_compensations,
            dry_run=dry_run,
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
        keep_compensations: bool = False,
        limit: int = 0,
        after: int = 0,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> BulkOutcome:
        """Redrives all tasks that a filter finds, except subtasks; see `redrive` and `bulk`."""
        request = tasks_pb2.RedriveManyRequest(
            from_entry=from_entry,
            from_start=from_start,
            keep_compensations=keep_compensations,
            limit=limit,
            after=after,
            dry_run=dry_run,
        )
        fill_bulk_filter(request.filter, wanted)
        return await run_bulk(self._caller, request, lambda: self._ends_at(call_deadline))

    async def reschedule(
        self,
        target: Target,
        *,
        delay: Seconds | None = None,
        not_before: datetime | None = None,
        priority: Priority | None = None,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> RescheduleOutcome:
        """Runs a waiting task now, or gives it another start or priority.

        A new start replaces a delay, a fixed start, a backoff or a snooze. It skips no dependency,
        sequence or durable wait.

        Args:
            target: Id, key or handle.
            delay: The new start, in seconds from now.
            not_before: The new start as an instant.
            priority: The new priority. Given alone, it leaves the start as it is.
            dry_run: Answer, but change nothing.
            call_deadline: Deadline for this call, seconds.

        Raises:
            NotReschedulableError: It runs, or waits for something else; `details` has the `cause`.
            TaskEndedError: It has ended.
            UnsupportedError: The server is too old for it.
        """
        change = write_change(delay, not_before, priority)
        request = tasks_pb2.RescheduleRequest(change=change, dry_run=dry_run)
        fill_ref(request.task, target)
        ends_at = self._ends_at(call_deadline)
        return read_reschedule(
            await self._caller.call(_calls.RESCHEDULE, request, idempotent=dry_run, ends_at=ends_at)
        )

    async def reschedule_many(
        self,
        wanted: TaskFilter,
        *,
        delay: Seconds | None = None,
        not_before: datetime | None = None,
        priority: Priority | None = None,
        limit: int = 0,
        after: int = 0,
        dry_run: bool = False,
        call_deadline: Seconds | None = None,
    ) -> BulkOutcome:
        """Reschedules all waiting tasks that a filter finds; see `reschedule` and `bulk`."""
        change = write_change(delay, not_before, priority)
        request = tasks_pb2.RescheduleManyRequest(
            change=change, limit=limit, after=after, dry_run=dry_run
        )
        fill_bulk_filter(request.filter, wanted, refused=("keys", "tenants"))
        return await run_bulk(self._caller, request, lambda: self._ends_at(call_deadline))

    async def delete(self, target: Target, *, call_deadline: Seconds | None = None) -> bool:
        """Deletes a finished task and returns True.

        Raises:
            TaskUnknownError: There is no such task. If `details["executed"]` is "unknown", an
                earlier try, whose answer was lost, may have deleted it.
            NotTerminalError: It is live, a live task depends on it, or its outbox row may remain.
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
        fill_bulk_filter(request.filter, wanted)
        return await run_bulk(self._caller, request, lambda: self._ends_at(call_deadline))

    def list(
        self,
        wanted: TaskFilter | None = None,
        *,
        after: int = 0,
        page_size: int = 0,
        newest_first: bool = False,
        starter: int | HasId = 0,
        payload_previews: bool = False,
    ) -> TaskPages:
        """Lists tasks in id order, reading pages as you iterate.

        Args:
            wanted: Which tasks; all when None.
            after: Only tasks beyond this id.
            page_size: Tasks per request; 0 is the server's choice.
            newest_first: Highest ids first.
            starter: Only the subtasks and compensations of this task.
            payload_previews: Whether to fill in `TaskInfo.payload_preview`.
        """
        request = tasks_pb2.ListTasksRequest(
            after=after,
            limit=page_size,
            newest_first=newest_first,
            payload_previews=payload_previews,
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
        return GuardedGenerator(read_chunks(self._caller, target, as_type, after))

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
        return GuardedGenerator(
            read_logs(self._caller, target, follow=follow, after=after, attempt=attempt, last=last)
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
        return GuardedGenerator(watch_events(self._caller, request), is_endless=True)
