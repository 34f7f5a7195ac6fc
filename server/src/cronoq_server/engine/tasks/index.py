"""Indexes of live tasks in id order, for listings.

Ids increase, so admission only appends. Ids are kept in blocks of bounded length. A finished task
stays as a tombstone until half its block is dead; then only that block is rebuilt, which bounds the
cost of a removal. Only redrive and recovery insert an id below the last one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Container, Iterator

_BLOCK_MAX = 4096


class IdIndex:
    """Ids in ascending order, with dead ones among them."""

    __slots__ = ("_block_max", "_blocks", "_dead", "_firsts", "_live", "_living")

    def __init__(self, living: Container[int], block_max: int | None = None) -> None:
        """`living` holds the ids that are live; a block has about `block_max` of them."""
        self._block_max = block_max or _BLOCK_MAX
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

    def remove(self, task_id: int) -> None:
        """Takes out a task that still lives, and so cannot stay as a tombstone."""
        self._live -= 1
        at = bisect_right(self._firsts, task_id) - 1
        block = self._blocks[at]
        del block[bisect_left(block, task_id)]
        if block:
            self._firsts[at] = block[0]
        else:
            self._rebuild(at)

    def all_left(self, ids: list[int]) -> int:
        """Notes that these tasks, in ascending order, have ended; returns how many live."""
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
