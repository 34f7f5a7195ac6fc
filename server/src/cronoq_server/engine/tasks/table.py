"""The table of tasks: live ones, recently finished ones, and the keys of both."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from cronoq_server.engine.core.records import Finished, Task
from cronoq_server.engine.events import Scope
from cronoq_server.engine.model import Instant, TaskRef
from cronoq_server.engine.tasks.index import IdIndex

DELETED_MAX = 50_000
"""Deletions remembered, and as many redrives: more than happen while a look-up is under way."""

_OVER: Final = -(2**62)
"""The `kept_from` of a task that stays beyond its retention."""


class Tasks:
    """Every task that the engine holds; each is either live or finished.

    Attributes:
        live: By id, in submission order except for redriven tasks.
        finished: Compact records, until their retention is over.
        keys: The id of the task that has each key.
        deleted: Tasks deleted lately, for events whose look-ups came before.
        redriven: Likewise, the `put_back` of each task that was redriven lately.
    """

    def __init__(self) -> None:
        self._live: dict[int, Task] = {}
        self._finished: dict[int, Finished] = {}
        self._keys: dict[str, int] = {}
        self._deleted: OrderedDict[int, None] = OrderedDict()
        self._redriven: OrderedDict[int, int] = OrderedDict()
        self._retention: deque[tuple[Instant, int]] = deque()
        self._index = IdIndex(self._live)
        self.live: Final[Mapping[int, Task]] = self._live
        self.finished: Final[Mapping[int, Finished]] = self._finished
        self.keys: Final[Mapping[str, int]] = self._keys
        self.deleted: Final[Mapping[int, None]] = self._deleted
        self.redriven: Final[Mapping[int, int]] = self._redriven

    def resolve(self, target: TaskRef, scope: Scope) -> Task | Finished | None:
        """The task, live or finished, if the caller may know of it."""
        task_id = self._keys.get(target) if isinstance(target, str) else target
        if task_id is None:
            return None
        task = self._live.get(task_id)
        if task is not None:
            return task if scope is None or task.spec.pool in scope else None
        ended = self._finished.get(task_id)
        if ended is not None and scope is not None and ended.pool not in scope:
            return None
        return ended

    def walk(self, after: int, newest_first: bool) -> Iterator[int]:
        """Ids after a cursor, among which are those of all live tasks."""
        return self._index.walk(after, newest_first)

    def add_all(self, tasks: Sequence[Task]) -> None:
        """Adds live tasks: new, recovered or redriven ones."""
        live, keys = self._live, self._keys
        for task in tasks:
            live[task.id] = task
            if key := task.spec.key:
                keys[key] = task.id
            if task.put_back:
                self._finished.pop(task.id, None)
        self._index.add_all(sorted([task.id for task in tasks]))

    def end_all(self, records: Sequence[Finished]) -> None:
        """Replaces live tasks with their compact records."""
        live, finished, retention = self._live, self._finished, self._retention
        for ended in records:
            task_id = ended.task_id
            del live[task_id]
            finished[task_id] = ended
            retention.append((ended.kept_from, task_id))
        self._index.all_left(sorted([ended.task_id for ended in records]))

    def remember(self, ended: Finished) -> None:
        """Adds a recovered task that ended after all finished ones."""
        self._finished[ended.task_id] = ended
        self._retention.append((ended.kept_from, ended.task_id))
        if ended.key and self._keys.get(ended.key) not in self._live:
            self._keys[ended.key] = ended.task_id

    def remember_older(self, ended: Finished) -> None:
        """Adds a recovered task that ended before all finished ones."""
        self._finished[ended.task_id] = ended
        self._retention.appendleft((ended.kept_from, ended.task_id))
        if ended.key:
            self._keys.setdefault(ended.key, ended.task_id)

    def release(self, task_id: int, mono: Instant, *, is_stored: bool) -> None:
        """Lets a finished task expire that something had kept.

        Its retention begins anew unless it is stored: the record must not outlive a pruned row.
        """
        ended = self._finished.get(task_id)
        if ended is None:
            return
        if not is_stored:
            ended.kept_from = mono
            self._retention.append((mono, task_id))
        elif ended.kept_from == _OVER:
            self._retention.appendleft((_OVER, task_id))

    @property
    def retained_since(self) -> Instant | None:
        """When the oldest retention began (mono), or earlier; None if there is none."""
        return self._retention[0][0] if self._retention else None

    def take_expired(self, horizon: Instant, most: int) -> Iterator[Finished]:
        """Yields the tasks whose retention is over, oldest first; each stays until `forget`."""
        retention = self._retention
        while retention and (retention[0][0] < horizon or len(retention) > most):
            kept_from, task_id = retention.popleft()
            ended = self._finished.get(task_id)
            if ended is not None and ended.kept_from == kept_from:
                ended.kept_from = _OVER
                yield ended

    def forget(self, ended: Finished) -> None:
        """Removes a finished task and its key."""
        del self._finished[ended.task_id]
        if ended.key and self._keys.get(ended.key) == ended.task_id:
            del self._keys[ended.key]

    def note_deleted(self, task_id: int) -> None:
        """Notes that a task was deleted from the store."""
        self._deleted[task_id] = None
        if len(self._deleted) > DELETED_MAX:
            self._deleted.popitem(last=False)

    def note_redriven(self, task: Task) -> None:
        """Notes a redrive, which outdates the rows that were read before it."""
        self._redriven[task.id] = task.put_back
        self._redriven.move_to_end(task.id)
        if len(self._redriven) > DELETED_MAX:
            self._redriven.popitem(last=False)

    def close(self) -> None:
        """Drops all tasks."""
        for table in (self._live, self._finished, self._retention, self._index):
            table.clear()
