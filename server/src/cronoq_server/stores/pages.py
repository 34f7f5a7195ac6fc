"""Pages of finished tasks, for both SQL dialects.

A filter is applied to one bounded window of the history at a time, each in a transaction of its
own, so that other lookups get their turn. A window is read in one of two ways:

- along the ends, or the index of failures, looking up each one's spec;
- where nearly all ids have ended, along the specs, looking up the ends of those that match. That is
  a sequential read which can rule out a whole group at once, so the window is larger.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator, Sequence
from functools import partial
from typing import Any, Self, TypeAlias

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.filters import SCHEDULE_TAG, fold_case, literal_part, passes
from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.stores.base import LOOKED_AT_MAX, FinishedPage, FinishedQuery
from cronoq_server.stores.codec import UNREADABLE, ended_sql, id_spans, signed, unsigned
from cronoq_server.stores.groups import BLOCK_MASK
from cronoq_server.stores.recovery import CHANGES_BYTES, OUT_OF_ORDER, ends_at_once

FAILURE = f"status > {int(Status.SUCCEEDED)}"
"""The condition of the partial indexes; a statement must repeat it literally to use them."""

SAMPLE = 2000
"""Ends in a window that looks up each one's spec; they also show how densely ids have ended."""

SPEC_WINDOW = 10_000
"""Ids in a window that is read along the specs; tasks submitted alone have a row each."""

PAGE_S = 0.02
"""How long further windows are read for a page that is not full."""

UNMEASURED = 100
"""Ends that are read without a look at their sizes. Long histories shorten a larger page."""

_VALUES_MAX = 16
"""Tags or names that SQL looks for in a blob, as SQLite limits an expression's depth to 1000.
`fill` checks the rest."""

_IDS_PER_END_MAX = 4
_LOWEST, _HIGHEST = -(1 << 63), (1 << 63) - 1
_encode = msgspec.msgpack.Encoder().encode

Key: TypeAlias = tuple[int, ...]
"""A place in a page's order: (signed id,) or (position, signed id)."""


class Statement(ABC):
    """A statement being built in a store's dialect; `e` is an end and `t` the row of its spec.

    Attributes:
        is_probe: Whether its result is one row or None; otherwise it is a list of tasks.
    """

    task_of_end: str
    """Joins `t` to `e`."""

    record: str
    """The record of `e` if `t` is a mixed group, else NULL."""

    moved = ""
    """The condition, after `e.` or `t.`, for tasks that may have left their groups' rows."""

    def __init__(self) -> None:
        self.sql = ""
        self.values: list[Any] = []
        self.is_probe = False

    def with_sql(self, sql: str, *, is_probe: bool = False) -> Self:
        """Sets the SQL text and returns the statement."""
        self.sql, self.is_probe = sql, is_probe
        return self

    @abstractmethod
    def bind(self, value: Any) -> str:
        """The placeholder for a value."""

    @abstractmethod
    def among(self, column: str, values: Sequence[Any]) -> str:
        """The condition that a column has one of these values."""

    @abstractmethod
    def contains(self, column: str, part: bytes) -> str:
        """The condition that a blob contains these bytes."""

    @abstractmethod
    def mentions(self, column: str, part: bytes, *, is_blob: bool = False) -> str:
        """The condition that a column, with ASCII in lower case, contains these bytes."""

    @abstractmethod
    def ends(self, keys: Sequence[str], failures_by: str, /) -> str:
        """The source `e`: of these keys if there are any, else maybe by an index of failures."""

    @abstractmethod
    def ends_of_task(self) -> str:
        """Joins `e` to `t`."""

    def unpruned(self) -> list[str]:
        """Conditions that hide ends which are pruned and still stored."""
        return []


