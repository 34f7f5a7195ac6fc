"""Fails a replay when it uses a value that was left out of the journal, and only then.

The login of an HTTP client, and a private attribute that may describe a client, can be secrets. A
replay leaves them as they are, and watches the object by wrapping its class's attribute access
until the attempt ends. It also warns, since not every use can be noticed.

Code that logs in on demand must see that the login is missing. So a call may use such a value if it
has set it again by its end. `if not self._is_paid: pay()` has the same shape, though, and only the
attribute's name tells it apart. With any other name, the read itself is refused.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import threading
import types
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from cronoq.attempt import CURRENT
from cronoq.outcomes import Retryable
from cronoq.steps._journal import Journal

from . import _settings
from ._changes import Change, doubt_about, login_digest, names_connection, place_of
from ._foreign import warn_once
from ._logins import Part, asks_for_login, is_http_client, login_of
from ._names import current_attempt
from ._snapshots import ABSENT, find, salted_digest


@dataclass
class _Gap:
    """A value that an object lacks in this attempt."""

    owner: Any  # Held, so that no other object gets its id.
    change: Change
    message: str
    is_open: Callable[[], bool]


@dataclass
class _Wrapping:
    """The watched attributes of a class, the methods that it had itself, and who needs it."""

    names: set[str]
    own_methods: dict[str, Any]
    journals: set[Journal]


_ACCESSORS = ("__getattribute__", "__setattr__")
_GAPS: dict[Journal, dict[int, dict[str | Part, _Gap]]] = {}
_WATCHED: dict[type, _Wrapping] = {}
_WATCHED_LOCK = threading.Lock()
_USED = ContextVar[list[_Gap] | None]("cronoq.pydantic_ai.used_gaps", default=None)
"""Those that the running call must close."""
_WRITTEN = ContextVar[list[list[Any]] | None]("cronoq.pydantic_ai.written_gaps", default=None)


def warn(step: str, message: str) -> None:
    """Says that a replay lacks a value, once for all steps of a kind of task that changed it."""
    if not (steps := _warned_steps(current_attempt().kind, message.replace(repr(step), ""))):
        steps.append(step)
        warn_once(f"a replay goes on without a value: {message}")


@functools.lru_cache(maxsize=1024)
def _warned_steps(_kind: str, _subject: str) -> list[str]:
    return []


def leave_client(deps: Any, step: str, change: Change) -> None:
    """Leaves out a client in a public place. A call that looks for it must create it again."""
    path = change["path"]
    message = (
        f"step {step!r} put a client into {place_of(path)}, but it cannot be recorded; create it "
        "before agent.run, or on demand in an attribute that its class names in "
        "__cronoq_transient__"
    )
    warn(step, message)
    owner, name, stale = find(deps, path[:-1]), path[-1], find(deps, path)
    if not isinstance(owner, dict) and _watch(type(owner), {name}):
        _gaps_of(owner)[name] = _Gap(owner, change, message, lambda: find(owner, [name]) is stale)


def leave_attribute(deps: Any, step: str, change: Change) -> bool:
    """Leaves out a change beside a client; returns False if a use would go unnoticed."""
    if "is_watchable" not in change:
        return False
    *above, name = change["path"]
    if (owner := find(deps, above)) is ABSENT:
        return False
    stale = getattr(owner, name, ABSENT)
    message = f"step {step!r} changed {place_of(change['path'])}, but {doubt_about(change)}"
    gap = _Gap(owner, change, message, lambda: getattr(owner, name, ABSENT) is stale)
    _gaps_of(owner)[name] = gap
    if is_watched := _watch(type(owner), {name, "__dict__"}):
        warn(step, message)
    return is_watched


def note_reached(deps: Any, path: list[Any]) -> None:
    """A later call has set an attribute back to the value that it has in this attempt."""
    if path:
        _gaps_of(find(deps, path[:-1])).pop(path[-1], None)


def leave_login(deps: Any, step: str, change: Change) -> None:
    """Leaves out a change to an HTTP client, unless the client has outlived the last attempt."""
    client, part = find(deps, change["path"]), Part(*change["part"])
    rest = (
        f"of {place_of(change['path'])}, but it cannot be recorded, so later requests lack it; log "
        "in before agent.run and outside a step, or give the client an auth that logs in on demand"
    )
    message = f"step {step!r} changed the {part.kind} {part.name!r} {rest}"
    login = login_of(client)
    if (digest := login_digest(login or {}, part)) != change["after"]:
        warn(step, f"step {step!r} changed a {part.kind} {rest}")
    if login is None:
        _expect_login(deps, change, message)
    elif digest == change["after"]:
        _gaps_of(client).pop(part, None)
    elif digest == change["before"]:
        _gaps_of(client)[part] = _Gap(
            client, change, message, lambda: (login_of(client) or {}).get(part) == login.get(part)
        )
        if not _watch(type(client), {"send"}):
            raise current_attempt()._journal.fail(message)


def restore_or_leave_setting(deps: Any, step: str, change: Change, *, is_parallel: bool) -> None:
    """Restores a client's setting, or leaves it out if the journal has only its digest."""
    *above, name = path = change["path"]
    message = (
        f"step {step!r} changed the setting {place_of(path)}, but it cannot be recorded; set it "
        "before agent.run and outside a step, or in each tool that needs it"
    )

    def digest_in(client: Any) -> str | None:
        setting = _settings.settings_of(client).get(name)
        return None if setting is None else salted_digest(setting.text)

    client = find(deps, above)
    if digest_in(client) is None:
        # A call has created the client. The one that creates it again must set this too.
        expected, key = _gaps_of(ABSENT), repr((id(deps), path))

        def is_open() -> bool:
            if (digest := digest_in(find(deps, above))) == change["after"]:
                expected.pop(key, None)
            return digest is not None and key in expected

        expected[key] = _Gap(deps, change, message, is_open)
        warn(step, message)
        return
    was_left = _gaps_of(client).pop(name, None) is not None
    if is_due := was_left or is_parallel or digest_in(client) == change["before"]:
        _settings.restore(client, name, change)
    if (stale := digest_in(client)) == change["after"]:
        return
    warn(step, message)
    if is_due:
        gap = _Gap(client, change, message, lambda: digest_in(client) == stale)
        _gaps_of(client)[name] = gap
        if not _watch(type(client), {name, "send"} if is_http_client(client) else {name}):
            raise current_attempt()._journal.fail(message)


