"""Declaring and removing kinds, and the rule by which a connected worker declares again.

A record has four parts: description, options and two schemas. A declaration replaces the parts that
it states. A part is *outdated* if no connected worker states its stored value, and one states
another. It is then replaced: at once if its last worker has just closed its stream, and otherwise
after the pool's lease TTL, in which a worker whose connection broke can return.

In a rollout from version 1 to version 2:

| what happens | stored | why |
| --- | --- | --- |
| Worker A starts with version 1. | 1 | A start declares. |
| Worker B starts with version 2. | 2 | The last declaration wins. |
| The leader fails, and A reconnects first. | 2 | Outdated, but B is back within the TTL. |
| A restarts. | 1 | A start declares. |
| A stops for good. | 2 | Only B is left. |
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from cronoq_server.engine.core.records import Session
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Declared, Done, KindDeclared
from cronoq_server.engine.events import DeclareKinds, RemoveKind, WorkerJoined
from cronoq_server.engine.kinds.table import KindId, size_of
from cronoq_server.engine.memory import limits
from cronoq_server.engine.model import (
    DECLARATION_BYTES_MAX,
    Declaration,
    Declarer,
    Duration,
    ErrorReason,
    Refusal,
)
from cronoq_server.engine.mutations import DeclarationsChanged, StoredKind
from cronoq_server.engine.tasks.validation import resources_refusal

RECORDS_MAX: Final = 10_000
STORED_BYTES_MAX: Final = 32 * 1024 * 1024

_PARTS: Final = ("description", "options", "payload_schema", "result_schema")


def store_refusal(state: State) -> Refusal | None:
    """Refuses what the store would lose."""
    if state.settings.store_declarations:
        return None
    return Refusal(ErrorReason.UNSUPPORTED, "this store cannot keep declarations or paused kinds")


def pool_refusal(state: State, pool: str) -> Refusal | None:
    """Refuses a pool that does not exist."""
    if state.capacity.has_pool(pool):
        return None
    return Refusal(ErrorReason.POOL_UNKNOWN, f"pool: there is no pool {pool!r}")


def declare(unit: UnitOfWork, event: DeclareKinds) -> None:
    """Stores all declarations of a call, or none."""
    state, pool = unit.state, event.pool
    if refusal := store_refusal(state) or pool_refusal(state, pool):
        unit.reply(event.call, refusal)
        return
    room = _Room(state, pool)
    changed = []
    for index, declaration in enumerate(event.declarations):
        merged = _merged(state, pool, declaration)
        if refusal := _options_refusal(state, declaration) or room.take(merged):
            unit.reply(event.call, _within(f"kinds[{index}]", refusal))
            return
        if merged is not None:
            changed.append(merged)
    _write(unit, [_put(unit, pool, merged, event.who) for merged in changed])
    _review(unit, pool, event.declarations, _lease_ttl(state, pool))
    unit.reply(event.call, Declared(tuple(one.name for one in changed)))


def worker_joined(unit: UnitOfWork, event: WorkerJoined) -> tuple[tuple[str, Refusal], ...]:
    """Stores a worker's declarations, each on its own; returns the refused ones by name."""
    state, pool = unit.state, event.pool
    state.kinds.spellings.pop(pool, None)
    accepted: list[Declaration] = []
    refused: list[tuple[str, Refusal]] = []
    records: list[StoredKind] = []
    for declaration in event.declarations:
        merged = _merged(state, pool, declaration, keeps_stored=event.is_reconnect)
        refusal = store_refusal(state) or _options_refusal(state, declaration)
        if refusal := refusal or _Room(state, pool).take(merged):
            refused.append((declaration.name, refusal))
            continue
        accepted.append(declaration)
        if merged is not None:
            records.append(_put(unit, pool, merged, event.declarer))
    _write(unit, records)
    if accepted:
        state.kinds.join(pool, event.session, tuple(accepted), event.declarer)
        _review(unit, pool, accepted, _lease_ttl(state, pool))
    return tuple(refused)


def worker_left(unit: UnitOfWork, session: Session, *, is_clean: bool) -> None:
    """Notes that a session's stream has ended."""
    state, pool = unit.state, session.pool
    if declarations := state.kinds.leave(pool, session.number):
        # Workers leave a server that shuts down in any order, and all come back.
        is_final = is_clean and not state.workers.is_stopping
        _review(unit, pool, declarations, 0 if is_final else _lease_ttl(state, pool))


def replace_outdated(unit: UnitOfWork) -> None:
    """Declares again for connected workers where that is due."""
    state = unit.state
    records: list[StoredKind] = []
    for kind in [kind for kind, at in state.kinds.outdated.items() if at <= unit.now.mono]:
        state.kinds.set_outdated(kind, None)
        if state.workers.is_stopping:
            continue
        if (found := _replacement(state, kind)) is not None:
            merged, who = found
            if _options_refusal(state, merged) or _Room(state, kind[0]).take(merged):
                continue
            records.append(_put(unit, kind[0], merged, who))
        if _outdated_parts(state, kind):
            # Waits again, since draining workers may ask for slots again.
            state.kinds.set_outdated(kind, unit.now.mono + _lease_ttl(state, kind[0]))
    _write(unit, records)


