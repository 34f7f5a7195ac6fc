"""What the console does and shows while an incident is repaired."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest
from playwright.async_api import expect

from cronoq import Client, Dep, EdgeCond, MissPolicy, Overlap, ScheduleSpec, TaskSpec, TaskStatus
from tests.api.webhooks.receiver import reserved_port
from tests.api.webhooks.servers import pool, served


async def test_selected_tasks_are_redriven_oldest_first(visit):
    """A sequence keeps its order, and a skipped child follows its parent."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        first, second = await client.submit_batch([TaskSpec("book", sequence="account")] * 2)
        child = await client.submit("mail", deps=[second.id])
        await second.cancel()
        await first.cancel()
        await tab.go("tasks", "Tasks")
        await page.get_by_label("Select all on this page").check()
        await page.get_by_role("button", name="Redrive 3").click()
        await page.get_by_role("button", name="Redrive 3 tasks").click()
        await expect(page.get_by_role("group", name="Selected tasks")).to_be_hidden()
        statuses = [(await client.get(one.id)).status for one in (first, second, child)]
        assert statuses == [TaskStatus.READY, TaskStatus.BLOCKED, TaskStatus.BLOCKED]
    assert all("409" in one for one in tab.complaints)  # a child's dry run


async def test_a_redrive_of_selected_tasks_warns_before_it_begins(visit):
    """Afterwards the task may have run."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit("send_code", expires_in=0.001)
        await client.wait(task.id)
        await tab.go("tasks", "Tasks")
        await tab.page.get_by_label("Select all on this page").check()
        await tab.page.get_by_role("button", name="Redrive 1").click()
        await expect(tab.page.get_by_role("dialog")).to_contain_text("it has expired")
        assert (await client.get(task.id)).status == TaskStatus.MISSED


async def test_a_redrive_warns_of_a_start_that_was_missed_with_a_failure(visit):
    """As it does with `on_miss=skip`."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit(
            "publish", start_in=0.001, tolerance=0.001, on_miss=MissPolicy.FAIL
        )
        await client.wait(task.id)
        await tab.open_task(task.id)
        await tab.page.get_by_role("button", name="Redrive").click()
        await expect(tab.page.get_by_role("dialog")).to_contain_text("runs it all the same")


async def test_a_selected_parent_is_redriven_before_its_older_children(visit):
    """A batch may name them in any order. A sequence still keeps its own."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        tasks = await client.submit_batch([
            TaskSpec("clean", deps=[Dep("root", EdgeCond.ON_COMPLETE)]),
            TaskSpec("load", deps=["root"], sequence="table"),
            TaskSpec("load", sequence="table"),
            TaskSpec("extract", key="root"),
        ])  # fmt: skip
        for task in tasks:
            await task.cancel()
        await tab.go("tasks", "Tasks")
        await page.get_by_label("Select all on this page").check()
        await page.get_by_role("button", name="Redrive 4").click()
        await page.get_by_role("button", name="Redrive 4 tasks").click()
        await expect(page.get_by_role("group", name="Selected tasks")).to_be_hidden()
        statuses = [(await client.get(one.id)).status for one in tasks]
        assert statuses == [*[TaskStatus.BLOCKED] * 3, TaskStatus.READY]
    assert all("409" in one for one in tab.complaints)  # a child's dry run


async def test_the_picture_of_many_parents_shows_the_one_that_failed(visit):
    """It has room for twelve."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        parents = await client.submit_batch([TaskSpec("part")] * 14)
        join = await client.submit("join", deps=[one.id for one in parents])
        await parents[-1].cancel()
    await tab.go(f"task/{join.id}", "join")
    await expect(tab.page.get_by_label("Parents and children")).to_contain_text("cancelled")
    assert not tab.complaints


