"""Indexes of live tasks in id order, for listings.

Ids increase, so admission only appends. Ids are kept in blocks of bounded length. A finished task
stays as a tombstone until half its block is dead; then only that block is rebuilt, which bounds the
cost of a removal. Only redrive and recovery insert an id below the last one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Container, Iterator, Sequence
from typing import TypeAlias

from cronoq_server.engine.model import TaskFilter, TaskSpec

_BLOCK_MAX = 4096


class IdIndex:
    """Ids in ascending order, with dead ones among them."""

    __slots__ = ("_block_max", "_blocks", "_dead", "_firsts", "_live", "_living")

    def __init__(self, living: Container[int], block_max: int = _BLOCK_MAX) -> None:
        """`living` holds the ids that are live; a block has about `block_max` of them."""
        self._block_max = block_max
        self._blocks: list[list[int]] = []
        self._firsts: list[int] = []  # a block has ids from its own first up to the next one's
        self._dead: list[int] = []
        self._live = 0
        self._living = living

    def __len__(self) -> int:
        """How many of them live."""
        return self._live

    def add(self, task_id: int) -> None:
        """Notes a task that lives from now on."""
        self._live += 1
        blocks = self._blocks
        if blocks and task_id <= blocks[-1][-1]:
            self._reinsert(task_id)
        elif blocks and len(blocks[-1]) < self._block_max:
            blocks[-1].append(task_id)
        else:
            self._begin(len(blocks), [task_id])

    def add_all(self, ids: list[int]) -> None:
        """`add` for ids in ascending order."""
        done = 0
        while done < len(ids):
            self.add(ids[done])
            done += 1
            block = self._blocks[-1]
            if block[-1] == ids[done - 1]:
                fitting = ids[done : done + max(0, self._block_max - len(block))]
                block += fitting
                self._live += len(fitting)
                done += len(fitting)

    def _begin(self, at: int, ids: list[int]) -> None:
        self._blocks.insert(at, ids)
        self._firsts.insert(at, ids[0])
        self._dead.insert(at, 0)

    def _reinsert(self, task_id: int) -> None:
        """An id that is lower than the last, maybe there as a dead entry."""
        at = max(0, bisect_right(self._firsts, task_id) - 1)
        block = self._blocks[at]
        place = bisect_left(block, task_id)
        if place < len(block) and block[place] == task_id:
            self._dead[at] -= 1
            return
        insort(block, task_id)
        self._firsts[at] = block[0]
        if len(block) > 2 * self._block_max:
            self._begin(at + 1, block[self._block_max :])
            del block[self._block_max :]
            self._rebuild(at + 1)
            self._rebuild(at)

    def left(self, task_id: int) -> int:
        """Notes that one of them has ended, and returns how many live."""
        self._live -= 1
        at = bisect_right(self._firsts, task_id) - 1
        self._dead[at] += 1
        if self._dead[at] * 2 > len(self._blocks[at]):
            self._rebuild(at)
        return self._live

    def all_left(self, ids: list[int]) -> int:
        """`left` for ids in ascending order."""
        end = len(ids)
        self._live -= end
        while end:
            at = bisect_right(self._firsts, ids[end - 1]) - 1
            start = bisect_left(ids, self._firsts[at], hi=end)
            self._dead[at] += end - start
            if self._dead[at] * 2 > len(self._blocks[at]):
                self._rebuild(at)
            end = start
        return self._live

    def _rebuild(self, at: int) -> None:
        living = self._living
        ids = [task_id for task_id in self._blocks[at] if task_id in living]
        if ids:
            self._blocks[at], self._firsts[at], self._dead[at] = ids, ids[0], 0
        else:
            del self._blocks[at], self._firsts[at], self._dead[at]

    def walk(self, after: int, newest_first: bool) -> Iterator[int]:
        """Ids after a cursor, including tombstones; 0 = from the beginning."""
        blocks = self._blocks
        if newest_first:
            at = bisect_left(self._firsts, after) - 1 if after else len(blocks) - 1
            for index in range(at, -1, -1):
                block = blocks[index]
                end = bisect_left(block, after) if after else len(block)
                yield from reversed(block[:end])
        else:
            for index in range(max(0, bisect_right(self._firsts, after) - 1), len(blocks)):
                block = blocks[index]
                yield from block[bisect_right(block, after) :]

    def clear(self) -> None:
        """Forgets everything."""
        for each in (self._blocks, self._firsts, self._dead):
            each.clear()
        self._live = 0


Fact: TypeAlias = str | tuple[str, str, str]
"""An indexed term: a kind, or a tuple of field, name and value."""

_COMMON_KIND = "default"


class Postings:
    """An inverted index of live tasks by kind, tenant and tag, in id order.

    The default kind and the empty tenant are not indexed: their lists would hold nearly all tasks.
    """

    __slots__ = ("_lists", "_living")

    def __init__(self, living: Container[int]) -> None:
        """`living` holds the ids that are live."""
        self._lists: dict[Fact, IdIndex] = {}
        self._living = living

    def add(self, task_id: int, spec: TaskSpec) -> None:
        """Notes a task that lives from now on."""
        lists = self._lists
        for fact in _facts(spec):
            found = lists.get(fact)
            if found is None:
                found = lists[fact] = IdIndex(self._living)
            found.add(task_id)

    def left(self, task_id: int, spec: TaskSpec) -> None:
        """Records that a task has ended, and drops lists that become empty."""
        lists = self._lists
        for fact in _facts(spec):
            if not lists[fact].left(task_id):
                del lists[fact]

    def add_all(self, ids: list[int], spec: TaskSpec) -> None:
        """`add` for similar tasks, in ascending order."""
        for fact in _facts(spec):
            if fact not in self._lists:
                self._lists[fact] = IdIndex(self._living)
            self._lists[fact].add_all(ids)

    def all_left(self, ids: list[int], spec: TaskSpec) -> None:
        """`left` for similar tasks, in ascending order."""
        for fact in _facts(spec):
            if not self._lists[fact].all_left(ids):
                del self._lists[fact]

    def narrowest(self, wanted: TaskFilter) -> IdIndex | None:
        """The shortest list that covers all matches of a filter; None = no index applies.

        A term that no task has gives an empty list.
        """
        asked: list[Fact] = [("tag", name, value) for name, value in wanted.tags]
        if len(wanted.kinds) == 1 and wanted.kinds[0] != _COMMON_KIND:
            asked.append(wanted.kinds[0])
        if len(wanted.tenants) == 1 and wanted.tenants[0]:
            asked.append(("tenant", "", wanted.tenants[0]))
        if not asked:
            return None
        lists = [self._lists.get(fact) for fact in asked]
        if any(found is None for found in lists):
            return IdIndex(self._living)
        return min((found for found in lists if found is not None), key=len)

    def clear(self) -> None:
        """Forgets everything."""
        self._lists.clear()


def _facts(spec: TaskSpec) -> Sequence[Fact]:
    if not spec.tags and not spec.tenant:
        return () if spec.kind == _COMMON_KIND else (spec.kind,)
    facts: list[Fact] = [("tag", name, value) for name, value in spec.tags] if spec.tags else []
    if spec.kind != _COMMON_KIND:
        facts.append(spec.kind)
    if spec.tenant:
        facts.append(("tenant", "", spec.tenant))
    return facts
