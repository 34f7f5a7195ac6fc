"""The attempt that the running code belongs to, for the layers below `cronoq.attempt`."""

from contextvars import ContextVar
from typing import Any

ATTEMPT: ContextVar[Any] = ContextVar("cronoq_attempt", default=None)
