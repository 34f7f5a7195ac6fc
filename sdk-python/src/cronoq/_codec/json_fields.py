"""Detects strings that a pydantic `Json` field would parse twice.

Such a field reads text, but is written as the parsed value, so the string "12" comes back as a
number. Programs in other languages may rely on each form. So the writer marks such a payload, and a
reader with such a field warns, or refuses it if strict: the sender may have assigned it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
from collections.abc import Callable, Iterator
from typing import Any

from .core_schemas import core_schema_of, nodes_in

PARSED_MARK = ";json=parsed"

_Path = tuple[str | int, ...]


@functools.lru_cache(maxsize=1024)
def has_json_field(wanted: Any) -> bool:
    """Whether a type that pydantic validates has a `Json` at any depth."""
    return any(node["type"] == "json" for node in nodes_in(core_schema_of(wanted), {}))


def has_parsed_string(model: Any, dumped: Any, read: Callable[[str], Any]) -> bool:
    """Whether a `Json` field of a model holds a string that the model would parse again.

    Args:
        model: Has such a field.
        dumped: Its dump for JSON.
        read: Validates JSON text into the model's type.
    """
    try:
        quoted = model.model_dump(mode="json", round_trip=True, warnings=False)
    except TypeError, ValueError:
        return False
    if not (paths := list(_unquoted(dumped, quoted, ()))):
        return False
    try:
        arrived = read(json.dumps(dumped))
        if arrived.model_dump(warnings=False) == model.model_dump(warnings=False):
            return False
        again = arrived.model_dump(mode="json", warnings=False)
        if all(_at(again, path) == _at(dumped, path) for path in paths):
            return False  # A union or a validator keeps the strings.
    except Exception:  # noqa: BLE001 - a validator may raise anything, and pass for the reader
        return True
    try:
        read(json.dumps(quoted))
    except Exception:  # noqa: BLE001 - as above
        return False  # No string is a parsed value there, so the text is yet to be parsed.
    return True


def _at(dumped: Any, path: _Path) -> Any:
    return functools.reduce(operator.getitem, path, dumped)


def _unquoted(written: Any, quoted: Any, path: _Path) -> Iterator[_Path]:
    """The places of strings that are JSON themselves, and that only `quoted` has in quotes."""
    if written == quoted or type(written) is not type(quoted):
        return
    if isinstance(written, dict):
        for key, part in written.items():
            yield from _unquoted(part, quoted.get(key), (*path, key))
    elif isinstance(written, list):
        for index, (part, other) in enumerate(zip(written, quoted, strict=False)):
            yield from _unquoted(part, other, (*path, index))
    elif isinstance(written, str):
        with contextlib.suppress(ValueError):
            json.loads(written)
            if json.loads(quoted) == written:
                yield path