class Window:
    """The statements for one window after a query's cursor; the store runs them."""

    def __init__(self, query: FinishedQuery, statement: Callable[[], Statement]) -> None:
        self._query = query
        self._limit = query.limit
        self._statement = statement
        self._wanted = wanted = query.filter or TaskFilter()
        self._columns = ("position", "id") if query.is_by_end else ("id",)
        self._is_down = query.ended_until is not None if query.is_by_end else query.newest_first
        self._only_failures = bool(wanted.statuses) and Status.SUCCEEDED not in wanted.statuses
        on_specs = replace(wanted, statuses=(), ended_since=None, ended_before=None, signature="")
        self._filters_specs = on_specs != TaskFilter()
        self._may_read_specs = self._filters_specs and not (
            query.is_by_end or self._only_failures or wanted.keys
        )

    def steps(self) -> Generator[Statement | FinishedPage, Any]:
        """Yields statements, is sent their results, and at last yields the page."""
        found: list[StoredTask] = []
        for start, end in self._ranges():
            stop, is_last = end, True
            edge = None if self._wanted == TaskFilter() else (yield self._probe(start, end))
            if edge is not None:
                stop = tuple(edge)[1:]
                is_last = stop == end or self._is_too_old(edge[0])
            if edge is not None and self._is_dense(start, stop):
                step = min(SPEC_WINDOW, abs(end[0] - start[0]))
                stop = (start[0] - step if self._is_down else start[0] + step,)
                is_last = stop == end
                tasks = yield from self._read(partial(self._along_specs, start, stop))
                if self._statement().moved:  # along the specs they would come out of order
                    moved = partial(self._along_ends, start, stop, only_moved=True)
                    tasks += yield from self._read(moved)
                if self._wanted.text:  # only failures have messages
                    messages = partial(self._along_ends, start, stop, only_messages=True)
                    tasks += yield from self._read(messages)
                by_id = {task.task_id: task for task in tasks}
                found += [by_id[i] for i in sorted(by_id, reverse=self._is_down)]
            else:
                found += yield from self._read(partial(self._along_ends, start, stop))
            if len(found) > self._limit:
                yield _cut(found, replace(self._query, limit=self._limit))
                return
            if not is_last:
                yield FinishedPage(found, unsigned(stop[-1]), *stop[:-1])
                return
        yield FinishedPage(found)

    def _read(
        self, rows: Callable[[Statement], str]
    ) -> Generator[Statement, Any, list[StoredTask]]:
        """Reads one task more than the page takes; lowers its limit if they are too many bytes."""

        def select(columns: str, limit: int) -> Statement:
            s = self._statement()
            return s.with_sql(f"SELECT {columns} {rows(s)} LIMIT {s.bind(limit + 1)}")

        columns = ended_sql(self._statement().record)
        tasks: list[StoredTask] = yield select(columns, min(self._limit, UNMEASURED))
        if min(len(tasks), self._limit) > UNMEASURED:
            sizes = select("length(e.change) AS size", self._limit)
            sql = f"SELECT sum(size), max(size) FROM ({sizes.sql}) sizes"
            total, largest = yield sizes.with_sql(sql, is_probe=True)
            if (total or 0) > CHANGES_BYTES:
                self._limit = max(UNMEASURED, ends_at_once(largest, self._limit))
            if self._limit > UNMEASURED:
                tasks = yield select(columns, self._limit)
        return tasks

    def _ranges(self) -> list[tuple[Key, Key]]:
        """First and last keys of the rows after the cursor, in the page's order."""
        query = self._query
        after = signed(query.after)
        if query.ended_until is not None:
            start = (query.ended_until, after - 1 if after else _HIGHEST)
            return [((start[0] - 1, _HIGHEST) if after == _LOWEST else start, (0, _LOWEST))]
        if query.ended_after is not None:
            start = (query.ended_after, after + 1 if after else _LOWEST)
            return [((start[0] + 1, _LOWEST) if after == _HIGHEST else start, (_HIGHEST, _HIGHEST))]
        return [
            ((high,), (low,)) if self._is_down else ((low,), (high,))
            for low, high in id_spans(query.after, newest_first=self._is_down)
        ]

    def _is_dense(self, start: Key, stop: Key) -> bool:
        return self._may_read_specs and abs(stop[0] - start[0]) <= SAMPLE * _IDS_PER_END_MAX

    def _is_too_old(self, at: int) -> bool:
        """Whether nothing can match beyond an end at this instant."""
        since = self._wanted.ended_since
        is_latest_first = self._query.ended_until is not None
        return is_latest_first and since is not None and at < since - OUT_OF_ORDER

    def _probe(self, start: Key, end: Key) -> Statement:
        """Finds instant and key of the window's last end; no row if the range has fewer ends."""
        s = self._statement()
        source, where = self._source(s, start, end, self._only_failures)
        size = SAMPLE if self._filters_specs else LOOKED_AT_MAX
        return s.with_sql(
            f"SELECT e.at, {self._key()} FROM {source} WHERE {' AND '.join(where)} "
            f"ORDER BY {self._order()} LIMIT 1 OFFSET {size - 1}",
            is_probe=True,
        )

    def _along_ends(
        self,
        start: Key,
        stop: Key,
        s: Statement,
        *,
        only_messages: bool = False,
        only_moved: bool = False,
    ) -> str:
        source, where = self._source(s, start, stop, only_messages or self._only_failures)
        if only_moved:
            where.append(f"e.{s.moved}")
        if only_messages:  # decided before the spec is looked up
            where.append(s.mentions("e.change", fold_case(self._wanted.text), is_blob=True))
        where += _conditions(s, self._wanted, in_messages=True)
        return _rows(f"{source} {s.task_of_end}", where, self._order())

    def _along_specs(self, start: Key, stop: Key, s: Statement) -> str:
        low, high = sorted((start[0], stop[0]))
        where = [
            f"t.id BETWEEN {s.bind(low)} AND {s.bind(high | BLOCK_MASK)}",
            # The plus keeps SQLite from searching by this range instead of the group's.
            f"+e.id BETWEEN {s.bind(low)} AND {s.bind(high)}",
            *s.unpruned(),
            *_spec_conditions(s, self._wanted, "t.specs", in_messages=False),
            *_conditions(s, self._wanted, in_messages=False),
        ]
        if s.moved:
            where.append(f"NOT t.{s.moved}")
        return _rows(f"cronoq_tasks t {s.ends_of_task()}", where, self._order("t.id"))

    def _source(
        self, s: Statement, start: Key, stop: Key, only_failures: bool
    ) -> tuple[str, list[str]]:
        keys = (stop, start) if self._is_down else (start, stop)
        low, high = (", ".join(map(s.bind, key)) for key in keys)
        where = [f"({self._key()}) >= ({low})", f"({self._key()}) <= ({high})", *s.unpruned()]
        if only_failures:
            where.append(f"e.{FAILURE}")
        return s.ends(self._wanted.keys, self._columns[0] if only_failures else ""), where

    def _key(self) -> str:
        return ", ".join(f"e.{column}" for column in self._columns)

    def _order(self, *first: str) -> str:
        columns = (*first, *(f"e.{column}" for column in self._columns))
        return ", ".join(f"{column} DESC" if self._is_down else column for column in columns)


