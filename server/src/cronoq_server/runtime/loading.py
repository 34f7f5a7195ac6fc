"""Completes the engine's answers with data that only the store holds.

The engine keeps no outputs, not every payload, and of finished tasks at most a slim entry. Where an
answer says `FromStore`, `PartPage`, `unknown`, `fetch` or `evicted_bytes`, it is completed here:
after its commit, on the way to its caller, so that a slow look-up delays no other call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import cast

from msgspec.structs import replace

from cronoq_server.engine.effects import (
    Answer,
    Done,
    FromStore,
    JournalView,
    Page,
    PartPage,
    Result,
    StatusEvent,
    TaskDetail,
    TaskView,
    Wanted,
)
from cronoq_server.engine.events import JournalUnreadable, Scope
from cronoq_server.engine.filters import passes
from cronoq_server.engine.insight.views import (
    merge_page,
    stored_detail,
    stored_event,
    stored_result,
    stored_view,
)
from cronoq_server.engine.model import EntryKind, ErrorReason, Refusal, Status, TaskRef
from cronoq_server.engine.mutations import Damage, JournalEntry, StoredTask, Tombstone
from cronoq_server.engine.steps.fold import Fold
from cronoq_server.engine.steps.signals import answer_after_end
from cronoq_server.runtime import answer_room
from cronoq_server.runtime.abridged_events import abridge, complete_events, text_bytes
from cronoq_server.runtime.evicted_histories import complete_detail, complete_matches, complete_view
from cronoq_server.runtime.linked_children import detail_with_children
from cronoq_server.runtime.named import PART_BYTES, finished_parts, first_outputs
from cronoq_server.runtime.refusals import Refused, task_unknown, unreachable
from cronoq_server.stores.base import (
    FinishedPage,
    FinishedQuery,
    JournalStore,
    PayloadStore,
    Store,
    TombstoneStore,
    Unavailable,
    Unreadable,
)

FOLDED_AT_ONCE = 500
"""Rows of a journal that are folded before other calls get their turn."""


class Loader:
    """Completes answers from the store.

    Every method raises `Refused` with `store_unavailable` when the store can't be reached.
    """

    __slots__ = ("_notify", "_output_gate", "_relatives", "_store")

    def __init__(
        self,
        store: Store,
        relatives: Callable[[StoredTask], Awaitable[TaskDetail]] | None = None,
        notify: Callable[[JournalUnreadable], None] | None = None,
    ) -> None:
        """`relatives` asks the engine for the detail of a finished task; `notify` informs it."""
        self._store = store
        self._relatives = relatives
        self._notify = notify
        self._output_gate: asyncio.Semaphore | None = None

    def gated(self, gate: asyncio.Semaphore) -> Loader:
        """A loader that holds `gate` while it reads the bytes of a parent's output."""
        loader = Loader(self._store, self._relatives, self._notify)
        loader._output_gate = gate
        return loader

    @property
    def remembers(self) -> bool:
        """See `Capabilities.remembers`."""
        return self._store.capabilities.remembers

    @property
    def searches(self) -> bool:
        """See `Capabilities.searches`."""
        return self._store.capabilities.searches

    async def complete(self, answer: Answer) -> Answer:
        """Turns a `FromStore` into what it wants and a `PartPage` into a page.

        Raises:
            Refused: The store does not know the task either, or can't be reached.
        """
        if type(answer) is FromStore:
            return await self._task(answer)
        if type(answer) is PartPage:
            return await self._page(answer)
        try:
            if type(answer) is TaskView:
                return await complete_view(self._store, answer)
            if type(answer) is TaskDetail:
                answer = await complete_detail(self._store, answer)
        except Unavailable as error:
            raise unreachable(error) from error
        if type(answer) is TaskDetail:
            detail = await self._with_evicted_payload(answer)
            return await self._with_journal(await self._with_relatives(detail))
        if type(answer) is JournalView and not answer.entries:
            return await self._journal(answer)
        return answer

    async def with_outputs(self, results: list[Result]) -> tuple[list[Result], list[Result]]:
        """Adds the outputs that are still in the store, as far as they fit one read.

        Returns:
            The complete results, at least one; and the others.
        """
        missing = [result.task_id for result in results if result.fetch]
        if not missing:
            return results, []
        await answer_room.reserve()
        try:
            outputs, unread = await first_outputs(self._store, missing)
        except Unavailable as error:
            raise unreachable(error) from error
        rest = [result for result in results if result.task_id in unread]
        filled: list[Result] = []
        for result in results:
            if result.task_id in unread:
                continue
            if result.fetch:
                output = outputs.get(result.task_id)
                content, content_type = (
                    (None, "") if output is None else (output.content, output.content_type)
                )
                result = Result(
                    result.task_id, result.status, result.message, content, content_type
                )
            filled.append(result)
        return filled, rest

    async def payloads(self, lengths: Mapping[int, int]) -> dict[int, bytes]:
        """Evicted payloads of these lengths, by task id; damaged and missing ones are left out."""
        found: dict[int, bytes] = {}
        # A miss fails a task, so it is confirmed: pruning may have moved the row during the read.
        for read in (self._quick_payloads, self._task_payloads, self._task_payloads):
            if wanted := [task_id for task_id in lengths if task_id not in found]:
                try:
                    some = await read(wanted)
                except Unavailable as error:
                    raise unreachable(error) from error
                found |= {i: payload for i, payload in some.items() if len(payload) == lengths[i]}
        return found

    async def _quick_payloads(self, ids: list[int]) -> dict[int, bytes]:
        store = self._store
        return await store.load_payloads(ids) if isinstance(store, PayloadStore) else {}

    async def _task_payloads(self, ids: list[int]) -> dict[int, bytes]:
        return {task.task_id: task.spec.payload for task in await self._store.load_tasks(ids)}

    async def ends_of(
        self, targets: Sequence[TaskRef], scope: Scope
    ) -> tuple[list[Result], list[tuple[TaskRef, Refusal]]]:
        """How tasks ended that the engine does not hold; those unknown here too are refused."""
        found = await self._named(targets, scope)
        results = [stored_result(task) for task in found.values()]
        return results, [(t, task_unknown(t)) for t in targets if t not in found]

    async def events_of(
        self, targets: Sequence[TaskRef], scope: Scope
    ) -> tuple[list[StatusEvent], list[tuple[TaskRef, Refusal]]]:
        """The same as transitions, for a watcher; if they are large, for `whole_events`."""
        found: dict[TaskRef, StatusEvent] = {}
        size = 0
        async for part in self._parts(targets, scope):
            for name, task in part.items():
                event = stored_event(task)
                size += text_bytes(event)
                found[name] = abridge(event) if size > PART_BYTES else event
        events = [found[target] for target in dict.fromkeys(targets) if target in found]
        return events, [(t, task_unknown(t)) for t in targets if t not in found]

    async def with_progress(self, ends: Sequence[StatusEvent]) -> list[StatusEvent]:
        """Adds their last progress to the ends that the engine holds; only the store keeps it."""
        found = {
            (task.task_id, change.attempt, change.at): change.progress
            async for part in self._parts([end.task_id for end in ends if end.attempt], None)
            for task in part.values()
            if (change := task.change) is not None
        }
        return [
            replace(end, progress=found.get((end.task_id, end.attempt, end.at))) for end in ends
        ]

    async def whole_events(self, events: Sequence[StatusEvent]) -> list[StatusEvent]:
        """Puts back the messages that only the store has."""
        try:
            return await complete_events(self._store, events)
        except Unavailable as error:
            raise unreachable(error) from error

    async def find(self, query: FinishedQuery) -> FinishedPage:
        """Asks the store for finished tasks."""
        try:
            return await self._store.find_finished(query)
        except Unavailable as error:
            raise unreachable(error) from error

    async def tombstones(self, position: int, after: int, limit: int) -> list[Tombstone]:
        """See `TombstoneStore.find_tombstones`; another store has none."""
        store = self._store
        if not (isinstance(store, TombstoneStore) and store.capabilities.tombstones):
            return []
        try:
            return await store.find_tombstones(position, after, limit)
        except Unavailable as error:
            raise unreachable(error) from error

    async def tombstones_of(self, ids: Sequence[int]) -> list[Tombstone]:
        """See `TombstoneStore.load_tombstones`; another store has none."""
        store = self._store
        if not (ids and isinstance(store, TombstoneStore) and store.capabilities.tombstones):
            return []
        try:
            return await store.load_tombstones(ids)
        except Unavailable as error:
            raise unreachable(error) from error

    async def _parts(
        self, targets: Sequence[TaskRef], scope: Scope
    ) -> AsyncIterator[dict[TaskRef, StoredTask]]:
        """What the store knows of tasks by id or key, within a scope, by the name used."""
        try:
            async for part in finished_parts(self._store, dict.fromkeys(targets)):
                yield {n: t for n, t in part.items() if scope is None or t.spec.pool in scope}
        except Unavailable as error:
            raise unreachable(error) from error

    async def _named(self, targets: Sequence[TaskRef], scope: Scope) -> dict[TaskRef, StoredTask]:
        """All parts at once, for a few names."""
        found = {n: t async for part in self._parts(targets, scope) for n, t in part.items()}
        return {target: found[target] for target in targets if target in found}

    async def _task(self, answer: FromStore) -> Answer:
        target = answer.target
        task = (await self._named([target], answer.scope)).get(target)
        if task is None or task.change is None:
            raise Refused(task_unknown(target))
        if answer.want is Wanted.VIEW:
            view = stored_view(task)
            if task.damage == Damage.SPEC:
                note = "its stored spec or payload is damaged"
                return replace(view, message=f"{view.message} ({note})" if view.message else note)
            return view
        if answer.want is Wanted.CANCELLED:
            return Done(task.change.status == Status.CANCELLED)
        if answer.want is Wanted.SIGNAL:
            outcome = answer_after_end(task.change, answer.signal_id)
            if isinstance(outcome, Refusal):
                raise Refused(outcome)
            return outcome
        if answer.want is Wanted.OUTPUT:
            return await self._output(task)
        task = await self._with_payload(task)
        if task.damage == Damage.SPEC:
            raise _damaged("spec or payload", task.task_id)
        detail = stored_detail(task) if self._relatives is None else await self._relatives(task)
        return await self._with_journal(await self._with_relatives(detail))

    async def _output(self, task: StoredTask) -> Result:
        """The result of a live task's parent. Only the memory store evicts such an output."""
        ended = stored_result(task)
        async with self._output_gate or nullcontext():
            (result,), _ = await self.with_outputs([ended])
        if ended.fetch and result.output is None and self._store.capabilities.survives_restart:
            raise _damaged("output", task.task_id)
        return result

    async def _rows(self, task_id: int, count: int) -> list[JournalEntry]:
        """The first rows of a journal; fewer than `count` if one is damaged or missing."""
        if not count:
            return []
        try:
            return (await cast("JournalStore", self._store).load_journal(task_id))[:count]
        except Unavailable as error:
            raise unreachable(error) from error
        except Unreadable:
            return []

    async def _with_journal(self, detail: TaskDetail) -> TaskDetail:
        view = detail.view
        rows = await self._rows(view.task_id, view.journal_rows)
        generation = rows[0].generation if rows else 0
        # A restart may have replaced the rows since the engine counted them.
        if len(rows) < view.journal_rows and not generation:
            raise _damaged("journal", view.task_id)
        is_stale = generation > view.journal_generation or len(rows) < view.journal_rows
        return replace(detail, journal=await _fold(rows), is_stale=is_stale)

    async def _journal(self, view: JournalView) -> JournalView:
        rows = await self._rows(view.task_id, view.rows)
        if len(rows) < view.rows:
            if self._notify is not None:
                self._notify(JournalUnreadable(view.lease))
            message = f"the store can't read the journal of task {view.task_id}"
            raise Refused(Refusal(ErrorReason.INTERNAL, message))
        entries = await _fold(rows)
        return replace(view, entries=tuple(e for e in entries if e.kind != EntryKind.SIGNAL))

    async def _with_relatives(self, detail: TaskDetail) -> TaskDetail:
        """Adds the children, and the statuses of parents, that only the store remembers."""
        try:
            detail = await detail_with_children(self._store, detail)
        except Unavailable as error:
            raise unreachable(error) from error
        parts = self._parts([p.target for p in detail.parents if not p.status], None)
        found = {
            n: stored_view(task).status
            async for part in parts
            for n, task in part.items()
            if detail.view.spec.may_depend_on(task.spec.pool, task.spec.tenant)
        }
        parents = tuple(
            replace(p, status=found[p.target]) if p.target in found else p for p in detail.parents
        )
        return replace(detail, parents=parents)

    async def _with_evicted_payload(self, detail: TaskDetail) -> TaskDetail:
        if not detail.evicted_bytes:
            return detail
        view = detail.view
        found = await self.payloads({view.task_id: detail.evicted_bytes})
        if not found:
            raise _damaged("payload", view.task_id)
        spec = replace(view.spec, payload=found[view.task_id])
        return replace(detail, view=replace(view, spec=spec), evicted_bytes=0)

    async def _with_payload(self, task: StoredTask) -> StoredTask:
        try:
            whole = await self._store.load_tasks([task.task_id])
        except Unavailable as error:
            raise unreachable(error) from error
        if not whole:  # deleted or pruned since it was found
            raise Refused(task_unknown(task.task_id))
        return replace(task, spec=whole[0].spec, damage=whole[0].damage)

    async def _page(self, part: PartPage) -> Page:
        try:
            live = await complete_matches(self._store, part.live, part.filter.text)
        except Unavailable as error:
            raise unreachable(error) from error
        part = replace(part, live=tuple(live))
        if not part.finished:
            return merge_page(part, [], 0)
        query = FinishedQuery(
            filter=part.filter,
            after=part.after,
            limit=part.limit,
            newest_first=part.newest_first,
            stop_at=part.live_next,
        )
        page = await self.find(query)
        tasks = [  # a custom store may not know every field of the filter
            task
            for task in page.tasks
            if (end := task.change) is not None
            and passes(task.spec, end.status, part.filter, end.message, end.at)
        ]
        return merge_page(part, tasks, page.next_after)


async def _fold(rows: Sequence[JournalEntry]) -> tuple[JournalEntry, ...]:
    journal = Fold()
    for start in range(0, len(rows), FOLDED_AT_ONCE):
        if start:
            await asyncio.sleep(0)
        journal.extend(rows[start : start + FOLDED_AT_ONCE])
    return tuple(journal.entries.values())


def _damaged(part: str, task_id: int) -> Refused:
    message = f"the stored {part} of task {task_id} is damaged; its rows are kept for salvage"
    return Refused(Refusal(ErrorReason.DATA_DAMAGED, message))
