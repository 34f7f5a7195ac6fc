"""Finds the fields that pydantic writes under a key that it does not read, or that share a key."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .core_schemas import Node, core_schema_of, nodes_in


def unread_aliases(wanted: Any) -> Iterator[tuple[type, str, str]]:
    """The class, name and written key of each such field that may be missing."""
    for node in nodes_in(core_schema_of(wanted), {}):
        config = node.get("config", {})
        if "cls" not in node or node.get("root_model") or not config.get("serialize_by_alias"):
            continue
        for name, field in _fields_of(node).items():
            alias = field.get("serialization_alias", name)
            read = field.get("validation_alias") if config.get("validate_by_alias", True) else None
            # A validation alias is a key, a path or a choice of paths.
            is_read = read in (alias, [alias]) or (isinstance(read, list) and [alias] in read)
            is_optional = field["schema"]["type"] == "default" or not field.get("required", True)
            if alias != name and not is_read and is_optional:
                yield node["cls"], name, alias


def shared_keys(wanted: Any) -> Iterator[tuple[type, str, str, frozenset[str]]]:
    """Finds aliased fields whose name, which the reader also looks up, is another field's alias.

    Yields the class, that name, the other field, and the keys that either field prefers to it.
    """
    for node in nodes_in(core_schema_of(wanted), {}):
        config = node.get("config", {})
        if not hasattr(node.get("cls"), "__pydantic_fields__") or node.get("root_model"):
            continue
        if node.get("custom_init") or config.get("validate_by_name"):  # The model decides.
            continue
        paths = {name: _paths_of(name, field) for name, field in _fields_of(node).items()}
        for other, choices in paths.items():
            for index, (name, *rest) in enumerate(choices):
                if not rest and name in paths:
                    preferred = frozenset(path[0] for path in paths[name] + choices[:index])
                    if name not in preferred:
                        yield node["cls"], name, other, preferred


def _paths_of(name: str, field: Node) -> list[list[Any]]:
    alias = field.get("validation_alias", name)
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


def has_aliased_plain_record(model: type) -> bool:
    """Whether a dataclass or typed dict in a model has aliases, which are never written."""
    return any(
        field.get("validation_alias", name) != name
        for node in nodes_in(core_schema_of(model), {})
        if node["type"] in ("dataclass", "typed-dict")
        and not hasattr(node.get("cls"), "__pydantic_fields__")
        for name, field in _fields_of(node).items()
    )


def keyed_record(node: Node) -> tuple[Any, str]:
    """Identifies a record with the aliases that it has in one place; they differ by its model."""
    aliases = [field.get("validation_alias") for field in _fields_of(node).values()]
    return node["cls"], repr(aliases)


def _fields_of(record: Node) -> dict[str, Node]:
    while "schema" in record:  # Validators wrap the fields.
        record = record["schema"]
    fields = record.get("fields", {})
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
