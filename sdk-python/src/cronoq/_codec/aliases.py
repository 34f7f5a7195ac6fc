"""Finds the fields that a pydantic model writes under a key that it does not read."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .core_schemas import core_schema_of, nodes_in


def unread_aliases(wanted: Any) -> Iterator[tuple[type, str, str]]:
    """The model, name and written key of each such field that falls back to a default."""
    for node in nodes_in(core_schema_of(wanted), {}):
        if node["type"] != "model" or not node.get("config", {}).get("serialize_by_alias"):
            continue
        for name, info in node["cls"].model_fields.items():
            keys = [None, name]
            if node["config"].get("validate_by_alias", True):
                keys += getattr(info.validation_alias, "choices", [info.validation_alias])
            if info.serialization_alias not in keys and not info.is_required():
                yield node["cls"], name, info.serialization_alias
