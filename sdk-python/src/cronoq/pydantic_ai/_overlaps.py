"""Lets replayed calls overlap as they did when they ran, so that their hooks see the same `deps`.

A replayed call takes no time. So it waits until the calls that ran beside it have begun, and those
that ended before it have ended. A failure also waits for all changes that were recorded before it,
since it cancels the other calls of its response.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import weakref
from collections.abc import Callable
from typing import Any

from cronoq._proto import task_pb2
from cronoq.steps._journal import Journal

from ._calls import KEY
from ._names import current_attempt
from ._steps import has_failed, is_recorded
from ._strict import doubt

WAIT_S = 10.0
"""How long a replayed call waits for others, whose hooks may now refuse them."""

_NOTE_OF_FAILURE = re.compile(r"/failure\.\d+$")
_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, Overlaps] = weakref.WeakKeyDictionary()


def current_overlaps() -> Overlaps:
    """Those of the current attempt."""
    return _BY_JOURNAL.setdefault(current_attempt()._journal, Overlaps())


class Overlaps:
    """The replayed calls of one attempt. A `turn` is the prefix of the steps of one response."""

    def __init__(self) -> None:
        self._begun: set[str] = set()
        self._held: dict[str, list[int]] = {}  # the orders of their records
        self._waiting: list[asyncio.Event] = []

    async def replay(self, name: str, turn: str | None, noted: dict[str, Any] | None) -> bool:
        """Waits for a call's end; returns whether it has a known place among parallel ones."""
        self._begun.add(name)
        self._wake()
        if turn is None or noted is None or not noted["beside"]:
            return False
        order, beside = noted["order"], {_outcome_of(one) for one in noted["beside"]}
        if not all(one.startswith(turn) and _has_ended_in(order[0], one) for one in beside):
            return False  # Nothing tells when another run, or a call that runs again, gets here.

        def is_due() -> bool:
            return beside <= self._begun and all(
                self._held.get(one, order) >= order for one in beside
            )

        self._held[name] = order
        try:
            return await self._wait(name, is_due)
        finally:
            del self._held[name]
            self._wake()

    async def wait_for_earlier(self, name: str, turn: str) -> None:
        """Holds a failure back until the changes before it are replayed."""
        earlier = _with_changes(turn, before=name)
        await self._wait(name, lambda: earlier <= self._begun and earlier.isdisjoint(self._held))

    def doubt_unreached(self, run: str) -> None:
        """An error that no step has recorded may end the run earlier than it did before."""
        if unreached := _with_changes(run) - self._begun:
            doubt(
                f"the run has failed before step {min(unreached)!r} was replayed, so deps lacks "
                "its changes; declare tools that change deps with sequential=True"
            )

    def _wake(self) -> None:
        while self._waiting:
            self._waiting.pop().set()

    async def _wait(self, name: str, is_due: Callable[[], bool]) -> bool:
        try:
            async with asyncio.timeout(WAIT_S):
                while not is_due():
                    self._waiting.append(has_moved := asyncio.Event())
                    await has_moved.wait()
        except TimeoutError:
            doubt(
                f"a call that ran beside step {name!r} is not replayed in time, so deps may "
                "differ; declare tools that change deps with sequential=True"
            )
            return False
        return True


def _outcome_of(call: str) -> str:
    """The step that a replay of the call reads; a recovery stands for all steps inside it."""
    paths = itertools.accumulate(f"{part}/" for part in call.split("/"))
    return next(filter(is_recorded, (f"{path}recovered" for path in paths)), call)


def _has_ended_in(attempt: int, name: str) -> bool:
    is_over = is_recorded(name) or has_failed(name)
    # A simulated journal does not number its entries' attempts.
    return is_over and current_attempt()._journal.steps[name].attempt in (attempt, 0)


def _with_changes(prefix: str, before: str | None = None) -> set[str]:
    journal, found = current_attempt()._journal, set()
    for name, entry in itertools.takewhile(lambda one: one[0] != before, journal.steps.items()):
        is_done = entry.state == task_pb2.ENTRY_STATE_DONE
        if is_done and name.startswith(prefix) and not _NOTE_OF_FAILURE.search(name):
            recorded = journal.decode(("step", name), entry, Any)
            if isinstance(recorded, dict) and KEY in recorded:
                found.add(_outcome_of(name))
    return found
