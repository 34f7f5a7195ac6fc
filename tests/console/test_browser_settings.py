"""The console depends neither on the browser's zone data nor on its storage."""

from __future__ import annotations

from playwright.async_api import expect

from cronoq import Client, ScheduleSpec, TaskSpec

OUTDATED_ZONES = """
Intl.DateTimeFormat = class extends Intl.DateTimeFormat {
  constructor(locale, options) {
    const isChanged = options?.timeZone === "Asia/Kolkata";
    super(locale, isChanged ? { ...options, timeZone: "Asia/Dubai" } : options);
  }
};
"""
BLOCKED_STORAGE = """
for (const name of ["localStorage", "sessionStorage"]) {
  Object.defineProperty(window, name, { get() { throw new DOMException("", "SecurityError"); } });
}
"""


async def test_a_schedule_has_the_offsets_of_the_server(visit) -> None:
    """After a zone changes its rules, browser and server can disagree for months."""
    tab = await visit(locale="en-GB")
    await tab.page.add_init_script(OUTDATED_ZONES)
    spec = ScheduleSpec(name="sync", cron="0 9 * * *", tz="Asia/Kolkata", template=TaskSpec("a"))
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(spec)
    await tab.go("schedules?open=sync", "Schedule sync")
    assert "09:00:00 UTC+05:30" in await tab.page.locator("ol li").first.inner_text()
    await tab.page.get_by_label("Backfill from").fill("2023-04-02T08:59")
    await tab.page.get_by_label("to (in Asia/Kolkata)").fill("2023-04-02T09:01")
    await tab.page.get_by_role("button", name="Count…").click()
    await expect(tab.page.get_by_text("1 would be created")).to_be_visible()
    await expect(tab.page.get_by_text("Warning: overlap is")).to_be_visible()
    assert not tab.complaints
    url = f"http://{tab.edge.server.http_address}/console-data/offsets"
    for query in "tz=Nowhere", "unix_s=x", "unix_s=" + "9" * 12, "unix_s=1&" * 17:
        assert (await tab.page.request.get(f"{url}?{query}")).status == 400


async def test_a_browser_that_blocks_site_data(visit) -> None:
    """Any use of its storage throws. The token then lasts as long as the page."""
    tab = await visit()
    await tab.page.add_init_script(BLOCKED_STORAGE)
    await tab.go("", "Overview")
    await tab.page.get_by_role("button", name="Use the dark theme").click()
    await tab.page.get_by_role("button", name="Use the light theme").wait_for()
    keep = "import('/console/api.js').then(({ session }) => (session.token = 'a', session.token))"
    assert await tab.page.evaluate(keep) == "a"
    assert not tab.complaints
