"""The audit log of administrative changes.

Each change logs one line: who, what, on which object, from where. Submits and cancels of single
tasks are not audited. A line holds names, numbers and filters, never a payload, key or credential.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

import msgspec

from cronoq_server.api.access.auth import Operation, Principal
from cronoq_server.engine import ErrorReason, Status, TaskFilter
from cronoq_server.runtime.refusals import STORE_LATE, Refused
from cronoq_server.safe_logger import SafeLogger

origin: ContextVar[str] = ContextVar("origin", default="")
"""The origin of the current call, set by the transport."""

forwarded_for: ContextVar[str] = ContextVar("forwarded_for", default="")
"""The caller's address according to the shard that forwarded the call; it is not verified."""

log = SafeLogger("cronoq_server.api.audit")  # operators filter by this name


def record(who: Principal, operation: Operation, **facts: Any) -> None:
    """Writes the line of a change that has been made."""
    _write(who, operation, facts, is_confirmed=True)


@contextmanager
def change(
    who: Principal, operation: Operation, *, is_audited: bool = True, **facts: Any
) -> Iterator[Callable[..., None]]:
    """Surrounds the wait for a change, and logs it as unconfirmed if its outcome stays unknown.

    A commit continues after its caller has gone or timed out.

    Yields:
        A function that records the change as made, with further facts from its result.
    """

    def write(*, is_confirmed: bool = True, **results: Any) -> None:
        if is_audited:
            _write(who, operation, facts | results, is_confirmed=is_confirmed)

    try:
        yield write
    except asyncio.CancelledError:
        write(is_confirmed=False)
        raise
    except Refused as error:
        was_admitted = error.refusal is not STORE_LATE
        if error.refusal.reason is ErrorReason.STORE_UNAVAILABLE and was_admitted:
            write(is_confirmed=False)
        raise


def _write(
    who: Principal, operation: Operation, facts: dict[str, Any], *, is_confirmed: bool
) -> None:
    action = "change_made" if is_confirmed else "change_unconfirmed"
    summary = " ".join(f"{name}={value!r}" for name, value in facts.items())
    address = forwarded_for.get()
    log.log(
        logging.INFO if is_confirmed else logging.WARNING,
        "%s %s: %s" if is_confirmed else "%s %s, with unknown outcome: %s",
        who.name,
        operation,
        summary,
        extra={
            "action": action,
            "who": who.name,
            "role": str(who.role),
            "operation": operation.name.lower(),
            "from": origin.get(),
            **({"forwarded_for": address} if address else {}),
            **{f"on_{name}": value for name, value in facts.items()},
        },
    )


def of_filter(wanted: TaskFilter) -> dict[str, Any]:
    """The conditions of a filter, as a fact for `record`.

    Of keys it has only the number, and of searched text, which may be a key, only the length.
    """
    facts: dict[str, Any] = {}
    for name, value in msgspec.structs.asdict(wanted).items():
        if name in ("ended_since", "ended_before"):
            if value is not None:
                facts[name] = datetime.fromtimestamp(value / 1e9, UTC).isoformat()
        elif value and name != "related_resources":
            facts[name] = list(value) if isinstance(value, tuple) else value
    if wanted.keys:
        facts["keys"] = len(wanted.keys)
    if facts.pop("text", None):
        facts["text_length"] = len(wanted.text)
    if wanted.statuses:
        facts["statuses"] = [Status(status).name.lower() for status in wanted.statuses]
    if wanted.tags:
        facts["tags"] = dict(wanted.tags)
    return facts
