"""Orders a page of a bulk redrive, so that no child is checked against its parent's old end.

Pages are in id order, but a batch or an awaited key can give a parent a higher id than its child.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from heapq import heappop, heappush

from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.sequences.options import name_digest, sequence_of


class HeldBack:
    """The tasks that would run too early, since a page cannot redrive a parent beyond it.

    Attributes:
        added: The ids of those on this page, and the digests of their sequences.
    """

    def __init__(self, later_parents: Container[int], earlier: Container[int | bytes]) -> None:
        self.added: dict[int | bytes, None] = {}
        self._blockers = (later_parents, earlier, self.added)

    def add_if_early(self, task: StoredTask, parents: set[int]) -> bool:
        """Holds back a task that follows a later parent, or a task that is held back."""
        sequence = (name_digest(*sequence_of(task.spec)),) if task.spec.sequence else ()
        if not any(one in known for one in (*parents, *sequence) for known in self._blockers):
            return False
        self.added.update(dict.fromkeys((task.task_id, *sequence)))
        return True


def parents_first(
    page: Sequence[StoredTask], parents: Mapping[int, set[int]]
) -> Iterator[tuple[StoredTask, int, bool]]:
    """Splits a page into the shortest groups that need no later group, and sorts each.

    Args:
        page: The tasks, in id order.
        parents: For each of them, the parents that the call also selects.

    Yields:
        A task; the cursor with which the page may end before it, or 0 inside a group; and whether
        its group has a parent beyond the page.
    """
    group: dict[int, StoredTask] = {}
    reach = 0
    for task in page:
        group[task.task_id] = task
        reach = max(reach, task.task_id, *parents[task.task_id])
        if reach == task.task_id or task is page[-1]:
            cursor = min(group) - 1
            for member in _sorted(group, parents) if len(group) > 1 else (task,):
                yield member, cursor, reach > task.task_id
                cursor = 0
            group = {}


def _sorted(
    group: Mapping[int, StoredTask], parents: Mapping[int, set[int]]
) -> Iterator[StoredTask]:
    """A topological order that keeps the order of each sequence, and otherwise prefers low ids."""
    awaited = {task_id: parents[task_id] & group.keys() for task_id in group}
    followers: defaultdict[int, list[int]] = defaultdict(list)
    tails: dict[tuple[str, str, str], int] = {}
    for task_id, task in group.items():
        if task.spec.sequence:
            if tail := tails.get(sequence_of(task.spec)):
                awaited[task_id].add(tail)
            tails[sequence_of(task.spec)] = task_id
        for earlier in awaited[task_id]:
            followers[earlier].append(task_id)
    ready = [task_id for task_id in group if not awaited[task_id]]
    while ready:
        task_id = heappop(ready)
        yield group[task_id]
        for follower in followers[task_id]:
            awaited[follower].remove(task_id)
            if not awaited[follower]:
                heappush(ready, follower)
    # A reused key can put a parent behind its child in a sequence. The dependency then decides.
    yield from _depth_first({i: task for i, task in group.items() if awaited[i]}, parents)


def _depth_first(
    unvisited: dict[int, StoredTask], parents: Mapping[int, set[int]]
) -> Iterator[StoredTask]:
    """Id order, except that each task's ancestors are moved before it."""
    stack: list[int | StoredTask] = [*reversed(unvisited)]
    while stack:
        top = stack.pop()
        if isinstance(top, StoredTask):
            yield top
        elif top in unvisited:
            stack += (unvisited.pop(top), *sorted(parents[top], reverse=True))
