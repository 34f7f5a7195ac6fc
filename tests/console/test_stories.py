"""On-call scenarios in a real browser. CRONOQ_SCREENSHOTS names a folder for screenshots."""

from __future__ import annotations

import asyncio
import logging
import os
import re
from pathlib import Path

import pytest
from playwright.async_api import Locator, Route, expect

from cronoq import RetryPolicy, ScheduleSpec, TaskFilter, TaskSpec, TaskStatus
from cronoq_server.api.services import tasks
from cronoq_server.engine import YEAR
from cronoq_server.engine.insight import views
from cronoq_server.runtime.manual_clock import ManualClock
from tests.console.conftest import Visit
from tests.console.incident import CONFIG, incident, retrying, working

DEVICES = {
    "desktop": {"viewport": {"width": 1280, "height": 800}, "color_scheme": "light"},
    "phone": {"viewport": {"width": 390, "height": 844}, "color_scheme": "dark"},
}
PHONE_IF_LONG = pytest.mark.parametrize(
    "device", ["desktop", pytest.param("phone", marks=pytest.mark.long)]
)
CLICKS_MAX = 4


class Operator:
    """Counts clicks since the overview, and checks each page that a story ends on."""

    def __init__(self, tab: Visit, device: str) -> None:
        self.tab, self.page, self.device = tab, tab.page, device
        self.main = tab.page.locator("main")
        self.clicks = 0

    async def begin(self) -> None:
        """Opens the overview."""
        await self.tab.go("", "Overview")
        self.clicks = 0

    async def click(self, what: Locator | str, role: str = "link") -> None:
        """Clicks an element, or the one with this name."""
        self.clicks += 1
        assert self.clicks <= CLICKS_MAX
        await (self.main.get_by_role(role, name=what) if isinstance(what, str) else what).click()

    async def open_first_task(self) -> None:
        """Opens the task in the first row."""
        await self.click(self.main.locator("td a[href^='#/task/']").first)

    async def sees(self, name: str, *texts: str) -> None:
        """Waits for these texts; the page must fit the screen."""
        for text in texts:
            await expect(self.main).to_contain_text(text)
        if folder := os.environ.get("CRONOQ_SCREENSHOTS"):
            await self.page.screenshot(path=f"{folder}/{self.device}-{name}.png", full_page=True)
        assert await self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name


async def invoices_fail_since_noon(me: Operator) -> None:
    """The cause, its traceback, and the others like it."""
    await me.sees("overview", "300 failed", "2 tenants", "3 failed", "customer_calls:A is used up")
    await me.click("tax service answered HTTP 503")
    await me.sees("failures", "inv-299", "ended since")
    await me.open_first_task()
    error = me.main.get_by_role("region", name="Error")
    await expect(error.locator(".frame:visible")).to_have_text([re.compile("in _look_up_tax")])
    await me.sees("failed-task", "Attempt 1", "Attempt 2", "billing-1", "rendering invoice 299")
    await expect(me.page).to_have_title("invoice inv-299 · dead lettered · cronoq")
    await me.click("Copy error", "button")
    assert "Traceback (most" in await me.page.evaluate("navigator.clipboard.readText()")
    await me.click("Others that failed like this")
    await expect(me.main).to_contain_text("inv-298")


async def customer_42_waits(me: Operator) -> None:
    """Why, for how long, and who holds the slots."""
    await me.click("1 pending of customer-42")
    await me.open_first_task()
    await me.sees("waiting", "has no fair_share", "behind about 40 tasks", "starts in about")
    await me.click("What runs in this pool")
    await me.click(me.main.get_by_role("link", name="exports-1").first)
    await me.sees("worker", "Worker exports-1", "3 of 3", "bulk-co")


async def the_gpu_pool_is_stuck(me: Operator) -> None:
    """The label that tasks want, beside the one that workers have."""
    item = me.main.get_by_role("listitem").filter(has_text="Pool gpu has no suitable worker")
    await me.click(item.get_by_role("link", name="Show the pool"))
    await me.sees("pool", "label card=h100", "card=t4", "train", "Backlog")


async def the_schedule_did_not_run(me: Operator) -> None:
    """The reason, and the occurrence that is in the way."""
    await me.click("Schedule nightly did not run")
    await me.sees("schedule", "Run now", "previous occurrence had not ended", "label card=h100")


async def put_those_300_back(me: Operator) -> None:
    """Counted first, then redriven."""
    await me.click("tax service answered HTTP 503")
    await me.click("Redrive all", "button")
    await me.click("Redrive 300 tasks", "button")
    await me.sees("redriven", "300 of 300 tasks redriven", "No tasks.")