def remove(unit: UnitOfWork, event: RemoveKind) -> None:
    """Removes a record, also one of a pool that no longer exists."""
    record = unit.state.kinds.remove((event.pool, event.name))
    if record is not None:
        unit.others.append(DeclarationsChanged(removed=(record.key,)))
    refusal = pool_refusal(unit.state, event.pool) if record is None else None
    unit.reply(event.call, refusal or Done(record is not None))


def _lease_ttl(state: State, pool: str) -> Duration:
    return state.capacity.pools[pool].settings.lease_ttl


def _review(unit: UnitOfWork, pool: str, changed: Iterable[Declaration], delay: Duration) -> None:
    """Notes which of these kinds are outdated now."""
    for declaration in changed:
        kind = (pool, declaration.name)
        is_outdated = bool(_outdated_parts(unit.state, kind))
        unit.state.kinds.set_outdated(kind, unit.now.mono + delay if is_outdated else None)


def _outdated_parts(state: State, kind: KindId) -> list[str]:
    record = state.kinds.records.get(kind)
    if record is None:
        return []
    versions = [version for version, _ in state.kinds.versions(kind)]
    outdated = []
    for part in _PARTS:
        stated = [value for one in versions if (value := getattr(one, part)) is not None]
        if stated and getattr(record.declaration, part) not in stated:
            outdated.append(part)
    return outdated


def _replacement(state: State, kind: KindId) -> tuple[Declaration, Declarer] | None:
    """The record with its outdated parts replaced, and by whom; draining workers replace none."""
    changes: dict[str, Any] = {}
    declarer, sessions = None, state.workers.sessions
    for part in _outdated_parts(state, kind):
        for version, workers in state.kinds.versions(kind):
            serving = [who for number, who in workers.items() if not sessions[number].is_draining]
            if serving and (value := getattr(version, part)) is not None:
                changes[part], declarer = value, serving[-1]
                break
    if declarer is None:
        return None
    return replace(state.kinds.records[kind].declaration, **changes), declarer


def _merged(
    state: State, pool: str, declaration: Declaration, *, keeps_stored: bool = False
) -> Declaration | None:
    """The record after a declaration; None if that changes nothing."""
    record = state.kinds.records.get((pool, declaration.name))
    if record is None:
        return declaration
    stored = record.declaration
    base, winner = (declaration, stored) if keeps_stored else (stored, declaration)
    stated = {part: value for part in _PARTS if (value := getattr(winner, part)) is not None}
    merged = replace(base, **stated)
    return None if merged == stored else merged


def _put(unit: UnitOfWork, pool: str, declaration: Declaration, who: Declarer) -> StoredKind:
    record = StoredKind(pool, declaration, who.name, who.sdk, unit.now.wall)
    unit.state.kinds.put(record)
    unit.effects.append(KindDeclared(pool, declaration.name, who))
    return record


def _write(unit: UnitOfWork, records: list[StoredKind]) -> None:
    """One mutation for all, since each costs a round trip to the database."""
    if records:
        unit.others.append(DeclarationsChanged(tuple(records)))


def _options_refusal(state: State, declaration: Declaration) -> Refusal | None:
    options = declaration.options
    if options is None or (refusal := resources_refusal(state, options)) is None:
        return None
    return Refusal(refusal.reason, f"options.{refusal.message}", (("field", "options.resources"),))


def _within(outer: str, refusal: Refusal) -> Refusal:
    """Puts a prefix on the field that a refusal names, if it names one."""
    details = dict(refusal.details)
    if "field" not in details:
        return refusal
    details["field"] = f"{outer}.{details['field']}"
    return Refusal(refusal.reason, f"{outer}.{refusal.message}", tuple(details.items()))


class _Room:
    """What is left of the limits while the records of one call are checked."""

    def __init__(self, state: State, pool: str) -> None:
        self._state = state
        self._pool = pool
        self._records = len(state.kinds.records)
        self._bytes = state.kinds.stored_bytes

    def take(self, merged: Declaration | None) -> Refusal | None:
        """Counts a new version of a record, if there is one; refuses it if it passes a limit."""
        if merged is None:
            return None
        old, size = self._state.kinds.records.get((self._pool, merged.name)), size_of(merged)
        growth = size - (0 if old is None else size_of(old.declaration))
        self._records += old is None
        self._bytes += growth
        if size > DECLARATION_BYTES_MAX:
            text = f"the record would have {size} bytes"
            return _too_large(_largest_part(merged), text, DECLARATION_BYTES_MAX)
        if self._records > RECORDS_MAX:
            return _too_large("name", "there would be too many declared kinds", RECORDS_MAX)
        if self._bytes > STORED_BYTES_MAX:
            text = f"all records would have {self._bytes} bytes"
            return _too_large(_largest_part(merged), text, STORED_BYTES_MAX)
        # A new version is not offered again, so a refusal would leave the old one for good.
        if old is None and limits.is_overdrawn(self._state):
            return limits.full_refusal(self._state)
        return None


def _largest_part(declaration: Declaration) -> str:
    texts: Sequence[str] = ("description", "payload_schema", "result_schema")
    return max(texts, key=lambda part: len(getattr(declaration, part) or ""))


def _too_large(field: str, problem: str, limit: int) -> Refusal:
    details = (("field", field), ("limit", str(limit)))
    return Refusal(ErrorReason.TOO_LARGE, f"{field}: {problem}, the limit is {limit}", details)
