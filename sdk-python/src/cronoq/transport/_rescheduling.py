"""Reschedules on the wire."""

from __future__ import annotations

from datetime import datetime

from cronoq._codec.payload import JsonCodec
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import InvalidFieldError
from cronoq.options import Seconds
from cronoq.spec import Priority, TaskSpec
from cronoq.views import RescheduleOutcome

from ._convert import fill_spec


def write_change(
    delay: Seconds | None, not_before: datetime | None, priority: Priority | None
) -> tasks_pb2.Rescheduling:
    """A new start and priority, which are checked as those of a new task are."""
    spec = task_pb2.TaskSpec()
    fill_spec(spec, TaskSpec(delay=delay, not_before=not_before, priority=priority), JsonCodec())
    if priority is not None and not spec.priority:
        # Zero is unset on the wire, and a change with nothing set runs the task now.
        raise InvalidFieldError("priority: expected a Priority")
    return tasks_pb2.Rescheduling(
        delay_s=spec.delay_s if spec.HasField("delay_s") else None,
        not_before_unix_ns=spec.not_before_unix_ns if not_before is not None else None,
        priority=spec.priority,
    )


def read_reschedule(message: tasks_pb2.RescheduleResponse) -> RescheduleOutcome:
    """What a reschedule did."""
    return RescheduleOutcome(changed=message.changed, waiting_for=tuple(message.waiting_for))
