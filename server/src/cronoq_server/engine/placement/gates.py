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
- Nothing here refers to a task, because tasks refer to demands.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeAlias

from cronoq_server.engine.placement.resources import Needs, Resource, Resources
from cronoq_server.engine.placement.unions import UnionTree
from cronoq_server.engine.placement.worker_index import HELD_BIT, Profile, WorkerIndex

IDLE_DEMANDS_MAX = 256

EXCLUDING_MAX = 64
"""Limit on gates that exclude sessions; beyond it, a task excludes only its last nacker."""

Excluded: TypeAlias = tuple[int, ...]
"""Numbers of excluded sessions, sorted."""

NOBODY: Excluded = ()
HOLDER: Excluded = (-1,)
"""Instead of numbers: all sessions but the one that holds a slot for the task."""

_NO_LABELS: frozenset[str] = frozenset()

_Key: TypeAlias = tuple[tuple[str, ...], str, tuple[tuple[str, int], ...], str, Excluded]


class Demand:
    """What a task asks for. The engine holds it from admission until the task's end.

    `fits` has the bits of the profiles that may run it; none if it asks for more of a resource than
    there can be. `private` are the accounts it wants that were made by first use, of which
    `shut_accounts` are closed. `excluding` are the excluded sessions, or `HOLDER` if only the
    session that holds a slot for the task may have it.
    """

    __slots__ = ("arrived", "excluding", "fits", "gate", "is_possible", "key", "kind", "labels",
                 "needs", "pool", "private", "refs", "shut_accounts", "tenant",
                 "waiting")  # fmt: skip

    gate: Gate

    def __init__(self, pool: int, key: _Key, needs: Needs) -> None:
        self.pool = pool
        self.key = key
        self.labels = frozenset(key[0]) if key[0] else _NO_LABELS
        self.kind = key[1]
        self.tenant = key[3]
        self.excluding = key[4]
        self.needs = needs
        self.fits = 0
        self.refs = 0
        # Counted for the autoscaler, and only if it wants resources:
        self.waiting = 0
        self.arrived = 0  # since the last sample
        self.is_possible = True
        self.private: tuple[Resource, ...] = ()
        self.shut_accounts = 0
        for account, _ in needs:
            if account.template is not None:
                self.private += (account,)
                self.shut_accounts += account.closed

    def share(self) -> None:
        """Counts one more user of a demand that is in use, as looking it up again would."""
        self.refs += 1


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


