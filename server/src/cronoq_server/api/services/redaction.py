"""Removes payloads, outputs, step results, progress data and failures' codes and details.

Users' contents are the only `bytes` fields of the contract apart from cursors, so a field that is
added later is hidden without a change here.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager

from google.protobuf.message import Message

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.call_context import caller
from cronoq_server.api.services import Messages


def redact[M: Message](message: M) -> M:
    """Clears the contents in a message, at any depth."""
    if isinstance(message, tasks_pb2.TaskResults):  # columns cannot say that an output is absent
        for columns in message.succeeded:
            message.results.extend(
                task_pb2.TaskResult(id=task_id, status=task_pb2.TASK_STATUS_SUCCEEDED)
                for task_id in columns.ids
            )
        message.ClearField("succeeded")
    for field, value in message.ListFields():
        is_content = field.type == field.TYPE_BYTES and field.name != "cursor"
        if is_content or field.name == "output_available":
            message.ClearField(field.name)
            if isinstance(message, task_pb2.JournalEntry):
                message.content_omitted = True
        elif field.message_type is task_pb2.FailureInfo.DESCRIPTOR:
            message.ClearField(field.name)
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for part in [value] if isinstance(value, Message) else value:
                redact(part)
    return message


def redacting_call[Request, M: Message](
    call: Callable[[Request], Awaitable[M]],
) -> Callable[[Request], Awaitable[M]]:
    """Wraps a call, so that callers with `hide_contents` get redacted responses."""

    async def redacted(request: Request) -> M:
        return redact(await call(request))

    return lambda request: (redacted if caller().hide_contents else call)(request)


def redacting_stream[Request, M: Message](
    stream: Callable[[Request], Messages[M]],
) -> Callable[[Request], Messages[M]]:
    """Like `redacting_call`, for a stream of responses."""

    @asynccontextmanager
    async def redacted(request: Request) -> AsyncIterator[AsyncIterator[M]]:
        async with stream(request) as messages, aclosing(redact(m) async for m in messages) as safe:
            yield safe

    return lambda request: (redacted if caller().hide_contents else stream)(request)
