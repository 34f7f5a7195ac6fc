"""Prunes finished tasks in PostgreSQL: hidden at once, removed within a grace period.

A mark in the leader row hides all ends up to it; advancing it is one index query, however many rows
there are. Hidden rows then leave in one of two ways:

- Their segment is dropped, which leaves nothing to vacuum. The few tasks in it that are live or not
  yet expired first move to the stragglers' segment.
- Otherwise they are deleted row by row once the grace period is over.

The mark does not hide stragglers: they are deleted as soon as it passes them, unless a live task
depends on them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import takewhile
from typing import Any

from cronoq_server.engine.model import SECOND, Instant
from cronoq_server.engine.mutations import KeysReplaced, TasksPruned
from cronoq_server.stores.codec import signed, signed_list, unsigned
from cronoq_server.stores.deletion_budget import count_within_budget, parts_to_measure
from cronoq_server.stores.postgres import sizes
from cronoq_server.stores.postgres.ledger import STRAGGLERS, Ledger
from cronoq_server.stores.postgres.partitions import drop_segment
from cronoq_server.stores.postgres.removal import (
    delete_ends,
    delete_rows,
    move_to_stragglers,
    replace_keys,
)
from cronoq_server.stores.postgres.rows import Plan
from cronoq_server.stores.postgres.session import Connection

MOVED_MAX = 1000
"""The most stragglers that one batch moves to empty a segment."""

_WORTH = 10
"""A segment is emptied once at most one in this many of its tasks has to stay."""

_PAUSE = SECOND
"""How long a segment that could not be dropped is left alone; each try costs a count or a wait."""

OLDEST = (
    "SELECT segment, id, position, at FROM cronoq_ends WHERE (position, id) > ($1, $2) "
    "ORDER BY position, id LIMIT $3"
)

HIDDEN = (
    "SELECT segment, id, position, at FROM cronoq_ends WHERE (position, id) > ($1, $2) "
    f"AND (position, id) <= ($3, $4) AND segment > {STRAGGLERS} ORDER BY position, id LIMIT $5"
)

WITH_VISIBLE_ENDS = (
    "SELECT s.segment FROM unnest($1::integer[]) s (segment) CROSS JOIN LATERAL ("
    "SELECT FROM cronoq_ends WHERE segment = s.segment AND (position, id) > ($2, $3) "
    "ORDER BY position, id LIMIT 1) e"
)
"""Without an order the planner, which expects many, would read rows until it meets one."""


class Pruning:
    """The deletions and the pruning of one batch; the ledger takes them over after its commit.

    Attributes:
        gone: Ids that are no longer found.
        is_behind: Whether another step would find work immediately.
    """

    def __init__(self, db: Connection, ledger: Ledger, plan: Plan) -> None:
        """Works in the open transaction, after the plan's rows were written."""
        self.gone: list[int] = []
        self.is_behind = False
        self._db = db
        self._ledger = ledger
        self._plan = plan
        self._mark = ledger.pruned
        self._swept = ledger.swept
        self._moved: set[int] = set()
        self._moved_from: set[int] = set()
        self._left: list[int] = []
        self._dropped: int | None = None

    def apply(self) -> None:
        """Applies the committed changes."""
        ledger = self._ledger
        ledger.pruned, ledger.swept = self._mark, self._swept
        ledger.segments.add_stragglers(self._moved)
        ledger.segments.stragglers.difference_update(self._left)
        if self._dropped is not None:
            ledger.segments.drop(self._dropped)

    async def delete(self, ids: list[int]) -> None:
        """Removes those of these tasks that have ended."""
        for segment, some in self._ledger.segments.by_segment(ids).items():
            self.gone += await self._delete(segment, signed_list(some))

    async def replace_keys(self, replaced: KeysReplaced) -> None:
        """Replaces keys in the dependencies of those of the children that are stored."""
        ids, segments = dict(replaced.parents), self._ledger.segments
        current = segments.by_segment(replaced.children)
        originals = segments.by_origin(current.get(STRAGGLERS, ()))
        for segment, some in (*current.items(), *originals.items()):
            await replace_keys(self._db, segment, signed_list(some), ids)

    async def prune(self, steps: list[TasksPruned]) -> None:
        """Hides old ends, then removes a bounded number of hidden ones."""
        for step in steps:
            reached = await self._advance_mark(step)
            await self._delete_stragglers(step)
        step = steps[-1]
        # A segment that was filled in half the grace period is hidden whole before it runs out.
        self._ledger.segment_span = step.grace // 2
        # Checking costs as much as advancing the mark, so a run of steps does it only now and then.
        if self.is_behind and reached < self._ledger.idle_at + step.grace // 4:
            return
        if await self._remove_hidden(step, reached):
            self.is_behind = True
        else:
            self._ledger.idle_at = reached

    async def _remove_hidden(self, step: TasksPruned, reached: Instant) -> bool:
        """Retires a segment or deletes overdue rows; returns whether more may be left."""
        overdue = await self._overdue(reached - step.grace, step.limit)
        if await self._retire_segment({end["segment"] for end in overdue}, step):
            return True
        ids = [end["id"] for end in overdue]
        costs = Counter[int]()
        for part in parts_to_measure(len(ids), costs, step.limit):
            costs += await self._row_sizes(overdue[part])
        due = overdue[: count_within_budget(ids, costs, step.limit)]
        for segment, numbers in _by_segment(due).items():
            await self._delete(segment, numbers)
        if due:
            self._swept = (due[-1]["position"], due[-1]["id"])
        return len(due) == step.limit or len(due) < len(overdue)

    async def _row_sizes(self, ends: list[Any]) -> Counter[int]:
        segments = [end["segment"] for end in ends]
        return await sizes.of_rows(self._db, segments, [end["id"] for end in ends])

    async def _advance_mark(self, step: TasksPruned) -> Instant:
        """Hides at most `limit` old ends; returns the instant up to which all are hidden."""
        keep = {signed(i) for i in step.keep}
        oldest = await self._db.fetch(OLDEST, *self._mark, step.limit)
        expired = list(takewhile(lambda end: end["at"] < step.before, oldest))
        if not expired:
            return step.before
        # Hiding a task deletes its journal, and keeping one copies its rows.
        ids = [end["id"] for end in expired]
        costs = Counter[int]()
        for part in parts_to_measure(len(ids), costs, step.limit):
            costs += await sizes.of_journals(self._db, ids[part])
            costs += await self._row_sizes([end for end in expired[part] if end["id"] in keep])
        del expired[count_within_budget(ids, costs, step.limit) :]
        self._mark = (expired[-1]["position"], expired[-1]["id"])
        await self._db.execute(
            "UPDATE cronoq_leader SET pruned_position = $1, pruned_id = $2 WHERE one = 1",
            *self._mark,
        )
        self.gone += [unsigned(end["id"]) for end in expired if end["id"] not in keep]
        for segment, numbers in _by_segment(end for end in expired if end["id"] in keep).items():
            if segment != STRAGGLERS:
                await self._move(segment, numbers)
        if len(expired) == len(ids) < step.limit:
            return step.before
        self.is_behind = True
        return int(expired[-1]["at"]) + 1

    async def _delete_stragglers(self, step: TasksPruned) -> None:
        """Removes the expired stragglers behind the mark that no live task depends on."""
        # A longer retention or a slower clock puts `before` behind the mark, and `keep` need not
        # name what is younger than `before`.
        rows = await self._db.fetch(
            f"SELECT segment, id FROM cronoq_ends_{STRAGGLERS} WHERE (position, id) <= ($1, $2) "
            "AND at < $3 AND id NOT IN (SELECT unnest($4::bigint[])) "
            "ORDER BY position, id LIMIT $5",
            *self._mark,
            step.before,
            signed_list(step.keep),
            step.limit,
        )
        if rows:
            ids = [row["id"] for row in rows]
            costs = Counter[int]()
            for part in parts_to_measure(len(ids), costs, step.limit):
                costs += await self._row_sizes(rows[part])
                costs += await sizes.of_journals(self._db, ids[part])
            count = count_within_budget(ids, costs, step.limit)
            self.gone += await self._delete(STRAGGLERS, ids[:count])
            self.is_behind |= count == step.limit or count < len(ids)

    async def _overdue(self, before: Instant, limit: int) -> list[Any]:
        """The oldest hidden ends, as far as they are from before this instant."""
        first = await self._db.fetchrow(HIDDEN, *self._swept, *self._mark, 1)
        if first is None or first["at"] >= before:
            return []
        hidden = await self._db.fetch(HIDDEN, *self._swept, *self._mark, limit)
        return list(takewhile(lambda end: end["at"] < before, hidden))

    async def _retire_segment(self, overdue: set[int], step: TasksPruned) -> bool:
        """Empties or drops one segment whose ends are all hidden, or overdue in part.

        Returns:
            Whether it made progress.
        """
        segments = self._ledger.segments
        full = [
            (segment, first, end)
            for segment, first, end in segments.full_ones()
            if segments.paused_until.get(segment, step.before) <= step.before
        ]
        if not full:
            return False
        rows = await self._db.fetch(WITH_VISIBLE_ENDS, [each[0] for each in full], *self._mark)
        visible = {segment for (segment,) in rows}
        retry_at = step.before + min(step.grace, _PAUSE)
        for segment, first, end in full:
            if segment in visible and segment not in overdue:
                continue
            staying = await self._staying(segment, first, end, has_visible_ends=segment in visible)
            if staying is None:
                segments.paused_until[segment] = retry_at
                continue
            if staying:
                first_ids = staying[:MOVED_MAX]
                costs = await sizes.of_rows(self._db, [segment] * len(first_ids), first_ids)
                count = count_within_budget(first_ids, costs, step.limit)
                await self._move(segment, first_ids[:count])
            # A drop ignores snapshots: readers must be able to see the moved rows first.
            if segment in self._moved_from:
                return True
            if await drop_segment(self._db, segment):
                self._dropped = segment
                return True
            segments.paused_until = {each[0]: retry_at for each in full}
            break
        return False

    async def _staying(
        self, segment: int, first: int, end: int, *, has_visible_ends: bool
    ) -> list[int] | None:
        """The signed ids that must move before a segment is dropped; None if they are too many."""
        most = min(end - first, self._plan.segment_rows) // _WORTH
        if not has_visible_ends:
            most = max(most, MOVED_MAX)
        stragglers = self._ledger.segments.stragglers
        live = self._ledger.blocks.between(first, end, self._plan.altered)
        if len(live) > most + len(stragglers):
            return None
        staying = [signed(i) for i in live.ids() if i not in stragglers]
        if has_visible_ends and len(staying) <= most:
            staying += await self._db.fetchval(
                f"SELECT array(SELECT id FROM cronoq_ends_{segment} "
                "WHERE (position, id) > ($1, $2) ORDER BY position, id LIMIT $3)",
                *self._mark,
                most + 1 - len(staying),
            )
        return sorted(staying) if len(staying) <= most else None

    async def _move(self, segment: int, numbers: list[int]) -> None:
        keys = await move_to_stragglers(self._db, segment, numbers)
        self._ledger.segments.add_straggler_keys(keys)
        self._moved.update(map(unsigned, numbers))
        self._moved_from.add(segment)

    async def _delete(self, segment: int, numbers: list[int]) -> list[int]:
        """Deletes the rows of those of these signed ids that have ended; returns their ids."""
        ended = await delete_ends(self._db, segment, numbers)
        await delete_rows(self._db, segment, ended)
        ids = list(map(unsigned, ended))
        if segment == STRAGGLERS:
            self._left += ids
            # A straggler's original rows remain for as long as their segment does.
            for origin, some in self._ledger.segments.by_origin(ids).items():
                await delete_ends(self._db, origin, signed_list(some))
                await delete_rows(self._db, origin, signed_list(some))
        return ids


def _by_segment(ends: Iterable[Any]) -> dict[int, list[int]]:
    found = defaultdict(list)
    for end in ends:
        found[end["segment"]].append(end["id"])
    return found
