"""Decides whether the parents of a row can still come from some outbox."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Protocol

from cronoq_server.outbox.database import Row
from cronoq_server.outbox.sequences import Name


class Neighbours(Protocol):
    """All outboxes of a server."""

    async def waiting_elsewhere(self, name: str, keys: Collection[str]) -> set[str] | None:
        """The keys that wait in outboxes other than this one; None = one gave no answer."""

    def awaited_by(self, key: str) -> Collection[str]:
        """The keys that the deferred row with this key waits for."""


class Awaited:
    """What the deferred rows of a pool wait for: their parents, or the head of their sequence."""

    def __init__(self) -> None:
        self._parents: dict[str, Collection[str]] = {}
        self._sequences: dict[str, Name] = {}
        self._heads: dict[Name, str] = {}

    def __bool__(self) -> bool:
        return bool(self._parents or self._sequences)

    def by(self, key: str) -> Collection[str]:
        """Empty unless the row is deferred."""
        name = self._sequences.get(key)
        head = self._heads.get(name, key) if name else key
        return self._parents.get(key, ()) if head == key else (head,)

    def note(
        self,
        rows: Sequence[Row],
        names: Mapping[int, Name],
        parents: Mapping[int, Collection[str]],
        free: Collection[int],
    ) -> None:
        """Records a batch.

        Args:
            rows: In the order of their sequences.
            names: Their sequences, by id.
            parents: Those of the rows that were tried and deferred.
            free: The rows that have gone, or wait only for room.
        """
        for row in rows:
            name = names.get(row.id)
            if row.id in free:
                self._parents.pop(row.key, None)
                self._sequences.pop(row.key, None)
                if name:
                    self._heads.pop(name, None)
                continue
            if name:
                self._sequences[row.key] = name
            if row.id in parents:
                self._parents[row.key] = parents[row.id]
                if name:
                    self._heads[name] = row.key

    def clear(self) -> None:
        """Forgets all rows."""
        self._parents.clear()
        self._sequences.clear()
        self._heads.clear()


def in_cycles(keys: Iterable[str], awaited_by: Callable[[str], Collection[str]]) -> set[str]:
    """The keys that lie on or between the cycles that these lead to.

    With a -> b -> c -> b and c -> d, these are b and c. Once one of them is refused, the other may
    still come, so a must wait.
    """
    graph: dict[str, Collection[str]] = {}
    unvisited = list(keys)
    while unvisited:
        if (key := unvisited.pop()) not in graph:
            graph[key] = awaited_by(key)
            unvisited += graph[key]
    reverse: dict[str, list[str]] = {key: [] for key in graph}
    for key, awaited in graph.items():
        for other in awaited:
            reverse[other].append(key)
    return _blocked(graph) & _blocked(reverse)


def _blocked(graph: Mapping[str, Collection[str]]) -> set[str]:
    """The nodes that lead to a cycle."""
    sorter, left = TopologicalSorter(graph), set(graph)
    with suppress(CycleError):  # The sorter still yields all the others.
        sorter.prepare()
    while ready := sorter.get_ready():
        sorter.done(*ready)
        left.difference_update(ready)
    return left
