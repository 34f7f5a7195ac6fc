"""The idempotency keys of subtasks and occurrences, which outlast their ids.

A key begins with its task's id. If the store loses the commit that created a subtask, its starter
creates it again under a new id, although it may have run. So a subtask's keys begin with a digest
of its place in the tree instead:

    task 7                              7-0-HASH
    └─ wait "pay" in generation 0       digest(7, 0, "pay")-0-HASH
       └─ wait "card" in generation 0   digest(digest(7, 0, "pay"), 0, "card")-0-HASH

A name is used once per generation, and a restart or going back begins the next. The root's id goes
into the digest with its creation time: ids repeat in other stores, and a `webhook-id` must not.

A schedule also creates a lost occurrence again, so that gets a digest of its schedule and instant.
Backfills and triggers are new runs on purpose, and keep their ids.

Workers before protocol 8 always use the id, so the worker of the first attempt decides. If it is an
older one, the task keeps keys with its id on all workers. Otherwise older ones no longer get it.
A store without journals cannot keep that choice, so there the prefix is only for the `webhook-id`.
"""

from __future__ import annotations

from hashlib import blake2b

from cronoq_server.engine.core.records import Session, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.model import Instant
from cronoq_server.engine.mutations import StatusChanged, StoredSchedule

KEY_PREFIX_PROTOCOL = 8
"""First protocol version whose workers read `Lease.step_key_prefix`."""

_BASE_32 = b"abcdefghijklmnopqrstuvwxyz234567" * 8


def prefix_for(state: State, starter: Task, name: str, *, compensates: bool) -> str:
    """The prefix for the subtask of a wait or compensation."""
    journal = state.steps.journals[starter.id]
    above = starter.spec.step_key_prefix or f"{starter.id}@{starter.created_at}"
    group = None if compensates else journal.first
    return _digest(above, journal.generation, group, name)


def occurrence_prefix(schedule: StoredSchedule, nominal: Instant) -> str:
    """The prefix for a due occurrence; none if the clock was set back and repeats its instant.

    The time of its first put tells a schedule from namesakes: earlier ones, and other deployments'.
    """
    if nominal <= schedule.latest_at:
        return ""
    return _digest(schedule.spec.name, schedule.first_put_at or schedule.put_at, nominal)


def row_prefix(key: str, written_at: Instant) -> str:
    """The prefix for the task of an outbox row, which returns if its deletion is lost too."""
    return _digest(key, written_at)


def _digest(*place: str | int | None) -> str:
    """95 bits, and never a number."""
    digest = blake2b(ascii(place).encode(), digest_size=19).digest()
    return "s" + digest.translate(_BASE_32).decode()


def choose_keys(state: State, task: Task, session: Session) -> None:
    """Settles the keys of a task with a prefix, whose first attempt has just begun."""
    if session.protocol < KEY_PREFIX_PROTOCOL:
        state.steps.journal(task).has_id_keys = True
    else:
        state.renew_demand(task)


def binds_keys(task: Task, session: Session) -> bool:
    """Whether the running attempt is the one that has ruled out older workers."""
    has_prefix = bool(task.spec.step_key_prefix)
    return has_prefix and task.attempt == 1 and session.protocol >= KEY_PREFIX_PROTOCOL


def restore_keys(state: State, task: Task, change: StatusChanged) -> None:
    """Applies that choice to a recovered or redriven task, before its status is decided."""
    if change.journal is not None and change.journal.has_id_keys:
        state.steps.journal(task).has_id_keys = True
    state.renew_demand(task)
