"""Redrives on the wire: where a task continues, and what it forgets."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.journal import entry_message
from cronoq_server.engine import Redriven, Rewind

LISTED_MAX = 1000
"""Members of each list in an answer."""


def read_rewind(request: tasks_pb2.RedriveRequest | tasks_pb2.RedriveManyRequest) -> Rewind | None:
    """Where the handler continues; None = where it stopped.

    Raises:
        Refused: The name is invalid, or the fields exclude each other.
    """
    if request.from_entry and request.from_start:
        raise validators.conflict("from_entry", "from_start")
    if request.from_entry:
        return Rewind(validators.word(request.from_entry, "from_entry"), request.keep_compensations)
    if request.keep_compensations:
        raise validators.invalid("keep_compensations", "needs from_entry")
    return Rewind() if request.from_start else None


def redrive_response(done: Redriven, bytes_max: int) -> tasks_pb2.RedriveResponse:
    """The answer to a redrive, with shorter lists if those would not fit into a message."""
    most = LISTED_MAX
    while (response := _response(done, most)).ByteSize() > bytes_max and most:
        most //= 2
    return response


def _response(done: Redriven, most: int) -> tasks_pb2.RedriveResponse:
    return tasks_pb2.RedriveResponse(
        redriven=done.changed,
        forgotten=(
            entry_message(replace(entry, content=b"", message=""))
            for entry in done.forgotten[:most]
        ),
        forgotten_count=len(done.forgotten),
        repeated_steps=done.repeated_steps[:most],
        dropped_signals=done.dropped_signals[:most],
        unread_signals=done.unread_signals[:most],
        redriven_subtasks=done.redriven_subtasks[:most],
        cancelled_subtasks=done.cancelled_subtasks[:most],
        repeats_failure=done.repeats_failure,
        starter_waits=done.starter_waits,
        warnings=done.warnings,
    )
