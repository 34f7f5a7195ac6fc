"""A seeded workload of trees, with compensations, sequences, dependencies and an operator."""

from __future__ import annotations

import random
from typing import Any

from cronoq_server.engine import events
from cronoq_server.engine.model import EdgeCondition, Overlap, ScheduleSpec, Status
from cronoq_server.engine.schedules.cron import parse
from tests.engine.harness import after, spec
from tests.engine.journals import sleep
from tests.engine.test_redrive import delete
from tests.engine.trees import Trees

KINDS = ("a", "b", "c")
TAGS = (("customer", "1"), ("customer", "2"))
SCHEDULE = "yearly"


class TreeWorkload:
    """No time passes in it, so every sleep and backoff is still open at its end."""

    def __init__(self, rng: random.Random) -> None:
        self.random = rng
        self.world = world = Trees(checks=False)
        cron, overlap = "0 0 1 1 *", rng.choice(list(Overlap))
        schedule = ScheduleSpec(SCHEDULE, cron, spec("a"), overlap=overlap)
        world.ask(events.PutSchedule(world.call(), schedule, parse(cron)))

    def run(self, steps: int) -> Trees:
        """Returns the world, in which handlers may or may not still run."""
        rng, world = self.random, self.world
        for _ in range(steps):
            if world.reads and rng.random() < 0.7:
                world.read_journals()
            if world.ledger.rows and rng.random() < 0.3:
                self._operate()
            elif (leases := world.out.get(world.worker)) and rng.random() < 0.9:
                self._handle(rng.choice(list(leases.values())).task_id)
            else:
                self._submit()
        if rng.random() < 0.7:
            while running := world.running():
                world.waits(running[0], sleep(self._name()))
        return world

    def _name(self) -> str:
        return f"n{self.world.call()}"

    def _options(self) -> dict[str, Any]:
        rng = self.random
        if rng.random() < 0.7:
            return {}
        return {"sequence": rng.choice("stuv"), "hold_on_failure": rng.random() < 0.7}

    def _submit(self) -> None:
        rng, world, fields = self.random, self.world, self._options()
        if rng.random() < 0.2:
            world.ask(events.TriggerSchedule(world.call(), SCHEDULE))
            return
        if world.ledger.rows and rng.random() < 0.3:
            row = rng.choice(list(world.ledger.rows.values()))
            parent = rng.choice((row.task_id, row.spec.key or row.task_id))
            fields["dependencies"] = after(parent, on=rng.choice(list(EdgeCondition)))
        fields |= {"key": self._name(), "tags": (rng.choice(TAGS),), "tenant": rng.choice("xxy")}
        world.submit(spec(rng.choice(KINDS), **fields))

    def _handle(self, task: int) -> None:
        rng, world = self.random, self.world
        if task in world.running() and rng.random() < 0.5:
            world.registers(task, self._name(), **self._options())
        draw = rng.random()
        if task not in world.running():
            world.handler_returns(task)
        elif draw < 0.55:
            parts = [spec(rng.choice(KINDS), **self._options()) for _ in range(rng.randint(1, 2))]
            waits = [events.WaitSpec(self._name(), subtask=part) for part in parts]
            if rng.random() < 0.3:
                waits.append(sleep(self._name()))
            is_race = len(waits) > 1 and rng.random() < 0.4
            world.waits(task, *waits, first=self._name() if is_race else "")
        elif draw < 0.65:
            world.waits(task, sleep(self._name()))
        elif draw < 0.7:
            world.fail(world.worker, world.lease_of(task).lease)
        else:
            world.end(task, failure="broken" if draw < 0.9 else None)

    def _operate(self) -> None:
        rng, world = self.random, self.world
        task = rng.choice(list(world.ledger.rows))
        if not world.ended(task):
            if rng.random() < 0.6:
                world.ask(events.Cancel(world.call(), task, force=rng.random() < 0.4))
            if world.ended(task) and rng.random() < 0.4:
                world.redrive(task=task)
        elif world.status(task) == Status.SUCCEEDED or rng.random() < 0.25:
            delete(world, task)
        else:
            world.redrive(task=task)
