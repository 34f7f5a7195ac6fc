"""Fails a replay that uses a lost value, unless it connects or logs in on demand.

A value is lost if a recorded call has changed it, and the journal has only its digest. A strict run
fails at that call. Otherwise a replay warns, and notices the value's uses by wrapping the attribute
access of its owner's class until the attempt ends. A use fails at once, except that of a client or
a login (see `_logins`), which must be set again when the step ends.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from cronoq.attempt import CURRENT
from cronoq.outcomes import Retryable
from cronoq.steps._journal import Journal

from . import _clients
from ._changes import Change, declaration_for, doubt_about, part_digest, place_of
from ._clients import Part, is_http_client, state_of
from ._logins import asks_for_login, names_login, names_session
from ._names import current_attempt
from ._snapshots import ABSENT, COLLECTIONS, Snapshot, digest_at, find
from ._strict import doubt, refuse_if_strict
from ._transient import is_transient, transient_names


@dataclass(eq=False)
class _Gap:
    """A lost value.

    Attributes:
        owner: Held, so that no other object gets its id.
        is_connection: Whether the handler may find it missing, as it does to close a client.
        is_outdated: Whether an earlier value is in its place, such as another user's login.
        is_data: Whether a read is wrong even if the value is then set again.
    """

    owner: Any
    path: list[Any]
    message: str
    is_open: Callable[[], bool]
    is_connection: bool = False
    is_outdated: bool = False
    is_data: bool = False


@dataclass
class _Holder:
    """An object with a client that a recorded call has created, and that this attempt lacks so far.

    Attributes:
        digests: All that each attribute has had, since a later record may be of a replay that
            lacked the value already.
        is_sought: See `_Awaited`.
        is_assigned: Whether a thread is assigning a new one, which it will then compare.
    """

    deps: Any
    gap: _Gap
    digests: dict[Any, set[str]] = field(default_factory=dict)
    is_sought: bool = False
    is_assigned: bool = False

    def note(self, held: list[list[Any]]) -> None:
        for key, digest in held:
            self.digests.setdefault(key, set()).add(digest)
        self.gap.is_connection = all(map(names_login, self.digests))


@dataclass
class _Awaited:
    """The parts of a client that a recorded call has created, and that this attempt lacks so far.

    Attributes:
        is_sought: Whether code has looked for it. Otherwise a new one does not stand in for it.
    """

    deps: Any
    path: list[Any]
    parts: dict[Part, tuple[str, Change]]
    is_sought: bool = False

    def place(self) -> tuple[Any, Any]:
        """The last object on its path that exists, and the key that leads on."""
        owner = self.deps
        for key in self.path[:-1]:
            if _is_missing(inner := find(owner, [key])):
                return owner, key
            owner = inner
        return owner, self.path[-1]


@dataclass
class _Wrapping:
    """The watched attributes of a class, the methods that it had itself, and who needs it."""

    names: set[str]
    own_methods: dict[str, Any]
    journals: set[Journal]


_ACCESSORS = ("__getattribute__", "__setattr__")
_BY_JOURNAL: dict[Journal, Losses] = {}
_WATCHED: dict[type, _Wrapping] = {}
_WATCHED_LOCK = threading.Lock()


def warn(step: str, message: str) -> None:
    """Says that a replay lacks a value, once for all steps of a kind of task that changed it."""
    refuse_if_strict(message)
    if not (steps := _warned_steps(current_attempt().kind, message.replace(repr(step), ""))):
        steps.append(step)
        doubt(f"a replay goes on without a value: {message}")


def foresee(deps: Any, step: str, changes: list[Change], parts: list[Change]) -> None:
    """Refuses or warns of what a replay will lack of the call that has just run."""
    for change in changes:
        if "by_hook" in change:
            continue
        if "beside_client" in change:
            place = place_of(change["path"])
            doubt(f"a replay will lack the change of {place}: {doubt_about(change)}")
        elif change.keys() & {"is_client", "token"} and "reference" not in change:
            refuse_if_strict(about_object(deps, step, change))
    for change in parts:
        if "before" not in change:
            refuse_if_strict(about_object(deps, step, change))
        elif not _clients.is_restorable(change):
            refuse_if_strict(_about_part(find(deps, change["path"]), step, change))


def about_object(deps: Any, step: str, change: Change) -> str:
    """Says that a replay lacks the object that a call has put into a place."""
    path, kind = change["path"], change.get("kind", "client")
    return (
        f"step {step!r} put a new {kind} into {place_of(path)}, but it cannot be recorded; keep "
        "data as JSON values, dataclasses or Pydantic models, and put a client or function into "
        "deps before agent.run, or if it is created on demand and keeps no data, "
        + declaration_for(deps, path)
    )


def _about_part(client: Any, step: str, change: Change) -> str:
    name = change["part"][0]
    return (
        f"step {step!r} changed {place_of([*change['path'], name])}, but it cannot be recorded; "
        "set it before agent.run and outside a step, or set it in each tool that needs it and "
        f"declare cronoq.pydantic_ai.transient({type(client).__name__}, {name!r})"
    )


@functools.lru_cache(maxsize=1024)
def _warned_steps(_kind: str, _subject: str) -> list[str]:
    return []


def current_losses() -> Losses:
    """Those of the current attempt."""
    journal = current_attempt()._journal
    if (losses := _BY_JOURNAL.get(journal)) is None:
        losses = _BY_JOURNAL[journal] = Losses(journal)
        journal.guard = losses.judge
        journal.at_release(losses.release)
    return losses


class Losses:
    """The lost values of one attempt, and their uses by step; "" is the code between steps."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._gaps: dict[int, dict[Part, _Gap]] = {}
        self._awaited: dict[tuple[Any, ...], _Awaited] = {}
        self._holders: dict[tuple[Any, ...], _Holder] = {}
        self._used: dict[str, dict[_Gap, Part]] = {}
        self._written: dict[str, list[list[Any]]] = {}

    def release(self) -> None:
        """The attempt is over."""
        self._journal.guard = None
        del _BY_JOURNAL[self._journal]

    def leave(self, deps: Any, step: str, change: Change) -> bool:
        """Leaves out an opaque object or a change beside a client; returns False for any other."""
        path, is_client = change["path"], "is_client" in change
        if _is_missing(find(deps, path[:-1])):
            return self.leave_with_holder(deps, change)
        if is_client or "token" in change:
            message = about_object(deps, step, change)
        elif "is_watchable" in change:
            message = f"step {step!r} changed {place_of(path)}, but {doubt_about(change)}"
        else:
            return False
        if (gap := self._lose(deps, path, message, is_client=is_client)) is None:
            if not is_client:
                return False
            if change.get("held"):
                raise self._journal.fail(message)
        elif is_client or "held" in change:
            holder = self._holders.setdefault((id(deps), *path), _Holder(deps, gap))
            holder.gap, gap.is_data = gap, False
            holder.note(change.get("held", []))
        elif "token" in change:
            gap.is_data = not _is_missing(find(deps, path))  # An empty place is filled on demand.
        else:
            gap.is_connection = "with_client" in change
        warn(step, message)
        return True

    def _lose(
        self, deps: Any, path: list[Any], message: str, *, is_client: bool = False
    ) -> _Gap | None:
        """Watches an attribute; None if its uses cannot be noticed."""
        owner, name, stale = find(deps, path[:-1]), path[-1], find(deps, path)
        names = {name} if is_client else {name, "__dict__"}
        if isinstance(owner, COLLECTIONS) or not _watch(self._journal, type(owner), names):
            return None
        gap = _Gap(owner, path, message, lambda: find(owner, [name]) is stale)
        gap.is_data = not names_login(name)
        self._gaps.setdefault(id(owner), {})[Part(name)] = gap
        return gap

    def leave_with_holder(self, deps: Any, change: Change) -> bool:
        """Leaves out a change inside a holder that is lost; returns False for any other change."""
        path = change["path"]
        above = ((id(deps), *path[:length]) for length in range(len(path) + 1))
        if (holder := next(filter(None, map(self._holders.get, above)), None)) is None:
            return False
        length = len(holder.gap.path)
        inner = path[length:]
        # The handler may hold an object that the call has changed and moved there.
        has_moved = any(
            source[:length] != holder.gap.path and then != now
            for _, source, then, now in change.get("origins", ())
        )
        if has_moved or (holder.digests and not inner):
            raise self._journal.fail(holder.gap.message)
        if inner and change.get("held") != []:
            is_whole = len(inner) == 1 and "keys" not in change
            holder.note([[inner[0], change["after"] if is_whole else ""]])
        return bool(inner)

    def _compare_new_holder(self, holder: _Holder) -> None:
        """Finds the data that a holder lacks, now that it has been created again."""
        for key, digests in holder.digests.items():
            if digests != {digest_at(holder.deps, path := [*holder.gap.path, key])}:
                message = f"{place_of(path)} is lost: {holder.gap.message}"
                if self._lose(holder.deps, path, message) is None:
                    raise self._journal.fail(message)

    def _holders_at(self, owner: Any, name: str) -> list[tuple[tuple[Any, ...], _Holder]]:
        found = list(self._holders.items())
        return [(key, one) for key, one in found if one.gap.owner is owner and key[-1] == name]

    def is_lost(self, whole: Snapshot, path: list[Any]) -> bool:
        """Whether a path leads through an attribute whose value is lost."""
        owners = ((whole.at(path[:length]).value, key) for length, key in enumerate(path))
        return any(Part(key) in self._gaps_of(owner) for owner, key in owners)

    def note_reached(self, deps: Any, path: list[Any]) -> None:
        """A later call has set an attribute back to the value that it has in this attempt."""
        if path:
            self._gaps_of(find(deps, path[:-1])).pop(Part(path[-1]), None)

    def restore_part(self, deps: Any, step: str, change: Change, found: str | None) -> None:
        """Restores a part of a client, or leaves it out.

        A client whose part has another digest than `found`, if given, has outlived an attempt.
        """
        path, part = change["path"], Part(*change["part"])
        if _is_missing(client := find(deps, path)):
            awaited = self._awaited.get(key := (id(deps), *path))
            if awaited is None:
                awaited = self._awaited[key] = _Awaited(deps, path, {})
                self._watch_place(awaited)
            awaited.parts[part] = step, change
            return
        was_lost = self._gaps_of(client).pop(part, None) is not None
        if is_due := was_lost or found in (None, _digest(client, part)):
            _clients.restore(client, part.attribute, change)
        if gap := self._lose_part(client, step, change, is_due=is_due):
            gap.is_outdated = _clients.is_configured(client, part) or (
                names_session(part) and part in state_of(client)
            )
            gap.is_data = gap.is_outdated and not names_login(part.attribute)

    def _lose_part(self, client: Any, step: str, change: Change, *, is_due: bool) -> _Gap | None:
        part, kind = Part(*change["part"]), type(client)
        is_declared = is_transient(client) or part.attribute in transient_names(kind)
        if is_declared or _digest(client, part) == change["after"]:
            return None
        path, message = [*change["path"], part.attribute], _about_part(client, step, change)
        warn(step, message)
        if not is_due:
            return None
        is_http, stale = is_http_client(client), state_of(client).get(part)
        if not _watch(self._journal, kind, {part.attribute, *["send"] * is_http}):
            raise self._journal.fail(message)
        gap = _Gap(client, path, message, lambda: state_of(client).get(part) == stale)
        gap.is_connection = not (is_http or stale)
        self._gaps.setdefault(id(client), {})[part] = gap
        return gap

    def _watch_place(self, awaited: _Awaited) -> None:
        owner, name = awaited.place()
        _watch(self._journal, type(owner), {name})

    def _compare_new_clients(self, unobserved_by: str | None = None) -> None:
        """Finds what the clients that were created again lack. A step may have used them unseen."""
        for key, awaited in list(self._awaited.items()):
            if _is_missing(client := find(awaited.deps, awaited.path)):
                self._watch_place(awaited)
                continue
            self._awaited.pop(key, None)
            if unobserved_by is None and not awaited.is_sought:
                continue
            for part, (step, change) in awaited.parts.items():
                # A secret may differ with each login.
                is_comparable = awaited.is_sought and _clients.is_restorable(change)
                is_changed = "before" in change and not part.name
                is_due = is_comparable or is_changed or part not in state_of(client)
                gap = self._lose_part(client, step, change, is_due=is_due)
                if is_http_client(client):
                    is_needed = not part.domain or names_session(part)
                else:
                    is_needed = is_changed and _clients.is_configured(client, part)
                # Even if it is not used now: the record of this call would hide the loss.
                if gap and is_needed and (creator := unobserved_by or self._steps()[0]):
                    self._used.setdefault(creator, {})[gap] = part

    def _gaps_of(self, owner: Any) -> dict[Part, _Gap]:
        return self._gaps.get(id(owner), {})

    def _steps(self) -> list[str]:
        """Those that the caller may work for; a thread without a context does not tell."""
        running = self._journal.running
        if CURRENT.get() is None:
            return list(running.by_name) or [""]
        return [step.name if (step := running.current) else ""]

    def _use(self, part: Part, gap: _Gap, *, is_wrong: bool) -> None:
        for step in self._steps():
            if step or not gap.is_connection:
                self._used.setdefault(step, {})[gap] = part
        if is_wrong and gap.is_open():
            error = self._journal.fail(gap.message)
            if CURRENT.get() is not None:  # Otherwise the thread may work for another attempt.
                raise error

    def note_read(self, owner: Any, name: str) -> None:
        """The program reads a watched attribute."""
        for awaited in list(self._awaited.values()):
            holder, key = awaited.place()
            awaited.is_sought |= holder is owner and key == name
        for _, lost in self._holders_at(owner, name):
            lost.is_sought = True
        for key in list(vars(owner)) if name == "__dict__" else [name]:
            if gap := self._gaps_of(owner).get(Part(key)):
                self._use(Part(key), gap, is_wrong=gap.is_data)

    def note_writing(self, owner: Any, name: str, value: Any) -> None:
        """The program is about to assign a watched attribute."""
        for _, holder in self._holders_at(owner, name):
            holder.is_assigned = value is not None and CURRENT.get() is not None

    def note_written(self, owner: Any, name: str) -> None:
        """The program has assigned a watched attribute."""
        if gap := self._gaps_of(owner).pop(Part(name), None):
            for step in self._steps():
                self._written.get(step, []).append(gap.path)
        if CURRENT.get() is not None:
            for key, holder in self._holders_at(owner, name):
                if not holder.gap.is_open():
                    self._holders.pop(key, None)
                    if holder.is_sought:
                        self._compare_new_holder(holder)
            self._compare_new_clients()

    def note_request(self, client: Any, request: Any) -> None:
        """An HTTP client is about to send a request, which uses all of its parts."""
        for part, gap in list(self._gaps_of(client).items()):
            if part.goes_with(request):
                # The site might begin an anonymous session, which would pass for the lost one.
                is_anonymous = names_session(part) and not asks_for_login(request)
                self._use(part, gap, is_wrong=gap.is_outdated or is_anonymous)

    def judge(self, step: str, error: BaseException | None) -> BaseException | None:
        """Ends the attempt if a step has used a value that is still lost; see `Journal.guard`."""
        for holder in list(self._holders.values()):
            if holder.digests and not (holder.gap.is_open() or holder.is_assigned):
                return self._journal.fail(holder.gap.message)  # It was created again unobserved.
        for gap, part in list(self._used.pop(step, {}).items()):
            if part in self._gaps_of(gap.owner) and gap.is_open():
                # These errors come of using None in its place, which every retry would do again.
                if error is None or isinstance(error, AttributeError | TypeError | AssertionError):
                    return self._journal.fail(gap.message)
                # The login itself may have failed, so a retry can help.
                return self._journal.decide(Retryable(f"{error!r}; {gap.message}"))
        return None

    @contextlib.contextmanager
    def checking(self, step: str, written: list[list[Any]]) -> Iterator[None]:
        """Surrounds a call, and judges it before a hook can recover from its error.

        `written` gets the paths of the lost values that it assigns, which may look like no change.
        """
        self._written[step] = written
        try:
            yield
        except Exception as error:
            self._end_call(step, error)
            raise
        self._end_call(step, None)

    def _end_call(self, step: str, error: Exception | None) -> None:
        del self._written[step]
        self._compare_new_clients(step)
        if verdict := self.judge(step, error):
            raise verdict from error


