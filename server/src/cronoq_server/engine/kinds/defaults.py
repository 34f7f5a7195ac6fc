"""Fills the options that a task leaves unset from those that its kind declares.

A default that would make a task invalid, or expire before it is due, is left out and reported.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from cronoq_server.engine.core.policies import max_backoff_of
from cronoq_server.engine.core.state import State
from cronoq_server.engine.effects import DefaultLeftOut
from cronoq_server.engine.model import Duration, Instant, RetryPolicy, TaskSpec

_IF_NONE: Final = ("timeout", "duration_hint")
_IF_EMPTY: Final = ("labels", "tags", "sequence")


class KindDefaults:
    """A view of the current defaults, for use between two steps or within one.

    Attributes:
        options: By pool and name, of the kinds that declare any.
    """

    __slots__ = ("_report", "_state", "_wall", "options")

    def __init__(
        self, state: State, wall: Instant, report: Callable[[DefaultLeftOut], object] | None = None
    ) -> None:
        self._report = report
        self._state = state
        self._wall = wall
        self.options = state.kinds.options

    def at(self, wall: Instant) -> KindDefaults:
        """The same defaults, for tasks whose relative times count from `wall`."""
        return KindDefaults(self._state, wall, self._report)

    def fill(self, spec: TaskSpec, has_priority: bool) -> TaskSpec:
        """A spec with its kind's defaults; `has_priority` says whether it states its priority."""
        options = self.options.get((spec.pool, spec.kind))
        if options is None:
            return spec
        return replace(spec, **self.changes(options, spec, has_priority))

    def changes(self, options: TaskSpec, spec: TaskSpec, has_priority: bool) -> dict[str, Any]:
        """The attributes of a spec that these options change.

        Of the spec's labels, tags and sequence, only whether it has any matters.
        """
        changes: dict[str, Any] = {}
        for name in _IF_NONE:
            if (value := getattr(options, name)) is not None and getattr(spec, name) is None:
                changes[name] = value
        for name in _IF_EMPTY:
            if (value := getattr(options, name)) and not getattr(spec, name):
                changes[name] = value
        if options.priority and not has_priority:
            changes["priority"] = options.priority
        has_deadline = spec.deadline_in is not None or spec.deadline_at is not None
        if options.deadline_in is not None and not has_deadline:
            changes["deadline_in"] = options.deadline_in
        if options.retry is not None:
            changes["retry"] = _retry(spec.retry, options.retry)
        if options.resources:
            changes["resources"] = self._resources(spec, options)
        has_sequence = spec.sequence or options.sequence
        if options.supersede and not spec.supersede:
            if not has_sequence:
                self.left_out(spec, "supersede", "it has no sequence")
            elif spec.dependencies:
                self.left_out(spec, "supersede", "it has dependencies")
            else:
                changes["supersede"] = options.supersede
        if options.hold_on_failure:
            if not has_sequence:
                self.left_out(spec, "hold_on_failure", "it has no sequence")
            elif not self._state.settings.store_holds:
                self.left_out(spec, "hold_on_failure", "the store keeps no holds")
            else:
                changes["hold_on_failure"] = True
        if spec.start_at is None and spec.start_in is None:
            self._add_delays(changes, options, spec)
        self._add_expiry(changes, options, spec)
        return changes

    def sequences(self, pool: str) -> dict[str, tuple[str, bool]]:
        """The sequence and the hold of each kind of a pool that declares either."""
        return {
            kind: (options.sequence, options.hold_on_failure and self._state.settings.store_holds)
            for (its_pool, kind), options in self.options.items()
            if its_pool == pool and (options.sequence or options.hold_on_failure)
        }

    def left_out(self, spec: TaskSpec, option: str, why: str) -> None:
        """Reports that a task does not get this default."""
        if self._report is not None:
            self._report(DefaultLeftOut(spec.pool, spec.kind, option, why))

    def _resources(self, spec: TaskSpec, options: TaskSpec) -> tuple[tuple[str, int], ...]:
        """A resource may have been removed, shrunk or made `per_value` since it was declared."""
        capacity, amounts = self._state.capacity, dict(spec.resources)
        for declared, amount in options.resources:
            name = capacity.resources.account_name(declared)
            rules = capacity.resources.rules_of(name)
            if name in map(capacity.resources.account_name, amounts) or (
                name == f"{declared}:" and any(own.startswith(name) for own in amounts)
            ):
                continue
            if rules is None or rules.name in capacity.orphans:
                self.left_out(spec, f"resource {name!r}", "that no longer exists")
                continue
            amounts[name] = min(amount, capacity.largest_request(name, rules)) if amount > 1 else 1
            if amounts[name] < amount:
                why = f"it gets {amounts[name]}, the most that the resource can hold"
                self.left_out(spec, f"amount of {amount} for resource {name!r}", why)
        return tuple(sorted(amounts.items()))

    def _add_delays(self, changes: dict[str, Any], options: TaskSpec, spec: TaskSpec) -> None:
        delay = spec.delay
        if options.delay is not None and delay is None and spec.not_before is None:
            # A task's own `max_delay` is invalid without a delay.
            if spec.max_delay is None and _expires_first(spec.expires_in, options.delay):
                self.left_out(spec, "delay", "it would expire before it is due")
            else:
                delay = changes["delay"] = options.delay
        if options.max_delay is None or spec.max_delay is not None:
            return
        is_delayed = delay is not None or spec.not_before is not None
        supersedes = spec.supersede or "supersede" in changes
        if supersedes and options.max_delay < (delay or 0):
            self.left_out(spec, "max_delay", "its delay is longer")
        elif supersedes and is_delayed:
            changes["max_delay"] = options.max_delay

    def _add_expiry(self, changes: dict[str, Any], options: TaskSpec, spec: TaskSpec) -> None:
        if options.expires_in is None or spec.expires_in is not None:
            return
        if _expires_first(options.expires_in, _due_in(replace(spec, **changes), self._wall)):
            self.left_out(spec, "expires_in", "it would expire before it is due")
        else:
            changes["expires_in"] = options.expires_in


def _due_in(spec: TaskSpec, wall: Instant) -> Duration:
    if spec.start_at is not None:
        return spec.start_at - wall
    if spec.start_in is not None:
        return spec.start_in
    wait = (spec.delay or 0) if spec.not_before is None else spec.not_before - wall
    return wait if spec.max_delay is None else min(wait, spec.max_delay)


def _expires_first(expires_in: Duration | None, due_in: Duration) -> bool:
    return expires_in is not None and due_in > 0 and expires_in <= due_in


def _retry(own: RetryPolicy | None, declared: RetryPolicy) -> RetryPolicy:
    """What both leave at zero stays so, and is later taken from the pool."""
    if own is None:
        return declared
    on_jitter = declared if own.inherit_jitter else own
    return RetryPolicy(
        max_attempts=own.max_attempts or declared.max_attempts,
        initial_backoff=own.initial_backoff or declared.initial_backoff,
        multiplier=own.multiplier or declared.multiplier,
        max_backoff=max_backoff_of(own, declared.max_backoff),
        jitter=on_jitter.jitter,
        inherit_jitter=on_jitter.inherit_jitter,
    )
