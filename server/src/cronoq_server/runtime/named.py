"""Reads finished tasks and outputs by name, in parts that are bounded by bytes.

A call may name 100 000 tasks. Each may have 170 KB of past attempts, or an output of 4 MB.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from cronoq_server.engine.model import TaskRef, TaskSpec
from cronoq_server.engine.mutations import JournalState, Output, StoredTask
from cronoq_server.stores.base import FinishedQuery, MeasuringStore, Store

PART_BYTES: Final = 4 * 1024 * 1024

UNMEASURED: Final = 128
"""Names that are read without a look at their sizes."""

_NOT_TAKEN: Final = JournalState(0, 0, not_taken=True)


async def finished_parts(
    store: Store, names: Collection[TaskRef]
) -> AsyncIterator[dict[TaskRef, StoredTask]]:
    """Finished tasks under each name that was asked for; of one key the newest.

    The caller has to drop what it does not need of one part before it asks for the next.

    Raises:
        Unavailable: The store can't be reached.
    """
    if len(names) > UNMEASURED and isinstance(store, MeasuringStore):
        parts = list(_by_bytes(await store.measure_finished(_query(names))))
    else:
        listed = list(names)
        parts = [listed[at : at + UNMEASURED] for at in range(0, len(listed), UNMEASURED)]
    for part in parts:
        yield by_name((await store.find_finished(_query(part))).tasks, set(part))


async def find_outlines(store: Store, names: Collection[TaskRef]) -> dict[TaskRef, StoredTask]:
    """Whose these finished tasks are and how they ended, and nothing that can be large."""
    found: dict[TaskRef, StoredTask] = {}
    async for part in finished_parts(store, names):
        found |= {name: _outline(task) for name, task in part.items()}
    return found


async def split_for_loading(store: Store, ids: list[int]) -> list[list[int]]:
    """Splits ids, in order, into parts whose tasks may be read together with their payloads."""
    sizes: dict[int, int] = {}
    if len(ids) > 1 and isinstance(store, MeasuringStore):
        sizes = await store.measure_stored(ids)
    return list(_by_bytes({task_id: sizes.get(task_id, 0) for task_id in ids}))


async def first_outputs(store: Store, ids: Sequence[int]) -> tuple[dict[int, Output], set[int]]:
    """The outputs of some of these tasks, at least one's, and the ids that are still to be read."""
    if isinstance(store, MeasuringStore):
        return await store.load_outputs_within(ids, PART_BYTES)
    return await store.load_outputs(ids), set()


def by_name(tasks: Iterable[StoredTask], names: Collection[TaskRef]) -> dict[TaskRef, StoredTask]:
    """Tasks under each of these names that they have; of one key the newest."""
    found: dict[TaskRef, StoredTask] = {}
    for task in sorted(tasks, key=lambda task: task.task_id):
        for name in (task.task_id, task.spec.key):
            if name in names:
                found[name] = task
    return found


def _query(names: Collection[TaskRef]) -> FinishedQuery:
    ids = tuple([name for name in names if isinstance(name, int)])
    return FinishedQuery(ids=ids, keys=tuple([name for name in names if isinstance(name, str)]))


def _by_bytes[Name: TaskRef](sizes: Mapping[Name, int]) -> Iterator[list[Name]]:
    part: list[Name] = []
    total = 0
    for name, size in sizes.items():
        if part and total + size > PART_BYTES:
            yield part
            part, total = [], 0
        part.append(name)
        total += size
    if part:
        yield part


def _outline(task: StoredTask) -> StoredTask:
    spec, end = task.spec, task.change
    if end is not None and (end.history or end.message or end.progress or end.journal):
        journal = _NOT_TAKEN if end.journal and end.journal.not_taken else None
        end = replace(end, message="", progress=None, history=(), journal=journal, failure=None)
    spec = TaskSpec(spec.pool, spec.kind, key=spec.key, tenant=spec.tenant, starter=spec.starter)
    return replace(task, spec=spec, change=end)