@pytest.mark.parametrize("device", DEVICES)
async def test_five_stories_take_four_clicks_at_most(visit, caplog, device: str) -> None:
    """Each begins at the overview; other failures stay as they are."""
    caplog.set_level(logging.ERROR, "cronoq")  # or pytest formats 600 tracebacks, twice
    tab = await visit(CONFIG, permissions=["clipboard-read", "clipboard-write"], **DEVICES[device])
    me, repaired = Operator(tab, device), asyncio.Event()
    async with incident(tab.edge, repaired) as client:
        repaired.set()
        for story in (
            invoices_fail_since_noon,
            customer_42_waits,
            the_gpu_pool_is_stuck,
            the_schedule_did_not_run,
            put_those_300_back,
        ):
            await me.begin()
            await story(me)
        failed = TaskFilter(statuses=[TaskStatus.FAILED, TaskStatus.DEAD_LETTERED])
        assert [task.attempt async for task in client.list(failed)] == [1, 1, 1]

        await me.begin()
        await me.click("Show the resource")
        await me.click("Resize customer_calls:A", "button")
        await tab.page.get_by_role("spinbutton", name="permits").fill("4")
        await tab.page.keyboard.press("Enter")
        await me.sees("resources", "1 of 4 permits", "1 each")
    assert not tab.complaints


async def test_a_signal_wakes_a_task_and_its_log_goes_on(visit, axe: str) -> None:
    """Journal, log and live output follow without a reload; large numbers keep their digits."""
    tab, repaired = await visit(), asyncio.Event()
    page, me = tab.page, Operator(tab, "desktop")
    repaired.set()
    async with working(tab.edge, repaired) as client:
        order = await client.submit("order", 7)
        await tab.open_task(order.id)
        log = page.get_by_role("log", name="Log")
        await page.get_by_label("Payload (JSON").fill("{by")
        await page.get_by_role("button", name="Send signal approved").click()
        await me.sees("journal", "step charge", "is not JSON", "<b>began</b>", "Attempts left3,")
        assert not await tab.barriers(axe)

        await page.get_by_label("Payload (JSON").fill('{"by": 9007199254740993}')
        await page.get_by_role("button", name="Send signal approved").click()
        assert await order.result() == 9007199254740993
        await expect(log).to_contain_text("approved late")
        await expect(page.get_by_role("log", name="Live output")).to_have_text("on its way")
        await expect(page.locator("h2 + pre").last).to_have_text("9007199254740993")

        await page.get_by_label("Level").select_option("warning")
        await expect(log.locator(".line")).to_have_count(1)
        async with page.expect_download() as download:
            await page.get_by_role("button", name="Download").click()
        saved = Path(await (await download.value).path())
        assert "approved late" in await asyncio.to_thread(saved.read_text)
        await page.locator(".journal a").click()
        await me.sees("subtask", f"Subtask of{order.id}")
    assert not tab.complaints


async def test_search_and_delete_below_a_prefix_in_the_readers_zone(visit) -> None:
    """Nothing outside the prefix is asked for, and the address holds the whole filter."""
    tab = await visit(timezone_id="Asia/Tokyo", **DEVICES["phone"])
    page, base = tab.page, f"http://{tab.edge.server.http_address}"

    async def proxy(route: Route) -> None:
        url = route.request.url
        if url.startswith(f"{base}/ops/queue"):
            await route.continue_(url=url.replace("/ops/queue", "", 1))
        else:
            await route.abort()

    await page.route("**/*", proxy)
    async with working(tab.edge, asyncio.Event()) as client:
        for key in ("Order?7&a", "other"):
            await client.wait((await client.submit("invoice", -1, key=key)).id)
        await page.goto(f"{base}/ops/queue/")
        await page.get_by_role("button", name="Menu").click()
        await page.get_by_role("link", name="Tasks", exact=True).click()
        await page.get_by_role("searchbox").fill("order?7&")
        await page.get_by_role("button", name="Filters").click()
        await expect(page.locator("#known-pool option")).to_have_attribute("value", "default")
        await page.get_by_label("failed").check()
        await page.get_by_label("missed").check()
        await page.get_by_label("Ended since").fill("2020-01-01T12:00")
        await Operator(tab, "phone").sees("filters")
        await expect(page.get_by_role("button", name="Delete all")).to_be_disabled()
        await page.get_by_role("button", name="Apply").click()
        await expect(page).to_have_url(re.compile("failed&status=missed&since=2020-01-01T03"))

        await page.reload()
        await expect(page.locator("tbody tr")).to_have_count(1)
        await expect(page.locator("time").first).to_have_attribute("title", re.compile(r"GMT\+9"))
        await page.get_by_role("button", name="Delete all").click()
        await expect(page.get_by_role("dialog")).to_contain_text("status: failed, missed")
        await page.get_by_role("button", name="Delete 1 task").click()
        await expect(page.get_by_role("status")).to_have_text("1 of 1 task deleted.")
        assert [task.key async for task in client.list()] == ["other"]
    assert not tab.complaints

    # Without the slash, the page goes to the address that has it.
    await page.goto(f"{base}/ops/queue", wait_until="commit")
    await page.wait_for_url(f"{base}/ops/queue/**")


