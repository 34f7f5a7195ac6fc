"""What the lists tell at a glance, and acting on selected rows."""

from __future__ import annotations

import asyncio
import re
from urllib.parse import parse_qs, urlsplit

from playwright.async_api import expect

from cronoq import Client, ScheduleSpec, TaskSpec, TaskStatus, Worker
from cronoq.cli.operating import worker_state
from tests.console.incident import working
from tests.console.test_stories import DEVICES, PHONE_IF_LONG, Operator


async def test_tabs_count_the_tasks_of_the_filter(visit):
    """A backlog is counted in full; a scan stops at its bound and says so."""
    tab = await visit()
    page = tab.page
    tabs = page.get_by_role("group", name="Tasks by status").get_by_role("link")
    async with working(tab.edge, asyncio.Event()) as client:
        await client.submit_many([TaskSpec("later", delay=3600)] * 1005)
        await client.wait((await client.submit("invoice", -1, key="inv-1")).id)
        await tab.go("tasks", "Tasks")
        await expect(tabs).to_have_text(
            ["All 1,006", "Pending 1,005", "Running 0", "Succeeded 0", "Failed 1", "Cancelled 0"]
        )
        await tab.go("tasks?kind=later", "Tasks")
        await expect(tabs).to_contain_text(["All 1,000+", "Pending 1,000+", "Failed 0"])

        await tab.go("tasks?text=inv", "Tasks")
        await tabs.filter(has_text="Failed 1").click()
        await expect(page).to_have_url(re.compile("text=inv&status=failed"))
        await expect(page.locator(".tabs [aria-current]")).to_have_text("Failed 1")
        await expect(page.locator("td[data-label=Duration]")).to_have_text(re.compile(r"\d m?s$"))
        await page.get_by_role("link", name="invoice inv-1").click()
        await expect(page.locator("h1")).to_have_text("invoice inv-1 failed")
    assert not tab.complaints


async def test_a_task_that_ends_between_two_counts_is_in_the_total_once(visit):
    """It is counted as pending, and then again as cancelled."""
    tab = await visit()
    async with working(tab.edge, asyncio.Event()) as client:
        waiting = [await client.submit(TaskSpec("later", delay=3600))]

        async def cancel_first(route) -> None:
            if waiting:
                await client.cancel(waiting.pop().id)
            await route.continue_()

        await tab.page.route(re.compile("/v1/failures.*status=cancelled"), cancel_first)
        await tab.go("tasks?kind=later", "Tasks")
        assert await tab.page.locator(".tabs .badge").first.inner_text() == "1"
        assert not waiting


