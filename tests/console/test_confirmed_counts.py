"""Tasks that come to match between the count of a bulk change and its confirmation."""

import pytest
from playwright.async_api import Route, expect

from cronoq import Client, TaskStatus
from cronoq_server.engine import Now
from tests.sharding.conftest import sharded


async def test_tasks_that_arrive_or_end_later_are_spared(shared_browser, monkeypatch):
    """They are in the shard that is changed first, so a limit on their number would take them."""
    async with (
        sharded() as cluster,
        await shared_browser.new_page() as page,
        Client(cluster.endpoint("web")) as client,
    ):
        dialog = page.get_by_role("dialog")
        # The console's own shard has none of the tasks, so its clock must not matter.
        clock = cluster.servers["web"]._clock
        now = clock.now
        monkeypatch.setattr(clock, "now", lambda: Now(mono=now().mono, wall=now().wall - 10**12))

        async def change(verb, meanwhile):
            await page.get_by_role("button", name=f"{verb} all").click()
            await expect(dialog).to_contain_text("1 task found")
            result = await meanwhile()
            await dialog.get_by_role("button", name=f"{verb} 1 task").click()
            await expect(dialog).to_contain_text("1 of 1 task")
            await dialog.get_by_role("button", name="Close").click()
            return result

        await client.submit("k", pool="llm")
        await page.goto(f"http://{cluster.edges['web'].server.http_address}/#/tasks?kind=k")
        later = await change("Cancel", lambda: client.submit("k"))
        assert (await client.get(later.id)).status is TaskStatus.READY
        await change("Delete", lambda: client.cancel(later.id))
        assert [task.id async for task in client.list()] == [later.id]


async def test_tasks_beyond_the_count_are_reported(visit):
    """Here they are new ones, which a shard that is too old cannot spare."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")

    async def as_old_shard(route: Route) -> None:
        if "last_ids" in route.request.post_data_json["filter"]:
            error = {"reason": "unsupported", "message": "needs protocol 8"}
            await route.fulfill(status=501, json={"error": error})
        else:
            await route.continue_()

    await page.route("**/v1/bulk", as_old_shard)
    await tab.edge.submit()
    await tab.go("tasks", "Tasks")
    await page.get_by_role("button", name="Cancel all").click()
    await expect(dialog).to_contain_text("1 task found")
    await tab.edge.submit()
    await dialog.get_by_role("button", name="Cancel 1 task").click()
    await expect(dialog).to_contain_text("1 task left")
    await expect(dialog).to_contain_text("too old")


async def test_a_successor_in_a_sequence_does_not_count_as_left(visit):
    """The cancel itself makes it ready."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    for sequence in "import", "import", "other":
        await tab.edge.submit(sequence=sequence)
    await tab.go("tasks?status=ready&text=import", "Tasks")
    await page.get_by_role("button", name="Cancel all").click()
    await dialog.get_by_role("button", name="Cancel 1 task").click()
    await expect(dialog).to_contain_text("1 of 1 task")
    await expect(dialog.get_by_role("button", name="Close")).to_be_visible()
    await expect(dialog).not_to_contain_text("left")


async def _run_again(tab, client, task_id):
    """Redrives a task as another operator would, and cancels it during its attempt."""
    await client.redrive(task_id)
    worker = await tab.edge.worker()
    await worker.leases(1)
    await client.cancel(task_id)


@pytest.mark.parametrize("verb", ["Delete", "Redrive"])
async def test_a_selected_task_that_has_run_since_is_spared(visit, verb):
    """The list stands still, so its row shows the earlier end."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(tab.edge.server.address) as client:
        task = await client.submit("k")
        await client.cancel(task.id)
        await tab.go("tasks", "Tasks")
        await page.get_by_label(f"Select task {task.id}").check()
        await _run_again(tab, client, task.id)
        await page.get_by_role("button", name=f"{verb} 1").click()
        await dialog.get_by_role("button", name=f"{verb} 1 task").click()
        await expect(page.get_by_role("group", name="Selected tasks")).to_be_hidden()
        assert (await client.get(task.id)).status is TaskStatus.CANCELLED
        await expect(dialog).to_contain_text("Its status has changed")


async def test_a_task_that_runs_again_closes_its_delete_dialog(visit):
    """The question was about its earlier end."""
    tab = await visit()
    async with Client(tab.edge.server.address) as client:
        task = await client.submit("k")
        await client.cancel(task.id)
        await tab.open_task(task.id)
        await tab.page.get_by_role("button", name="Delete").click()
        await _run_again(tab, client, task.id)
        await expect(tab.page.get_by_role("dialog")).to_be_hidden()