def _is_missing(value: Any) -> bool:
    return value is None or value is ABSENT


def _digest(client: Any, part: Part) -> str:
    return part_digest(state_of(client).get(part))


def _concerned() -> list[Losses]:
    """Those of the caller; for a thread without a context, those of all attempts that run."""
    attempt = CURRENT.get()
    journals = [attempt._journal] if attempt else list(_BY_JOURNAL)
    return list(filter(None, map(_BY_JOURNAL.get, journals)))


def _watch(journal: Journal, kind: Any, names: set[str]) -> bool:
    """Makes a class report the uses of these attributes; returns False if it is immutable."""
    with _WATCHED_LOCK:
        if kind not in _WATCHED:
            try:
                _WATCHED[kind] = _wrap(kind)
            except TypeError:
                return False
        _WATCHED[kind].names.update(names)
        _WATCHED[kind].journals.add(journal)
    journal.at_release(lambda: _unwatch(kind, journal))
    return True


def _unwatch(kind: type, journal: Journal) -> None:
    with _WATCHED_LOCK:
        if (wrapping := _WATCHED.get(kind)) is None:
            return
        wrapping.journals.discard(journal)
        if not wrapping.journals:
            del _WATCHED[kind]
            for name in _ACCESSORS:
                if name in wrapping.own_methods:
                    setattr(kind, name, wrapping.own_methods[name])
                else:
                    delattr(kind, name)


