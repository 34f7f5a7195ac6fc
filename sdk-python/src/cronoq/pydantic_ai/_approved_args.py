"""Gives an approved call the arguments that its approver saw, although they are validated again."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator
from typing import Any

from pydantic import RootModel
from pydantic_ai.messages import ToolCallPart
from pydantic_core import to_jsonable_python

from . import _validated
from ._strict import doubt

_KEY = "cronoq_defaults"
_COLLECTIONS = (list, tuple, set, frozenset, deque)


class ApprovedArgs:
    """The arguments of one response's calls, before the hooks that follow validation."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[dict[str, Any], Any]] = {}
        self._approved: dict[str, Any] = {}
        self._edits: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {}  # with their inputs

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
            self._edits.pop(call_id, None)
            return None
        self._approved.pop(call_id, None)
        args, _ = self._asked.get(call_id, ({}, None))
        original = args if _by_parameter(edited, args) is edited else next(iter(args.values()))
        sent = dict(_as_input(edited, original))
        self._edits[call_id] = edited, sent
        return sent

    def restore(self, call_id: str, args: dict[str, Any]) -> dict[str, Any]:
        """Follows the validation of an approved call."""
        if call_id in self._edits:
            edited, sent = (_by_parameter(one, args) for one in self._edits[call_id])
            _doubt_ignored(edited, sent, args)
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
        items = list(original)
        return [_as_input(one, _origin(one, index, items)) for index, one in enumerate(edited)]
    if hasattr(original, "get_secret_value") and edited == str(original) != "":
        doubt("the arguments of an approval have a secret's mask in place of its value")
    if not isinstance(edited, dict):
        return edited
    result, fields = dict(edited), _validated.fields_of(original)
    if (by_key := _entries(original)) is not None:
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


def _origin(edited: Any, index: int, items: list[Any]) -> Any:
    """The item at its place, unless it has the keys of another class: an edit may move items."""
    own = items[min(index, len(items) - 1)]
    if isinstance(edited, dict) and _validated.fields_of(own):
        for item in (own, *items):
            fields = _validated.fields_of(item).items()
            shown = {one.serialization_alias or name for name, one in fields if not one.exclude}
            if edited.keys() == shown:
                return item
    return own


def _entries(value: Any) -> dict[str, Any] | None:
    """The members of a dict or a plain dataclass, by their keys in JSON."""
    if dataclasses.is_dataclass(value) and not _validated.fields_of(value):
        return {one.name: getattr(value, one.name, None) for one in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {str(getattr(key, "value", key)): one for key, one in value.items()}
    return None


def _doubt_ignored(edited: Any, sent: Any, value: Any) -> None:
    """Finds what `_as_input` could not rename, as in an object that the edit has added."""
    while isinstance(value, RootModel):
        value = value.root
    if isinstance(edited, list) and isinstance(value, _COLLECTIONS):
        for parts in zip(edited, sent, value, strict=False):
            _doubt_ignored(*parts)
    if not isinstance(edited, dict) or not isinstance(sent, dict):
        return
    for key, member in (_entries(value) or {}).items():
        _doubt_ignored(edited.get(key), sent.get(key), member)
    fields = _validated.fields_of(value)
    inputs = {name: _validated.aliases_of(field) or [name] for name, field in fields.items()}
    for name, field in fields.items():
        shown = field.serialization_alias or name
        if given := [key for key in inputs[name] if key in sent]:
            part = edited.get(given[0], edited.get(shown))
            _doubt_ignored(part, sent[given[0]], getattr(value, name, None))
        elif any(shown in keys for other, keys in inputs.items() if other != name):
            continue
        elif shown in edited and _is_ignored(value, name, field, edited[shown]):
            doubt(
                f"the arguments of an approval have the key {shown!r}, but "
                f"{type(value).__name__}.{name} gets its default; use the keys of the tool's "
                "schema for an object that you add or move"
            )


def _is_ignored(model: Any, name: str, field: Any, edited: Any) -> bool:
    if name in getattr(model, "model_fields_set", ()) or _is_set(model, name, field):
        return False
    return bool(edited != to_jsonable_python(getattr(model, name, None), serialize_unknown=True))


def _is_set(model: Any, name: str, field: Any) -> bool:
    is_given = name in getattr(model, "model_fields_set", (name,))
    return is_given and repr(getattr(model, name, None)) != repr(field.default)
