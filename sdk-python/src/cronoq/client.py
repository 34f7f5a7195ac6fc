"""The async client.

Every call has a deadline (60 s by default) that includes its retries; waits have none by default. A
client can be used from any event loop and in a forked child: it detects both and sets up what it
needs there.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, overload

import msgspec

from . import _calls
from ._calls import Caller
from ._coalesce import Member, SubmitCoalescer
from ._convert import (
    enum_values,
    fill_spec,
    make_spec,
    one_or_many,
    task_id_of,
)
from ._endpoint import parse_configured
from ._payload import Codec
from ._proto import tasks_pb2
from ._task_calls import TaskCalls
from ._transport import Connection
from ._waits import SharedWaits
from .errors import (
    ClosedError,
    CronoqError,
    OutputUnavailableError,
    TaskFailedError,
    WaitTimeoutError,
)
from .options import (
    FOREVER_S,
    Backoff,
    ClientOptions,
    Keepalive,
    OnSubmit,
    Seconds,
    Submission,
    TlsOptions,
    checked_seconds,
)
from .spec import (
    NO_PAYLOAD,
    Target,
    TaskOptions,
    TaskSpec,
    TaskStatus,
)
from .views import TaskResult

__all__ = ["Client", "TaskHandle", "TaskOptions"]

T = TypeVar("T")
_OUTBOX_POLL_S = 0.1
# Keys that wait_many looks up at a time.
_LOOKUPS_MAX = 32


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


def _time_limit(timeout: Seconds | None) -> asyncio.Timeout:
    return asyncio.timeout(None if timeout is None else checked_seconds("timeout", timeout))


class _Shared:
    """What the callers of one event loop share."""

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.pid = os.getpid()
        self.submits = SubmitCoalescer(caller, loop)
        self.waits = SharedWaits(caller, loop)

    async def close(self) -> None:
        await self.submits.close()
        await self.waits.close()


class Client(TaskCalls):
    """A client of one cronoq server (or of the balancer in front of several).

    Use it as an async context manager, or call `close` at the end. All methods raise `CronoqError`
    subclasses; see `cronoq.errors`.
    """

    def __init__(
        self,
        endpoint: str = "127.0.0.1:7070",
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
        super().__init__(Caller(self.options, Connection(self.options, parsed)))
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
        if shared is not None and shared.pid == os.getpid():
            await shared.close()
        self._caller.connection.close()

    def _here(self) -> _Shared:
        """What is shared on this loop of this process, made on first use."""
        loop = asyncio.get_running_loop()
        shared = self._shared.get(loop)
        if shared is None or shared.pid != os.getpid():
            if self._is_closed:
                raise ClosedError("the client is closed")
            for gone in [other for other in self._shared if other.is_closed()]:
                del self._shared[gone]
            shared = self._shared[loop] = _Shared(self._caller, loop)
        return shared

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
            QueueFullError: The queue stayed full until the deadline.
            InvalidRequestError: The task is refused.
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
            raise handle
        return handle

    async def submit_many(
        self, tasks: Iterable[TaskSpec], *, call_deadline: Seconds | None = None
    ) -> list[TaskHandle | CronoqError]:
        """Submits many tasks, independently: some may be refused while others are admitted.

        The deadline covers the whole list. If `tasks` raises or the call is cancelled, what was
        sent stays admitted, so give the tasks keys.

        Returns:
            Per task, in order, its handle or the error that refused it.
        """
        ends_at = self._ends_at(call_deadline)
        specs: list[TaskSpec] = []
        with self._watched("submit_many", specs) as submission:
            is_traced = self.options.on_submit or self.options.trace_context
            if is_traced:
                tasks = self._traced_each(tasks, specs, submission)
            places = await self._here().submits.submit_all(tasks, ends_at)
            handles = [self._handle(place) for place in places]
            if is_traced:
                submission.task_ids = [getattr(handle, "id", 0) for handle in handles]
        return handles

    def _traced_each(
        self, tasks: Iterable[TaskSpec], seen: list[TaskSpec], submission: Submission
    ) -> Iterator[TaskSpec]:
        for spec in tasks:
            seen.append(spec)
            yield self._traced(spec, submission)

    @contextlib.contextmanager
    def _watched(self, operation: str, tasks: Sequence[TaskSpec]) -> Iterator[Submission]:
        """Calls the `on_submit` hook when a submission begins and ends."""
        submission = Submission(operation, tasks)
        hook = self.options.on_submit
        if hook is None:
            yield submission
            return
        ended = hook(submission)
        try:
            yield submission
        except BaseException as error:
            ended(error)
            raise
        ended(None)

    def _traced(self, spec: TaskSpec, submission: Submission | None = None) -> TaskSpec:
        """The spec with the present trace context, if it names none and the program wants it."""
        # What is no spec is refused when it is encoded.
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
        tasks = list(tasks)  # A generator would be empty when it is read again.
        with self._watched("submit_batch", tasks) as submission:
            handles = await self._submit_batch(tasks, ends_at, submission)
            submission.task_ids = [handle.id for handle in handles]
        return handles

    async def _submit_batch(
        self, tasks: Sequence[TaskSpec], ends_at: float, submission: Submission
    ) -> list[TaskHandle]:
        request = tasks_pb2.SubmitBatchRequest()
        for index, spec in enumerate(tasks):
            try:
                fill_spec(request.tasks.add(), self._traced(spec, submission), self.options.codec)
            except CronoqError as error:
                error.details = {**error.details, "index": str(index)}
                error.add_note(f"in tasks[{index}]")
                raise
        response = await self._caller.call(
            _calls.SUBMIT_BATCH,
            request,
            # With a key on each, a repetition finds the tasks of the first try.
            idempotent=all(spec.key for spec in tasks),
            ends_at=ends_at,
        )
        return [
            TaskHandle(self, answer.id, spec.key, answer.duplicate)
            for spec, answer in zip(tasks, response.tasks, strict=True)
        ]

    async def wait(self, target: Target, *, timeout: Seconds | None = None) -> TaskResult:
        """Waits until a task has ended with any status; concurrent waits share streams.

        Args:
            target: Id, key or handle.
            timeout: Longest wait, seconds; forever when None.

        Raises:
            WaitTimeoutError: The task had not ended by then.
            TaskUnknownError: There is no such task.
        """
        target = enum_values(target)
        if timeout is None and not isinstance(target, str):
            return (await self._here().waits.wait((task_id_of(target),)))[0]
        try:
            async with _time_limit(timeout):
                if isinstance(target, str):
                    # Shared streams answer by id.
                    target = await self._id_of(target)
                return (await self._here().waits.wait((task_id_of(target),)))[0]
        except TimeoutError as error:
            if isinstance(error, CronoqError):
                raise
            raise self._wait_timeout(f"task {target} has not ended") from error

    async def _id_of(self, key: str) -> int:
        while True:
            # A task whose row still waits in an outbox has no id yet.
            if task_id := (await self.get(key, call_deadline=FOREVER_S)).id:
                return task_id
            await asyncio.sleep(_OUTBOX_POLL_S)

    def _wait_timeout(self, text: str) -> WaitTimeoutError:
        outage = self._caller.connection.reachability.outage
        return WaitTimeoutError(f"{text} as far as is known: {outage}" if outage else text)

    async def _ids_of(self, targets: Sequence[Target]) -> list[int]:
        keys = list({one for one in targets if isinstance(one, str)})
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
        if found:
            targets = [found[one] if isinstance(one, str) else one for one in targets]
        return [one.id if type(one) is TaskHandle else task_id_of(one) for one in targets]

    async def wait_many(
        self, targets: Iterable[Target], *, timeout: Seconds | None = None
    ) -> list[TaskResult]:
        """Waits until all of the tasks have ended and returns their results in order.

        Raises:
            WaitTimeoutError: Some had not ended by then.
            TaskUnknownError: One of them does not exist.
        """
        try:
            async with _time_limit(timeout):
                ids = await self._ids_of([*map(enum_values, one_or_many(targets))])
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
            raise TaskFailedError(result.id, result.status.name.lower(), result.message)
        if result.output is None:
            if not result.output_available:
                raise OutputUnavailableError(f"the output of task {result.id} is no longer kept")
            return self.options.codec.decode(b"", "", as_type)
        return self.options.codec.decode(result.output, result.content_type, as_type)
