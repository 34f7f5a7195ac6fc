"""Listings that race with changes to their tasks."""

from __future__ import annotations

from functools import partial

import pytest

from cronoq_server.engine.events import Cancel, ListTasks, Redrive
from cronoq_server.engine.model import TaskFilter
from cronoq_server.runtime.loading import Loader
from cronoq_server.stores.base import FinishedPage, FinishedQuery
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
