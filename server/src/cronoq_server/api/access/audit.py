"""The audit log of administrative changes.

Each change logs one line: who, what, on which object, from where. Submits and cancels of single
tasks are not audited. A line holds names and numbers, never a payload or a credential.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import Any

from cronoq_server.api.access.auth import Operation, Principal

origin: ContextVar[str] = ContextVar("origin", default="")
"""The origin of the current call, set by the transport."""

log = logging.getLogger("cronoq_server.api.audit")  # operators filter by this name


def record(who: Principal, operation: Operation, **facts: Any) -> None:
    """Writes the line of a change that has been made."""
    summary = " ".join(f"{name}={value!r}" for name, value in facts.items())
    log.info(
        "%s %s: %s",
        who.name,
        operation,
        summary,
        extra={
            "action": "change_made",
            "who": who.name,
            "role": str(who.role),
            "operation": operation.name.lower(),
            "from": origin.get(),
            **{f"on_{name}": value for name, value in facts.items()},
        },
    )
