"""Records and restores the order of a dict's keys.

The order is no part of a snapshot's `text`: a dict that is built from a set has another order in
each process, and a replay must still recognize it. A call that reorders a dict therefore records a
change of its own. It has the digests of the keys that moved to the end, and of all keys before.
"""

from __future__ import annotations

from typing import Any

from ._snapshots import NOTHING, Snapshot, digest_of, find, snapshot_in


def moved_keys(deps: Any, was: Snapshot, now: Snapshot, *, with_new: bool) -> list[str]:
    """The keys to move to the end. Appended ones alone need no record, unless `with_new`."""
    earlier = iter(was.keys)
    count = next((n for n, key in enumerate(now.keys) if key not in earlier), len(now.keys))
    moved = now.keys[count:]
    if not moved or (set(moved).isdisjoint(was.keys) and not (with_new and len(moved) > 1)):
        return []
    return [_digest(deps, key) for key in moved]


def keys_digest(deps: Any, taken: Snapshot) -> str:
    """Tells which keys a dict has, in whatever order."""
    return digest_of(",".join(sorted(_digest(deps, key) for key in taken.keys)))


def reorder(deps: Any, target: Any, moved: list[str]) -> bool:
    """Moves keys to the end; returns False if that is impossible."""
    if not isinstance(target, dict):
        return False
    keys = {_digest(deps, key): key for key in target}
    if len(keys) < len(target):
        return False  # Some keys differ only by their identity.
    try:
        for key in (keys[one] for one in moved if one in keys):
            target[key] = target.pop(key)
    except AttributeError, TypeError:  # It is frozen.
        return False
    return True


def arrange(deps: Any, path: list[Any], changes: list[dict[str, Any]]) -> bool:
    """Orders the keys that parallel calls have added to a dict or moved; False if impossible.

    `changes` are in the order of their records. Each record has the keys that came to the end while
    its call ran, in their order, so the last mention of a key decides.
    """
    if not isinstance(target := find(deps, path), dict):
        return True
    mentioned: list[str] = []
    for change in changes:
        place = change["path"]
        if "keys" in change:
            mentioned += change.get("moved", []) if place == path else []
        elif place == path[: len(place)]:
            mentioned.clear()  # The whole dict was recorded.
        elif place[:-1] == path and change["before"] == NOTHING.digest():
            mentioned.append(_digest(deps, place[-1]))
    ranks = {key: rank for rank, key in enumerate(mentioned)}
    present = [_digest(deps, key) for key in target]
    ranked = iter(sorted((key for key in present if key in ranks), key=ranks.__getitem__))
    wanted = [next(ranked) if key in ranks else key for key in present]
    return wanted == present or reorder(deps, target, wanted)


def _digest(deps: Any, key: Any) -> str:
    return snapshot_in(deps, key).digest()
