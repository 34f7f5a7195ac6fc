"""Makes a client resend the children of the tasks that it resends, after them."""

from __future__ import annotations

from collections.abc import Sequence

from google.rpc import code_pb2

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.submission import Outcomes
from cronoq_server.engine import ErrorReason, Refusal, TaskSpec
from cronoq_server.sharding.answers import read_status

_CHILD_CODES = (code_pb2.NOT_FOUND, code_pb2.FAILED_PRECONDITION)
_PARENT_POSTPONED = Refusal(
    ErrorReason.PREDECESSOR_REFUSED,
    "dependencies: a parent earlier in this request was refused; send this one again after it",
)


def postpone_children(
    done: Outcomes, tasks: Sequence[TaskSpec | task_pb2.TaskSpec | Refusal]
) -> Outcomes:
    """Replaces `dependency_unknown`, which is final, where a parent is about to be resent.

    A parent that met a full pool gets `has_children`, so that the client resends it first.
    """
    if all(error.status.code not in _CHILD_CODES for error in done.errors):
        return done
    if not any(_parent_keys(tasks[error.index]) for error in done.errors):
        return done
    resent: set[str] = set()
    full: dict[str, tuple[tasks_pb2.SubmitError, Refusal]] = {}
    for error in done.errors:
        task, refusal = tasks[error.index], read_status(error.status)
        if refusal is None or isinstance(task, Refusal):
            continue
        parents = resent.intersection(_parent_keys(task))
        if parents and refusal.reason is ErrorReason.DEPENDENCY_UNKNOWN:
            refusal = validators.at_index(_PARENT_POSTPONED, error.index)
            error.status.CopyFrom(to_status(refusal, submitting=True))
        if refusal.reason not in (ErrorReason.QUEUE_FULL, ErrorReason.PREDECESSOR_REFUSED):
            continue
        for key in parents & full.keys():
            _mark_parent(*full.pop(key))
        if task.key:
            resent.add(task.key)
            if refusal.reason is ErrorReason.QUEUE_FULL:
                full.setdefault(task.key, (error, refusal))
    return done


def _mark_parent(error: tasks_pb2.SubmitError, refusal: Refusal) -> None:
    marked = Refusal(refusal.reason, refusal.message, (*refusal.details, ("has_children", "true")))
    error.status.CopyFrom(to_status(marked, submitting=True))


def _parent_keys(task: TaskSpec | task_pb2.TaskSpec | Refusal) -> list[str]:
    if isinstance(task, Refusal):
        return []
    if isinstance(task, TaskSpec):
        return [edge.target for edge in task.dependencies if isinstance(edge.target, str)]
    return [edge.target.key for edge in task.deps]
