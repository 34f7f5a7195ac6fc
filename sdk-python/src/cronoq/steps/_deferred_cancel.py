"""Defers a cancellation that reached a branch while its step's result was held.

The step had ended before the cancellation, so the handler must get the result. Had it not been
held, the branch would also be some turns into its next step, which therefore gets them back.
"""

from __future__ import annotations

import asyncio
import contextvars

from cronoq._cancel_scopes import is_in_cancelled_scope

from ._running_steps import RunningStep
from ._spacing import TURNS


class _DeferredCancel:
    def __init__(self, task: asyncio.Task[object], message: object = None) -> None:
        self.task: asyncio.Task[object] | None = task
        self.step: RunningStep | None = None
        self._message = message
        self._turns = TURNS

    def deliver(self) -> None:
        task, step = self.task, self.step
        assert task is not None
        is_in_function = step is not None and step.task is task and step.receipt is None
        if is_in_function and self._turns:
            self._turns -= 1
            # In an empty context, so that it does not count as the handler's code.
            task.get_loop().call_soon(self.deliver, context=contextvars.Context())
            return
        self.task = self.step = None  # The task's context refers to this object.
        if not task.done() and task.cancelling():  # A timeout withdraws it when its block ends.
            task.uncancel()
            task.cancel(self._message)


_DEFERRED: contextvars.ContextVar[_DeferredCancel | None] = contextvars.ContextVar(
    "cronoq_deferred_cancel", default=None
)


def defer(cancellation: asyncio.CancelledError) -> None:
    """Repeats a caught cancellation at the task's next wait."""
    task = asyncio.current_task()
    assert task is not None
    if not is_in_cancelled_scope():  # AnyIO repeats its own, and respects its shields.
        deferred = _DeferredCancel(task, *cancellation.args[:1])
        _DEFERRED.set(deferred)
        task.get_loop().call_soon(deferred.deliver)


def note_begun(step: RunningStep) -> None:
    """The current task is about to call this step's function; a cancellation may be under way."""
    task = step.task
    assert task is not None
    if (deferred := _DEFERRED.get()) is not None and deferred.task is task:
        deferred.step = step
    elif not getattr(task, "_must_cancel", False):  # As after a task has cancelled itself.
        step.past_cancels = task.cancelling()
