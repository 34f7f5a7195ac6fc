"""Bulk redrives whose pages separate children from their parents."""

import pytest

from cronoq import BulkAction, Client, Dep, EdgeCond, TaskFilter, TaskSpec
from cronoq_server.api.services import redrive_runs
from tests.api.conftest import serving

JOBS = TaskFilter(kinds=("job",))


def _job(key: str, parent: str = "", sequence: str = "") -> TaskSpec:
    deps = (Dep(parent, EdgeCond.ON_COMPLETE),) if parent else ()
    return TaskSpec("job", key=key, deps=deps, sequence=sequence)


async def _cancelled(client: Client, *specs: TaskSpec) -> None:
    await client.submit_batch(specs)
    await client.bulk(BulkAction.CANCEL, TaskFilter())


async def _redrive(client: Client, limit: int, *, dry_run: bool = False) -> tuple[int, int]:
    """How many tasks all pages have matched and refused."""
    matched = refused = after = 0
    while True:
        page = await client.redrive_many(JOBS, limit=limit, after=after, dry_run=dry_run)
        assert page.warnings or not page.refused
        matched, refused = matched + page.matched, refused + page.refused
        if not page.next_after:
            return matched, refused
        assert page.next_after > after
        after = page.next_after


async def _statuses(client: Client) -> list[str]:
    return [task.status.name async for task in client.list()]


@pytest.mark.parametrize("limit", [1, 3])
async def test_a_child_is_refused_until_its_later_parent_is_redriven(limit):
    """EN-116: so are its children and the rest of its sequence, on any page."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        followers = _job("grandchild", "child"), _job("next", sequence="s")
        await _cancelled(client, _job("child", "parent", "s"), *followers, _job("parent"))
        assert await _redrive(client, limit, dry_run=True) == (4, 3)
        assert await _redrive(client, limit) == (4, 3)
        assert await _statuses(client) == ["CANCELLED"] * 3 + ["READY"]
        assert await _redrive(client, limit) == (3, 0)
        assert await _statuses(client) == ["BLOCKED"] * 3 + ["READY"]


async def test_a_later_parent_outside_the_filter_counts_with_its_end():
    """EN-116: no page will redrive it."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        await _cancelled(client, _job("child", "parent"), _job("x"), TaskSpec("mail", key="parent"))
        assert await _redrive(client, 1) == (2, 0)
        assert await _statuses(client) == ["READY", "READY", "CANCELLED"]


async def test_a_replaced_parent_goes_before_the_child_in_its_sequence():
    """EN-116: where id order contradicts a dependency, the dependency decides."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        parent = _job("parent", sequence="s")
        await _cancelled(client, parent, _job("child", "parent", "s"))
        await client.delete("parent")
        await _cancelled(client, parent)
        assert await _redrive(client, 10) == (2, 0)
        assert await _statuses(client) == ["BLOCKED", "READY"]


async def test_a_page_that_is_sent_again_refuses_the_same_tasks():
    """EN-116: its answer may have been lost, or two callers may do the same."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        await _cancelled(client, _job("child", "parent"), _job("last", "child"), _job("parent"))
        after = (await client.redrive_many(JOBS, limit=1)).next_after
        for _ in range(2):
            assert (await client.redrive_many(JOBS, limit=1, after=after)).refused == 1


async def test_an_abandoned_call_refuses_nothing_in_its_repeat():
    """EN-116: both have the same filter and cursors."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        await _cancelled(client, _job("child", "parent", "s"), _job("x", "", "s"), _job("parent"))
        await client.redrive_many(JOBS, limit=1)
        await client.redrive("parent")
        assert await _redrive(client, 1) == (2, 0)


async def test_too_many_refused_tasks_start_no_follower(monkeypatch):
    """EN-116: without their ids, all that may follow one are refused."""
    monkeypatch.setattr(redrive_runs, "TASKS_MAX", 1)
    async with serving() as edge, Client(str(edge.server.address)) as client:
        followers = _job("grandchild", "child"), _job("next", sequence="s")
        await _cancelled(client, _job("child", "parent", "s"), *followers, _job("parent"))
        assert await _redrive(client, 1) == (4, 3)
        assert await _redrive(client, 1) == (3, 0)


async def test_other_calls_do_not_displace_the_refused_tasks():
    """EN-116: previews that stop after one page add up."""
    async with serving() as edge, Client(str(edge.server.address)) as client:
        await _cancelled(client, _job("child", "parent"), _job("last", "child"), _job("parent"))
        after = (await client.redrive_many(JOBS, limit=1)).next_after
        for other in range(redrive_runs.RUNS_MAX):
            await client.redrive_many(TaskFilter(kinds=("job", f"k{other}")), limit=1, dry_run=True)
        assert (await client.redrive_many(JOBS, limit=1, after=after)).refused == 1
