"""Searches pydantic's core schemas."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

Node = Mapping[str, Any]

IS_SET = "x-cronoq-set"
"""Marks a set's JSON Schema until defaults are sorted: a list may have `uniqueItems` too."""


def is_declarable(default: Any) -> bool:
    """JSON has no infinity or NaN, and the null in their place would mean something else."""
    if dataclasses.is_dataclass(default) and not isinstance(default, type):
        default = [getattr(default, field.name, None) for field in dataclasses.fields(default)]
    if isinstance(default, dict):
        return all(map(is_declarable, default.values()))
    if isinstance(default, list | tuple | set | frozenset):
        return all(map(is_declarable, default))
    return not isinstance(default, float) or math.isfinite(default)


def core_schema_of(wanted: Any) -> Node:
    """The schema of a type, also of a model with `defer_build` that has not been used yet."""
    import pydantic

    adapter = pydantic.TypeAdapter(wanted)
    adapter.rebuild(raise_errors=False)
    return adapter.core_schema


def nodes_in(root: Node, definitions: Mapping[str, Node]) -> Iterator[Node]:
    """A schema and those inside it, also through references to `definitions`."""
    pending: list[Any] = [root]
    seen = set[int]()
    for part in pending:
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, dict) and isinstance(part.get("type"), str):
            yield part
            pending += (part[key] for key in part if key not in ("default", "metadata"))
            pending.append(definitions.get(part.get("schema_ref", "")))
        elif isinstance(part, dict | list | tuple):
            pending += part.values() if isinstance(part, dict) else part


def definitions_of(root: Node) -> dict[str, Node]:
    """The schemas that references name."""
    return {node["ref"]: node for node in root.get("definitions", ())}


def choices_of(union: Node) -> list[Node]:
    """The members of a union, without their labels."""
    return [choice[0] if isinstance(choice, tuple) else choice for choice in union["choices"]]