async def test_a_large_total_is_marked_as_rough_while_tasks_run(visit):
    """No single scan corrects it."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        await client.submit_batch([TaskSpec("many")] + [TaskSpec("many", delay=3600)] * 999)
        worker = await tab.edge.worker(kinds=["many"])
        await worker.leases(1)
        await tab.go("tasks?kind=many", "Tasks")
        assert await tab.page.locator(".tabs .badge").first.inner_text() == "~1,000"


@PHONE_IF_LONG
async def test_an_action_changes_the_selected_tasks_that_it_applies_to(visit, axe, device):
    """A task that has changed since it was selected is reported; a new one is left alone."""
    tab, repaired = await visit(**DEVICES[device]), asyncio.Event()
    page, me = tab.page, Operator(tab, device)
    bar, dialog = page.get_by_role("group", name="Selected tasks"), page.get_by_role("dialog")
    async with working(tab.edge, repaired) as client:
        waiting = await client.submit_batch([TaskSpec(kind, key=f"job-{kind}") for kind in "abc"])
        failed, kept = await client.submit_batch([TaskSpec("invoice", -1)] * 2)
        await client.wait_many([failed.id, kept.id])

        async def select(*tasks) -> None:
            for task in tasks:
                await page.get_by_label(f"Select task {task.id}").press("Space")

        await tab.go("tasks", "Tasks")
        await select(*waiting[:2], failed)
        await expect(bar.get_by_role("button")).to_have_text(
            ["Redrive 1", "Cancel 2", "Delete 1", "Clear"]
        )
        await me.sees("selected", "3 selected")
        assert not await tab.barriers(axe)
        worker = await tab.edge.worker(kinds=["b"])
        await worker.complete(1, *await worker.leases(1))
        await client.wait(waiting[1].id)
        await bar.get_by_role("button", name="Cancel").click()
        await dialog.get_by_role("button", name="Cancel 2 tasks").click()
        await me.sees("selection-done", "1 of 2 tasks cancelled", "job-b: Its status has changed")
        await dialog.get_by_role("button", name="Close").click()
        await expect(bar).to_be_hidden()
        assert (await client.get(waiting[2].id)).status == TaskStatus.READY

        await select(failed)
        await bar.get_by_role("button", name="Redrive").click()
        await dialog.get_by_role("button", name="Redrive 1 task").click()
        await dialog.get_by_text("1 of 1 task redriven").wait_for()
        await dialog.get_by_role("button", name="Close").click()
        await client.wait(failed.id)
        assert [(await client.get(one.id)).attempt for one in (failed, kept)] == [2, 1]

        await tab.go("tasks?text=job-", "Tasks")
        await expect(page.locator("tbody tr")).to_have_count(3)
        await page.get_by_label("Select all on this page").check()
        late = await client.submit("d", key="job-d")
        await client.cancel(late.id)
        await bar.get_by_role("button", name="Delete 2").click()
        await dialog.get_by_role("button", name="Delete 2 tasks").click()
        await dialog.get_by_text("2 of 2 tasks deleted").wait_for()
        assert {one.id async for one in client.list()} == {
            waiting[2].id,
            failed.id,
            kept.id,
            late.id,
        }
    assert not tab.complaints


async def test_a_schedule_shows_how_its_last_run_ended(visit):
    """One that has never run says so."""
    tab, repaired = await visit(), asyncio.Event()
    repaired.set()
    async with working(tab.edge, repaired) as client:
        for name, number in (("bad", -1), ("good", 1), ("new", 1)):
            template = TaskSpec("invoice", number)
            await client.put_schedule(ScheduleSpec(name=name, cron="@yearly", template=template))
        await client.wait_many([await client.trigger_schedule(name) for name in ("bad", "good")])
        await tab.go("schedules", "Schedules")
        cells = tab.page.locator("td[data-label='Last run']")
        await expect(cells).to_contain_text(["failed", "succeeded", "none yet"])
    assert not tab.complaints


async def test_a_full_bar_means_that_nothing_is_left(visit):
    """For a bucket as for a semaphore, even one that is resized to no permits."""
    bucket = "kind = 'token_bucket'\nrate = 0.0001\nburst = 2"
    sizes = {"a": "permits = 2", "b": "permits = 2", "c": bucket, "d": bucket}
    tab = await visit(
        "".join(f"[[resources]]\nname = '{name}'\n{size}\n" for name, size in sizes.items())
    )
    await tab.edge.submit(resources={"a": 2, "c": 2})
    await (await tab.edge.worker()).leases(1)
    await tab.go("resources", "Resources")
    bars = tab.page.locator(".meter rect")
    await expect(bars).to_have_count(4)
    assert [await bar.get_attribute("width") for bar in await bars.all()] == ["100", "0"] * 2
    await tab.page.get_by_role("button", name="Resize b").click()
    dialog = tab.page.get_by_role("dialog")
    await dialog.get_by_label("permits").fill("0")
    await dialog.get_by_role("button", name="Resize").click()
    await expect(tab.page.get_by_text("0 of 0 permits")).to_be_visible()
    assert await bars.nth(1).get_attribute("width") == "100"


async def test_a_long_search_is_seldom_repeated(visit):
    """Neither polling nor a return to the tab scans again soon, but the button does."""
    tab = await visit()
    page, searches = tab.page, []
    await page.clock.install()

    async def list_in_many_pages(route) -> None:
        after = int(parse_qs(urlsplit(route.request.url).query).get("after", ["0"])[0])
        if not after:
            searches.append(route.request.url)
        cursor = str(after + 1) if after < 99 else None
        await route.fulfill(json={"tasks": [], "next_after": cursor, "unavailable_shards": []})

    await page.route(re.compile(r"/v1/tasks\?"), list_in_many_pages)
    await tab.go("tasks?text=rare", "Tasks")
    again = page.get_by_role("button", name="Search again")
    await again.wait_for()
    await page.clock.fast_forward(200_000)
    # The counts are cheap here, so they are reloaded; a search would have begun before they end.
    async with page.expect_response(re.compile("/v1/failures.*cancelled")):
        await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    assert len(searches) == 1

    async with page.expect_response(re.compile("after=99")):
        await page.clock.fast_forward(300_000)
    assert len(searches) == 2
    async with page.expect_response(re.compile("after=99")):
        await again.click()
    assert not tab.complaints


async def test_refused_listing_shows_no_progress(visit):
    """The occurrences of a schedule with an invalid name are not being searched for."""
    tab = await visit()
    await tab.go("schedules?open=a@b", "Schedule a@b")
    card = tab.page.locator("section").filter(has_text="Latest occurrences")
    await expect(card).to_contain_text("must have")
    await expect(card).not_to_contain_text(re.compile("Searching|Loading|No tasks"))


async def test_a_stopping_worker_is_shown_as_finishing(visit):
    """It offers no slots, so its attempts are not shown as a share of them."""
    tab = await visit()
    address = str(tab.edge.server.address)
    worker, started, may_return = Worker(endpoint=address), asyncio.Event(), asyncio.Event()

    @worker.handler("slow")
    async def slow(_: None) -> None:
        started.set()
        await may_return.wait()

    async with worker, Client(address) as client:
        await client.submit("slow")
        await started.wait()
        stopping = asyncio.create_task(worker.stop(drain_timeout=600))
        try:
            await tab.go("workers", "Workers")
            await expect(tab.page.get_by_role("cell", name="finishing")).to_be_visible()
            await expect(tab.page.locator("td[data-label=Slots]")).to_have_text("1 busy")
            assert [worker_state(one) for one in await client.workers()] == ["finishing"]
        finally:
            may_return.set()
            await stopping