async def test_a_backfill_is_counted_again_after_an_edit(visit):
    """Otherwise it would run another range than the form shows."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(ScheduleSpec(name="sync", cron="@daily", template=TaskSpec("a")))
    await tab.go("schedules?open=sync", "Schedule sync")
    await page.get_by_label("to (in UTC)").fill("2023-04-10T00:00")
    for day, created in ((1, 9), (8, 2)):
        await page.get_by_label("Backfill from").fill(f"2023-04-0{day}T00:00")
        await expect(page.get_by_role("button", name="Create them")).to_be_hidden()
        await page.get_by_role("button", name="Count…").click()
        await page.get_by_text(f"{created} would be created").wait_for()
    assert not tab.complaints


async def test_a_schedule_says_which_skips_it_counts(visit):
    """The skipped tasks of a broken chain are listed, but are not in that count."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(ScheduleSpec(name="sync", cron="@daily", template=TaskSpec("a")))
    await tab.go("schedules?open=sync", "Schedule sync")
    await expect(tab.page.get_by_text("passed over without a task: 0.")).to_be_visible()
    assert not tab.complaints


async def test_a_paused_kind_lacks_no_worker(visit):
    """A kind that nobody takes does."""
    tab = await visit()
    state = tab.page.get_by_role("table", name="Pools").locator("td[data-label=State]")
    await tab.edge.worker(kinds=["book"])
    async with Client(str(tab.edge.server.address)) as client:
        await client.pause_kind("book")
        await client.submit("book")
        async with tab.page.expect_response("**/v1/load*"):
            await tab.go("", "Overview")
        await expect(state).to_have_text("running")
        await client.submit("mail")
        await tab.go("pool?name=default", "Pool default")
        await expect(state).to_have_text("worker missing")
    assert not tab.complaints


@pytest.mark.parametrize("line", [{"values": [None, 5, None]}, {"values": [5, None, 7, None, 6]}])
async def test_a_chart_shows_a_single_value(visit, line):
    """A nightly task's run time makes no line, nor does a value between two outages."""
    tab = await visit()
    await tab.go("servers", "Servers")
    await tab.page.evaluate(
        """async (line) => {
        const { render } = await import("./console/lib/preact.js");
        const { html } = await import("./console/markup.js");
        const { Chart } = await import("./console/charts.js");
        const series = [{ label: "a", color: "#ff0000", ...line }];
        const at = line.values.map((_, index) => 600 * index);
        const box = document.body.appendChild(document.createElement("div"));
        render(html`<${Chart} at=${at} series=${series} format=${String}/>`, box);
    }""",
        line,
    )
    assert await tab.page.locator("canvas").evaluate("""async (canvas) => {
        await new Promise(requestAnimationFrame);
        const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
        return data.some((red, at) => at % 4 === 0 && red > 200 && data[at + 1] < 100);
    }""")


async def test_a_webhook_pool_before_and_after_its_first_attempt(shared_browser):
    """It has no wait until then, and no worker that could capture a log."""
    with reserved_port() as port:
        config = pool(f"http://127.0.0.1:{port.getsockname()[1]}/")
        async with served(config) as server, await shared_browser.new_page() as page:
            address = f"http://{server.edge.server.http_address}/"
            table = page.get_by_role("table", name="Pools")
            unknown = table.get_by_role("cell", name="\N{EN DASH}")
            await page.goto(address)
            await expect(unknown).to_have_count(2)
            task = await server.submit()
            await server.reaches(task, "retrying")
            await expect(unknown).to_have_count(0)
            await page.goto(f"{address}#/task/{task}")
            await expect(page.locator("#log")).to_contain_text("see its endpoint's own log")
            await expect(page.locator("#log")).not_to_contain_text("LogHandler")


