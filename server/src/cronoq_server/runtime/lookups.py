"""Holds back events that need a store lookup until it is done.

A store may know finished tasks by keys and ids that the engine has forgotten, and only it has their
payloads. An event that needs such a one (`Engine.wants`) waits here while the steps go on; one
query asks for all that wait. A redrive is looked up only after all earlier steps are durable, so
that it finds any outcome that a caller may have seen. The journals and the keys of schedules that
the engine asks for are read here too, and enter as events.

The engine may forget a task before its end is durable. A query for its name that began before that
commit is repeated after it, and so is one that has missed it as the parent of a task to redrive.

A store rejects the redrive of a task that it has pruned, and only it knows how far a prune got. So
a redrive that has read an expired task before a prune's commit reads again, and further prunes wait
for it. So does a submit, which would otherwise get a parent or a duplicate that is gone.

Submits that share a sequence enter in the order of their arrival, so one that needs no lookup may
wait here too. So does a change to a schedule, until the occurrences that were due at its arrival no
longer wait for their keys (SC-32).
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, get_args

from msgspec.structs import replace

from cronoq_server.engine.effects import FindKeys, ReadJournal
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.events import (
    BackfillSchedule,
    Bulk,
    Delete,
    Event,
    Histories,
    JournalRead,
    KeyOwner,
    KeysFound,
    PauseSchedule,
    Prune,
    PutSchedule,
    Redrive,
    RemoveSchedule,
    Submit,
    TriggerSchedule,
)
from cronoq_server.engine.insight.queries import within
from cronoq_server.engine.model import BulkAction, Instant, TaskRef
from cronoq_server.engine.mutations import StoredTask
from cronoq_server.engine.sequences.options import SequenceId, sequence_of
from cronoq_server.runtime.clock import Clock, after, cancel_and_wait
from cronoq_server.runtime.evicted_histories import complete_matches
from cronoq_server.runtime.histories import BYTES_AT_ONCE, ROWS_AT_ONCE, HistoryLoader, load_rows
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.linked_children import ends_with_children
from cronoq_server.runtime.named import by_name, find_outlines, split_for_loading
from cronoq_server.runtime.redrive_pages import PAYLOADS_AT_ONCE, RedrivePage, parents_of
from cronoq_server.runtime.writer import BACKOFF_MAX, BACKOFF_MIN
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import FinishedQuery, Store, Unavailable

log = SafeLogger(__name__)

T = TypeVar("T")
Found: TypeAlias = dict[TaskRef, StoredTask]
Findings: TypeAlias = tuple[Found, dict[int, Histories]]
"""Tasks by name, and the histories of redrives by call."""

LOOKED_UP: Final = frozenset(
    kind for kind in get_args(Event) if "found" in kind.__struct_fields__ and kind is not Bulk
)
"""Types of events that carry what was found, by id and by key."""

_OF_LIVE_TASKS: Final = (BulkAction.CANCEL, BulkAction.RESCHEDULE)

AFTER_COMMIT: Final = frozenset({Bulk, Delete, Redrive})
"""Event types whose lookup must wait until all earlier steps are durable."""

_SCHEDULE_CHANGES: Final = frozenset(
    {BackfillSchedule, PauseSchedule, PutSchedule, RemoveSchedule, TriggerSchedule}
)

JOURNALS_AT_ONCE: Final = 20

KEYS_AT_ONCE: Final = 1000


class _Lines:
    """The submits that are held back, in order of arrival for each sequence that they add to."""

    def __init__(self) -> None:
        self._calls: dict[SequenceId, deque[int]] = {}

    def join(self, event: Submit) -> None:
        for which in _sequences(event):
            self._calls.setdefault(which, deque()).append(event.call)

    def is_behind(self, event: Submit) -> bool:
        lines = self._calls
        return bool(lines) and any(
            which in lines and lines[which][0] != event.call for which in _sequences(event)
        )

    def leave(self, event: Submit) -> None:
        for which in _sequences(event):
            self._calls[which].popleft()
            if not self._calls[which]:
                del self._calls[which]


def _sequences(event: Submit) -> set[SequenceId]:
    return {sequence_of(spec) for spec in event.specs if spec.sequence}


class Lookups:
    """Events that wait for a store lookup."""

    def __init__(self, engine: Engine, store: Store, inbox: Inbox, clock: Clock) -> None:
        self._engine = engine
        self._store = store
        self._inbox = inbox
        self._clock = clock
        self._held: list[tuple[int, Any]] = []
        self._asked: list[Any] = []
        self._lines = _Lines()
        self._names: set[TaskRef] = set()
        self._query: asyncio.Task[Findings] | None = None
        self._pages: dict[asyncio.Task[Bulk], int] = {}  # the durable position when each began
        self._unread: deque[ReadJournal] = deque()
        self._reading: asyncio.Task[list[JournalRead]] | None = None
        self._unchecked: OrderedDict[str, FindKeys] = OrderedDict()
        self._checking: asyncio.Task[list[KeysFound]] | None = None
        self._schedule_changes: list[tuple[Instant, Any]] = []  # with the wall time of arrival
        self._pruned_before: Instant = 0
        self._pruned_at: int | None = 0  # the last prune's position; None until its step is made
        self._rereading: set[int] = set()  # the calls that a prune has overtaken
        self._prunes: list[Prune] = []  # wait for those
        self._forgotten: deque[tuple[int, Sequence[TaskRef]]] = deque()  # by position
        self._durable = 0
        self._query_sees = 0  # the durable position when the query began
        self._next_query_needs = 0

    def __len__(self) -> int:
        """How many events are held back or being read."""
        reads = len(self._unread) + (self._reading is not None)
        reads += len(self._unchecked) + (self._checking is not None)
        held = len(self._held) + len(self._schedule_changes)
        return held + len(self._asked) + len(self._pages) + reads

    def note_forgotten(self, names: Sequence[TaskRef], made: int) -> None:
        """Notes tasks that left the engine; the store has their ends from position `made` on."""
        self._forgotten.append((made, names))

    def read_journal(self, wanted: ReadJournal) -> None:
        """Begins to read a journal for the engine, after those that it asked for earlier."""
        self._unread.append(wanted)
        if self._reading is None:
            self._read_on()

    def _read_on(self) -> None:
        some: list[ReadJournal] = []
        rows = 0
        while self._unread and rows < ROWS_AT_ONCE and len(some) < JOURNALS_AT_ONCE:
            some.append(self._unread.popleft())
            rows += some[-1].rows
        self._reading = self._begin(partial(self._read, some)) if some else None

    async def _read(self, some: list[ReadJournal]) -> list[JournalRead]:
        return [
            JournalRead(
                one.task_id, one.number, await load_rows(self._store, one.task_id, one.rows)
            )
            for one in some
        ]

    def find_keys(self, wanted: FindKeys) -> None:
        """Begins to look up a schedule's keys, in place of its lookup that is still queued."""
        self._unchecked[wanted.schedule] = wanted
        if self._checking is None:
            self._check_on()

    def _check_on(self) -> None:
        some: list[FindKeys] = []
        keys = 0
        while self._unchecked and keys < KEYS_AT_ONCE:
            some.append(self._unchecked.popitem(last=False)[1])
            keys += len(some[-1].keys)
        self._checking = self._begin(partial(self._check, some)) if some else None

    async def _check(self, some: list[FindKeys]) -> list[KeysFound]:
        found = await find_outlines(self._store, {key: None for one in some for key in one.keys})
        return [
            KeysFound(
                one.schedule,
                one.number,
                {
                    key: KeyOwner(found[key].task_id, found[key].spec.tenant)
                    for key in one.keys
                    if key in found
                },
            )
            for one in some
        ]

    def hold_back(self, events: list[Event], made: int, durable: int) -> list[Event]:
        """Removes events that need a lookup, and prepends those whose lookup is done.

        Args:
            events: What has arrived.
            made: Position of the last batch that holds anything, on its way or still forming.
            durable: Position of the last batch that is durable.

        Returns:
            What may enter the engine now.
        """
        if self._pruned_at is None:
            self._pruned_at = made
        self._durable = durable
        seen = durable if self._query is None else self._query_sees
        if self._pages:
            seen = min(seen, *self._pages.values())
        while self._forgotten and self._forgotten[0][0] <= seen:
            self._forgotten.popleft()
        entering = self._answered() if self._asked or self._pages else []
        if self._reading is not None and self._reading.done():
            entering += self._reading.result()
            self._read_on()
        if self._checking is not None and self._checking.done():
            entering += self._checking.result()
            self._check_on()
        for event in self._after_due_occurrences(events):
            if self._is_held(event):
                self._inbox.set_entered(event.call, False)  # type: ignore[union-attr]
                self._held.append((made if type(event) in AFTER_COMMIT else 0, event))
                if type(event) is Submit:
                    self._lines.join(event)
            elif type(event) is not Prune:
                entering.append(event)
            else:
                self._prunes.append(event)
        if self._prunes and not self._rereading:
            # Last in the step: an expired task can gain a child until the step's end evicts it.
            entering += self._prunes
            self._pruned_before = max(self._pruned_before, *(one.before for one in self._prunes))
            self._pruned_at, self._prunes = None, []
        if self._held:
            self._ask(durable)
        return entering

    def _after_due_occurrences(self, events: list[Event]) -> list[Event]:
        """Removes the changes to schedules that must wait, and prepends those that have."""
        waiting, self._schedule_changes = self._schedule_changes, []
        ready = [one for at, event in waiting for one in self._admit_schedule_change(event, at)]
        for event in events:
            if type(event) in _SCHEDULE_CHANGES:
                ready += self._admit_schedule_change(event, self._clock.now().wall)
            else:
                ready.append(event)
        return ready

    def _admit_schedule_change(self, event: Any, arrived_at: Instant) -> list[Event]:
        """Releases the event, or holds it if it would overtake an occurrence."""
        name = event.spec.name if type(event) is PutSchedule else event.name
        if self._inbox.is_waiting(event.call) and self._engine.awaits_keys(name, arrived_at):
            self._inbox.set_entered(event.call, False)
            self._schedule_changes.append((arrived_at, event))
            return []
        return self._released(event)

    def _is_held(self, event: Event) -> bool:
        if type(event) in LOOKED_UP:
            return any(self._engine.wants(event)) or self._is_behind(event)
        if not isinstance(event, Bulk):
            return False
        searches_store = bool(event.filter.text) and self._engine.has_evicted_histories
        return searches_store or event.action not in _OF_LIVE_TASKS

    def _is_behind(self, event: Event) -> bool:
        return type(event) is Submit and self._lines.is_behind(event)

    def _ask(self, durable: int) -> None:
        """Begins to look up what may be looked up now; by name only one query at a time."""
        held, self._held = self._held, []
        ready: list[Any] = []
        room = PAYLOADS_AT_ONCE
        may_query = self._query is None and durable >= self._next_query_needs
        for needs, event in held:
            room -= type(event) is Redrive and needs <= durable
            is_busy = not may_query or (room < 0 and type(event) is Redrive)
            if needs > durable or (is_busy and type(event) is not Bulk):
                self._held.append((needs, event))
            elif type(event) is Bulk:
                self._pages[self._begin(partial(self._page, event))] = durable
            else:
                ready.append(event)
        if ready:
            names: dict[TaskRef, None] = {}
            redrives: list[Redrive] = []
            for event in ready:
                ids, keys = self._engine.wants(event)
                names |= dict.fromkeys((*ids, *keys))
                if type(event) is Redrive and (ids or keys):
                    redrives.append(event)
            self._asked, self._names = ready, set(names)
            self._query = self._begin(partial(self._find, names, redrives))

    def _begin(self, ask: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(self._until_answered(ask))
        task.add_done_callback(lambda _: self._inbox.wakeup.set())
        return task

    async def _until_answered(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Asks until the store answers; callers that wait too long are refused meanwhile."""
        backoff = BACKOFF_MIN
        while True:
            try:
                return await ask()
            except Unavailable as error:
                log.warning(
                    "a look-up failed, trying again: %s", str(error), extra={"action": "store_late"}
                )
            await self._clock.sleep_until(after(self._clock.now(), backoff))
            backoff = min(2 * backoff, BACKOFF_MAX)

    async def _find(self, names: dict[TaskRef, None], redrives: list[Redrive]) -> Findings:
        self._query_sees = self._durable
        if not names:
            return {}, {}
        found = await find_outlines(self._store, names)
        redrives = [event for event in redrives if event.target in found]
        wanted = list({found[event.target].task_id: None for event in redrives})
        if wanted:
            tasks = await ends_with_children(self._store, await self._first_tasks(wanted))
            whole = by_name(tasks, names)
            # One that was missed or did not fit gets no histories, and so is looked up again.
            redrives = [event for event in redrives if event.target in whole]
            found |= whole
            # A parent may be redriven by another of these calls: what is whole stays whole.
            found = await parents_of(self._store, tasks) | found
        histories: dict[int, Histories] = {}
        for event in redrives:
            loader = self._history_loader()
            await loader.add(found[event.target], event.rewind)
            histories[event.call] = loader.histories
            if loader.is_full:
                break  # the others are looked up again
        return found, histories

    async def _first_tasks(self, ids: list[int]) -> list[StoredTask]:
        """The first of these tasks, up to `BYTES_AT_ONCE` of payloads."""
        tasks: list[StoredTask] = []
        for part in await split_for_loading(self._store, ids):
            tasks += await self._store.load_tasks(part)
            if sum(len(task.spec.payload) for task in tasks) >= BYTES_AT_ONCE:
                break
        return tasks

    def _history_loader(self) -> HistoryLoader:
        """What a redrive has read is in memory a second time while it is committed."""
        return HistoryLoader(self._store, self._engine.memory().limit // 2)

    async def _page(self, event: Bulk) -> Bulk:
        """The event with the ids of live tasks, the tasks to delete, or whole ones to redrive."""
        if event.action in _OF_LIVE_TASKS:
            views, following = self._engine.cancel_candidates(event)
            views = await complete_matches(self._store, views, event.filter.text)
            return replace(event, selected=tuple(v.task_id for v in views), found_next=following)
        if event.action is BulkAction.DELETE:
            if event.selected:
                query = FinishedQuery(ids=event.selected)
            else:
                wanted = within(event.filter, event.scope)
                query = FinishedQuery(filter=wanted, after=event.after, limit=event.limit)
            page = await self._store.find_finished(query)
            return replace(event, found=tuple(page.tasks), found_next=page.next_after)
        return await RedrivePage(self._engine, self._store, self._history_loader(), event).read()

    def _answered(self) -> list[Event]:
        """Takes the events whose look-up is done, with what was found."""
        entering: list[Event] = []
        if self._query is not None and self._query.done():
            (found, histories), asked, names = self._query.result(), self._asked, self._names
            self._query, self._asked = None, []
            for position, missed in self._missed(names, self._query_sees):
                names -= missed
                self._next_query_needs = position
            again: list[tuple[int, Any]] = []
            is_overtaken = False
            for event in asked:
                if is_overtaken and type(event) is Submit:  # it may name an earlier one's task
                    again.append((0, event))
                    continue
                ids, keys = self._engine.wants(event)
                wanted = (*ids, *keys)
                mine = {name: found[name] for name in wanted if name in found} if found else {}
                is_partial = mine and type(event) is Redrive and event.call not in histories
                if names.issuperset(wanted) and not (is_partial or self._is_behind(event)):
                    if type(event) is Redrive:
                        tasks, seen = mine.values(), self._query_sees
                        if needs := max(
                            self._parents_need(tasks, found, seen),
                            self._check_pruning(event.call, tasks, histories.get(event.call), seen),
                        ):
                            again.append((needs, event))
                            continue
                        mine = _with_parents(mine, found)
                    elif type(event) is Submit and (
                        needs := self._check_pruning(
                            event.call, mine.values(), None, self._query_sees
                        )
                    ):
                        is_overtaken = True
                        self._next_query_needs = max(self._next_query_needs, needs)
                        again.append((needs, event))
                        continue
                    answered = replace(event, found=mine)
                    if event.call in histories:
                        answered = replace(answered, histories=histories[event.call])
                    if type(event) is Submit:
                        self._lines.leave(event)
                    entering += self._released(answered)
                else:
                    # The engine forgot one more task meanwhile, or the task to redrive has ended.
                    again.append((0, event))
            self._held[:0] = again
        for task in [task for task in self._pages if task.done()]:
            seen, page = self._pages.pop(task), task.result()
            if page.found and page.histories is not None:
                needs = max(
                    self._parents_need(page.found, page.parents or {}, seen),
                    self._check_pruning(page.call, page.found, page.histories, seen),
                )
                if needs:
                    self._held.append((needs, replace(page, found=None, histories=None)))
                    continue
            entering += self._released(page)
        return entering

    def _missed(self, names: set[TaskRef], seen: int) -> Iterator[tuple[int, set[TaskRef]]]:
        """Those of these names whose ends may have become durable after `seen`, by position."""
        for position, forgotten in self._forgotten if names else ():
            if position > seen and (missed := names.intersection(forgotten)):
                yield position, missed

    def _parents_need(self, tasks: Iterable[StoredTask], found: Found, seen: int) -> int:
        """The position from which the store has the parents that a query missed; 0 if none."""
        targets = (edge.target for task in tasks for edge in task.spec.dependencies)
        absent = {target for target in targets if target not in found}
        return max((position for position, _ in self._missed(absent, seen)), default=0)

    def _check_pruning(
        self, call: int, tasks: Iterable[StoredTask], histories: Histories | None, seen: int
    ) -> int:
        """Stops pruning if these tasks may be gone; returns the position to reread at, or 0."""
        assert self._pruned_at is not None
        if self._pruned_at > seen:
            read = (*tasks, *(histories.subtasks.values() if histories else ()))
            if any(task.change and task.change.at < self._pruned_before for task in read):
                self._rereading.add(call)
                return self._pruned_at
        return 0

    def _released(self, event: Any) -> list[Event]:
        """The event on its way into the engine, unless its caller has gone."""
        self._rereading.discard(event.call)
        if not self._inbox.is_waiting(event.call):
            return []
        self._inbox.set_entered(event.call, True)
        return [event]

    async def abandon(self) -> None:
        """Forgets everything that is held back."""
        running: list[asyncio.Task[Any]] = [*self._pages]
        running += [task for task in (self._query, self._reading, self._checking) if task]
        self._unread.clear()
        self._reading = None
        self._unchecked.clear()
        self._checking = None
        self._held.clear()
        self._schedule_changes.clear()
        self._asked.clear()
        self._rereading.clear()
        self._prunes.clear()
        self._lines = _Lines()
        self._pages.clear()
        self._query = None
        await cancel_and_wait(*running)


def _with_parents(mine: Found, found: Found) -> Found:
    """A task that was found, and its parents among all that was."""
    edges = [edge for task in mine.values() for edge in task.spec.dependencies]
    return mine | {edge.target: found[edge.target] for edge in edges if edge.target in found}
