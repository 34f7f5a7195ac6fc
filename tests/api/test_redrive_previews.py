"""The dry run of a bulk redrive counts what the redrive then does."""

import pytest

from cronoq import BulkAction, Client, Dep, EdgeCond, TaskFilter, TaskSpec
from tests.api.conftest import serving
from tests.api.orders import shop_of
from tests.api.test_insight import GUARDED


async def redrive(client, wanted, **options):
    """The tasks that all pages have matched and refused, and the number of their warnings."""
    pages = [await client.bulk(BulkAction.RETRY, wanted, **options)]
    while after := pages[-1].next_after:
        pages.append(await client.bulk(BulkAction.RETRY, wanted, **options | {"after": after}))
    warnings = {warning for page in pages for warning in page.warnings}
    return sum(page.matched for page in pages), sum(page.refused for page in pages), len(warnings)


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("by_key", [False, True])
async def test_a_child_follows_its_redriven_parent(edge, limit, by_key):
    """Also from an earlier page; a parent outside the filter still keeps its child back."""
    async with Client(str(edge.server.address)) as client:
        tags = {"release": "2"}
        inside, outside = await client.submit("a", key="in", tags=tags), await client.submit("a")
        child = await client.submit("b", deps=["in" if by_key else inside.id], tags=tags)
        await client.submit("c", deps=[child.id], tags=tags)
        await client.submit("b", deps=[inside.id, outside.id], tags=tags)
        await inside.cancel()
        await outside.cancel()
        wanted = TaskFilter(tags=tags)
        for dry_run in (True, False):
            done = await redrive(client, wanted, limit=limit, dry_run=dry_run)
            assert done[:2] == (4, 1)


@pytest.mark.parametrize("limit", [1, 100])
async def test_a_child_shares_its_parents_refusal(edge, limit):
    """A page whose predecessor the server has not seen cannot know of it, and says so."""
    async with Client(str(edge.server.address)) as client:
        root = await client.submit("a")
        child = await client.submit("b", deps=[root.id])
        await client.submit("b", deps=[child.id])
        await root.cancel()
        wanted = TaskFilter(kinds=["b"])
        assert await redrive(client, wanted, after=child.id, dry_run=True) == (1, 0, 1)
        for dry_run in (True, False):
            assert await redrive(client, wanted, limit=limit, dry_run=dry_run) == (2, 2, 1)


async def test_an_edge_that_holds_anyway_needs_no_warning(edge):
    """Such as those between the queued occurrences of a schedule."""
    async with Client(str(edge.server.address)) as client:
        parent = await client.submit("a")
        child = await client.submit("b", deps=[Dep(parent.id, EdgeCond.ON_COMPLETE)])
        await parent.cancel()
        await child.cancel()
        wanted = TaskFilter(kinds=["a", "b"])
        assert await redrive(client, wanted, limit=1, dry_run=True) == (2, 0, 0)


async def test_a_child_follows_a_subtask_that_is_redriven_with_its_starter(edge):
    """Although the filter selects no subtask."""
    async with shop_of(edge) as shop:
        client = shop.client
        shop.broken.add("invoice")
        order = await shop.failed_order()
        (invoice,) = await client.list(starter=order).first()
        await client.pause_kind("effect")
        await client.retry(order)
        await client.submit("mail", deps=[invoice.id])
        await client.resume_kind("effect")
        await client.wait(order)
        wanted = TaskFilter(kinds=["order", "mail"])
        assert await redrive(client, wanted, limit=1, dry_run=True) == (2, 0, 0)
        for dry_run in (True, False):
            assert await redrive(client, wanted, dry_run=dry_run) == (2, 0, 0)


async def test_a_caller_is_told_of_children_in_pools_that_it_lacks():
    """They stay skipped."""
    async with serving(GUARDED.replace('role = "metrics"', 'role = "admin"')) as edge:
        address = str(edge.server.address)
        async with Client(address, token="the-administrators-token") as client:
            parent = await client.submit(TaskSpec("scan", pool="other"))
            child = await client.submit(TaskSpec("publish", deps=[parent.id]))
            await client.cancel(parent.id)
        async with Client(address, token="the-token-of-pool-other") as client:
            (warning,) = (await client.redrive(parent.id, dry_run=True)).warnings
            page = await client.bulk(BulkAction.RETRY, TaskFilter(kinds=["scan"]), dry_run=True)
    assert warning.endswith(f"cannot see may need a redrive too: {child.id}")
    assert list(page.warnings) == [warning.partition(":")[0]]