async def test_a_pool_says_that_its_webhook_is_down(shared_browser):
    """Also while it offers a slot for a probe."""
    with reserved_port() as port:
        config = pool(f"http://127.0.0.1:{port.getsockname()[1]}/")
        async with served(config) as server, await shared_browser.new_page() as page:
            task = await server.submit()
            await server.reaches(task, "retrying")
            table = page.get_by_role("table", name="Pools")
            await page.goto(f"http://{server.edge.server.http_address}/")
            await expect(table).to_contain_text("webhook down")
            async with Client(str(server.edge.server.address)) as client:
                await client.cancel(int(task))
            await server.clock.advance(seconds=5)
            await page.reload()
            await expect(table).to_contain_text("0 of 1")
            await expect(table).to_contain_text("webhook down")


async def test_the_last_run_names_its_occurrence(visit):
    """A backfilled one must not pass for last night's."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(ScheduleSpec(name="sync", cron="@daily", template=TaskSpec("a")))
        start, end = (datetime(2023, 4, day, tzinfo=UTC) for day in (1, 3))
        await client.backfill_schedule("sync", start, end)
    await tab.go("schedules", "Schedules")
    due = tab.page.locator("td[data-label='Last run'] time").last
    await expect(due).to_have_attribute("datetime", "2023-04-02T00:00:00.000Z")
    assert not tab.complaints


async def test_an_interval_without_starts_has_no_mean_wait(visit):
    """A wait of zero would make a stalled pool look healthy."""
    tab = await visit()
    point = {"at_unix_ns": str(10**18), "ended": {}, "pending": 9, "wait_s": 0}
    pools = [
        {"pool": name, "points": [{**point, "started": started}]}
        for name, started in (("stalled", 0), ("prompt", 1))
    ]
    await tab.go("servers", "Servers")
    await tab.page.route("**/v1/history?*", lambda route: route.fulfill(json={"pools": pools}))
    await tab.go("", "Overview")
    chart = tab.page.get_by_role("img", name="Mean wait before a start: stalled")
    summary = await chart.get_attribute("aria-label")
    assert "stalled now unknown" in summary
    assert "prompt now 0 s" in summary
    assert not tab.complaints


async def test_a_backlog_is_drawn_at_the_end_of_its_interval(visit):
    """It was counted then. Whole minutes that fill the period get no note on a late start."""
    tab = await visit()
    page, noon_s = tab.page, int(datetime(2023, 4, 2, 12, tzinfo=UTC).timestamp())
    point = {"ended": {}, "pending": 9, "wait_s": 0, "started": 0}
    points = [{**point, "at_unix_ns": str((noon_s + 60 * n) * 10**9)} for n in range(9)]
    view = {"pools": [{"pool": "wind", "points": points}]}
    await tab.go("servers", "Servers")
    await page.route("**/v1/history?*", lambda route: route.fulfill(json=view))
    await tab.go("", "Overview")
    await expect(page.get_by_text("Recorded since")).to_be_visible()
    chart = page.get_by_role("img", name="Backlog: wind")
    await chart.locator(".u-over").hover(position={"x": 3, "y": 20})
    # Every zone's offset is a multiple of five minutes.
    await expect(page.get_by_role("heading", name="Backlog at")).to_have_text(re.compile("[16]$"))
    async with page.expect_response("**/v1/history?span_s=600"):
        await page.get_by_label("Charts").select_option("600")
    await expect(chart).to_be_visible()
    await expect(page.get_by_text("Recorded since")).to_have_count(0)
    assert not tab.complaints


async def test_shards_with_different_intervals_add_up(visit):
    """A restarted shard has a point a minute. Its rate holds in between, but not through a gap."""
    tab = await visit()

    def pool(name, ended, *seconds):
        point = {"ended": {"succeeded": ended}, "pending": 0, "wait_s": 0, "started": 0}
        points = [{**point, "at_unix_ns": str((10**9 + at) * 10**9)} for at in seconds]
        return {"pool": name, "points": points}

    for fine, most in (((30,), "7"), ((90,), "6")):
        view = {"pools": [pool("restarted", 6, 0, 120), pool("steady", 1, *fine)]}
        await tab.go("servers", "Servers")
        await tab.page.route("**/v1/history?*", lambda route, _, it=view: route.fulfill(json=it))
        await tab.go("", "Overview")
        name = re.compile(f"Tasks ended: succeeded now 6.*, at most {most}")
        await expect(tab.page.get_by_role("img", name=name)).to_be_visible()
    assert not tab.complaints


async def test_a_search_without_matches_says_what_it_covers(visit):
    """The typed text hides the field's hint."""
    tab = await visit()
    await tab.go("tasks?text=out_of_stock", "Tasks")
    await expect(tab.page.get_by_role("main")).to_contain_text("failure codes")
    assert not tab.complaints