def _rows(source: str, where: list[str], order: str) -> str:
    return f"FROM {source} WHERE {' AND '.join(where)} ORDER BY {order}"


def _conditions(s: Statement, wanted: TaskFilter, *, in_messages: bool) -> list[str]:
    """The filter except for its keys, which choose the source."""
    found = [s.among("e.status", wanted.statuses)] if wanted.statuses else []
    if (literal := literal_part(wanted)) not in UNREADABLE:  # that message is not always stored
        found.append(s.contains("e.change", literal.encode()))
    if wanted.ended_since is not None:
        found.append(f"e.at >= {s.bind(wanted.ended_since)}")
    if wanted.ended_before is not None:
        found.append(f"e.at < {s.bind(wanted.ended_before)}")
    return found + _spec_conditions(s, wanted, s.record, in_messages=in_messages)


def _spec_conditions(
    s: Statement, wanted: TaskFilter, records: str, *, in_messages: bool
) -> list[str]:
    """What a filter asks of a spec; in a mixed group, of `records`: one member's, or all."""
    found: list[str] = []
    for field, values in (
        ("pool", wanted.pools),
        ("kind", wanted.kinds),
        ("tenant", wanted.tenants),
    ):
        if values and "" not in values:  # an empty tenant is not stored, so SQL cannot find it
            some = values if len(values) <= _VALUES_MAX else ()
            named = " OR ".join(s.contains(records, _encode(field) + _encode(v)) for v in some)
            found.append(_by_layout(s.among(f"t.{field}", values), named or "TRUE"))
    if wanted.schedule:
        tagged = s.contains(records, _encode((SCHEDULE_TAG, wanted.schedule)))
        found.append(_by_layout(s.among("t.schedule", [wanted.schedule]), tagged))
    parts = [_encode(pair) for pair in wanted.tags[:_VALUES_MAX]]
    if wanted.resource:
        parts.append(wanted.resource.encode())
    if wanted.sequence:
        parts.append(_encode("sequence") + _encode(wanted.sequence))
    if wanted.has_dependencies:
        parts.append(_encode("dependencies"))
    if wanted.starter:
        parts.append(_encode("starter") + _encode(wanted.starter))
    found += [s.contains(f"coalesce({records}, t.spec)", part) for part in parts]
    if wanted.text:
        part = fold_case(wanted.text)
        in_blob = " OR ".join(s.contains("t.spec", _encode(name)) for name in ("tags", "sequence"))
        in_columns = (
            f"{s.mentions('t.key', part)} OR {s.mentions('t.kind', part)} "
            f"OR {s.mentions('t.tenant', part)} "
            f"OR ({in_blob}) AND {s.mentions('t.spec', part, is_blob=True)}"
        )
        places = [_by_layout(in_columns, s.mentions(records, part, is_blob=True))]
        if in_messages:
            places.append(f"e.{FAILURE} AND {s.mentions('e.change', part, is_blob=True)}")
        found.append(f"({' OR '.join(places)})")
    return found


