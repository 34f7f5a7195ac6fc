"""Orders a page of a bulk redrive, so that no child is checked against its parent's old end.

Pages are in id order, but a batch or an awaited key can give a parent a higher id than its child.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from heapq import heappop, heappush

from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.sequences.options import sequence_of


def parents_first(
    page: Sequence[StoredTask], parents: Mapping[int, set[int]]
) -> Iterator[tuple[StoredTask, int]]:
    """Splits a page into the shortest groups that need no later group, and sorts each.

    Args:
        page: The tasks, in id order.
        parents: For each of them, its parents on the page.

    Yields:
        A task, and the cursor with which the page may end before it, or 0 inside a group.
    """
    group: dict[int, StoredTask] = {}
    reach = 0
    for task in page:
        group[task.task_id] = task
        reach = max(reach, task.task_id, *parents[task.task_id])
        if reach == task.task_id:
            cursor = min(group) - 1
            for member in _sorted(group, parents) if len(group) > 1 else (task,):
                yield member, cursor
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
