"""Tracks which waiting tasks of a pool are eligible to run, as a bit mask.

A *demand* is one combination of what tasks ask for: labels, kind, resources, tenant. Demands that
fit the same profiles and want the same accounts are eligible at the same times: they share one
*gate*, a bit. `open_bits` is the mask of the gates that are open: a fitting profile has a free
slot, and none of the accounts is closed. Private accounts (`name:value`), of which there may be as
many as tasks, have no part in gates: each demand counts how many of its own are shut.

Rules a change must keep:

- `open_bits` has exactly the open gates: after changing slots or accounts, call `refresh`.
- A profile that splits a gate (some of its demands fit, others do not) rebuilds all gates, and
  `must_remask` says that the masks of all queues are stale.
- Demands nobody uses are kept for a while, then dropped with their gates, so that kinds and
  values seen once do not pile up.
- Demands with the same resources are *siblings*, and share what follows from those. Kinds times
  tenants make so many demands that they come and go all the time, so a further one must be cheap.
- Nothing here refers to a task, because tasks refer to demands.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TypeAlias

import msgspec

from cronoq_server.engine.placement.resources import Needs, Resource, Resources
from cronoq_server.engine.placement.unions import UnionTree
from cronoq_server.engine.placement.worker_index import (
    HELD,
    HELD_BIT,
    Profile,
    SessionSlots,
    WorkerIndex,
)

IDLE_DEMANDS_MAX = 256

EXCLUDING_MAX = 64
"""Limit on gates that exclude sessions; beyond it, a task excludes only its last nacker."""

Excluded: TypeAlias = tuple[int, ...]
"""Numbers of excluded sessions, sorted."""

NOBODY: Excluded = ()
HOLDER: Excluded = (-1,)
"""Instead of numbers: all sessions but the one that holds a slot for the task."""

_NO_LABELS: frozenset[str] = frozenset()

_Amounts: TypeAlias = tuple[tuple[str, int], ...]
_Key: TypeAlias = tuple[tuple[str, ...], str, _Amounts, str, Excluded]
"""Labels, kind, resources, tenant and excluded sessions."""


class Gate:
    """A bit for all demands that are eligible at the same times."""

    __slots__ = ("accounts", "bit", "demands", "excluding", "fits", "index")

    def __init__(
        self, index: int, fits: int, excluding: Excluded, accounts: tuple[Resource, ...]
    ) -> None:
        self.index = index
        self.bit = 1 << index
        self.fits = fits
        self.excluding = excluding
        self.accounts = accounts
        self.demands = 0


class Demand(msgspec.Struct, gc=False, eq=False):
    """What a task asks for. The engine holds it from admission until the task's end.

    Attributes:
        excluding: The excluded sessions, or `HOLDER` if only the session that holds a slot for the
            task may have it.
        private: The accounts it wants that were made by first use.
        shut_accounts: How many of those are closed.
        is_possible: False if it asks for more of a resource than there can be.
        waiting: Its waiting tasks.
        arrived: If it wants resources, those that began to wait since the autoscaler's last sample.
    """

    gate: Gate
    pool: int = -1
    key: _Key = ((), "", (), "", NOBODY)
    labels: frozenset[str] = _NO_LABELS
    kind: str = ""
    tenant: str = ""
    excluding: Excluded = NOBODY
    needs: Needs = ()
    private: tuple[Resource, ...] = ()
    shut_accounts: int = 0
    is_possible: bool = True
    refs: int = 0
    waiting: int = 0
    arrived: int = 0

    @property
    def fits(self) -> int:
        """The bits of the profiles that may run it; none if it is not possible, or paused."""
        return self.gate.fits

    def share(self) -> None:
        """Counts one more user of a demand that is in use, as looking it up again would."""
        self.refs += 1


SHADOW = Demand(Gate(0, 0, NOBODY, ()))
"""Stands in for the demand of a task that waits behind another one of its group."""
SHADOW.gate.bit = 0


class Gates:
    """The demands and gates of one pool."""

    def __init__(self, pool: int, workers: WorkerIndex, resources: Resources) -> None:
        self._pool = pool
        self._workers = workers
        self._resources = resources
        self._demands: dict[_Key, Demand] = {}
        self._idle = 0
        self._gates: dict[tuple[int, Excluded, tuple[Resource, ...]], Gate] = {}
        self._spare_indexes: list[int] = []
        self._excluding: list[Gate] = []  # gates that pass sessions over
        self._siblings: dict[_Amounts, list[Demand]] = {}
        self._private: dict[Resource, list[list[Demand]]] = {}  # the siblings that want each
        self._leaves: dict[Resource, int] = {}  # each shared account's index in `_shut`
        self._account_bits: list[int] = []  # gates behind each account
        self.by_accounts: dict[tuple[Resource, ...], int] = {}  # gates with exactly these
        self._spare_leaves: list[int] = []
        self._shut = UnionTree()
        self.open_bits = 0  # the gates that are open
        self.free_bits = 0  # the gates with a free slot, whatever their accounts
        self._connected = 0
        self._connected_bits = 0
        self.paused_kinds: set[str] = set()  # no profile fits their demands
        self.is_full = False  # the pool is at its `max`, so only held slots are free
        self.must_remask = False
        self.label_count = 0  # of all demands

    def __iter__(self) -> Iterator[Demand]:
        return iter(self._demands.values())

    @property
    def demand_count(self) -> int:
        """How many demands it keeps."""
        return len(self._demands)

    @property
    def connected_bits(self) -> int:
        """The gates that some connected session fits, free or not."""
        connected = self._workers.connected
        if connected != self._connected:
            self._connected = connected
            self._connected_bits = 0
            for profile_index in _bits_of(connected):
                self._connected_bits |= self._workers.reaches[profile_index]
            for gate in self._excluding:
                if gate.fits & connected:
                    self._connected_bits |= gate.bit
        return self._connected_bits

    def without_worker(self) -> list[Demand]:
        """Returns the waiting demands that are paused, impossible, or fit no connected session."""
        connected = self._workers.connected
        if all(gate.fits & connected for gate in self._gates.values()):
            return []
        return [each for each in self if each.waiting and not each.gate.fits & connected]

    def unserved(self) -> Iterator[Demand]:
        """Yields the demands in use that lack only a suitable worker, whether they wait or not."""
        connected, paused = self._workers.connected, self.paused_kinds
        if not self._workers.members or all(gate.fits & connected for gate in self._gates.values()):
            return
        for each in self:
            if each.gate.fits & connected or each.excluding:  # a variant repeats another demand
                continue
            if each.refs and each.is_possible and each.kind not in paused:
                yield each

    def refresh(self) -> None:
        """Recomputes which gates are open, after slots or accounts changed."""
        bits = self._workers.reach.root
        for gate in self._excluding:
            free = gate.fits & self._workers.free
            if free and self._workers.without(free, gate.excluding):
                bits |= gate.bit
        if self.is_full:
            bits &= self._workers.reaches[HELD]
        self.free_bits = bits
        self.open_bits = bits & ~self._shut.root

    def reach_of(self, session: SessionSlots) -> int:
        """Returns the gates that a session may serve, whatever its slots and their accounts."""
        profile = session.profile
        bits = self._workers.reaches[profile.index]
        for gate in self._excluding:
            if gate.fits & profile.bit and session.number not in gate.excluding:
                bits |= gate.bit
        return bits

    def without_shut(self, bits: int) -> int:
        """Drops the gates behind a closed account."""
        return bits & ~self._shut.root

    def behind(self, account: Resource) -> int:
        """Returns the gates behind a shared account that this pool uses."""
        return self._account_bits[self._leaves[account]]

    def users(self, account: Resource) -> Iterator[Demand]:
        """Yields the demands that want a private account that this pool uses."""
        return chain.from_iterable(self._private[account])

    def find(self, key: _Key) -> Demand:
        """Returns the demand for a key, and increments its reference count."""
        demand = self._demands.get(key)
        if demand is None:
            demand = self._make(key)
        elif not demand.refs:
            self._idle -= 1
        demand.refs += 1
        return demand

    def variant(self, demand: Demand, excluding: Sequence[int]) -> Demand:
        """Returns a new reference to the same demand with other excluded sessions.

        Args:
            demand: Any variant of the demand.
            excluding: `HOLDER`, or the sessions to exclude, most recent last. If there are too many
                variants already, only the last session counts.
        """
        avoided = tuple(sorted(excluding))
        key = (*demand.key[:4], avoided)
        if len(avoided) > 1 and len(self._excluding) >= EXCLUDING_MAX and key not in self._demands:
            key = (*demand.key[:4], (excluding[-1],))
        return self.find(key)

    def release(self, demand: Demand) -> None:
        """Decrements a demand's reference count."""
        demand.refs -= 1
        assert demand.refs >= 0, demand.key
        if not demand.refs:
            self._idle += 1
            if self._idle > IDLE_DEMANDS_MAX and 2 * self._idle > len(self._demands):
                self.purge()

    def trim(self) -> None:
        """Purges sooner than `release`, still in amortized constant time."""
        if self._idle > max(IDLE_DEMANDS_MAX, len(self._demands) // 16):
            self.purge()

    def purge(self) -> None:
        """Drops the demands nobody uses, and gates and accounts with them."""
        for demand in [each for each in self._demands.values() if not each.refs]:
            del self._demands[demand.key]
            self.label_count -= len(demand.labels)
            demand.gate.demands -= 1
            if not demand.gate.demands:
                self._drop_gate(demand.gate)
        self._idle = 0
        unused: list[Resource] = []
        for siblings in list(self._siblings.values()):
            first = siblings[0]
            siblings[:] = [each for each in siblings if each.refs]
            if not siblings:
                del self._siblings[first.key[2]]
                self._resources.unneed(first.needs)
                unused += first.private
        for account in dict.fromkeys(unused):
            if users := list(filter(None, self._private[account])):
                self._private[account] = users
            else:
                del self._private[account]
                self._forget(account)

    def admit_profile(self, profile: Profile) -> None:
        """Links a new profile to the demands that it can serve."""
        fitting = Counter(each.gate for each in self if self._suits(each, profile))
        if any(count < gate.demands for gate, count in fitting.items()):
            self.refit()
            return
        for gate in fitting:
            del self._gates[(gate.fits, gate.excluding, gate.accounts)]
            gate.fits |= profile.bit
            self._gates[(gate.fits, gate.excluding, gate.accounts)] = gate
            if gate.excluding == NOBODY:
                self._workers.set_reach(
                    profile.index, self._workers.reaches[profile.index] | gate.bit
                )
        self._connected = 0
        self.refresh()

    def refit(self) -> None:
        """Rebuilds all gates: a profile split one, a resource changed its size, or a pause."""
        self.purge()
        self._workers.drop_empty()
        for gate in self._gates.values():
            self._drop_bits(gate)
        self._gates = {}
        self._spare_indexes = []
        self._excluding = []
        for demand in self._demands.values():
            demand.is_possible = _is_possible(demand.needs)
            self._enter(demand, demand.gate.accounts)
        self.must_remask = True
        self.refresh()

    def check_sizes(self) -> None:
        """Looks again at which demands ask for more than their accounts can ever hold."""
        if any(_is_possible(each.needs) != each.is_possible for each in self):
            self.refit()

    def set_paused(self, kind: str, paused: bool) -> None:
        """Shuts the demands of a kind out of all profiles, or lets them in again."""
        if paused:
            self.paused_kinds.add(kind)
        else:
            self.paused_kinds.discard(kind)
        if any(each.kind == kind for each in self):
            self.refit()

    def set_closed(self, account: Resource, closed: bool) -> Iterable[Demand]:
        """Shuts or opens the gates of all demands that want some of an account.

        Returns:
            If the account is private, one demand of each group and tenant that queues must show or
            hide now; see `task_queue`.
        """
        if account.template is None:
            leaf = self._leaves[account]
            self._shut.set(leaf, self._account_bits[leaf] if closed else 0)
            self.refresh()
            return []
        changed = {}
        for siblings in self._private[account]:
            before = siblings[0].shut_accounts
            after = before + 1 if closed else before - 1
            gate = tenant = None
            for demand in siblings:
                demand.shut_accounts = after
                if not (before and after) and (demand.gate is not gate or demand.tenant != tenant):
                    gate, tenant = demand.gate, demand.tenant
                    changed[gate, demand.private, tenant] = demand
        return changed.values()

    def _make(self, key: _Key) -> Demand:
        labels, kind, amounts, tenant, excluding = key
        siblings = self._siblings.get(amounts)
        if siblings is None:
            needs = self._resources.needs(amounts)
            private = tuple([account for account, _ in needs if account.template is not None])
            shared = tuple([account for account, _ in needs if account.template is None])
            shut, is_possible = sum([account.closed for account in private]), _is_possible(needs)
            siblings = self._siblings[amounts] = []
            for account in private:
                if account in self._private:
                    self._private[account].append(siblings)
                else:
                    self._private[account] = [siblings]
                    account.pools += (self._pool,)
        else:
            first = siblings[0]
            if tenant == first.tenant:  # equal objects would be as many more cache misses
                tenant = first.tenant
            key = (labels, kind, first.key[2], tenant, excluding)
            needs, private, shared = first.needs, first.private, first.gate.accounts
            shut, is_possible = first.shut_accounts, first.is_possible
        demand = self._demands[key] = Demand(
            gate=SHADOW.gate,
            pool=self._pool,
            key=key,
            labels=frozenset(labels) if labels else _NO_LABELS,
            kind=kind,
            tenant=tenant,
            excluding=excluding,
            needs=needs,
            private=private,
            shut_accounts=shut,
            is_possible=is_possible,
        )
        siblings.append(demand)
        self.label_count += len(demand.labels)
        self._enter(demand, shared)
        return demand

    def _enter(self, demand: Demand, shared: tuple[Resource, ...]) -> None:
        """Puts a demand behind its gate, given its shared accounts."""
        excluding = demand.excluding
        if excluding == HOLDER:
            fits, excluding = HELD_BIT, NOBODY
        else:
            fits = self._workers.fitting(demand.labels, demand.kind)
        may_start = demand.is_possible and demand.kind not in self.paused_kinds
        traits = (fits if may_start else 0, excluding, shared)
        gate = demand.gate = self._gates.get(traits) or self._make_gate(*traits)
        gate.demands += 1

    def _make_gate(self, fits: int, excluding: Excluded, accounts: tuple[Resource, ...]) -> Gate:
        self._connected = 0
        index = self._spare_indexes.pop() if self._spare_indexes else len(self._gates)
        gate = Gate(index, fits, excluding, accounts)
        self._gates[(fits, excluding, accounts)] = gate
        self.by_accounts[accounts] = self.by_accounts.get(accounts, 0) | gate.bit
        if excluding == NOBODY:
            for profile_index in _bits_of(fits):
                self._workers.set_reach(
                    profile_index, self._workers.reaches[profile_index] | gate.bit
                )
        else:
            self._excluding.append(gate)
        for account in accounts:
            leaf = self._leaf_of(account)
            self._account_bits[leaf] |= gate.bit
            if account.closed:
                self._shut.set(leaf, self._account_bits[leaf])
        self.refresh()
        return gate

    def _drop_gate(self, gate: Gate) -> None:
        del self._gates[(gate.fits, gate.excluding, gate.accounts)]
        self._drop_bits(gate)
        self._spare_indexes.append(gate.index)
        if gate.excluding != NOBODY:
            self._excluding.remove(gate)
        self.refresh()

    def _drop_bits(self, gate: Gate) -> None:
        self._connected = 0
        if others := self.by_accounts.pop(gate.accounts) & ~gate.bit:
            self.by_accounts[gate.accounts] = others
        if gate.excluding == NOBODY:
            for profile_index in _bits_of(gate.fits):
                if profile_index < len(self._workers.reaches):
                    self._workers.set_reach(
                        profile_index, self._workers.reaches[profile_index] & ~gate.bit
                    )
        for account in gate.accounts:
            leaf = self._leaves[account]
            self._account_bits[leaf] &= ~gate.bit
            if not self._account_bits[leaf]:
                self._shut.set(leaf, 0)
                self._spare_leaves.append(leaf)
                del self._leaves[account]
                self._forget(account)
            elif account.closed:
                self._shut.set(leaf, self._account_bits[leaf])

    def _leaf_of(self, account: Resource) -> int:
        leaf = self._leaves.get(account)
        if leaf is None:
            if self._spare_leaves:
                leaf = self._spare_leaves.pop()
            else:
                leaf = len(self._account_bits)
                self._account_bits.append(0)
            self._leaves[account] = leaf
            account.pools += (self._pool,)
        return leaf

    def _forget(self, account: Resource) -> None:
        account.pools = tuple(pool for pool in account.pools if pool != self._pool)

    def _suits(self, demand: Demand, profile: Profile) -> bool:
        return (
            demand.is_possible
            and demand.kind not in self.paused_kinds
            and demand.excluding != HOLDER
            and profile.fits(demand.labels, demand.kind)
        )


def _is_possible(needs: Needs) -> bool:
    return not [account for account, amount in needs if amount > account.capacity]


def _bits_of(mask: int) -> Iterator[int]:
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low
