"""The scheduler's calls on engine values, as the leading process answers them."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from cronoq_server._proto import admin_pb2
from cronoq_server.api.admin_convert import read_schedule
from cronoq_server.api.admin_service import AdminService
from cronoq_server.api.auth import ANONYMOUS
from cronoq_server.api.service import Service
from cronoq_server.api.specs import SpecReader
from cronoq_server.engine import (
    Page,
    Result,
    StatusEvent,
    SubmitMode,
    TaskFilter,
    TaskRef,
    TaskSpec,
    TaskView,
)
from cronoq_server.runtime import Refused, WatchFilter


class Calls:
    """Every method raises `Refused`. The type hints are also the format of forwarded calls."""

    def __init__(self, service: Service, reader: SpecReader) -> None:
        self._service = service
        self._admin = AdminService(service)
        self._reader = reader

    async def submit(self, specs: list[TaskSpec], mode: SubmitMode) -> list[int]:
        """Admits checked tasks and returns their ids."""
        return (await self._service.submit(ANONYMOUS, specs, mode, None)).ids

    async def get(self, target: TaskRef) -> TaskView:
        """Shows a task."""
        return await self._service.get(ANONYMOUS, target)

    async def wait(self, target: TaskRef, timeout: int) -> Result:
        """Waits for a task's end, at most `timeout` nanoseconds."""
        return await self._service.wait(ANONYMOUS, target, timeout)

    async def cancel(self, target: TaskRef) -> bool:
        """Cancels a task."""
        return await self._service.cancel(ANONYMOUS, target)

    async def retry(self, target: TaskRef) -> bool:
        """Requeues an ended task."""
        return await self._service.retry(ANONYMOUS, target)

    async def delete(self, target: TaskRef) -> bool:
        """Deletes an ended task."""
        return await self._service.delete(ANONYMOUS, target)

    async def page(self, wanted: TaskFilter, after: int) -> Page:
        """Lists one page of tasks."""
        return await self._service.list_tasks(ANONYMOUS, wanted, after=after, limit=0)

    async def put_schedule(self, request: bytes) -> None:
        """Puts the schedule of a serialized `RecurringRequest`."""
        message = admin_pb2.RecurringRequest.FromString(request)
        spec, calendar = read_schedule(message, self._reader, self._service.limits.max_key_len)
        await self._admin.put_schedule(ANONYMOUS, spec, calendar, paused=False)

    async def remove_schedule(self, name: str) -> bool:
        """Removes a schedule."""
        return await self._admin.remove_schedule(ANONYMOUS, name, "")

    async def watch(self, wanted: WatchFilter) -> AsyncGenerator[StatusEvent, None]:
        """Streams status changes."""
        stream = await self._service.watch(ANONYMOUS, wanted, b"", bookmarks=False)
        try:
            for _, refusal in stream.refusals:
                raise Refused(refusal)
            async for batch in stream:
                for event, _ in batch.events:
                    yield event
        finally:
            await stream.aclose()
