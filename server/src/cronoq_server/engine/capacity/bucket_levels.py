"""Decides which levels of token buckets are stored, so that a failover does not refill them.

A stored level predicts later ones, since a bucket refills at a known rate, and a bucket without one
counts as full. A level is written only when the prediction is too high by more than the bucket
gains in `TOLERANCE`. It is committed with the starts that caused it, before their leases go out.

- With three tokens a day, a token is eight hours of refill, so every start is written.
- With 5 tokens a second and a burst of 20, an empty bucket lacks 4 s of refill. Nothing is written.
- With 5 tokens a second and a burst of 1000, a level is written at most once per 50 starts.

A prediction is kept as the monotonic instant at which it reaches the burst. Its row is removed
then, or at a later `Resource.kept_until`, so values that were used once leave nothing behind.

A level is *dormant* if this leader has no bucket of its name, as after a faulty configuration. Its
rate is then unknown, so it is kept for `DORMANT_KEPT`, and applies if the bucket comes back.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush

from cronoq_server.engine.core.timers import NEVER
from cronoq_server.engine.model import SECOND, Duration, Instant, Now
from cronoq_server.engine.mutations import BucketLevel, BucketsSaved
from cronoq_server.engine.placement import Resource, Resources

TOLERANCE: Duration = 10 * SECOND
"""A failover adds at most this much refill to a bucket."""

DORMANT_KEPT: Duration = 31 * 86_400 * SECOND
"""Counts from the level's own instant, and covers a monthly quota."""

STEP_REMOVALS_MAX = 1000


class BucketLevels:
    """The buckets that have a stored level."""

    def __init__(self, resources: Resources) -> None:
        self._resources = resources
        self._full_at: dict[str, Instant] = {}
        self._removals: list[tuple[Instant, str]] = []  # a heap; an entry may be too early
        self._forgotten: list[str] = []
        self._dormant: dict[str, BucketLevel] = {}

    def __len__(self) -> int:
        return len(self._full_at)

    def restore(self, levels: list[BucketLevel], now: Now) -> None:
        """Sets all buckets from the stored levels. Their sizes must have been restored."""
        resources = self._resources
        resources.advance(now.mono)
        for account in resources.all():
            if account.is_bucket:
                resources.set_level(account.name, account.capacity, 0)
        resources.unsaved.clear()
        for level in levels:
            if not self._apply(level, now):
                self._dormant[level.name] = level
                self._predict(level.name, now.mono + DORMANT_KEPT - max(0, now.wall - level.at))

    def resume(self, now: Now) -> None:
        """Applies the dormant levels of buckets that are back. Their sizes must have been set."""
        if self._dormant:
            self._resources.advance(now.mono)
            dormant = self._dormant.items()
            self._dormant = {name: one for name, one in dormant if not self._apply(one, now)}

    def _apply(self, level: BucketLevel, now: Now) -> bool:
        """Sets a bucket from its stored level; False if no bucket has that name."""
        elapsed = max(0, now.wall - level.at)
        account = self._resources.set_level(level.name, level.tokens, elapsed, is_stored=True)
        if account is None:
            return False
        self._predict(level.name, _full_at(account))
        if level.at > now.wall:
            self._resources.unsaved[account] = True  # it was written by a clock that was ahead
        return True

    def idle_dormant(self) -> list[str]:
        """The dormant levels of values that no live task needs; a value may name a customer."""
        accounts = ((name, self._resources.find(name)) for name in self._dormant if ":" in name)
        return [name for name, account in accounts if account is None or not account.refs]

    def forget_dormant(self, names: Iterable[str]) -> None:
        """Has this step remove those of these levels that are `idle_dormant`."""
        for name in filter(set(names).__contains__, self.idle_dormant()):
            self.forget(name)

    def forget(self, name: str) -> None:
        """Has this step remove the stored level of a bucket that was made full or dropped."""
        self._dormant.pop(name, None)
        if self._full_at.pop(name, None) is not None:
            self._forgotten.append(name)

    def changes(self, now: Now) -> BucketsSaved | None:
        """Returns what this step has to write, if anything."""
        unsaved, removals = self._resources.unsaved, self._removals
        if not (unsaved or self._forgotten or (removals and removals[0][0] <= now.mono)):
            return None
        levels: list[BucketLevel] = []
        for account, is_resized in unsaved.items():
            account.refill(now.mono)
            full_at, predicted = _full_at(account), self._full_at.get(account.name)
            # A stored level predicts nothing once the rate or the burst has changed.
            is_outdated = predicted is not None and (is_resized or not account.rate)
            if is_outdated or full_at - max(predicted or 0, now.mono) > TOLERANCE:
                levels.append(BucketLevel(account.name, account.available, now.wall))
                self._predict(account.name, max(full_at, now.mono + 1))
        unsaved.clear()
        full = self._take_full(now.mono)
        return BucketsSaved(tuple(levels), full) if levels or full else None

    def _predict(self, name: str, full_at: Instant) -> None:
        before = self._full_at.get(name)
        if before is None or full_at < before:
            heappush(self._removals, (full_at, name))
        self._full_at[name] = full_at

    def _take_full(self, mono: Instant) -> tuple[str, ...]:
        full = [name for name in self._forgotten if name not in self._full_at]
        self._forgotten.clear()
        removals = self._removals
        for _ in range(STEP_REMOVALS_MAX):
            if not removals or removals[0][0] > mono:
                break
            name = heappop(removals)[1]
            full_at = self._full_at.get(name)
            if full_at is None:
                continue
            if (account := self._resources.find(name)) is not None:
                full_at = max(full_at, account.kept_until)
            if full_at > mono:
                heappush(removals, (full_at, name))
            else:
                del self._full_at[name]
                self._dormant.pop(name, None)
                full.append(name)
        return tuple(full)


def _full_at(account: Resource) -> Instant:
    full_at = account.instant_of(account.capacity)
    return NEVER if full_at is None else full_at
