"""Forms and dialogs, when a change is made and its response is lost or late."""

import asyncio
import re

import pytest
from playwright.async_api import Route, expect

from cronoq import Attempt, Client, ScheduleSpec, TaskSpec, Worker
from tests.api.orders import shop_of

UNEXECUTED = {"reason": "shard_unavailable", "message": "down", "details": {"executed": "false"}}


async def test_a_count_is_only_a_lower_bound(visit):
    """Both for selected tasks and for all that match."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")

    async def lose(route: Route) -> None:
        if (route.request.post_data_json or {}).get("dry_run"):
            await route.continue_()
        else:
            await route.fetch()
            await route.fulfill(body="{")

    await page.route("**/v1/bulk", lose)
    await tab.edge.submit()
    await tab.go("tasks", "Tasks")
    await page.get_by_label("Select task").check()
    for opener, verb, past in (
        ("Cancel 1", "Cancel", "cancelled"),
        ("Redrive all…", "Redrive", "redriven"),
    ):
        await page.get_by_role("button", name=opener).click()
        await dialog.get_by_role("button", name=f"{verb} 1 task").click()
        await expect(dialog.get_by_role("status")).to_have_text(
            f"It is unknown how many tasks were {past}: 0 of 1 confirmed."
        )
        await dialog.get_by_role("button", name="Close").click()


async def test_a_count_is_exact_if_the_next_page_was_not_executed(visit):
    """The refusal is about that page, and must not be read as being about all."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")

    async def stop_after_one(route: Route) -> None:
        body = route.request.post_data_json
        if body["dry_run"]:
            await route.continue_()
        elif body["after"] == "0":
            await route.continue_(post_data={**body, "limit": 1})
        else:
            await route.fulfill(status=503, json={"error": UNEXECUTED})

    await page.route("**/v1/bulk", stop_after_one)
    for _ in range(2):
        await tab.edge.submit()
    await tab.go("tasks", "Tasks")
    await page.get_by_role("button", name="Cancel all…").click()
    await dialog.get_by_role("button", name="Cancel 2 tasks").click()
    await expect(dialog.get_by_role("alert")).to_have_text(
        "A shard is unavailable. The other tasks were not cancelled."
    )
    await expect(dialog.get_by_role("status")).to_have_text("1 of 2 tasks cancelled.")


async def test_a_stopped_action_stays_stopped_when_another_dialog_opens(visit):
    """The response for its first task arrives only then."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    held: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/v1/tasks/*/reschedule", held.put, times=1)
    for _ in range(2):
        await tab.edge.submit(delay_s=3600)
    await tab.go("tasks", "Tasks")
    await page.get_by_label("Select all").check()
    opener = page.get_by_role("button", name="Run 2 now", exact=True)
    await opener.click()
    await dialog.get_by_role("button", name="Run 2 tasks now").click()
    first = await held.get()
    await page.keyboard.press("Escape")  # Only stops, so that the outcome can be seen.
    await expect(dialog).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(page.locator("#selection-title")).to_have_count(0)
    await opener.click()
    await expect(dialog).to_be_visible()
    await first.continue_()
    await expect(page.locator(".selection")).to_have_count(0)
    await expect(page.locator("tbody .status")).to_have_text(["scheduled", "ready"])


async def test_a_payload_that_is_edited_after_a_lost_response_is_reported_as_ignored(visit):
    """A proxy's timeout hides that the first signal arrived. The note outlasts the form."""
    tab = await visit()
    page = tab.page
    alerts = page.get_by_role("alert")

    async def time_out(route: Route) -> None:
        await route.fetch()
        await route.fulfill(status=504, body="timeout")

    async with shop_of(tab.edge) as shop:
        contract = await shop.client.submit("contract", ["Ann"])
        await tab.open_task(contract.id)
        payload = page.get_by_label("Payload (JSON")
        send = page.get_by_role("button", name="Send signal")
        await payload.fill('"Bob"')
        await page.route(re.compile("/detail"), lambda route: route.abort())
        await expect(alerts.filter(has_text="out of date").first).to_be_visible()
        await page.route("**/signals", time_out, times=1)
        await send.click()
        await expect(alerts.filter(has_text="504")).to_contain_text("may have been made")
        await payload.fill('"Ben"')
        await send.click()
        await page.unroute_all(behavior="wait")
        await expect(payload).to_have_value("")
        await expect(alerts.filter(has_text="ignored")).to_contain_text('"Ben"')
        await payload.fill('"Cem"')
        await send.click()
        await expect(alerts).to_have_count(0)
        assert await contract.result() == ["Ann", "Bob", "Cem"]


