"""Makes a recorded change to `deps`, and keeps the objects that other places refer to."""

from __future__ import annotations

import contextlib
from collections import deque
from typing import Any

from pydantic import BaseModel

from . import _order, _rows, _values
from ._changes import Change, on_the_way
from ._snapshots import (
    ABSENT,
    COLLECTIONS,
    SCALARS,
    UNSET,
    Snapshot,
    digest_at,
    find,
    members_of,
    snapshot,
    snapshot_in,
)


def apply(deps: Any, change: Change, start: Snapshot) -> bool:
    """Makes a change; returns False if that is impossible.

    `start` is `deps` before the first change of the same record, which may have moved an object.
    """
    path = change["path"]
    if "keys" in change:
        return "moved" in change and _order.reorder(deps, start.at(path).value, change["moved"])
    owner, present = find(deps, path[:-1]), find(deps, path)
    if not _make(deps, change, start, owner, present):
        return False
    if "state" in change:
        # The digest tells whether that was enough: an array keeps its numbers outside its state.
        return bool(digest_at(deps, path) == change["after"])
    return "shared" not in change or _share(deps, change["shared"], deps, ())


def put(deps: Any, change: Change, value: Any) -> bool:
    """Makes a change with the value of its `reference`; returns False if that is impossible."""
    path = change["path"]
    if value is ABSENT:
        return False
    try:
        if change.get("in_place"):
            _refill(find(deps, path), value)
        else:
            _set(find(deps, path[:-1]), path[-1], value)
    except AttributeError, IndexError, TypeError, ValueError:  # It is frozen, or a tuple.
        return False
    return True


def apply_detached(deps: Any, change: Change, start: Snapshot) -> bool:
    """Changes an object that `deps` had at `start`, before the change that takes it out."""
    path = change["path"]
    owner, present = start.at(path[:-1]).value, start.at(path).value
    if change.get("in_place"):
        owner = ABSENT  # A copy in its place would not reach the handler.
    elif "state" not in change:
        present = find(owner, path[-1:])
    if not _make(deps, change, start, owner, present):
        return False
    return "state" not in change or bool(snapshot_in(deps, present).digest() == change["after"])


def share_detached(deps: Any, change: Change, start: Snapshot) -> bool:
    """Gives a detached object the new objects that it shares with `deps`, once that has them."""
    if "shared" not in change:
        return True
    path = change["path"] if change["in_place"] else change["path"][:-1]
    return _share(deps, change["shared"], start.at(path).value, tuple(path))


def _make(deps: Any, change: Change, start: Snapshot, owner: Any, present: Any) -> bool:
    path, is_removal = change["path"], "removed" in change
    if "state" in change:
        with contextlib.suppress(Exception):
            present.__setstate__(_values.load(change["state"]))
        return True
    if "value" not in change and not is_removal:
        return False
    originals = {
        tuple(place): start.at(source).value
        for place, source, *digests in change.get("origins", ())
        # Parallel calls may have put another object there.
        if start.at(source).digest() in digests
    }
    is_in_place = change["in_place"] and isinstance(present, dict | set | list | deque)
    if is_in_place:
        originals[tuple(path)] = present
    elif not path or owner is ABSENT:
        return False
    try:
        value = ABSENT
        if not is_removal:
            loaded = snapshot_in(deps, _values.load(change["value"]))
            rebuilder = _Rebuilder(deps, originals, on_the_way(change.get("renewed", ())))
            value = rebuilder.rebuilt(loaded, tuple(path), ABSENT)
            if snapshot_in(deps, value).digest() != change["after"]:
                return False  # The record lacks some of its state, such as a default factory.
        if "loaded" in change and _rows.is_mapped(owner, path[-1]):
            _rows.load(owner, path[-1], value)
        elif value is not present:
            _set(owner, path[-1], value)
    except AttributeError, IndexError, TypeError, ValueError:  # It is frozen, or a tuple.
        return False
    return True


