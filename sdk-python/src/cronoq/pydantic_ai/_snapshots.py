"""Finds what has changed in an agent's `deps`; `_restoring` makes the same changes to a copy.

It looks into containers, dataclasses, Pydantic models and classes from the package of `deps`, and
into other objects unless they are clients; see `_foreign`. A library's object that has a private
client keeps all of its private attributes for that; for other objects, see `_beside_client`. A
change names its place by a path of keys and attributes, and the values there by digests:

    {"path": ["cart", "items"], "before": "9c1d…", "after": "04be…", "value": ["list", ["tea"]]}
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
from collections import deque
from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID, uuid4

from pydantic import BaseModel

from . import _foreign, _values

Change: TypeAlias = dict[str, Any]
"""It has no `value` if that cannot be recorded, and `in_place` if the same object changed. A
foreign object may have the `state` for its `__setstate__` instead. `shared` has the objects in the
value that are also elsewhere in `deps`: their path, the other path, and their digests. `origins`
has those that `deps` had before: their path now and then, and their digests. A change to
an object that is compared by its checksum has the `process` that computed that."""

VALUE_BYTES_MAX = 128 * 1024
DEPTH_MAX = 50

ABSENT: Any = object()
_IMPORT_ID = uuid4().hex
SCALARS = (
    *(str, bytes, bytearray, Number, date, time, timedelta, UUID, Enum, PurePath, type(None)),
    itertools.count,  # Only its `repr` shows its state.
)
COLLECTIONS = (dict, list, tuple, deque, set, frozenset)
# Functions and modules are no data.
_OPAQUE_PACKAGES = ("builtins", *_foreign.RUN_PACKAGES)


class Snapshot(NamedTuple):
    """A value at one moment. Equal values have the same `text` in any process.

    Attributes:
        is_data: Whether it holds no object that is not looked into.
        hides: Whether it has private attributes that `parts` leaves out.
        items: Those of a tuple, or of a list or deque, which changes as a whole. Those of a set,
            and the pairs of a dict with other keys than strings and integers, are sorted.
        has_checksum: Whether it holds a large object, whose `text` may differ between processes.
        has_client: Whether a private attribute in `parts` is not data.
    """

    value: Any
    text: str
    parts: dict[str | int, Snapshot] | None = None
    is_data: bool = True
    hides: bool = False
    items: Sequence[Snapshot] = ()
    has_checksum: bool = False
    has_client: bool = False

    def digest(self) -> str:
        """A short form of `text`."""
        return _digest(self.text)

    def at(self, path: list[Any]) -> Snapshot:
        """What was at a path."""
        found = self
        for key in path:
            if found.parts is not None:
                found = found.parts.get(key, _NOTHING)
            else:
                is_item = isinstance(key, int) and key < len(found.items)
                found = found.items[key] if is_item else _NOTHING
        return found


_NOTHING = Snapshot(ABSENT, "absent")
_Homes: TypeAlias = dict[int, tuple[list[Any], Snapshot]]


def process_id() -> str:
    """Tells this process from any other, also from a fork."""
    return f"{_IMPORT_ID}:{os.getpid()}"


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()


def _package_of(value: Any) -> str:
    return type(value).__module__.partition(".")[0]


def snapshot(deps: Any) -> Snapshot:
    """Takes a snapshot."""
    return _Walk(_package_of(deps), {}).take(deps, 0)


def snapshot_in(deps: Any, value: Any) -> Snapshot:
    """Takes the snapshot that a value would have inside `deps`."""
    return _Walk(_package_of(deps), {}).take(value, 0)


class _TooLargeError(Exception):
    """A foreign object has more than `SIZE_MAX` values."""


@dataclasses.dataclass
class _Walk:
    """One pass over `deps`.

    Attributes:
        package: That of `deps`. Other classes are foreign, unless they are containers or records.
        known: The objects that were reached before, which ends cycles too.
        room: Inside a foreign object, how many more values it may have.
    """

    package: str
    known: dict[int, Snapshot]
    room: int | None = None

    def take(self, value: Any, depth: int) -> Snapshot:
        if self.room is not None and (leaf := self._inside_foreign(value)):
            return leaf
        if isinstance(value, SCALARS):
            return Snapshot(value, repr(value))
        if id(value) not in self.known:
            self.known[id(value)] = Snapshot(value, type(value).__name__)
            if depth <= DEPTH_MAX and not isinstance(value, _foreign.LOCKS):
                self.known[id(value)] = self._object(value, depth + 1)
        return self.known[id(value)]

    def _inside_foreign(self, value: Any) -> Snapshot | None:
        """Counts a value, and takes the buffers and constructors that such objects consist of."""
        assert self.room is not None
        view = memoryview(value) if isinstance(value, bytes | bytearray | PickleBuffer) else None
        self.room -= 1 + (0 if view is None else view.nbytes // _foreign.BYTES_PER_VALUE)
        if self.room < 0:
            raise _TooLargeError
        if isinstance(value, PickleBuffer):
            return Snapshot(value, hashlib.sha256(value.raw()).hexdigest())
        if isinstance(value, type | FunctionType | BuiltinFunctionType):
            return Snapshot(value, value.__qualname__)
        return None

    def _object(self, value: Any, depth: int) -> Snapshot:
        # Each container is copied in one call first, since a tool's thread may be changing it.
        if (found := _parts_of(value, self.package)) is not None:
            return self._with_parts(value, found, depth)
        if isinstance(value, COLLECTIONS):
            members = list(value.items() if isinstance(value, dict) else value)
            return self._with_members(value, members, depth)
        package = _package_of(value)
        is_opaque = package in _OPAQUE_PACKAGES or isinstance(value, type)
        if package == "builtins" and isinstance(value, Iterator | AsyncIterator | memoryview):
            is_opaque = False
        taken = None if is_opaque else self._limited(value, depth)
        return taken or Snapshot(value, type(value).__name__, is_data=False)

    def _with_parts(self, value: Any, found: dict[Any, Any], depth: int) -> Snapshot:
        parts = {key: self.take(one, depth) for key, one in found.items()}
        is_data = all(one.is_data for one in parts.values())
        has_client = any(_is_private(value, key) and not one.is_data for key, one in parts.items())
        hides = has_client and _package_of(value) != self.package and _foreign.is_of_library(value)
        if hides:
            parts = {key: one for key, one in parts.items() if not _is_private(value, key)}
        texts = sorted(f"{key!r}:{one.text}" for key, one in parts.items())
        text = type(value).__name__ + _digest(",".join(texts))
        has_checksum = any(one.has_checksum for one in parts.values())
        return Snapshot(
            value, text, parts, is_data, hides, (), has_checksum, has_client and not hides
        )

    def _with_members(self, value: Any, members: list[Any], depth: int) -> Snapshot:
        taken = [self.take(one, depth) for one in members]
        if isinstance(value, dict | set | frozenset):
            taken.sort(key=lambda one: one.text)
        return Snapshot(
            value,
            type(value).__name__ + _digest(",".join(one.text for one in taken)),
            is_data=all(one.is_data for one in taken),
            items=taken if isinstance(value, COLLECTIONS) else (),
            has_checksum=any(one.has_checksum for one in taken),
        )

    def _limited(self, value: Any, depth: int) -> Snapshot | None:
        """Takes a foreign object, or only the checksum of a large one, such as an index."""
        if self.room is not None:
            return self._foreign(value, depth)
        self.room, count = _foreign.SIZE_MAX, len(self.known)
        try:
            taken = self._foreign(value, depth)
        except _TooLargeError:
            while len(self.known) > count:
                self.known.popitem()
            checksum = _foreign.checksum(value)
            return Snapshot(value, f"{type(value).__name__}{checksum}", has_checksum=True)
        finally:
            self.room = None
        if taken is None and _foreign.is_hidden(value):
            _foreign.warn_once(
                f"a {type(value).__name__} in deps shows none of its state, so it counts as a "
                "client: if a tool changes it, a replay will not"
            )
        return taken

    def _foreign(self, value: Any, depth: int) -> Snapshot | None:
        if (contents := _foreign.contents_of(value)) is None:
            return None
        if contents.attributes is not None:
            taken = self._with_parts(value, _attributes(value, contents.attributes), depth)
            return None if contents.refuses_copy and not taken.is_data else taken
        return self._with_members(value, [contents.state, *contents.arguments], depth)


def _is_private(owner: Any, key: Any) -> bool:
    return not isinstance(owner, dict) and key.startswith("_")


def _parts_of(value: Any, own_package: str) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        items = dict(value)
        return items if all(type(key) in (str, int) for key in items) else None
    package = _package_of(value)
    if package in _OPAQUE_PACKAGES or isinstance(value, type | list | tuple | deque | set):
        return None
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    elif isinstance(value, BaseModel | SimpleNamespace) or (
        package == own_package and _foreign.has_only_attributes(type(value))
    ):
        names = list(getattr(type(value), "__slots__", ()))
    else:
        return None
    names += getattr(value, "__dict__", ())
    if isinstance(value, BaseModel):
        names += value.__pydantic_private__ or ()
    return _attributes(value, names)


def _attributes(value: Any, names: list[str]) -> dict[str, Any]:
    found = {name: getattr(value, name, ABSENT) for name in names if not name.startswith("__")}
    return {name: one for name, one in found.items() if one is not ABSENT}


def changed(
    old: Snapshot, new: Snapshot, path: tuple[Any, ...] = ()
) -> Iterator[tuple[list[Any], Snapshot, Snapshot]]:
    """Each place that differs between a snapshot and a later one, with what both have there."""
    if old.text == new.text:
        return
    if old.value is new.value and old.parts is not None and new.parts is not None:
        for key in {**old.parts, **new.parts}:
            if (old.hides or new.hides) and _is_private(new.value, key):
                continue
            if (old.has_client or new.has_client) and _is_private(new.value, key):
                yield from _beside_client(old, new, key, path)
                continue
            was, now = old.parts.get(key, _NOTHING), new.parts.get(key, _NOTHING)
            yield from changed(was, now, (*path, key))
    elif old.value is new.value and isinstance(new.value, tuple) and old.items and new.items:
        for index, (was, now) in enumerate(zip(old.items, new.items, strict=True)):
            yield from changed(was, now, (*path, index))
    else:
        yield list(path), old, new


def _beside_client(
    old: Snapshot, new: Snapshot, key: Any, path: tuple[Any, ...]
) -> Iterator[tuple[list[Any], Snapshot, Snapshot]]:
    """The changes of a private attribute, without those that may describe the object's client.

    A replay does not connect, so it must not set `_is_open`, nor a value that was first set
    with the connection. A string may be a `_token`, which does not belong in a journal either.
    """
    pairs = [(old.at([name]), new.at([name])) for name in members_of(old) | members_of(new)]
    is_replaced = any(was.value is not now.value and not now.is_data for was, now in pairs)
    for place, was, now in changed(old.at([key]), new.at([key]), (*path, key)):
        is_data = was.is_data and now.is_data
        is_first = is_replaced and (was.value is None or was.value is ABSENT)
        is_state = isinstance(now.value, bool | str | bytes) and len(place) == len(path) + 1
        if is_data and not (is_first or is_state):
            yield place, was, now
        elif is_data or now.items:
            _foreign.warn_once(
                f"{type(new.value).__name__}.{key} in deps may describe the private client beside "
                "it, so a replay does not restore it; if it is the agent's data, make it public"
            )


def differences(old: Snapshot, new: Snapshot) -> Iterator[Change]:
    """The changes that lead from one snapshot to a later one."""
    found = list(changed(old, new))
    if not found:
        return
    homes: dict[int, list[Any]] = {}
    list(_repeated(new, [], homes, {tuple(path) for path, _, _ in found}))
    earlier = _first_places(old)
    for path, was, now in found:
        change: Change = {"path": path, "before": was.digest(), "after": now.digest()}
        if was.has_checksum or now.has_checksum:
            change["process"] = process_id()
        is_same_object = was.value is now.value
        if is_same_object and hasattr(type(now.value), "__setstate__"):
            contents = None if now.has_checksum else _foreign.contents_of(now.value)
            yield change | (_recorded(contents.state, "state") if contents else {})
        else:
            moved = _origins(now, path, earlier, set(homes), is_in_place=True)
            if origins := [one for one in moved if not _has_stand_in(old, new, one[1], path)]:
                change["origins"] = origins
            if shared := [
                [place, home, old.at(home).digest(), one.digest()]
                for place, home, one in _repeated(now, path, homes, set())
            ]:
                change["shared"] = shared
            yield change | {"in_place": is_same_object} | _recorded(now.value, "value")


def _origins(
    now: Snapshot, path: list[Any], earlier: _Homes, seen: set[int], *, is_in_place: bool
) -> Iterator[list[Any]]:
    """The mutable objects in a value that were in `deps` before; the handler may hold them too.

    One that is unchanged, and at its old place in a container that is too, needs no entry.
    """
    if isinstance(now.value, SCALARS) or id(now.value) in seen:
        return
    source, was = earlier.get(id(now.value), (None, _NOTHING))
    if not isinstance(now.value, tuple | frozenset):
        seen.add(id(now.value))
    is_same, stays = was.text == now.text, is_in_place and source == path
    if source is not None and not (is_same and stays):
        yield [path, source, was.digest(), now.digest()]
    if not is_same:
        for key, part in members_of(now).items():
            yield from _origins(part, [*path, key], earlier, seen, is_in_place=stays)


def _has_stand_in(old: Snapshot, new: Snapshot, source: list[Any], path: list[Any]) -> bool:
    """Whether an object from outside a path was replaced by an equal one, which is no change.

    After `orders.append(cart); cart = []`, a replay keeps the old cart, so `orders` needs a copy.
    """
    was, now = old.at(source), new.at(source)
    return source[: len(path)] != path and was.text == now.text and was.value is not now.value


def members_of(taken: Snapshot) -> dict[Any, Snapshot]:
    """The parts or the items of a value, by their key in a path."""
    return taken.parts if taken.parts is not None else dict(enumerate(taken.items))


def _first_places(whole: Snapshot) -> _Homes:
    """The shortest path of each object, by its id."""
    found: _Homes = {}
    pending: list[tuple[list[Any], Snapshot]] = [([], whole)]
    for path, taken in pending:
        if not isinstance(taken.value, SCALARS) and id(taken.value) not in found:
            found[id(taken.value)] = path, taken
            pending += (([*path, key], part) for key, part in members_of(taken).items())
    return found


def _repeated(
    taken: Snapshot, path: list[Any], homes: dict[int, list[Any]], skipped: set[tuple[Any, ...]]
) -> Iterator[tuple[list[Any], list[Any], Snapshot]]:
    """Adds each object's first path to `homes`; yields its later paths, with that and itself."""
    if isinstance(taken.value, SCALARS) or tuple(path) in skipped:
        return
    if not isinstance(taken.value, tuple | frozenset):
        home = homes.setdefault(id(taken.value), path)
        if home is not path:
            yield path, home, taken
            return
    for key, part in (*(taken.parts or {}).items(), *enumerate(taken.items)):
        yield from _repeated(part, [*path, key], homes, skipped)


def _recorded(value: Any, key: str) -> dict[str, Any]:
    if value is ABSENT:
        return {"removed": True}
    try:
        dumped = _values.dump(value)
    except _values.NotRecordableError:
        return {}
    return {key: dumped} if len(json.dumps(dumped)) <= VALUE_BYTES_MAX else {}


def find(deps: Any, path: list[Any]) -> Any:
    """What is at a path now, or `ABSENT`."""
    found = deps
    for key in path:
        if isinstance(found, dict):
            found = found.get(key, ABSENT)
        elif isinstance(found, list | tuple | deque) and isinstance(key, int):
            found = found[key] if key < len(found) else ABSENT
        elif found is not ABSENT:
            found = getattr(found, str(key), ABSENT)
    return found


def digest_at(deps: Any, path: list[Any]) -> str:
    """The digest of what is at a path now."""
    above = [find(deps, path[:length]) for length in range(len(path))]
    known = {id(one): Snapshot(one, type(one).__name__) for one in above} | {id(ABSENT): _NOTHING}
    return _Walk(_package_of(deps), known).take(find(deps, path), len(path)).digest()
