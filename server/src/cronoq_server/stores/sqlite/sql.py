"""Pieces of SQL that reading and writing share."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

import msgspec

from cronoq_server.stores.groups import BLOCK_MASK, Group, spans

IDS = "(SELECT value FROM json_each(?))"
"""A list of numbers, given as one JSON text."""


def id_list(ids: Iterable[int]) -> str:
    """The parameter for `IDS`."""
    return msgspec.json.encode(list(ids)).decode()


def task_of(number: str) -> str:
    """Joins `t`, the row that holds the spec of the task with this id."""
    return (
        "CROSS JOIN cronoq_tasks t "
        f"ON t.id = (SELECT min(n.id) FROM cronoq_tasks n WHERE n.id >= {number}) "
        f"AND coalesce(t.first_id, t.id) <= {number}"
    )


SALVAGED = "application/x.cronoq.quarantined-change"
"""Content type of an end whose `output` holds the last change of a quarantined task."""

IN_SPANS = (
    "json_each(?) s CROSS JOIN cronoq_tasks t ON t.id BETWEEN json_extract(s.value, '$[0]') "
    f"AND (json_extract(s.value, '$[1]') | {BLOCK_MASK}) "
    "AND t.first_id IS NOT NULL AND t.first_id <= json_extract(s.value, '$[1]')"
)
"""The groups `t` of some tasks, and those between them in the same blocks."""


def span_list(numbers: Iterable[int]) -> str:
    """The parameter for `IN_SPANS`."""
    return msgspec.json.encode(spans(numbers)).decode()


def groups(db: sqlite3.Connection, numbers: Iterable[int]) -> list[Group]:
    """At least the groups of these (signed) ids."""
    rows = db.execute(
        "SELECT t.id, t.first_id, t.created_at, CAST(t.spec AS BLOB), t.priorities, t.payloads "
        f"FROM {IN_SPANS}",
        (span_list(numbers),),
    )
    return [Group(*row) for row in rows]