SHADOW = Demand(-1, ((), "", (), "", NOBODY), ())
"""Stands in for the demand of a task that waits behind another one that asks for the same."""
SHADOW.gate = Gate(0, 0, NOBODY, ())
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
        self._spare: list[int] = []
        self._excluding: list[Gate] = []  # gates that pass sessions over
        self._private: dict[Resource, list[Demand]] = {}
        self._places: dict[Resource, int] = {}  # of shared accounts in the next three
        self._account_bits: list[int] = []  # gates behind each account
        self._account_spare: list[int] = []
        self._shut = UnionTree()
        self.open_bits = 0  # the gates that are open
        self._connected = 0
        self._connected_bits = 0
        self.must_remask = False

    def __iter__(self) -> Iterator[Demand]:
        return iter(self._demands.values())

    @property
    def connected_bits(self) -> int:
        """The gates that some connected session fits, free or not."""
        connected = self._workers.connected
        if connected != self._connected:
            self._connected = connected
            self._connected_bits = 0
            for at in _bits_of(connected):
                self._connected_bits |= self._workers.reaches[at]
            for gate in self._excluding:
                if gate.fits & connected:
                    self._connected_bits |= gate.bit
        return self._connected_bits

    def refresh(self) -> None:
        """Recomputes which gates are open, after slots or accounts changed."""
        bits = self._workers.reach.root
        for gate in self._excluding:
            free = gate.fits & self._workers.free
            if free and self._workers.without(free, gate.excluding):
                bits |= gate.bit
        self.open_bits = bits & ~self._shut.root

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

    def purge(self) -> None:
        """Drops the demands nobody uses, and gates and accounts with them."""
        for demand in [each for each in self._demands.values() if not each.refs]:
            del self._demands[demand.key]
            self._leave(demand)
            self._resources.unneed(demand.needs)
        self._idle = 0

    def admit_profile(self, profile: Profile) -> None:
        """Links a new profile to the demands that it can serve."""
        fitting: dict[Gate, list[Demand]] = {}
        for demand in self._demands.values():
            if self._suits(demand, profile):
                fitting.setdefault(demand.gate, []).append(demand)
        if any(len(demands) < gate.demands for gate, demands in fitting.items()):
            self.refit()
            return
        for gate, demands in fitting.items():
            del self._gates[(gate.fits, gate.excluding, gate.accounts)]
            for demand in demands:
                demand.fits |= profile.bit
            gate.fits |= profile.bit
            self._gates[(gate.fits, gate.excluding, gate.accounts)] = gate
            if gate.excluding == NOBODY:
                self._workers.set_reach(
                    profile.index, self._workers.reaches[profile.index] | gate.bit
                )
        self._connected = 0
        self.refresh()

    def refit(self) -> None:
        """Rebuilds all gates: a profile split one, or a resource changed its size."""
        self.purge()
        self._workers.drop_empty()
        for gate in self._gates.values():
            self._drop_bits(gate)
        self._gates = {}
        self._spare = []
        self._excluding = []
        for demand in self._demands.values():
            self._enter(demand)
        self.must_remask = True
        self.refresh()

    def check_sizes(self) -> None:
        """Looks again at which demands ask for more than their accounts can ever hold."""
        if any(_is_possible(demand) != demand.is_possible for demand in self._demands.values()):
            self.refit()

    def set_closed(self, account: Resource, closed: bool) -> list[Demand]:
        """Shuts or opens the gates of all demands that want some of an account.

        Returns:
            If the account is private, the demands that queues must show or hide now.
        """
        if account.template is None:
            place = self._places[account]
            self._shut.set(place, self._account_bits[place] if closed else 0)
            self.refresh()
            return []
        changed = []
        for demand in self._private[account]:
            before = demand.shut_accounts
            demand.shut_accounts = before + 1 if closed else before - 1
            if not before or not demand.shut_accounts:
                changed.append(demand)
        return changed

    def _make(self, key: _Key) -> Demand:
        demand = Demand(self._pool, key, self._resources.needs(key[2]))
        self._demands[key] = demand
        for account in demand.private:
            if account not in self._private:
                self._private[account] = []
                account.pools += (self._pool,)
            self._private[account].append(demand)
        self._enter(demand)
        return demand

    def _enter(self, demand: Demand) -> None:
        demand.is_possible = _is_possible(demand)
        if not demand.is_possible:
            fits = 0
        elif demand.excluding == HOLDER:
            fits = HELD_BIT
        else:
            fits = self._workers.fitting(demand.labels, demand.kind)
        demand.fits = fits
        accounts = tuple([account for account, _ in demand.needs if account.template is None])
        excluding = NOBODY if demand.excluding == HOLDER else demand.excluding
        gate = self._gates.get((fits, excluding, accounts))
        if gate is None:
            gate = self._make_gate(fits, excluding, accounts)
        gate.demands += 1
        demand.gate = gate

    def _make_gate(self, fits: int, excluding: Excluded, accounts: tuple[Resource, ...]) -> Gate:
        self._connected = 0
        index = self._spare.pop() if self._spare else len(self._gates)
        gate = Gate(index, fits, excluding, accounts)
        self._gates[(fits, excluding, accounts)] = gate
        if excluding == NOBODY:
            for at in _bits_of(fits):
                self._workers.set_reach(at, self._workers.reaches[at] | gate.bit)
        else:
            self._excluding.append(gate)
        for account in accounts:
            place = self._place_of(account)
            self._account_bits[place] |= gate.bit
            if account.closed:
                self._shut.set(place, self._account_bits[place])
        self.refresh()
        return gate

    def _leave(self, demand: Demand) -> None:
        for account in demand.private:
            self._private[account].remove(demand)
            if not self._private[account]:
                del self._private[account]
                self._forget(account)
        gate = demand.gate
        gate.demands -= 1
        if not gate.demands:
            del self._gates[(gate.fits, gate.excluding, gate.accounts)]
            self._drop_bits(gate)
            self._spare.append(gate.index)
            if gate.excluding != NOBODY:
                self._excluding.remove(gate)
            self.refresh()

    def _drop_bits(self, gate: Gate) -> None:
        self._connected = 0
        if gate.excluding == NOBODY:
            for at in _bits_of(gate.fits):
                if at < len(self._workers.reaches):
                    self._workers.set_reach(at, self._workers.reaches[at] & ~gate.bit)
        for account in gate.accounts:
            place = self._places[account]
            self._account_bits[place] &= ~gate.bit
            if not self._account_bits[place]:
                self._shut.set(place, 0)
                self._account_spare.append(place)
                del self._places[account]
                self._forget(account)
            elif account.closed:
                self._shut.set(place, self._account_bits[place])

    def _place_of(self, account: Resource) -> int:
        place = self._places.get(account)
        if place is None:
            if self._account_spare:
                place = self._account_spare.pop()
            else:
                place = len(self._account_bits)
                self._account_bits.append(0)
            self._places[account] = place
            account.pools += (self._pool,)
        return place

    def _forget(self, account: Resource) -> None:
        account.pools = tuple(pool for pool in account.pools if pool != self._pool)

    @staticmethod
    def _suits(demand: Demand, profile: Profile) -> bool:
        return (
            demand.is_possible
            and demand.excluding != HOLDER
            and profile.fits(demand.labels, demand.kind)
        )


def _is_possible(demand: Demand) -> bool:
    return not [account for account, amount in demand.needs if amount > account.capacity]


def _bits_of(mask: int) -> Iterator[int]:
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low
