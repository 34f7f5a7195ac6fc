"""Checks the compensations that stay registered when a task goes back to an entry.

A registration keeps its payload, while all steps without a kept outcome get new idempotency keys.
So a `refund` that names the key of the first `charge` would not refund the second. The server
cannot tell which step a compensation undoes: it may be registered before or after that step, and
its key may be hashed or encrypted. So a registration passes only if each of its values is known not
to change. A step's result is no such value, since it may echo the key of a later step.

Only a task whose compensations were skipped gets this far: one that has compensated keeps none.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cronoq_server.engine.model import EntryKind, EntryState, Refusal, Rewind, TaskSpec
from cronoq_server.engine.mutations import JournalEntry, StoredTask
from cronoq_server.engine.steps.repair import Repair, not_redrivable

_DECODED_BYTES_MAX = 16 * 1024  # Decoding holds up the engine.
_DECODERS = {
    "application/json": msgspec.json.Decoder().decode,
    "application/msgpack": msgspec.msgpack.Decoder().decode,
}
_FNV_OFFSET = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3


def stale_refusal(task: StoredTask, repair: Repair, rewind: Rewind) -> Refusal | None:
    """Refuses to keep registrations that may hold an old key, unless the operator confirms them."""
    if not repair.compensations or rewind.keep_compensations:
        return None
    task_id, stable = task.task_id, _stable_values(task, repair)
    names = _registered([e for e in repair.kept if e.spec and not _values_of(e.spec) <= stable])
    if not names:
        return None
    message = (
        f"going back gives the later steps of task {task_id} new idempotency keys, but keeps "
        f"compensations that may hold the old ones: {listed(names)}; redrive from the first that "
        "undoes such a step, or confirm that none does with keep_compensations "
        "(--keep-compensations)"
    )
    return not_redrivable(task_id, "stale_compensation", message)


def skipped_warning(forgotten: Sequence[JournalEntry]) -> str:
    """Says which of the forgotten compensations have never run; empty if all have."""
    if not (names := _registered(forgotten)):
        return ""
    advice = "undo yourself what the handler does not register again for the same effect"
    return f"compensations that never ran are forgotten; {advice}: {listed(names)}"


def _stable_values(task: StoredTask, repair: Repair) -> set[str]:
    """The task's id and input, which are older than its keys, and the keys of its kept outcomes."""
    stable = {"", "None", "True", "False", str(task.task_id), *_values_of(task.spec)}
    if repair.restart is not None:
        stable |= _values_in(repair.restart.content, repair.restart.content_type)
    for entry in repair.kept:
        if entry.kind == EntryKind.STEP and entry.state != EntryState.OPEN:
            ending = f"{entry.generation}-{_name_hash(entry.name):016x}"
            stable |= {f"{one}-{ending}" for one in (task.task_id, task.spec.step_key_prefix)}
    return stable


def _values_of(spec: TaskSpec) -> set[str]:
    """What a spec can tell its handler."""
    options = [spec.key, spec.tenant, spec.sequence, dict(spec.tags)]
    return _values_in(spec.payload, spec.content_type) | _leaves(options)


def _values_in(payload: bytes, content_type: str) -> set[str]:
    """A payload that cannot be decoded counts as one value."""
    if ";transform=" in content_type:
        return {repr(payload)}
    decode = _DECODERS.get(content_type.partition(";")[0])
    if decode is None or len(payload) > _DECODED_BYTES_MAX:
        return {payload.decode("latin-1")}
    try:
        return _leaves(decode(payload))
    except msgspec.DecodeError, ValueError, TypeError, RecursionError:
        return {payload.decode("latin-1")}


def _leaves(value: object) -> set[str]:
    """The scalars in a value as text, with the keys of maps unless they are names of fields."""
    found, pending = set(), [value]
    for one in pending:
        if isinstance(one, dict):
            pending += one.values()
            pending += (key for key in one if not str(key).replace("_", "").isalpha())
        elif isinstance(one, list):
            pending += one
        else:
            found.add(str(one.data if isinstance(one, msgspec.msgpack.Ext) else one))
    return found


def _name_hash(name: str) -> int:
    """The last part of the idempotency key of a step (WP-88)."""
    digest = _FNV_OFFSET
    for byte in name.encode():
        digest = (digest ^ byte) * _FNV_PRIME % 2**64
    return digest


def _registered(entries: Sequence[JournalEntry]) -> list[str]:
    return [repr(entry.name) for entry in entries if entry.spec is not None]


def listed(names: list[str]) -> str:
    """The first few names, and how many more there are."""
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
