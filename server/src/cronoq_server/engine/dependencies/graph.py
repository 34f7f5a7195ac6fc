"""The table of dependencies: which live tasks wait for which parents, or for keys."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, TypeAlias

from cronoq_server.engine.core.records import CHILDREN_SHOWN, Task
from cronoq_server.engine.model import Status, TaskRef

Edge: TypeAlias = tuple[Task, int]
"""A waiting child, and the `EdgeCondition` that its parent's end must satisfy."""

CHILDREN_GONE_MIN = 64
"""Finished children tolerated in a live parent's list before it is compacted."""


class Graph:
    """Open edges, and the parents that live tasks keep in memory.

    Attributes:
        children: The open edges of each live parent. Children that have ended may still be listed.
        awaited: The edges that name a key which nobody has submitted, by key and child.
        awaiting: How many such edges each child has, if any.
        parents: The parents of each live child, in the order of its dependencies; 0 stands for one
            that it names by key and that is not stored.
        pinned: How many live children each parent has; it is not forgotten meanwhile.
        expired: Pinned parents whose retention is over.
        child_ids: For display, the first children of each parent, also after both have ended.
    """

    def __init__(self) -> None:
        self._children: dict[int, list[Edge]] = {}
        self._children_gone: dict[int, int] = {}
        self._awaited: dict[str, dict[int, list[Edge]]] = {}
        self._awaiting: dict[int, int] = {}
        self._parents: dict[int, tuple[int, ...]] = {}
        self._order: dict[int, list[TaskRef]] = {}
        self._pinned: dict[int, int] = {}
        self._expired: dict[int, None] = {}
        self._child_ids: dict[int, list[int]] = {}
        self.children: Final[Mapping[int, Sequence[Edge]]] = self._children
        self.awaited: Final[Mapping[str, Mapping[int, Sequence[Edge]]]] = self._awaited
        self.awaiting: Final[Mapping[int, int]] = self._awaiting
        self.parents: Final[Mapping[int, tuple[int, ...]]] = self._parents
        self.pinned: Final[Mapping[int, int]] = self._pinned
        self.expired: Final[Mapping[int, None]] = self._expired
        self.child_ids: Final[Mapping[int, Sequence[int]]] = self._child_ids

    def add_edge(self, parent: int, child: Task, condition: int) -> None:
        """Makes a child wait for the end of a live parent."""
        self._children.setdefault(parent, []).append((child, condition))

    def take_edges(self, parent: int) -> list[Edge]:
        """Removes and returns the edges of a parent that has ended."""
        self._children_gone.pop(parent, None)
        return self._children.pop(parent)

    def await_key(self, key: str, child: Task, condition: int) -> None:
        """Makes a child wait for a key that nobody has submitted yet."""
        self._awaited.setdefault(key, {}).setdefault(child.id, []).append((child, condition))
        self._awaiting[child.id] = self._awaiting.get(child.id, 0) + 1

    def count_down_awaiting(self, child: Task) -> None:
        """Counts down an edge that `take_awaiting` returned."""
        self._awaiting[child.id] -= 1
        if not self._awaiting[child.id]:
            del self._awaiting[child.id], self._order[child.id]

    def keep_order(self, child: int, parents: Iterable[TaskRef]) -> None:
        """Notes where the keys that a child awaits stand among the ids of its other parents."""
        self._order[child] = list(parents)

    def pin_awaited(self, child: int, key: str, parent: int) -> None:
        """Adds a parent in the place of its key; one that is named twice keeps the earlier one."""
        order = self._order[child]
        if key not in order:
            return
        order[order.index(key)] = parent
        if parent in self._parents[child]:
            del order[order.index(parent, order.index(parent) + 1)]
        else:
            self.pin(child, (parent,))
        self._parents[child] = tuple(one for one in order if isinstance(one, int))

    def take_awaiting(self, key: str) -> list[Edge]:
        """Removes and returns the edges that await a key."""
        waiting = self._awaited.pop(key, None)
        return [] if waiting is None else [edge for edges in waiting.values() for edge in edges]

    def pin(self, child: int, parents: Sequence[int]) -> None:
        """Adds to the parents of a live child."""
        self._parents[child] = (*self._parents.get(child, ()), *parents)
        for parent in parents:
            self._pinned[parent] = self._pinned.get(parent, 0) + 1
            self.show_child(parent, child)

    def remove_child(self, child: Task) -> list[int]:
        """Removes the edges of a child that has ended; returns the parents that it unpinned."""
        parents = self._parents.pop(child.id, ())
        if child.unmet:
            self._stop_awaiting(child)
            for parent in parents:
                self._child_left(parent)
        return [parent for parent in parents if self._unpin(parent)]

    def _stop_awaiting(self, child: Task) -> None:
        self._awaiting.pop(child.id, None)
        self._order.pop(child.id, None)
        for edge in child.spec.dependencies:
            if isinstance(edge.target, str) and edge.target in self._awaited:
                self._awaited[edge.target].pop(child.id, None)
                if not self._awaited[edge.target]:
                    del self._awaited[edge.target]

    def _child_left(self, parent: int) -> None:
        """Compacts a live parent's edges once most of their children have ended."""
        edges = self._children.get(parent)
        if edges is None:
            return
        gone = self._children_gone.get(parent, 0) + 1
        if gone > CHILDREN_GONE_MIN and gone * 2 > len(edges):
            edges[:] = [edge for edge in edges if edge[0].status == Status.BLOCKED]
            gone = 0
        self._children_gone[parent] = gone

    def _unpin(self, parent: int) -> bool:
        self._pinned[parent] -= 1
        if self._pinned[parent]:
            return False
        del self._pinned[parent]
        self._expired.pop(parent, None)
        return True

    def live_child(self, parent: int) -> int:
        """One live child of a pinned parent; it scans only if all the first children have ended."""
        children = chain(self._child_ids.get(parent, ()), self._parents)
        return next(child for child in children if parent in self._parents.get(child, ()))

    def mark_expired(self, parent: int) -> None:
        """Notes that the store has to keep a pinned parent beyond its retention."""
        self._expired[parent] = None

    def show_child(self, parent: int, child: int) -> None:
        """Lists a child in its parent's detail, for as long as the parent is remembered."""
        known = self._child_ids.setdefault(parent, [])
        if len(known) < CHILDREN_SHOWN and child not in known:
            known.append(child)

    def forget(self, task_id: int) -> None:
        """Drops what is left of a task that is no longer remembered."""
        self._expired.pop(task_id, None)
        self._child_ids.pop(task_id, None)

    def close(self) -> None:
        """Drops all references to tasks."""
        self._children.clear()
        self._awaited.clear()
