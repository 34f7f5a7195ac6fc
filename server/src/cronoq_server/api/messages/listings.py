"""Keeps the operators' listings within one message.

Schedules and workers are paged. Their cursor is the last entry's name or id with its pool, which is
unique across shards and stays valid when that entry is removed. Resource values come and go too
fast for paging, so they are capped, and the response counts those left out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from cronoq_server._proto import admin_pb2
from cronoq_server.api.messages import validators
from cronoq_server.engine import resource_of

MARGIN: Final = 32 * 1024
"""Bytes that a listing leaves for its cursor, its counts and the names of missing shards."""

FIELD_BYTES: Final = 8
"""What a field's tag and length take at most."""

WithResources: TypeAlias = admin_pb2.ListResourcesResponse | admin_pb2.SnapshotResponse


@dataclass(frozen=True, slots=True)
class Listing[K: (str, int)]:
    """A paged listing.

    Attributes:
        field: The response's repeated field.
        key: The entries' field that orders them.
        parse: Reads that field's value from a cursor.
    """

    field: str
    key: str
    parse: Callable[[str], K]

    def position(self, entry: Any) -> tuple[K, str]:
        """The entry's place in the order of the listing."""
        return getattr(entry, self.key), entry.pool

    def read_cursor(self, cursor: str) -> tuple[K, str] | None:
        """The position that a cursor names; None for the start.

        Raises:
            Refused: It is not a cursor of this listing.
        """
        if not cursor:
            return None
        key, separator, pool = cursor.partition("/")
        try:
            if separator:
                return self.parse(key), pool
        except ValueError:
            pass
        raise validators.invalid("after", "must be the next_after of an earlier page")

    def fill(
        self, response: Any, entries: Iterable[Any], limit: int | None, bytes_max: int
    ) -> None:
        """Adds sorted entries to a response, with a cursor if some do not fit."""
        page, room = getattr(response, self.field), bytes_max - MARGIN
        for entry in entries:
            room -= entry.ByteSize() + FIELD_BYTES
            if page and (room < 0 or len(page) == limit):
                response.next_after = "{}/{}".format(*self.position(page[-1]))
                return
            page.append(entry)


SCHEDULES: Final = Listing("schedules", "name", str)
WORKERS: Final = Listing("workers", "id", int)
HELD_SEQUENCES: Final = Listing("sequences", "task_id", int)


def cap_values(response: WithResources, bytes_max: int) -> None:
    """Drops the least busy resource values until the response fits."""
    excess = response.ByteSize() - (bytes_max - MARGIN)
    if excess <= 0:
        return
    resources = list(response.resources)
    values = [one for one in resources if one.per_value and not one.values]
    per_value = {one.name for one in resources if one.per_value}
    dropped = set()
    for value in sorted(values, key=lambda one: (one.waiting, one.overridden, one.held)):
        if excess <= 0:
            break
        if resource_of(value.name, per_value) != value.name:
            excess -= value.ByteSize()
            dropped.add(value.name)
    del response.resources[:]
    response.resources.extend(one for one in resources if one.name not in dropped)
    response.values_omitted += len(dropped)


def cap_load(response: admin_pb2.GetLoadResponse, bytes_max: int) -> None:
    """Halves the longest list, whose least busy entries come last, until the response fits."""
    lists: list[Any] = [response.tenants, response.resources, response.kinds, response.unserved]
    lists += [response.served, *(shortage.pools for shortage in response.memory_shortages)]
    while response.ByteSize() > bytes_max - MARGIN:
        longest = max(lists, key=len)
        del longest[len(longest) // 2 :]


def thin_history(response: admin_pb2.GetHistoryResponse, bytes_max: int) -> None:
    """Drops every second point, but not the newest, until the response fits."""
    pools = response.pools
    while response.ByteSize() > bytes_max - MARGIN and any(len(one.points) > 1 for one in pools):
        for pool in pools:
            del pool.points[len(pool.points) % 2 :: 2]
