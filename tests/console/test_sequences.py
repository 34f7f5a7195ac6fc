"""An operator finds held sequences and repairs them, and is not alarmed by superseded tasks."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

from playwright.async_api import expect

from cronoq import Attempt, Client, Dep, EdgeCond, Permanent, SubtaskFailedError, TaskSpec, Worker
from tests.console.test_stories import DEVICES, PHONE_IF_LONG, Operator


async def test_operator_stops_waiting_for_a_hung_handler_and_is_warned_of_a_redrive(visit):
    """The subtask of a cancelled head ignores its abort."""
    device = next(iter(DEVICES))
    tab = await visit(**DEVICES[device])
    page, me, address = tab.page, Operator(tab, device), str(tab.edge.server.address)
    worker, may_return = Worker(endpoint=address, slots=4), asyncio.Event()
    started: asyncio.Queue[int] = asyncio.Queue()

    @worker.handler("up")
    async def up(_: None, attempt: Attempt) -> None:
        started.put_nowait(attempt.task_id)
        try:
            await may_return.wait()
        finally:
            await may_return.wait()

    @worker.handler("deploy")
    async def deploy(is_first: bool, attempt: Attempt) -> None:
        if is_first:
            await attempt.subtask(TaskSpec("up"))

    async with worker, Client(address) as client:
        first, second = await client.submit_batch(
            [TaskSpec("deploy", is_first, sequence="site") for is_first in (True, False)]
        )
        hung = await started.get()
        await me.begin()
        await page.evaluate(f"location.hash = '#/task/{first.id}'")
        await me.click("Cancel", "button")
        await page.get_by_role("dialog").get_by_role("button", name="Cancel the task").click()
        await client.wait(first.id)
        await page.evaluate(f"location.hash = '#/task/{second.id}'")
        await expect(me.main).to_contain_text(f"an aborted handler of task {hung}")
        await me.click("Stop waiting", "button")
        await page.get_by_role("dialog").get_by_role("button", name="Stop waiting").click()
        await second.result()
        may_return.set()

        await page.evaluate(f"location.hash = '#/task/{hung}'")
        await expect(page.get_by_role("heading", level=1)).to_contain_text("up")
        await me.click("Redrive", "button")
        await expect(page.get_by_role("dialog")).to_contain_text("will not see the result")
    assert not tab.complaints


@PHONE_IF_LONG
async def test_held_sequences_are_redriven_and_released(visit, axe, device):
    """One from the overview, the other from a task that waits behind its head."""
    tab = await visit(**DEVICES[device])
    page, me, address = tab.page, Operator(tab, device), str(tab.edge.server.address)
    worker, broken, booked = Worker(endpoint=address), {"a1", "b1"}, []

    @worker.handler("book")
    async def book(entry: str) -> None:
        if entry in broken:
            raise Permanent("the account is overdrawn")
        booked.append(entry)

    async with worker, Client(address) as client:
        a1, a2, b1, b2 = await client.submit_batch(
            [
                TaskSpec(
                    "book",
                    f"{name}{n}",
                    sequence=f"account/{name}",
                    tenant=tenant,
                    hold_on_failure=True,
                )
                for name, tenant in (("a", ""), ("b", "acme"))
                for n in (1, 2)
            ]
        )
        await client.wait_many([a1.id, b1.id])
        await me.begin()
        await me.sees("held", "account/a is held", "account/b is held", "for tenant acme")
        assert not await tab.barriers(axe)
        broken.remove("a1")
        await me.click("Redrive the head of account/a", "button")
        await a2.result()
        await expect(me.main).not_to_contain_text("account/a is held")

        await me.click("Sequence account/b is held")
        await expect(page.locator("td[data-label=Sequence]")).to_have_text(["account/b"] * 2)
        await expect(page.get_by_role("button", name="Delete all")).to_be_enabled()
        await me.sees("sequence", "sequence: account/b")
        await me.open_first_task()
        await me.sees("behind-hold", "Its sequence is held", f"Its head{b1.id}", "1 task behind it")
        assert not await tab.barriers(axe)
        await me.click("Release sequence account/b of tenant acme", "button")
        await page.get_by_role("dialog").get_by_role("button", name="Release").click()
        await b2.result()
        await expect(me.main).not_to_contain_text("Its sequence is held")
    assert booked == ["a1", "a2", "b2"]
    assert not tab.complaints


async def test_a_superseded_task_is_no_failure(visit):
    """It leads to its successor, and offers no redrive."""
    tab = await visit()
    page, me = tab.page, Operator(tab, "desktop")
    async with Client(str(tab.edge.server.address)) as client:
        spec = TaskSpec("reindex", sequence="shop-7", supersede="waiting", delay=600, max_delay=900)
        old, new = await client.submit(spec), await client.submit(spec)
    await me.begin()
    await me.sees("debounced", "Nothing needs attention")
    await tab.open_task(old.id)
    await me.sees("superseded", "has taken its place", "Supersedesthe waiting task")
    await expect(page.locator("h1 .badge")).to_have_text("superseded")
    await expect(page.get_by_role("region", name="Error")).to_have_count(0)
    await expect(page.get_by_role("button", name="Redrive")).to_be_disabled()
    await me.click(str(new.id))
    await expect(page.locator("h1 .badge")).to_have_text("scheduled")
    assert not tab.complaints


async def test_a_sequence_is_cancelled_in_bulk(visit):
    """Other tasks are neither counted nor changed."""
    tab = await visit()
    async with Client(str(tab.edge.server.address)) as client:
        await client.submit_batch([TaskSpec("job", sequence=name) for name in ("a", "a", "b", "")])
        await tab.go("tasks?sequence=a", "Tasks")
        await tab.page.get_by_role("button", name="Cancel all").click()
        await tab.page.get_by_role("button", name="Cancel 2 tasks").click()
        await Operator(tab, "desktop").sees("bulk-sequence", "2 of 2 tasks cancelled")
        statuses = [task.status.name async for task in client.list()]
    assert statuses == ["CANCELLED", "CANCELLED", "READY", "READY"]


async def test_release_applies_only_to_the_task_that_was_confirmed(visit):
    """A colleague releases the sequence while the dialog is open, and the next task holds it."""
    tab = await visit()
    page, address = tab.page, str(tab.edge.server.address)
    worker, dialog = Worker(endpoint=address), page.get_by_role("dialog")
    release = page.get_by_role("button", name="Release sequence rent")

    @worker.handler("book")
    async def book(_: None) -> None:
        raise Permanent("the account is overdrawn")

    async with worker, Client(address) as client:
        spec = TaskSpec("book", sequence="rent", hold_on_failure=True)
        first, second, third = await client.submit_batch([spec] * 3)
        await client.wait(first.id)
        await tab.go("", "Overview")
        await release.click()
        await client.release_sequence("rent")
        await expect(page.get_by_role("main")).to_contain_text(f"Task {second.id} ended")
        await expect(dialog).to_be_hidden()

        # This time the page has not refreshed when the operator confirms.
        async with page.expect_response("**/v1/attention*") as refresh:
            await release.click()
        stale = await (await refresh.value).json()
        await page.route("**/v1/attention*", lambda route: route.fulfill(json=stale))
        await client.release_sequence("rent")
        await client.wait(third.id)
        await dialog.get_by_role("button", name="Release").click()
        await expect(page.get_by_role("alert")).to_contain_text(f"Task {second.id} no longer holds")
        assert await client.release_sequence("rent"), "the third task still held it"
    assert not tab.complaints


async def test_stop_waiting_does_not_cancel_a_head_that_was_redriven_meanwhile(visit):
    """A hidden tab does not poll, so the dialog outlasts the redrive."""
    tab = await visit()
    page, edge = tab.page, tab.edge
    head, behind = [await edge.submit(kind=kind, sequence="s") for kind in ("head", "behind")]
    worker = await edge.worker()
    await worker.leases(1)
    async with Client(str(edge.server.address)) as client:
        await client.cancel(head)
        await tab.go(f"task/{head}", "head")
        await page.evaluate("void Object.defineProperty(document, 'hidden', { value: true })")
        await page.evaluate(f"location.hash = '#/task/{behind}'")
        await page.get_by_role("button", name="Stop waiting").click()
        await client.redrive(head)
        await page.get_by_role("dialog").get_by_role("button", name="Stop waiting").click()

        await expect(page.get_by_role("alert")).to_contain_text("was redriven")
        assert (await client.get(head)).status.name == "BLOCKED"


async def test_cancelling_selected_tasks_starts_none_of_them(visit):
    """A starter waits for its subtask, and a redriven task for the newer head of its sequence."""
    tab = await visit()
    page, edge, dialog = tab.page, tab.edge, tab.page.get_by_role("dialog")
    address = str(edge.server.address)
    worker = Worker(endpoint=address, slots=2)

    @worker.handler("checkout")
    async def checkout(attempt: Attempt) -> None:
        with suppress(SubtaskFailedError):
            await attempt.subtask(TaskSpec("unserved"))

    async with Client(address) as client:
        behind = await edge.submit(kind="checkout", sequence="s")
        await edge.submit(kind="unserved", sequence="s")
        await client.cancel(behind)
        await client.redrive(behind)
        async with worker:
            starter = await client.submit("checkout")
            await tab.go("tasks", "Tasks")
            await expect(page.locator("tbody tr")).to_have_count(4)
            await page.get_by_label("Select all").check()
            await page.get_by_role("button", name="Cancel 4", exact=True).click()
            await dialog.get_by_role("button", name="Cancel 4 tasks").click()
            await expect(dialog).to_contain_text("4 of 4 tasks cancelled")
        assert [(await client.get(each)).attempt for each in (behind, starter.id)] == [0, 1]


async def test_bulk_redrive_names_the_way_out_for_a_holder_before_its_parent(visit):
    """The parent has returned behind the hold. No other cause is suggested."""
    tab = await visit()
    page, address = tab.page, str(tab.edge.server.address)
    worker, dialog = Worker(endpoint=address), page.get_by_role("dialog")

    @worker.handler("book")
    async def book(_: None) -> None:
        raise Permanent("the account is overdrawn")

    async with worker, Client(address) as client:
        await client.submit(TaskSpec("book", key="parent", sequence="s"))
        deps = [Dep("parent", EdgeCond.ON_COMPLETE)]
        head = await client.submit(TaskSpec("book", sequence="s", hold_on_failure=True, deps=deps))
        await client.wait(head.id)
    await tab.go("tasks?sequence=s", "Tasks")
    await page.get_by_role("button", name="Redrive all").click()
    await dialog.get_by_role("button", name=re.compile(r"Redrive [12]")).click()
    await expect(dialog).to_contain_text("1 left unchanged: see the warnings.")
    await expect(dialog).to_contain_text("release the sequence, then redrive")
    assert not tab.complaints


async def test_a_selected_subtask_that_returns_with_its_starter_counts_as_redriven(visit):
    """A search for the error finds both."""
    tab = await visit()
    page, dialog, address = tab.page, tab.page.get_by_role("dialog"), str(tab.edge.server.address)
    worker = Worker(endpoint=address, slots=2)

    @worker.handler("verify")
    async def verify() -> None:
        raise Permanent("expired")

    @worker.handler("signup")
    async def signup(attempt: Attempt) -> None:
        await attempt.subtask(TaskSpec("verify", sequence="s", supersede="all"))

    async with worker, Client(address) as client:
        await client.wait(await client.submit("signup"))
    await tab.go("tasks", "Tasks")
    await expect(page.locator("tbody tr")).to_have_count(2)
    await page.get_by_label("Select all").check()
    await page.get_by_role("button", name="Redrive 2", exact=True).click()
    confirm = dialog.get_by_role("button", name="Redrive 2 tasks")
    await expect(confirm).to_be_enabled()
    await expect(dialog.locator(".warn")).to_contain_text("a subtask runs after any newer task")
    await confirm.click()
    await expect(dialog).to_contain_text("2 of 2 tasks redriven")