async def test_a_dialog_stays_open_until_its_change_is_answered(visit):
    """Its failure would otherwise look like its success."""
    tab = await visit("[[resources]]\nname = 'api'\npermits = 2\n")
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    held: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/v1/resources/api", held.put)
    await tab.go("resources", "Resources")
    await page.get_by_role("button", name="Resize api").click()
    await dialog.get_by_label("permits").fill("5")
    await dialog.get_by_role("button", name="Resize").click()
    request = await held.get()
    assert await dialog.get_by_role("button", name="Resize").is_disabled()
    await page.evaluate("document.activeElement.blur()")
    for key in ("g", "t", "Escape", "Escape", "Escape"):
        await page.keyboard.press(key)
    await expect(dialog).to_be_visible()
    await request.abort()
    await expect(dialog.get_by_role("alert")).to_contain_text("may have been made")
    await dialog.get_by_role("button", name="Close").click()


async def test_stopping_an_action_on_selected_tasks_shows_its_outcome(visit):
    """That includes the failure of the call that was in flight."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    held: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/v1/tasks/*/reschedule", held.put)
    for _ in range(2):
        await tab.edge.submit(delay_s=3600)
    await tab.go("tasks", "Tasks")
    await page.get_by_label("Select all").check()
    await page.get_by_role("button", name="Run 2 now", exact=True).click()
    await dialog.get_by_role("button", name="Run 2 tasks now").click()
    request = await held.get()
    await dialog.get_by_role("button", name="Stop").click()
    await request.abort()
    await expect(dialog).to_contain_text("may have been made")
    await dialog.get_by_role("button", name="Close").click()
    assert held.empty()


async def test_the_refusal_of_a_signal_outlasts_its_form(visit):
    """Someone else ends the task first, so the form goes as it would after a success."""
    tab = await visit()
    page = tab.page
    held: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/signals", held.put)
    async with shop_of(tab.edge) as shop:
        contract = await shop.client.submit("contract", ["Ann"])
        await tab.open_task(contract.id)
        send = page.get_by_role("button", name="Send signal")
        await send.click()
        request = await held.get()
        await shop.client.cancel(contract.id)
        await request.continue_()
        await expect(send).to_have_count(0)
        await expect(page.get_by_role("alert").filter(has_text="signed")).to_be_in_viewport()


async def test_the_failure_of_a_signal_outlasts_the_success_of_another(visit):
    """Only a signal of the same name clears it."""
    tab = await visit()
    page, address = tab.page, str(tab.edge.server.address)
    worker = Worker(endpoint=address)

    @worker.handler("menu")
    async def menu(_: None, task: Attempt) -> None:
        await task.all(task.receive("diet"), task.receive("price"))

    async with worker, Client(address) as client:
        await tab.open_task((await client.submit("menu")).id)
        diet, price = (page.get_by_role("button", name=name) for name in ("diet", "price"))
        failure = page.get_by_role("alert").filter(has_text="diet")
        await page.route("**/signals", lambda route: route.abort(), times=1)
        await diet.click()
        await expect(failure).to_be_visible()
        await price.click()
        await expect(price).to_have_count(0)
        assert await failure.is_visible()
        await diet.click()
        await expect(failure).to_have_count(0)


async def test_an_interrupted_backfill_says_what_it_created(visit):
    """The refusal of its second call says that nothing was executed."""
    tab = await visit("[limits]\nbackfill_max = 2\n")
    page = tab.page
    held: asyncio.Queue[Route] = asyncio.Queue()
    async with Client(str(tab.edge.server.address)) as client:
        await client.put_schedule(ScheduleSpec(name="sync", cron="@daily", template=TaskSpec("a")))
    await tab.go("schedules?open=sync", "Schedule sync")
    await page.get_by_label("Backfill from").fill("2023-04-01T00:00")
    await page.get_by_label("to (in UTC)").fill("2023-04-04T00:00")
    await page.get_by_role("button", name="Count…").click()
    await page.get_by_text("3 would be created").wait_for()
    await page.route("**/backfill?*", held.put)
    await page.get_by_role("button", name="Create them").click()
    for _ in range(3):  # two calls count again
        await (await held.get()).continue_()
    await (await held.get()).fulfill(status=503, json={"error": UNEXECUTED})
    assert "2 created" in await page.locator("form .note.bad").inner_text()


async def test_a_page_whose_read_is_refused_says_that_it_may_be_out_of_date(visit):
    """It keeps its rows when the server no longer leads."""
    tab = await visit()
    await tab.go("kinds", "Kinds")
    refusal = {"error": {"reason": "not_leader", "message": "no leader"}}
    await tab.page.route("**/v1/kinds?*", lambda route: route.fulfill(status=503, json=refusal))
    note = await tab.page.get_by_role("alert").inner_text()
    assert note == "no leader. This page may be out of date."


@pytest.mark.parametrize("is_dry_run", [True, False])
@pytest.mark.parametrize("reason", ["not_leader", "stopping"])
async def test_only_a_read_that_reaches_a_standby_is_sent_again(visit, is_dry_run, reason):
    """What the standby refuses may be the browser's repeat of a change that a leader has made."""
    tab = await visit()
    await tab.edge.submit()
    await tab.go("tasks", "Tasks")
    refusal = {"error": {"reason": reason, "message": "no leader"}}
    await tab.page.route(
        "**/v1/bulk", lambda route: route.fulfill(status=503, json=refusal), times=3
    )
    send = """async (body) => (await import("./console/api.js"))
        .call("/v1/bulk", { method: "POST", body })
        .then((done) => done.matched, (error) => error.isOutcomeUnknown && "unknown")"""
    outcome = await tab.page.evaluate(send, {"action": "cancel", "dry_run": is_dry_run})
    assert outcome == (1 if is_dry_run else "unknown")


