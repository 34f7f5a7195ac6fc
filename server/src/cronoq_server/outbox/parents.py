"""Finds the deferred rows that wait for each other, in any outboxes.

A row waits for the rows that have its missing parent's key, of which any one will do, or else for
the head of its sequence. It is deadlocked if it leads back to itself, and to no row that can go on.
With a -> b -> c -> b, that holds for b and c. Row a must wait: if c is only behind b in a sequence,
it is admitted once b is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from cronoq_server.graphs import components
from cronoq_server.outbox.database import Entry, Row
from cronoq_server.outbox.sequences import Name


class Node(NamedTuple):
    """A waiting row."""

    outbox: str
    id: int
    key: str


class Neighbours(Protocol):
    """All outboxes of a server."""

    async def find_elsewhere(
        self, name: str, keys: Collection[str]
    ) -> dict[str, list[Entry]] | None:
        """The rows with these keys in the other outboxes, by outbox; None if one gave no answer."""

    def awaited_by(self, node: Node) -> Collection[Node]:
        """What a row waits for; empty if that is no other row, or is not known yet."""


class Awaited:
    """What the deferred rows of one pool wait for.

    Attributes:
        parents: By id, the rows that the last search has found for a row's missing parent.
        searched_at: By id, the monotonic time of that search.
        unanswered_since: By id, since when an outbox has answered no search.
    """

    def __init__(self) -> None:
        self.parents: dict[int, Collection[Node]] = {}
        self.searched_at: dict[int, float] = {}
        self.unanswered_since: dict[int, float] = {}
        self._sequences: dict[int, Name] = {}
        self._heads: dict[Name, Node] = {}

    def __bool__(self) -> bool:
        return bool(self.parents or self._sequences)

    def by(self, row_id: int) -> Collection[Node]:
        """See `Neighbours.awaited_by`."""
        name = self._sequences.get(row_id)
        head = self._heads.get(name) if name else None
        return self.parents.get(row_id, ()) if head is None or head.id == row_id else (head,)

    def note(
        self,
        outbox: str,
        rows: Sequence[Row],
        names: Mapping[int, Name],
        deferred: Collection[int],
        free: Collection[int],
    ) -> None:
        """Records a batch.

        Args:
            outbox: Its name.
            rows: In the order of their sequences.
            names: Their sequences, by id.
            deferred: The rows that were tried, and stay.
            free: The rows that have gone, or wait only for room.
        """
        for row in rows:
            name = names.get(row.id)
            if row.id in free:
                self.forget(row.id)
                if name:
                    self._heads.pop(name, None)
            elif name:
                self._sequences[row.id] = name
                if row.id in deferred:
                    self._heads[name] = Node(outbox, row.id, row.key)

    def forget(self, row_id: int) -> None:
        """Forgets a row that waits for no other any more."""
        self.parents.pop(row_id, None)
        self.searched_at.pop(row_id, None)
        self.unanswered_since.pop(row_id, None)
        name = self._sequences.pop(row_id, None)
        if name and (head := self._heads.get(name)) and head.id == row_id:
            del self._heads[name]

    def clear(self) -> None:
        """Forgets all rows."""
        self.parents.clear()
        self.searched_at.clear()
        self.unanswered_since.clear()
        self._sequences.clear()
        self._heads.clear()


def deadlocked(starts: Iterable[Node], awaited_by: Callable[[Node], Collection[Node]]) -> set[Node]:
    """The deadlocked rows among these and those that they lead to."""
    nodes = list(dict.fromkeys(starts))
    indexes = {node: index for index, node in enumerate(nodes)}
    edges: list[list[int]] = []
    while len(edges) < len(nodes):
        awaited = awaited_by(nodes[len(edges)])
        for other in awaited:
            if indexes.setdefault(other, len(nodes)) == len(nodes):
                nodes.append(other)
        edges.append([indexes[other] for other in awaited])
    component = components(edges)
    has_exit = {
        component[index]
        for index, targets in enumerate(edges)
        if {component[target] for target in targets} != {component[index]}
    }
    return {node for index, node in enumerate(nodes) if component[index] not in has_exit}
