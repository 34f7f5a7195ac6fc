"""The table of sequences: their entries in order, and what is being superseded."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Container, Iterator, Mapping
from itertools import takewhile
from typing import Final, TypeAlias

import msgspec

from cronoq_server.engine.core.records import Task
from cronoq_server.engine.model import Instant, TaskFilter, TaskSpec
from cronoq_server.engine.mutations import Hold
from cronoq_server.engine.sequences.options import SequenceId, name_digest, sequence_of
from cronoq_server.engine.tasks.index import IdIndex


class Claim(msgspec.Struct, frozen=True, gc=False):
    """Keeps the place of an ended task until its tree is quiet."""

    task_id: int
    position: int


Entry: TypeAlias = Task | Hold | Claim
"""Its key is its task's id. That of a claim is negated, since its task may return behind it."""


class Sequence(msgspec.Struct, gc=False, eq=False):
    """One sequence. It exists while it has an entry or an aborted handler.

    Attributes:
        head: The first entry if that is a live task: the only member that may run.
        behind: The other entries in order; None until there is one, since most sequences have none.
        markers: How many entries are holds or claims.
        handlers: How many aborted handlers of its tasks may still run.
        replaceable: The last member that was submitted with `supersede` and is no subtask.
        subtasks: The members that are subtasks and are or were behind; None until there is one.
    """

    head: Task | None = None
    behind: OrderedDict[int, Entry] | None = None
    markers: int = 0
    handlers: int = 0
    replaceable: Task | None = None
    subtasks: dict[int, Task] | None = None

    @property
    def next_up(self) -> Task | Hold | None:
        """The first entry that is no claim."""
        if self.head is not None or not self.behind:
            return self.head
        return next((each for each in self.behind.values() if not isinstance(each, Claim)), None)

    @property
    def hold(self) -> Hold | None:
        """The hold at which it waits for an operator."""
        entry = self.next_up if self.markers else None
        return entry if isinstance(entry, Hold) else None

    @property
    def size(self) -> int:
        """How many live tasks it has."""
        return (self.head is not None) + len(self.behind or ()) - self.markers

    def entry(self, key: int) -> Entry | None:
        """The entry with this key."""
        if self.head is not None and self.head.id == key:
            return self.head
        return None if self.behind is None else self.behind.get(key)

    def order(self) -> Iterator[int]:
        """The keys of its entries in order."""
        if self.head is not None:
            yield self.head.id
        yield from self.behind or ()


class SequenceRef(msgspec.Struct, gc=False, eq=False):
    """How a branch refers to a sequence. A new leader knows only the digest, until a task names it.

    It is valid while the branch has a claim or a handler there.
    """

    sequence: Sequence
    digest: bytes
    which: SequenceId | None = None


class DeadlockWatch(msgspec.Struct, eq=False):
    """When and where `deadlocks` searches next.

    Attributes:
        dependants: The members that have dependencies, by id.
        nested: The ids of the subtasks for which `nesting` could not rule out a cycle.
        unchecked: The tasks that the search which is under way has yet to start from.
        is_stale: Whether anything may have changed since that search began.
        not_before: Mono instant before which no search follows the last one.
        check_at: Mono instant of the next search; 0 = none is planned.
        until_expiry: For the nodes of each cycle that was left to an expiry, the task that has it.
    """

    dependants: dict[int, Task] = {}
    nested: dict[int, None] = {}
    unchecked: list[int] = []
    is_stale: bool = False
    not_before: Instant = 0
    check_at: Instant = 0
    until_expiry: dict[int, int] = {}


