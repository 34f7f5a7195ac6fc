"""What a browser does unasked: it repeats requests, guesses dates and restores sessions."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import Browser, Route, expect

from cronoq import Client
from tests.api.conftest import serving

TOKEN = "administrators-token-0001"
AUTH = f"[[auth.tokens]]\ntoken = '{TOKEN}'\nrole = 'admin'"


async def test_a_repeated_change_is_made_once(visit) -> None:
    """A browser sends a request again if a reused connection breaks before the response."""
    tab = await visit()

    async def repeat(route: Route) -> None:
        await route.fetch()
        await route.continue_()

    await tab.page.route("**/v1/tasks", repeat)
    await tab.go("kind?pool=default&name=pay", "pay")
    await tab.page.get_by_role("button", name="Submit").click()
    form = tab.page.get_by_role("region", name="Submit a task")
    assert "The change may have been made" in await form.get_by_role("alert").inner_text()
    await tab.page.unroute("**/v1/tasks")
    async with Client(str(tab.edge.server.address)) as client:
        assert (await client.get(await form.locator(".warn code").inner_text())).kind == "pay"
        for count in 1, 2:  # Only a submit after an answer is a new task.
            async with tab.page.expect_response("**/v1/tasks"):
                await tab.page.get_by_role("button", name="Submit").click()
            assert len([task async for task in client.list()]) == count


async def test_the_next_leader_refuses_a_change_for_the_former_one(visit) -> None:
    """It cannot know whether the change was made before the browser sent it again."""
    tab = await visit()
    async with serving() as successor:

        async def fail_over(route: Route) -> None:
            await route.fetch()
            url = f"http://{successor.server.http_address}/v1/tasks"
            await route.fulfill(response=await route.fetch(url=url, headers=route.request.headers))

        await tab.page.route("**/v1/tasks", fail_over)
        await tab.go("kind?pool=default&name=pay", "pay")
        await tab.page.get_by_role("button", name="Submit").click()
        form = tab.page.get_by_role("region", name="Submit a task")
        assert "The change may have been made" in await form.get_by_role("alert").inner_text()
        async with Client(str(successor.server.address)) as client:
            assert not [task async for task in client.list()]


async def test_a_held_enter_key_submits_one_task(visit) -> None:
    """The form stays filled."""
    tab = await visit()
    await tab.go("kind?pool=default&name=pay", "pay")
    await tab.page.get_by_label("Idempotency key").focus()
    for _ in range(3):
        await tab.page.keyboard.down("Enter")
        await tab.page.get_by_text("Submitted task").wait_for()
    async with Client(str(tab.edge.server.address)) as client:
        assert len([task async for task in client.list()]) == 1


async def test_a_double_click_submits_one_task(visit) -> None:
    """A near server answers between the two clicks."""
    tab = await visit()
    await tab.go("kind?pool=default&name=pay", "pay")
    submit = tab.page.get_by_role("button", name="Submit")
    await submit.click()
    await tab.page.get_by_text("Submitted task").wait_for()
    await submit.dispatch_event("click", {"detail": 2})
    await expect(submit).to_be_enabled()
    async with Client(str(tab.edge.server.address)) as client:
        assert len([task async for task in client.list()]) == 1


async def test_times_are_not_guessed_and_follow_the_zone(visit) -> None:
    """A laptop changes its zone while the page is open."""
    tab = await visit(locale="en-GB")
    await tab.go("tasks?before=2020-10-01", "Tasks")
    devtools = await tab.page.context.new_cdp_session(tab.page)
    await devtools.send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    script = """(texts) => import("/console/format.js").then(({ instant, isTime, nanos }) =>
        texts.map((text) => isTime(text) && instant(nanos(text))))"""
    shown = {
        "2020-10-01T03:00Z": "1 Oct 2020, 12:00",
        "2020-10-01 12:00": "1 Oct 2020, 12:00",
        "2020-10-01": "1 Oct 2020, 00:00",
        "01.10.2020": False,
        "2020-02-30": False,
        "12": False,
    }
    assert await tab.page.evaluate(script, [*shown]) == [*shown.values()]


async def test_a_name_that_was_not_edited_is_kept(visit) -> None:
    """Without its white space, it would select other tasks."""
    tab = await visit()
    for title, field in ("Tasks", "text"), ("History", "pool"):
        await tab.go(f"{title.lower()}?kind=a%0Ab+", title)
        await tab.page.locator(f"input[name={field}]").fill(" default")
        await tab.page.keyboard.press("Enter")
        await expect(tab.page).to_have_url(re.compile(f"{field}=default"))
        assert "kind=a%0Ab+" in tab.page.url


@pytest.mark.parametrize("search", ["tag=a=1&tag=a=2", "tag=a"])
async def test_a_tag_with_two_values_or_none_allows_no_bulk_change(visit, search) -> None:
    """Its body could hold only the last, or an empty one."""
    tab = await visit()
    await tab.go(f"tasks?{search}", "Tasks")
    assert await tab.page.get_by_role("button", name="Delete all").is_disabled()


async def test_an_offset_in_the_address_needs_no_escape(visit) -> None:
    """Its plus sign is no space."""
    tab = await visit()
    async with tab.page.expect_request(re.compile("ended_since_unix_ns=1798761600000000000")):
        await tab.go("tasks?since=2027-01-01T02:00:00+02:00", "Tasks")


async def test_a_hidden_tab_does_not_repeat_a_failed_read(visit) -> None:
    """It reads again when it is shown."""
    tab = await visit()
    page = tab.page
    await page.clock.install()
    await page.add_init_script("""
        Object.defineProperty(document, "hidden", { value: true, writable: true });
        const send = fetch;
        window.reads = 0;
        window.fetch = (url, options) => (reads += /detail/.test(url), send(url, options));""")
    await tab.go("task/5", "Task")
    await page.get_by_role("alert").wait_for()
    await page.clock.run_for(5000)
    assert await page.evaluate("reads") == 1
    show = "document.hidden = false, document.dispatchEvent(new Event('visibilitychange')), reads"
    assert await page.evaluate(show) == 2


async def test_a_logout_holds_for_a_tab_that_was_elsewhere(shared_browser: Browser) -> None:
    """That tab gets no message, and keeps its storage."""
    async with serving(AUTH) as edge, await shared_browser.new_context() as context:
        address = f"http://{edge.server.http_address}/#/servers"
        first, second = await context.new_page(), await context.new_page()
        await first.goto(address)
        await first.get_by_label("Token").fill(TOKEN)
        await first.keyboard.press("Enter")
        await first.get_by_role("button", name="Log out").wait_for()
        await second.goto(address)
        await second.get_by_role("button", name="Log out").wait_for()
        await second.goto("about:blank")
        await first.get_by_role("button", name="Log out").click()
        await first.get_by_label("Token").wait_for()
        await second.go_back()
        assert await second.locator("h1").inner_text() == "cronoq"

        await second.get_by_label("Token").fill(TOKEN)
        await second.keyboard.press("Enter")
        await second.get_by_role("button", name="Log out").wait_for()
        await second.reload()
        await second.get_by_role("button", name="Log out").wait_for()


async def test_a_token_that_fits_no_header_is_not_an_outage(visit) -> None:
    """Copying from a chat can add an invisible character."""
    tab = await visit(AUTH)
    await tab.go("", "cronoq")
    await tab.page.get_by_label("Token").fill(f"{TOKEN}\u200b")
    await tab.page.keyboard.press("Enter")
    assert "character" in await tab.page.get_by_role("alert").inner_text()


async def test_the_focus_stays_in_the_content_after_a_confirmation(visit) -> None:
    """A browser drops it when its button is disabled or removed."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(str(tab.edge.server.address)) as client:
        task = await client.submit("pay")
    await tab.open_task(task.id)
    await page.get_by_role("button", name="Cancel").press("Enter")
    await dialog.get_by_role("button", name="Cancel").press("Enter")
    await expect(page.locator("h1 .badge")).to_have_text("cancelled")
    await expect(page.locator("main :focus:not(:disabled)")).to_be_visible()

    await tab.go("tasks", "Tasks")
    await page.get_by_label(f"Select task {task.id}").check()
    await page.get_by_role("button", name="Delete 1").press("Enter")
    await dialog.get_by_role("button", name="Delete 1").press("Enter")
    await expect(page.locator(".selection")).to_have_count(0)
    await expect(dialog.locator(":focus")).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(dialog).to_have_count(0)
    await expect(page.locator("main:focus-within")).to_be_visible()
