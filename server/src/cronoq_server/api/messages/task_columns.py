"""The columns of a submit: each holds one field of every task.

A column is validated as a whole, mostly by a few calls into C. It has no rules of its own: if
`read` fails, the request is read in rows, where the refusal names the task.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

from cronoq_server._proto import task_pb2
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.task_fields import FIELDS
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import SECOND


class Column:
    """A field with few distinct values, each of which is validated once and then shared.

    Attributes:
        field: The field's name in the `TaskSpec` message.
        values: An entry for each task; an empty one leaves the value of the task's template.
    """

    def __init__(self, field: str, values: Sequence[Any]) -> None:
        self.field = field
        self.values: Sequence[Any] = values[:]

    def read(self, limits: LimitsConfig) -> Sequence[Any]:
        """The engine's value for each task; None, or an empty value, for an empty entry.

        Raises:
            Refused: An entry might be invalid.
        """
        read, field = FIELDS[self.field].type.read, self.field
        checked = {value: read(value, field, limits) for value in set(self.values) if value}
        return list(map(checked.get, self.values))

    def fill(self, tasks: Sequence[task_pb2.TaskSpec]) -> None:
        """Puts each entry into the message of its task."""
        for task, value in zip(tasks, self.values, strict=True):
            if value:
                setattr(task, self.field, value)


class Keys(Column):
    """Keys, or names of sequences."""

    def read(self, limits: LimitsConfig) -> Sequence[Any]:
        """See `Column.read`."""
        text, most = "".join(self.values), limits.max_key_len
        if not text.isascii() or "\0" in text or max(map(len, self.values)) > most:
            return super().read(limits)
        return self.values


class Durations(Column):
    """Durations in seconds."""

    def read(self, limits: LimitsConfig) -> Sequence[Any]:
        """See `Column.read`."""
        if math.isnan(sum(self.values)):  # NaN has no place in an order
            return super().read(limits)
        validators.duration(min(self.values), self.field)
        validators.duration(max(self.values), self.field)
        return [round(value * SECOND) if value else None for value in self.values]


class Maps(Column):
    """Maps, whose `values` are how many entries each has.

    Attributes:
        names: The names of all entries.
    """

    def __init__(self, field: str, column: task_pb2.MapColumn | task_pb2.AmountColumn) -> None:
        """Raises `Refused` if the arrays do not fit together."""
        super().__init__(field, column.counts)
        total = sum(self.values)
        if not len(column.names) == len(column.values) == total:
            raise validators.invalid(field, f"must have {total} names and values")
        self.names = column.names[:]
        self._entry_values: Sequence[Any] = column.values[:]

    def read(self, limits: LimitsConfig) -> Sequence[Any]:
        """See `Column.read`."""
        names = {name: name for name in self.names}  # tasks share the strings
        self._check(list(names), limits)
        shared = list(map(names.get, self.names))
        if self.values.count(1) == len(self.values):
            return list(zip(zip(shared, self._entry_values, strict=True)))
        maps = list(map(tuple, map(sorted, self._entries(shared))))
        if sum(map(len, map(dict, maps))) < len(self.names):
            raise validators.invalid(self.field, "has a name twice")
        return maps

    def fill(self, tasks: Sequence[task_pb2.TaskSpec]) -> None:
        """See `Column.fill`."""
        for task, entries in zip(tasks, self._entries(self.names), strict=True):
            if entries:
                task.ClearField(self.field)  # type: ignore[arg-type]
                getattr(task, self.field).update(entries)

    def _entries(self, names: Sequence[Any]) -> list[Any]:
        entries = list(zip(names, self._entry_values, strict=True))
        return [entries[start:end] for start, end in pairwise(accumulate(self.values, initial=0))]

    def _check(self, names: list[str], limits: LimitsConfig) -> None:
        field, values = self.field, self._entry_values
        if field == "resources":
            most = limits.max_resources
            for name in names:
                validators.resource(name, field)
            validators.at_least_one(min(values, default=1), field)
        else:
            most, length_max = limits.max_tags, validators.LABEL_MAX
            if field == "trace_context":
                most, length_max = validators.TRACE_ENTRIES_MAX, validators.TRACE_VALUE_MAX
            validators.words(names, field)
            validators.words(values, field, empty=True, limit=length_max)
        if max(self.values) > most:
            raise validators.invalid(field, "has too many entries", most)