async def test_a_rare_search_goes_on_by_itself_and_shows_progress(visit, monkeypatch) -> None:
    """The task that it finds shows the options that it was given."""
    monkeypatch.setattr(views, "LOOKED_AT_MAX", 10)
    monkeypatch.setattr(tasks, "SEARCH_FOR_S", -1)
    tab, held = await visit(), asyncio.Queue()
    me = Operator(tab, "desktop")
    async with working(tab.edge, asyncio.Event()) as client:
        retry = RetryPolicy(max_attempts=7, max_backoff=9)
        await client.submit(TaskSpec("needle", delay=3600, duration_hint=4, retry=retry))
        await client.submit_batch([TaskSpec("hay")] * 35)
        await tab.page.route("**/v1/tasks?*", lambda route: held.put_nowait(route))
        await tab.go("tasks?text=needle", "Tasks")
        for _ in range(3):
            await (await held.get()).continue_()
        await me.sees("searching", "0 found in about 20 tasks so far")
        await (await held.get()).continue_()
        await me.open_first_task()
        await me.sees("options", "7 attempts", "longest backoff 9 s", "Not before", "run time4 s")
    assert not tab.complaints


async def test_the_overview_admits_a_hung_server_and_then_shows_ongoing_trouble(visit) -> None:
    """Retries by cause, and tasks without a worker that are not the oldest."""
    tab, held = await visit(), asyncio.Queue()
    me = Operator(tab, "desktop")
    async with working(tab.edge, asyncio.Event()) as client:
        await retrying(client)
        await client.submit_batch([TaskSpec("oldest"), TaskSpec("typo")])
        await tab.page.clock.install()
        await tab.page.route("**/v1/pools", lambda route: held.put_nowait(route))
        await me.begin()
        await held.get()
        await tab.page.clock.fast_forward(13_000)
        await me.sees("hung", "The server does not answer")
        await tab.page.unroute("**/v1/pools")
        await tab.page.clock.fast_forward(13_000)
        await me.sees("ongoing", "3 retrying", "HTTP 503", "2 without a tenant", "typo cannot run")
        await expect(me.main.get_by_role("alert")).to_have_count(0)


async def test_the_overview_shows_a_lost_worker(visit) -> None:
    """Its attempts still count as running."""
    tab = await visit("[[pools]]\nname = 'default'\nlease_ttl_s = 3600")
    me, worker = Operator(tab, "desktop"), await tab.edge.worker(worker_name="pod-7")
    await tab.edge.submit(kind="export", key="march")
    await worker.leases(1)
    worker.stream.cancel()
    await me.begin()
    await me.sees("lost-worker", "Pool default has lost worker pod-7")
    await me.click("has lost worker pod-7")
    await me.open_first_task()
    await me.sees("lost-attempt", "march", "its worker is disconnected")
    await tab.go("workers", "Workers")
    await expect(me.main.get_by_role("table", name="Lost workers")).to_contain_text("pod-7")
    assert not tab.complaints


async def test_a_schedule_that_was_due_while_paused_is_not_called_missed(visit) -> None:
    """The server's clock is past its next occurrence."""
    clock = ManualClock()
    tab = await visit(clock=clock)
    me = Operator(tab, "desktop")
    async with working(tab.edge, asyncio.Event()) as client:
        yearly = ScheduleSpec(name="yearly", cron="0 0 1 1 *", template=TaskSpec("t"), paused=True)
        await client.put_schedule(yearly)
        clock.set_wall(2 * YEAR)
        await me.begin()
        entry = me.main.get_by_role("listitem").filter(has_text="Schedule yearly is paused")
        await expect(entry.locator(".badge")).to_have_text("paused")
        await tab.go("schedules", "Schedules")
        row = me.main.get_by_role("row").filter(has_text="yearly")
        await expect(row.get_by_role("cell").last).to_have_text("not while paused")
        await tab.go("schedules?open=yearly", "Schedule yearly")
        note = me.main.get_by_text("None of these runs while it is paused")
        await expect(note).to_be_visible()
        await me.main.get_by_role("button", name="Resume").click()
        await expect(note).to_be_hidden()
