"""Decides when to make the recorded changes to `deps`; `_restoring` makes them.

A replay makes a change only where it finds the value that the call found. So an object that
outlives attempts, such as a cache of the process, is not set back.

Parallel calls see each other's changes, and may be replayed in another order. Their changes are
therefore made in the order of their records: as each ends if `_overlaps` can arrange that, or else
when all have been replayed. If one of them has no record and runs again, its changes may be in the
other's record already. Unless `_authors` tells them apart, the task fails.
"""

from __future__ import annotations

import itertools
from typing import Any, TypeAlias

from . import _order, _references, _restoring, _rows, _snapshots
from ._calls import Replayed, touches
from ._changes import Change, declaration_for, doubt_about, place_of
from ._clients import is_restorable
from ._nodes import root_node
from ._observer import Observer
from ._reruns import entangled
from ._snapshots import Snapshot
from ._steps import fail_task
from ._unrestored import current_losses, warn

_Detached: TypeAlias = tuple[str, Change, Snapshot]
"""A step, its change to an object that has left `deps`, and `deps` while it had the object."""


class Replay:
    """The changes of earlier attempts to one `deps` object."""

    def __init__(self, deps: Any, observer: Observer) -> None:
        self._deps = deps
        self._observer = observer
        self._pending: list[Replayed] = []
        self._replayed: list[Replayed] = []  # since the last `settle`
        self._made: list[Replayed] = []
        self._applied: dict[tuple[Any, ...], list[int]] = {}  # orders, by parallel step and path
        # The changed paths and the starts of parallel calls, while others are still to end.
        self._batch: tuple[set[tuple[Any, ...]], dict[str, Snapshot]] = set(), {}
        self._last_parts: dict[tuple[Any, ...], Replayed] = {}

    def add(self, replayed: list[Replayed]) -> None:
        """Takes the changes of a call, without making them yet."""
        self._replayed += replayed
        self._pending += [one for one in replayed if not one.change.keys() & {"by", "by_hook"}]
        for node in self._observer.nodes.values():
            parallel = [one for one in replayed if "node_start" in one.change]
            node.replayed += parallel
            node.parallel += [one.change["path"] for one in parallel]

    def apply_node(self, name: str, changes: list[Change], before: Snapshot) -> None:
        """Restores the values with which a node ended, if it has begun with the same ones."""
        detached = []
        for change in changes:
            is_reached = self._digest(change["path"]) == change["after"]
            is_needed = change.keys() & {"detached", "keys", "reference"} or not is_reached
            later = {(one, *change["path"]) for one in change.get("running", ())}
            if is_needed and not later & self._applied.keys() and _begins_at(change, before):
                detached += self._detach(name, change, [before])
                self._apply(name, change, before)
        self._share(detached)

    def settle(self, changed: list[list[Any]]) -> None:
        """Makes or gives up all pending changes; `changed` has the paths of calls that ran."""
        self.apply_pending()
        pending = self.drop_pending()
        self._made.clear()
        self._replayed.clear()
        for one in pending:
            path = one.change["path"]
            if touches(path, changed) and self._digest(path) != one.change["after"]:
                raise entangled(one.name)

    def require_no_fork(self, replayed: list[Replayed]) -> None:
        """A call that ran again may have been recorded before the one beside it was replayed."""
        by_path = {tuple(one.change["path"]): one for one in replayed}
        for known in self._replayed:
            pair = known, by_path.get(tuple(known.change["path"]), known)
            first, again = sorted(pair, key=lambda one: one.order)
            if again.name in first.beside and first.order[0] < again.order[0]:
                one, other = first.change, again.change
                is_own = not (one.keys() | other.keys()) & {"by", "by_hook", "is_client", "keys"}
                if is_own and one["before"] == other["before"] and one["after"] != other["after"]:
                    raise entangled(first.name)

    def require_no_repeat(self, name: str, changed: list[list[Any]]) -> None:
        """A call that ran again must not change what was replayed of one beside it."""
        for one in self._made:
            if name in one.beside and touches(one.change["path"], changed):
                raise entangled(one.name)

    def restore_part(self, one: Replayed) -> None:
        """Of parallel calls, the one that ended last decides."""
        key = (*one.change["path"], *one.change["part"])
        for call in self._observer.running:
            call.parts.append(list(key))
        last = max(one, self._last_parts.get(key, one), key=lambda other: other.order)
        self._last_parts[key] = last
        found = None if one.beside and is_restorable(last.change) else one.change.get("before", "")
        current_losses().restore_part(self._deps, last.name, last.change, found)

    def drop_pending(self) -> list[Replayed]:
        """Gives up the changes to values that seem to have outlived the last attempt."""
        pending, self._pending = self._pending, []
        made = {tuple(one.change["path"]) for one in self._made if one.beside}
        for path, last in {tuple(one.change["path"]): one for one in pending}.items():
            if path in made or any(
                node.decides(last.change) for node in self._observer.nodes.values()
            ):
                continue
            if self._digest(list(path)) == last.change["after"]:
                self._applied[last.name, *path] = last.order
            else:
                warn(
                    last.name,
                    f"step {last.name!r} changed {place_of(list(path))}, but found another value "
                    "there; begin each attempt with the same deps, or for a cache, "
                    + declaration_for(self._deps, list(path)),
                )
        return pending

    def apply_pending(self, until: list[int] | None = None) -> None:
        """Makes the changes that are due, in the order of their records, up to that of `until`."""
        if self._observer.running:
            return  # They would become part of that call's changes.
        made, starts = self._batch
        if until is None:
            self._batch = set(), {}
        if not self._pending:
            return
        start = self._observer.observe()
        pending, self._pending = sorted(self._pending, key=lambda one: one.order), []
        for order, group in itertools.groupby(pending, key=lambda one: one.order):
            if until is not None and order > until:
                self._pending += group
                continue
            due = [one for one in group if self._is_due(one, start, made)]
            detached = []
            for one in due:
                # A call beside it may have taken the object out already.
                earlier = [taken for name, taken in starts.items() if name in one.beside]
                detached += self._detach(one.name, one.change, [*earlier, start])
            for one in due:
                self._apply(one.name, one.change, start)
                if "keys" not in one.change:
                    made.add(tuple(one.change["path"]))
                starts[one.name] = start
            self._made += due
            self._applied |= {
                (one.name, *one.change["path"]): one.order
                for one in due
                if one.beside and "keys" not in one.change
            }
            self._share(detached)
            self._arrange(due)
            start = self._observer.skip_changes()

    def _digest(self, path: list[Any]) -> str:
        return _snapshots.digest_at(self._deps, path)

    def _apply(self, name: str, change: Change, start: Snapshot) -> None:
        if self._find_again(name, change, start):
            current_losses().note_reached(self._deps, change["path"])
            return
        is_left = current_losses().leave(self._deps, name, change)
        if not is_left and not _restoring.apply(self._deps, change, start):
            raise _unrecordable(name, change)
        if not is_left or (
            "token" not in change and self._digest(change["path"]) == change["after"]
        ):
            current_losses().note_reached(self._deps, change["path"])

    def _find_again(self, name: str, change: Change, start: Snapshot) -> bool:
        """Whether the place now has the object that the call put there."""
        if "reference" in change:
            if node := root_node(self._observer.nodes, name):
                for held in change.get("node_held", ()):
                    _resolve(held, node.before)  # Its token now leads to that object.
            return _restoring.put(self._deps, change, _resolve(change["reference"], start))
        present = _snapshots.find(self._deps, change["path"])
        return "token" in change and change["token"] == _references.token_of(present)

    def _arrange(self, due: list[Replayed]) -> None:
        """Parallel calls may have added keys in another order than that of their records."""
        holders = {tuple(one.change["path"][:-1]): one for one in due if one.beside}
        for path, last in holders.items():
            changes = [one.change for one in sorted(self._replayed, key=lambda one: one.order)]
            if not _order.arrange(self._deps, list(path), changes):
                raise _unrecordable(last.name, last.change)

    def _is_due(self, one: Replayed, start: Snapshot, made: set[tuple[Any, ...]]) -> bool:
        """Whether `deps` had the value that a call found; if not, the change stays pending."""
        change, path = one.change, one.change["path"]
        if any(self._applied.get((name, *path), []) > one.order for name in one.beside):
            return False  # A call of another run ended later, but was replayed first.
        if tuple(path) in made or _begins_at(change, start):
            return True
        # A call beside it has added or removed keys already.
        if "keys" in change and one.beside and any(list(at[:-1]) == path for at in made):
            return True
        if start.at(path).digest() == change["after"]:
            if "token" in change:
                return True  # Its digest does not tell it from another object.
            current_losses().note_reached(self._deps, path)
        elif current_losses().leave_with_holder(self._deps, change):
            return False
        # A checksum of another process may differ although the object does not.
        is_foreign = change.get("process") not in (None, _snapshots.process_id())
        if is_foreign and start.at(path).digest() != change["after"]:
            raise _unrecordable(one.name, change)
        self._pending.append(one)
        return False

    def _detach(self, name: str, change: Change, starts: list[Snapshot]) -> list[_Detached]:
        """Changes the objects that a change takes out of `deps`; the handler may hold them."""
        if "detached" not in change:
            return []
        start = next((one for one in starts if _begins_at(change, one)), None)
        if start is None:
            raise entangled(name)
        for inner in change["detached"]:
            if not _restoring.apply_detached(self._deps, inner, start):
                raise _unrecordable(name, inner)
        return [(name, inner, start) for inner in change["detached"]]

    def _share(self, detached: list[_Detached]) -> None:
        for name, change, start in detached:
            if not _restoring.share_detached(self._deps, change, start):
                raise _unrecordable(name, change)


def _resolve(reference: list[Any], start: Snapshot) -> Any:
    return _references.resolve(reference, start, lambda path: current_losses().is_lost(start, path))


def _begins_at(change: Change, start: Snapshot) -> bool:
    if "expired" in change:  # The row of this attempt has what the call committed.
        return _rows.is_mapped(start.at(change["path"][:-1]).value, change["path"][-1])
    if "keys" in change:
        return bool(_order.keys_digest(start.value, start.at(change["path"])) == change["keys"])
    return bool(start.at(change["path"]).digest() == change["before"])


def _unrecordable(name: str, change: Change) -> BaseException:
    place = place_of(change["path"])
    if "beside_client" in change:
        return fail_task(f"step {name!r} changed {place}, but {doubt_about(change)}")
    return fail_task(
        f"step {name!r} changed {place}, but the new value cannot be recorded; keep only small "
        "JSON values, dataclasses or Pydantic models there, and "
        "a cache outside deps"
    )
