"""An operator reads a task's journal on its time axis, and repairs the task."""

from __future__ import annotations

import re

import pytest
from playwright.async_api import expect

from cronoq import Attempt, Client, Permanent, Worker
from tests.api.orders import shop_of
from tests.console.test_stories import Operator

SCREENS = {"desktop": {"width": 1280, "height": 800}, "phone": {"width": 375, "height": 700}}
RECORD_TOP_HEADINGS = """() => {
    const [seen, main] = [new Set(), document.querySelector("main")];
    const record = () => seen.add(main.querySelector("h1, h2").tagName);
    new MutationObserver(record).observe(main, { childList: true, subtree: true });
    return seen;
}"""


@pytest.mark.parametrize("device", SCREENS)
async def test_a_task_is_redriven_from_an_entry_after_a_preview(visit, axe, device):
    """Closing the preview changes nothing."""
    tab = await visit(viewport=SCREENS[device])
    page, me = tab.page, Operator(tab, device)
    async with shop_of(tab.edge) as shop:
        order = await shop.failed_order()
        await tab.open_task(order)
        await me.sees("steps", "2 tries", "decision/approved won", "decision/late lost")
        bars = page.locator(".journal li").filter(has_text="step ").locator(".span")
        charge, ship = [float((await one.get_attribute("x2"))[:-1]) for one in await bars.all()]
        assert 0 <= charge < ship == 100

        dialog = page.get_by_role("dialog")
        await page.get_by_role("button", name="Redrive from the start").click()
        await expect(dialog).to_contain_text("will run againchargeinvoice")
        await page.keyboard.press("Escape")
        await expect(page.locator("#redrive-title")).to_have_count(0)
        await page.get_by_role("button", name="Redrive from here: sleep decision/late").click()
        await me.sees("preview", "Redrive from decision", "sent againapproved", "keptspare")
        assert not await tab.barriers(axe)
        shop.broken.clear()
        await dialog.get_by_role("button", name="Redrive now").click()
        await page.get_by_label("Payload (JSON").fill('"yes"')
        await page.get_by_role("button", name="Send signal approved").click()
        await expect(page.locator("h1 .badge")).to_have_text("succeeded")
        assert shop.ran == {"charge": 2, "invoice": 2, "ship": 2}
        await expect(page.locator("dialog[aria-label=Delete]")).to_contain_text("Its subtasks")

        await page.get_by_role("link", name="All its subtasks").click()
        await expect(page.locator("td[data-label=Task] b")).to_have_text(["effect", "effect"])
        await expect(page.get_by_role("button", name="Delete all")).to_be_disabled()
    assert not tab.complaints


async def test_each_signal_reaches_the_wait_whose_form_sent_it(visit):
    """A wait's name returns after a restart, and two waits are open for the same signal."""
    tab = await visit()
    page = tab.page
    async with shop_of(tab.edge) as shop:
        contract = await shop.client.submit("contract", [])
        await tab.open_task(contract.id)
        payload = page.get_by_label("Payload (JSON")
        send = page.get_by_role("button", name="Send signal")
        witness = page.locator(".journal li").filter(has_text="receive witness")

        async def hide_the_restart(route):
            response = await route.fetch()
            text = await response.text()
            is_waiting = '"open"' in text
            await (route.fulfill(response=response) if is_waiting else route.abort())

        await payload.fill('"Ann"')
        details = re.compile(f"/v1/tasks/{contract.id}/detail")
        await page.route(details, hide_the_restart)
        await send.click()
        await expect(witness).to_be_visible()
        await page.unroute_all(behavior="wait")
        await expect(payload.first).to_have_value("")
        await expect(witness).to_contain_text("goes to buyer")
        await send.dispatch_event("click", {"detail": 2})
        await payload.fill('"Bob"')
        await send.click()
        await witness.get_by_label("Payload (JSON").fill('"Cem"')
        await send.click()
        await expect(page.locator("h1 .badge")).to_have_text("succeeded")
        assert await contract.result() == ["Ann", "Bob", "Cem"]