class Sequences:
    """All sequences. A method that may give a task its turn returns that task.

    Attributes:
        by_owner: By pool and tenant, then by name; empty while no sequence exists.
        holds: By task id. One outlasts a redrive, so that a new leader puts its task there again.
        held: How many sequences of each pool wait for an operator.
        superseded: The live tasks that are being superseded, each with the id of the newcomer.
        waits_for: For each sequence, those in which subtasks of its members wait for their turn.
        undoing: For each sequence, the tasks whose compensations wait for it to move.
        moved: Those of them whose sequence has changed since.
        watch: The state of the search for deadlocks.
    """

    def __init__(self) -> None:
        self._by_owner: dict[tuple[str, str], dict[str, Sequence]] = {}
        self._unnamed: dict[bytes, SequenceRef] = {}
        self._holds: dict[int, Hold] = {}
        self._hold_ids = IdIndex(self._holds)
        self._held: dict[str, int] = {}
        self._superseded: dict[int, int] = {}
        self._waits_for: dict[Sequence, Counter[Sequence]] = {}
        self._waited_for_by: dict[int, list[Sequence]] = {}
        self._undoing: dict[Sequence, dict[int, None]] = {}
        self._moved: dict[int, None] = {}
        self.by_owner: Final[Mapping[tuple[str, str], Mapping[str, Sequence]]] = self._by_owner
        self.holds: Final[Mapping[int, Hold]] = self._holds
        self.held: Final[Mapping[str, int]] = self._held
        self.superseded: Final[Mapping[int, int]] = self._superseded
        self.waits_for: Final[Mapping[Sequence, Mapping[Sequence, int]]] = self._waits_for
        self.undoing: Final[Mapping[Sequence, Mapping[int, None]]] = self._undoing
        self.moved: Final[Mapping[int, None]] = self._moved
        self.watch: Final = DeadlockWatch()

    def find(self, pool: str, tenant: str, name: str) -> Sequence | None:
        """A sequence, if it exists."""
        named = self._by_owner.get((pool, tenant))
        return None if named is None else named.get(name)

    def of(self, member: TaskSpec | Hold) -> Sequence:
        """The sequence of a member or of a hold."""
        return self._by_owner[member.pool, member.tenant][member.sequence]

    def matching(self, wanted: TaskFilter) -> Iterator[Sequence]:
        """The sequences with a filter's name, in its pools and of its tenants."""
        for (pool, tenant), named in self._by_owner.items():
            if (
                wanted.sequence in named
                and (not wanted.pools or pool in wanted.pools)
                and (not wanted.tenants or tenant in wanted.tenants)
                and not (wanted.without_tenant and tenant)
            ):
                yield named[wanted.sequence]

    def holds_after(self, task_id: int) -> Iterator[Hold]:
        """The holds of tasks with higher ids, in id order."""
        ids = self._hold_ids.walk(task_id, newest_first=False)
        return (self._holds[each] for each in ids if each in self._holds)

    def join(self, task: Task) -> None:
        """Adds a new, a redriven or a recovered task: at the tail, or in the place of its hold."""
        spec = task.spec
        sequence = self._open(spec.pool, spec.tenant, spec.sequence)
        if spec.supersede and not (task.attempt or task.put_back or spec.starter):
            sequence.replaceable = task
        if spec.dependencies:
            self.watch.dependants[task.id] = task
        if sequence.head is None and not sequence.behind:
            sequence.head = task
            return
        if sequence.behind is None:
            sequence.behind = OrderedDict()
        _note_subtask(sequence, task)
        if not sequence.markers:
            sequence.behind[task.id] = task
            return
        was_held = sequence.hold is not None
        sequence.markers -= task.id in sequence.behind
        sequence.behind[task.id] = task
        self._move_on(sequence, sequence_of(spec), was_held)

    def leave(self, task: Task) -> Task | None:
        """Removes a member that has ended. If it has a hold, that takes its place."""
        sequence = self.of(task.spec)
        was_held, before = sequence.markers > 0 and sequence.hold is not None, sequence.head
        if sequence.replaceable is task:
            sequence.replaceable = None
        if task.spec.dependencies:
            self.watch.dependants.pop(task.id, None)
        if task.id in self._holds:
            _unseat(sequence)[task.id] = self._holds[task.id]
            sequence.markers += 1
        elif before is task:
            sequence.head = None
        else:
            assert sequence.behind is not None
            del sequence.behind[task.id]
        if task.spec.starter:
            self.watch.nested.pop(task.id, None)
        if sequence.subtasks:
            sequence.subtasks.pop(task.id, None)
            self._stop_waiting(task, sequence)
        head = self._move_on(sequence, sequence_of(task.spec), was_held)
        return None if head is before else head

    def move_before(self, task: Task, key: int) -> Task | None:
        """Moves a member in front of an earlier entry. A head that it passes must be blocked."""
        sequence = self.of(task.spec)
        was_held = sequence.hold is not None
        self._stop_waiting(task, sequence)
        _put_before(_unseat(sequence), task.id, task, key)
        return self._move_on(sequence, sequence_of(task.spec), was_held)

    def hold(self, hold: Hold) -> None:
        """Notes the hold of a member that is about to leave, or a recovered one at the tail."""
        if hold.task_id not in self._holds:
            self._hold_ids.add(hold.task_id)
        self._holds[hold.task_id] = hold
        which = hold.pool, hold.tenant, hold.sequence
        sequence = self._open(*which)
        if sequence.entry(hold.task_id) is None:
            was_held = sequence.hold is not None
            _unseat(sequence)[hold.task_id] = hold
            sequence.markers += 1
            self._move_on(sequence, which, was_held)

    def unhold(self, task_id: int) -> Task | None:
        """Removes a task's hold. If the task is a member again, it keeps its place."""
        hold = self._holds.pop(task_id)
        self._hold_ids.all_left([task_id])
        which = hold.pool, hold.tenant, hold.sequence
        sequence = self.of(hold)
        if not isinstance(sequence.entry(task_id), Hold):
            return None
        return self._remove_marker(sequence, which, task_id)

    def ref(self, spec: TaskSpec) -> SequenceRef:
        """A reference to the sequence of a member."""
        which = sequence_of(spec)
        return SequenceRef(self._open(*which), name_digest(*which), which)

    def unnamed(self, digest: bytes) -> SequenceRef:
        """A reference for a recovered branch; all of these are made before any member joins."""
        return self._unnamed.setdefault(digest, SequenceRef(Sequence(), digest))

    def claim(self, ref: SequenceRef, task_id: int, position: int, before: int = 0) -> None:
        """Adds a claim in front of the entry with this key; without one, at the tail."""
        sequence = ref.sequence
        was_held, claim = sequence.hold is not None, Claim(task_id, position)
        entries = _unseat(sequence)
        entries[-task_id] = claim
        if before:
            _put_before(entries, -task_id, claim, before)
        sequence.markers += 1
        self._move_on(sequence, ref.which or ref.digest, was_held)

    def unclaim(self, ref: SequenceRef, task_id: int) -> Task | None:
        """Removes the claim of a task."""
        return self._remove_marker(ref.sequence, ref.which or ref.digest, -task_id)

    def count_handler(self, ref: SequenceRef, change: int) -> Task | None:
        """Counts an aborted handler in or out."""
        sequence = ref.sequence
        sequence.handlers += change
        return self._move_on(sequence, ref.which or ref.digest, sequence.hold is not None)

    def supersede(self, task_id: int, newcomer: int) -> None:
        """Notes why a live task is about to be cancelled; the first newcomer counts."""
        self._superseded.setdefault(task_id, newcomer)

    def take_superseder(self, task_id: int) -> int:
        """Forgets and returns the newcomer of a task that ends; 0 = it has none."""
        return self._superseded.pop(task_id, 0)

    def await_move(self, sequence: Sequence, task_id: int) -> None:
        """Puts a compensating task into `moved` at the next change of a sequence."""
        self._undoing.setdefault(sequence, {})[task_id] = None

    def take_moved(self) -> int:
        """Removes and returns a task of `moved`."""
        return self._moved.popitem()[0]

    def note_waiting(self, subtask: Task, above: list[Sequence]) -> None:
        """Notes the sequences that cannot go on until a subtask has had its turn."""
        own_sequence = self.of(subtask.spec)
        self._stop_waiting(subtask, own_sequence)
        self._waited_for_by[subtask.id] = above
        for sequence in above:
            self._waits_for.setdefault(sequence, Counter())[own_sequence] += 1

    def _stop_waiting(self, subtask: Task, own_sequence: Sequence) -> None:
        for sequence in self._waited_for_by.pop(subtask.id, ()):
            counts = self._waits_for[sequence]
            counts[own_sequence] -= 1
            if not counts[own_sequence]:
                del counts[own_sequence]
            if not counts:
                del self._waits_for[sequence]

    def _open(self, pool: str, tenant: str, name: str) -> Sequence:
        named = self._by_owner.get((pool, tenant))
        if named is None:
            named = self._by_owner[pool, tenant] = {}
        sequence = named.get(name)
        if sequence is None:
            sequence = Sequence()
            if self._unnamed and (ref := self._unnamed.pop(name_digest(pool, tenant, name), None)):
                sequence, ref.which = ref.sequence, (pool, tenant, name)
            named[name] = sequence
        return sequence

    def _remove_marker(
        self, sequence: Sequence, which: SequenceId | bytes, key: int
    ) -> Task | None:
        was_held = sequence.hold is not None
        assert sequence.behind is not None
        del sequence.behind[key]
        sequence.markers -= 1
        return self._move_on(sequence, which, was_held)

    def _move_on(
        self, sequence: Sequence, which: SequenceId | bytes, was_held: bool
    ) -> Task | None:
        """Fills an empty head, counts a hold in or out, and drops a sequence that is over."""
        if self._undoing:
            self._moved.update(self._undoing.pop(sequence, {}))
        behind = sequence.behind
        if sequence.head is None and behind:
            first = next(iter(behind.values()))
            if isinstance(first, Task):
                sequence.head = first
                del behind[first.id]
                if sequence.subtasks:
                    self._stop_waiting(first, sequence)
        is_over = sequence.head is None and not (behind or sequence.handlers)
        if isinstance(which, bytes):
            if is_over:
                del self._unnamed[which]
            return None
        pool, tenant, name = which
        if was_held or sequence.markers:
            self._held[pool] = self._held.get(pool, 0) + (sequence.hold is not None) - was_held
        if is_over:
            named = self._by_owner[pool, tenant]
            del named[name]
            if not named:
                del self._by_owner[pool, tenant]
        return None if sequence.handlers else sequence.head

    def close(self) -> None:
        """Drops all sequences."""
        for table in (self._by_owner, self._unnamed, self._waits_for, self._waited_for_by):
            table.clear()
        self.watch.dependants.clear()


def first_key(sequence: Sequence, keys: Container[int]) -> int:
    """The first of these keys in a sequence, which must have one of them."""
    return next(key for key in sequence.order() if key in keys)


def _note_subtask(sequence: Sequence, task: Task) -> None:
    if task.spec.starter:
        if sequence.subtasks is None:
            sequence.subtasks = {}
        sequence.subtasks[task.id] = task


def _unseat(sequence: Sequence) -> OrderedDict[int, Entry]:
    """Returns all entries, with the head among them, for a change that `_move_on` completes."""
    if sequence.behind is None:
        sequence.behind = OrderedDict()
    head, sequence.head = sequence.head, None
    if head is not None:
        sequence.behind[head.id] = head
        sequence.behind.move_to_end(head.id, last=False)
        _note_subtask(sequence, head)
    return sequence.behind


def _put_before(entries: OrderedDict[int, Entry], key: int, entry: Entry, before: int) -> None:
    """Takes time for each entry ahead of `before`, which is nearly always the first."""
    ahead = list(takewhile(before.__ne__, entries))
    entries[key] = entry
    for each in (key, *reversed(ahead)):
        entries.move_to_end(each, last=False)
