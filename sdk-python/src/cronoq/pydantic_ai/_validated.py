"""Carries over the defaults that validation draws anew each time, as from `uuid4` or the clock.

A later attempt validates the same input again, and the record is laid over the result. So all else,
such as a field that a deploy has added, comes from that validation. For
`{"refund": Refund(order=7, id=UUID(…))}` from the input `{"refund": {"order": 7}}`, the record is

    {"refund": {"id": [["object", "uuid:UUID", "…"]]}}
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import AliasChoices, BaseModel, RootModel

from . import _values
from ._foreign import has_only_attributes
from ._strict import doubt

_SCALARS = (str, int, float, Decimal, UUID, date, time, timedelta)
Above = tuple[int, ...]


def drawn(value: Any, sent: Any = None, *, is_drawn: bool = False, above: Above = ()) -> Any:
    """Returns a tree of the scalars in `value` that default factories have made, or None.

    A dataclass does not know which those are, so it needs its input `sent`. The tree shares nothing
    that a hook could change, and leaves out excluded text, which may be secret.
    """
    if isinstance(value, _SCALARS):
        return value if is_drawn else None
    if id(value) in above or not (members := _members(value)):
        return None
    inputs = {"root": sent} if isinstance(value, RootModel) else _members(sent)
    fields = fields_of(value) or getattr(value, "__dataclass_fields__", {})
    tree = {}
    for key, member in members.items():
        field = fields.get(key)
        if getattr(field, "exclude", False) and (isinstance(member, str) or _members(member)):
            continue
        given = [inputs[one] for one in (*aliases_of(field), key) if one in inputs]
        is_set = key in value.model_fields_set if isinstance(value, BaseModel) else bool(given)
        has_factory = getattr(field, "default_factory", None) not in (None, dataclasses.MISSING)
        tree[key] = drawn(
            member,
            next(iter(given), None),
            is_drawn=is_drawn or (has_factory and not is_set),
            above=(*above, id(value)),
        )
    return {key: part for key, part in tree.items() if part is not None} or None


def dump(tree: Any, is_kept: Callable[[Any], bool] = lambda _: True) -> Any:
    """Returns the record of a tree from `drawn`, or None."""
    if isinstance(tree, dict):
        parts = {key: dump(part, is_kept) for key, part in tree.items()}
        return {key: part for key, part in parts.items() if part is not None} or None
    if tree is not None and is_kept(tree):
        with contextlib.suppress(_values.NotRecordableError):
            return [_values.dump(tree, is_exact=True)]
    return None


def restore(value: Any, record: Any) -> Any:
    """Returns `value`, or a copy of it that has what `dump` has recorded."""
    if isinstance(record, list):
        return _recorded_or(value, record[0])
    members = _members(value)
    parts = {key: restore(members[key], record[key]) for key in record or () if key in members}
    changed = {key: part for key, part in parts.items() if part is not members[key]}
    if not changed:
        return value
    if isinstance(value, list | tuple):
        return type(value)((members | changed).values())
    if isinstance(value, dict):
        return members | changed
    if _may_derive(value):
        doubt(
            f"{type(value).__name__}.{min(changed)} gets another default in a later attempt, and "
            "the class may derive other values from it; set it in a tool or an output validator"
        )
        return value
    value = copy.copy(value)
    for key, part in changed.items():
        object.__setattr__(value, key, part)
    return value


def fields_of(value: Any) -> dict[str, Any]:
    """Pydantic's descriptions of the fields of a model or of one of its dataclasses."""
    return getattr(type(value), "__pydantic_fields__", {})


def aliases_of(field: Any) -> list[str]:
    """The keys besides its name that a field may have in the input."""
    alias = getattr(field, "validation_alias", None)
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return [one for one in choices if isinstance(one, str)]


def _may_derive(value: Any) -> bool:
    """Whether code of its class has run after the defaults, as it does for private attributes."""
    decorators = getattr(value, "__pydantic_decorators__", None)
    validators = decorators.model_validators.values() if decorators else ()
    has_hook = getattr(value, "__pydantic_post_init__", None) or hasattr(value, "__post_init__")
    return bool(has_hook) or any(one.info.mode != "before" for one in validators)


def _recorded_or(value: Any, dumped: Any) -> Any:
    try:
        recorded = _values.load(dumped)
    except LookupError, ValueError:  # A deploy has changed its class.
        return value
    return recorded if type(recorded) is type(value) and recorded != value else value


def _members(value: Any) -> dict[str, Any]:
    kind = type(value)
    if kind in (list, tuple):
        return {str(index): one for index, one in enumerate(value)}
    if kind is dict:
        return value if all(type(key) is str for key in value) else {}
    is_model = isinstance(value, BaseModel)
    if not (is_model or dataclasses.is_dataclass(kind)) or not has_only_attributes(kind):
        return {}
    if "_sa_instance_state" in getattr(value, "__dict__", ()):  # A row belongs to its session.
        return {}
    if is_model:  # Reading a deprecated field's attribute would warn.
        return {name: one for name, one in vars(value).items() if name in fields_of(value)}
    return {one.name: getattr(value, one.name, None) for one in dataclasses.fields(value)}