async def test_compensations_are_repaired_or_skipped(visit, axe):
    """A failed one is redriven by itself; a stuck one is ended by a forced cancel."""
    tab = await visit()
    page, me = tab.page, Operator(tab, "desktop")
    async with shop_of(tab.edge) as shop:
        failed, stuck = await shop.failed_trip(), await shop.stuck_trip()
        await tab.open_task(failed)
        alarm = page.get_by_role("region", name="Failed compensations")
        await expect(alarm.get_by_role("button")).to_be_visible()
        await me.sees("compensated", "1 compensation failed", "refund is refused")
        assert not await tab.barriers(axe)
        await page.get_by_role("button", name="Redrive", exact=True).click()
        await expect(page.get_by_role("dialog")).to_contain_text("has run compensations")
        await expect(page.get_by_role("button", name="Redrive now")).to_be_disabled()
        await page.keyboard.press("Escape")
        rewind = page.get_by_role("button", name="from the start")
        owed = page.get_by_text("Compensations that")
        await rewind.click()
        await expect(owed).to_be_visible()
        await page.keyboard.press("Escape")
        deletion = page.locator("dialog[aria-label=Delete]")
        await expect(deletion).to_contain_text("not have been undone")
        await expect(deletion).to_contain_text("already pending or running is not stopped")
        shop.broken.remove("refund")
        await alarm.get_by_role("button", name="Redrive").click()
        await expect(page.get_by_role("dialog")).to_contain_text("will not see the result")
        await page.get_by_role("button", name="Redrive now").click()
        await expect(alarm).to_contain_text("succeeded")
        await expect(alarm).to_contain_text("1 compensation repaired")
        await expect(page.locator(".journal")).to_contain_text("refund repaired")
        await expect(deletion).not_to_contain_text("not have been undone")
        await expect(alarm).not_to_contain_text("may not have been undone")
        await rewind.click()
        await expect(page.get_by_role("button", name="Redrive now")).to_be_enabled()
        await expect(owed).to_be_hidden()
        await expect(page.get_by_role("dialog")).to_contain_text("refund (repaired)")
        await page.keyboard.press("Escape")

        await tab.open_task(stuck)
        await me.sees("compensating", "Compensating", "refund running", "release registered")
        tops = await page.evaluate_handle(RECORD_TOP_HEADINGS)
        await page.get_by_role("button", name="Force cancel").click()
        await page.get_by_role("dialog").get_by_role("button", name="Force cancel").click()
        await me.sees("forced", "release skipped")
        skipped = page.get_by_role("region", name="Skipped compensations")
        await expect(skipped).to_contain_text("release")
        await expect(deletion).to_contain_text("not have been undone")
        assert await tops.evaluate("(seen) => [...seen]") == ["H1"]

        await tab.open_task(await shop.abandoned_trip())
        await page.get_by_role("button", name="Redrive from here: step pay").click()
        await expect(page.get_by_role("dialog")).to_contain_text("may hold the old ones")
        await expect(page.get_by_role("button", name="Redrive now")).to_be_disabled()
        await page.get_by_label("Keep the earlier compensations").check()
        await expect(page.get_by_role("button", name="Redrive now")).to_be_enabled()


async def test_deleting_a_compensation_warns_until_it_has_succeeded(visit):
    """Its own page names the task whose effect remains, and the list's dialogs warn too."""
    tab = await visit()
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    async with shop_of(tab.edge) as shop:
        trip = await shop.failed_trip()
        await tab.open_task(trip)
        await page.get_by_role("region", name="Failed compensations").get_by_role("link").click()
        deletion = page.locator("dialog[aria-label=Delete]")
        await expect(deletion).to_contain_text(f"compensation refund of task {trip}")

        await page.get_by_role("link", name="Others that failed like this").click()
        await page.get_by_role("button", name="Delete all").click()
        await expect(dialog).to_contain_text("effects that they should undo remain")
        await page.keyboard.press("Escape")
        await page.locator("thead").get_by_role("checkbox").check()
        await page.get_by_role("button", name="Delete 1").click()
        await expect(dialog).to_contain_text("effects that they should undo remain")
        await page.go_back()

        shop.broken.remove("refund")
        await page.get_by_role("button", name="Redrive", exact=True).click()
        await page.get_by_role("button", name="Redrive now").click()
        await expect(page.locator("h1 .badge")).to_have_text("succeeded")
        await expect(deletion).not_to_contain_text("Warning")


async def test_a_cancel_of_selected_rows_spares_compensations(visit):
    """The list has a task that compensates, its compensation, and one other task."""
    tab = await visit()
    page = tab.page
    async with shop_of(tab.edge) as shop:
        trip, other = int(await shop.stuck_trip()), await tab.edge.submit(kind="other")
        await tab.go("tasks", "Tasks")
        await page.get_by_label("Select all").check()
        await page.get_by_role("button", name="Cancel 1", exact=True).click()
        await page.get_by_role("button", name="Cancel 1 task").click()
        assert (await shop.client.wait(other)).status.name == "CANCELLED"
        assert (await shop.client.get(trip)).compensating


async def test_a_compensation_in_a_hidden_pool_may_have_been_repaired(visit):
    """Its task cannot be read, which must not break its starter's page or preview."""
    tab = await visit()
    page, refusal = tab.page, {"error": {"reason": "task_unknown", "message": "no such task"}}
    async with shop_of(tab.edge) as shop:
        trip = await shop.failed_trip()
        others = re.compile(rf"/v1/tasks/(?!{trip}$)\d+$")
        await page.route(others, lambda route: route.fulfill(status=404, json=refusal))
        await tab.open_task(trip)
        await expect(page.get_by_text("may have been repaired since")).to_be_visible()
        await page.get_by_role("button", name="from the start").click()
        await expect(page.get_by_role("button", name="Redrive now")).to_be_enabled()


