"""Lets cleanups wait inside AnyIO's cancel scopes, without importing AnyIO."""

from __future__ import annotations

import contextlib
import math
import sys


def ignoring_repeated_cancellation() -> contextlib.AbstractContextManager[object]:
    """Shields a block from an AnyIO scope that is cancelled already, and so cancels every await."""
    shield: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    if is_in_cancelled_scope():
        shield = sys.modules["anyio"].CancelScope(shield=True)
    return shield


def is_in_cancelled_scope() -> bool:
    """Whether AnyIO is cancelling the current task."""
    anyio = sys.modules.get("anyio")
    return anyio is not None and anyio.current_effective_deadline() == -math.inf