def _wrap(kind: Any) -> _Wrapping:
    original, assign, watched = kind.__getattribute__, kind.__setattr__, set[str]()

    def read(owner: Any, name: str) -> Any:
        if name in watched and not _is_adapter(sys._getframe(1), name):
            if name == "send":
                return functools.partial(_send, owner, original(owner, name))
            for losses in _concerned():
                losses.note_read(owner, name)
        return original(owner, name)

    def write(owner: Any, name: str, value: Any) -> None:
        concerned = _concerned() if name in watched else []
        for losses in concerned:
            losses.note_writing(owner, name, value)
        assign(owner, name, value)
        for losses in concerned:
            losses.note_written(owner, name)

    own_methods = {name: vars(kind)[name] for name in _ACCESSORS if name in vars(kind)}
    kind.__getattribute__, kind.__setattr__ = read, write
    return _Wrapping(watched, own_methods, set())


def _is_adapter(reader: types.FrameType, name: str) -> bool:
    """A snapshot also reads `__dict__` through a `__getstate__` that it calls."""
    frames = (reader, reader.f_back if name == "__dict__" else None)
    return any(one and one.f_globals.get("__package__") == __package__ for one in frames)


def _send(client: Any, send: Any, request: Any, *arguments: Any, **options: Any) -> Any:
    for losses in _concerned():
        losses.note_request(client, request)
    return send(request, *arguments, **options)
