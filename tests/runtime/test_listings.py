"""Listings and details that race with changes to their tasks."""

from __future__ import annotations

from functools import partial

import pytest

from cronoq_server.engine.effects import TaskDetail
from cronoq_server.engine.events import Cancel, Get, ListTasks, Redrive, Signal
from cronoq_server.engine.model import Dependency, Rewind, Status, TaskFilter
from cronoq_server.runtime import loading
from cronoq_server.runtime.loading import Loader
from cronoq_server.stores.base import FinishedPage, FinishedQuery, Store
from tests.runtime.rig import done, real, task


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("limit", [1, 2, 9])
async def test_a_listing_has_tasks_that_are_redriven_during_its_read(
    monkeypatch: pytest.MonkeyPatch, limit: int, newest_first: bool
) -> None:
    """EN-81: they were not yet live for the engine, and are no longer finished in the store."""
    async with real() as rig:
        for key in "abcde":
            await done(rig.submit(task(key=key, tenant="other" if key == "b" else "shop")))
            await done(rig.ask(partial(Cancel, target=key)))
        find = Loader.find

        async def overtaken(loader: Loader, query: FinishedQuery) -> FinishedPage:
            monkeypatch.setattr(Loader, "find", find)
            for key in "abe":
                await rig.ask(partial(Redrive, target=key))
            return await find(loader, query)

        monkeypatch.setattr(Loader, "find", overtaken)
        wanted = TaskFilter(tenants=("shop",))
        query = partial(ListTasks, filter=wanted, limit=limit, newest_first=newest_first)
        pages = [await rig.ask(partial(query, after=0))]
        while after := pages[-1].next_after:
            pages.append(await rig.ask(partial(query, after=after)))
        keys = [view.spec.key for page in pages for view in page.tasks]
        assert keys == sorted("acde", reverse=newest_first)
        assert all(len(page.tasks) <= limit for page in pages)


async def test_a_detail_has_parents_that_are_redriven_during_its_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each read of the store misses another parent, yet neither is shown as unknown."""
    forgetful = {"finished_max": 0, "key_retention": 0, "store_remembers": True}
    async with real(remembers=True, engine=forgetful) as rig:
        child = task(key="child", dependencies=(Dependency("a"), Dependency("b")))
        await done(rig.submit(task(key="a"), task(key="b"), child))
        for key in "ab":
            await done(rig.ask(partial(Cancel, target=key)))
        keys = iter("ab")

        async def overtaken(_store: Store, detail: TaskDetail) -> TaskDetail:
            await rig.ask(partial(Redrive, target=next(keys)))
            return detail

        monkeypatch.setattr(loading, "detail_with_children", overtaken)
        detail = await rig.ask(partial(Get, target="child", detail=True))
        assert [parent.status for parent in detail.parents] == [Status.READY, Status.CANCELLED]


@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize("redrives", [1, 2])
async def test_a_detail_agrees_with_a_journal_that_is_replaced_during_its_read(
    monkeypatch: pytest.MonkeyPatch, is_live: bool, redrives: int
) -> None:
    """The state before a redrive from the start is not paired with the rows after it."""
    async with real(remembers=True, engine={"store_remembers": True}) as rig:
        await done(rig.submit(task(key="a")))
        await done(rig.ask(partial(Signal, target="a", name="approved")))
        if not is_live:
            await done(rig.ask(partial(Cancel, target="a")))
        rewinds = [Rewind()] * redrives

        async def overtaken(_store: Store, detail: TaskDetail) -> TaskDetail:
            if rewinds:
                await rig.ask(partial(Cancel, target="a"))
                await rig.ask(partial(Redrive, target="a", rewind=rewinds.pop()))
            return detail

        monkeypatch.setattr(loading, "detail_with_children", overtaken)
        detail = await rig.ask(partial(Get, target="a", detail=True))
        assert detail.view.status == Status.READY
        assert [entry.name for entry in detail.journal] == ["approved"]