async def test_a_schedule_s_page_follows_changes_made_elsewhere(visit):
    """Its next occurrences and its buttons agree with the row above them."""
    tab = await visit()
    upcoming = tab.page.locator("main ol li").first
    async with Client(str(tab.edge.server.address)) as client:
        template = TaskSpec("a")
        await client.put_schedule(ScheduleSpec(name="sync", cron="11 3 * * *", template=template))
        await tab.go("schedules?open=sync", "Schedule sync")
        await expect(upcoming).to_contain_text("3:11:00")
        await client.put_schedule(ScheduleSpec(name="sync", cron="22 3 * * *", template=template))
        await client.pause_schedule("sync")
        await expect(upcoming).to_contain_text("3:22:00")
        await expect(tab.page.get_by_role("button", name="Resume")).to_be_visible()
    assert not tab.complaints


async def test_a_pool_names_the_order_of_its_ready_tasks(visit):
    """A redriven task is listed first, although another has been ready for longer."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        first, _ = await client.submit_batch([TaskSpec("redriven"), TaskSpec("waiting")])
        await first.cancel()
        await client.redrive(first.id)
    await tab.go("pool?name=default", "Pool default")
    table = tab.page.get_by_label("Ready tasks in order of creation")
    await expect(table.locator("tbody tr")).to_contain_text(["redriven", "waiting"])


async def test_a_redrive_shows_its_warnings(visit):
    """A task's button asks first, also without a journal; a selection lists them afterwards."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(str(tab.edge.server.address)) as client:
        parent = await client.submit("charge")
        child, _ = await client.submit_batch([TaskSpec("ship", deps=[parent.id])] * 2)
        await parent.cancel()
        await client.delete(parent.id)
        await tab.go(f"task/{child.id}", "ship")
        await page.get_by_role("button", name="Redrive").click()
        await expect(dialog).to_contain_text("count as satisfied")
        assert (await client.get(child.id)).status == TaskStatus.SKIPPED
        await dialog.get_by_role("button", name="Redrive now").click()
        await expect(dialog).to_be_hidden()
        assert (await client.get(child.id)).status == TaskStatus.READY
    await tab.go("tasks", "Tasks")
    await page.get_by_label("Select all on this page").check()
    await page.get_by_role("button", name="Redrive 1").click()
    await dialog.get_by_role("button", name="Redrive 1 task").click()
    await expect(dialog).to_contain_text("count as satisfied")
    assert not tab.complaints


async def test_an_open_page_forgets_a_deleted_task(visit):
    """After an erasure, its payload and key must not stay on a screen."""
    tab = await visit()
    main = tab.page.locator("main")
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit("mail", "to Ada", key="Ada")
        await task.cancel()
        await tab.open_task(task.id)
        await expect(main).to_contain_text("to Ada")
        await client.delete(task.id)
    await expect(main).to_contain_text("no task with id")
    assert "Ada" not in await main.inner_text()
    await expect(tab.page).to_have_title(f"Task {task.id} · cronoq")


