"""The overview sorts its items by their counts, which change while a dialog is open."""

from playwright.async_api import expect

from cronoq import Client, Permanent, TaskSpec, Worker


async def test_a_dialog_stays_modal_when_its_item_moves(visit):
    """A browser drops a moved dialog into the page, where Escape does not close it."""
    tab = await visit()
    page, address = tab.page, str(tab.edge.server.address)
    worker = Worker(endpoint=address)

    @worker.handler("sow")
    async def sow(_: None) -> None:
        raise Permanent("no seed")

    def specs(beds: str) -> list[TaskSpec]:
        return [TaskSpec("sow", sequence=bed, hold_on_failure=True) for bed in beds]

    async with worker, Client(address) as client:
        for head in (await client.submit_batch(specs("abca")))[:3]:
            await client.wait(head.id)
        await tab.go("", "Overview")
        await page.get_by_role("button", name="Release sequence a").click()
        await client.submit_batch(specs("bbcc"))
        await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        await page.locator("li:nth-child(3) dialog[open]").wait_for()
        assert await page.locator("dialog:modal").count() == 1
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog")).to_be_hidden()
    assert not tab.complaints
