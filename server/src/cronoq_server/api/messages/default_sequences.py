"""Leaves out the sequence that a task gets from its kind if it would make its batch a cycle.

In the batch [a, b, c] of one kind, let a depend on b. The kind's sequence would make b wait for a,
so a goes without it; b and c keep it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server._proto import task_pb2
from cronoq_server.engine import KindDefaults, TaskSpec
from cronoq_server.graphs import components

_UNSET: Final = TaskSpec("", "", priority=0)
_NO_SEQUENCE: Final = {
    name: getattr(_UNSET, name)
    for name in ("sequence", "supersede", "max_delay", "hold_on_failure")
}


def without_cyclic_defaults(
    tasks: Sequence[task_pb2.TaskSpec],
    specs: list[TaskSpec],
    tenant: str | None,
    defaults: KindDefaults,
) -> list[TaskSpec]:
    """The specs of a batch, given its tasks as they were sent and with their defaults.

    `tenant` is the caller's, to which tasks without one will belong.
    """
    if not any(spec.dependencies for spec in specs):
        return specs
    optional = {at for at, spec in enumerate(specs) if spec.sequence and not _needs_one(tasks[at])}
    if not optional:
        return specs
    keys: dict[int | str, int] = {spec.key: at for at, spec in enumerate(specs) if spec.key}
    parents = [
        [keys[edge.target] for edge in spec.dependencies if edge.target in keys] for spec in specs
    ]
    names = [(spec.pool, spec.tenant or tenant or "", spec.sequence) for spec in specs]
    waits_for = [list(own) for own in parents]
    last: dict[tuple[str, str, str], int] = {}
    for at, name in enumerate(names):
        if specs[at].sequence:
            if name in last:
                waits_for[at].append(last[name])
            last[name] = at
    component = components(waits_for)
    # A cycle leaves a sequence at a task that depends on another task of its component.
    exits = {
        at for at, own in enumerate(parents) if any(component[to] == component[at] for to in own)
    }
    # If that task has named the sequence itself, the others go without it.
    named = {(component[at], names[at]) for at in exits - optional}
    left_out = {at for at in optional if at in exits or (component[at], names[at]) in named}
    for at in left_out:
        defaults.left_out(specs[at], "sequence", "with it, its batch would have a cycle")
    return [
        replace(spec, **_NO_SEQUENCE) if at in left_out else spec for at, spec in enumerate(specs)
    ]


def _needs_one(task: task_pb2.TaskSpec) -> bool:
    """Whether a task names its sequence, or has an option that is invalid without one."""
    return bool(
        task.sequence or task.supersede or task.hold_on_failure or task.HasField("max_delay_s")
    )
