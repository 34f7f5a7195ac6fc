"""What the end of a task means for its parents and its children."""

from __future__ import annotations

from cronoq_server.engine.core.records import NotTaken, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import EdgeCondition, Status
from cronoq_server.engine.mutations import ChildLinked
from cronoq_server.engine.sequences.options import sequence_of

_FAILURES = (Status.FAILED, Status.DEAD_LETTERED)


def edge_holds(condition: int, parent_status: int) -> bool:
    """Whether a parent's terminal status satisfies an edge."""
    if condition == EdgeCondition.ON_COMPLETE:
        return True
    if condition == EdgeCondition.ON_FAILURE:
        return parent_status in _FAILURES
    return parent_status == Status.SUCCEEDED


def skip_message(parent: int, condition: int, status: int) -> str:
    """The message that explains why a child is skipped."""
    return (
        f"dependency on task {parent} ({EdgeCondition(condition).name.lower()}) can no longer "
        f"hold: it ended {Status(status).name.lower()}"
    )


def is_not_taken(state: State, parent: int, condition: int) -> bool:
    """Whether an impossible edge makes its child part of an `on_failure` branch that is not needed.

    Ask when the edge is resolved: a redrive can change the parent's end, but not a satisfied edge.
    """
    return condition == EdgeCondition.ON_FAILURE or isinstance(
        state.tasks.finished.get(parent), NotTaken
    )


def parent_ended(unit: UnitOfWork, parent: Task) -> list[tuple[Task, str]]:
    """Passes a parent's end on: satisfied edges count down, impossible ones skip the child.

    Children whose last edge holds go to `unit.unblocked`, and become ready at the end of the step.
    Those to skip are returned, each with the reason.
    """
    skipped: list[tuple[Task, str]] = []
    status = parent.status
    for child, condition in unit.state.graph.take_edges(parent.id):
        if child.status != Status.BLOCKED:
            continue
        if edge_holds(condition, status):
            ahead = ahead_of(unit.state, child)
            if ahead and child.schedule == parent.schedule:
                queue_behind(unit.state, child, ahead)
                continue
            child.unmet -= 1
            if not child.unmet:
                unit.unblocked.append(child)
        else:
            if is_not_taken(unit.state, parent.id, condition):
                unit.not_taken.add(child.id)
            skipped.append((child, skip_message(parent.id, condition, status)))
    return skipped


def ahead_of(state: State, task: Task) -> int:
    """An earlier occurrence of the same schedule that still lives; 0 = none, or no chain.

    A queued occurrence that is cancelled or missed releases nothing while earlier ones are live.
    A redriven task waits by the rule of `schedules.redriven` instead, which a put can lift.
    """
    if task.id not in state.schedules.live or len(task.spec.dependencies) != 1 or task.put_back:
        return 0
    own = sequence_of(task.spec) if task.spec.sequence else None
    if own is not None and state.schedules.has_all_in(task.schedule, own):
        return 0  # saves a scan of the backlog
    for other in state.schedules.occurrences[task.schedule]:
        if other == task.id:
            break
        # A sequence orders its own members, and may have a redriven one behind this task.
        if own is None or sequence_of(state.tasks.live[other].spec) != own:
            return other
    return 0


def queue_behind(state: State, task: Task, ahead: int) -> None:
    """Makes a chained occurrence wait for a different predecessor."""
    state.graph.add_edge(ahead, task, EdgeCondition.ON_COMPLETE)
    if ahead not in state.graph.parents.get(task.id, ()):
        pin_parents(state, task, (ahead,))


def pin_parents(state: State, child: Task, parents: tuple[int, ...]) -> None:
    """Keeps parents in memory and in the store while a child is live."""
    state.graph.pin(child.id, parents)
    for parent in parents:
        if parent and parent not in state.tasks.live and parent not in state.tasks.finished:
            state.graph.mark_expired(parent)  # only the store knows it


def save_link(unit: UnitOfWork, parent: int, child: int) -> None:
    """Has the store keep a child that is shown, and that its parent's end may not list."""
    state = unit.state
    if not state.settings.store_children or parent in state.tasks.deleted:
        return
    if child in state.graph.child_ids.get(parent, ()):
        unit.others.append(ChildLinked(parent, child))


def child_ended(unit: UnitOfWork, child: Task) -> None:
    """Removes a child's edges; a finished parent that it had kept may expire."""
    state = unit.state
    for parent in state.graph.parents.get(child.id, ()):
        if parent in state.tasks.live:
            save_link(unit, parent, child.id)
    for parent in state.graph.remove_child(child):
        if parent in state.tasks.finished:
            state.tasks.release(parent, unit.now.mono, is_stored=state.settings.store_remembers)
        elif parent not in state.tasks.live:
            state.graph.forget(parent)
