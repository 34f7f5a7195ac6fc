"""Records outputs and errors, whose types no hint states, so that a replay gets an equal value.

`Seat(row=3)` is recorded as `["object", "shop:Seat", {"row": 3}]`. Classes are looked up among
those that are loaded: a journal never causes an import.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel, TypeAdapter
from pydantic_ai.durable_exec._model_error_codec import decode_model_error, encode_model_error
from pydantic_ai.exceptions import ModelAPIError

from ._foreign import has_only_attributes, slots_of
from ._transient import transient_names

_CONTAINERS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


class NotRecordableError(Exception):
    """A replay would not get the same value."""


def dump(value: Any, hint: Any = None, *, is_exact: bool = False) -> Any:
    """Returns JSON values from which `load` makes an equal value; `hint` may be its class.

    `is_exact` also keeps what equality ignores and validation loses, such as a deque's `maxlen`,
    a time zone, or that a `float` field holds an integer.
    """
    try:
        dumped = json.loads(
            json.dumps((_dump_exactly if is_exact else _dump)(value), allow_nan=False)
        )
        is_same = _is_same(load(dumped, hint), value)
    except Exception as error:
        raise NotRecordableError(f"{type(value).__name__} cannot be recorded as JSON") from error
    if not is_same:
        raise NotRecordableError(f"{type(value).__name__} changes when it is recorded as JSON")
    return dumped


def _is_same(loaded: Any, value: Any) -> bool:
    if type(loaded) is not type(value):
        return False
    return str(loaded) == str(value) if isinstance(value, Exception) else bool(loaded == value)


def _dump(value: Any) -> Any:
    kind: Any = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if kind in _CONTAINERS.values():
        return [kind.__name__, [_dump(one) for one in value]]
    if kind is dict:
        return ["dict", [[_dump(key), _dump(one)] for key, one in value.items()]]
    if kind is bytes:
        return ["bytes", value.hex()]
    if isinstance(value, ModelAPIError) and (encoded := encode_model_error(value)) is not None:
        return ["model error", encoded]
    if isinstance(value, Exception):
        # The arguments of an `OSError` lack its file name.
        args = value.__reduce__()[1] if isinstance(value, OSError) else value.args
        return ["error", _name_of(kind), _dump(args), _dump(vars(value))]
    content = _adapter(kind).dump_python(value, mode="json", by_alias=True, round_trip=True)
    given = {
        path: sorted(model.model_fields_set)
        for path, model in _models_in(value)
        if not model.model_fields_set.issuperset(type(model).model_fields)
    }
    return ["object", _name_of(kind), content, *([given] if given else [])]


def _models_in(
    value: Any, path: str = "", above: tuple[int, ...] = ()
) -> Iterator[tuple[str, BaseModel]]:
    """The models in a value, by their paths. Validation counts all of their fields as set."""
    members: Any = ()
    if id(value) in above:
        return
    if isinstance(value, BaseModel):
        yield path, value
        members = vars(value).items()
    elif dataclasses.is_dataclass(value):
        members = [(one.name, getattr(value, one.name, None)) for one in dataclasses.fields(value)]
    elif isinstance(value, dict | list | tuple | deque):
        members = enumerate(value.values() if isinstance(value, dict) else value)
    elif isinstance(value, set | frozenset):
        members = enumerate(sorted(value, key=repr))
    for key, member in members:
        yield from _models_in(member, f"{path}.{key}", (*above, id(value)))


def _dump_exactly(value: Any) -> Any:
    kind: Any = type(value)
    if kind in _CONTAINERS.values():
        return [kind.__name__, [_dump_exactly(one) for one in value]]
    if kind is dict:
        return ["dict", [[_dump_exactly(key), _dump_exactly(one)] for key, one in value.items()]]
    if kind is OrderedDict:
        return ["ordered dict", _dump_exactly(dict(value))]
    if kind is defaultdict:
        factory = value.default_factory
        name = _name_of(factory) if isinstance(factory, type) else None
        return ["defaultdict", name, _dump_exactly(dict(value))]
    if kind is deque:
        return ["deque", value.maxlen, _dump_exactly(list(value))]
    if kind is datetime and isinstance(value.tzinfo, ZoneInfo):
        return ["zoned", value.replace(tzinfo=None).isoformat(), value.tzinfo.key, value.fold]
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return ["named tuple", _name_of(kind), _dump_exactly(list(value))]
    is_record = isinstance(value, BaseModel) or dataclasses.is_dataclass(kind)
    if is_record and has_only_attributes(kind) and not transient_names(kind):
        slots = {name: getattr(value, name) for name in slots_of(kind) if hasattr(value, name)}
        state = [dict(getattr(value, "__dict__", {})), slots]
        return ["attributes", _name_of(kind), _dump_exactly(state)]
    return _dump(value)


def _load_exactly(dumped: list[Any]) -> Any:
    match dumped:
        case ["ordered dict", pairs]:
            return OrderedDict(load(pairs))
        case ["defaultdict", name, pairs]:
            return defaultdict(name and _class_named(name, None, object), load(pairs))
        case ["deque", maxlen, members]:
            return deque(load(members), maxlen)
        case ["zoned", local, zone, fold]:
            return datetime.fromisoformat(local).replace(tzinfo=ZoneInfo(zone), fold=fold)
        case ["named tuple", name, members]:
            return tuple.__new__(_class_named(name, None, tuple), load(members))
        case _:
            _, name, state = dumped
            return _with_attributes(_class_named(name, None, object), *load(state))


def _with_attributes(kind: type, attributes: dict[str, Any], slots: dict[str, Any]) -> Any:
    made: Any = object.__new__(kind)
    for slot, one in slots.items():
        object.__setattr__(made, slot, one)
    if attributes:
        vars(made).update(attributes)
    return made


def load(dumped: Any, hint: Any = None) -> Any:
    """The value of `dump`."""
    match dumped:
        case ["dict", pairs]:
            return {load(key, hint): load(one, hint) for key, one in pairs}
        case ["bytes", digits]:
            return bytes.fromhex(digits)
        case ["model error", encoded]:
            return decode_model_error(encoded)
        case ["error", name, dumped_args, attributes]:
            kind, args = _class_named(name, hint, Exception), load(dumped_args)
            error = kind.__new__(kind, *args)
            error.args = error.args or args
            vars(error).update(load(attributes))
            return error
        case ["object", name, content]:
            return _adapter(_class_named(name, hint, object)).validate_json(json.dumps(content))
        case ["object", name, content, given]:
            loaded = load(["object", name, content], hint)
            for path, model in _models_in(loaded):
                if path in given:
                    object.__setattr__(model, "__pydantic_fields_set__", set(given[path]))
            return loaded
        case [container, members] if container in _CONTAINERS:
            return _CONTAINERS[container](load(one, hint) for one in members)
        case list():
            return _load_exactly(dumped)
        case _:
            return dumped


@functools.lru_cache(maxsize=256)
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _class_named(name: str, hint: Any, base: type) -> Any:
    if isinstance(hint, type) and _name_of(hint) == name:
        return hint
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, part, None)
    if isinstance(found, type) and issubclass(found, base):
        return found
    # A class that a function defines: the newest definition comes first.
    pending, seen = [base], set()
    while pending:
        if _name_of(kind := pending.pop()) == name:
            return kind
        if id(kind) not in seen:
            seen.add(id(kind))
            pending += type.__subclasses__(kind)
    raise LookupError(f"the recorded class {name} is not loaded")
