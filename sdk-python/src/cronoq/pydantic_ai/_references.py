"""Notices that another opaque object has taken a place in `deps`, and finds it again in a replay.

A snapshot has only the class of a client or a function, so their identity is compared. A reference
says where a replay gets the object:

    ["held", path, digest, token]     `deps` had it before the call
    ["named", "shop", "half"]         a function or class of a loaded module
    ["method", reference, "get"]
    ["list", [reference, ...]]        or another container, whose scalars are ["value", ...]

The token keeps a swap from being made twice: parallel calls may both have recorded it, and `deps`
may have outlived the attempt.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any
from uuid import uuid4

from cronoq.steps._journal import Journal

from . import _foreign, _values
from ._clients import is_fetched
from ._names import current_attempt
from ._snapshots import (
    ABSENT,
    COLLECTIONS,
    SCALARS,
    Homes,
    Snapshot,
    first_places,
    members_of,
    snapshot_in,
)
from ._transient import is_transient

_CONTAINERS: dict[str, Any] = {one.__name__: one for one in COLLECTIONS}
_TOKENS: dict[int, str] = {}
"""By the ids of live objects."""
_BY_JOURNAL: dict[Journal, dict[str, Any]] = {}


def _objects_by_token() -> dict[str, Any]:
    journal = current_attempt()._journal
    if journal not in _BY_JOURNAL:
        journal.at_release(lambda: _BY_JOURNAL.pop(journal, None))
    return _BY_JOURNAL.setdefault(journal, {})


def token_of(value: Any) -> str:
    """Names an object for its lifetime; one without weak references, for this attempt."""
    if id(value) not in _TOKENS:
        try:
            weakref.finalize(value, _TOKENS.pop, id(value), None)
        except TypeError:
            known = _objects_by_token()
            token = next((key for key, one in known.items() if one is value), uuid4().hex)
            known[token] = value
            return token
    return _TOKENS.setdefault(id(value), uuid4().hex)


@dataclass
class Identities:
    """Compares the objects of the snapshot `old`, which are `earlier`, with the `present` ones."""

    old: Snapshot
    earlier: Homes
    present: Homes
    _comparing: set[tuple[int, int]] = field(default_factory=set)

    def is_exchanged(self, was: Snapshot, now: Snapshot) -> bool:
        """Whether a place has another opaque object, other than by connecting or disconnecting."""
        pair = id(was.value), id(now.value)
        if was.value is now.value or pair in self._comparing:
            return False
        if not (was.is_opaque or now.is_opaque):
            return isinstance(now.value, _foreign.LOCKS) and id(now.value) in self.earlier
        self._comparing.add(pair)
        try:
            return self._differs(was, now)
        finally:
            self._comparing.remove(pair)

    def _differs(self, was: Snapshot, now: Snapshot) -> bool:
        if now.is_opaque and id(now.value) in self.earlier:
            return True
        if _is_client(now):
            return _is_client(was) and not _is_reconnect(was, now)
        opaque = now if now.is_opaque else was
        if isinstance(opaque.value, COLLECTIONS) or (now.parts and was.text == now.text):
            return any(self.is_exchanged(*pair) for _, *pair in paired_members(was, now))
        if not now.is_opaque and id(was.value) in self.present:
            return True
        if was.text != now.text:
            return not (_is_client(opaque) or opaque.parts or opaque.conceals)
        return not self._is_made_alike(was.value, now.value)

    def _is_made_alike(self, was: Any, now: Any) -> bool:
        """Whether both have the same code and captured values, as a method that is bound again."""
        try:
            for pair in zip(_ingredients(was), _ingredients(now), strict=True):
                if pair[0] is not pair[1]:
                    one, other = (snapshot_in(self.old.value, value) for value in pair)
                    is_held = id(other.value) in self.earlier
                    if is_held or one.text != other.text or self.is_exchanged(one, other):
                        return False
        except ValueError, _foreign.IncomparableError:
            return False
        return True

    def reference(self, now: Snapshot, *, is_in_place: bool = False) -> list[Any]:
        """Says how to find a value again.

        Raises:
            NotRecordableError: It is or holds a new object, or one that has changed.
        """
        value = now.value
        if isinstance(value, SCALARS):
            return ["value", _values.dump(value, is_exact=True)]
        if id(value) in self.earlier and not is_in_place:
            path, was = self.earlier[id(value)]
            above = (self.old.at(path[:length]).value for length in range(len(path)))
            is_ordered = not any(isinstance(one, set | frozenset) for one in above)
            is_equal = was.text == now.text or isinstance(value, _foreign.CODE)
            if is_ordered and is_equal and not self._has_exchange(was, now):
                return ["held", path, was.digest(), token_of(value)]
        elif type(value) in COLLECTIONS and (is_in_place or not isinstance(value, deque)):
            members = now.items
            if isinstance(value, dict):
                known = {key: one for key, (_, one) in self.present.items()}
                members = snapshot_in(self.old.value, list(value.items()), known).items
            if len(members_of(now)) == len(value):  # A snapshot leaves a cycle empty.
                return [type(value).__name__, [self.reference(one) for one in members]]
        return self._of_code(value)

    def _has_exchange(self, was: Snapshot, now: Snapshot) -> bool:
        return any(
            self.is_exchanged(*pair) or self._has_exchange(*pair)
            for _, *pair in paired_members(was, now)
        )

    def _of_code(self, value: Any) -> list[Any]:
        if callable(value):
            module = getattr(getattr(value, "__objclass__", value), "__module__", None)
            names = str(module), str(getattr(value, "__qualname__", ""))
            if _named(*names) is value:
                return ["named", *names]
        if isinstance(value, MethodType | BuiltinMethodType):
            owner, name = value.__self__, getattr(value, "__name__", "")
            is_known = isinstance(owner, type) or id(owner) in self.earlier
            if is_known and getattr(owner, name, None) == value:
                # What the call has changed in the owner has changes of its own.
                _, taken = self.earlier.get(id(owner), ([], Snapshot(owner, "")))
                return ["method", self.reference(taken), name]
        raise _values.NotRecordableError


def held_in(start: Snapshot, reference: list[Any]) -> list[list[Any]]:
    """References to the same objects, by their places in an earlier snapshot."""
    text = repr(reference)
    tokens = {id(one): token for token, one in _objects_by_token().items()} | _TOKENS
    return [
        ["held", path, one.digest(), token]
        for key, (path, one) in first_places(start).items()
        if (token := tokens.get(key)) and token in text
    ]


def paired_members(was: Snapshot, now: Snapshot) -> list[tuple[Any, Snapshot, Snapshot]]:
    """Each key of either, with what both have there."""
    return [(key, was.at([key]), now.at([key])) for key in members_of(was) | members_of(now)]


def _is_client(taken: Snapshot) -> bool:
    is_undeclared = taken.state is not None and not is_fetched(taken.value)
    return is_undeclared or taken.hides or is_transient(taken.value)


def _is_reconnect(was: Snapshot, now: Snapshot) -> bool:
    """Whether a replay may keep the old client, which then gets the settings of the new one."""
    if type(was.value).__name__ != type(now.value).__name__:
        return False
    old, new = was.state or {}, now.state or {}
    is_same = all(one == old.get(part) for part, one in new.items() if one.recorded)
    return is_same or getattr(was.value, "is_closed", False) is True  # Others may use an open one.


def _ingredients(value: Any) -> list[Any]:
    if isinstance(value, MethodType | BuiltinMethodType):
        return [getattr(value, "__func__", None) or value.__name__, value.__self__]
    if isinstance(value, FunctionType):
        cells = [one.cell_contents for one in value.__closure__ or ()]
        return [id(value.__code__), value.__defaults__, value.__kwdefaults__, *cells]
    if is_fetched(value):
        with contextlib.suppress(TypeError):
            return [dict(value)]
    elif (contents := _foreign.contents_of(value)) and contents.attributes is None:
        return [contents.state, *contents.arguments]
    return [id(value)]


def _named(module: str, name: str) -> Any:
    start: Any = sys.modules.get(module)
    return functools.reduce(lambda one, key: getattr(one, key, ABSENT), name.split("."), start)


def resolve(reference: list[Any], start: Snapshot, is_lost: Callable[[list[Any]], bool]) -> Any:
    """The value for a reference, or `ABSENT`; `start` is `deps` before the call."""
    known = _objects_by_token()
    known |= {
        _TOKENS[key]: one.value for key, (_, one) in first_places(start).items() if key in _TOKENS
    }

    def value_of(inner: list[Any]) -> Any:
        found = ABSENT
        match inner:
            case ["held", path, digest, token]:
                if start.at(path).digest() == digest and not is_lost(path):
                    known.setdefault(token, start.at(path).value)
                found = known.get(token, ABSENT)
            case ["named", module, name]:
                found = _named(module, name)
            case ["method", owner, name]:
                found = getattr(value_of(owner), name, ABSENT)
            case ["value", dumped]:
                found = _values.load(dumped)
            case _:
                kind, members = inner
                found = _CONTAINERS[kind](map(value_of, members))
        if found is ABSENT:
            raise LookupError
        return found

    try:
        return value_of(reference)
    except LookupError:
        return ABSENT
