"""Reads and writes a store under a term of its own, and counts what was done."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from cronoq_server.engine.model import TaskSpec
from cronoq_server.engine.mutations import DeclaredResource, Mutation, RecoveredChunk
from cronoq_server.stores.base import LATEST, Batch, Leadership, PayloadStore, Store

BATCH_ROWS: Final = 5000
BATCH_BYTES: Final = 4 * 1024 * 1024
GROUPS_MAX: Final = 1000
OTHER_KINDS: Final = "(other kinds)"


class Backlog:
    """One pass over a store.

    Attributes:
        store: The store.
        done: Tasks that were changed, or would be in a dry run, by pool and kind.
        left: Tasks that match and were not changed, by the reason.
        warnings: Consequences that the counts do not show.
    """

    def __init__(
        self,
        store: Store,
        term: Leadership,
        *,
        dry_run: bool = False,
        progress: Callable[[int], object] = lambda _: None,
    ) -> None:
        self.store = store
        self.done: Counter[tuple[str, str]] = Counter()
        self.left: Counter[str] = Counter()
        self.warnings: set[str] = set()
        self._term = term
        self._dry_run = dry_run
        self._progress = progress
        self._batch = Batch(term.position + 1)

    async def chunks(self) -> AsyncIterator[RecoveredChunk]:
        """The run-time settings, and the live tasks in id order, without large payloads."""
        store = self.store
        if isinstance(store, PayloadStore):
            pieces = store.recover_within(self._term, LATEST, lambda: 0)
        else:
            pieces = store.recover(self._term, LATEST)
        async for chunk in pieces:
            yield chunk

    async def declared_resources(self) -> dict[str, bool]:
        """Whether each resource that an application has declared counts per value."""
        return {
            row.settings.name: row.settings.per_value
            async for chunk in self.chunks()
            for row in chunk.declarations
            if isinstance(row, DeclaredResource)
        }

    def count(self, spec: TaskSpec) -> None:
        """Counts a task as changed."""
        group = (spec.pool, spec.kind)
        is_listed = group in self.done or len(self.done) < GROUPS_MAX
        self.done[group if is_listed else (spec.pool, OTHER_KINDS)] += 1

    def write(self, mutations: Sequence[Mutation]) -> None:
        """Adds mutations to the next commit."""
        if not self._dry_run:
            self._batch.add(mutations)

    @property
    def is_full(self) -> bool:
        """Whether it is time to commit."""
        return len(self._batch) >= BATCH_ROWS or self._batch.size >= BATCH_BYTES

    async def commit(self) -> None:
        """Makes what was written durable, all or none."""
        if len(self._batch):
            await self.store.commit(self._term, self._batch)
            self._batch = Batch(self._batch.position + 1)
        self._progress(self.done.total())
