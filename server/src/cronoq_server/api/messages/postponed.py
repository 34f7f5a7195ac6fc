"""Makes a client resend the children of the tasks that it resends in order."""

from __future__ import annotations

from collections.abc import Sequence

from google.rpc import code_pb2

from cronoq_server._proto import task_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.submission import Outcomes
from cronoq_server.engine import ErrorReason, Refusal, TaskSpec
from cronoq_server.sharding.answers import read_status

_PARENT_POSTPONED = Refusal(
    ErrorReason.PREDECESSOR_REFUSED,
    "dependencies: a parent earlier in this request was refused; send this one again after it",
)


def postpone_children(
    done: Outcomes, tasks: Sequence[TaskSpec | task_pb2.TaskSpec | Refusal]
) -> Outcomes:
    """Replaces `dependency_unknown`, which is final, where a parent is about to be resent."""
    if all(error.status.code != code_pb2.NOT_FOUND for error in done.errors):
        return done
    resent: set[str] = set()
    for error in done.errors:
        task, refusal = tasks[error.index], read_status(error.status)
        if refusal is None or isinstance(task, Refusal):
            continue
        if refusal.reason is ErrorReason.DEPENDENCY_UNKNOWN and _depends_on(task, resent):
            refusal = validators.at_index(_PARENT_POSTPONED, error.index)
            error.status.CopyFrom(to_status(refusal, submitting=True))
        waits_for_room = task.sequence and refusal.reason is ErrorReason.QUEUE_FULL
        if task.key and (waits_for_room or refusal.reason is ErrorReason.PREDECESSOR_REFUSED):
            resent.add(task.key)
    return done


def _depends_on(task: TaskSpec | task_pb2.TaskSpec, keys: set[str]) -> bool:
    if isinstance(task, TaskSpec):
        return any(edge.target in keys for edge in task.dependencies)
    return any(edge.target.key in keys for edge in task.deps)