async def test_run_now_says_that_a_broken_chain_skips_the_occurrence(visit):
    """A trigger ignores only the overlap rule `skip`."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(
            ScheduleSpec(
                name="meters",
                cron="0 0 29 2 *",
                template=TaskSpec("read"),
                overlap=Overlap.QUEUE_ON_SUCCESS,
            )
        )
        await client.cancel(await client.trigger_schedule("meters"))
    await tab.go("schedules?open=meters&pool=default", "Schedule")
    await expect(page.get_by_role("cell", name="chain broken")).to_be_visible()
    await page.get_by_role("button", name="Run now").click()
    assert "skipped" in await dialog.inner_text()
    await dialog.get_by_role("button", name="Run now").click()
    await expect(page.get_by_role("link", name="was created")).to_have_class("note warn")
    await page.get_by_role("button", name="Repair chain").click()
    await dialog.get_by_role("button", name="Repair chain").click()
    await expect(page.get_by_role("cell", name="chain broken")).to_be_hidden()


async def test_gap_and_fold_are_shown_only_where_they_apply(visit):
    """A schedule that follows real time ignores both options."""
    tab = await visit()
    cases = [
        ({"cron": "30 * * * *"}, "skips: skip; times that come twice: both"),
        ({"cron": "0 30 0/2 * * *"}, "twice: both"),
        ({"cron": "@HOURLY"}, "twice: both"),
        ({"cron": "*/30 30 2 * * *"}, "skips: run after; times that come twice: first"),
        ({"cron": "@daily"}, "twice: first"),
        ({"every": 86400}, "twice: first"),
        ({"every": 3600}, "counts elapsed time"),
    ]
    async with Client(str(tab.edge.server.address)) as client:
        for number, (timing, text) in enumerate(cases):
            spec = ScheduleSpec(
                name=f"s{number}", template=TaskSpec("a"), tz="Europe/Berlin", **timing
            )
            await client.put_schedule(spec)
            await tab.go(f"schedules?open={spec.name}", f"Schedule {spec.name}")
            await expect(tab.page.get_by_text("passed over without")).to_contain_text(text)
    assert not tab.complaints


async def test_a_backfill_creates_no_more_than_it_has_counted(visit):
    """A deploy changes the schedule before the confirmation."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(ScheduleSpec(name="sync", cron="@daily", template=TaskSpec("a")))
        await tab.go("schedules?open=sync", "Schedule sync")
        await page.get_by_label("Backfill from").fill("2023-04-09T00:00")
        await page.get_by_label("to (in UTC)").fill("2023-04-10T00:00")
        await page.get_by_role("button", name="Count…").click()
        await page.get_by_text("1 would be created").wait_for()
        await client.put_schedule(ScheduleSpec(name="sync", cron="@hourly", template=TaskSpec("a")))
        await page.get_by_role("button", name="Create them").click()
        await page.get_by_text("Nothing was created").wait_for()


async def test_the_graph_shows_the_status_and_kind_of_children(visit):
    """They say what a failure has held up."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        parent = await client.submit(TaskSpec("charge"))
        await client.submit(TaskSpec("ship", deps=[parent.id]))
    await tab.go(f"task/{parent.id}", "charge")
    await expect(tab.page.locator(".graph")).to_contain_text("blocked: ship")


async def test_a_redrive_whose_response_was_lost_cannot_be_repeated_blindly(visit):
    """Its steps may have run again, and the preview would read the same."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        parent = await client.submit("charge")
        child = await client.submit(TaskSpec("ship", deps=[parent.id]))
        await parent.cancel()
        await client.delete(parent.id)

    async def lose(route):
        await (route.continue_() if route.request.post_data_json.get("dry_run") else route.abort())

    await tab.go(f"task/{child.id}", "ship")
    await page.route("**/redrive", lose)
    await page.get_by_role("button", name="Redrive").first.click()
    await page.get_by_role("button", name="Redrive now").click()
    await page.get_by_text("check the task's attempts").wait_for()
    await expect(page.get_by_role("button", name="Redrive now")).to_be_disabled()
