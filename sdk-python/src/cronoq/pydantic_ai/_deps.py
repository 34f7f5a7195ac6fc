"""Replays the changes that recorded calls have made to an agent's `deps`.

A call that changes `deps` records that together with its result. A replay makes a change only where
it finds the value that the call found. So an object that outlives attempts, such as a cache of the
process, is not set back.

Parallel calls see each other's changes, and may be replayed in another order. Their changes are
therefore made when all have been replayed, in the order of their records. If one of them has no
record and runs again, its changes may be in the other's record already. Unless `_authors` tells
them apart, the task fails.

Hooks run again in a replay, but not between the changes of parallel calls as they did. So the
values that such calls have changed are recorded once more when all calls and hooks of a node are
over, and a replay that began the node with the same values ends it with those. If the attempt ended
before that, and hooks change a value that those calls have changed too, the task fails.

A call's record also has what the hooks of calls beside it changed meanwhile. What only they can
have changed is marked `by_hook`, and left to them in a replay.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
import types
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from cronoq.steps._journal import Journal

from . import _authors, _changes, _order, _references, _restoring, _snapshots
from ._changes import Change, declaration_for, doubt_about, is_declared, place_of
from ._clients import is_restorable
from ._foreign import IncomparableError
from ._names import current_attempt, current_names
from ._snapshots import Snapshot
from ._steps import fail_task, is_recorded, record
from ._strict import IS_STRICT, doubt
from ._unrestored import about_object, current_losses, foresee, warn
from ._usage import Meter

_KEY = "cronoq_deps"
_HOOK = ""
HOLD_S = 0.05
"""The longest time for which the event loop waits for a hook's thread; see `DepsLog.holding`."""
OBSERVING_S = 0.25
"""The processor time after which a call's turns are no longer observed; see `DepsLog.turn_of`."""

HOOKS_LOG = ContextVar["DepsLog | None"]("cronoq.pydantic_ai.hooks_log", default=None)
"""The log of the tool call whose hooks may be running."""

_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, dict[int, DepsLog]] = weakref.WeakKeyDictionary()

_Authors: TypeAlias = list[tuple[list[list[Any]], list[str]]]


@dataclass(eq=False)
class Call:
    """A call that runs.

    Attributes:
        beside: The others that have run meanwhile.
        suspected: The paths that changed while it ran and no hook was known to.
        written: See `Losses.checking`.
        parts: Those of clients that a call beside it has recorded; it may set them back.
        interim: Likewise the paths that each such call has recorded, after `deps` as it left them.
        authors: The paths that changed while it ran, with the calls that may have changed them.
        witnesses: The calls that ran during those changes, and so get a record too.
    """

    name: str
    meter: Meter
    before: Snapshot
    beside: set[str] = field(default_factory=set)
    suspected: list[list[Any]] = field(default_factory=list)
    written: list[list[Any]] = field(default_factory=list)
    parts: list[list[Any]] = field(default_factory=list)
    interim: list[tuple[Snapshot, list[list[Any]]]] = field(default_factory=list)
    authors: _Authors = field(default_factory=list)
    witnesses: set[str] = field(default_factory=set)
    task: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    observing_s: float = 0
    record: dict[str, Any] | None = None

    def changes_until(self, now: Snapshot) -> list[Change]:
        """Includes the values that it has set back after a call beside it recorded them."""
        changes = list(_changes.differences(self.before, now))
        for then, paths in reversed(self.interim):
            own = [one["path"] for one in changes if "keys" not in one]
            if undone := [path for path in paths if not _touches(path, own)]:
                since = _changes.differences(then, now)
                changes += [one for one in since if one["path"] in undone]
        return changes

    def with_changes(self, value: Any) -> Any:
        """What to record for a value after the call; the value itself if nothing has changed."""
        return value if self.record is None else {_KEY: self.record, "value": value}


class _Replayed(NamedTuple):
    order: list[int]
    name: str
    beside: list[str]
    change: Change


