"""Refuses submits whose tasks would wait for each other."""

from __future__ import annotations

from cronoq_server.engine.core.state import State
from cronoq_server.engine.dependencies.planning import PlannedTask
from cronoq_server.engine.model import ErrorReason, Refusal


def refuse_cycle(state: State, plan: list[PlannedTask]) -> Refusal | None:
    """Searches for a way from a new task back to itself along "waits for" edges."""
    graph = _WaitsFor(state, plan)
    path = graph.cycle()
    if path is None:
        return None
    return Refusal(
        ErrorReason.CYCLE,
        "dependencies: these tasks would wait for each other: " + " -> ".join(path),
        (("path", " -> ".join(path)),),
    )


class _WaitsFor:
    """The graph of open edges among new tasks and the live tasks that await their keys.

    Nodes are indexes of new tasks (minus index minus 1) and ids of live blocked tasks. Only a
    task that awaits a new task's key can lead back to it: where nobody does, no live task is
    looked at, however many there are upward.
    """

    def __init__(self, state: State, plan: list[PlannedTask]) -> None:
        self._state = state
        self._comes = any(n.spec.key in state.graph.awaited for n in plan)
        self._plan = {-n.index - 1: n for n in plan}
        self._keys = {n.spec.key: -n.index - 1 for n in plan if n.spec.key}

    def cycle(self) -> list[str] | None:
        """The names along a cycle, its first one repeated at the end; None = there is none."""
        done: set[int] = set()
        for start in self._plan:
            if start in done:
                continue
            path: list[int] = [start]
            on_path = {start}
            stack = [iter(self._parents(start))]
            while stack:
                parent = next(stack[-1], None)
                if parent is None:
                    stack.pop()
                    left = path.pop()
                    on_path.discard(left)
                    done.add(left)
                elif parent in on_path:
                    loop = [*path[path.index(parent) :], parent]
                    return [self._name(node) for node in loop]
                elif parent not in done:
                    path.append(parent)
                    on_path.add(parent)
                    stack.append(iter(self._parents(parent)))
        return None

    def _parents(self, node: int) -> list[int]:
        planned = self._plan.get(node)
        if planned is not None:
            return [
                edge.parent if edge.parent else self._keys.get(edge.key, 0)
                for edge in planned.edges
                if edge.parent or edge.key in self._keys
            ]
        task = self._state.tasks.live.get(node) if self._comes else None
        if task is None or not task.unmet:
            return []
        # Only an awaited key is resolved here: any other may have passed to another task.
        graph = self._state.graph
        parents = list(graph.parents.get(node, ()))
        for edge in task.spec.dependencies:
            key = edge.target
            if isinstance(key, str) and key in self._keys and node in graph.awaited.get(key, ()):
                parents.append(self._keys[key])
        return parents

    def _name(self, node: int) -> str:
        planned = self._plan.get(node)
        # Only by its key can others wait for a new task, so one on a cycle has a key.
        return str(node) if planned is None else repr(planned.spec.key)
