"""Resource accounting: semaphores and token buckets.

Rules a change must keep:

- Integers only. A semaphore counts permits, a bucket nano-tokens and the remainder of its
  last refill, so no refill is ever lost to rounding.
- A task acquires all its resources or none, and a semaphore gets back exactly what was
  taken. Tokens return only with time, unless a placement is undone.
- Buckets know only the monotonic clock. They start full, unless `set_level` is called.
- Nothing here refers to a task, a queue or a pool: tasks are untracked by the garbage collector,
  and a path from here back to them would keep a whole dead engine alive.

This module does not know who waits, nor in which order: that is `placement`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from heapq import heappop, heappush
from typing import TypeAlias

import msgspec

NANO = 1_000_000_000


class ResourceRules(msgspec.Struct, frozen=True):
    """One configured resource: a semaphore if `permits` is given, else a token bucket.

    Args:
        name: Name that tasks use; with `per_value` they use `name:value`.
        permits: Size of a semaphore, at least 0; None for a bucket.
        rate: Nano-tokens a bucket gains per second, at least 0.
        burst: Whole tokens a bucket can hold, at least 0.
        per_value: True if each `name:value` is a counter of its own.
    """

    name: str
    permits: int | None = None
    rate: int = 0
    burst: int = 0
    per_value: bool = False


class Resource:
    """One account. Amounts are in permits, or in nano-tokens for a bucket.

    `one` is the size of a whole permit or token in these amounts; `waiting` counts the waiting
    tasks that want some; `pools` numbers the pools whose tasks may want some; `closed` says that
    placement starts no task that needs it for now. A semaphore that is known only from a stored
    branch has an empty name, and `stored_digest` instead.
    """

    __slots__ = (
        "available",
        "capacity",
        "claimed",
        "closed",
        "drop_at",
        "is_bucket",
        "kept_until",
        "name",
        "one",
        "pools",
        "rate",
        "refilled_at",
        "refs",
        "remainder",
        "stored_digest",
        "template",
        "waiting",
        "withheld",
    )

    def __init__(self, name: str, rules: ResourceRules, mono: int, template: str | None) -> None:
        self.name = name
        self.stored_digest = b""
        self.is_bucket = rules.permits is None
        self.one = NANO if rules.permits is None else 1
        self.capacity = rules.burst * NANO if rules.permits is None else rules.permits
        self.available = self.capacity
        self.rate = rules.rate
        self.remainder = 0
        self.refilled_at = mono
        self.waiting = 0
        self.refs = 0
        self.template = template
        self.pools: tuple[int, ...] = ()
        self.claimed = False
        self.closed = False
        self.withheld = 0  # how many bulk cancels keep it closed
        # A lowered burst makes a value full early. If it were dropped then, it would get its spent
        # tokens back when the burst is restored.
        self.kept_until = 0
        self.drop_at = 0  # when `Resources.advance` next tries to drop it

    @property
    def digest(self) -> bytes:
        """Stands for its name in a stored branch, which may outlast the erasure of a value."""
        return self.stored_digest or _digest(self.name)

    @property
    def is_private(self) -> bool:
        """Whether it counts one value of a resource, `name:value`."""
        return self.template is not None

    @property
    def held(self) -> int:
        """What running attempts have of a semaphore."""
        return 0 if self.is_bucket else self.capacity - self.available

    def refill(self, mono: int) -> None:
        """Adds what a bucket has gained since the last refill, up to its burst."""
        elapsed = mono - self.refilled_at
        if elapsed <= 0:
            return
        self.refilled_at = mono
        if self.available >= self.capacity:
            self.remainder = 0
            return
        gained, self.remainder = divmod(elapsed * self.rate + self.remainder, NANO)
        self.available += gained
        if self.available >= self.capacity:
            self.available = self.capacity
            self.remainder = 0

    def resize_bucket(self, rules: ResourceRules, mono: int, usual_rate: int) -> None:
        """Gives a bucket another rate and burst from `mono` on.

        If it has no rate so far, `usual_rate` determines `kept_until`.
        """
        self.refill(mono)
        if self.is_private and rules.burst * NANO < self.capacity:
            self.rate = self.rate or usual_rate
            self.kept_until = max(self.kept_until, self.instant_of(self.capacity) or 0)
        self.rate = rules.rate
        self.capacity = rules.burst * NANO
        self.available = min(self.available, self.capacity)

    def instant_of(self, amount: int) -> int | None:
        """Returns the monotonic instant at which a bucket holds `amount`, None for never."""
        lacking = amount - self.available
        if lacking <= 0:
            return self.refilled_at
        if not self.rate or amount > self.capacity:
            return None
        return self.refilled_at - (self.remainder - lacking * NANO) // self.rate


Needs: TypeAlias = tuple[tuple[Resource, int], ...]


def _digest(name: str) -> bytes:
    return blake2b(ascii(name).encode(), digest_size=16).digest()


class Resources:
    """All accounts of one engine, by name."""

    def __init__(self, rules: Iterable[ResourceRules] = (), mono: int = 0) -> None:
        self._rules: dict[str, ResourceRules] = {}
        self._initial_rules: dict[str, ResourceRules] = {}  # before any resize
        self._accounts: dict[str, Resource] = {}
        self._unnamed: dict[bytes, Resource] = {}  # by digest, until their names come up
        self._value_rules: dict[str, ResourceRules] = {}  # of values with a size of their own
        self._mono = mono
        # Accounts whose amounts changed other than by take(): placement looks at them again.
        self.touched: list[Resource] = []
        # Buckets drawn from (False), or resized or refunded (True), since their levels were saved.
        self.unsaved: dict[Resource, bool] = {}
        self._filling: list[tuple[int, str]] = []  # unused buckets, by the instant they are full
        self._forgotten: dict[bytes, Resource] = {}  # see `forget_names`
        self._forgotten_filling: list[tuple[int, bytes]] = []  # as `_filling`, by digest
        for rule in rules:
            self.add(rule)

    def rules_of(self, name: str) -> ResourceRules | None:
        """Returns the rules that `name` or `name:value` falls under, None if there are none."""
        if name in self._value_rules:
            return self._value_rules[name]
        rules = self._rules.get(name)
        if rules is not None:
            return None if rules.per_value else rules
        colon = name.find(":")
        while colon > 0:
            rules = self._rules.get(name[:colon])
            if rules is not None and rules.per_value:
                return rules
            colon = name.find(":", colon + 1)
        return None

    def account_name(self, name: str) -> str:
        """The account for a task's resource, which may have gained or lost `per_value` since.

        The plain name and the empty value stand for each other.
        """
        rules = self._rules.get(name)
        if rules is None and name.endswith(":") and self.rules_of(name) is None:
            return name[:-1] if name[:-1] in self._rules else name
        return f"{name}:" if rules is not None and rules.per_value else name

    def add(self, rules: ResourceRules) -> None:
        """Adds a resource."""
        self._rules[rules.name] = self._initial_rules[rules.name] = rules
        if not rules.per_value:
            self._open_account(rules.name, rules, None)

    def remove(self, name: str) -> None:
        """Removes a resource that has no values, and that no demand refers to."""
        del self._rules[name], self._initial_rules[name], self._accounts[name]

    @property
    def mono(self) -> int:
        """The latest monotonic instant passed to `advance`."""
        return self._mono

    @property
    def account_count(self) -> int:
        """How many accounts there are."""
        return len(self._accounts)

    def configured(self, name: str) -> ResourceRules | None:
        """Returns the rules configured under exactly this name, as they are now."""
        return self._rules.get(name)

    def all_rules(self) -> list[ResourceRules]:
        """Returns the rules of every configured resource, as they are now."""
        return list(self._rules.values())

    def find(self, name: str) -> Resource | None:
        """Returns the account of that exact name, None if it is unknown or not in use."""
        return self._accounts.get(name)

    def all(self) -> list[Resource]:
        """Returns every account, configured ones first, then those made by first use."""
        return list(self._accounts.values())

    def unnamed_values(self) -> list[Resource]:
        """Returns the values of semaphores that are known only from stored branches."""
        # A resource may have become a bucket since the branch was stored.
        semaphores = {name for name, rules in self._rules.items() if rules.permits is not None}
        return [one for one in self._unnamed.values() if one.template in semaphores]

    def needs(self, amounts: Iterable[tuple[str, int]]) -> Needs:
        """Resolves names and amounts to accounts to take from, sorted by name.

        Each account counts one more user until `unneed` gives it back.

        Raises:
            KeyError: A name is not configured; admission has to check with `rules_of`.
        """
        found = []
        for name, amount in sorted(amounts):
            if not amount:
                continue
            account = self._accounts.get(name)
            if account is None:
                value = self.account_name(name)
                rules = self.rules_of(value)
                if rules is None:
                    raise KeyError(name)
                account = self._accounts.get(value) or self._open_account(value, rules, rules.name)
            account.refs += 1
            found.append((account, amount * account.one))
        return tuple(found)

    def occupy_stored(
        self,
        permits: Iterable[tuple[bytes, int]],
        templates: Iterable[str | None],
        known: Mapping[bytes, Resource],
    ) -> Needs:
        """`needs` and `occupy` for amounts by digest; `known` has `all` accounts by theirs."""
        found, remaining = [], iter(templates)
        for digest, amount in permits:
            template = next(remaining, None)
            account = known.get(digest) or self._unnamed.get(digest)
            if account is None:
                account = self._unnamed[digest] = Resource("", ResourceRules("", 0), 0, template)
                account.stored_digest = digest
            if not account.is_bucket:
                account.refs += 1
                account.available -= amount
                found.append((account, amount))
                if account.name:
                    self.touched.append(account)
        return tuple(found)

    def unneed(self, needs: Needs) -> None:
        """Releases what `needs` returned; an idle account made by first use is dropped."""
        for account, _ in needs:
            account.refs -= 1
            if not account.refs:
                self._drop_if_idle(account)

    def take(self, needs: Needs) -> None:
        """Takes all amounts; the caller has checked that they are there."""
        for account, amount in needs:
            account.available -= amount
            assert account.available >= 0, account.name
            if account.is_bucket:
                self.unsaved.setdefault(account, False)

    def set_level(
        self, name: str, tokens: int, elapsed: int, *, is_stored: bool = False
    ) -> Resource | None:
        """Sets a bucket to the nano-tokens that it held `elapsed` nanoseconds ago, and refills it.

        With `is_stored`, a value is kept until it would have reached its configured burst.

        Returns:
            Its account; None if no bucket has this name.
        """
        rules = self.rules_of(name)
        if rules is None or rules.permits is not None:
            return None
        account = self._accounts.get(name) or self._open_account(name, rules, rules.name)
        account.available = min(max(0, tokens), account.capacity)
        account.remainder = 0
        account.refilled_at = self._mono - elapsed
        account.kept_until = 0
        initial = self._initial_rules[rules.name]
        if is_stored and account.is_private and initial.rate and rules.burst < initial.burst:
            lacking = initial.burst * NANO - account.available
            account.kept_until = account.refilled_at + lacking * NANO // initial.rate
        account.refill(self._mono)
        if account.closed or account.available < account.one:
            self.touched.append(account)
        if not account.refs:
            self._drop_if_idle(account)
        return account

    def occupy(self, needs: Needs) -> None:
        """Takes permits for a handler that already runs, even beyond a semaphore's size."""
        for account, amount in needs:
            if not account.is_bucket:
                account.available -= amount
                self.touched.append(account)

    def give(self, needs: Needs) -> None:
        """Gives semaphores back what one `take` took."""
        for account, amount in needs:
            if account.is_bucket:
                continue
            account.available += amount
            assert account.available <= account.capacity, account.name
            if account.closed:
                self.touched.append(account)

    def refund(self, needs: Needs) -> None:
        """Gives buckets back what a `take` took at this same instant."""
        for account, amount in needs:
            if account.is_bucket:
                account.available += amount
                self.touched.append(account)

    def refund_since(self, needs: Needs, taken_at: int, mono: int) -> None:
        """Gives buckets back what an earlier `take` took, less their refill since then.

        Without that `take`, a bucket might have been full and gained nothing.
        """
        for account, amount in needs:
            owed = amount - (mono - taken_at) * account.rate // NANO
            if account.is_bucket and owed > 0:
                account.refill(mono)
                account.available = min(account.available + owed, account.capacity)
                self.unsaved[account] = True
                self.touched.append(account)

    def withhold(self, account: Resource) -> None:
        """Closes an account until `stop_withholding`."""
        account.refs += 1
        account.withheld += 1
        self.touched.append(account)

    def stop_withholding(self, account: Resource) -> None:
        """Ends one `withhold`."""
        account.withheld -= 1
        self.touched.append(account)
        self.unneed(((account, 0),))

    def advance(self, mono: int) -> None:
        """Notes the monotonic time; new buckets count from here, unused full ones are dropped."""
        if mono > self._mono:
            self._mono = mono
        while self._filling and self._filling[0][0] <= self._mono:
            account = self._accounts.get(heappop(self._filling)[1])
            if account is not None and not account.refs:
                self._drop_if_idle(account)
        while self._forgotten_filling and self._forgotten_filling[0][0] <= self._mono:
            self._drop_forgotten_once_full(heappop(self._forgotten_filling)[1])

    def resize(
        self,
        name: str,
        mono: int,
        *,
        permits: int | None = None,
        rate: int | None = None,
        burst: int | None = None,
    ) -> bool:
        """Changes a configured resource, with its values that have no own size; or one value.

        Permits already held are not revoked: a semaphore that shrank gives none until enough came
        back.

        Returns:
            False if there is no such resource.
        """
        rules = self._rules.get(name) or self.rules_of(name)
        if rules is None:
            return False
        if rules.permits is not None:
            permits = rules.permits if permits is None else permits
            changed = msgspec.structs.replace(rules, permits=permits)
        else:
            changed = msgspec.structs.replace(
                rules,
                rate=rules.rate if rate is None else rate,
                burst=rules.burst if burst is None else burst,
            )
        if name != rules.name:
            self._value_rules[name] = changed
            value = self._accounts.get(name) or self._open_account(name, changed, rules.name)
            self._resize_account(value, changed, mono)
            return True
        self._rules[name] = changed
        for account in self._accounts.values():
            if name in (account.name, account.template) and account.name not in self._value_rules:
                self._resize_account(account, changed, mono)
        for kept in self._forgotten.values():
            if kept.template == name:
                kept.resize_bucket(changed, mono, self._initial_rules[name].rate)
        return True

    def forget_size(self, name: str) -> None:
        """Lets a value follow its resource again; the caller has resized it to match."""
        if self._value_rules.pop(name, None) is not None and not self._accounts[name].refs:
            self._drop_if_idle(self._accounts[name])

    def is_idle_bucket(self, account: Resource) -> bool:
        """Whether an account of a value exists only because it is still refilling."""
        is_needed = account.refs or account.name in self._value_rules
        return account.is_bucket and account.is_private and not is_needed

    def forget_names(self, names: Iterable[str]) -> list[str]:
        """Drops those that are idle buckets, and returns them.

        Each level is kept under a digest of the name, where the bucket's next use finds it.
        """
        for digest, kept in list(self._forgotten.items()):
            if self._needed_until(kept) == self._mono:
                del self._forgotten[digest]
        dropped = []
        for name in names:
            account = self._accounts.get(name)
            if account is not None and self.is_idle_bucket(account):
                del self._accounts[name]
                self.unsaved.pop(account, None)
                rules = ResourceRules("", rate=account.rate, burst=account.capacity // NANO)
                kept = Resource("", rules, account.refilled_at, account.template)
                kept.available, kept.remainder = account.available, account.remainder
                kept.kept_until = account.kept_until
                self._forgotten[account.digest] = kept
                self._drop_forgotten_once_full(account.digest)
                dropped.append(name)
        return dropped

    def _drop_forgotten_once_full(self, digest: bytes) -> None:
        if (kept := self._forgotten.get(digest)) is None:
            return
        until = self._needed_until(kept)
        if until == self._mono:
            del self._forgotten[digest]
        elif until is not None:
            heappush(self._forgotten_filling, (until, digest))

    def _needed_until(self, bucket: Resource) -> int | None:
        """When an unused bucket may be dropped: now at the earliest, None for never."""
        bucket.refill(self._mono)
        is_full = bucket.available >= bucket.capacity
        full_at = self._mono if is_full else bucket.instant_of(bucket.capacity)
        return None if full_at is None else max(full_at, bucket.kept_until)

    def _resize_account(self, account: Resource, rules: ResourceRules, mono: int) -> None:
        if rules.permits is not None:
            account.available = rules.permits - account.held
            account.capacity = rules.permits
        else:
            account.resize_bucket(rules, mono, self._initial_rules[rules.name].rate)
            self.unsaved[account] = True
        self.touched.append(account)

    def _open_account(self, name: str, rules: ResourceRules, template: str | None) -> Resource:
        account = Resource(name, rules, self._mono, template)
        if self._unnamed and not account.is_bucket and account.digest in self._unnamed:
            size, account = account.capacity, self._unnamed.pop(account.digest)
            account.name, account.template, account.capacity = name, template, size
            account.available += size
        self._accounts[name] = account
        if self._forgotten and (kept := self._forgotten.pop(_digest(name), None)):
            kept.refill(self._mono)
            account.kept_until = kept.kept_until
            if kept.available < min(kept.capacity, account.capacity):
                account.available, account.remainder = kept.available, kept.remainder
                self.unsaved[account] = False
        if account.available < account.one:
            self.touched.append(account)
        return account

    def _drop_if_idle(self, account: Resource) -> None:
        """Drops an account made by first use, unless that would forget what was taken."""
        if not account.name:
            self._unnamed.pop(account.digest, None)
            return
        if account.template is None or account.held or account.name in self._value_rules:
            return
        if account.is_bucket and (until := self._needed_until(account)) != self._mono:
            # An earlier entry is enough; one for each use would pile up.
            if until is not None and not self._mono < account.drop_at <= until:
                account.drop_at = until
                heappush(self._filling, (until, account.name))
            return
        del self._accounts[account.name]
