"""Decides the cases in which a replay may be wrong, although a correct program looks the same."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from ._foreign import warn_once
from ._steps import fail_task

IS_STRICT = ContextVar("cronoq.pydantic_ai.is_strict", default=False)


@contextlib.contextmanager
def strictness(*, is_strict: bool) -> Iterator[None]:
    """Surrounds a run. Those inside a strict one are strict too, since it depends on them."""
    token = IS_STRICT.set(is_strict or IS_STRICT.get())
    try:
        yield
    finally:
        IS_STRICT.reset(token)


def refuse_if_strict(message: str) -> None:
    """Fails the task of a strict run."""
    if IS_STRICT.get():
        raise fail_task(f"strict=True: {message}")


def doubt(message: str) -> None:
    """Fails the task of a strict run, and otherwise warns."""
    refuse_if_strict(message)
    warn_once(f"{message}. CronoqDurability(strict=True) fails the task instead")
