"""Finds what has changed between two snapshots; `_restoring` makes the same changes to a copy.

A change names its place by a path of keys and attributes, and the values there by digests:

    {"path": ["cart", "items"], "before": "9c1d…", "after": "04be…", "value": ["list", ["tea"]]}

The handler may still hold an object that a call has changed and taken out of `deps`. After
`deps.queue.pop(0).status = "done"`, the change of `queue` therefore has a `detached` change, whose
path is the one from before the call: `["queue", 0, "status"]`.
"""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, TypeAlias

from . import _foreign, _order, _rows, _values
from ._clients import Setting, is_http_client, unseen_in
from ._logins import names_login
from ._references import Identities, paired_members, token_of
from ._snapshots import (
    ABSENT,
    COLLECTIONS,
    NOTHING,
    SCALARS,
    Homes,
    Snapshot,
    find,
    first_places,
    is_private,
    members_of,
    process_id,
    salted_digest,
    snapshot_in,
)
from ._transient import is_transient, transient_names

Change: TypeAlias = dict[str, Any]
"""It has no `value` if that cannot be recorded, and `in_place` if the same object changed. A
foreign object may have the `state` for its `__setstate__` instead. `shared` has the objects in the
value that are also elsewhere in `deps`: their path, the other path, and their digests. `origins`
has those that `deps` had before: their path now and then, and their digests. A change to
an object that is compared by its checksum has the `process` that computed that. `beside_client`
names the class of an attribute that may describe a client; it `is_watchable` if only that attribute
leads to the change, and `with_client` if it is a flag that came with a new client.
`renewed` has the places in the value where equality does not tell which object belongs there, as
when an equal one has replaced another.
One that `is_client` has put a client, or an object that holds one, into an empty public place.
`held` has the keys and digests of the data in such a holder, whether its place is public or not.
A value that cannot be copied has its `kind`, and a `reference` if a replay may find it again; see
`_references`. With a `token`, it is otherwise lost, and a replay fails only if it reads the place.
A change with `keys` only reorders a dict; see `_order`. One that is `expired` or `loaded` is an
ORM's; see `_rows`."""

VALUE_BYTES_MAX = 128 * 1024

_Path: TypeAlias = tuple[Any, ...]
_Difference: TypeAlias = tuple[list[Any], Snapshot, Snapshot]
_Keys: TypeAlias = dict[int, list[Any]]
_Pair: TypeAlias = tuple[_Path, Snapshot, Snapshot]


def changed(
    old: Snapshot,
    new: Snapshot,
    path: _Path = (),
    replaced: Collection[_Path] = (),
    exchanged: Collection[_Path] = (),
) -> Iterator[_Difference]:
    """Each place that differs between a snapshot and a later one, with what both have there.

    `replaced` has the paths that lead to an object which counts as changed even if it is equal.
    `exchanged` has those of them that lead to another opaque object.
    """
    if old.text == new.text and path not in replaced:
        return
    if all(_is_empty(one) or is_transient(one.value) for one in (old, new)) and not (
        (old.is_data and new.is_data) or path in exchanged
    ):
        return
    if old.extras != new.extras:
        yield list(path), old, new
    elif old.value is new.value and old.parts is not None and new.parts is not None:
        for key in {**old.parts, **new.parts}:
            if (old.hides or new.hides) and is_private(new.value, key):
                continue
            was, now = old.parts.get(key, NOTHING), new.parts.get(key, NOTHING)
            found = changed(was, now, (*path, key), replaced, exchanged)
            if (old.has_client or new.has_client) and is_private(new.value, key):
                found = _beside_client(old, new, found, len(path) + 1, exchanged)
            yield from found
    elif old.value is new.value and isinstance(new.value, tuple) and old.items and new.items:
        for index, (was, now) in enumerate(zip(old.items, new.items, strict=True)):
            yield from changed(was, now, (*path, index), replaced, exchanged)
    else:
        yield list(path), old, new


