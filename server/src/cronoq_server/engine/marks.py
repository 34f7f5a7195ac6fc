"""Marks: checksums of tags and tenants, by which erasure finds what a customer's tasks have left.

Subtasks inherit no tags, and may outlast their starters. So each keeps the marks of all its
starters in `TaskSpec.starter_marks`.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from cronoq_server.engine.model import TaskSpec

MARK_BYTES: Final = 8

TENANT: Final = ""
"""The name under which a tenant stands among tags, none of which has it."""

INHERITED_MAX: Final = 128
"""Marks that a subtask keeps; those of the outermost starters come first."""

NO_MARKS: Final = b"\0"
"""Stands for starters without tags or tenant, since empty `starter_marks` mean unknown ones."""


def mark(name: str, value: str) -> bytes:
    """The mark of a tag, or with the name `TENANT` of a tenant."""
    return blake2b(f"{name}\0{value}".encode(), digest_size=MARK_BYTES).digest()


UNKNOWN: Final = mark(TENANT, "")
"""Says that marks are missing: an older server created a subtask, or there were too many."""

BOUNDARY: Final = mark(TENANT, "\0")
"""Stands between the marks of two tasks, since several tags select only a task that has all."""


def split(marks: bytes) -> list[bytes]:
    """The single marks."""
    return [marks[at - MARK_BYTES : at] for at in range(MARK_BYTES, len(marks) + 1, MARK_BYTES)]


def marks_of(spec: TaskSpec) -> bytes:
    """The marks of a task's starters, and then its own unless one starter has them all."""
    own = [mark(TENANT, spec.tenant)] if spec.tenant else []
    own += [mark(*pair) for pair in spec.tags]
    if not spec.starter or spec.starter_marks == NO_MARKS:
        return b"".join(own)
    starters = spec.starter_marks or UNKNOWN
    if any(all(one in starter for one in own) for starter in starters.split(BOUNDARY)):
        return starters
    return b"".join((starters, BOUNDARY, *own))


def inherited_marks(starter: TaskSpec) -> bytes:
    """The `starter_marks` of a task's subtasks."""
    if not (starter.tags or starter.tenant):
        return starter.starter_marks if starter.starter else NO_MARKS
    marks = marks_of(starter)
    if len(marks) > INHERITED_MAX * MARK_BYTES:
        return marks[: (INHERITED_MAX - 1) * MARK_BYTES] + UNKNOWN
    return marks