async def test_a_bulk_redrive_can_begin_at_the_start(visit):
    """It is counted again when the starting point changes."""
    tab = await visit()
    page, me = tab.page, Operator(tab, "desktop")
    async with shop_of(tab.edge) as shop:
        trip = await shop.failed_trip()
        await tab.go("tasks?status=failed", "Tasks")
        await page.get_by_role("button", name="Redrive all").click()
        await page.get_by_text("Run finished steps again").click()
        await me.sees("bulk", "1 of them cannot be redriven", "1 subtask skipped")
        await expect(page.get_by_role("button", name="Redrive 0 tasks")).to_be_disabled()
        warning = page.get_by_text("forgotten compensations never run")
        await expect(warning).to_have_count(0)
        await page.get_by_label("From the start").check()
        await expect(warning).to_be_visible()
        shop.broken.clear()
        await page.get_by_role("button", name="Redrive 1 task").click()
        await me.sees("bulk-done", "1 of 1 task redriven", "1 subtask skipped")
        await shop.client.wait(trip)
        assert shop.ran["book"] == 2


async def test_a_cancel_is_not_shown_as_a_failure(visit):
    """The server records abandoned waits and cancelled subtasks as failed."""
    tab = await visit()
    async with shop_of(tab.edge) as shop:
        await tab.open_task(await shop.abandoned_trip())
        wait = tab.page.locator(".journal li").filter(has_text="receive confirmed")
        await expect(wait.locator(".badge.quiet")).to_have_text("abandoned")
        await tab.page.get_by_role("button", name="Redrive from the start").click()
        await expect(tab.page.get_by_role("dialog")).to_contain_text("confirmed (abandoned)")
    shown = await tab.page.evaluate("""async () => {
        const { src } = document.querySelector("script[type=module]");
        const { entryState } = await import(new URL("format.js", src));
        return [["subtask"], ["subtask", "cancelled"], ["subtask", "dead_lettered"], ["step"]]
            .map(([kind, status]) => entryState({ kind, status, state: "failed" }));
    }""")
    assert shown == ["abandoned", "cancelled", "failed", "failed"]


@pytest.mark.parametrize("succeeds", [False, True])
async def test_an_outdated_preview_is_not_confirmed(visit, succeeds):
    """Another operator redrives the task meanwhile; it succeeds, or its refund fails this time."""
    tab = await visit()
    dialog = tab.page.get_by_role("dialog")
    confirm = dialog.get_by_role("button", name="Redrive now")
    async with shop_of(tab.edge) as shop:
        shop.broken = {"ship"}
        trip = await shop.failed_trip()
        await tab.open_task(trip)
        await tab.page.get_by_role("button", name="Redrive from the start").click()
        await expect(dialog).to_contain_text("refund (done)")
        shop.broken = set() if succeeds else {"ship", "refund"}
        await shop.client.redrive(trip, from_start=True)
        await shop.client.wait(trip)
        await confirm.click()
        await expect(dialog).to_contain_text("has succeeded" if succeeds else "refund (failed)")
        assert shop.ran["pay"] == 2
        if not succeeds:
            await confirm.click()
            await expect(dialog).to_be_hidden()


async def test_a_long_journal_keeps_an_early_failure_and_what_is_being_read(visit):
    """The failure may explain the task's, and its row offers the redrive."""
    tab = await visit()
    await tab.go("tasks", "Tasks")
    names = await tab.page.evaluate("""async () => {
        const { src } = document.querySelector("script[type=module]");
        const load = (name) => import(new URL(name, src));
        const [{ Journal }, { html }, { render }] =
            await Promise.all(["journal.js", "markup.js", "lib/preact.js"].map(load));
        const entries = Array.from({ length: 150 }, (_, n) => ({
            kind: "step", name: `s${n}`, state: n === 3 ? "failed" : "done", at_unix_ns: "1000000",
            content_text: "1",
        }));
        const [box, task] = [document.createElement("div"), { id: "1", status: "running" }];
        const show = (some) =>
            render(html`<${Journal} task=${task} entries=${some} repaired=${new Set()}/>`, box);
        show(entries.slice(0, 140));
        box.querySelector("details").open = true;
        show(entries);
        return [...box.querySelectorAll(".what b")].map((name) => name.textContent);
    }""")
    assert names == ["s3", *(f"s{n}" for n in range(40, 150))]


async def test_a_wait_is_redriven_without_the_step_of_its_name(visit):
    """The name alone would mean both."""
    tab = await visit()
    address = str(tab.edge.server.address)
    worker = Worker(endpoint=address)

    @worker.handler("hire")
    async def hire(attempt: Attempt) -> None:
        await attempt.step("approval", lambda: None)
        await attempt.receive("approval")
        raise Permanent("declined")

    async with worker, Client(address) as client:
        task = await client.submit("hire")
        await client.signal(task, "approval", "no")
        await task.wait()
        await tab.open_task(task.id)
        await tab.page.get_by_role("button", name="Redrive from here: receive approval").click()
        dialog = tab.page.get_by_role("dialog")
        await expect(dialog).to_contain_text("sent againapproval")
        await expect(dialog).not_to_contain_text("will run again")