def _beside_client(
    old: Snapshot,
    new: Snapshot,
    found: Iterator[_Difference],
    length: int,
    exchanged: Collection[_Path],
) -> Iterator[_Difference]:
    """Marks the changes of a private attribute that may describe the object's client.

    A string may be a secret. Any other value might tell a replay that it has a connection or a
    login that it lacks: a flag, what is first set with the client, or an expiry beside a string.
    """
    pairs = [(old.at([name]), new.at([name])) for name in members_of(old) | members_of(new)]
    is_replaced = any(was.value is not now.value and not now.is_data for was, now in pairs)
    has_new_text = any(
        was.text != now.text and isinstance(now.value, str | bytes) for was, now in pairs
    )
    # Only an HTTP client shows all of its session.
    is_same_session = not (is_replaced or has_new_text) and all(
        now.is_data or (now.state and is_http_client(now.value) and was.state == now.state)
        for was, now in pairs
    )
    for place, was, now in found:
        if not (was.is_data and now.is_data):
            is_doubtful = _holds_data(was) or _holds_data(now)
            if not is_doubtful and tuple(place) not in exchanged:
                continue  # Only a client was created or dropped.
        elif is_replaced and _is_empty(was):
            is_doubtful = True
        elif len(place) > length or _is_empty(now) or not isinstance(now.value, SCALARS):
            is_doubtful = False
        elif isinstance(now.value, bool | str | bytes):
            is_doubtful = not is_same_session or names_login(place[-1])
        else:
            is_doubtful = has_new_text and names_login(place[-1])
        doubt: Change = {"beside_client": type(new.value).__name__}
        if len(place) == length and (was.value is ABSENT or isinstance(was.value, SCALARS)):
            doubt["is_watchable"] = True
        if is_replaced and isinstance(now.value, bool):
            doubt["with_client"] = True
        elif is_replaced and _is_holder(now):
            doubt["held"] = _data_in(now)
        yield place, was, (now._replace(beside_client=doubt) if is_doubtful else now)


def _data_in(holder: Snapshot) -> list[list[Any]]:
    members = members_of(holder).items()
    return [[key, one.digest()] for key, one in members if one.is_data or members_of(one)]


def of_clients(
    old: Snapshot, new: Snapshot, also: list[list[Any]], changes: list[Change]
) -> Iterator[Change]:
    """The parts of clients that differ, or whose `path` and `part` are in `also`.

    Those of a client in a place that had none have no `before`. A client that one of the `changes`
    loses has none, since the old one does not stand in for it.
    """
    lost = [one["path"] for one in changes if "token" in one]
    earlier = first_places(old)
    for key, (place, client) in first_places(new).items():
        if (now := client.state) is None:
            continue
        if key not in earlier and any(place[: len(one)] == one for one in lost):
            continue
        path, then = earlier.get(key) or (place, old.at(place))
        was = then.state or {}
        for part in was | now:
            if was.get(part) != now.get(part) or [*path, *part] in also:
                change = {"path": path, "part": list(part), "after": part_digest(now.get(part))}
                if then.state is not None:
                    change["before"] = part_digest(was.get(part))
                yield change | (now[part].recorded if part in now else {})


def reconnected(old: Snapshot, new: Snapshot) -> Iterator[list[Any]]:
    """The places where a new undeclared client has replaced another."""
    earlier = first_places(old)
    for key, (path, one) in first_places(new).items():
        if key not in earlier and one.state is not None and old.at(path).state is not None:
            yield path


def part_digest(setting: Setting | None) -> str:
    """Empty for a part that is missing."""
    return "" if setting is None else salted_digest(setting.text)


def opaque_clients(whole: Snapshot) -> Iterator[tuple[str, str]]:
    """The places of undeclared clients that may have more state than they show; see `unseen_in`."""
    for path, one in first_places(whole).values():
        if type(one.value).__module__.partition(".")[0] == "logging":
            continue
        if one.hides or one.conceals:
            yield place_of(path), type(one.value).__name__
        elif one.state is not None and (unseen := unseen_in(one.value)):
            yield place_of(path), unseen


def _is_empty(taken: Snapshot) -> bool:
    return taken.value is None or taken.value is ABSENT


def _is_holder(taken: Snapshot) -> bool:
    """Whether it is a client, an object that holds one, or a container of nothing else."""
    held = list(map(_is_holder, members_of(taken).values()))
    if isinstance(taken.value, COLLECTIONS):
        return bool(held) and all(held)
    declares = is_transient(taken.value) or bool(transient_names(type(taken.value)))
    return taken.state is not None or taken.hides or declares or any(held)


