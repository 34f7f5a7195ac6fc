"""Keeps each run with a `run_id` to its own records, and notices those that are left behind.

A run without records never continues another's, even with the same input: its id may be stable,
and the other run may begin later in this attempt.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import re
import weakref
from collections.abc import AsyncIterator
from typing import Any

from pydantic_ai import RunContext

from cronoq.steps._journal import Journal

from ._names import SCOPE, current_attempt, current_names
from ._steps import fail_task
from ._strict import IS_STRICT, doubt

WAIT_S = 10.0
"""How long a new strict run waits for concurrent branches to begin the recorded ones."""

_KEY = "cronoq_owner"
_IN_RUN_WITH_ID = re.compile(r":.*/\d+/")
_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, Runs] = weakref.WeakKeyDictionary()


def current_runs() -> Runs:
    """Those of the current attempt."""
    journal = current_attempt()._journal
    return _BY_JOURNAL.get(journal) or _BY_JOURNAL.setdefault(journal, Runs(journal))


class Runs:
    """The runs with a `run_id` in one attempt."""

    def __init__(self, journal: Journal) -> None:
        self._recorded = sorted(filter(_IN_RUN_WITH_ID.search, (*journal.steps, *journal.waits)))
        self._unreached = set(self._recorded)
        self._waiting: list[asyncio.Event] = []
        # Runs that use an id again are numbered below the path of the first, whatever their agent.
        self._owners: dict[str | None, str] = {}

    @contextlib.asynccontextmanager
    async def running(self, agent: str, ctx: RunContext[Any]) -> AsyncIterator[None]:
        """Surrounds a run."""
        names, owner = current_names(), SCOPE.get() + agent
        is_new = False
        if names.has_path(ctx):
            self._owners[ctx.run_id] = owner
        else:
            is_new = not self._reach(names.run(agent, ctx))
        if is_new and IS_STRICT.get():
            await self._wait_for_recorded(owner, ctx)
            self._doubt_if_left(owner, ctx)
        try:
            yield
        finally:
            if is_new:
                self._doubt_if_left(owner, ctx)

    def with_owner(self, ctx: RunContext[Any], response: Any) -> Any:
        """What to record for a model's response, whose readers ignore the extra key."""
        owner = None if current_names().is_numbered(ctx) else self._owners.get(ctx.run_id)
        return response if owner is None else response | {_KEY: owner}

    def require_own(self, ctx: RunContext[Any], step: str, response: Any) -> None:
        """Fails the task if another run with the same id has recorded this response."""
        owner = response.get(_KEY) if isinstance(response, dict) else None
        if owner not in (None, self._owners.get(ctx.run_id)):
            raise fail_task(
                f"step {step!r} was recorded by a run of {owner!r} with the same run_id; give each "
                "run its own run_id"
            )

    def _reach(self, path: str) -> bool:
        """Returns whether the run has records."""
        first, end = (bisect.bisect_left(self._recorded, path + one) for one in "/0")  # neighbours
        self._unreached.difference_update(self._recorded[first:end])
        while self._waiting:
            self._waiting.pop().set()
        return first < end

    def _is_any_left(self, owner: str, ctx: RunContext[Any]) -> bool:
        prefix, same_id = f"{owner}:", f":{ctx.run_id}/"
        return any(name.startswith(prefix) or same_id in name for name in self._unreached)

    async def _wait_for_recorded(self, owner: str, ctx: RunContext[Any]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while self._is_any_left(owner, ctx):
                    self._waiting.append(has_begun := asyncio.Event())
                    await has_begun.wait()

    def _doubt_if_left(self, owner: str, ctx: RunContext[Any]) -> None:
        if self._is_any_left(owner, ctx):
            doubt(
                f"agent {owner!r} begins a new run before a recorded one; if its run_id has "
                "changed, its requests and tools run again; give each run the same run_id in every "
                "attempt, or none, and begin consecutive runs in the same order"
            )
