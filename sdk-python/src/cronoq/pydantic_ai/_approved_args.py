"""Gives an approved call the arguments that its approver saw, although they are validated again."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator
from typing import Any

from pydantic import RootModel
from pydantic_ai.messages import ToolCallPart

from . import _validated
from ._strict import doubt

_KEY = "cronoq_defaults"
_COLLECTIONS = (list, tuple, set, frozenset, deque)


class ApprovedArgs:
    """The arguments of one response's calls, before the hooks that follow validation."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[dict[str, Any], Any]] = {}
        self._approved: dict[str, Any] = {}

    def note(self, call: ToolCallPart, schema: dict[str, Any], args: dict[str, Any]) -> None:
        """Follows the validation of a call that is not approved."""
        sent = _by_parameter(call.args_as_dict(), args)
        keys = _input_keys(schema, args)
        defaults = {
            name: _validated.drawn(
                value, sent.get(key), is_drawn=key not in sent and _has_factory(schema, key)
            )
            for key, (name, value) in zip(keys, args.items(), strict=True)
        }
        self._asked[call.tool_call_id] = dict(args), defaults

    def marks(self, call_id: str, announced: dict[str, Any]) -> dict[str, Any]:
        """What to record with a call's announcement; no text that a serializer has masked."""
        _, defaults = self._asked.get(call_id, (None, None))
        shown = set(_leaves(announced))
        record = _validated.dump(defaults, lambda one: type(one) is not str or one in shown)
        return {} if record is None else {_KEY: record}

    def approve(
        self, call_id: str, announced: dict[str, Any], edited: dict[str, Any] | None
    ) -> dict[str, Any] | None:
        """Returns the input that replaces the model's, if the approver has changed anything."""
        if edited is None or edited == announced.get("args"):
            self._approved[call_id] = announced.get(_KEY)
            return None
        self._approved.pop(call_id, None)
        args, _ = self._asked.get(call_id, ({}, None))
        original = args if _by_parameter(edited, args) is edited else next(iter(args.values()))
        return dict(_as_input(edited, original))

    def restore(self, call_id: str, args: dict[str, Any]) -> dict[str, Any]:
        """Follows the validation of an approved call."""
        return dict(_validated.restore(args, self._approved.get(call_id)))


def _by_parameter(sent: dict[str, Any], args: dict[str, Any]) -> dict[str, Any]:
    """The input of a tool whose only parameter is a model has that model's fields."""
    if _has_only_a_model(args) and not isinstance(sent.get(name := next(iter(args))), dict):
        return {name: sent}
    return sent


def _has_only_a_model(args: dict[str, Any]) -> bool:
    return len(args) == 1 and all(map(_is_flattened, args.values()))


def _is_flattened(value: Any) -> bool:
    if isinstance(value, RootModel):
        return isinstance(value.root, dict) or _is_flattened(value.root)
    return bool(_validated.fields_of(value)) or dataclasses.is_dataclass(value)


def _input_keys(schema: dict[str, Any], args: dict[str, Any]) -> list[str]:
    """The schema names a parameter by its alias; both have the parameters in their order."""
    keys = list(schema.get("properties", ()))
    if _has_only_a_model(args) or len(keys) > len(args):
        return list(args)
    keys += list(args)[len(keys) :]  # those of `**kwargs`
    return [name if name in keys else key for name, key in zip(args, keys, strict=True)]


def _has_factory(schema: dict[str, Any], name: str) -> bool:
    """Such a parameter is optional, but shows no default."""
    own = schema.get("properties", {}).get(name)
    return isinstance(own, dict) and "default" not in own and name not in schema.get("required", ())


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _leaves(one)
    else:
        yield value


def _as_input(edited: Any, original: Any) -> Any:
    """Gives fields their keys of the input again, where serialization has renamed them."""
    while isinstance(original, RootModel):
        original = original.root
    if isinstance(edited, list) and isinstance(original, _COLLECTIONS) and original:
        items, last = list(original), len(original) - 1
        return [_as_input(one, items[min(index, last)]) for index, one in enumerate(edited)]
    if hasattr(original, "get_secret_value") and edited == str(original) != "":
        doubt("the arguments of an approval have a secret's mask in place of its value")
    if not isinstance(edited, dict):
        return edited
    result, fields = dict(edited), _validated.fields_of(original)
    if not fields and dataclasses.is_dataclass(original):
        original = {
            one.name: getattr(original, one.name, None) for one in dataclasses.fields(original)
        }
    if isinstance(original, dict):
        by_key = {str(getattr(key, "value", key)): one for key, one in original.items()}  # as JSON
        return {key: _as_input(one, by_key.get(key)) for key, one in edited.items()}
    inputs = {name: [*_validated.aliases_of(field), name][0] for name, field in fields.items()}
    for name, field in fields.items():
        key, shown = inputs[name], field.serialization_alias or name
        if key not in result and shown in result and shown not in inputs.values():
            result[key] = result.pop(shown)
        if key in result:
            result[key] = _as_input(result[key], getattr(original, name, None))
        elif field.exclude and _is_set(original, name, field):
            # Keeping it could pay the old account after a change of the payee.
            doubt(
                f"the arguments of an approval replace a {type(original).__name__} without its "
                f"excluded field {name!r}, which loses the model's value; send that field too"
            )
    return result


def _is_set(model: Any, name: str, field: Any) -> bool:
    is_given = name in getattr(model, "model_fields_set", (name,))
    return is_given and repr(getattr(model, name, None)) != repr(field.default)
