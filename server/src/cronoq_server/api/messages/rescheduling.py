"""Reschedules on the wire: what changes, and for which tasks."""

from __future__ import annotations

from msgspec.structs import replace

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.messages import validators
from cronoq_server.engine import YEAR, Instant, Priority, Rescheduling, Status, TaskFilter

_WAITING = (Status.BLOCKED, Status.SCHEDULED, Status.READY, Status.RETRYING)


def read_change(message: tasks_pb2.Rescheduling, wall: Instant) -> Rescheduling:
    """What changes; an empty message starts the task now.

    Raises:
        Refused: A value is out of range, or there are two starts.
    """
    priority = message.priority and validators.choice(message.priority, tuple(Priority), "priority")
    if message.HasField("not_before_unix_ns"):
        if message.HasField("delay_s"):
            raise validators.conflict("delay_s", "not_before_unix_ns")
        start = validators.instant(message.not_before_unix_ns, "not_before_unix_ns")
        if start > wall + YEAR:
            raise validators.invalid("not_before_unix_ns", "must be at most a year ahead")
        return Rescheduling(not_before=start, priority=priority)
    if message.HasField("delay_s") or not priority:
        return Rescheduling(validators.duration(message.delay_s, "delay_s"), priority=priority)
    return Rescheduling(priority=priority)


def only_waiting(wanted: TaskFilter, change: Rescheduling) -> TaskFilter:
    """A filter for waiting tasks.

    Raises:
        Refused: It asks for tasks that do not wait, or has no statuses for a new start.
    """
    if any(status not in _WAITING for status in wanted.statuses):
        message = "only blocked, scheduled, ready and retrying tasks can be rescheduled"
        raise validators.invalid("statuses", message)
    if wanted.ended_since is not None or wanted.ended_before is not None:
        field = "ended_before_unix_ns" if wanted.ended_since is None else "ended_since_unix_ns"
        raise validators.invalid(field, "tasks that have ended cannot be rescheduled")
    if not wanted.statuses and (change.delay is not None or change.not_before is not None):
        message = (
            "are required for a new start: retrying selects backoffs and snoozes; scheduled and "
            "blocked also select tasks that were submitted for a later time"
        )
        raise validators.invalid("statuses", message)
    return replace(wanted, statuses=wanted.statuses or _WAITING)


def audited(change: Rescheduling) -> dict[str, float | str]:
    """A change as fields of the audit log."""
    facts: dict[str, float | str] = {}
    if change.delay is not None:
        facts["delay_s"] = change.delay / 1e9
    if change.not_before is not None:
        facts["not_before_unix_ns"] = change.not_before
    if change.priority:
        facts["priority"] = Priority(change.priority).name.lower()
    return facts
