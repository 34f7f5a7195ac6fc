"""Checks the compensations that stay registered when a task goes back to an entry.

A registration keeps its payload, while the steps that run again get new idempotency keys. So a
`refund` that names the key of the first `charge` would not refund the second. Only a task whose
compensations were skipped gets this far, since one that has compensated cannot keep any.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cronoq_server.engine.model import EntryKind, EntryState, Refusal
from cronoq_server.engine.mutations import JournalEntry, StoredTask
from cronoq_server.engine.steps.repair import not_redrivable

_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3


def stale_key_refusal(task: StoredTask, kept: Sequence[JournalEntry]) -> Refusal | None:
    """Refuses to keep a registration with an idempotency key that going back changes.

    The server cannot search a transformed payload. It assumes such a key there if no finished step
    or subtask is kept, since the effect to undo is then still to come.

    Args:
        task: The task that goes back.
        kept: The steps, waits and compensations that it keeps, oldest first.
    """
    # A key that is named after a compensation belongs to no step.
    settled = [entry for entry in kept if entry.state != EntryState.OPEN or entry.spec is not None]
    unchanged = {_name_hash(entry.name) for entry in settled}
    keeps_effect = any(map(_has_effect, kept))
    for entry in kept:
        if entry.spec is None:
            continue
        if ";transform=" in entry.spec.content_type:
            verb, is_stale = "may hold", not keeps_effect
        else:
            verb, is_stale = "holds", not unchanged.issuperset(_hashes_in(entry.spec.payload, task))
        if is_stale:
            message = (
                f"compensation {entry.name!r} of task {task.task_id} {verb} an idempotency key "
                "that going back changes, so it would not undo the new run; redrive from "
                f"{entry.name!r} instead"
            )
            return not_redrivable(task.task_id, "stale_compensation", message)
    return None


def skipped_warning(forgotten: Sequence[JournalEntry]) -> str:
    """Says which of the forgotten compensations have never run; empty if all have."""
    names = [repr(entry.name) for entry in forgotten if entry.spec is not None]
    if not names:
        return ""
    listed = ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
    advice = "undo yourself what the handler does not register again for the same effect"
    return f"compensations that never ran are forgotten; {advice}: {listed}"


def _has_effect(entry: JournalEntry) -> bool:
    return entry.kind in (EntryKind.STEP, EntryKind.SUBTASK) and entry.state != EntryState.OPEN


def _hashes_in(payload: bytes, task: StoredTask) -> Iterator[bytes]:
    """The name hashes of the task's idempotency keys, `PREFIX-GENERATION-HASH`, in a payload."""
    for prefix in filter(None, (str(task.task_id), task.spec.step_key_prefix)):
        for rest in payload.split(f"{prefix}-".encode())[1:]:
            generation, _, tail = rest.partition(b"-")
            digits = tail[:16]
            if generation.isdigit() and len(digits) == 16 and not digits.strip(b"0123456789abcdef"):
                yield digits


def _name_hash(name: str) -> bytes:
    """The last part of the idempotency key of a step (WP-88)."""
    digest = _FNV_OFFSET
    for byte in name.encode():
        digest = (digest ^ byte) * _FNV_PRIME % 2**64
    return b"%016x" % digest