def _holds_data(taken: Snapshot) -> bool:
    """Whether a container, or an object of the program, has more in it than clients."""
    if not isinstance(taken.value, COLLECTIONS) and _foreign.is_of_library(taken.value):
        return False
    return any(one.is_data or _holds_data(one) for one in members_of(taken).values())


def doubt_about(change: Change) -> str:
    """Says how to settle a change that is `beside_client`."""
    return (
        "it cannot be recorded, since it may describe a private client; name the attributes that "
        f"hold or describe the client in {change['beside_client']}.__cronoq_transient__, and all "
        "others are restored"
    )


def declaration_for(deps: Any, path: list[Any]) -> str:
    """Says how to make a replay ignore a place."""
    for length in reversed(range(len(path))):
        owner = find(deps, path[:length])
        if owner is not ABSENT and not isinstance(owner, (*COLLECTIONS, *SCALARS)):
            return f"declare cronoq.pydantic_ai.transient({type(owner).__name__}, {path[length]!r})"
    return "keep it in an attribute that its class names in __cronoq_transient__"


def is_declared(deps: Any, path: list[Any]) -> bool:
    """Whether a place is transient, as one in a record from before its declaration may be."""
    owners = ((find(deps, path[:length]), key) for length, key in enumerate(path))
    return any(is_transient(one) or key in transient_names(type(one)) for one, key in owners)


def place_of(path: list[Any]) -> str:
    """A path as a message shows it."""
    return ".".join(map(str, ("deps", *path)))


def differences(old: Snapshot, new: Snapshot, *, is_parallel: bool = False) -> Iterator[Change]:
    """The changes that lead from one snapshot to a later one.

    `is_parallel` says that a replay may have added the new keys of a dict in another order.
    """
    earlier, present = first_places(old), first_places(new)
    displaced = _Displaced(old, new, present).found
    pairs = [
        (tuple(at), was, present[key][1]) for key, (at, was) in earlier.items() if key in present
    ]
    pairs += [one for one in displaced if id(one[1].value) not in present]
    yield from _of_values(Identities(old, earlier, present), new, displaced, pairs)
    for path, was, now in pairs:
        if moved := _order.moved_keys(new.value, was, now, with_new=is_parallel):
            change = {"path": list(path), "before": was.digest(), "after": now.digest()}
            change["keys"] = _order.keys_digest(new.value, was)
            yield change | ({"moved": moved} if len(json.dumps(moved)) <= VALUE_BYTES_MAX else {})


def _of_values(
    identities: Identities, new: Snapshot, displaced: list[_Pair], pairs: list[_Pair]
) -> Iterator[Change]:
    """`pairs` has each earlier object: its path then, and its snapshots then and now."""
    old, earlier = identities.old, identities.earlier
    renewed_keys: _Keys = {}
    exchanged: set[_Path] = set()
    places = [path for path, was, now in displaced if was.text != now.text]
    for holder, was, now in pairs:
        for key, part, successor in paired_members(was, now):
            if is_exchanged := identities.is_exchanged(part, successor):
                exchanged |= on_the_way([(*holder, key)])
            if is_exchanged or (not part.is_opaque and _is_renewed(part, successor)):
                renewed_keys.setdefault(id(was.value), []).append(key)
                places.append((*holder, key))
    replaced = on_the_way(places)
    found = list(changed(old, new, (), replaced, exchanged))
    if not found:
        return
    homes: dict[int, list[Any]] = {}
    list(_repeated(new, [], homes, {tuple(path) for path, _, _ in found}))

    def describe(difference: _Difference, seen: set[int], shared: list[Any]) -> Change:
        path, _, now = difference
        renewed = list(_renewed_in(now, tuple(path), renewed_keys, set()))
        origins = list(_origins(now, path, earlier, seen, on_the_way(renewed), is_in_place=True))
        change = _change(new.value, difference, origins, shared)
        return change | ({"renewed": list(map(list, renewed))} if renewed else {})

    changes: dict[_Path, Change] = {}
    for path, was, now in found:
        placed = set(homes)
        shared = [
            [place, home, old.at(home).digest(), one.digest()]
            for place, home, one in _repeated(now, path, homes, set())
        ]
        changes[tuple(path)] = change = describe((path, was, now), placed, shared)
        change |= _of_opaque(identities, change, was, now)
        if path:
            change |= _rows.marks(new.at(path[:-1]).value, path[-1])
    kept = set(homes)
    for source, then, since in displaced:
        above = (source[:length] for length in range(len(source) + 1))
        if (removal := next(filter(None, map(changes.get, above)), None)) is None:
            continue  # It belongs to a client.
        for path, was, now in changed(then, since, source, replaced, exchanged):
            again = [one for one in _repeated(now, path, homes, set()) if _is_new(one[2], earlier)]
            shared = [[place, home, one.digest()] for place, home, one in again]
            change = describe((path, was, now), set(), shared)
            if any(id(one.value) not in kept for _, _, one in again):
                change.pop("value", None)  # No path leads to the object that they share.
            removal.setdefault("detached", []).append(change)
    yield from changes.values()


