"""Runs orders on real processes, with an operator who cancels and redrives them at random."""

from __future__ import annotations

import asyncio
import itertools
import random
import signal
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from cronoq import (
    BulkAction,
    Client,
    Dep,
    EdgeCond,
    RetryPolicy,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    errors,
    new_key,
)
from tests.campaigns import _orders_worker
from tests.campaigns._orders_ledger import EFFECTS, Event, Ledger
from tests.campaigns._orders_worker import BY_COURIER, NOTES, Order
from tests.e2e.replicas import Group, ReplicaProcess
from tests.processes import ROOT
from tests.relay import Relay

WORKERS = 2
CALL_DEADLINE_S = 120
POLL_S = 0.02
CANCEL_RATE = 0.04
"""Of effects, after which their task or its order is cancelled."""
GIVE_UP_RATE = 0.4
"""Of compensated orders, which are not redriven."""
REDRIVES_MAX = 100
CUSTOMERS = 20
BACKLOG = 12
"""Tasks of a customer that wait for each other when a bulk cancel selects them."""
PAGE = 5
"""The servers' page size. Cancels ask for more, since one that reaches its limit has ended."""


@dataclass(frozen=True)
class Plan:
    """How much happens.

    Attributes:
        orders: With compensations.
        plain_orders: Without; only these can be repaired by plain redrives, until they succeed.
        deaths: Of each worker; every third is an orderly stop.
        kills: Of the leader.
        bulk_cancels: Each of all orders of one customer, and of a backlog.
    """

    orders: int = 200
    plain_orders: int = 100
    deaths: int = 6
    kills: int = 4
    bulk_cancels: int = 3
    seed: int = 1

    @property
    def effects(self) -> int:
        """About as many effects as every run has."""
        return (self.orders + self.plain_orders) * len(EFFECTS)


class Outcome(NamedTuple):
    """What a run leaves to be checked."""

    events: list[Event]
    is_complete: dict[int, bool]
    counts: Counter[str]


async def run_scenario(directory: Path, store: str, plan: Plan, timeout_s: float) -> Outcome:
    """Runs every order to its end."""
    async with AsyncExitStack() as stack:
        config = f"lease_ttl_s = 5\n[limits]\nmax_list = {PAGE}\n"
        servers = [ReplicaProcess(directory, name, store, config) for name in "ab"]
        for server in servers:
            stack.push_async_callback(server.kill)
            await server.start()
        balancer = await stack.enter_async_context(Relay([s.port for s in servers]))
        client = await stack.enter_async_context(Client(balancer.address, deadline=CALL_DEADLINE_S))
        path = directory / "ledger.db"
        run = Run(plan, client, stack.enter_context(closing(Ledger(path))))
        await run.submit()
        try:
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
                faults = [
                    run.cancel_tasks(),
                    run.redrive_subtasks(),
                    run.kill_leaders(Group(servers)),
                ]
                faults += [run.keep_working(balancer.address, path) for _ in range(WORKERS)]
                running = [group.create_task(fault) for fault in faults]
                outcome = await run.finish()
                for task in running:
                    task.cancel()
        except TimeoutError:
            raise AssertionError(f"tasks did not end: {await run.live_tasks()}") from None
    return outcome


