"""Lets an agent handle the errors of its tools and models, as it does without a journal.

A step's error normally fails the attempt even if it is caught. So a failed call withdraws its step,
and hands the error to the agent. The step is decided when the agent's reaction is known:

- It goes on, as after a fallback to another model. The error is recorded, and a replay raises it.
- The run ends with an error. The step fails with its own, and the next attempt calls again.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

from cronoq.outcomes import Permanent
from cronoq.steps._meaning import meaning_of, results_from

from . import _values
from ._calls import Call
from ._steps import StepOptions, fail_task, is_permanent, record, run_step

_ERROR_KEY = "cronoq_error"


@dataclass(frozen=True)
class Failure:
    """A call whose error the agent has received; `call_id` is None for a call of a model."""

    step: str
    options: StepOptions
    call_id: str | None
    error: Exception
    call: Call

    async def fail_step(self, error: Exception) -> None:
        """Raises what the step would have raised for this error."""

        async def fail() -> None:
            raise error

        await run_step(self.step, self.options, fail, note=lambda: self.call.with_changes(None))


class Failures:
    """The undecided failures of one run."""

    def __init__(self) -> None:
        self._open: list[Failure] = []

    def add(self, failure: Failure) -> None:
        """The agent is about to get this error."""
        self._open.append(failure)

    def drop_call(self, call_id: str) -> bool:
        """Forgets the failure of a tool call; returns whether there was one."""
        count = len(self._open)
        self._open = [one for one in self._open if one.call_id != call_id]
        return len(self._open) < count

    async def record_handled(self, call_id: str | None = None, *, repeated: str = "") -> None:
        """The run goes on. A tool call says nothing about the failures of parallel ones.

        Nor does a `repeated` model request about its earlier tries, until it has an outcome:
        if a whole fallback chain fails, the next attempt has to begin with the first.
        """
        while handled := [
            one
            for one in self._open
            if (call_id is None or one.call_id in (None, call_id))
            and not (repeated and one.step.startswith(repeated))
        ]:
            await record(*self._take(handled[0]))

    async def record_survived(self) -> None:
        """Records the failures of tool calls whose hooks have since ended without an error."""
        for one in self._open.copy():
            task = one.call.task
            if one in self._open and one.call_id is not None and task is not None:
                has_ended = task.done() and not task.cancelled() and task.exception() is None
                if has_ended or task is asyncio.current_task():
                    await record(*self._take(one))

    def take_requests(self) -> Iterator[tuple[str, Any]]:
        """The name and the value to record of each call of a model that has failed."""
        return (self._take(one) for one in self._open.copy() if one.call_id is None)

    def _take(self, failure: Failure) -> tuple[str, Any]:
        self._open.remove(failure)
        try:
            error = _values.dump(failure.error)
        except _values.NotRecordableError as problem:
            raise fail_task(
                f"the agent handled the error of {failure.step!r}, but {problem}; handle it "
                "inside the tool, in on_tool_execute_error, or with FallbackModel"
            ) from failure.error
        return failure.step, failure.call.with_changes({_ERROR_KEY: error})

    async def fail_origin(self, error: Exception) -> None:
        """Fails the step whose error has led to this one, which a hook may have raised for it."""
        for index, failure in enumerate(self._open):
            if results_from(error, failure.error):
                del self._open[index:]
                if is_permanent(error) or isinstance(meaning_of(error), Permanent):
                    for name, value in self.take_requests():  # A replay has to get as far.
                        await record(name, value)
                self._open = []
                await failure.fail_step(error)

    async def fail_unhandled(self, error: Exception) -> None:
        """The run has ended with this error. Raises that of a failed step, if there is one."""
        await self.fail_origin(error)
        for failure in self._open:
            if not is_permanent(error) and not is_permanent(failure.error):
                await failure.fail_step(failure.error)


FAILURES: contextvars.ContextVar[Failures | None] = contextvars.ContextVar(
    "cronoq_agent_failures", default=None
)


@contextlib.asynccontextmanager
async def deciding_failures() -> AsyncIterator[None]:
    """Surrounds a run, whose end decides the failures that are still open."""
    failures = Failures()
    token = FAILURES.set(failures)
    try:
        yield
    except Exception as error:
        await failures.fail_unhandled(error)
        raise
    else:
        await failures.record_handled()
    finally:
        FAILURES.reset(token)


def raise_recorded(result: Any) -> None:
    """Raises the error that a step recorded in place of its result, if it did."""
    if isinstance(result, dict) and _ERROR_KEY in result:
        raise _values.load(result[_ERROR_KEY])