def _of_opaque(identities: Identities, change: Change, was: Snapshot, now: Snapshot) -> Change:
    """What a change gets in place of a value that cannot be copied."""
    if change.keys() & {"value", "state", "removed", "beside_client"}:
        return {}
    is_in_place, found = was.value is now.value, dict[str, Any]()
    shared = (now.at(one[0][len(change["path"]) :]) for one in change.get("shared", ()))
    if not any(
        isinstance(one.value, COLLECTIONS) and _is_new(one, identities.earlier) for one in shared
    ):
        with contextlib.suppress(_values.NotRecordableError):
            reference = identities.reference(now, is_in_place=is_in_place)
            if len(json.dumps(reference)) <= VALUE_BYTES_MAX:
                found["reference"] = reference
    # The handler may hold a changed object, and then its uses cannot be noticed.
    is_held = is_in_place or any(one[2] != one[3] for one in change.get("origins", ()))
    if now.is_opaque and not (is_held or "is_client" in change):
        found["token"] = token_of(now.value)
    return found | {"kind": type(now.value).__name__}


def _is_new(taken: Snapshot, earlier: Homes) -> bool:
    return id(taken.value) not in earlier


def _change(deps: Any, difference: _Difference, origins: list[Any], shared: list[Any]) -> Change:
    path, was, now = difference
    change: Change = {"path": path, "before": was.digest(), "after": now.digest()}
    if now.beside_client:
        change |= now.beside_client
        if origins:
            change.pop("is_watchable", None)  # The handler may hold what is in it.
        return change
    if was.has_checksum or now.has_checksum:
        change["process"] = process_id()
    is_same_object = was.value is now.value
    if is_same_object and hasattr(type(now.value), "__setstate__"):
        contents = None if now.has_checksum else _foreign.contents_of(now.value)
        return change | (_recorded(contents.state, "state") if contents else {})
    if origins:
        change["origins"] = origins
    if shared:
        change["shared"] = shared
    recorded = _recorded(now.value, "value")
    if "value" in recorded and snapshot_in(deps, _values.load(recorded["value"])).text != now.text:
        recorded = _recorded(now.value, "value", is_exact=True) or recorded
    # The handler may hold an object that the call has changed and moved into the holder.
    if (
        not recorded
        and _is_empty(was)
        and _is_holder(now)
        and all(one[2] == one[3] for one in origins)
    ):
        return change | {"is_client": True, "held": _data_in(now)}
    return change | {"in_place": is_same_object} | recorded