class Run:
    """The operator and the faults of one run. Faults follow the ledger, not the clock."""

    def __init__(self, plan: Plan, client: Client, ledger: Ledger) -> None:
        self._plan = plan
        self._client = client
        self._ledger = ledger
        self._rng = random.Random(plan.seed)
        self._counts: Counter[str] = Counter()
        self._ids: list[int] = []
        self._compensates: list[bool] = []
        self._doomed: int | None = None
        self._effects_seen = 0

    async def submit(self) -> None:
        """Submits the orders with their signals, before any worker runs.

        Two fates are not left to chance, so that the shortest run has every kind of end and
        redrive: the first plain order is cancelled at once, and the first of the others is doomed.
        """
        kinds = [True] * self._plan.orders + [False] * self._plan.plain_orders
        self._rng.shuffle(kinds)
        self._compensates = kinds
        self._doomed = kinds.index(True) if self._plan.orders else None
        retry = RetryPolicy(max_attempts=2, initial_backoff=0.01)
        orders = [Order(n, kind, is_doomed=n == self._doomed) for n, kind in enumerate(kinds)]
        specs = [
            TaskSpec("order", order, retry=retry, tags={"customer": str(order.number % CUSTOMERS)})
            for order in orders
        ]
        self._ids = [handle.id for handle in await self._client.submit_batch(specs)]
        await asyncio.gather(*map(self._send_notes, self._ids))
        await asyncio.gather(*(self._client.signal(one, "hurry") for one in self._ids[::2]))
        if self._plan.plain_orders:
            await self._client.cancel(self._ids[kinds.index(False)])

    async def _send_notes(self, task_id: int) -> None:
        for note in NOTES:
            await self._client.signal(task_id, "note", note, id=note)

    async def finish(self) -> Outcome:
        """Attends to every order, then to the compensations that have failed."""
        orders = asyncio.gather(*map(self._attend, range(len(self._ids))))
        ends, _ = await asyncio.gather(orders, self._cancel_in_bulk())
        # Only a courier that has lost its race may outlive its order, while it compensates.
        couriers = [task async for task in self._client.list(TaskFilter(kinds=["courier"]))]
        await self._client.wait_many([task.id for task in couriers])
        failed = TaskFilter(kinds=["undo"], statuses=[TaskStatus.FAILED, TaskStatus.DEAD_LETTERED])
        await asyncio.gather(*[self._repair(task.id) async for task in self._client.list(failed)])
        assert not (live := await self.live_tasks()), f"tasks outlive their orders: {live}"
        async for task in self._client.list(TaskFilter(kinds=["reindex"])):
            assert not task.superseded_by, f"a debounce failed an order: {task}"
            self._counts["debounced subtasks"] += bool(task.starter)
        events = self._ledger.events()
        self._counts["orders complete"] = sum(ends)
        self._counts["orders compensated"] = len(ends) - sum(ends)
        self._counts["steps failed"] = sum(event.what == "refused" for event in events)
        runs = Counter(event.key for event in events if event.what in ("applied", "undone"))
        self._counts["effects"] = len(runs)
        shipped = {
            e.task_id for e in events if e.what == "applied" and e.round.endswith(BY_COURIER)
        }
        for task in couriers:
            self._counts["couriers in time"] += task.status == TaskStatus.SUCCEEDED
            self._counts["couriers recalled"] += (
                task.status != TaskStatus.SUCCEEDED and task.id in shipped
            )
        self._counts["runs cut off before their record"] = runs.total() - len(runs)
        return Outcome(events, dict(enumerate(ends)), self._counts)

    async def _attend(self, number: int) -> bool:
        """Redrives an order until it succeeds, or is given up; returns whether it succeeded."""
        task_id, needs_notes = self._ids[number], False
        for _ in range(REDRIVES_MAX):
            result = await self._client.wait(task_id)
            if result.status == TaskStatus.SUCCEEDED:
                assert sorted(self._client.decode(result)) == sorted(NOTES), result
                return True
            if self._gives_up(number):
                return False
            try:
                await self._redrive(task_id, "plain redrives")
            except errors.NotRedrivableError:
                assert self._compensates[number]
                await self._redrive(task_id, "redrives from the start", from_start=True)
                needs_notes = True
            if needs_notes:
                with suppress(errors.TaskEndedError):
                    await self._send_notes(task_id)
                    needs_notes = False
        raise AssertionError(f"redrives do not help order {number}: {result}")

    def _gives_up(self, number: int) -> bool:
        if number == self._doomed:
            return self._counts["redrives from the start"] > 0
        return self._compensates[number] and self._rng.random() < GIVE_UP_RATE

    async def _repair(self, task_id: int) -> None:
        while (await self._client.wait(task_id)).status != TaskStatus.SUCCEEDED:
            try:
                await self._redrive(task_id, "compensations redriven")
            except errors.NotRedrivableError as error:
                if error.details["cause"] not in ("lost", "forgotten"):
                    raise
                stored = (await self._client.detail(task_id)).spec
                again = TaskSpec(
                    "undo", stored.payload, content_type=stored.content_type, key=new_key()
                )
                task_id = (await self._client.submit(again)).id
                self._counts["compensations submitted again"] += 1

    async def _redrive(self, task_id: int, counted_as: str, *, from_start: bool = False) -> None:
        # A killed leader leaves open whether it took the call. The caller's next wait shows it.
        with suppress(errors.UnavailableError, errors.NotTerminalError):
            await self._client.redrive(task_id, from_start=from_start)
            self._counts[counted_as] += 1

    async def live_tasks(self) -> list[str]:
        """Describes the first tasks that have not ended."""
        live = [task async for task in self._client.list() if not task.status.is_terminal]
        return [f"{t.kind} {t.id} {t.status.name} {t.waiting_for}" for t in live[:20]]

    async def cancel_tasks(self) -> None:
        """Cancels orders and subtasks just after one of their effects."""
        seen = 0
        while True:
            events = self._ledger.events(seen)
            seen += len(events)
            applied = [event for event in events if event.what == "applied"]
            self._effects_seen += len(applied)
            for event in applied:
                if self._rng.random() < CANCEL_RATE:
                    task_id = self._rng.choice((event.task_id, self._ids[event.number]))
                    was_cancelled = await self._client.cancel(task_id)
                    self._counts["cancellations"] += was_cancelled
            await asyncio.sleep(POLL_S)

    async def redrive_subtasks(self) -> None:
        """Redrives subtasks by their ids as soon as they have failed."""
        seen, followed = 0, set(self._ids)
        async with asyncio.TaskGroup() as group:
            while True:
                events = self._ledger.events(seen)
                seen += len(events)
                for event in events:
                    if event.what == "refused" and event.task_id not in followed:
                        followed.add(event.task_id)
                        group.create_task(self._redrive_subtask(event.task_id))
                await asyncio.sleep(POLL_S)

    async def _redrive_subtask(self, task_id: int) -> None:
        if (await self._client.get(task_id)).kind == "undo":
            return  # `finish` repairs those
        await self._client.wait(task_id)
        try:
            outcome = await self._client.redrive(task_id)
        except errors.NotRedrivableError:
            self._counts["subtask redrives refused"] += 1
        except errors.UnavailableError, errors.NotTerminalError:
            pass  # the leader was killed, or a redrive of its order came first
        else:
            self._counts["subtasks redriven"] += outcome.redriven

    async def _cancel_in_bulk(self) -> None:
        """Cancels one customer at even shares of the first half of the work, in small pages."""
        for number in range(self._plan.bulk_cancels):
            await self._reach(number * self._plan.effects // (2 * self._plan.bulk_cancels))
            tags = {"customer": str(number % CUSTOMERS)}
            backlog, after = await self._submit_backlog(tags), 0
            while True:
                with suppress(errors.UnavailableError):
                    page = await self._client.bulk(
                        BulkAction.CANCEL, TaskFilter(tags=tags), limit=PAGE + 1, after=after
                    )
                    self._counts["cancelled in bulk"] += page.changed
                    if not (after := page.next_after):
                        break
            for task in await asyncio.gather(*map(self._client.get, backlog)):
                assert (task.status, task.attempt) == (TaskStatus.CANCELLED, 0), (
                    f"a bulk cancel started {task}"
                )

    async def _submit_backlog(self, tags: dict[str, str]) -> list[int]:
        """A sequence whose head waits for an hour, and children that wait for its end."""
        head = new_key()
        specs = [TaskSpec("reindex", key=head, tags=tags, sequence=head, delay=3600)]
        for options in ({"sequence": head}, {"deps": [Dep(head, EdgeCond.ON_COMPLETE)]}):
            specs += [
                TaskSpec("reindex", key=new_key(), tags=tags, **options)
                for _ in range(BACKLOG // 2)
            ]
        handles = await self._client.submit_batch(specs)
        return [handle.id for handle in handles]

    async def _reach(self, effects: int) -> None:
        while self._effects_seen < effects:  # noqa: ASYNC110  # the ledger notifies nobody
            await asyncio.sleep(POLL_S)

    async def kill_leaders(self, group: Group) -> None:
        """Kills the leader at even shares of the work."""
        for kill in range(1, self._plan.kills + 1):
            await self._reach(kill * self._plan.effects // (self._plan.kills + 1))
            leader = await group.leader()
            await leader.kill()
            self._counts["leaders killed"] += 1
            await leader.start()

    async def keep_working(self, address: str, ledger: Path) -> None:
        """Runs one worker after another."""
        for effects, ends_by in self._lives():
            arguments = (address, ledger, self._rng.getrandbits(32), effects, ends_by.name)
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", _orders_worker.__name__, *map(str, arguments), cwd=ROOT
            )
            try:
                code = await process.wait()
            finally:
                if process.returncode is None:
                    process.kill()
                    await process.wait()
            assert code == (0 if ends_by == signal.SIGTERM else -ends_by), code
            self._counts["workers stopped" if code == 0 else "workers killed"] += 1

    def _lives(self) -> Sequence[tuple[int, signal.Signals]]:
        """For each life of a worker, after how many effects it ends, and how."""
        signals: Iterator[signal.Signals]
        signals = itertools.cycle((signal.SIGKILL, signal.SIGTERM, signal.SIGKILL))
        longest = max(1, self._plan.effects // WORKERS // max(1, self._plan.deaths))
        lives = [(self._rng.randint(1, longest), next(signals)) for _ in range(self._plan.deaths)]
        return [*lives, (0, signal.SIGKILL)]
