"""The table of sequences: their members in order, their holds, and what is being superseded."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.model import TaskFilter, TaskSpec
from cronoq_server.engine.mutations import Hold
from cronoq_server.engine.sequences.options import SequenceId
from cronoq_server.engine.tasks.index import IdIndex


class Sequence(msgspec.Struct, gc=False, eq=False):
    """One sequence. It exists while it has a live task, a hold or an aborted handler.

    Attributes:
        head: The only member that may run; None while the sequence is held or empty.
        behind: The other members in order; None until there is one, since most sequences have none.
        hold: Its hold. It outlasts a redrive, so that a new leader puts that task first again.
        handlers: How many aborted handlers of its tasks may still run.
        replaceable: The last member that was submitted with `supersede`, if it has not ended.
    """

    head: Task | None = None
    behind: OrderedDict[int, Task] | None = None
    hold: Hold | None = None
    handlers: int = 0
    replaceable: Task | None = None

    @property
    def is_held(self) -> bool:
        """Whether it waits for an operator."""
        return self.hold is not None and self.head is None

    @property
    def size(self) -> int:
        """How many live tasks it has."""
        return (self.head is not None) + len(self.behind or ())


class Sequences:
    """All sequences. A method that may give a task its turn returns that task.

    Attributes:
        by_owner: By pool and tenant, then by name; empty while no sequence exists.
        holds: By task id.
        held: How many sequences of each pool wait for an operator.
        superseded: The live tasks that are being superseded, each with the id of the newcomer.
    """

    def __init__(self) -> None:
        self._by_owner: dict[tuple[str, str], dict[str, Sequence]] = {}
        self._holds: dict[int, Hold] = {}
        self._hold_ids = IdIndex(self._holds)
        self._held: dict[str, int] = {}
        self._superseded: dict[int, int] = {}
        self.by_owner: Final[Mapping[tuple[str, str], Mapping[str, Sequence]]] = self._by_owner
        self.holds: Final[Mapping[int, Hold]] = self._holds
        self.held: Final[Mapping[str, int]] = self._held
        self.superseded: Final[Mapping[int, int]] = self._superseded

    def find(self, pool: str, tenant: str, name: str) -> Sequence | None:
        """A sequence, if it exists."""
        named = self._by_owner.get((pool, tenant))
        return None if named is None else named.get(name)

    def of(self, member: TaskSpec | Hold) -> Sequence:
        """The sequence of a live task or of a hold."""
        return self._by_owner[member.pool, member.tenant][member.sequence]

    def matching(self, wanted: TaskFilter) -> Iterator[Sequence]:
        """The sequences with a filter's name, in its pools and of its tenants."""
        for (pool, tenant), named in self._by_owner.items():
            if (
                wanted.sequence in named
                and (not wanted.pools or pool in wanted.pools)
                and (not wanted.tenants or tenant in wanted.tenants)
            ):
                yield named[wanted.sequence]

    def holds_after(self, task_id: int) -> Iterator[Hold]:
        """The holds of tasks with higher ids, in id order."""
        ids = self._hold_ids.walk(task_id, newest_first=False)
        return (self._holds[each] for each in ids if each in self._holds)

    def join(self, task: Task) -> None:
        """Adds a new, a redriven or a recovered task: at the tail, unless it has the hold."""
        spec = task.spec
        sequence = self._open(spec.pool, spec.tenant, spec.sequence)
        if task.id in self._holds:
            sequence.head = task
            self._held[spec.pool] -= 1
        elif sequence.head is None and sequence.hold is None:
            sequence.head = task
        else:
            if sequence.behind is None:
                sequence.behind = OrderedDict()
            sequence.behind[task.id] = task
        if spec.supersede and not task.attempt and not task.put_back:
            sequence.replaceable = task

    def leave(self, task: Task) -> Task | None:
        """Removes a task that has ended. If it has a hold, its sequence is now held."""
        spec = task.spec
        sequence = self.of(spec)
        self._superseded.pop(task.id, None)
        if sequence.replaceable is task:
            sequence.replaceable = None
        if sequence.head is not task:
            assert sequence.behind is not None
            del sequence.behind[task.id]
            return None
        sequence.head = None
        if sequence.hold is not None:
            self._held[spec.pool] = self._held.get(spec.pool, 0) + 1
        return self._move_on(sequence, spec.pool, spec.tenant, spec.sequence)

    def hold(self, hold: Hold) -> None:
        """Notes the hold of a head that is about to leave, or a recovered one before any member."""
        sequence = self._open(hold.pool, hold.tenant, hold.sequence)
        if hold.task_id not in self._holds:
            self._hold_ids.add(hold.task_id)
        sequence.hold = self._holds[hold.task_id] = hold
        if sequence.head is None:
            self._held[hold.pool] = self._held.get(hold.pool, 0) + 1

    def unhold(self, task_id: int) -> Task | None:
        """Removes a task's hold."""
        hold = self._holds.pop(task_id)
        self._hold_ids.all_left([task_id])
        sequence = self.of(hold)
        sequence.hold = None
        if sequence.head is not None:
            return None
        self._held[hold.pool] -= 1
        return self._move_on(sequence, hold.pool, hold.tenant, hold.sequence)

    def count_handler(self, which: SequenceId, change: int) -> Task | None:
        """Counts an aborted handler in or out."""
        sequence = self._open(*which)
        sequence.handlers += change
        return self._move_on(sequence, *which)

    def supersede(self, task_id: int, newcomer: int) -> None:
        """Notes why a live task is about to be cancelled; the first newcomer counts."""
        self._superseded.setdefault(task_id, newcomer)

    def _open(self, pool: str, tenant: str, name: str) -> Sequence:
        named = self._by_owner.get((pool, tenant))
        if named is None:
            named = self._by_owner[pool, tenant] = {}
        sequence = named.get(name)
        if sequence is None:
            sequence = named[name] = Sequence()
        return sequence

    def _move_on(self, sequence: Sequence, pool: str, tenant: str, name: str) -> Task | None:
        """Fills an empty head from the members behind it, or drops a sequence that is over."""
        if sequence.head is None and sequence.hold is None:
            if sequence.behind:
                sequence.head = sequence.behind.popitem(last=False)[1]
            elif not sequence.handlers:
                named = self._by_owner[pool, tenant]
                del named[name]
                if not named:
                    del self._by_owner[pool, tenant]
        return None if sequence.handlers else sequence.head

    def close(self) -> None:
        """Drops all sequences."""
        self._by_owner.clear()
