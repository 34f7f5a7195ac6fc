"""Gives the results of tools their types back, which Pydantic AI's record of them drops.

That record stays as it is, and gets a list of the places that JSON has changed:

    {"result": [{"row": 3}], "cronoq_types": [[["result", 0], ["content", "shop:Seat"]]]}

A place whose type cannot be restored keeps its JSON value, with a warning. Failing the task would
stop the many agents in which only the model reads it, so only a strict run does.
"""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Callable, Iterator
from typing import Any

from pydantic_ai.messages import tool_return_ta

from . import _values
from ._calls import Call
from ._names import current_attempt
from ._snapshots import find
from ._strict import doubt

_KEY = "cronoq_types"
# Where `ToolReturn` and the framework's records hold what a tool has returned.
_FIELDS = ("return_value", "content", "metadata", "value")


def with_types(
    outcome: Any, dumped: Any, load_json: Callable[[Any], Any], call: Call, *, typed: bool | None
) -> Any:
    """Adds to the record of a call's outcome what `load_json` does not restore."""
    if not hasattr(outcome, "result"):
        return dumped
    changed = [
        (path, value, _with_aliases(outcome.result, dumped, path, value, plain))
        for path, value, plain in _changed(outcome.result, load_json(dumped).result, ["result"])
    ]
    if changed and typed is None:  # the hooks of a released program may expect JSON values
        _doubt("set typed_results=True to keep its types")
    types = []
    for path, value, plain in changed if typed else ():
        try:
            types.append([path, _dump(value, plain)])
        except _values.NotRecordableError as error:
            _doubt(str(error))
    if not types:
        return dumped
    whole = dumped | {_KEY: types}
    text = json.dumps(call.with_changes(whole), ensure_ascii=False)
    if len(text.encode(errors="replace")) > current_attempt()._journal.host.max_output_bytes:
        _doubt("with its types, it exceeds the size limit of a step's result")
        return dumped
    return whole


def _with_aliases(result: Any, dumped: Any, path: list[Any], value: Any, plain: Any) -> Any:
    """Gives a place the keys that the model would get; the framework's record has field names."""
    is_metadata = path[1:2] == ["metadata"] and dataclasses.is_dataclass(result)
    if is_metadata or not isinstance(plain, dict | list) or find(dumped, path) != plain:
        return plain
    text = tool_return_ta.dump_json(value, by_alias=True)
    if text == tool_return_ta.dump_json(value):
        return plain
    find(dumped, path[:-1])[path[-1]] = aliased = json.loads(text)
    return aliased


def load(recorded: Any, load_json: Callable[[Any], Any]) -> Any:
    """The outcome that `with_types` got."""
    if not isinstance(recorded, dict) or _KEY not in recorded:
        return load_json(recorded)
    outcome = load_json(copy.deepcopy({key: one for key, one in recorded.items() if key != _KEY}))
    for path, dumped in recorded[_KEY]:
        try:
            value = _load(dumped, find(outcome, path))
        except Exception as error:  # noqa: BLE001 - a class's validators may raise anything
            is_missing = type(error) is LookupError
            _doubt(str(error) if is_missing else "its class no longer accepts the recorded value")
            continue
        if isinstance(owner := find(outcome, path[:-1]), dict | list):
            owner[path[-1]] = value
        else:
            object.__setattr__(owner, path[-1], value)
    return outcome


def _changed(value: Any, plain: Any, path: list[Any]) -> Iterator[tuple[list[Any], Any, Any]]:
    keys: Any = ()
    if dataclasses.is_dataclass(plain):
        keys = [name for name in _FIELDS if hasattr(plain, name) and hasattr(value, name)]
    elif type(value) is not type(plain):
        yield path, value, plain
    elif isinstance(value, list):
        keys = range(len(value))
    elif isinstance(value, dict) and all(type(key) is str for key in value):
        keys = value
    elif isinstance(value, dict):
        yield path, value, plain
    for key in keys:
        yield from _changed(find(value, [key]), find(plain, [key]), [*path, key])


def _dump(value: Any, plain: Any) -> Any:
    try:
        dumped = _values.dump(value)
    except _values.NotRecordableError:
        return _values.dump(value, is_exact=True)
    match dumped:
        case ["object", name, content, *given] if content == plain:
            return ["content", name, *given]  # The record has it already.
        case _:
            return dumped


def _load(dumped: Any, plain: Any) -> Any:
    match dumped:
        case ["content", name, *given]:
            return _values.load(["object", name, plain, *given])
        case _:
            return _values.load(dumped)


def _doubt(reason: str) -> None:
    doubt(
        f"a tool's result reaches hooks and the message history as JSON values: {reason}; "
        "typed_results=False accepts that"
    )
