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
from typing import Any

_STATE = "_sa_instance_state"


def with_typed_rows(validate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Adds the conversion of their fields to a validator, if the program uses SQLModel."""
    if "sqlmodel" not in sys.modules:
        return validate

    def read(payload: Any) -> Any:
        value = validate(payload)
        for row in _rows_in(value):
            _convert_fields(row)
        return value

    return read


def load_expired(model: Any) -> list[str]:
    """Loads what the rows in a model lack; describes what cannot be loaded."""
    losses = []
    for row in _rows_in(model) if "sqlmodel" in sys.modules else ():
        stored = vars(row)
        names = type(row).model_fields if stored[_STATE].has_identity else ()
        try:
            for name in names:
                getattr(row, name)
        except Exception:  # noqa: BLE001 - its session is closed or async, or the query has failed
            missing = ", ".join(name for name in names if name not in stored)
            losses.append(
                f"{type(row).__name__} is sent without {missing}, which its session has expired "
                "or not loaded; refresh it first, or set expire_on_commit=False"
            )
    return losses


def _convert_fields(row: Any) -> None:
    """A value that does not fit its hint stays, since the sender's row was not validated either."""
    stored, model = vars(row), row.__class__
    for name in row.model_fields_set & stored.keys():
        with contextlib.suppress(Exception):  # Also a hint that pydantic cannot read by itself.
            value = _field_reader(model, name)(stored[name])
            if type(value) is not type(stored[name]) or value != stored[name]:
                stored[name] = value


@functools.lru_cache(maxsize=4096)
def _field_reader(model: Any, name: str) -> Callable[[Any], Any]:
    import pydantic

    return pydantic.TypeAdapter(model.model_fields[name].annotation).validate_python


def _rows_in(value: Any) -> Iterator[Any]:
    pending, seen = [value], set[int]()
    for part in pending:
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, list | tuple | set | frozenset | collections.deque):
            pending += part
        elif isinstance(part, Mapping):
            pending += part.values()
        elif fields := getattr(type(part), "__pydantic_fields__", None):
            if _STATE in getattr(part, "__dict__", ()):
                yield part
            else:
                pending += (getattr(part, name, None) for name in fields)
        elif dataclasses.is_dataclass(part):
            pending += (getattr(part, field.name, None) for field in dataclasses.fields(part))
