"""Takes snapshots of an agent's `deps`, which `_changes` compares.

It looks into containers, dataclasses, Pydantic models and classes from the package of `deps`, and
into other objects unless they are clients; see `_foreign`. A library's object that has a private
client keeps all of its private attributes for that. Any class can name the attributes that are no
data in `__cronoq_transient__`.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import os
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import date, datetime, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID, uuid4

from pydantic import BaseModel

from . import _foreign, _rows
from ._clients import Part, Setting, state_of
from ._names import current_attempt
from ._strict import doubt
from ._transient import is_transient, transient_names
from ._usage import is_separate_usage

DEPTH_MAX = 50

UNSET = " is unset"
"""Ends the key of an extra part that a model has for each field outside `model_fields_set`."""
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
        beside_client: In a difference, what its change says if it may describe a private client.
        keys: Those of a dict, in their order, which `text` leaves out.
        extras: The part of `text` for what a container has besides its members.
        state: That of an undeclared client, which `text` leaves out.
        conceals: Whether it holds such a client to which no path leads.
    """

    value: Any
    text: str
    parts: dict[str | int, Snapshot] | None = None
    is_data: bool = True
    hides: bool = False
    items: Sequence[Snapshot] = ()
    has_checksum: bool = False
    has_client: bool = False
    beside_client: dict[str, Any] | None = None
    keys: Sequence[Any] = ()
    extras: str = ""
    state: dict[Part, Setting] | None = None
    conceals: bool = False

    @property
    def is_opaque(self) -> bool:
        """Whether it is no data, or a function that a foreign object's snapshot only names."""
        return not self.is_data or isinstance(self.value, _foreign.CODE)

    def digest(self) -> str:
        """A short form of `text` for the journal."""
        return salted_digest(self.text)

    def at(self, path: list[Any]) -> Snapshot:
        """What was at a path."""
        found = self
        for key in path:
            if found.parts is not None:
                found = found.parts.get(key, NOTHING)
            else:
                is_item = isinstance(key, int) and key < len(found.items)
                found = found.items[key] if is_item else NOTHING
        return found


NOTHING = Snapshot(ABSENT, "absent")
Homes: TypeAlias = dict[int, tuple[list[Any], Snapshot]]


def process_id() -> str:
    """Tells this process from any other, also from a fork."""
    return f"{_IMPORT_ID}:{os.getpid()}"


def digest_of(text: str) -> str:
    """A short form of a text."""
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()


def salt() -> str:
    """The start of the task's idempotency keys, which no retry or redrive changes."""
    return current_attempt().idempotency_key("salt").rsplit("-", 2)[0]


def salted_digest(text: str) -> str:
    """Differs between tasks, since any value may be or hold a secret."""
    return digest_of(f"{salt()}:{text}")


def _text_of(scalar: Any) -> str:
    if type(scalar) in (datetime, time) and scalar.tzinfo is not None:
        # A restored offset is of another class, with another `repr`.
        return f"{scalar.isoformat()} {getattr(scalar.tzinfo, 'key', '')}"
    return repr(scalar)


def _package_of(value: Any) -> str:
    return type(value).__module__.partition(".")[0]


def snapshot(deps: Any) -> Snapshot:
    """Takes a snapshot."""
    return _Walk(_package_of(deps), {}).take(deps, 0)


def snapshot_in(deps: Any, value: Any, known: dict[int, Snapshot] | None = None) -> Snapshot:
    """Takes the snapshot that a value would have inside `deps`; `known` is as in `_Walk`."""
    return _Walk(_package_of(deps), {} if known is None else known).take(value, 0)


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
            return Snapshot(value, _text_of(value))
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
        if is_transient(value):
            return Snapshot(value, type(value).__name__, is_data=False)
        # Each container is copied in one call first, since a tool's thread may be changing it.
        if (found := _parts_of(value, self.package)) is not None:
            whole = self._with_parts(value, found, depth)
            return self._container(whole, list(found), depth) if isinstance(value, dict) else whole
        if isinstance(value, COLLECTIONS):
            members = list(value.items() if isinstance(value, dict) else value)
            keys = [key for key, _ in members] if isinstance(value, dict) else []
            return self._container(self._with_members(value, members, depth), keys, depth)
        package = _package_of(value)
        is_opaque = package in _OPAQUE_PACKAGES or isinstance(value, type)
        if package == "builtins" and isinstance(value, Iterator | AsyncIterator | memoryview):
            is_opaque = False
        taken = None if is_opaque else self._limited(value, depth)
        return taken or Snapshot(
            value, type(value).__name__, is_data=False, state=None if is_opaque else state_of(value)
        )

    def _container(self, taken: Snapshot, keys: list[Any], depth: int) -> Snapshot:
        """Adds what a container has besides its members."""
        value, extras = taken.value, ""
        if type(value) not in (dict, list, tuple, set, frozenset):
            own = getattr(value, "__dict__", ())
            names = [*_foreign.slots_of(type(value)), *(() if own is value else own)]
            found = _attributes(value, _foreign.without_caches(type(value), names))
            if isinstance(value, deque):
                found["maxlen"] = value.maxlen
            if isinstance(value, defaultdict):
                factory = value.default_factory
                found["default_factory"] = getattr(factory, "__name__", type(factory).__name__)
            extras = self._with_parts(value, found, depth).text if found else ""
        return taken._replace(text=taken.text + extras, keys=keys, extras=extras)

    def _with_parts(self, value: Any, found: dict[Any, Any], depth: int) -> Snapshot:
        parts = {key: self.take(one, depth) for key, one in found.items()}
        is_data = all(one.is_data for one in parts.values())
        has_client = any(is_private(value, key) and not one.is_data for key, one in parts.items())
        hides = has_client and _package_of(value) != self.package and _foreign.is_of_library(value)
        if hides:
            parts = {key: one for key, one in parts.items() if not is_private(value, key)}
        texts = sorted(f"{key!r}:{one.text}" for key, one in parts.items())
        text = type(value).__name__ + digest_of(",".join(texts))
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
            type(value).__name__ + digest_of(",".join(one.text for one in taken)),
            is_data=all(one.is_data for one in taken),
            items=taken if isinstance(value, COLLECTIONS) else (),
            has_checksum=any(one.has_checksum for one in taken),
            conceals=not isinstance(value, COLLECTIONS) and any(map(_holds_client, taken)),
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
            checksum, conceals = _foreign.checksum(value)
            return Snapshot(
                value, f"{type(value).__name__}{checksum}", has_checksum=True, conceals=conceals
            )
        finally:
            self.room = None
        if taken is None and _foreign.is_hidden(value):
            doubt(
                f"a {type(value).__name__} in deps shows none of its state, so it counts as a "
                "client: if a tool changes it, a replay will not; if none does, declare "
                f"cronoq.pydantic_ai.transient({type(value).__name__})"
            )
        return taken

    def _foreign(self, value: Any, depth: int) -> Snapshot | None:
        if (contents := _foreign.contents_of(value)) is None:
            return None
        if contents.attributes is not None:
            taken = self._with_parts(value, _attributes(value, contents.attributes), depth)
            return None if contents.refuses_copy and not taken.is_data else taken
        return self._with_members(value, [contents.state, *contents.arguments], depth)


