"""Worlds whose handlers run chains of steps side by side, and whose operators rewind them."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from cronoq_server.engine import events
from cronoq_server.engine.model import SECOND, EntryKind, EntryState, RetryPolicy, Rewind
from cronoq_server.engine.steps import recording, repair
from cronoq_server.engine.steps.fold import Fold
from tests.sim.journals import scenario as journals
from tests.sim.journals.worker import Call, Worker

KEPT = "a rewind keeps a step that began before the entry's record"
WARNED = "a rewind warns if it forgets a step that began before the entry's receipt"
FORGOTTEN = "a rewind forgets every step that depends on the entry"

SIBLINGS_SINCE = 8


def _depends(step: str, other: str) -> bool:
    """A name has one digit each for the stage, the chain and the position in it."""
    return step[0] > other[0] or (step[:2] == other[:2] and step > other)


@dataclass
class _Attempt:
    """What a handler has done so far."""

    begun: list[str] = field(default_factory=list)
    recorded: list[str] = field(default_factory=list)
    named: int = 0  # of `begun`
    receipts: int = 0


class _Beside(NamedTuple):
    """The steps that had begun in an attempt when one of them succeeded."""

    attempt: _Attempt
    known: list[str]  # at its record, if the worker names siblings
    possible: list[str]  # at its receipt


class SiblingWorker(Worker):
    """Reports `overlaps` and `siblings` (WP-81). A failure interrupts the other chains."""

    def __init__(self, world, protocol):
        super().__init__(world)
        self._protocol = protocol
        self._attempts = {}

    def _registration(self, number, token):
        return replace(super()._registration(number, token), protocol=self._protocol)

    def _program(self, lease, payload):
        self._attempts[lease.lease] = _Attempt()
        sleep = Call("all", "", waits=(events.WaitSpec("sleep", limit_in=SECOND),))
        between = [sleep] if int(payload) % 3 == 0 else []
        return [Call("gather", "1"), *between, Call("gather", "2"), Call("fail", "")]

    async def _call(self, lease, payload, call, entries):
        world = self._world
        if call.verb == "fail":
            return events.Failed(lease.lease, "", permanent=True) if world.unlucky(0.9) else []
        if call.verb != "gather":
            return await super()._call(lease, payload, call, entries)
        rng, chains = random.Random(payload + call.name.encode()), []
        known, end = {entry.name: entry for entry in entries}, world.loop.create_future()

        async def run(names):
            for name in names:
                entry = known.get(name)
                if not end.done() and (entry is None or entry.state == EntryState.OPEN):
                    await self._try(lease, name, (entry.tries if entry else 0) + 1, end)
            chains.remove(asyncio.current_task())
            if not chains and not end.done():
                end.set_result([])

        for chain in range(rng.randint(1, 3)):
            names = [f"{call.name}{chain}{at}" for at in range(rng.randint(1, 3))]
            chains.append(world.spawn(run(names)))
        try:
            return await end
        finally:
            for chain in chains:
                chain.cancel()

    async def _try(self, lease, name, tries, end):
        """Runs a step, and resolves `end` with the report if that ends the attempt."""
        world, attempt = self._world, self._attempts[lease.lease]
        receipts = attempt.receipts
        attempt.begun.append(name)
        world.journals.step_runs(lease, name)
        await world.pause(world.rng.choice((SECOND // 50, SECOND // 2)))
        if end.done():
            return
        if world.unlucky(0.15):
            end.set_result(events.Failed(lease.lease, "broken", place=f"step:{name}"))
            return
        known = attempt.begun.copy() if self._protocol >= SIBLINGS_SINCE else []
        record = events.Recorded(
            lease.lease,
            name,
            duration=0,
            overlaps=len(attempt.recorded) - receipts,
            siblings=tuple(each for each in known[attempt.named :] if each != name),
        )
        attempt.named = len(known)
        attempt.recorded.append(name)
        if tries < 3 and world.unlucky(0.1):
            self._report(replace(record, failure="", tries=tries, will_retry=True))
            retry = events.StepRetry(RetryPolicy(), tries)
            end.set_result(events.Failed(lease.lease, "", step_retry=retry))
            return
        output = b"%d" % lease.lease
        world.beside[name, output] = _Beside(attempt, known, attempt.begun)
        await self._record(lease, replace(record, output=output))
        world.beside[name, output] = _Beside(attempt, known, attempt.begun.copy())
        attempt.receipts += 1


class SiblingWorld(journals.JournalWorld):
    """Compares a dry run from each finished step with what the handlers did.

    Attributes:
        beside: By a step's name and output.
        seen: How often the cases arose that the invariants are about.
    """

    def __init__(self, loop, seed):
        super().__init__(loop, seed)
        self.has_prefetch = False
        self.beside = {}
        self.seen = Counter()
        self._older_workers = seed % 3

    def _make_workers(self):
        return [SiblingWorker(self, SIBLINGS_SINCE - (n < self._older_workers)) for n in range(3)]

    def _spec(self):
        return replace(super()._spec(), timeout=None, expires_in=None, resources=())

    def _finished_steps(self, task_id):
        entries = self.journals.entries[task_id].values()
        return [e for e in entries if e.kind == EntryKind.STEP and e.state == EntryState.DONE]

    async def _repair(self):
        if ended := [each for each in self.journals.ends if each not in self.journals.live]:
            target = self.rng.choice(ended)
            steps = self._finished_steps(target)
            for entry in steps:
                answer = await self.ask(
                    partial(events.Redrive, target=target, rewind=Rewind(entry.name), dry_run=True)
                )
                if answer and answer.changed and steps == self._finished_steps(target):
                    self._check_rewind(target, entry, steps, answer)
        await super()._repair()

    def _check_rewind(self, task_id, entry, steps, answer):
        beside = self.beside[entry.name, entry.content]
        older = {each.attempt for each in steps if not self.beside[each.name, each.content].known}
        for step in steps:
            name, is_forgotten = step.name, step.name in answer.repeated_steps
            text = f"step {name} of task {task_id}, from {entry.name}"
            if step is entry or _depends(name, entry.name):
                if not is_forgotten:
                    self.known.broken(FORGOTTEN, text)
            elif step.generation != entry.generation:
                continue  # After another rewind, it may have followed what follows the entry.
            elif name in beside.known and not any(entry.attempt < n < step.attempt for n in older):
                self.seen["kept without a record"] += name not in beside.attempt.recorded
                if is_forgotten:
                    self.known.broken(KEPT, text)
            elif name in beside.possible and is_forgotten:
                self.seen["forgotten with a warning"] += 1
                if not (answer.may_repeat_sibling and any(name in w for w in answer.warnings)):
                    self.known.broken(WARNED, text)


simulate = partial(journals.simulate, kind=SiblingWorld)


def _siblings_ignored(patch):
    patch(Fold, "unrecorded_tries", lambda *_: {})


def _siblings_of_the_whole_attempt(patch):
    tries = Fold.unrecorded_tries
    patch(Fold, "unrecorded_tries", lambda *arguments: dict.fromkeys(tries(*arguments), 1))


def _recorded_tries_ignored(patch):
    patch(repair, "_try_since", lambda *_: None)


def _older_workers_trusted(patch):
    patch(recording, "SIBLINGS_UNKNOWN", "")


BREAKS = {
    "siblings-ignored": (_siblings_ignored, KEPT),
    "siblings-of-the-whole-attempt": (_siblings_of_the_whole_attempt, FORGOTTEN),
    "recorded-tries-ignored": (_recorded_tries_ignored, KEPT),
    "older-workers-trusted": (_older_workers_trusted, WARNED),
}

MUTANTS = {name: mutant for name, (mutant, _) in BREAKS.items()}
