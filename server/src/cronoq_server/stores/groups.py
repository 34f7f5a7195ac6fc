"""Groups: tasks that were submitted together and share one row of `cronoq_tasks`.

Rules a change must keep:

1. Members have consecutive ids within one block and no key, and differ only in payload and
   priority. What a filter asks of a spec therefore holds for all of them or for none.
2. The row has the id of the last member. The row of any task is the first one at or after its id,
   provided that its `first_id`, or else its `id`, is not above the task's.
3. The row says nothing about a member's state. The payload of a member that was pruned or deleted
   is replaced by nil.
4. A damaged row is never rewritten. It goes with its last member.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.model import FIRST_TERMINAL, Instant
from cronoq_server.engine.mutations import Damage, StoredTask, TaskInserted
from cronoq_server.stores.base import Rejected
from cronoq_server.stores.codec import (
    PRIORITY_OF_DIGIT,
    read_change,
    read_spec,
    signed,
    task_row,
    unsigned,
)

BLOCK_MASK = 127
"""`id | BLOCK_MASK` is the last id of a block, signed or unsigned. Part of the stored format."""

MEMBERS_MIN = 4
BYTES_MAX = 32 * 1024
"""Payload bytes in a group: the most that reading or deleting one member has to touch."""

_PART = 500

SPEC_COLUMNS = ("id", "created_at", "key", "pool", "kind", "tenant", "schedule", "spec")
GROUP_COLUMNS = (*SPEC_COLUMNS, "first_id", "priorities", "payloads")

_encode = msgspec.msgpack.Encoder().encode
_decode_payloads = msgspec.msgpack.Decoder(list[bytes | None]).decode


def split(inserted: Sequence[TaskInserted]) -> tuple[list[TaskInserted], list[tuple[Any, ...]]]:
    """The tasks that need a row each, and rows of `GROUP_COLUMNS` for the others."""
    singles: list[TaskInserted] = []
    groups: list[tuple[Any, ...]] = []
    start = 0
    while start < len(inserted):
        end = start + 1 if inserted[start].spec.key else _end_of_group(inserted, start)
        members = inserted[start:end]
        start = end
        if len(members) < MEMBERS_MIN:
            singles += members
            continue
        digits = bytes([row.spec.priority for row in members]).hex()[1::2]
        payloads = _encode([row.spec.payload for row in members])
        groups.append((*task_row(members[-1])[:-1], signed(members[0].task_id), digits, payloads))
    return singles, groups


def _end_of_group(inserted: Sequence[TaskInserted], start: int) -> int:
    first = inserted[start]
    model, created_at, offset = first.spec, first.created_at, first.task_id - start
    payload, priority = model.payload, model.priority
    size = len(payload)
    end = min(len(inserted), (first.task_id | BLOCK_MASK) + 1 - offset)
    for index in range(start + 1, end):
        row = inserted[index]
        size += len(row.spec.payload)
        if (
            size > BYTES_MAX
            or row.task_id != offset + index
            or row.created_at != created_at
            or replace(row.spec, payload=payload, priority=priority) != model
        ):
            return index
    return end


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
    lowest = {number | BLOCK_MASK: number for number in reversed(ordered)}
    highest = {number | BLOCK_MASK: number for number in ordered}
    return [(lowest[block], number) for block, number in highest.items()]


def in_parts(numbers: Iterable[int]) -> Iterator[list[int]]:
    """These ids in order, in parts whose groups fit in memory even if each id has its own."""
    ordered = sorted(numbers)
    for start in range(0, len(ordered), _PART):
        yield ordered[start : start + _PART]


class Group(NamedTuple):
    """A group's row as it is read; ids are signed."""

    id: int
    first_id: int
    created_at: Instant
    spec: bytes
    priorities: str
    payloads: bytes

    def members(self, wanted: Collection[int]) -> list[tuple[int, str, bytes | None]]:
        """Id, priority digit and payload of the wanted members; nothing if the row is damaged."""
        payloads, first = self._unpacked(), self.first_id
        numbers = self.among(wanted) if payloads else ()
        return [(n, self.priorities[n - first], payloads[n - first]) for n in numbers]

    def payloads_without(self, deleted: Collection[int]) -> bytes | None:
        """The `payloads` column once these members are deleted; None if the row is damaged."""
        payloads = enumerate(self._unpacked(), self.first_id)
        left = [None if number in deleted else payload for number, payload in payloads]
        return pack(left) if left else None

    def payloads_of(self, remaining: Collection[int]) -> bytes | None:
        """The `payloads` column once only these members remain; None if the row is damaged."""
        payloads = self._unpacked()
        if not payloads:
            return None
        return pack([p if n in remaining else None for n, p in enumerate(payloads, self.first_id)])

    def _unpacked(self) -> list[bytes | None]:
        try:
            payloads = _decode_payloads(self.payloads)
            is_whole = (
                len(range(self.first_id, self.id + 1)) == len(self.priorities) == len(payloads)
            )
        except (msgspec.DecodeError, TypeError, OverflowError):
            return []
        return payloads if is_whole else []

    def among(self, wanted: Collection[int]) -> list[int]:
        """Those of these ids that are members."""
        numbers = range(max(self.first_id, self.id & ~BLOCK_MASK), self.id + 1)
        if len(wanted) < len(numbers):
            return sorted([number for number in wanted if number in numbers])
        return [number for number in numbers if number in wanted]


def pack(payloads: list[bytes | None]) -> bytes:
    """The `payloads` column."""
    return _encode(payloads)


def read_live_members(
    groups: Iterable[Group], changes: Mapping[int, bytes | None]
) -> dict[int, StoredTask]:
    """The members that `changes` names, by signed id; unreadable ones are left out."""
    found: dict[int, StoredTask] = {}
    for group in groups:
        model, created_at = read_spec(group.spec, None), group.created_at
        if model is None or type(created_at) is not int:
            continue
        wrap = unsigned(group.id) - group.id
        for number, digit, payload in group.members(changes):
            if payload is None or digit not in PRIORITY_OF_DIGIT:
                continue
            blob, change = changes[number], None
            if blob is not None:
                change = read_change(number + wrap, blob)
                if change is None or change.status >= FIRST_TERMINAL:
                    continue
            spec = replace(model, payload=payload, priority=PRIORITY_OF_DIGIT[digit])
            found[number] = StoredTask(number + wrap, created_at, spec, change)
    return found


def with_payloads(
    tasks: Sequence[StoredTask], members: Collection[int], groups: Iterable[Group]
) -> list[StoredTask]:
    """Adds the payloads of the tasks that are `members` (signed), or marks them as damaged."""
    found = {signed(task.task_id): task for task in tasks}
    wanted = set(members)
    payloads = {n: payload for group in groups for n, _, payload in group.members(wanted)}
    for number in wanted:
        task, payload = found[number], payloads.get(number)
        if payload is None:
            found[number] = replace(task, damage=Damage.SPEC)
        elif payload:
            found[number] = replace(task, spec=replace(task.spec, payload=payload))
    return list(found.values())
