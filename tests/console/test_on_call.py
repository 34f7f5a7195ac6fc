"""The jobs of an operator who arrives after an incident and a restart.

The server's clock moves only when the test moves it, and the browser's stands at the same instant,
so every figure on the pages is exact.
"""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from playwright.async_api import Locator, expect

from cronoq import Client, RetryPolicy, TaskSpec
from cronoq_server.engine import SECOND
from cronoq_server.figures import recorder
from tests.console.conftest import Visit
from tests.figures.past import THREE, clock_at, outage, scene

# No step of the clock can outrun a renewal or a commit that is under way in the store's thread.
CONFIG = """
[store]
kind = "sqlite"
path = "{path}"
full_sync = false
lease_ttl_s = 3600
lease_renew_s = 1800
commit_timeout_s = 3600
[limits]
request_timeout_s = 3601
[[pools]]
name = "default"
[[pools]]
name = "exports"
"""


def cells(tab: Visit, table: str, row: str, *columns: str) -> Locator:
    """Some cells, in the table's order, of the row that has a text."""
    found = tab.page.get_by_role("table", name=table).get_by_role("row").filter(has_text=row)
    return found.locator(", ".join(f"td[data-label='{name}']" for name in columns))


async def test_an_incident_is_explained_and_its_backlog_moved(
    visit, tmp_path: Path, monkeypatch
) -> None:
    """Yesterday was well. At 03:00 charges failed and were repaired, and mail still waits."""
    # The recorder samples backlogs by real time, and an extra sample would change the trend.
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 86_400)
    config = CONFIG.format(path=tmp_path / "queue.db")
    async with scene(config, clock_at(THREE - timedelta(days=1))) as then:
        await then.client.submit("charge")
        await then.run(1, seconds=1)
        await then.recorder.write()  # the write at a shutdown gives up on a slow machine
    clock = clock_at(THREE)
    async with scene(config, clock) as then:
        await outage(then)
        await then.client.submit_batch([TaskSpec("mail")] * 3)
        await then.run(3, message="the relay is down", retry_after_s=3600)
        limited = await then.client.submit(TaskSpec("sync", retry=RetryPolicy(max_attempts=1)))
        await then.run(1, snooze={"reason": "HTTP 429"}, retry_after_s=3600)
        await then.client.submit_many([TaskSpec("export", pool="exports")] * 100)
        await then.recorder.write()
    await clock.advance(seconds=70)

    tab: Visit = await visit(config, clock)
    page, main = tab.page, tab.page.locator("main")
    await page.clock.set_fixed_time(clock.now().wall / 1e9)
    exporter = await tab.edge.worker(pool="exports", slots=10)
    await exporter.leases(10)

    # Is the pool keeping up, and when will it be drained? 10 tasks took 70 seconds; 90 are left.
    await tab.go("", "Overview")
    backlog = cells(tab, "Backlogs", "exports", "Trend", "Drained in", "Ready")
    await expect(backlog).to_have_text(["draining", "11 min", "90"])

    # Run now: the tasks that needed attention leave their backoff.
    attention = page.get_by_role("region", name="Needs attention")
    await expect(attention).to_contain_text("3 retrying")
    retries = attention.get_by_role("listitem").filter(has_text="3 retrying")
    await expect(retries).to_contain_text("last failure")
    await expect(retries).not_to_contain_text("since")
    await expect(attention).not_to_contain_text("no product named")
    await attention.get_by_role("link", name="mail: the relay is down").click()
    await page.get_by_role("button", name="Run all now").click()
    await page.get_by_role("dialog").get_by_role("button", name="Reschedule 3 tasks").click()
    await expect(page.get_by_role("dialog")).to_contain_text("3 of 3 tasks rescheduled")

    # A snooze has not used the task's only attempt, and can be cut short too.
    await tab.open_task(limited.id)
    await expect(main).to_contain_text("snoozed: HTTP 429")
    await page.get_by_role("button", name="Run now").click()
    await expect(page.locator("h1 .badge")).to_have_text("ready")
    worker = await tab.edge.worker(slots=4)
    await worker.complete(1, *await worker.leases(4))
    await worker.receipt(1)
    async with Client(str(tab.edge.server.address)) as client:
        assert (await client.get(limited.id)).status.name == "SUCCEEDED"

    # What broke at 03:00, and whom did it hit? Which kind is slower than yesterday?
    await tab.go(f"history?since={THREE:%Y-%m-%dT%H:%M:%SZ}", "History")
    error = cells(tab, "Errors", "no product named", "Failed", "Redriven", "Recovered", "Tenants")
    await expect(error).to_have_text(["3", "3", "5", "acme 3zeta 2"])
    await expect(cells(tab, "Kinds", "charge", "Slowdown")).to_have_text("2.00\u00d7")
    await expect(cells(tab, "Kinds", "charge", "Cancelled")).to_have_text("0")

    # A tenant's link keeps the window.
    await page.get_by_role("link", name="zeta").click()
    await expect(error.last).to_have_text("zeta 2")
    assert f"since={THREE:%Y-%m-%d}" in page.url
    tasks = page.get_by_role("link", name="All tasks of this tenant")
    await expect(tasks).to_have_attribute("href", "#/tasks?tenant=zeta")
    assert not tab.complaints
    exporter.stream.cancel()
    await worker.close()


async def test_ready_tasks_have_a_gap_where_no_leader_sampled(visit, monkeypatch) -> None:
    """The first minute was sampled and empty. In the next two, a task waited unseen."""
    monkeypatch.setattr(recorder, "WRITE_EVERY_S", 86_400)
    clock = clock_at(THREE)
    tab = await visit("", clock)
    await tab.edge.server.api.backend.figures.recorder.write()
    clock.set_wall(60 * SECOND)
    async with Client(str(tab.edge.server.address)) as client:
        await client.submit("charge")
    clock.set_wall(120 * SECOND)
    await tab.page.clock.set_fixed_time(clock.now().wall / SECOND)
    await tab.go("history?since=2026-03-10T03:00Z&before=2026-03-10T03:03Z", "History")
    drawn = await tab.page.evaluate("""async () => {
        const { course } = await import("/console/figures.js");
        return course(await (await fetch("/v1/figures?points=true")).json()).ready[0].values;
    }""")
    assert drawn[-4:] == [0, None, None, 1]
    chart = tab.page.get_by_label("Ready tasks, peak per")
    assert "default now unknown" in await chart.get_attribute("aria-label")


async def test_critical_entries_come_before_all_warnings(visit) -> None:
    """Even before a warning that is grouped with an earlier critical entry."""
    listed = {
        "pool_without_workers": "critical",
        "outbox_blocked": "critical",
        "pool_behind": "warning",
    }
    items = [
        {"condition": name, "severity": severity, "title": name, "count": 1, "pool": "default"}
        for name, severity in listed.items()
    ]
    found = {"items": items, "notes": [], "since_unix_ns": "0"}
    tab = await visit()
    await tab.page.route("**/v1/attention*", lambda route: route.fulfill(json=found))
    await tab.go("", "Overview")
    await expect(tab.page.get_by_label("Needs attention").locator("li")).to_contain_text(
        list(listed)
    )
