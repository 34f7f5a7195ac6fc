"""Finds the ended subtasks that a starter has forgotten by going back, and those below them.

Their own rows do not change, so only their starters tell. Compensations never count: one that has
failed is still owed. Every function raises `StoreError` if the store cannot be read.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping

from cronoq_server.engine.filters import is_compensation
from cronoq_server.engine.model import TaskFilter
from cronoq_server.engine.mutations import JournalState, StoredTask
from cronoq_server.engine.steps.fold import fold
from cronoq_server.runtime.evicted_histories import last_changes
from cronoq_server.runtime.histories import SUBTASKS_AT_ONCE, load_rows
from cronoq_server.runtime.named import finished_parts
from cronoq_server.stores.base import FinishedQuery, Store


async def forgotten_among(store: Store, starters: Mapping[int, int]) -> set[int]:
    """Which of some subtasks are forgotten; `starters` has the starter of each.

    Below a starter that is gone, all count as forgotten: nothing tells, and none can be redriven.
    """
    found: set[int] = set()
    links = {task_id: (task_id, starter) for task_id, starter in starters.items()}
    while links:  # one level of their trees at a time
        ids = {starter for _, starter in links.values()}
        journals, above, gone = await _read_starters(store, ids)
        kept = {one: await _subtasks(store, one, journal) for one, journal in journals.items()}
        found.update(
            task_id
            for task_id, (child, starter) in links.items()
            if starter in gone
            or (starter in journals and _has_forgotten(journals[starter], kept[starter], child))
        )
        links = {
            task_id: (starter, above[starter])
            for task_id, (_, starter) in links.items()
            if task_id not in found and starter in above
        }
    return found


async def forgotten_by(store: Store, ids: Collection[int]) -> AsyncIterator[StoredTask]:
    """All that these tasks have forgotten."""
    journals, _, _ = await _read_starters(store, ids)
    level: list[int] = []
    for starter, journal in journals.items():
        assert journal.forgotten is not None
        kept, wanted = await _subtasks(store, starter, journal), TaskFilter(starter=starter)
        after, last = journal.forgotten[0] - 1, journal.forgotten[1]
        while 0 < after < last:
            query = FinishedQuery(filter=wanted, after=after, limit=SUBTASKS_AT_ONCE, stop_at=last)
            page = await store.find_finished(query)
            level += (t.task_id for t in page.tasks if _has_forgotten(journal, kept, t.task_id))
            after = page.next_after
    while level:
        below: list[int] = []
        async for part in finished_parts(store, level):
            for task in part.values():
                if task.change is not None and not is_compensation(task.spec):
                    yield task
                    below += await _subtasks(store, task.task_id, task.change.journal) or ()
        level = below


async def _read_starters(
    store: Store, ids: Collection[int]
) -> tuple[dict[int, JournalState], dict[int, int], set[int]]:
    """The journals of those that have forgotten subtasks, the ended ones' starters, the gone."""
    journals: dict[int, JournalState | None] = {}
    above: dict[int, int] = {}

    async def read_finished(wanted: Collection[int]) -> None:
        async for part in finished_parts(store, wanted):
            for task in part.values():
                journals[task.task_id] = None if task.change is None else task.change.journal
                if task.spec.starter and not is_compensation(task.spec):
                    above[task.task_id] = task.spec.starter

    await read_finished(ids)
    live = [one for one in ids if one not in journals]
    for at in range(0, len(live), SUBTASKS_AT_ONCE):
        changes = await last_changes(store, live[at : at + SUBTASKS_AT_ONCE])
        journals |= {one: change.journal for one, change in changes.items()}
    await read_finished([one for one in live if one not in journals])  # It may have just ended.
    gone = set(ids) - journals.keys() if store.capabilities.remembers else set()
    forgetful = {one: state for one, state in journals.items() if state and state.forgotten}
    return forgetful, above, gone


async def _subtasks(store: Store, task_id: int, journal: JournalState | None) -> set[int] | None:
    """Those that a journal still names; None if it is damaged."""
    rows = await load_rows(store, task_id, journal.rows) if journal and journal.rows else []
    return None if rows is None else {entry.subtask for entry in fold(rows) if entry.subtask}


def _has_forgotten(journal: JournalState, kept: set[int] | None, subtask: int) -> bool:
    lowest, highest = journal.forgotten or (0, 0)
    return lowest <= subtask <= highest and kept is not None and subtask not in kept
