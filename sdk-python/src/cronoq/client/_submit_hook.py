"""Calls the `on_submit` hook so that it cannot fail a submission whose tasks are stored."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from cronoq._hooks import HookTasks
from cronoq._safe_logger import SafeLogger
from cronoq.options import Submission

logger = SafeLogger("cronoq.client")


@contextlib.contextmanager
def observed(
    hook: Callable[[Submission], Any], submission: Submission, tasks: HookTasks
) -> Iterator[None]:
    """Calls the hook before the block, and what it returns after the block."""
    ended = hook(submission)
    if ended is None:
        yield
        return
    if inspect.iscoroutine(ended):
        # Awaiting it here would reorder concurrent submits to a sequence.
        outcome = asyncio.get_running_loop().create_future()
        tasks.start("on_submit", _run_async(ended, submission, outcome))
        ended = outcome.set_result
    try:
        yield
    except BaseException as error:
        tasks.start("on_submit", ended(error))  # It may raise an error of its own instead.
        raise
    try:
        tasks.start("on_submit", ended(None))
    except Exception:
        logger.exception("hook on_submit failed")


async def _run_async(
    began: Awaitable[Any], submission: Submission, outcome: Awaitable[BaseException | None]
) -> None:
    context = submission.trace_context
    ended = await began
    if submission.trace_context is not context:
        logger.warning("an async on_submit sets trace_context too late; use a plain function")
    if ended is not None and inspect.iscoroutine(returned := ended(await asyncio.shield(outcome))):
        await returned
