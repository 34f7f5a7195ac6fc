"""Checks the compensations that stay registered when a task goes back to an entry.

A registration keeps its payload, while all steps without a kept outcome get new idempotency keys.
So a `refund` that names the key of the first `charge` would not refund the second. The server
cannot tell which step a compensation undoes: it may be registered before or after that step, and
its key may be hashed or encrypted. Only the operator can. Only a task whose compensations were
skipped gets this far, since one that has compensated cannot keep any.
"""

from __future__ import annotations

from collections.abc import Sequence

from cronoq_server.engine.model import Refusal, Rewind
from cronoq_server.engine.mutations import JournalEntry
from cronoq_server.engine.steps.repair import not_redrivable


def stale_refusal(task_id: int, kept: Sequence[JournalEntry], rewind: Rewind) -> Refusal | None:
    """Refuses to keep registrations, unless the operator has confirmed that they still fit."""
    names = _registered(kept)
    if not names or rewind.keep_compensations:
        return None
    message = (
        f"going back gives the later steps of task {task_id} new idempotency keys, but keeps "
        f"compensations that may hold the old ones: {_listed(names)}; redrive from the first that "
        "undoes such a step, or confirm that none does with keep_compensations "
        "(--keep-compensations)"
    )
    return not_redrivable(task_id, "stale_compensation", message)


def skipped_warning(forgotten: Sequence[JournalEntry]) -> str:
    """Says which of the forgotten compensations have never run; empty if all have."""
    if not (names := _registered(forgotten)):
        return ""
    advice = "undo yourself what the handler does not register again for the same effect"
    return f"compensations that never ran are forgotten; {advice}: {_listed(names)}"


def _registered(entries: Sequence[JournalEntry]) -> list[str]:
    return [repr(entry.name) for entry in entries if entry.spec is not None]


def _listed(names: list[str]) -> str:
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