def _expect_login(deps: Any, change: Change, message: str) -> None:
    """A call has created the client. The one that creates it again must give it this part too."""
    part, expected = Part(*change["part"]), _gaps_of(ABSENT)
    key = repr((id(deps), change["path"], part))

    def is_open() -> bool:
        login = login_of(find(deps, change["path"]))
        if login is not None and part in login:
            expected.pop(key, None)
        return login is not None and key in expected

    if not change["after"]:
        expected.pop(key, None)
    elif part.kind != "cookie" or part.names_session():
        expected[key] = _Gap(deps, change, message, is_open)


@contextlib.contextmanager
def checking_uses(written: list[list[Any]]) -> Iterator[None]:
    """Surrounds a call. Its outcome does not count if it has used a value that is still missing.

    `written` gets the paths of the missing values that it assigns, which may look like no change.
    """
    written_token = _WRITTEN.set(written)
    used = list(_gaps_of(ABSENT).values())  # See `_expect_login`.
    token, journal = _USED.set(used), current_attempt()._journal
    try:
        yield
    except Exception as error:
        # The login itself may have failed, so a retry can help. No hook may recover, though.
        if gap := next((one for one in used if one.is_open()), None):
            raise journal.decide(Retryable(f"{error!r}; {gap.message}")) from error
        raise
    finally:
        _USED.reset(token)
        _WRITTEN.reset(written_token)
    _require_closed(journal, used)


def _require_closed(journal: Journal, gaps: list[_Gap]) -> None:
    for gap in gaps:
        if gap.is_open():
            _refuse(journal, gap)


