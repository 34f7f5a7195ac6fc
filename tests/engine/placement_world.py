"""Sends the same random events to the placement and its reference, and compares them.

One seed decides everything: pools, resources, profiles, tasks, clocks, losses. After every event
both run; the tasks started, their order and the versatility of the workers must be the same, and
the accounts must add up.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from cronoq_server.engine.placement import Placement, PoolRules, WaitingTask
from cronoq_server.engine.placement.resources import NANO, ResourceRules, Resources
from tests.engine.placement_reference import (
    Mismatch,
    Reference,
    RefPool,
    RefResource,
    RefSession,
    RefTask,
)

SECOND = NANO
LABELS = ("gpu", "eu", "big")
KINDS = ("a", "b", "c")


def queued(placement: Placement, pool: str) -> tuple[int, ...]:
    """How many tasks wait in each class, critical first."""
    return tuple(map(len, placement.queues_of(pool)[1:5]))


def held_by(placement: Placement, task: WaitingTask) -> int | None:
    """The session that keeps a slot for a task, if any."""
    session = placement._pools[task.demand.pool].holds.session_for(task)
    return None if session is None else session.number


@dataclass
class Running:
    """A started task, as the engine would keep it."""

    fast: WaitingTask
    plain: RefTask
    session: int


class World:
    """Both structures, and what the engine would know about them."""

    def __init__(self, seed: int, *, limits_tenants: bool = False) -> None:
        self.limits_tenants = limits_tenants  # nearly all tasks need one value, their tenant's
        self.rng = random.Random(seed)
        rng = self.rng
        self.tick = rng.choice((1, SECOND))  # whole seconds make scores equal now and then
        self.now = 1_700_000_000 * SECOND
        self.next_id = 1
        self.next_session = 1
        self.started: list[tuple[int, int]] = []  # (task, session), in order
        self.waiting: dict[int, tuple[WaitingTask, RefTask]] = {}
        self.running: list[Running] = []
        self.planned: dict[int, tuple[WaitingTask, RefTask]] = {}  # held, not pushed yet
        self.sizes: dict[int, int] = {}  # slots of each session
        self.reference = Reference()
        self.has_fair = rng.random() < 0.4 or limits_tenants
        self.has_labels = rng.random() < 0.6
        self.has_kinds = rng.random() < 0.4
        self.has_deadlines = rng.random() < 0.5
        self.has_holds = rng.random() < 0.3
        self.are_deadlines_close = rng.random() < 0.5
        self.is_plain = rng.random() < 0.1  # nothing but classes and deadlines
        if self.is_plain:
            self.has_labels = self.has_kinds = self.has_holds = False
        self.is_crowded = rng.random() < 0.01  # enough tasks for masks of masks
        self.fast = self._make_pools(self._make_resources())
        self.traits = [self._traits() for _ in range(rng.choice((1, 2, 4)))]

    def _make_resources(self) -> Resources:
        rng = self.rng
        rules = []
        count = 0 if self.is_plain else rng.choice((0, 1, 1, 2, 4))
        for at in range(1 if self.limits_tenants else count):
            name = f"r{at}"
            per_value = rng.random() < 0.35 or self.limits_tenants
            if rng.random() < 0.7:
                rules.append(ResourceRules(name, rng.randint(1, 4), per_value=per_value))
            else:
                rate = rng.choice((0, 1, NANO // 3, NANO, 7 * NANO + 3))
                burst = rng.randint(1, 4)
                rules.append(ResourceRules(name, None, rate, burst, per_value))
        self.rules = {rule.name: rule for rule in rules}
        for rule in rules:
            names = [f"{rule.name}:{v}" for v in "xyz"] if rule.per_value else [rule.name]
            for name in names:
                self.reference.resources[name] = RefResource(
                    name,
                    rule.permits,
                    rule.rate,
                    rule.burst,
                    level=rule.burst * NANO * NANO,
                    at=self.now,
                )
        return Resources(rules, self.now)

    def _make_pools(self, resources: Resources) -> Placement:
        pools = []
        for name in ("one", "two")[: self.rng.choice((1, 1, 2))]:
            fair = self.has_fair and self.rng.random() < 0.8
            weights = {"t1": 2, "t2": 5} if self.rng.random() < 0.5 else {}
            pools.append(PoolRules(name, fair, weights))
            self.reference.pools[name] = RefPool(name, fair, weights)
        self.pools = [pool.name for pool in pools]
        return Placement(pools, resources)

    def _traits(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        labels: tuple[str, ...] = ()
        kinds: tuple[str, ...] = ()
        if self.has_labels:
            labels = tuple(label for label in LABELS if self.rng.random() < 0.4)
        if self.has_kinds:
            kinds = tuple(kind for kind in KINDS if self.rng.random() < 0.4)
        return labels, kinds

    # Events

    def run_events(self, events: int) -> None:
        """Runs random events, then ends everything and checks that nothing is held."""
        choices = (
            (self.submit, 10),
            (self.end, 9),
            (self.nack, 2),
            (self.lift_exclusions, 1),
            (self.withdraw, 1),
            (self.join, 0.5),
            (self.leave, 0.4),
            (self.resize_session, 1),
            (self.pass_time, 5),
            (self.resize, 0.4),
            (self.replan, 1 if self.has_deadlines else 0),
            (self.pause, 0.3),
            (self.plan, 2 if self.has_holds else 0),
            (self.unplan, 1 if self.has_holds else 0),
        )
        events_of, weights = zip(*choices, strict=True)
        self.join()
        for _ in range(events // 2 if self.is_crowded else events):
            self.rng.choices(events_of, weights)[0]()
            self.step()
        while self.running:
            self.end()
            self.step()
        for name in self.reference.resources:
            account = self.fast.resources.find(name)
            assert account is None or account.held == 0, name

    def submit(self) -> None:
        """Some new tasks, now and then with an old place."""
        crowd = 12 if self.is_crowded else 1
        for _ in range(self.rng.choice((1, 1, 2, 6)) * crowd):
            since = self.now
            if self.rng.random() < 0.05:
                since -= self.rng.randrange(500) * SECOND
            fast, plain = self._make(since)
            self._push(fast, plain)

    def _make(self, since: int) -> tuple[WaitingTask, RefTask]:
        rng = self.rng
        labels: tuple[str, ...] = ()
        kind = "a"
        if self.has_labels and rng.random() < 0.6:
            labels = tuple(label for label in LABELS if rng.random() < 0.3)
        if self.has_kinds:
            kind = rng.choice(KINDS)
        needs = {}
        for name, rule in self.rules.items():
            if rng.random() < 0.5:
                capacity = max(1, rule.burst if rule.permits is None else rule.permits)
                full = f"{name}:{rng.choice('xyz')}" if rule.per_value else name
                needs[full] = rng.choice((1, 1, 1, 2, 3, capacity))
        plain = RefTask(
            self.next_id,
            rng.choice((1, 2, 3, 3, 3, 4)),
            since,
            rng.choice(self.pools),
            frozenset(labels),
            kind,
            needs,
            rng.choice(("t1", "t2", "t3", "")),
            expected=rng.choice((0, SECOND, 7 * SECOND, 300 * SECOND, 4000 * SECOND)),
        )
        if self.limits_tenants and rng.random() < 0.95:
            value = {"t1": "x", "t2": "y"}.get(plain.tenant, "z")
            needs = plain.needs = {f"r0:{value}": 1}
        if self.has_deadlines and rng.random() < 0.5:
            furthest = 60 if self.are_deadlines_close else 1200
            plain.latest = self.now + rng.randint(-50, furthest) * SECOND
        self.next_id += 1
        demand = self.fast.demand(plain.pool, labels, kind, tuple(needs.items()), plain.tenant)
        return WaitingTask(plain.id, plain.priority, since, demand), plain

    def _push(self, fast: WaitingTask, plain: RefTask) -> None:
        self.fast.push(fast, self.now, plain.latest, plain.expected)
        self.reference.push(plain)
        self.waiting[plain.id] = (fast, plain)

    def _pick_running(self) -> Running | None:
        if not self.running:
            return None
        running = self.running.pop(self.rng.randrange(len(self.running)))
        self.fast.finished(running.fast)
        for name, amount in running.plain.needs.items():
            resource = self.reference.resources[name]
            if resource.permits is not None:
                resource.held -= amount
        self._report_slots(running.session)
        return running

    def end(self) -> None:
        """Some attempts end; some of their tasks are ready again at once."""
        for _ in range(self.rng.choice((1, 2, 4))):
            running = self._pick_running()
            if running is None:
                return
            if self.rng.random() < 0.1:
                running.fast.since = running.plain.since = self.now
                running.plain.excluding = ()
                self._push(running.fast, running.plain)
            else:
                self.fast.release(running.fast.demand)

    def nack(self) -> None:
        """A session gives a task back unrun."""
        running = self._pick_running()
        if running is None:
            return
        plain = running.plain
        if self.rng.random() < 0.8 and not self.is_plain:
            others = [each for each in plain.excluding if each != running.session]
            plain.excluding = (*others, running.session)
        self.fast.push_back(running.fast, self.now, plain.latest, plain.expected, plain.excluding)
        self.reference.push(plain)
        self.waiting[plain.id] = (running.fast, plain)

    def lift_exclusions(self) -> None:
        """A task may go to sessions that refused it again: to all of them, or to the first."""
        avoiding = [pair for pair in self.waiting.values() if pair[1].excluding]
        if avoiding:
            fast, plain = self.rng.choice(avoiding)
            plain.excluding = self.rng.choice(((), plain.excluding[1:]))
            self.fast.lift_exclusions(fast, plain.excluding)

    def withdraw(self) -> None:
        """A waiting task is cancelled."""
        if self.waiting:
            fast, plain = self.waiting.pop(self.rng.choice(list(self.waiting)))
            self.fast.withdraw(fast)
            self.fast.release(fast.demand)
            self.reference.withdraw(plain)

    def join(self) -> None:
        """A worker connects, mostly with traits that are known."""
        if self.rng.random() < 0.3:
            self.traits.append(self._traits())
        labels, kinds = self.rng.choice(self.traits)
        pool = self.rng.choice(self.pools)
        session = self.next_session
        self.next_session += 1
        size = self.rng.choice((1, 1, 1, 2, 2, 4))
        self.sizes[session] = size
        self.reference.sessions[session] = RefSession(
            session, pool, frozenset(labels), frozenset(kinds), size
        )
        self.fast.session_joined(session, pool, labels, kinds, size)

    def leave(self) -> None:
        """A worker goes; what it ran is ready again in its old place, or gone."""
        if len(self.sizes) < 2:
            return
        session = self.rng.choice(list(self.sizes))
        for running in [each for each in self.running if each.session == session]:
            self.running.remove(running)
            self.fast.finished(running.fast)
            for name, amount in running.plain.needs.items():
                resource = self.reference.resources[name]
                if resource.permits is not None:
                    resource.held -= amount
            if self.rng.random() < 0.5:
                running.plain.excluding = ()
                self._push(running.fast, running.plain)
            else:
                self.fast.release(running.fast.demand)
        del self.sizes[session]
        self.reference.lose(session, 0)
        del self.reference.sessions[session]
        self.fast.session_left(session)

    def resize_session(self) -> None:
        """A worker asks for more or fewer slots."""
        session = self.rng.choice(list(self.sizes))
        self.sizes[session] = self.rng.choice((0, 1, 2, 5))
        self._report_slots(session)

    def _report_slots(self, session: int) -> None:
        if session not in self.sizes:
            return
        busy = sum(1 for running in self.running if running.session == session)
        free = max(0, self.sizes[session] - busy)
        self.reference.lose(session, free)
        self.reference.sessions[session].reported = free
        self.fast.slots(session, free)
        self._follow_holds()

    def pass_time(self) -> None:
        """Time passes, from a nanosecond to minutes."""
        rng = self.rng
        passed = rng.choice((1, 1000, SECOND // 10, SECOND, 5 * SECOND, 60 * SECOND))
        passed = rng.randint(1, passed * rng.choice((1, 1, 8)))
        passed = -(-passed // self.tick) * self.tick
        self.now += passed
        if self.waiting and rng.random() < 0.3:
            passed = max(0, self._instant_of_note() - self.now)
            passed = passed if passed < 2000 * SECOND else 0
            self.now += passed

    def replan(self) -> None:
        """A waiting task gets another deadline, or none."""
        if self.waiting:
            fast, plain = self.waiting[self.rng.choice(list(self.waiting))]
            plain.latest = self.rng.choice((None, self.now + 9 * SECOND, self.now - SECOND))
            self.fast.set_latest(fast, self.now, plain.latest, plain.expected)

    def _instant_of_note(self) -> int:
        """An instant at which the rank of some waiting task changes its course, or just beside."""
        _, task = self.waiting[self.rng.choice(list(self.waiting))]
        instants = [task.since + 60 * SECOND, task.since + 400 * SECOND]
        if task.latest is not None:
            window = min(max(task.expected, 5 * SECOND), 1000 * SECOND)
            instants += [task.latest - window, task.latest, task.latest + 40 * SECOND]
        return self.rng.choice(instants) + self.rng.choice((-1, 0, 0, 1, SECOND // 2))

    def resize(self) -> None:
        """A resource changes its size."""
        if not self.rules:
            return
        name = self.rng.choice(list(self.rules))
        rule = self.rules[name]
        size = self.rng.randint(0, 5)
        rate = self.rng.choice((1, NANO, 5 * NANO))
        for resource in self.reference.resources.values():
            if resource.name == name or resource.name.startswith(f"{name}:"):
                if resource.permits is not None:
                    resource.permits = size
                else:
                    resource.left(self.now)
                    resource.rate = rate
                    resource.burst = size
                    resource.left(self.now)
                    if self.fast.resources.find(resource.name) is None:
                        # Not in use: it is made anew, and full, by the next use.
                        resource.level = size * NANO * NANO
        if rule.permits is not None:
            self.fast.resize(name, self.now, permits=size)
        else:
            self.fast.resize(name, self.now, rate=rate, burst=size)

    def pause(self) -> None:
        """A pool is paused or resumed."""
        pool = self.reference.pools[self.rng.choice(self.pools)]
        pool.paused = not pool.paused
        self.fast.set_paused(pool.name, pool.paused)

    def plan(self) -> None:
        """A slot is held for a task, which mostly becomes ready later."""
        if self.planned and self.rng.random() < 0.5:
            fast, plain = self.planned.pop(self.rng.choice(list(self.planned)))
            fast.since = plain.since = self.now
            self._push(fast, plain)
        else:
            fast, plain = self._make(self.now)
            if self.rng.random() < 0.2:
                self._push(fast, plain)
            else:
                self.planned[plain.id] = (fast, plain)
            self.reference.holds.append((plain, None))
            self.fast.hold(fast)
            self._follow_holds()

    def unplan(self) -> None:
        """A hold ends before its task has started."""
        held = [hold[0].id for hold in self.reference.holds]
        if not held:
            return
        number = self.rng.choice(held)
        fast, plain = self.planned.get(number) or self.waiting[number]
        self.reference.holds = [each for each in self.reference.holds if each[0] is not plain]
        if number in self.planned and self.rng.random() < 0.5:
            del self.planned[number]
            self.fast.withdraw(fast)
            self.fast.release(fast.demand)
        else:
            self.fast.unhold(fast)

    # Comparing

    def _follow_holds(self) -> None:
        pairs = {**self.planned, **self.waiting}
        session_of = {
            task.id: held_by(self.fast, pairs[task.id][0]) for task, _ in self.reference.holds
        }
        self.reference.keep(session_of)
        for task, session in self.reference.holds:
            if session != session_of[task.id]:
                raise Mismatch(f"hold of {task.id}: {session_of[task.id]} instead of {session}")

    def step(self) -> None:
        """Runs both and compares what they start."""
        self._follow_holds()
        started = self.fast.run(self.now)
        expected = self.reference.run(self.now, [(task.id, session) for task, session in started])
        for (fast, session), (plain, _) in zip(started, expected, strict=True):
            del self.waiting[plain.id]
            self.running.append(Running(fast, plain, session))
        self.started += [(task.id, session) for task, session in started]
        self._follow_holds()
        self._check_books()

    def _check_books(self) -> None:
        for name, plain in self.reference.resources.items():
            account = self.fast.resources.find(name)
            if account is not None and plain.permits is not None:
                assert account.held == plain.held, name
                assert account.available == plain.permits - plain.held, name
        for pool in self.pools:
            mine = [plain for _, plain in self.waiting.values() if plain.pool == pool]
            counts = tuple(sum(1 for t in mine if t.priority == p) for p in (1, 2, 3, 4))
            assert queued(self.fast, pool) == counts, pool
