"""The handlers of the features' load. They fail at random, and record what they do."""

from __future__ import annotations

import asyncio
import hashlib
import random
from dataclasses import dataclass

from cronoq import Attempt, Retryable
from tests.e2e.features.history import STEPS, History, Start, Step, Turn

FAILURE_RATE = 0.15
WORK_S = 0.2
SLEEP_S = 0.6
OPEN = "open"
"""The signal that ends a gate."""


@dataclass(frozen=True)
class Job:
    """A payload; `filler` makes it large enough to be evicted."""

    token: str
    filler: str
    sequence: str = ""
    number: int = 0

    @property
    def digest(self) -> str:
        """Identifies its content."""
        return hashlib.blake2b(repr(self).encode(), digest_size=8).hexdigest()


class Handlers:
    """The methods that `KINDS` names are handlers."""

    KINDS = ("gate", "plain", "stepped", "sequenced")

    def __init__(self, history: History, rng: random.Random) -> None:
        self._record = history.events.append
        self._rng = rng
        self._has_forced_replay = False

    async def gate(self, task: Attempt) -> None:
        """Holds back the tasks that depend on it until it gets a signal."""
        await task.receive(OPEN)

    async def plain(self, job: Job, task: Attempt) -> None:
        """Only records its payload."""
        self._start(job, task)
        await self._work()

    async def stepped(self, job: Job, task: Attempt) -> list[str]:
        """Returns the values of two steps, which differ in each run of their functions."""
        self._start(job, task)
        first = await self._step(job, task, STEPS[0])
        if not self._has_forced_replay:  # even the shortest run reads a step from its journal
            self._has_forced_replay = True
            raise Retryable("on purpose")
        await task.sleep("pause", self._rng.uniform(0, SLEEP_S))
        return [first, await self._step(job, task, STEPS[1])]

    async def sequenced(self, job: Job, task: Attempt) -> None:
        """Records its beginning and its end."""
        self._start(job, task)
        self._record(Turn(job.sequence, job.number, "began"))
        end = "aborted"
        try:
            await self._work()
            end = "done"
        except Retryable:
            end = "failed"
            raise
        finally:
            self._record(Turn(job.sequence, job.number, end))

    def _start(self, job: Job, task: Attempt) -> None:
        self._record(Start(job.token, task.task_id, task.number, job.digest))

    async def _step(self, job: Job, task: Attempt, name: str) -> str:
        async def make() -> str:
            value = self._rng.randbytes(8).hex()
            self._record(Step(job.token, name, value, is_recorded=False))
            await self._work()
            return value

        value = await task.step(name, make)
        self._record(Step(job.token, name, value, is_recorded=True))
        return value

    async def _work(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, WORK_S))
        if self._rng.random() < FAILURE_RATE:
            raise Retryable("on purpose")
