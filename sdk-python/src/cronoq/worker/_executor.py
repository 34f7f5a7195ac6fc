"""The default executor of the event loops that the SDK runs."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from cronoq.attempt import CURRENT
from cronoq.steps._attempt_threads import start_in_thread

P = ParamSpec("P")
T = TypeVar("T")


class AttemptExecutor(concurrent.futures.ThreadPoolExecutor):
    """The default executor of a loop that the SDK runs, which sees every `to_thread` on it."""

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Gives the calls of attempts to their own threads."""
        if (attempt := CURRENT.get()) is None or asyncio._get_running_loop() is None:
            return super().submit(function, *args, **kwargs)
        return start_in_thread(attempt._run, functools.partial(function, *args, **kwargs))