def _refuse(journal: Journal, gap: _Gap) -> None:
    """Fails the attempt. A thread without a context may work for another, so it goes on."""
    error = journal.fail(gap.message)
    if CURRENT.get() is not None:
        raise error


def _gaps_of(owner: Any) -> dict[str | Part, _Gap]:
    journal = current_attempt()._journal
    if (gaps := _GAPS.get(journal)) is None:
        gaps = _GAPS[journal] = {}
        journal.at_release(lambda: _GAPS.pop(journal, None))
    return gaps.setdefault(id(owner), {})


def _gaps_in(journal: Journal, owner: Any) -> dict[str | Part, _Gap]:
    return _GAPS.get(journal, {}).get(id(owner), {})


def _journal_with(owner: Any) -> Journal | None:
    """That of the caller; for a thread without a context, that of any attempt that still runs."""
    attempt = CURRENT.get()
    journals = [attempt._journal] if attempt else list(_GAPS)
    return next((one for one in journals if _gaps_in(one, owner)), None)


def _watch(kind: Any, names: set[str]) -> bool:
    """Makes a class report the uses of these attributes; returns False if it is immutable."""
    journal = current_attempt()._journal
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
        if name in watched and (journal := _journal_with(owner)) is not None:
            if name == "send":
                return functools.partial(_send, journal, owner, original(owner, name))
            _check_read(journal, owner, name, sys._getframe(1))
        return original(owner, name)

    def write(owner: Any, name: str, value: Any) -> None:
        assign(owner, name, value)
        if name in watched and (journal := _journal_with(owner)) is not None:
            gap = _gaps_in(journal, owner).pop(name, None)
            if gap is not None and (written := _WRITTEN.get()) is not None:
                written.append(gap.change["path"])

    own_methods = {name: vars(kind)[name] for name in _ACCESSORS if name in vars(kind)}
    kind.__getattribute__, kind.__setattr__ = read, write
    return _Wrapping(watched, own_methods, set())


def _check_read(journal: Journal, owner: Any, name: str, reader: types.FrameType) -> None:
    package = reader.f_globals.get("__name__", "").rpartition(".")[0]
    if package == __package__ or (name == "__dict__" and _serves_adapter(reader)):
        return
    gaps, used = _gaps_in(journal, owner), _USED.get()
    for key in list(vars(owner)) if name == "__dict__" else [name]:
        if (gap := gaps.get(key)) is None or not gap.is_open():
            continue
        if used is not None:
            used.append(gap)
        if "is_client" in gap.change:
            continue
        # Without its client, the object is as it was before it connected, which its methods expect.
        is_unconnected = "with_client" in gap.change and reader.f_locals.get("self") is owner
        if not (names_connection(f"_{key.lstrip('_')}") and (used is not None or is_unconnected)):
            _refuse(journal, gap)


def _serves_adapter(reader: types.FrameType) -> bool:
    """Whether a snapshot has called this frame, as it calls a `__getstate__`."""
    return reader.f_back is not None and reader.f_back.f_globals.get("__package__") == __package__


def _send(journal: Journal, client: Any, send: Any, request: Any, **options: Any) -> Any:
    used, cookies = _USED.get(), []
    for part, gap in list(_gaps_in(journal, client).items()):
        if isinstance(part, str) and gap.is_open():
            _refuse(journal, gap)  # The client may read a setting by its private name.
        if not (isinstance(part, Part) and part.goes_with(request) and gap.is_open()):
            continue
        if used is not None:
            used.append(gap)
        # It might act for another user, or get an anonymous session that passes for the login.
        is_wrong = gap.change["before"] or (part.names_session() and not asks_for_login(request))
        if part.kind == "cookie" and not part.names_session():
            cookies += [gap] if used is None else []  # The response may set it again.
        elif used is None or is_wrong:
            _refuse(journal, gap)

    async def checked(response: Awaitable[Any]) -> Any:
        received = await response
        _require_closed(journal, cookies)
        return received

    if inspect.isawaitable(response := send(request, **options)):
        return checked(response)
    _require_closed(journal, cookies)
    return response
