"""The scheduler's calls on engine values, as the leading process answers them."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.wiring import Api
from cronoq_server.engine import (
    HoldView,
    ListHolds,
    Page,
    Result,
    StatusEvent,
    SubmitMode,
    TaskFilter,
    TaskRef,
    TaskSpec,
    TaskView,
)
from cronoq_server.runtime import WatchFilter
from cronoq_server.runtime.refusals import Refused


class Calls:
    """Every method raises `Refused`. The type hints are also the format of forwarded calls."""

    def __init__(self, api: Api) -> None:
        self._engine = api.engine
        self._backend = api.backend  # changes go through it, for the audit log

    async def submit(self, specs: list[TaskSpec], mode: SubmitMode) -> list[int]:
        """Admits checked tasks and returns their ids."""
        return (await self._engine.submit(specs, mode)).ids

    async def submit_sequenced(self, specs: list[TaskSpec], mode: SubmitMode) -> list[int]:
        """`submit` under a name that a leader lacks if it would ignore sequences."""
        return await self.submit(specs, mode)

    async def get(self, target: TaskRef) -> TaskView:
        """Shows a task. A plain view lacks the payload if only the store has that."""
        view = await self._engine.get(target)
        if view.spec.payload:
            return view
        return (await self._engine.look_up_detail(view.task_id)).view

    async def wait(self, target: TaskRef, timeout: int) -> Result:
        """Waits for a task's end, at most `timeout` nanoseconds."""
        return await self._engine.wait(target, timeout)

    async def cancel(self, target: TaskRef) -> bool:
        """Cancels a task."""
        request = tasks_pb2.CancelRequest(task=await self._reference(target))
        return bool((await self._backend[calls.CANCEL](request)).cancelled)

    async def force_cancel(self, target: TaskRef) -> bool:
        """Cancels a task without its compensations."""
        request = tasks_pb2.CancelRequest(task=await self._reference(target), force=True)
        return bool((await self._backend[calls.CANCEL](request)).cancelled)

    async def signal(self, target: TaskRef, request: bytes) -> bool:
        """Sends a task the signal of a serialized `SignalRequest`; false for a duplicate."""
        message = tasks_pb2.SignalRequest.FromString(request)
        message.task.CopyFrom(await self._reference(target))
        return not (await self._backend[calls.SIGNAL](message)).duplicate

    async def retry(self, target: TaskRef) -> bool:
        """Requeues an ended task."""
        request = tasks_pb2.RetryRequest(task=await self._reference(target))
        return bool((await self._backend[calls.RETRY](request)).retried)

    async def redrive(self, target: TaskRef, request: bytes) -> bytes:
        """Redrives a task as a serialized `RedriveRequest` says; the response is serialized too."""
        message = tasks_pb2.RedriveRequest.FromString(request)
        message.task.CopyFrom(await self._reference(target))
        return bytes((await self._backend[calls.REDRIVE](message)).SerializeToString())

    async def reschedule(self, target: TaskRef, request: bytes) -> bytes:
        """Reschedules a task as a serialized `RescheduleRequest` says; the response is too."""
        message = tasks_pb2.RescheduleRequest.FromString(request)
        message.task.CopyFrom(await self._reference(target))
        return bytes((await self._backend[calls.RESCHEDULE](message)).SerializeToString())

    async def delete(self, target: TaskRef) -> bool:
        """Deletes an ended task."""
        request = tasks_pb2.DeleteRequest(task=await self._reference(target))
        return bool((await self._backend[calls.DELETE](request)).deleted)

    async def page(self, wanted: TaskFilter, after: int) -> Page:
        """Lists one page of tasks."""
        return await self._engine.list_tasks(self._engine.with_resources(wanted), after)

    async def holds(self, after: int) -> tuple[HoldView, ...]:
        """Lists one page of the held sequences; an empty one is the last."""
        limit = self._engine.limits.max_list
        return await self._engine.ask(tuple, lambda call: ListHolds(call, None, after, limit))

    async def release_sequence(self, request: bytes) -> bool:
        """Releases the sequence of a serialized `ReleaseSequenceRequest`."""
        message = admin_pb2.ReleaseSequenceRequest.FromString(request)
        return bool((await self._backend[calls.RELEASE_SEQUENCE](message)).released)

    async def put_schedule(self, request: bytes) -> None:
        """Puts the schedule of a serialized `RecurringRequest`."""
        message = admin_pb2.RecurringRequest.FromString(request)
        await self._backend[calls.ADD_RECURRING](message)

    async def put_sequenced_schedule(self, request: bytes) -> None:
        """`put_schedule` under a name that a leader lacks if it would ignore sequences."""
        await self.put_schedule(request)

    async def remove_schedule(self, name: str) -> bool:
        """Removes a schedule."""
        request = admin_pb2.RemoveRecurringRequest(name=name)
        return bool((await self._backend[calls.REMOVE_RECURRING](request)).removed)

    async def watch(self, wanted: WatchFilter) -> AsyncGenerator[StatusEvent]:
        """Streams status changes."""
        # `EngineClient.watch` is a generator, which a loop's shutdown may close before this one.
        async with aclosing(await self._engine.leader().watchers.open(wanted)) as stream:
            for _, refusal in stream.refusals:
                raise Refused(refusal)
            async for batch in stream:
                for event, _ in batch.events:
                    yield event

    async def _reference(self, target: TaskRef) -> task_pb2.TaskRef:
        return task_pb2.TaskRef(id=(await self._engine.get(target)).task_id)