@pytest.mark.parametrize("suffix", ["", "/redrive"], ids=["read", "change"])
async def test_an_outage_stops_a_redrive_of_selected_tasks(visit, suffix):
    """Later tasks of a sequence would otherwise overtake those that the outage hit."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with Client(str(tab.edge.server.address)) as client:
        ids = [await tab.edge.submit(sequence="s") for _ in range(3)]
        for each in ids:
            await client.cancel(each)
        await tab.go("tasks", "Tasks")
        await page.route(f"**/v1/tasks/{ids[1]}{suffix}", lambda route: route.abort())
        await page.get_by_label("Select all").check()
        await page.get_by_role("button", name="Redrive 3", exact=True).click()
        await dialog.get_by_role("button", name="Redrive 3 tasks").click()
        await expect(page.locator(".selection")).to_have_count(0)
        statuses = [(await client.get(each)).status.name for each in ids]
        assert statuses == ["READY", "CANCELLED", "CANCELLED"]
        await expect(dialog.get_by_role("alert")).to_contain_text("keep their order")


@pytest.mark.parametrize("is_old_shard", [False, True])
async def test_a_signal_for_an_answered_wait_does_not_reach_the_next(visit, is_old_shard):
    """A program answers while the form's signal is under way."""
    tab = await visit()
    page, address = tab.page, str(tab.edge.server.address)
    worker = Worker(endpoint=address)

    async def intercept(route):
        body = route.request.post_data_json
        if body["payload"] == "late":
            await task.signal("approved", "first")
        if is_old_shard and "wait" in body:
            await route.fulfill(status=501, json={"error": {"reason": "unsupported"}})
        else:
            await route.continue_()

    @worker.handler("loan")
    async def loan(_: None, task: Attempt) -> list[str]:
        return [await task.receive("approved", name=name) for name in ("clerk", "manager")]

    async with worker, Client(address) as client:
        task = await client.submit("loan")
        await tab.open_task(task.id)
        await page.route("**/signals", intercept)
        await page.get_by_label("Payload (JSON").fill('"late"')
        await page.get_by_role("button", name="Send signal").click()
        await expect(page.get_by_role("alert").filter(has_text="clerk has ended")).to_be_visible()
        manager = page.locator(".journal > li").filter(has_text="manager")
        await manager.get_by_label("Payload (JSON").fill('"second"')
        await manager.get_by_role("button", name="Send signal").click()
        assert await task.result() == ["first", "second"]


async def test_typing_that_outlasts_its_form_is_kept_and_opens_no_page(visit):
    """`g` and `r` would open the resources."""
    tab = await visit()
    page = tab.page
    async with shop_of(tab.edge) as shop:
        contract = await shop.client.submit("contract", ["Ann"])
        await tab.open_task(contract.id)
        await page.get_by_label("Payload (JSON").fill("a protected ")
        await page.evaluate("() => { const now = performance.now(); performance.now = () => now; }")
        await shop.client.cancel(contract.id)
        await expect(page.get_by_role("alert").filter(has_text="a protected")).to_be_visible()
        await page.keyboard.type("group")
        assert str(contract.id) in await page.evaluate("location.hash")
