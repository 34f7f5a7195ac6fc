"""Groups: tasks that were submitted together and share one row of `cronoq_tasks`.

Rules a change must keep:

1. Members have consecutive ids within one block, and one instant of arrival.
2. The row has the id of the last member. The row of any task is the first one at or after its id,
   provided that its `first_id`, or else its `id`, is not above the task's.
3. If the members differ only in payload and priority, they share `spec`. Otherwise the group is
   mixed: `specs` has a record for each member, which is its key, a NUL and its spec. `offsets` has
   the bounds of the records as 16-bit numbers, so that SQL can cut one out.
4. `names` repeats the keys, and the pools, kinds and tenants that differ, as JSON for the SQL view.
5. The row says nothing about a member's state. A member that was pruned or deleted is erased: its
   payload becomes nil, its record empty, and its names null.
6. A damaged row is never rewritten. It goes with its last member.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, compress, pairwise, repeat
from operator import add
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.model import FIRST_TERMINAL, Instant, Priority, TaskSpec
from cronoq_server.engine.mutations import Damage, StoredTask, TaskInserted
from cronoq_server.stores.base import Rejected
from cronoq_server.stores.codec import (
    PRIORITY_OF_DIGIT,
    read_change,
    read_record,
    read_spec,
    signed,
    task_row,
    unsigned,
)

BLOCK_MASK = 127
"""`id | BLOCK_MASK` is the last id of a block, signed or unsigned. Part of the stored format."""

MEMBERS_MIN = 4
BYTES_MAX = 32 * 1024
"""Bytes of payloads and records in a group: about what reading or deleting one member touches."""

_DIGITS = {priority: digit for digit, priority in PRIORITY_OF_DIGIT.items()}
_PART = 500
_NORMAL = int(Priority.NORMAL)

SPEC_COLUMNS = ("id", "created_at", "key", "pool", "kind", "tenant", "schedule", "spec")
ERASED_COLUMNS = ("payloads", "specs", "offsets", "names")
GROUP_COLUMNS = (*SPEC_COLUMNS, "first_id", "priorities", *ERASED_COLUMNS)

_encode = msgspec.msgpack.Encoder().encode
_decode_payloads = msgspec.msgpack.Decoder(list[bytes | None]).decode
_decode_names = msgspec.json.Decoder(dict[str, list[str | None]]).decode


class NewRows:
    """New tasks, divided into rows.

    Attributes:
        singles: The tasks that need a row each.
        groups: Rows of `GROUP_COLUMNS` for the others.
        keys: For each group with keys, its first (signed) id and the key of each member.
    """

    def __init__(self, inserted: Sequence[TaskInserted]) -> None:
        self.singles: list[TaskInserted] = []
        self.groups: list[tuple[Any, ...]] = []
        self.keys: list[tuple[int, list[str]]] = []
        for run in _runs(inserted):
            if len(run) < MEMBERS_MIN:
                self.singles += run
            else:
                self._add_run(run)

    def _add_run(self, run: Sequence[TaskInserted]) -> None:
        """Cuts a run into groups of at most `BYTES_MAX`."""
        specs = [row.spec for row in run]
        payloads, keys = [spec.payload for spec in specs], [spec.key for spec in specs]
        bare = [replace(spec, payload=b"", key="", priority=_NORMAL) for spec in specs]
        sizes: Iterable[int] = map(len, payloads)
        records: list[bytes] = []
        if any(keys) or bare.count(bare[0]) < len(bare):
            parts = zip(map(str.encode, keys), map(_encode, bare), strict=True)
            records = list(map(b"\0".join, parts))
            sizes = map(add, sizes, map(len, records), strict=False)
        totals, start = list(accumulate(sizes, initial=0)), 0
        while start < len(run):
            end = bisect_right(totals, totals[start] + BYTES_MAX, start) - 1
            if end - start < MEMBERS_MIN:
                self.singles.append(run[start])
                start += 1
                continue
            part, start = slice(start, end), end
            first = signed(run[part.start].task_id)
            digits = "".join([_DIGITS[spec.priority] for spec in specs[part]])
            members = (first, digits, _encode(payloads[part]))
            if not records:
                self.groups.append((*task_row(run[end - 1])[:-1], *members, None, None, None))
                continue
            shared, names = _names(specs[part])
            if any(own := keys[part]):
                names["key"] = own
                self.keys.append((first, own))
            head = (first + len(digits) - 1, run[0].created_at, None, *shared, None, b"")
            self.groups.append((*head, *members, *_packed(records[part]), _as_json(names)))


def _runs(inserted: Sequence[TaskInserted]) -> Iterator[Sequence[TaskInserted]]:
    """Consecutive ids within one block that arrived together."""
    start = 0
    while start < len(inserted):
        first = inserted[start]
        at, offset = first.created_at, first.task_id - start
        end = min(len(inserted), (first.task_id | BLOCK_MASK) + 1 - offset)
        for index in range(start + 1, end):
            row = inserted[index]
            if row.task_id != offset + index or row.created_at != at:
                end = index
                break
        yield inserted[start:end]
        start = end


def _names(specs: list[TaskSpec]) -> tuple[tuple[str, str, str | None], dict[str, list[str]]]:
    """The columns `pool`, `kind` and `tenant`, empty where members differ; and those values."""
    shared: list[str] = []
    differing: dict[str, list[str]] = {}
    for field, values in (
        ("pool", [spec.pool for spec in specs]),
        ("kind", [spec.kind for spec in specs]),
        ("tenant", [spec.tenant for spec in specs]),
    ):
        if values.count(values[0]) < len(values):
            differing[field] = values
        shared.append("" if field in differing else values[0])
    return (shared[0], shared[1], shared[2] or None), differing


def _packed(records: list[bytes]) -> tuple[bytes, bytes]:
    """The columns `specs` and `offsets`."""
    bounds = accumulate(map(len, records), initial=0)
    return b"".join(records), struct.pack(f">{len(records) + 1}H", *bounds)


def _as_json(names: Mapping[str, Sequence[str | None]]) -> str:
    return msgspec.json.encode(names).decode()


def new_ids(inserted: Sequence[TaskInserted]) -> set[int]:
    """The ids of new tasks; raises `Rejected` for a duplicate."""
    ids = {row.task_id for row in inserted}
    if len(ids) < len(inserted):
        raise Rejected("a batch inserts a task twice", "TaskInserted", column="task_id")
    return ids


def duplicate(task_id: int) -> Rejected:
    """The error for a new task that is stored already; no primary key covers members."""
    return Rejected(f"task {task_id} already exists", "TaskInserted", task_id, "task_id")


def spans(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """The lowest and the highest of these signed ids in each block."""
    ordered = sorted(numbers)
    found: list[tuple[int, int]] = []
    start = 0
    while start < len(ordered):
        end = bisect_right(ordered, ordered[start] | BLOCK_MASK, start)
        found.append((ordered[start], ordered[end - 1]))
        start = end
    return found


def in_parts(numbers: Iterable[int]) -> Iterator[list[int]]:
    """These ids in order, in parts whose groups fit in memory even if each id has its own."""
    ordered = sorted(numbers)
    for start in range(0, len(ordered), _PART):
        yield ordered[start : start + _PART]


class Erasure(NamedTuple):
    """What erasing some members does to a group.

    Attributes:
        columns: The new values of `ERASED_COLUMNS`; None if no member is left.
        keys: The keys of the erased members, by id.
    """

    columns: tuple[bytes, bytes | None, bytes | None, str | None] | None
    keys: dict[int, str]


class Group(NamedTuple):
    """A group's row as it is read; ids are signed. Only erasing needs `names`."""

    id: int
    first_id: int
    created_at: Instant
    spec: bytes
    priorities: str
    payloads: bytes
    specs: bytes | None = None
    offsets: bytes | None = None
    names: str | None = None

    def payloads_by_id(self) -> dict[int, bytes | None]:
        """The payload of each member, None if it was erased; nothing if the row is damaged."""
        return dict(enumerate(self._unpacked()[0], self.first_id))

    def specs_of(self, wanted: Sequence[int]) -> tuple[Sequence[int], list[TaskSpec]]:
        """The members among these ascending ids, except for erased and unreadable ones.

        Returns:
            Their ids, and their whole specs.
        """
        payloads, records = self._unpacked()
        if not payloads or not PRIORITY_OF_DIGIT.keys() >= set(self.priorities):
            return [], []
        numbers = wanted[bisect_left(wanted, self.first_id) : bisect_right(wanted, self.id)]
        priorities = map(PRIORITY_OF_DIGIT.get, self.priorities)
        members: Iterable[tuple[int | None, bytes | None, bytes]]
        members = zip(priorities, payloads, records or repeat(b""), strict=False)
        if len(numbers) < len(payloads):
            every = list(members)
            members = [every[number - self.first_id] for number in numbers]
        specs: list[TaskSpec | None] = []
        key, blob, last = b"", self.spec, None
        model: TaskSpec | None = None
        for priority, payload, record in members:
            if records:
                key, _, blob = record.partition(b"\0")
            if blob != last:
                model, last = read_spec(blob, None), blob
            if model is None or payload is None:
                specs.append(None)
                continue
            try:
                specs.append(replace(model, payload=payload, priority=priority, key=key.decode()))
            except UnicodeDecodeError:
                specs.append(None)
        whole = list(filter(None, specs))
        return numbers if len(whole) == len(specs) else list(compress(numbers, specs)), whole

    def without(self, erased: Collection[int]) -> Erasure | None:
        """Erases those of these ids that are members; None if the row is damaged."""
        payloads, records = self._unpacked()
        if not payloads:
            return None
        indexes = [number - self.first_id for number in self.among(erased)]
        named = indexes if records else ()
        keys = {self.first_id + i: key for i in named if (key := read_record(records[i])[0])}
        for index in indexes:
            payloads[index] = None
        if payloads.count(None) == len(payloads):
            return Erasure(None, keys)
        if not records:
            return Erasure((_encode(payloads), None, None, None), keys)
        try:
            names = _decode_names(self.names or "")
        except msgspec.DecodeError, TypeError:  # only the view reads them
            names = {}
        names = {field: values for field, values in names.items() if len(values) == len(records)}
        for index in indexes:
            records[index] = b""
            for values in names.values():
                values[index] = None
        return Erasure((_encode(payloads), *_packed(records), _as_json(names)), keys)

    def with_specs(
        self, members: Collection[int], change: Callable[[bytes], bytes]
    ) -> tuple[bytes, bytes | None, bytes | None]:
        """The columns `spec`, `specs` and `offsets` after a change to these members' specs."""
        payloads, records = self._unpacked()
        if not payloads or not self.among(members):
            return self.spec, self.specs, self.offsets
        if not records:
            return change(self.spec), None, None
        for number in self.among(members):
            key, separator, blob = records[number - self.first_id].partition(b"\0")
            records[number - self.first_id] = key + separator + change(blob)
        return self.spec, *_packed(records)

    def _unpacked(self) -> tuple[list[bytes | None], list[bytes]]:
        """Payloads and any records of all members; no payloads if the row is damaged."""
        try:
            payloads = _decode_payloads(self.payloads)
            count = len(range(self.first_id, self.id + 1))
            if not count == len(self.priorities) == len(payloads):
                return [], []
            if self.spec and not self.offsets:
                return payloads, []
            specs = self.specs or b""
            bounds = struct.unpack(f">{count + 1}H", self.offsets or b"")
        except msgspec.DecodeError, struct.error, TypeError, OverflowError:
            return [], []
        if bounds[-1] != len(specs):
            return [], []
        return payloads, [specs[start:end] for start, end in pairwise(bounds)]

    def among(self, wanted: Collection[int]) -> list[int]:
        """Those of these ids that are members."""
        numbers = self.ids()
        if len(wanted) < len(numbers):
            return sorted([number for number in wanted if number in numbers])
        return [number for number in numbers if number in wanted]

    def ids(self) -> range:
        """The ids of all members, erased or not."""
        return range(max(self.first_id, self.id & ~BLOCK_MASK), self.id + 1)


