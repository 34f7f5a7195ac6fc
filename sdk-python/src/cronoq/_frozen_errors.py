"""Lets an exception that is a frozen dataclass pass a context manager unchanged.

`contextlib.contextmanager` assigns to `__traceback__`, and so replaces such an exception by a
`FrozenInstanceError`. A permanent failure would then be retried.
"""

from __future__ import annotations

import contextlib
import traceback
from itertools import pairwise
from types import TracebackType


class KeepingErrors[T]:
    """Wraps a context manager."""

    def __init__(self, inner: contextlib.AbstractContextManager[T]) -> None:
        self._inner = inner

    def __enter__(self) -> T:
        return self._inner.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        try:
            return self._inner.__exit__(kind, error, trace)
        except (AttributeError, TypeError) as raised:  # the latter with slots, in older Pythons
            if error is None or raised.__context__ is not error or not _is_assignment(raised):
                raise
            return False


def _is_assignment(error: Exception) -> bool:
    """Whether a `__setattr__` that contextlib has called raised it."""
    return any(
        caller.f_globals is vars(contextlib) and called.f_code.co_name == "__setattr__"
        for (caller, _), (called, _) in pairwise(traceback.walk_tb(error.__traceback__))
    )
