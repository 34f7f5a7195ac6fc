"""Makes up for the ways in which SQLModel's table models differ from other pydantic models.

They are built without validation, so a `Decimal` would stay the text that was sent. And a commit
expires their attributes, which `model_dump` then leaves out.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from .core_schemas import core_schema_of, nodes_in
from .hint_cache import cached_by_hint

_STATE = "_sa_instance_state"
_OF_COLUMNS = (Decimal, date, time, timedelta, UUID, Enum, bytes, int, float)
_SCALARS = frozenset({str, int, float, bool, type(None)})


def is_table(model: Any) -> bool:
    """Whether a class is a table model."""
    return hasattr(model, "__sqlmodel_relationships__") and hasattr(model, "__table__")


@cached_by_hint(position=0)
def has_table(wanted: Any) -> bool:
    """Whether a hint that mentions models has a table model in it."""
    if "sqlmodel" not in sys.modules:
        return False
    return any(is_table(node.get("cls")) for node in nodes_in(dict(core_schema_of(wanted)), {}))


def convert_rows(value: Any) -> str:
    """Gives the fields of decoded rows their types; describes one that does not fit, if any."""
    problem = ""
    for row in _rows_in(value):
        stored, model = vars(row), row.__class__
        for name, field in model.model_fields.items():
            if name in row.model_fields_set:
                if not _convert(model, stored, name):
                    problem = f"{model.__name__}.{name} does not fit its hint"
            elif field.is_required() and not _is_generated(model, name):
                problem = f"{model.__name__}.{name} is missing"
    return problem


def load_expired(model: Any) -> list[str]:
    """Loads what a commit has expired in the rows of a model; describes what cannot be loaded."""
    losses = []
    for row in _rows_in(model, is_sent=True) if "sqlmodel" in sys.modules else ():
        stored, fields = vars(row), row.__class__.model_fields
        state: Any = stored.get(_STATE)
        expired = getattr(state, "expired_attributes", set()) & fields.keys()
        names = {name for name in expired if not fields[name].exclude} - stored.keys()
        if names and state.session is not None and state.async_session is None:
            # A failure counts as a loss below.
            with contextlib.suppress(Exception), state.session.no_autoflush:
                for name in names:
                    getattr(row, name)
        if missing := ", ".join(sorted(names - stored.keys())):
            losses.append(
                f"{type(row).__name__} is sent without {missing}, which its session has expired; "
                "refresh it first, or set expire_on_commit=False"
            )
    return losses


def _is_generated(model: Any, name: str) -> bool:
    """Whether a row may lack the field until it is inserted."""
    column = model.__table__.columns.get(name)
    if column is None:
        return False
    has_default = column.default is not None or column.server_default is not None
    return bool(has_default or column.primary_key or column.nullable)


def _convert(model: Any, stored: dict[str, Any], name: str) -> bool:
    """Only to what a query would give: the model in a JSON column's hint could not be saved."""
    if stored.get(name) is None or (read := _field_reader(model, name)) is None:
        return True
    try:
        value = read(stored[name])
    except ValueError:
        return False
    is_array = hasattr(getattr(model.__table__.columns.get(name), "type", None), "item_type")
    if isinstance(value, _OF_COLUMNS) or (is_array and isinstance(value, list)):
        stored[name] = value
    return True


@functools.lru_cache(maxsize=4096)
def _field_reader(model: Any, name: str) -> Callable[[Any], Any] | None:
    """None for a hint that pydantic cannot read without its model."""
    import pydantic

    hint = model.model_fields[name].annotation
    config = pydantic.ConfigDict(val_json_bytes=model.model_config.get("ser_json_bytes", "utf8"))
    try:
        # In a list, since a model's own adapter takes no config.
        validate = pydantic.TypeAdapter(list[hint], config=config).validate_python  # type: ignore[valid-type]
    except pydantic.PydanticUserError:
        return None
    return lambda value: validate([value])[0]


def _rows_in(value: Any, *, is_sent: bool = False) -> Iterator[Any]:
    pending, seen = [value], set[int]()
    for part in pending:
        if type(part) in _SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, list | tuple | set | frozenset | collections.deque):
            pending += () if _SCALARS.issuperset(map(type, part)) else part
        elif isinstance(part, Mapping):
            pending += part.values()
        elif is_table(type(part)):
            yield part
        elif (fields := getattr(type(part), "__pydantic_fields__", None)) is not None:
            names = [name for name, field in fields.items() if not (is_sent and field.exclude)]
            computed = getattr(type(part), "__pydantic_computed_fields__", None)
            if is_sent and computed and has_table(type(part)):
                for name in computed:
                    with contextlib.suppress(Exception):  # The dump raises it, if it is sent.
                        pending.append(getattr(part, name))
            pending += (getattr(part, name, None) for name in names)
            pending.append(getattr(part, "__pydantic_extra__", None))
        elif dataclasses.is_dataclass(part):
            pending += (getattr(part, field.name, None) for field in dataclasses.fields(part))
