"""Lets the exact member of a pydantic union read a text in JSON, where the first one would.

`timedelta` also reads the text of a time. In the key of a dict, `date` and `datetime` read each
other's texts.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from cronoq._safe_logger import SafeLogger

from .core_schemas import Node, choices_of, definitions_of, nodes_in

_logger = SafeLogger("cronoq")


def json_validator(adapter: Any, wanted: Any) -> Callable[..., Any]:
    """Replaces `validate_json`. Built at the first read, when forward references are defined."""
    corrected = functools.cache(lambda: _corrected(adapter, wanted))
    return lambda payload, **options: corrected().validate_json(payload, **options)


def _corrected(adapter: Any, wanted: Any) -> Any:
    """The adapter itself, or for a type with such a union a validator with a corrected schema."""
    from pydantic_core import SchemaValidator

    schema = _copied(dict(adapter.core_schema))
    nodes = list(nodes_in(schema, {}))
    changes = [_prefer(node, {"time"}, {"time", "timedelta"}) for node in nodes]
    for node in nodes:
        for key in nodes_in(node.get("keys_schema", {}), definitions_of(schema)):
            changes.append(_prefer(key, {"date", "datetime"}, {"date", "datetime"}))
    if not any(changes):
        return adapter
    config = next((node.get("config") for node in nodes if node.get("cls") is wanted), None)
    schema = _with_configured_definitions(schema)
    try:
        # Without the option, a model would keep the validator of its class.
        return SchemaValidator(schema, config, _use_prebuilt=False)
    except TypeError:
        _logger.warning(
            "%s may read a date or a time as another member of its union; upgrade pydantic", adapter
        )
        return adapter


def _prefer(node: Any, kinds: set[str], rivals: set[str]) -> bool:
    """Puts strict copies of some members before the first rival, if a union has all rivals."""
    if node["type"] != "union" or node.get("mode") == "left_to_right":
        return False
    members = choices_of(node)
    declared = [member["type"] for member in members]
    if not rivals.issubset(declared):
        return False
    first = min(map(declared.index, rivals))
    if kinds == {declared[first]}:
        return False
    node["choices"][first:first] = [{**m, "strict": True} for m in members if m["type"] in kinds]
    return True


def _with_configured_definitions(root: Node) -> Node:
    """Copies each definition, such as a type alias, for each config under which it is used.

    A model's own validator builds them with its config. In one validator for all models, they would
    lose options such as `str_max_length`.
    """
    from pydantic_core import core_schema

    shared, schema = definitions_of(root), root["schema"] if "definitions" in root else root
    configs: list[Any] = []
    holders: dict[str, Any] = {}
    pending: list[tuple[Node, Any]] = [(schema, {})]
    for part, outer in pending:
        # Inner models come later, and so have the last word.
        users = {id(node): (node, outer) for node in nodes_in(part, {})}
        for model in nodes_in(part, {}):
            if model["type"] in ("model", "dataclass"):
                own = {**model.get("config", {}), "title": ""}
                users |= {id(node): (node, own) for node in nodes_in(model, {})}
        node: Any
        for node, config in users.values():
            if (name := node.get("schema_ref")) not in shared:
                continue
            if config not in configs:
                configs.append(config)
            ref = node["schema_ref"] = f"{name}/{configs.index(config)}"
            if ref not in holders:
                copy = _copied(shared[name]) | {"ref": ref}
                pending.append((copy, config))
                # A definition takes the config of the record around it; nothing uses this one.
                inside = core_schema.definitions_schema(core_schema.any_schema(), [copy])
                holders[ref] = core_schema.typed_dict_schema(
                    {"": core_schema.typed_dict_field(inside)}, config=config, ref=f"{ref}/holder"
                )
    return core_schema.definitions_schema(schema, list(holders.values()))


def _copied(part: Any) -> Any:
    """A schema whose nodes may be changed; the program's own values stay shared."""
    if type(part) is dict:
        kept = ("default", "metadata", "expected") if isinstance(part.get("type"), str) else ()
        return {key: item if key in kept else _copied(item) for key, item in part.items()}
    return type(part)(map(_copied, part)) if type(part) in (list, tuple) else part
