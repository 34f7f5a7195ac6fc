"""Finds the live children of tasks, which their ends list as on a server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cronoq_server.engine.core.records import CHILDREN_SHOWN
from cronoq_server.engine.model import Instant, TaskRef, TaskSpec
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.stores.base import LATEST

EDGES_MAX: Final = 100_000
"""Further ones are left out, since the backlog may not fit in memory."""


class LiveChildren:
    """The first children of each id or key."""

    def __init__(self) -> None:
        # With each id: the latest time at which its parent was submitted, and its scope.
        self._by_target: dict[TaskRef, list[tuple[int, Instant, TaskSpec | None]]] = {}
        self._edges = 0

    def note(self, tasks: Sequence[StoredTask]) -> None:
        """Takes live tasks, in id order."""
        for task in tasks:
            for edge in task.spec.dependencies:
                if self._edges >= EDGES_MAX:
                    return
                self._add(edge.target, task)

    def _add(self, target: TaskRef, child: StoredTask) -> None:
        known, spec = self._by_target.setdefault(target, []), child.spec
        if len(known) >= CHILDREN_SHOWN:
            return
        # A newer task may have taken over the parent's key.
        latest = child.created_at if isinstance(target, str) and not spec.await_limit else LATEST
        scope = None
        if spec.parent_scope is not None:
            scope = TaskSpec(pool="", kind="", tenant=spec.tenant, parent_scope=spec.parent_scope)
        known.append((child.task_id, latest, scope))
        self._edges += 1

    def of(self, parent: StoredTask) -> tuple[int, ...]:
        """The first children of a live task."""
        spec = parent.spec
        children = {
            child
            for target in (parent.task_id, spec.key)
            for child, latest, scope in self._by_target.get(target, ())
            if parent.task_id < child or parent.created_at <= latest
            if scope is None or scope.may_depend_on(spec.pool, spec.tenant)
        }
        return tuple(sorted(children - {parent.task_id})[:CHILDREN_SHOWN])