def _holds_client(taken: Snapshot) -> bool:
    if taken.state is not None or taken.hides or taken.conceals:
        return True
    return not taken.is_data and any(map(_holds_client, members_of(taken).values()))


def is_private(owner: Any, key: Any) -> bool:
    """Whether a key in `parts` names a private attribute."""
    return not isinstance(owner, dict) and key.startswith("_")


def _parts_of(value: Any, own_package: str) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        items = dict(value)
        return items if all(type(key) in (str, int) for key in items) else None
    package = _package_of(value)
    is_opaque = package in _OPAQUE_PACKAGES and not is_separate_usage(value)
    if is_opaque or isinstance(value, type | list | tuple | deque | set):
        return None
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    elif isinstance(value, BaseModel | SimpleNamespace) or (
        package == own_package and _foreign.has_only_attributes(type(value))
    ):
        names = []
    else:
        return None
    names += (*_foreign.slots_of(type(value)), *getattr(value, "__dict__", ()))
    if isinstance(value, BaseModel):
        names += (*(value.__pydantic_private__ or ()), *(value.__pydantic_extra__ or ()))
        found, given = _attributes(value, names), value.model_fields_set
        fields = (name for name in type(value).model_fields if name in found)
        return found | {name + UNSET: True for name in fields if name not in given}
    return _attributes(value, names)


def _attributes(value: Any, names: list[str]) -> dict[str, Any]:
    transient = transient_names(type(value))
    names = [name for name in names if not name.startswith("__") and name not in transient]
    found = {name: _attribute(value, name) for name in names}
    return {name: one for name, one in found.items() if one is not ABSENT}


def _attribute(owner: Any, name: str) -> Any:
    if _rows.is_mapped(owner, name):
        return vars(owner).get(name, ABSENT)
    return getattr(owner, name, ABSENT)


def members_of(taken: Snapshot) -> dict[Any, Snapshot]:
    """The parts or the items of a value, by their key in a path."""
    return taken.parts if taken.parts is not None else dict(enumerate(taken.items))


def first_places(whole: Snapshot) -> Homes:
    """The shortest path of each object, by its id."""
    found: Homes = {}
    pending: list[tuple[list[Any], Snapshot]] = [([], whole)]
    for path, taken in pending:
        if not isinstance(taken.value, SCALARS) and id(taken.value) not in found:
            found[id(taken.value)] = path, taken
            pending += (([*path, key], part) for key, part in members_of(taken).items())
    return found


def find(deps: Any, path: list[Any]) -> Any:
    """What is at a path now, or `ABSENT`."""
    found = deps
    for key in path:
        if isinstance(found, dict):
            found = found.get(key, ABSENT)
        elif isinstance(found, list | tuple | deque) and isinstance(key, int):
            found = found[key] if key < len(found) else ABSENT
        elif isinstance(found, BaseModel) and str(key).endswith(UNSET):
            found = ABSENT if key.removesuffix(UNSET) in found.model_fields_set else True
        elif found is not ABSENT:
            found = _attribute(found, str(key))
    return found


def digest_at(deps: Any, path: list[Any]) -> str:
    """The digest of what is at a path now."""
    above = [find(deps, path[:length]) for length in range(len(path))]
    known = {id(one): Snapshot(one, type(one).__name__) for one in above} | {id(ABSENT): NOTHING}
    return _Walk(_package_of(deps), known).take(find(deps, path), len(path)).digest()
