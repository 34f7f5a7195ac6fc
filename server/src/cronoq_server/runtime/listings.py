"""Keeps tasks in a listing that a redrive overtakes (EN-81).

A page takes its live tasks from the engine, and later its finished ones from the store. A task that
is redriven in between is in neither half, so it is looked up by id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from cronoq_server.engine.effects import Answer, Page, PartPage, TaskView
from cronoq_server.engine.events import Event, Get, ListTasks, Scope
from cronoq_server.engine.filters import passes
from cronoq_server.engine.model import FIRST_TERMINAL, ErrorReason
from cronoq_server.engine.mutations import Mutation, StatusChanged
from cronoq_server.runtime.refusals import Refused

ASKED_AT_ONCE = 200


class Listing:
    """A page that is being read.

    Attributes:
        changed: Redriven tasks that have changed since the page was requested.
    """

    def __init__(
        self, scope: Scope, ask: Callable[[Callable[[int], Event]], Awaitable[Answer]]
    ) -> None:
        self.changed: set[int] = set()
        self._scope = scope
        self._ask = ask

    async def complete(self, part: PartPage, page: Page) -> Page:
        """Adds the redriven tasks that belong between the page's cursors."""
        sign = -1 if part.newest_first else 1
        missing = [
            task_id
            for task_id in self.changed - {view.task_id for view in page.tasks}
            if (not part.after or sign * task_id > sign * part.after)
            and (not page.next_after or sign * task_id <= sign * page.next_after)
        ]
        if not missing:
            return page
        views = list(page.tasks)
        for start in range(0, len(missing), ASKED_AT_ONCE):
            found = await asyncio.gather(*map(self._view, missing[start : start + ASKED_AT_ONCE]))
            views += [
                view
                for view in found
                if view is not None
                and passes(view.spec, view.status, part.filter, view.message, view.finished_at)
            ]
        views.sort(key=lambda view: sign * view.task_id)
        cursor = views[part.limit - 1].task_id if len(views) > part.limit else page.next_after
        return Page(tuple(views[: part.limit]), cursor)

    async def _view(self, task_id: int) -> TaskView | None:
        try:
            view = await self._ask(lambda call: Get(call, task_id, scope=self._scope))
        except Refused as error:
            if error.refusal.reason != ErrorReason.TASK_UNKNOWN:
                raise
            return None
        assert isinstance(view, TaskView), view
        return view


def has_both_halves(event: ListTasks) -> bool:
    """Whether a listing's statuses allow both live and finished tasks."""
    statuses = event.filter.statuses
    return not statuses or min(statuses) < FIRST_TERMINAL <= max(statuses)


def redriven_ids(mutations: Sequence[Mutation]) -> list[int]:
    """The changed tasks that are live and have ever been redriven."""
    return [
        change.task_id
        for change in mutations
        if type(change) is StatusChanged and change.put_back and change.status < FIRST_TERMINAL
    ]
