"""Carries over what validation makes anew each time, such as a default from `uuid4`.

A later attempt validates the same input again, and the record is laid over the result. So a value
that cannot be recorded, or a field that a deploy has added, comes from that validation. For
`{"refund": Refund(order=7, id=UUID(…))}` from the input `{"refund": {"order": 7}}`, the record is

    {"refund": {"id": [["object", "uuid:UUID", "…"]]}}
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from typing import Any

from pydantic import BaseModel

from . import _values
from ._foreign import has_only_attributes

_DEPTH_MAX = 32  # A validator may link objects in a cycle.


def dump(value: Any, sent: Any = None, *, with_excluded: bool, depth: int = 0) -> Any:
    """Returns the record of what `value` has besides its input `sent`; None if there is nothing."""
    if sent is not None and type(sent) is type(value) and sent == value:
        return None
    members = _members(value) if depth < _DEPTH_MAX else {}
    if isinstance(sent, list):
        sent = _members(sent)
    if not (members and isinstance(sent, dict)):
        with contextlib.suppress(_values.NotRecordableError):
            return [_values.dump(value, is_exact=not members)]
        sent = {}
    fields = fields_of(value)
    parts = {
        key: dump(member, sent.get(key), with_excluded=with_excluded, depth=depth + 1)
        for key, member in members.items()
        if with_excluded or not (key in fields and fields[key].exclude)
    }
    return {key: part for key, part in parts.items() if part is not None} or None


def restore(value: Any, record: Any) -> Any:
    """Returns `value`, or a copy of it that has what `dump` has recorded."""
    if isinstance(record, list):
        return _recorded_or(value, record[0])
    members = _members(value)
    parts = {key: restore(members[key], record[key]) for key in record or () if key in members}
    changed = {key: part for key, part in parts.items() if part is not members[key]}
    if not changed:
        return value
    value = copy.copy(value)
    for key, part in changed.items():
        if isinstance(value, list):
            value[int(key)] = part
        elif isinstance(value, dict):
            value[key] = part
        else:
            object.__setattr__(value, key, part)
    return value


def fields_of(value: Any) -> dict[str, Any]:
    """Pydantic's descriptions of the fields of a model or of one of its dataclasses."""
    return getattr(type(value), "__pydantic_fields__", {})


def _recorded_or(value: Any, dumped: Any) -> Any:
    try:
        recorded = _values.load(dumped)
        if recorded is None or value is None:
            return recorded
        return recorded if type(recorded) is type(value) and recorded != value else value
    except Exception:  # noqa: BLE001 - a class that a deploy has changed may raise anything
        return value


def _members(value: Any) -> dict[str, Any]:
    if type(value) is list:
        return {str(index): one for index, one in enumerate(value)}
    if type(value) is dict:
        return value if all(type(key) is str for key in value) else {}
    if hasattr(value, "_sa_instance_state") or not has_only_attributes(type(value)):
        return {}
    if isinstance(value, BaseModel):
        return {name: one for name, one in vars(value).items() if name in fields_of(value)}
    if dataclasses.is_dataclass(type(value)):
        return {one.name: getattr(value, one.name, None) for one in dataclasses.fields(value)}
    return {}