def _by_layout(plain: str, mixed: str) -> str:
    return f"CASE WHEN t.offsets IS NULL THEN {plain} ELSE {mixed} END"


def _cut(tasks: list[StoredTask], query: FinishedQuery) -> FinishedPage:
    """A full page, whose cursor is its last task."""
    last = tasks[query.limit - 1]
    return FinishedPage(tasks[: query.limit], last.task_id, last.position if query.is_by_end else 0)


def _is_past(query: FinishedQuery, page: FinishedPage) -> bool:
    if not query.stop_at or query.is_by_end:
        return False
    last = page.next_after
    return last <= query.stop_at if query.newest_first else last >= query.stop_at


def _is_heavy(tasks: list[StoredTask]) -> bool:
    histories = (task.change.history for task in tasks if task.change is not None)
    return 2 * sum(len(past.message) for history in histories for past in history) > CHANGES_BYTES


async def fill(
    query: FinishedQuery, read: Callable[[FinishedQuery], Awaitable[FinishedPage]]
) -> FinishedPage:
    """Reads windows until the page is full or heavy, nothing is left, or its time is used up."""
    wanted = query.filter or TaskFilter()
    if "\0" in wanted.text:
        return FinishedPage([])  # PostgreSQL refuses it, and no stored text has it
    since, before = (
        None if at is None else max(_LOWEST, min(at, _HIGHEST))
        for at in (wanted.ended_since, wanted.ended_before)
    )
    query = replace(query, filter=replace(wanted, ended_since=since, ended_before=before))
    began = time.monotonic()
    tasks: list[StoredTask] = []
    while True:
        page = await read(query)
        # SQL finds too many: it searches encoded bytes, and knows only part of the filter.
        tasks += [
            task
            for task in page.tasks
            if (end := task.change) and passes(task.spec, end.status, wanted, end.message, end.at)
        ]
        if len(tasks) > query.limit:
            return _cut(tasks, query)
        is_late = time.monotonic() - began > PAGE_S
        is_over = not page.next_after or len(tasks) == query.limit or _is_past(query, page)
        if is_over or is_late or _is_heavy(tasks):
            return replace(page, tasks=tasks)
        query = query.behind(page)