class _Displaced:
    """Finds the objects that have left `deps`, or whose place an equal one has taken.

    Attributes:
        found: Their earlier path, and their snapshots then and now; inner objects come first.
    """

    def __init__(self, old: Snapshot, new: Snapshot, present: Homes) -> None:
        self.found: list[_Pair] = []
        self._deps = new.value
        self._present = {key: taken for key, (_, taken) in present.items()}
        self._known = dict(self._present)
        self._seen: set[int] = set()
        self._visit(old, new, ())

    def _visit(self, was: Snapshot, there: Snapshot, path: _Path) -> None:
        if isinstance(was.value, SCALARS) or id(was.value) in self._seen:
            return
        self._seen.add(id(was.value))
        now, is_displaced = there, False
        if there.value is not was.value and not isinstance(was.value, tuple | frozenset):
            present = self._present.get(id(was.value))
            is_displaced = present is None or there.text == was.text
            now = present or self._taken_again(was)
        for key, part in members_of(was).items():
            self._visit(part, now.at([key]), (*path, key))
        if is_displaced and not _is_leaf(was, now):
            self.found.append((path, was, now))

    def _taken_again(self, was: Snapshot) -> Snapshot:
        """What it holds of `deps` counts as unchanged, since that has changes of its own."""
        pending = [] if id(was.value) in self._known else [was]
        seen = set()
        for taken in pending:
            if id(taken.value) in self._present:
                self._known[id(taken.value)] = taken
            elif id(taken.value) not in seen:
                seen.add(id(taken.value))
                pending += members_of(taken).values()
        return snapshot_in(self._deps, was.value, self._known)


def _is_leaf(was: Snapshot, now: Snapshot) -> bool:
    """Whether an object shows nothing that could have changed."""
    is_same = was.text == now.text and was.is_opaque and not members_of(was)
    return is_same or isinstance(was.value, (*_foreign.CODE, *_foreign.LOCKS))


def _origins(
    now: Snapshot,
    path: list[Any],
    earlier: Homes,
    seen: set[int],
    opened: set[_Path],
    *,
    is_in_place: bool,
) -> Iterator[list[Any]]:
    """The mutable objects in a value that were in `deps` before; the handler may hold them too.

    One that is unchanged, and at its old place in a container that is too, needs no entry.
    `opened` has the paths that count as changed even if their values are equal.
    """
    if isinstance(now.value, SCALARS) or id(now.value) in seen:
        return
    source, was = earlier.get(id(now.value), (None, NOTHING))
    if not isinstance(now.value, tuple | frozenset):
        seen.add(id(now.value))
    is_same = was.text == now.text and tuple(path) not in opened
    stays = is_in_place and source == path
    if source is not None and not (is_same and stays):
        yield [path, source, was.digest(), now.digest()]
    if not is_same:
        for key, part in members_of(now).items():
            yield from _origins(part, [*path, key], earlier, seen, opened, is_in_place=stays)


def _is_renewed(was: Snapshot, now: Snapshot) -> bool:
    """Whether an equal object has taken the place of one that can change later."""
    if was.value is now.value or was.text != now.text or not was.is_data:
        return False
    if isinstance(was.value, tuple | frozenset):
        return any(map(_is_renewed, was.items, now.items, strict=False))
    if isinstance(was.value, (*SCALARS, *_foreign.LOCKS)):
        return False
    # A library's value, such as a URL, is immutable if it is hashed by its contents.
    hashing: Any = type(was.value).__hash__
    is_value = hashing not in (None, object.__hash__)
    return not (is_value and _foreign.is_of_library(was.value))


def _renewed_in(now: Snapshot, path: _Path, keys: _Keys, seen: set[int]) -> Iterator[_Path]:
    """The places in a value where a replay cannot tell by equality which object to keep."""
    if not isinstance(now.value, SCALARS) and id(now.value) not in seen:
        seen.add(id(now.value))
        if isinstance(now.value, defaultdict) and not isinstance(now.value.default_factory, type):
            yield path  # Its copy lacks the factory.
        yield from ((*path, key) for key in keys.get(id(now.value), ()))
        for key, part in members_of(now).items():
            yield from _renewed_in(part, (*path, key), keys, seen)


def on_the_way(paths: Iterable[Sequence[Any]]) -> set[_Path]:
    """These paths, and all that lead to them."""
    return {tuple(path[:length]) for path in paths for length in range(len(path) + 1)}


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


def _recorded(value: Any, key: str, *, is_exact: bool = False) -> dict[str, Any]:
    if value is ABSENT:
        return {"removed": True}
    try:
        dumped = _values.dump(value, is_exact=is_exact)
    except _values.NotRecordableError:
        return {}
    return {key: dumped} if len(json.dumps(dumped)) <= VALUE_BYTES_MAX else {}
