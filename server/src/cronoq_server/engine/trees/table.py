"""The table of branches: the tasks with cancelled work, and the starters above them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.core.records import HeldPermits, Task
from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import StoredBranch
from cronoq_server.engine.sequences.table import SequenceRef

_Share: TypeAlias = tuple[bool, bool, bool]
"""What a branch adds to `unquiet`, `blocking` and `redriven` of the branch above it."""


class Role(IntEnum):
    """Why a subtask lives although no wait of its starter is open for it."""

    NONE = 0
    REDRIVEN = 1
    """It was redriven by its id. Nobody waits for it; the nearest live starter cancels it."""
    UNDOING = 2
    """It is being cancelled, compensates, or is a redriven compensation: it is cancelled work."""


class Branch(msgspec.Struct, gc=False, eq=False):
    """A task in a tree that is not quiet. The task may have ended, or have been deleted.

    Attributes:
        task_id: The task.
        starter: The branch above it; 0 = none.
        pool: Its pool.
        role: A `Role`.
        handlers: Its aborted handlers that may still run.
        released: Those that it waits for no more, while they keep permits.
        hung_at: Mono instant from which they count as hung; 0 = they do, or there are none.
        below: The branches of its subtasks.
        unquiet: How many of those are cancelled work or have some.
        blocking: The same without hung handlers.
        redriven: How many of those are `Role.REDRIVEN` or have such a branch below them.
        sequence: The sequence in which its handlers are counted, or in which it has a claim.
        position: That of its claim; None = it has none.
        schedule: Digest of the name of its schedule, while it blocks followers.
        owner: Digests of the tenant and the tags of an ended task with branches below it.
        forced_at: Wall instant at which a forced cancel of this task ended it; 0 = none did.
        is_deleted: Whether the task was deleted, so that nothing its handlers report is stored.
        waiting: The tasks that go on when it no longer `blocks`.
        stored: Its row in the store.
    """

    task_id: int
    starter: int
    pool: str
    role: int = Role.NONE
    handlers: list[HeldPermits] = []
    released: list[HeldPermits] = []
    hung_at: Instant = 0
    below: dict[int, Branch] = {}
    unquiet: int = 0
    blocking: int = 0
    redriven: int = 0
    sequence: SequenceRef | None = None
    position: int | None = None
    schedule: bytes = b""
    owner: tuple[bytes, ...] = ()
    forced_at: Instant = 0
    is_deleted: bool = False
    waiting: dict[int, Task] = {}
    stored: StoredBranch | None = None

    @property
    def is_quiet(self) -> bool:
        """Whether its aborted handlers, and all cancelled work below it, have ended."""
        return not (self.handlers or self.unquiet)

    @property
    def blocks(self) -> bool:
        """Whether it has cancelled work other than hung handlers."""
        return bool(self.hung_at or self.blocking)

    @property
    def share(self) -> _Share:
        """What it adds to the counts of the branch above it."""
        is_undoing = self.role == Role.UNDOING
        has_redriven = self.role == Role.REDRIVEN or self.redriven > 0
        return is_undoing or not self.is_quiet, is_undoing or self.blocks, has_redriven


class Trees:
    """All branches, and the redriven tasks that have not gone on yet.

    Attributes:
        branches: By task id.
        ended: The branches whose dependants and next occurrences still wait, by task id.
        occurrences: Those of them that are occurrences, by the digest of their schedule's name.
        deferred: Redriven tasks that wait for their turn or for cancelled work, by id.
        changed: The branches that `settling` has not looked at since they changed.
    """

    def __init__(self) -> None:
        self._branches: dict[int, Branch] = {}
        self._ended: dict[int, Branch] = {}
        self._occurrences: dict[bytes, dict[int, Branch]] = {}
        self._deferred: dict[int, Task] = {}
        self._changed: dict[int, Branch] = {}
        self._unsaved: dict[int, Branch] = {}
        self._removed: dict[int, StoredBranch] = {}
        self.branches: Final[Mapping[int, Branch]] = self._branches
        self.ended: Final[Mapping[int, Branch]] = self._ended
        self.occurrences: Final[Mapping[bytes, Mapping[int, Branch]]] = self._occurrences
        self.deferred: Final[Mapping[int, Task]] = self._deferred
        self.changed: Final[Mapping[int, Branch]] = self._changed

    def add(self, task_id: int, starter: int, pool: str) -> Branch:
        """The branch of a task, which gets one if it has none. Its starter must have one."""
        branch = self._branches.get(task_id)
        if branch is None:
            branch = self._branches[task_id] = Branch(task_id, starter, pool)
            branch.stored = self._removed.pop(task_id, None)
            if starter:
                self._branches[starter].below[task_id] = branch
            self.touch(branch)
        return branch

    def remove(self, branch: Branch) -> None:
        """Removes a branch that has no role, no handler and nothing below it."""
        del self._branches[branch.task_id]
        self._changed.pop(branch.task_id, None)
        self._unsaved.pop(branch.task_id, None)
        if branch.stored is not None:
            self._removed[branch.task_id] = branch.stored
        if branch.starter:
            above = self._branches[branch.starter]
            del above.below[branch.task_id]
            self.touch(above)

    def touch(self, branch: Branch) -> None:
        """Has a branch settled and saved."""
        self._changed[branch.task_id] = self._unsaved[branch.task_id] = branch

    def take_changed(self) -> Branch:
        """Removes and returns one of `changed`."""
        return self._changed.popitem()[1]

    def set_role(self, branch: Branch, role: int) -> None:
        """Changes the role of a branch."""
        before, branch.role = branch.share, role
        self._count(branch, before)

    def add_handler(self, branch: Branch, held: HeldPermits, hung_at: Instant) -> None:
        """Adds an aborted handler."""
        before = branch.share
        branch.handlers.append(held)
        branch.hung_at = hung_at
        held.task_id = branch.task_id
        self._count(branch, before)

    def remove_handler(self, branch: Branch, held: HeldPermits) -> None:
        """Stops waiting for a handler."""
        before = branch.share
        branch.handlers.remove(held)
        held.task_id = 0
        if not branch.handlers:
            branch.hung_at = 0
        self._count(branch, before)

    def add_released(self, branch: Branch, held: HeldPermits) -> None:
        """Stores the permits of a handler that nothing waits for."""
        branch.released.append(held)
        held.released_from = branch.task_id
        self.touch(branch)

    def remove_released(self, held: HeldPermits) -> None:
        """Undoes `add_released`."""
        branch = self._branches[held.released_from]
        branch.released.remove(held)
        held.released_from = 0
        self.touch(branch)

    def forget_holder(self, held: HeldPermits) -> None:
        """Keeps a new leader from expecting a handler's lease, so that it waits a full TTL."""
        held.holder = b""
        if task_id := held.task_id or held.released_from:
            self.touch(self._branches[task_id])

    def mark_deleted(self, branch: Branch) -> None:
        """Keeps every leader from storing the steps that the handlers of a deleted task report."""
        branch.is_deleted = True
        for held in branch.handlers + branch.released:
            held.of_task = 0
        self.touch(branch)

    def mark_hung(self, branch: Branch) -> None:
        """Notes that a lease TTL has passed since the last abort of a branch."""
        before, branch.hung_at = branch.share, 0
        self._count(branch, before)

    def _count(self, branch: Branch, before: _Share) -> None:
        self.touch(branch)
        while branch.starter and (after := branch.share) != before:
            branch = self._branches[branch.starter]
            unquiet, blocking, redriven = before
            before = branch.share
            branch.unquiet += after[0] - unquiet
            branch.blocking += after[1] - blocking
            branch.redriven += after[2] - redriven
            self.touch(branch)

    def block_followers(self, branch: Branch, schedule: bytes) -> None:
        """Makes the dependants of an ended task wait, and the next occurrences of its schedule."""
        self._ended[branch.task_id] = branch
        branch.schedule = schedule
        if schedule:
            self._occurrences.setdefault(schedule, {})[branch.task_id] = branch
        self.touch(branch)

    def release_followers(self, branch: Branch) -> list[Task]:
        """Undoes `block_followers`; returns the tasks that waited for the branch."""
        self._ended.pop(branch.task_id, None)
        if branch.schedule:
            of_schedule = self._occurrences[branch.schedule]
            del of_schedule[branch.task_id]
            if not of_schedule:
                del self._occurrences[branch.schedule]
            branch.schedule = b""
        waiting = list(branch.waiting.values())
        branch.waiting.clear()
        return waiting

    def unfollow(self, task: Task) -> None:
        """Ends the waits of a task for the trees of its parents."""
        for branch in self._ended.values():
            if branch.task_id != task.id:
                branch.waiting.pop(task.id, None)

    def defer(self, task: Task) -> None:
        """Notes that a redriven task has not gone on yet."""
        self._deferred[task.id] = task

    def undefer(self, task: Task) -> None:
        """Notes that a task goes on, compensates or has ended."""
        self._deferred.pop(task.id, None)

    @property
    def has_unsaved(self) -> bool:
        """Whether `take_unsaved` may have anything to return."""
        return bool(self._unsaved or self._removed)

    def take_unsaved(self, live: Mapping[int, Task]) -> tuple[list[StoredBranch], list[int]]:
        """The rows that have changed since the last call, and the ids of those to remove."""
        saved, removed = [], list(self._removed)
        for task_id, branch in self._unsaved.items():
            row = self._row(branch, task_id in live)
            if row is None and branch.stored is not None:
                removed.append(task_id)
            elif row is not None and row != branch.stored:
                saved.append(row)
            branch.stored = row
        self._unsaved.clear()
        self._removed.clear()
        return saved, removed

    def _row(self, branch: Branch, is_live: bool) -> StoredBranch | None:
        """None for a live task that only leads upwards, which its spec does too."""
        blocks, is_undoing = branch.task_id in self._ended, branch.role == Role.UNDOING
        handlers = branch.released + branch.handlers
        if is_live and not (handlers or blocks or is_undoing or branch.sequence):
            return None
        needs = handlers[-1].needs if handlers else ()  # all attempts need the same
        return StoredBranch(
            id=branch.task_id,
            starter=branch.starter,
            pool=branch.pool,
            is_undoing=is_undoing,
            has_handlers=bool(branch.handlers),
            is_hung=bool(branch.handlers) and not branch.hung_at,
            sequence=b"" if branch.sequence is None else branch.sequence.digest,
            position=branch.position,
            blocks_followers=blocks,
            schedule=branch.schedule,
            owner=() if is_live else branch.owner,
            forced_at=branch.forced_at,
            leases=_leases(branch.handlers),
            permits=tuple((one.digest, amount) for one, amount in needs if not one.is_bucket),
            released=_leases(branch.released),
            is_deleted=branch.is_deleted,
            templates=tuple(one.template for one, _ in needs if not one.is_bucket),
        )

    def close(self) -> None:
        """Drops all branches."""
        for table in (self._branches, self._ended, self._deferred, self._changed, self._unsaved):
            table.clear()
        self._occurrences.clear()


def _leases(handlers: list[HeldPermits]) -> tuple[tuple[int, bytes], ...]:
    return tuple((held.lease, held.holder) if held.holder else (0, b"") for held in handlers)


def walk(root: Branch, enters: Callable[[Branch], bool] = lambda _: True) -> Iterator[Branch]:
    """A branch and those below it, depth first; it looks below a branch only if that `enters`."""
    yield root
    stack = [iter(root.below.values())]
    while stack:
        branch = next(stack[-1], None)
        if branch is None:
            stack.pop()
            continue
        yield branch
        if enters(branch):
            stack.append(iter(branch.below.values()))
