"""The table of fences: the bulk cancels that are between two of their pages.

A page may cancel the head of a sequence, or a parent, while the task behind it is on a later page.
Until the last page, a fence keeps such tasks blocked. It also withholds the slots and permits of
the attempts that were cancelled, which would otherwise go to selected tasks that are ready. After a
failover or a reconnect it no longer knows those slots, see `workers.withholding`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.model import SECOND, Instant, TaskFilter
from cronoq_server.engine.mutations import StoredFence
from cronoq_server.engine.placement.resources import Needs, Resource

FENCE_TTL: Final = 30 * SECOND
"""A bulk cancel counts as given up if its next page does not come within this time."""


class Fence(msgspec.Struct, gc=False, eq=False):
    """One bulk cancel.

    Attributes:
        stored: What it selects.
        last_id: The highest task id at its last page; later tasks are not held back.
        until: Mono instant at which it is lifted; 0 while its first page runs.
        waiting: The tasks that it keeps blocked.
        kept: Those of them that are stored, also by earlier leaders.
            Recovery could not otherwise tell them from tasks that were ready.
        unsaved: Those that this step has added to `kept`.
        rows: The ids of the rows that hold `kept`.
        withheld: The session and the permits of each attempt or hold that it has cancelled.
        passed_over: The same for each selected task that the latest step has not let start.
        accounts: Those that it keeps closed, since a cancelled task may have reserved them.
        cancelled_early: The tasks that it has cancelled and counted before their page.
        is_recovered: Whether an earlier leader has put it up.
        has_waited: Whether a page has waited for prefetched tasks to come back.
        bound: The highest id that its latest page could select, by `last_ids` or the limit.
    """

    stored: StoredFence
    last_id: int = 0
    until: Instant = 0
    waiting: dict[int, Task] = {}
    kept: set[int] = set()
    unsaved: list[int] = []
    rows: list[int] = []
    withheld: list[tuple[Session, Needs]] = []
    passed_over: list[tuple[Session, Needs]] = []
    accounts: list[Resource] = []
    cancelled_early: set[int] = set()
    is_recovered: bool = False
    has_waited: bool = False
    bound: int | None = None

    def covers(self, task: Task) -> bool:
        """Whether a task is within `bound`."""
        return self.bound is None or task.id <= self.bound

    def keep_blocked(self, task: Task) -> None:
        """Makes a task wait until the fence is lifted."""
        self.waiting[task.id] = task
        if task.id not in self.kept:
            self.kept.add(task.id)
            self.unsaved.append(task.id)

    @property
    def has_lost_slots(self) -> bool:
        """Whether slots that its pages have freed may now belong to other sessions."""
        if self.is_recovered or self.has_waited:
            return True
        # A slot that a worker gives up goes to another one if their pool has a `max`.
        return any(not one.connected or one.asked < one.most_asked for one, _ in self.withheld)


class Fences:
    """All fences.

    Attributes:
        by_id: By the id under which each is stored; 0 is that of a first page.
    """

    def __init__(self) -> None:
        self._by_id: dict[int, Fence] = {}
        self.by_id: Final[Mapping[int, Fence]] = self._by_id

    def find(self, wanted: TaskFilter, force: bool) -> Fence | None:
        """The fence of the bulk cancel with this filter."""
        fences = self._by_id.values()
        return next(
            (f for f in fences if (f.stored.filter, f.stored.force) == (wanted, force)), None
        )

    def add(self, fence: Fence) -> None:
        """Adds a fence."""
        self._by_id[fence.stored.id] = fence

    def remove(self, fence: Fence) -> None:
        """Removes a fence."""
        del self._by_id[fence.stored.id]

    def close(self) -> None:
        """Drops all fences."""
        self._by_id.clear()
