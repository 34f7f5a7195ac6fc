"""Delivers each effect once its step is durable.

Effects are delivered in step order without yielding, so a receiver of several wakes only once.
Delivery never blocks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

from cronoq_server.engine.effects import (
    CancelAttempt,
    CaughtUpLate,
    DefaultLeftOut,
    DelayIgnored,
    Dispatch,
    Dropped,
    Effect,
    FindKeys,
    Joined,
    JournalNearlyFull,
    KindDeclared,
    MissPolicyIgnored,
    NotJoined,
    ParentForgotten,
    Publish,
    ReadJournal,
    Receipt,
    Reply,
    Results,
    Scaled,
    ScheduleRestored,
    SupersedeIgnored,
    TenantIgnored,
    Watching,
)
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.sessions import Sessions
from cronoq_server.runtime.watchers import Watchers
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)
audit_log = SafeLogger("cronoq_server.api.audit")


class EffectDelivery:
    """Routes effects to their receivers.

    Attributes:
        on_scaled: Called when a pool's desired slots change.
    """

    __slots__ = ("_handlers", "on_scaled")

    def __init__(
        self,
        inbox: Inbox,
        sessions: Sessions,
        watchers: Watchers,
        read_journal: Callable[[ReadJournal], None],
        find_keys: Callable[[FindKeys], None],
    ) -> None:
        self.on_scaled: Callable[[str, int], object] | None = None

        def to_session(effect: Any) -> None:
            sessions.deliver(effect.session, effect)

        self._handlers: dict[type, Callable[[Any], object]] = {
            CancelAttempt: to_session,
            DefaultLeftOut: functools.lru_cache(1024)(_warn_of_default),  # once for each case
            DelayIgnored: functools.lru_cache(1024)(_warn_of_delay),  # once for each kind
            Dispatch: to_session,
            Dropped: to_session,
            Joined: to_session,
            JournalNearlyFull: _warn_of_journal,
            KindDeclared: _audit_declaration,
            ScheduleRestored: _audit_declaration,
            MissPolicyIgnored: functools.lru_cache(1024)(_warn_of_on_miss),  # once for each kind
            NotJoined: to_session,
            CaughtUpLate: functools.lru_cache(1024)(_warn_of_catch_up),  # once for each schedule
            ParentForgotten: functools.lru_cache(1024)(_warn_of_parent),  # once for a fan-out
            Publish: watchers.publish,
            ReadJournal: read_journal,
            FindKeys: find_keys,
            Receipt: to_session,
            Reply: lambda effect: inbox.resolve(effect.call, effect.answer),
            Results: inbox.push,
            Scaled: self._scaled,
            SupersedeIgnored: functools.lru_cache(1024)(_warn_of_supersede),  # once for each kind
            TenantIgnored: functools.lru_cache(1024)(_warn_of_tenant),  # once for each kind
            Watching: watchers.begin,
        }

    def _scaled(self, effect: Scaled) -> None:
        if self.on_scaled is not None:
            self.on_scaled(effect.pool, effect.desired)

    def on_dispatched(self, callback: Callable[[Dispatch], object]) -> None:
        """Registers the one callback that is called with every dispatch as it is sent."""
        deliver = self._handlers[Dispatch]

        def both(effect: Dispatch) -> None:
            deliver(effect)
            callback(effect)

        self._handlers[Dispatch] = both

    def release(self, effects: Iterable[Effect]) -> bool:
        """Performs a step's effects; true if leases went out with them."""
        handlers = self._handlers
        dispatched = False
        for effect in effects:
            kind = type(effect)
            handlers[kind](effect)
            if kind is Dispatch:
                dispatched = True
        return dispatched


def _warn_of_journal(effect: JournalNearlyFull) -> None:
    log.warning(
        "the journal of task %d has %d rows and %d bytes: the task fails when it passes "
        "max_journal_rows or max_journal_bytes",
        effect.task_id,
        effect.rows,
        effect.size,
        extra={"action": "journal_nearly_full", "task_id": effect.task_id},
    )


def _warn_of_default(effect: DefaultLeftOut) -> None:
    log.warning(
        "a task of kind %r in pool %r goes without the kind's %s: %s",
        *(effect.kind, effect.pool, effect.option, effect.why),
        extra={"action": "default_left_out"},
    )


def _warn_of_delay(effect: DelayIgnored) -> None:
    log.warning(
        "a task of kind %r is due at its fixed start; its later delay or not_before has no effect",
        effect.kind,
        extra={"action": "delay_ignored"},
    )


def _warn_of_on_miss(effect: MissPolicyIgnored) -> None:
    log.warning(
        "a task of kind %r has no fixed start, so on_miss and tolerance have no effect; "
        "set start_at or start_in, or use expires_in, which also limits triggers and backfills",
        effect.kind,
        extra={"action": "on_miss_ignored"},
    )


def _warn_of_catch_up(effect: CaughtUpLate) -> None:
    log.warning(
        "schedule %r caught up an occurrence that is older than its expires_in or deadline_in, "
        "which count from now; to drop it, set on_miss to skip, with a tolerance below that limit",
        effect.schedule,
        extra={"action": "caught_up_late"},
    )


def _warn_of_parent(effect: ParentForgotten) -> None:
    log.warning(
        "a task of kind %r depends on task %d, which was pruned or deleted: its condition counts "
        "as met, however that task ended; name parents by key, or raise store.keep_finished_s",
        effect.kind,
        effect.parent,
        extra={"action": "parent_forgotten", "task_id": effect.parent},
    )


def _warn_of_supersede(effect: SupersedeIgnored) -> None:
    log.warning(
        "supersede has no effect on subtasks of kind %r; to debounce them, submit them in a step",
        effect.kind,
        extra={"action": "supersede_ignored"},
    )


def _warn_of_tenant(effect: TenantIgnored) -> None:
    log.warning(
        "a submit of kind %r created no task and got that of another tenant, which has its key; "
        "tenants share their keys, so put the tenant into the key; "
        "limits.strict_tenant_keys refuses such submits",
        effect.kind,
        extra={"action": "tenant_ignored"},
    )


def _audit_declaration(effect: KindDeclared | ScheduleRestored) -> None:
    """Writes a line as `api.access.audit` does; no call is under way when a worker declares."""
    who = effect.who
    is_kind = isinstance(effect, KindDeclared)
    operation, noun = ("declare_kinds", "kind") if is_kind else ("put_schedule", "schedule")
    audit_log.info(
        "%s %s: pool=%r %s=%r worker=%r",
        *(who.credential, operation.replace("_", " "), effect.pool, noun, effect.name, who.name),
        extra={
            "action": "change_made",
            "who": who.credential,
            "role": who.role,
            "operation": operation,
            "from": who.origin,
            "on_pool": effect.pool,
            f"on_{noun}": effect.name,
            "on_worker": who.name,
        },
    )


def awaited_calls(effects: Iterable[Effect]) -> Iterable[int]:
    """The calls that these effects would complete."""
    for effect in effects:
        if isinstance(effect, Reply | Watching) or (isinstance(effect, Results) and effect.last):
            yield effect.call


def volume(effects: Iterable[Effect]) -> int:
    """How many effects these are, each published event counting as one."""
    return sum(len(e.events) if type(e) is Publish else 1 for e in effects)