class _Rebuilder:
    """Gives the objects that `deps` had before a change the state of their loaded copies."""

    def __init__(
        self, deps: Any, originals: dict[tuple[Any, ...], Any], opened: set[tuple[Any, ...]]
    ) -> None:
        self._opened = opened  # The paths to the `renewed` places of the change.
        self._deps = deps
        self._originals = originals
        self._placed = set(map(id, originals.values()))

    def rebuilt(self, copy: Snapshot, path: tuple[Any, ...], unmoved: Any) -> Any:
        """Returns the object for a path; `unmoved` is an equal one that is there, or `ABSENT`."""
        if isinstance(copy.value, SCALARS):
            return copy.value if unmoved is ABSENT else unmoved
        target = self._originals.get(path, ABSENT)
        is_closed = path not in self._opened
        if (
            is_closed
            and target is ABSENT
            and unmoved is not ABSENT
            and id(unmoved) not in self._placed
        ):
            return unmoved
        is_original = type(target) is type(copy.value)
        old = snapshot_in(self._deps, target) if is_original else copy
        if is_closed and is_original and old.text == copy.text:
            return target
        members = {}
        for key, part in members_of(copy).items():
            there = old.at([key])
            is_equal = is_original and there.text == part.text
            members[key] = self.rebuilt(part, (*path, key), there.value if is_equal else ABSENT)
        return _with_members(old, copy, members)


def _with_members(old: Snapshot, copy: Snapshot, members: dict[Any, Any]) -> Any:
    """Returns the object of `old` with these members, in the order that `copy` has."""
    if isinstance(copy.value, dict):
        # The pairs of a dict without `parts` are sorted.
        pairs = members if copy.parts is not None else dict(members.values())
        keys = {key: key for key in pairs}
        return _refill(old.value, [(keys[key], pairs[key]) for key in copy.value])
    if isinstance(copy.value, COLLECTIONS):
        return _refill(old.value, members.values())
    if copy.parts is None:
        return copy.value
    for key in members_of(old) | members:
        if (member := members.get(key, ABSENT)) is not old.at([key]).value:
            try:
                _set(old.value, key, member)
            except AttributeError, ValueError:  # It is frozen.
                if member is ABSENT:
                    object.__delattr__(old.value, key)
                else:
                    object.__setattr__(old.value, key, member)
    return old.value


def _refill(container: Any, members: Any) -> Any:
    """Returns a container with other members: itself, or a new one if it is immutable."""
    if isinstance(container, tuple):
        return tuple.__new__(type(container), members)
    if isinstance(container, frozenset):
        return frozenset.__new__(type(container), members)
    container.clear()
    if isinstance(container, dict):
        container.update(dict(members))
    else:
        (container.update if isinstance(container, set) else container.extend)(members)
    return container


def _share(deps: Any, shared: list[list[Any]], holder: Any, base: tuple[Any, ...]) -> bool:
    """Replaces copies in `holder`, whose path is `base`, by the objects that `deps` has."""
    whole, originals = snapshot(deps), {}
    for place, home, *digests in shared:
        # Parallel calls may have put another object there.
        if (original := whole.at(home)).digest() in digests:
            originals[tuple(place)] = original.value
    leading = on_the_way(originals)

    def linked(taken: Snapshot, path: tuple[Any, ...]) -> Any:
        if path in originals or path not in leading:
            return originals.get(path, taken.value)
        parts = members_of(taken)
        members = {key: linked(part, (*path, key)) for key, part in parts.items()}
        if all(members[key] is part.value for key, part in parts.items()):
            return taken.value
        return _with_members(taken, taken, members)

    try:
        return bool(linked(whole if holder is deps else snapshot_in(deps, holder), base) is holder)
    except AttributeError, LookupError, TypeError:
        return False


def _set(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, dict) and value is ABSENT:
        del owner[key]
    elif isinstance(owner, dict) or isinstance(key, int):
        owner[key] = value
    elif isinstance(owner, BaseModel) and key.endswith(UNSET):
        given = owner.model_fields_set
        (given.add if value is ABSENT else given.discard)(key.removesuffix(UNSET))
    elif value is ABSENT and _rows.is_mapped(owner, key):
        _rows.expire(owner, key)
    elif value is ABSENT:
        delattr(owner, key)
    elif key in getattr(type(owner), "__pydantic_fields__", ()):
        object.__setattr__(owner, key, value)  # An assignment may validate the value again.
    else:
        setattr(owner, key, value)