READ_COLUMNS = Group._fields[:-1]


def read_live_members(
    groups: Iterable[Group], numbers: Sequence[int], changes: Mapping[int, bytes]
) -> list[StoredTask]:
    """The readable members among these ascending (signed) ids, each with its change if any."""
    found: list[StoredTask] = []
    for group in groups:
        if type(group.created_at) is int:
            members, specs = group.specs_of(numbers)
            ids = members if group.id >= 0 else map(unsigned, members)
            found += map(StoredTask, ids, repeat(group.created_at), specs)
    if not changes:
        return found
    return list(filter(None, [_changed(t, changes.get(signed(t.task_id))) for t in found]))


def _changed(task: StoredTask, blob: bytes | None) -> StoredTask | None:
    """A live task with its last change; None if that is unreadable."""
    if blob is None:
        return task
    change = read_change(task.task_id, blob)
    if change is None or change.status >= FIRST_TERMINAL:
        return None
    return StoredTask(task.task_id, task.created_at, task.spec, change)


def with_payloads(
    tasks: Sequence[StoredTask], members: Collection[int], groups: Iterable[Group]
) -> list[StoredTask]:
    """Adds the payloads of the tasks that are `members` (signed), or marks them as damaged."""
    found = {signed(task.task_id): task for task in tasks}
    wanted = set(members)
    payloads = {n: p for group in groups for n, p in group.payloads_by_id().items() if n in wanted}
    for number in wanted:
        task, payload = found[number], payloads.get(number)
        if payload is None:
            found[number] = replace(task, damage=Damage.SPEC)
        elif payload:
            found[number] = replace(task, spec=replace(task.spec, payload=payload))
    return list(found.values())
