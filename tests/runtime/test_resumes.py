"""A worker that resumes is answered ahead of a backlog, and its queued reports still count."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from cronoq_server.engine.effects import Joined, Lease, Receipt
from cronoq_server.engine.events import Completed, Get, HeartbeatsRead, Resume
from cronoq_server.engine.model import Status
from cronoq_server.runtime import StreamSession
from tests.runtime.rig import Rig, done, leases, real, settle, task

BATCH_BYTES = 1000
RESULTS = 8


class Backlog:
    """A worker has a long handler, and results that each fill a commit of a slow store."""

    def __init__(self, rig: Rig, session: StreamSession, held: list[Lease]) -> None:
        self.rig, self.session, self.held = rig, session, held
        self._token, self._openings = session.token, 0
        self.earlier_reports = 0
        self._commits = asyncio.Semaphore(0)
        commit = rig.store.commit

        async def slow(*arguments: Any) -> None:
            await self._commits.acquire()
            await commit(*arguments)

        rig.store.commit = slow  # type: ignore[method-assign,assignment]

    def send_results(self, session: StreamSession, first: int = 1) -> None:
        """Reports all leases but the first, one in a message."""
        for number in range(first, RESULTS + 1):
            result = Completed(self.held[number].lease, bytes(BATCH_BYTES), "")
            session.reported(self.earlier_reports + number, [result])

    async def commit(self, count: int) -> None:
        """Lets so many commits end."""
        for _ in range(count):
            self._commits.release()
            await settle()

    async def resume(self, **given: Any) -> tuple[StreamSession, Joined]:
        """Registers again, and returns the answer after the two commits that are under way."""
        self._openings += 1
        resume = Resume(self._token, tuple(one.lease for one in self.held), self._openings)
        session = self.rig.join(slots=len(self.held), resume=resume, **given)
        await settle()
        await self.commit(2)
        answer, *_ = await done(session.outbound())
        assert isinstance(answer, Joined)
        return session, answer

    async def outcomes(self) -> list[tuple[int, int]]:
        """The status and attempt of each task, once the backlog is gone."""
        await self.commit(2 * RESULTS)
        asked = [self.rig.ask(lambda call, one=one: Get(call, one.task_id)) for one in self.held]
        return [(view.status, view.attempt) for view in await done(asyncio.gather(*asked))]


@asynccontextmanager
async def backlog(submits_ahead: int = 0, earlier_reports: int = 0) -> AsyncIterator[Backlog]:
    """The results are queued, and the store takes none until it is told to."""
    async with real(batch_bytes_max=BATCH_BYTES) as rig:
        await done(rig.submit(*[task()] * (RESULTS + 1)))
        session = rig.join(slots=RESULTS + 1)
        made = Backlog(rig, session, await leases(session))
        made.earlier_reports = earlier_reports
        for _ in range(submits_ahead):
            rig.submit(task(payload=bytes(BATCH_BYTES), delay=1 << 50))
        await settle()
        made.send_results(session)
        await settle()
        yield made


UNHARMED = [(Status.RUNNING, 1)] + [(Status.SUCCEEDED, 1)] * RESULTS


@pytest.mark.parametrize("is_break_noticed", [True, False])
@pytest.mark.parametrize("resends", [True, False])
async def test_a_resume_waits_for_two_commits_and_loses_no_report(is_break_noticed, resends):
    """Without an answer the worker would cancel its long handler after a TTL."""
    async with backlog() as state:
        if is_break_noticed:
            state.session.lost(clean=False)
        session, answer = await state.resume()
        assert state.held[0].lease in answer.adopted
        assert answer.reports_seen == 2
        if resends:
            state.send_results(session, first=3)
        running, last = state.held[0].lease, state.held[-1].lease
        session.beat(HeartbeatsRead(session.number, [running], number=1, last_lease=last))
        assert await state.outcomes() == UNHARMED
        assert Receipt(session.number, RESULTS, 1) in await done(session.outbound())


async def test_resent_reports_are_not_queued_twice():
    """They would take the room of others."""
    async with backlog() as state:
        session, _ = await state.resume()
        queued = len(state.rig.driver.inbox)
        state.send_results(session, first=3)
        assert len(state.rig.driver.inbox) == queued


@pytest.mark.parametrize("earlier_reports", [0, 50])  # as to an earlier leader
async def test_a_second_resume_finds_the_first_resent_report_read(earlier_reports):
    """WP-36: or the worker would take the stream for stalled, and at last fail that task."""
    async with backlog(submits_ahead=8, earlier_reports=earlier_reports) as state:
        _, first = await state.resume()
        _, second = await state.resume()
        assert (first.reports_seen, second.reports_seen) == (0, earlier_reports + 1)
        assert await state.outcomes() == UNHARMED


async def test_a_resume_under_another_credential_takes_over_no_report():
    """The token alone does not make it the same worker."""
    async with backlog() as state:
        _, answer = await state.resume(credential="other")
        assert not answer.adopted
        assert await state.outcomes() == UNHARMED
