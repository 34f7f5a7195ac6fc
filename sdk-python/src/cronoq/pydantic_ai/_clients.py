"""Reads the visible state of a client, and restores the parts that cannot be secrets.

That is its settings, and the login of an HTTP client or the strings of another. A setting is an
attribute that the class offers to its user: by a parameter of its constructor, by a property with a
setter, or in `__attrs__`, as `requests` does. Other attributes change with use.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import math
import re
from collections.abc import Hashable, Mapping, Sequence
from http.cookiejar import CookieJar
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from ._foreign import is_of_library
from ._transient import is_transient, transient_names

_LOGIN_ATTRIBUTES = ("headers", "params", "cookies", "auth")
_URL_WITHOUT_LOGIN = re.compile(r"https?://[^@?#\s]+")
_DEPTH_MAX = 3


class Part(NamedTuple):
    """An attribute, or a header, parameter or cookie in it. Only a cookie has a `domain`."""

    attribute: str
    name: str = ""
    domain: str = ""

    def goes_with(self, request: Any) -> bool:
        """Whether a request would have it."""
        host = urlsplit(str(getattr(request, "url", ""))).hostname or ""
        ending = "." + self.domain.lstrip(".")
        # A cookie jar adds `.local` to a host without dots.
        return not self.domain or any(f".{host}{end}".endswith(ending) for end in ("", ".local"))


class Setting(NamedTuple):
    """`text` may be a secret. `recorded` is for `restore`, and empty if it may be one too."""

    text: str
    recorded: dict[str, Any]


def is_http_client(client: Any) -> bool:
    """Whether it has the methods of one, as in `httpx` and `requests`."""
    return all(callable(getattr(type(client), name, None)) for name in ("send", "request"))


def is_fetched(value: Any) -> bool:
    """Whether an opaque object is a row, a match or a response, for which no other can stand in."""
    is_row = isinstance(value, Sequence | Mapping | re.Match) and not hasattr(type(value), "close")
    return is_row or hasattr(type(value), "raise_for_status")


def unseen_in(client: Any) -> str | None:
    """The arguments of `transient` for what `state_of` may miss; None if it misses nothing."""
    kind, declared = type(client).__name__, transient_names(type(client))
    if not (is_http_client(client) and (is_of_library(client) or declared)):
        return kind
    auth = getattr(client, "auth", None)
    is_seen = auth is None or isinstance(auth, tuple) or _is_basic(auth) or is_transient(auth)
    return None if is_seen or "auth" in declared else f"{kind}, 'auth'"


def _is_basic(auth: Any) -> bool:
    return type(auth).__name__.endswith("BasicAuth")


def state_of(client: Any) -> dict[Part, Setting]:
    """The parts that it has. Runs no unknown property, since that may talk to a server."""
    kind: Any = type(client)
    own, places = dict(getattr(client, "__dict__", {})), _places(kind)
    if is_http_client(client):
        found = {part: Setting(text, {}) for part, text in _login_of(client).items()}
        for name, stored_as in places.items():
            if stored_as in own and name not in _LOGIN_ATTRIBUTES:
                found[Part(name)] = Setting(_text_of(own[stored_as]), _recorded(own[stored_as]))
    else:
        # Such a client may fill a container itself, as it connects.
        settings = [at for at in places.values() if isinstance(own.get(at), Hashable)]
        found = {
            Part(name): Setting(_text_of(value), {})
            for name, value in own.items()
            if (value if type(value) is str else name in settings and _is_value(value))
        }
    declared = transient_names(kind)
    declared |= {places.get(name, name) for name in declared}
    return {part: one for part, one in found.items() if part.attribute not in declared}


def _login_of(client: Any) -> dict[Part, str]:
    found: dict[Part, str] = {}
    for at in "headers", "params":
        if isinstance(pairs := getattr(client, at, None), Mapping):
            found |= {Part(at, str(name).lower()): str(one) for name, one in list(pairs.items())}
    cookies = getattr(client, "cookies", None)
    if isinstance(jar := getattr(cookies, "jar", cookies), CookieJar):
        with jar._cookies_lock:  # type: ignore[attr-defined] # A tool's thread may add one.
            found |= {Part("cookies", one.name, one.domain): str(one.value) for one in jar}
    if (auth := getattr(client, "auth", None)) is not None:
        # Other classes may log in on demand, so their state is their own.
        text = auth if isinstance(auth, tuple) else vars(auth) if _is_basic(auth) else type(auth)
        found[Part("auth")] = repr(text)
    return found


def is_configured(client: Any, part: Part) -> bool:
    """Whether it has a part that its user sets, unlike a cookie or the state of a protocol."""
    kind: Any = type(client)
    is_offered = is_http_client(client) or part.attribute in _places(kind).values()
    return is_offered and part.attribute != "cookies" and part in state_of(client)


def is_restorable(recorded: dict[str, Any]) -> bool:
    """Whether a record has more of a part than its digest."""
    return "value" in recorded or "attributes" in recorded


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
    return {name: at for name, at in places.items() if name[0] != "_"}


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
