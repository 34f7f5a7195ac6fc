"""Records a call's changes to an agent's `deps` together with its result, and reads such records.

`_observer` tells who has made a change, `_replay` makes it again, and `_reruns` and `_nodes` check
the replay of parallel calls and their hooks.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from cronoq.steps._journal import Journal

from . import _authors, _changes, _references, _snapshots, _writes
from ._calls import KEY, Call, Replayed, authors_of, touches, without_changes
from ._changes import Change, is_declared, place_of
from ._names import current_attempt, current_names
from ._nodes import Node, outermost_turn, require_same_as_before, root_node
from ._observer import HOOK, Observer
from ._overlaps import current_overlaps
from ._replay import Replay
from ._reruns import Reruns
from ._steps import fail_task, has_failed, is_recorded, record
from ._strict import IS_STRICT, doubt
from ._unrestored import about_object, current_losses, foresee, warn
from ._usage import Meter

_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, dict[int, DepsLog]] = weakref.WeakKeyDictionary()


def deps_log(deps: Any) -> DepsLog:
    """The log of an object in the current attempt."""
    journal = current_attempt()._journal
    if (logs := _BY_JOURNAL.get(journal)) is None:
        logs = _BY_JOURNAL[journal] = {}
        # `deps` may hold the attempt, which would keep the weak key alive.
        journal.at_release(lambda: _BY_JOURNAL.pop(journal, None))
    return logs.get(id(deps)) or logs.setdefault(id(deps), DepsLog(deps))


class DepsLog:
    """The changes to one `deps` object in one attempt."""

    def __init__(self, deps: Any) -> None:
        self._deps = deps
        self._reruns = Reruns()
        self.observer = Observer(deps, self._reruns)
        self._replay = Replay(deps, self.observer)
        self._numbers = itertools.count()
        self._watching: list[Call] = []
        self._changed_by: dict[str, list[list[Any]]] = {}  # paths, by the calls that ran
        self._has_skipped_tool = False
        self._runs: set[str] = set()
        self._sharing: set[str] = set()  # the runs that have overlapped with others
        self._uncommitted: dict[str, _writes.Uncommitted] = {}  # by the calls that ran
        self._lost_writes: set[str] = set()  # the replayed calls that have some

    def begin_run(self, path: str) -> None:
        """Notes the runs beside it. One that contains it waits for it."""
        if others := {one for one in self._runs if not path.startswith(f"{one}/")}:
            self._sharing |= {path, *others}
        self._runs.add(path)

    def end_run(self, path: str) -> None:
        """It is over, or has failed."""
        self._runs.discard(path)
        self._sharing.discard(path)

    def note_interruption(self, path: str) -> None:
        """A run ends with an error or a wait."""
        inside = f"{path}/"
        for name in [one for one in self._uncommitted if one.startswith(inside)]:
            self._uncommitted.pop(name).note_interruption()
        # If the handler goes on after the error, it may have meant to discard those writes.
        self._lost_writes = {one for one in self._lost_writes if not one.startswith(inside)}

    def may_race(self, path: str, *, is_parallel: bool) -> bool:
        """Whether the hooks of a run's node may have seen other changes than a replay would."""
        if path in self._sharing:
            return not isinstance(self._deps, _snapshots.SCALARS)
        node = self.observer.nodes.get(path)
        return is_parallel and node is not None and (node.has_changes or bool(node.parallel))

    def begin_node(self, path: str) -> None:
        """Notes the values before the tool calls of a model response."""
        self.observer.nodes[path] = Node(self.observer.observe())

    async def end_node(self, path: str) -> None:
        """Records or restores the values that its parallel calls have changed."""
        if (node := self.observer.nodes.get(path)) is None:
            return
        now = self.observer.observe() if node.parallel else node.before
        del self.observer.nodes[path]
        before, name = node.before, current_names().unique(f"{path}/deps.changes")
        if is_recorded(name):
            self._replay.apply_node(name, await record(name, None), before)
        elif node.parallel:
            require_same_as_before(node, now)
            changes = _changes.differences(before, now, is_parallel=True)
            parallel = [one for one in changes if touches(one["path"], node.parallel)]
            await record(name, list(self._apart_from_running(parallel)))

    def _apart_from_running(self, changes: list[Change]) -> Iterator[Change]:
        """Calls of other runs may yet set a value back, so their records take precedence."""
        running = {call.name for call in self.observer.running}
        seen = [one for call in self.observer.running for one in call.authors]
        for change in changes:
            if not (authors := authors_of(change, seen)):
                yield change
            elif authors - running:
                yield change | {"running": sorted(running)}

    def leave_node(self, path: str) -> None:
        """Checks the node in which a run has failed, since the handler may go on with `deps`."""
        if (node := self.observer.nodes.get(path)) is not None:
            now = self.observer.observe()
            del self.observer.nodes[path]
            require_same_as_before(node, now)

    @contextlib.contextmanager
    def watching(self, name: str, meter: Meter) -> Iterator[Call]:
        """Notes the changes in a block that contains recorded calls, in case it is recorded."""
        call = Call(
            name, meter, self.observer.observe(), {other.name for other in self.observer.running}
        )
        self._watching.append(call)
        try:
            with meter.counting(), _writes.watching(call.before) as call.writes:
                yield call
        finally:
            self._watching.remove(call)

    @contextlib.contextmanager
    def running(self, name: str, meter: Meter) -> Iterator[Call]:
        """Surrounds a call that is not replayed; afterwards it has its record."""
        self.observer.end_hooks()  # A hook may make a recorded call itself.
        if self._lost_writes:
            raise fail_task(
                f"step {min(self._lost_writes)!r} left a database write uncommitted, and its "
                "attempt has rolled that back; commit in the tool, and redrive from that step"
            )
        self._reruns.note_start(name)
        if not self.observer.running:
            self._replay.apply_pending()
            self._replay.drop_pending()
        call = Call(
            name, meter, self.observer.observe(), {other.name for other in self.observer.running}
        )
        for other in (*self.observer.running, *self._watching):
            other.beside.add(name)
        self.observer.running.append(call)
        try:
            with (
                current_losses().checking(name, call.written),
                meter.counting(),
                _writes.watching(call.before) as call.writes,
            ):
                yield call
        finally:
            try:
                self.finish(call)
            finally:
                self.observer.running.remove(call)
        self._replay.require_no_repeat(name, self._changed_by.get(name, []))
        self._reruns.note_end(call)
        if name in self._uncommitted:
            _doubt_uncommitted(name)

    def finish(self, call: Call) -> None:
        """Gives a call the record of the changes since it began."""
        now = self.observer.observe()
        changes = call.changes_until(now)
        parts = list(_changes.of_clients(call.before, now, call.parts, changes))
        for other in self.observer.running:
            other.parts += [one["path"] + one["part"] for one in parts]
        rest: dict[str, Any] = {
            "clients": parts,
            "written": call.written,
            "authors": [list(one) for one in call.authors],
            "witnesses": sorted(call.witnesses),
            "usage": call.meter.dump(),
        }
        self._uncommitted.pop(call.name, None)  # That of an earlier try.
        if call.writes and (uncommitted := call.writes.uncommitted()):
            self._uncommitted[call.name] = uncommitted
            rest["uncommitted"] = uncommitted.token
        if opaque := set(_changes.opaque_clients(now)):
            rest["created"] = sorted(opaque.difference(_changes.opaque_clients(call.before)))
        if changes or any(rest.values()) or call.name in self._changed_by:
            order = [current_attempt().number, next(self._numbers)]
            beside = sorted(call.beside - {call.name})
            call.record = {"order": order, "beside": beside, "changes": changes}
            call.record["salt"] = _snapshots.salt()
            call.record |= {key: found for key, found in rest.items() if found}
            # A call that has ended may still wait for its record, and run its hooks later.
            if beside or len(self._watching) > 1:
                self._mark_parallel(call, changes)
                for one in (*changes, *parts):
                    authors = authors_of(one, call.authors) or {call.name, *beside}
                    _authors.mark(one, call.name, authors - {HOOK})
            self._changed_by[call.name] = [
                one["path"] for one in changes if not one.keys() & {"by", "by_hook", "is_client"}
            ]
            for other in self.observer.running:
                other.interim.append((now, self._changed_by[call.name]))
        foresee(self._deps, call.name, changes, parts)
        for path in _changes.reconnected(call.before, now):
            warn(call.name, about_object(self._deps, call.name, {"path": path}))
        if IS_STRICT.get():
            _doubt_clients(sorted(opaque))

    def _mark_parallel(self, call: Call, changes: list[Change]) -> None:
        for change in changes:
            # No observation shows who has replaced an object by an equal one, or reordered a dict.
            is_suspected = change["before"] == change["after"] or "keys" in change
            is_suspected = is_suspected or touches(change["path"], call.suspected)
            if call in self.observer.running and not is_suspected:
                change["by_hook"] = True
            for node in self.observer.nodes.values():
                node.parallel.append(change["path"])
                change["node_start"] = node.before.at(change["path"]).digest()
            if "reference" in change:
                self._anchor(call, change)

    def _anchor(self, call: Call, change: Change) -> None:
        """A call beside it may have moved the chosen object before this one began."""
        reference = change["reference"]
        if root := root_node(self.observer.nodes, call.name):
            change["node_held"] = _references.held_in(root.before, reference)
        anchored = {token for *_, token in change.get("node_held", ())}
        places = {token: path for _, path, _, token in _references.held_in(call.before, reference)}
        for node in self.observer.nodes.values():
            for _, path, _, token in _references.held_in(node.before, reference):
                if token not in anchored and places.get(token, path) != path:
                    doubt(
                        f"the choice of {place_of(change['path'])} cannot be recorded, since a "
                        "concurrent call has moved that object; give each run its own deps"
                    )

    async def restore(self, name: str, meter: Meter, recorded: Any) -> Any:
        """Takes the changes from what an earlier attempt recorded; returns the value."""
        noted = recorded.get(KEY) if isinstance(recorded, dict) else None
        if noted is not None:
            if noted.get("salt") != _snapshots.salt() or noted.keys() & {"logins", "settings"}:
                raise fail_task(
                    f"the changes of step {name!r} to deps were recorded for another task or by "
                    "another version, and cannot be restored; redrive from that step"
                )
            order, beside = noted["order"], noted["beside"]
            replayed, parts = (
                [
                    Replayed(order, name, beside, one)
                    for one in noted.get(key, ())
                    if not is_declared(self._deps, one["path"])
                ]
                for key in ("changes", "clients")
            )
            self._replay.require_no_fork(replayed)
            self._reruns.note_record(name, noted, [*replayed, *parts])
            for path in noted.get("written", ()):
                current_losses().note_reached(self._deps, path)
            for part in parts:
                if "by" not in part.change:
                    self._replay.restore_part(part)
            _doubt_clients(noted.get("created", ()))
            if "uncommitted" in noted:
                _doubt_uncommitted(name)
                if _writes.is_lost(noted["uncommitted"]):
                    self._lost_writes.add(name)
            if "usage" in noted:
                meter.replay(noted["usage"])
            self._replay.add(replayed)
            if not beside:
                self._replay.apply_pending()
        elif recorded is not None:
            self._reruns.note_plain_result(name)
        overlaps, turn = current_overlaps(), outermost_turn(self.observer.nodes, name)
        if await overlaps.replay(name, turn, noted):
            self._replay.apply_pending(until=recorded[KEY]["order"])
        if turn is not None and has_failed(name):
            await overlaps.wait_for_earlier(name, turn)
        return without_changes(recorded)

    def begin_sequential_call(self) -> None:
        """Makes the changes of the calls before it, which are all over."""
        self._replay.apply_pending()

    def note_skipped_tool(self) -> None:
        """Warns of the clients in which a replayed tool may have left state that nothing shows."""
        if not self._has_skipped_tool:
            self._has_skipped_tool = True
            self.doubt_clients()

    def doubt_clients(self) -> None:
        """Refuses or warns of the undeclared clients whose state cannot be seen."""
        _doubt_clients(_changes.opaque_clients(self.observer.snapshot()))

    def settle(self) -> None:
        """Makes the changes of parallel calls, now that all of them are over."""
        if self.observer.running:
            return
        self._replay.settle([path for paths in self._changed_by.values() for path in paths])
        self._changed_by.clear()
        self._reruns.settle()
        self.observer.forget_ended_threads()


def _doubt_uncommitted(step: str) -> None:
    call = re.sub(r"#\d+$", "", step.rpartition("/")[2])  # One warning for all its steps.
    doubt(
        f"a call of {call!r} leaves a database write uncommitted, which a replay does not repeat; "
        "it is lost if the attempt ends before the commit, so commit in the tool"
    )


def _doubt_clients(clients: Iterable[tuple[str, str]]) -> None:
    for place, kind in clients:
        doubt(
            f"a replay skips tools, so {place} lacks any login, session or setting that they gave "
            f"it; if no later code relies on that, declare cronoq.pydantic_ai.transient({kind})"
        )
