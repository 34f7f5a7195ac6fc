"""Renders a configuration as TOML, with secrets redacted."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import Field, fields
from typing import Any

from cronoq_server.config.sections import Config
from cronoq_server.config.values import Address


def to_toml(config: Config) -> str:
    """The whole configuration; a secret is a comment that says no more than that it is set."""
    return "\n".join(_table(config, "")).lstrip("\n") + "\n"


def _table(table: Any, path: str) -> Iterator[str]:
    inner: list[tuple[str, Any, str]] = []
    for entry in fields(table):
        value = getattr(table, entry.name)
        if "rule" in entry.metadata:
            yield _line(entry, value)
        else:
            inner.append((f"{path}.{entry.name}" if path else entry.name, value, entry.name))
    for name, value, _ in inner:
        if not isinstance(value, tuple):
            yield from ("", f"[{name}]", *_table(value, name))
        if isinstance(value, tuple):
            for one in value:
                yield from ("", f"[[{name}]]", *_table(one, name))


def _line(entry: Field[Any], value: Any) -> str:
    if value is None:
        return f"# {entry.name}: not set"
    if entry.metadata.get("secret"):
        return f"# {entry.name}: set, not shown"
    return f"{entry.name} = {_value(value)}"


def _value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, Address):
        return _string(str(value))
    if isinstance(value, (int, float)):
        return f"{value!r}"
    if isinstance(value, frozenset):
        return f"[{', '.join(_string(one) for one in sorted(value))}]"
    if isinstance(value, tuple):
        return "{ " + ", ".join(f"{_string(key)} = {_part(one)}" for key, one in value) + " }"
    return _string(value)


def _string(text: str) -> str:
    """JSON's escapes are also TOML's, except for surrogate pairs."""
    escapes = (f"\\U{ord(one):08x}" if ord(one) > 0xFFFF else json.dumps(one)[1:-1] for one in text)
    return f'"{"".join(escapes)}"'


def _part(value: Any) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(_string(one) for one in value)}]"
    return _value(value)
