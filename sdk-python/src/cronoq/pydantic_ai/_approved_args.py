"""Gives an approved call the arguments that its approver saw, although they are validated again."""

from __future__ import annotations

from typing import Any

from pydantic import AliasChoices
from pydantic_ai.messages import ToolCallPart
from pydantic_core import to_jsonable_python

from . import _validated

_KEY = "cronoq_validated"


class ApprovedArgs:
    """The arguments of one response's calls, before the hooks that follow validation."""

    def __init__(self) -> None:
        self._asked: dict[str, tuple[dict[str, Any], Any]] = {}
        self._approved: dict[str, Any] = {}

    def note(self, call: ToolCallPart, args: dict[str, Any]) -> None:
        """Follows the validation of a call that is not approved."""
        sent = _by_parameter(call.args_as_dict(), args)
        record = _validated.dump(args, sent, with_excluded=False) if args else None
        self._asked[call.tool_call_id] = dict(args), record

    def marks(self, call_id: str) -> dict[str, Any]:
        """What to record with a call's announcement."""
        _, record = self._asked.get(call_id, (None, None))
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
        return dict(_as_input(edited, original, is_same=True))

    def restore(self, call_id: str, args: dict[str, Any]) -> dict[str, Any]:
        """Follows the validation of an approved call."""
        return dict(_validated.restore(args, self._approved.get(call_id)))


def _by_parameter(sent: dict[str, Any], args: dict[str, Any]) -> dict[str, Any]:
    """The input of a tool whose only parameter is a model has that model's fields."""
    match list(args.items()):
        case [(name, value)] if name not in sent and _validated.fields_of(value):
            return {name: sent}
        case _:
            return sent


def _as_input(edited: Any, original: Any, *, is_same: bool) -> Any:
    """Undoes serialization: it renames fields, and leaves out the excluded ones.

    Those keep their values if `edited` is a version of `original`, and not just of its type.
    """
    if isinstance(edited, list) and isinstance(original, list | tuple) and original:
        return _items_as_input(edited, original, is_same=is_same)
    if not isinstance(edited, dict):
        return edited
    if isinstance(original, dict):
        return {
            key: _as_input(one, original.get(key), is_same=is_same) for key, one in edited.items()
        }
    result = dict(edited)
    fields = _validated.fields_of(original)
    inputs = {name: _input_key(name, field) for name, field in fields.items()}
    for name, field in fields.items():
        key, shown, value = inputs[name], field.serialization_alias or name, getattr(original, name)
        if key not in result and shown in result and shown not in inputs.values():
            result[key] = result.pop(shown)
        if key in result:
            result[key] = _as_input(result[key], value, is_same=is_same)
        elif field.exclude and is_same:
            result[key] = value
    return result


def _items_as_input(edited: list[Any], original: Any, *, is_same: bool) -> list[Any]:
    shown = to_jsonable_python(original, serialize_unknown=True, bytes_mode="base64")
    result = []
    for index, item in enumerate(edited):
        has_place = len(edited) == len(original)
        if shown[index : index + 1] == [item]:
            has_place = True
        elif isinstance(item, dict) and item in shown:
            index, has_place = shown.index(item), True
        one = original[index if has_place else 0]
        result.append(_as_input(item, one, is_same=is_same and has_place))
    return result


def _input_key(name: str, field: Any) -> str:
    alias = field.validation_alias
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return next((one for one in choices if isinstance(one, str)), name)