class _Ended(NamedTuple):
    """A call that has run or been replayed; `attempt` is that of its replayed changes, if any."""

    name: str
    attempt: int | None
    authors: _Authors


_Detached: TypeAlias = tuple[str, Change, Snapshot]
"""A step, its change to an object that has left `deps`, and `deps` while it had the object."""


@dataclass
class _Node:
    """The tool calls of one model response, while they run.

    Attributes:
        parallel: The paths that parallel calls have changed, in this attempt or before.
        replayed: Their changes from earlier attempts.
        by_hooks: The paths that changed outside recorded calls in this attempt.
    """

    before: Snapshot
    parallel: list[list[Any]] = field(default_factory=list)
    replayed: list[_Replayed] = field(default_factory=list)
    by_hooks: list[list[Any]] = field(default_factory=list)

    def decides(self, change: Change) -> bool:
        """Whether hooks have changed the same value, which its end then restores or refuses."""
        path = change["path"]
        has_same_start = self.before.at(path).digest() == change.get("node_start")
        return has_same_start and _touches(path, self.by_hooks)


def without_changes(recorded: Any) -> Any:
    """Undoes `Call.with_changes`."""
    return recorded["value"] if isinstance(recorded, dict) and _KEY in recorded else recorded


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
        self._numbers = itertools.count()
        self._running: list[Call] = []
        self._watching: list[Call] = []
        self._ended: list[_Ended] = []  # since the last `settle`, like the next three
        self._witnesses: set[str] = set()  # the calls that ran, or that records list as authors
        self._threads: list[Future[Any]] = []
        self._of_others: list[_Replayed] = []
        self._pending: list[_Replayed] = []
        self._replayed: list[_Replayed] = []  # since the last `settle`
        self._made: list[_Replayed] = []
        self._applied: dict[tuple[Any, ...], list[int]] = {}  # orders, by parallel step and path
        self._changed_by: dict[str, list[list[Any]]] = {}  # paths, by the calls that ran
        self._last_parts: dict[tuple[Any, ...], _Replayed] = {}
        self._has_skipped_tool = False
        self._ran: set[str] = set()
        self._beside_changes: set[str] = set()  # the calls beside replayed ones that have changes
        self._witnessed: set[tuple[str, int]] = set()  # their witnesses, with the attempt
        self._attempts: dict[str, int | None] = {}  # those of the replayed calls' records
        self._nodes: dict[str, _Node] = {}
        self._seen: Snapshot | None = None
        self._in_hooks: set[asyncio.Task[Any] | None] = set()

    def begin_node(self, path: str) -> None:
        """Notes the values before the tool calls of a model response."""
        self._nodes[path] = _Node(self._observe())

    async def end_node(self, path: str) -> None:
        """Records or restores the values that its parallel calls have changed."""
        if (node := self._nodes.get(path)) is None:
            return
        now = self._observe() if node.parallel else node.before
        del self._nodes[path]
        before, name = node.before, current_names().unique(f"{path}/deps.changes")
        if is_recorded(name):
            detached = []
            for change in await record(name, None):
                is_reached = self._digest(change["path"]) == change["after"]
                is_needed = change.keys() & {"detached", "keys", "reference"} or not is_reached
                later = {(one, *change["path"]) for one in change.get("running", ())}
                if is_needed and not later & self._applied.keys() and _begins_at(change, before):
                    detached += self._detach(name, change, [before])
                    self._apply(name, change, before)
            self._share(detached)
        elif node.parallel:
            _require_same_as_before(node, now)
            changes = _changes.differences(before, now, is_parallel=True)
            parallel = [one for one in changes if _touches(one["path"], node.parallel)]
            await record(name, list(self._apart_from_running(parallel)))

    def _apart_from_running(self, changes: list[Change]) -> Iterator[Change]:
        """Calls of other runs may yet set a value back, so their records take precedence."""
        running = {call.name for call in self._running}
        seen = [one for call in self._running for one in call.authors]
        for change in changes:
            if not (authors := _authors_of(change, seen)):
                yield change
            elif authors - running:
                yield change | {"running": sorted(running)}

    def leave_node(self, path: str) -> None:
        """Checks the node in which a run has failed, since the handler may go on with `deps`."""
        if (node := self._nodes.get(path)) is not None:
            now = self._observe()
            del self._nodes[path]
            _require_same_as_before(node, now)

    @types.coroutine
    def with_hooks(self, execution: Awaitable[Any]) -> Generator[Any, Any, Any]:
        """Awaits a tool with its hooks, and tells what they change from what other calls do.

        Those calls run while a hook waits, so `deps` is observed at both ends of each wait.
        """
        steps, task = execution.__await__(), asyncio.current_task()
        resume: Any = steps.send
        given: Any = None
        HOOKS_LOG.set(self)
        self.begin_hooks()
        try:
            while True:
                try:
                    awaited = resume(given)
                except StopIteration as end:
                    return end.value
                if self._running and task in self._in_hooks:
                    self._observe(by_hooks=True)
                try:
                    resume, given = steps.send, (yield awaited)
                except BaseException as error:  # noqa: BLE001 - it is passed on to the execution
                    resume, given = steps.throw, error
                if self._running and task in self._in_hooks:
                    self._observe()
        finally:
            self._end_hooks_of(task)

    def note_thread(self, thread: Future[Any]) -> None:
        """Notes a plain tool or hook, which may change `deps` during another call's turn."""
        self._threads.append(thread)

    @contextlib.contextmanager
    def turn_of(self, call: Call) -> Iterator[None]:
        """Surrounds what a tool does between two waits, to tell its changes from others."""

        def observe(author: Call | None) -> None:
            start = time.thread_time()
            self._observe(author=author)
            call.observing_s += time.thread_time() - start

        is_needed = len(self._running) > 1 or self._of_others
        is_alone = all(one.done() for one in self._threads)
        is_alone = is_alone and not any(_authors.awaits_thread(one.task) for one in self._running)
        if not (is_needed and is_alone and call.observing_s < OBSERVING_S):
            yield
            return
        observe(None)
        try:
            yield
        finally:
            observe(call)

    def is_in_hooks(self) -> bool:
        """Whether the current task runs the hooks of a tool, and not the tool."""
        return asyncio.current_task() in self._in_hooks

    def holding(self, hook: Callable[[], Any], is_alone: Callable[[], bool]) -> Callable[[], Any]:
        """Wraps a hook for its thread, so that what it changes is told from what other calls do.

        The event loop, and with it every async tool, waits for the hook. If that takes too long, or
        a tool has a thread too, the other calls remain suspected of the changes.
        """
        loop, is_held, is_done = asyncio.get_running_loop(), threading.Event(), threading.Event()

        def hold() -> None:
            try:
                if self._running and is_alone():
                    self._observe()
                    is_held.set()
                    if is_done.wait(HOLD_S):
                        self._observe(by_hooks=True)
            finally:
                is_held.set()

        def held() -> Any:
            loop.call_soon_threadsafe(hold)
            while not is_held.wait(HOLD_S) and loop.is_running():
                continue
            try:
                return hook()
            finally:
                is_done.set()

        return held

    def begin_hooks(self) -> None:
        """Notes that the hooks before or after a tool begin, while other calls may run."""
        self._in_hooks.add(asyncio.current_task())
        if self._running:
            self._observe()

    def end_hooks(self) -> None:
        """Notes that they are over."""
        self._end_hooks_of(asyncio.current_task())

    def _end_hooks_of(self, task: asyncio.Task[Any] | None) -> None:
        if task in self._in_hooks:
            self._in_hooks.remove(task)
            if self._running:
                self._observe(by_hooks=True)

    def _observe(self, *, by_hooks: bool = False, author: Call | None = None) -> Snapshot:
        """Takes a snapshot, and notes who has made the changes since the last one."""
        last, self._seen = self._seen, self.snapshot()
        paths = [path for path, _, _ in _changes.changed(last, self._seen)] if last else []
        if by_hooks or not self._running:
            for node in self._nodes.values():
                node.by_hooks += paths
        else:
            for call in self._running:
                call.suspected += paths
        if last and self._running:
            paths = [*paths, *_authors.opaque_changes(last, self._seen, [])]
            names = {one.name for one in ([author] if author else self._running)}
            for call in self._running if paths else ():
                call.witnesses.update(one.name for one in self._running if one is not call)
                # What a hook has changed cannot be left to another call.
                seen = paths, [call.name, _HOOK] if by_hooks else sorted(names)
                if seen not in call.authors:
                    call.authors.append(seen)
        return self._seen

    def snapshot(self) -> Snapshot:
        """Takes a snapshot, or fails the task."""
        try:
            return _snapshots.snapshot(self._deps)
        except IncomparableError as error:
            raise fail_task(
                f"a {error} in deps is too deep or unreadable, so a change to it cannot be "
                "recorded; keep it outside deps"
            ) from error

    @contextlib.contextmanager
    def watching(self, name: str, meter: Meter) -> Iterator[Call]:
        """Notes the changes in a block that contains recorded calls, in case it is recorded."""
        call = Call(name, meter, self._observe(), {other.name for other in self._running})
        self._watching.append(call)
        try:
            with meter.counting():
                yield call
        finally:
            self._watching.remove(call)

    @contextlib.contextmanager
    def running(self, name: str, meter: Meter) -> Iterator[Call]:
        """Surrounds a call that is not replayed; afterwards it has its record."""
        self.end_hooks()  # A hook may make a recorded call itself.
        self._ran.add(name)
        self._doubt_reruns()
        if not self._running:
            self._apply_pending()
            self._drop_pending()
        call = Call(name, meter, self._observe(), {other.name for other in self._running})
        for other in (*self._running, *self._watching):
            other.beside.add(name)
        self._running.append(call)
        try:
            with current_losses().checking(name, call.written), meter.counting():
                yield call
        finally:
            try:
                self.finish(call)
            finally:
                self._running.remove(call)
        self._ended.append(_Ended(name, None, call.authors))
        self._require_no_repeat(name)
        self._witnesses.add(name)
        self._check_authors(self._ended[-1])

    def finish(self, call: Call) -> None:
        """Gives a call the record of the changes since it began."""
        now = self._observe()
        changes = call.changes_until(now)
        parts = list(_changes.of_clients(call.before, now, call.parts, changes))
        for other in self._running:
            other.parts += [one["path"] + one["part"] for one in parts]
        rest: dict[str, Any] = {
            "clients": parts,
            "written": call.written,
            "authors": [list(one) for one in call.authors],
            "witnesses": sorted(call.witnesses),
            "usage": call.meter.dump(),
        }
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
                    authors = _authors_of(one, call.authors) or {call.name, *beside}
                    _authors.mark(one, call.name, authors - {_HOOK})
            self._changed_by[call.name] = [
                one["path"] for one in changes if not one.keys() & {"by", "by_hook", "is_client"}
            ]
            for other in self._running:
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
            is_suspected = is_suspected or _touches(change["path"], call.suspected)
            if call in self._running and not is_suspected:
                change["by_hook"] = True
            for node in self._nodes.values():
                node.parallel.append(change["path"])
                change["node_start"] = node.before.at(change["path"]).digest()
            if "reference" in change:
                self._anchor(call, change)

    def _anchor(self, call: Call, change: Change) -> None:
        """A call beside it may have moved the chosen object before this one began."""
        reference = change["reference"]
        if root := self._root_node(call.name):
            change["node_held"] = _references.held_in(root.before, reference)
        anchored = {token for *_, token in change.get("node_held", ())}
        places = {token: path for _, path, _, token in _references.held_in(call.before, reference)}
        for node in self._nodes.values():
            for _, path, _, token in _references.held_in(node.before, reference):
                if token not in anchored and places.get(token, path) != path:
                    doubt(
                        f"the choice of {place_of(change['path'])} cannot be recorded, since a "
                        "concurrent call has moved that object; give each run its own deps"
                    )

    def _root_node(self, step: str) -> _Node | None:
        """The node that contains a step and all other nodes; concurrent runs have none."""
        first, *others = *self._nodes, step
        is_root = all(one.startswith(f"{first}/") for one in others)
        return self._nodes.get(first) if is_root else None

    def restore(self, name: str, meter: Meter, recorded: Any) -> Any:
        """Takes the changes from what an earlier attempt recorded; returns the value."""
        if isinstance(recorded, dict) and _KEY in recorded:
            noted = recorded[_KEY]
            if noted.get("salt") != _snapshots.salt() or noted.keys() & {"logins", "settings"}:
                raise fail_task(
                    f"the changes of step {name!r} to deps were recorded for another task or by "
                    "another version, and cannot be restored; redrive from that step"
                )
            order, beside = noted["order"], noted["beside"]
            replayed, parts = (
                [
                    _Replayed(order, name, beside, one)
                    for one in noted.get(key, ())
                    if not is_declared(self._deps, one["path"])
                ]
                for key in ("changes", "clients")
            )
            self._require_no_fork(replayed)
            if replayed or parts:
                self._beside_changes.update(beside)
                self._witnessed.update((one, order[0]) for one in noted.get("witnesses", ()))
            self._attempts[name] = order[0]
            self._doubt_reruns()
            self._replayed += replayed
            self._ended.append(_Ended(name, order[0], noted.get("authors", [])))
            self._witnesses.update(*(names for _, names in noted.get("authors", ())))
            self._of_others += [
                one for one in (*replayed, *parts) if one.change.keys() & {"by", "suspects"}
            ]
            for path in noted.get("written", ()):
                current_losses().note_reached(self._deps, path)
            for part in parts:
                if "by" not in part.change:
                    self._restore_part(part)
            _doubt_clients(noted.get("created", ()))
            if "usage" in noted:
                meter.replay(noted["usage"])
            self._pending += [one for one in replayed if not one.change.keys() & {"by", "by_hook"}]
            for node in self._nodes.values():
                parallel = [one for one in replayed if "node_start" in one.change]
                node.replayed += parallel
                node.parallel += [one.change["path"] for one in parallel]
            if not beside:
                self._apply_pending()
        elif recorded is not None:
            self._attempts[name] = None
            self._doubt_reruns()
            self._ended.append(_Ended(name, None, []))
        return without_changes(recorded)

    def _doubt_reruns(self) -> None:
        """Telling their changes apart usually works, but threads and races can defeat it."""
        # A call may have been recorded before the refusal, which a redrive must not pass.
        has_rerun = any(self._attempts.get(name, at) != at for name, at in self._witnessed)
        if has_rerun or not self._ran.isdisjoint(self._beside_changes):
            doubt(
                "a call runs again beside one that changed deps, and their changes cannot be "
                "recorded apart with certainty; declare tools that change deps with "
                "sequential=True, give each concurrent run its own deps, and redrive a failed task "
                "from the first of these calls"
            )

    def _require_no_fork(self, replayed: list[_Replayed]) -> None:
        """A call that ran again may have been recorded before the one beside it was replayed."""
        by_path = {tuple(one.change["path"]): one for one in replayed}
        for known in self._replayed:
            pair = known, by_path.get(tuple(known.change["path"]), known)
            first, again = sorted(pair, key=lambda one: one.order)
            if again.name in first.beside and first.order[0] < again.order[0]:
                one, other = first.change, again.change
                is_own = not (one.keys() | other.keys()) & {"by", "by_hook", "is_client", "keys"}
                if is_own and one["before"] == other["before"] and one["after"] != other["after"]:
                    raise _entangled(first.name)

    def _restore_part(self, one: _Replayed) -> None:
        """Of parallel calls, the one that ended last decides."""
        key = (*one.change["path"], *one.change["part"])
        for call in self._running:
            call.parts.append(list(key))
        last = max(one, self._last_parts.get(key, one), key=lambda other: other.order)
        self._last_parts[key] = last
        found = None if one.beside and is_restorable(last.change) else one.change.get("before", "")
        current_losses().restore_part(self._deps, last.name, last.change, found)

    def note_skipped_tool(self) -> None:
        """Warns of the clients in which a replayed tool may have left state that nothing shows."""
        if not self._has_skipped_tool:
            self._has_skipped_tool = True
            self.doubt_clients()

    def doubt_clients(self) -> None:
        """Refuses or warns of the undeclared clients whose state cannot be seen."""
        _doubt_clients(_changes.opaque_clients(self.snapshot()))

    def settle(self) -> None:
        """Makes the changes of parallel calls, now that all of them are over."""
        if self._running:
            return
        self._apply_pending()
        pending = self._drop_pending()
        changed = [path for paths in self._changed_by.values() for path in paths]
        self._changed_by.clear()
        self._made.clear()
        self._replayed.clear()
        for one in pending:
            path = one.change["path"]
            if _touches(path, changed) and self._digest(path) != one.change["after"]:
                raise _entangled(one.name)
        while self._ended:
            self._check_authors(self._ended.pop())
        self._of_others.clear()
        self._witnesses.clear()
        self._threads = [one for one in self._threads if not one.done()]

    def _check_authors(self, call: _Ended) -> None:
        """Checks the records that may have a change from an earlier run of this call.

        Replayed calls are checked too, or a redrive would pass. A witness records what it saw, so
        one without such a record has run again.
        """
        for one in self._of_others if call.name in self._witnesses else ():
            if call.attempt == one.order[0]:
                continue
            change, authors = one.change, _authors_of(one.change, call.authors)
            is_suspect = call.name in change.get("suspects", ())
            if is_suspect and authors == {call.name} and "part" not in change:
                raise _entangled(one.name)
            # If it does not repeat its change, a thread of the other call may have made that.
            if is_suspect or (call.name in change.get("by", ()) and not authors):
                doubt(
                    f"{place_of(change['path'])} changed during parallel calls, one of which ran "
                    "again, and their changes cannot be recorded apart; declare tools that "
                    "change deps with sequential=True"
                )

    def _drop_pending(self) -> list[_Replayed]:
        """Gives up the changes to values that seem to have outlived the last attempt."""
        pending, self._pending = self._pending, []
        made = {tuple(one.change["path"]) for one in self._made if one.beside}
        for path, last in {tuple(one.change["path"]): one for one in pending}.items():
            if path in made or any(node.decides(last.change) for node in self._nodes.values()):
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

    def _digest(self, path: list[Any]) -> str:
        return _snapshots.digest_at(self._deps, path)

    def _require_no_repeat(self, name: str) -> None:
        for one in self._made:
            if name in one.beside and _touches(one.change["path"], self._changed_by.get(name, [])):
                raise _entangled(one.name)

    def _apply_pending(self) -> None:
        if self._running or not self._pending:
            return  # They would become part of that call's changes.
        start = self._observe()
        pending, self._pending = sorted(self._pending, key=lambda one: one.order), []
        made: set[tuple[Any, ...]] = set()
        starts: dict[str, Snapshot] = {}
        for _, group in itertools.groupby(pending, key=lambda one: one.order):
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
            start = self._seen = self.snapshot()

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
            if node := self._root_node(name):
                for held in change.get("node_held", ()):
                    _resolve(held, node.before)  # Its token now leads to that object.
            return _restoring.put(self._deps, change, _resolve(change["reference"], start))
        present = _snapshots.find(self._deps, change["path"])
        return "token" in change and change["token"] == _references.token_of(present)

    def _arrange(self, due: list[_Replayed]) -> None:
        """Parallel calls may have added keys in another order than that of their records."""
        holders = {tuple(one.change["path"][:-1]): one for one in due if one.beside}
        for path, last in holders.items():
            changes = [one.change for one in sorted(self._replayed, key=lambda one: one.order)]
            if not _order.arrange(self._deps, list(path), changes):
                raise _unrecordable(last.name, last.change)

    def _is_due(self, one: _Replayed, start: Snapshot, made: set[tuple[Any, ...]]) -> bool:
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
            raise _entangled(name)
        for inner in change["detached"]:
            if not _restoring.apply_detached(self._deps, inner, start):
                raise _unrecordable(name, inner)
        return [(name, inner, start) for inner in change["detached"]]

    def _share(self, detached: list[_Detached]) -> None:
        for name, change, start in detached:
            if not _restoring.share_detached(self._deps, change, start):
                raise _unrecordable(name, change)


