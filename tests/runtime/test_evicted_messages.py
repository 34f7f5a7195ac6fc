"""Listings, bulk cancels and watches see the part of an error that only the store has."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cronoq_server.engine.events import Bulk, Cancel, Failed, Get, ListTasks
from cronoq_server.engine.model import BulkAction, Status, TaskFilter
from cronoq_server.engine.mutations import ABRIDGED
from cronoq_server.runtime.evicted_histories import complete_detail, complete_matches, complete_view
from cronoq_server.runtime.watch_stream import WatchFilter
from cronoq_server.stores.base import Store
from cronoq_server.testing.builders import inserted
from cronoq_server.testing.store_suite import written
from tests.runtime.rig import Rig, done, real, seconds, settle
from tests.runtime.test_payloads import EVICTING, Worker, add
from tests.stores.test_sqlite import SqlitePlace

HOSTS = ("db-a", "db-b", "db-b", "db-a", "db-b", "db-a", "db-a")
ERRORS = [f"request failed\nwhile connecting to {host}" for host in HOSTS]


async def failing(rig: Rig) -> dict[int, str]:
    """Adds tasks that wait for a retry; returns the error of each."""
    ids = await add(rig, *[b""] * len(ERRORS))
    async with Worker(rig, len(ids)) as worker:
        pairs = zip(worker.leases, ERRORS, strict=True)
        reports: Any = [Failed(one.lease, error, retry_after=seconds(99)) for one, error in pairs]
        worker.session.reported(1, reports)
        await settle()
    assert all(task.message.endswith(ABRIDGED) for task in rig.engine._state.tasks.live.values())
    return dict(zip(ids, ERRORS, strict=True))


async def listed(rig: Rig, wanted: TaskFilter) -> dict[int, str]:
    """The message of each matching task, read in pages of two."""
    found, after = {}, 0
    while True:
        page = await done(rig.ask(lambda call, at=after: ListTasks(call, wanted, at, 2)))
        found |= {view.task_id: view.message for view in page.tasks}
        if not (after := page.next_after):
            return found


@pytest.mark.parametrize("text", ["DB-A", "db-b", "request", "..."])
async def test_the_text_selects_as_if_nothing_were_evicted(text: str) -> None:
    """The mark of an abridged message matches nothing."""
    async with real(engine=EVICTING) as rig:
        errors, wanted = await failing(rig), TaskFilter(text=text)
        matching = {task_id: error for task_id, error in errors.items() if text.lower() in error}
        assert await listed(rig, wanted) == matching
        for dry_run in (True, False):
            matched = after = 0
            while True:
                fields = (wanted, BulkAction.CANCEL, 2, after, dry_run)
                page = await done(rig.ask(lambda call, fields=fields: Bulk(call, *fields)))
                matched += page.matched
                if not (after := page.next_after):
                    break
            assert matched == len(matching)
        cancelled = await listed(rig, TaskFilter(statuses=(Status.CANCELLED,)))
        assert cancelled.keys() == matching.keys()
        assert not rig.engine._state.fences.by_id


@pytest.mark.parametrize("then", ["waits", "runs again", "has ended"])
async def test_a_watcher_gets_the_whole_error(then: str) -> None:
    """Also if the task has moved on before the watcher reads the event."""
    async with real(engine=EVICTING, remembers=True) as rig:
        errors = await failing(rig)
        stream = await done(rig.driver.watchers.open(WatchFilter(all_transitions=True)))
        await rig.clock.advance(seconds(100))
        await settle()
        if then == "runs again":
            rig.join(slots=len(errors))
            await settle()
        for task_id in errors if then == "has ended" else ():
            await done(rig.ask(lambda call, task_id=task_id: Cancel(call, task_id)))
        events = [event for event, _ in (await done(anext(stream))).events]
        assert {e.task_id: e.message for e in events if e.status == Status.READY} == errors
        await stream.aclose()


@pytest.mark.parametrize("store_kind", ["memory", "sqlite"])
async def test_a_task_that_ends_during_a_read_keeps_its_whole_error(
    store_kind: str, tmp_path: Path
) -> None:
    """The engine has answered while the task was live."""
    async with real(engine=EVICTING, remembers=True) as rig:
        task_id = min(await failing(rig))
        detail = await done(rig.driver.inbox.ask_raw(lambda call: Get(call, task_id, detail=True)))
        await done(rig.ask(lambda call: Cancel(call, task_id)))
        async with AsyncExitStack() as stack:
            store: Store = rig.store
            if store_kind == "sqlite":
                (ended,) = await store.load_tasks([task_id])
                place = SqlitePlace(tmp_path / "cronoq.db")
                stack.push_async_callback(place.close)
                store, _ = await written(place, inserted(task_id), ended.change)
            views = [
                await complete_view(store, detail.view),
                (await complete_detail(store, detail)).view,
                *await complete_matches(store, [detail.view], HOSTS[0]),
            ]
        assert [view.message for view in views] == [ERRORS[0]] * 3
