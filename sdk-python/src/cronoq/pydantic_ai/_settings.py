"""Reads and restores the public settings of a client, such as its `base_url` or `timeout`.

A setting is an attribute that the class offers to its user: by a parameter of its constructor, by a
property with a setter, or in `__attrs__`, as `requests` does. Other attributes change with use.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import math
import re
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

from ._logins import LOGIN_ATTRIBUTES, is_http_client

_URL_WITHOUT_LOGIN = re.compile(r"https?://[^@?#\s]+")
_DEPTH_MAX = 3


class Setting(NamedTuple):
    """`text` may be a secret. `recorded` is for `restore`, and empty if it may be one too."""

    text: str
    recorded: dict[str, Any]


def settings_of(client: Any) -> dict[str, Setting]:
    """The settings by name. Runs no property, since that may talk to a server."""
    kind: Any = type(client)
    own, is_http, found = getattr(client, "__dict__", {}), is_http_client(client), {}
    for name, stored_as in _places(kind).items():
        if stored_as not in own or (is_http and name in LOGIN_ATTRIBUTES):
            continue
        value = own[stored_as]
        if is_http:
            found[name] = Setting(_text_of(value), _recorded(value))
        elif _is_value(value) and isinstance(value, Hashable):
            # Such a client may fill a container or an empty place itself, as it connects.
            found[name] = Setting(_text_of(value), {})
    return found


def restore(client: Any, name: str, recorded: dict[str, Any]) -> None:
    """Sets a setting if it can; the caller compares the outcome."""
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        if "value" in recorded:
            setattr(client, name, recorded["value"])
        elif "attributes" in recorded:
            value = copy.copy(getattr(client, name))
            vars(value).update(recorded["attributes"])
            setattr(client, name, value)


@functools.lru_cache(maxsize=256)
def _places(kind: type) -> dict[str, str]:
    places = {name: name for name in getattr(kind, "__attrs__", ())}
    for members in map(vars, reversed(kind.__mro__)):
        if inspect.isfunction(constructor := inspect.unwrap(members.get("__init__", object))):
            places = {name: name for name in inspect.getargs(constructor.__code__).args} | places
        for name, member in list(members.items()):
            if isinstance(member, property) and member.fset is not None:
                places[name] = f"_{name}"
    declared = getattr(kind, "__cronoq_transient__", ())
    transient = (declared,) if isinstance(declared, str) else declared
    return {name: at for name, at in places.items() if name[0] != "_" and name not in transient}


def _is_value(value: Any) -> bool:
    kind: Any = type(value)
    has_contents = kind.__eq__ is not object.__eq__ and kind.__repr__ is not object.__repr__
    return has_contents and value is not None and not callable(value)


def _text_of(value: Any, depth: int = 0) -> str:
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        members = list(value.items() if isinstance(value, Mapping) else value)
        texts = [_text_of(one, depth + 1) for one in members] if depth < _DEPTH_MAX else []
        return f"[{','.join(texts if isinstance(value, list | tuple) else sorted(texts))}]"
    if _is_value(value):
        with contextlib.suppress(Exception):
            return f"{value!r} {value}"  # The `repr` of a URL hides its password.
    return str((value if inspect.isroutine(value) else type(value)).__qualname__)


def _is_number(value: Any) -> bool:
    return value is None or (type(value) in (bool, int, float) and abs(value) < math.inf)


def _recorded(value: Any) -> dict[str, Any]:
    if _is_number(value):
        return {"value": value}
    if not _is_value(value):
        return {}
    if _URL_WITHOUT_LOGIN.fullmatch(str(value)):
        return {"value": str(value)}
    attributes = dict(getattr(value, "__dict__", {}))
    is_numeric = attributes and all(map(_is_number, attributes.values()))
    return {"attributes": attributes} if is_numeric else {}