def _authors_of(change: Change, authors: _Authors) -> set[str]:
    """The calls that may have changed the same place; none if nothing showed."""
    path = change["path"] + change.get("part", [])
    seen = [] if "keys" in change else authors
    return {name for paths, names in seen if _touches(path, paths) for name in names}


def _resolve(reference: list[Any], start: Snapshot) -> Any:
    return _references.resolve(reference, start, lambda path: current_losses().is_lost(start, path))


def _doubt_clients(clients: Iterable[tuple[str, str]]) -> None:
    for place, kind in clients:
        doubt(
            f"a replay skips tools, so {place} lacks any login, session or setting that they gave "
            f"it; if no later code relies on that, declare cronoq.pydantic_ai.transient({kind})"
        )


def _begins_at(change: Change, start: Snapshot) -> bool:
    if "keys" in change:
        return bool(_order.keys_digest(start.value, start.at(change["path"])) == change["keys"])
    return bool(start.at(change["path"]).digest() == change["before"])


def _require_same_as_before(node: _Node, now: Snapshot) -> None:
    """Fails the task unless the replay of a node that was left unfinished is known to be right."""
    for one in node.replayed:
        change, path = one.change, one.change["path"]
        start = node.before.at(path).digest()
        if start != change["node_start"]:
            continue  # The value has outlived the last attempt.
        is_by_hooks = _touches(path, node.by_hooks)
        is_reached = now.at(path).digest() == change["after"]
        if "by_hook" in change:
            is_right = is_by_hooks or is_reached
        else:
            # Hooks that run before their calls end with the value that those calls left.
            is_right = not is_by_hooks or (is_reached and change["before"] != start)
        if not is_right:
            raise fail_task(
                f"step {one.name!r} ran in parallel with a hook that changes {place_of(path)}, and "
                "the attempt ended in that turn, so their changes cannot be recorded apart; "
                "declare the tools with sequential=True"
            )


def _touches(path: list[Any], others: list[list[Any]]) -> bool:
    """Whether a path is one of the others, or above or below one."""
    return any(path[: len(other)] == other[: len(path)] for other in others)


def _unrecordable(name: str, change: Change) -> BaseException:
    place = place_of(change["path"])
    if "beside_client" in change:
        return fail_task(f"step {name!r} changed {place}, but {doubt_about(change)}")
    return fail_task(
        f"step {name!r} changed {place}, but the new value cannot be recorded; keep only small "
        "JSON values, dataclasses or Pydantic models there, and "
        "a cache outside deps"
    )


def _entangled(name: str) -> BaseException:
    return fail_task(
        f"step {name!r} and a parallel call that ran again changed the same part of deps, so their "
        "changes cannot be recorded apart; declare tools that change deps with sequential=True"
    )
