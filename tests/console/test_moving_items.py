"""Parts of a page that move, appear or disappear while it is open."""

import asyncio

import pytest
from playwright.async_api import expect

from cronoq import Client, Permanent, TaskSpec, Worker
from tests.sharding.conftest import sharded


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
        for head in (await client.submit_batch(specs("abcdefga")))[:7]:
            await client.wait(head.id)
        await tab.go("", "Overview")
        await page.get_by_role("button", name="Release sequence a").click()
        await client.submit_batch(specs("bcdefg" * 2))
        await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        await page.locator("li:nth-child(6) dialog[open]").wait_for()
        assert await page.locator("dialog:modal").count() == 1
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog")).to_be_hidden()
    assert not tab.complaints


async def test_cards_keep_their_order_as_others_come_and_go(visit):
    """Tries each change between two sets of cards, on a page that updates itself."""
    tab = await visit()
    await tab.go("", "Overview")
    wrong = await tab.page.evaluate("""async () => {
        const { render, useState } = await import("./console/lib/preact.js");
        const { html } = await import("./console/markup.js");
        const Card = ({ text }) => text && html`<p>${text}</p>`;
        const Pair = ({ a, b }) => html`${a && html`<p>${a}</p>`}<${Card} text=${b}/>`;
        const cards = (bits) => [..."abcde"].map((one, index) => (bits >> index & 1 ? one : null));
        let show;
        function Page({ first }) {
            const [bits, setBits] = useState(first);
            const [a, b, c, d, e] = cards(bits);
            show = setBits;
            return html`<h1>title</h1><${Pair} a=${a} b=${b}/><${Card} text=${c}/>
                ${d && html`<${Card}/><${Card} text=${d}/>`}<${Card} text=${e}/>`;
        }
        const wrong = [];
        for (let from = 0; from < 32; from++) {
            for (let to = 0; to < 32; to++) {
                const box = document.createElement("div");
                render(html`<main>(<${Page} first=${from}/>)</main>`, box);
                await show(to);
                const text = box.textContent;
                if (text !== `(title${cards(to).join("")})`) wrong.push([from, to, text]);
            }
        }
        return wrong;
    }""")
    assert not wrong


@pytest.mark.parametrize("is_row_gone_first", [False, True])
async def test_a_failed_pause_is_shown_after_its_row_is_gone(shared_browser, is_row_gone_first):
    """The rows of a lost shard disappear, before or after the change fails."""
    async with sharded() as cluster, await shared_browser.new_page() as page:
        await page.goto(f"http://{cluster.edges['web'].server.http_address}/#/")
        pauses, polls = asyncio.Queue(), asyncio.Event()

        async def hold_poll(route):
            await polls.wait()
            await route.continue_()

        button = page.get_by_role("button", name="Pause pool default")
        await button.click()
        await page.route("**/pause", lambda route: pauses.put_nowait(route))
        await page.route("**/v1/pools", hold_poll)
        await page.get_by_role("dialog").get_by_role("button", name="Pause").click()
        pause = await pauses.get()
        await cluster.stop("cpu")
        await cluster.agree("cpu")
        if not is_row_gone_first:
            await pause.continue_()
            await page.get_by_role("alert").wait_for()
        polls.set()
        await expect(button).to_have_count(0)
        if is_row_gone_first:
            await pause.abort()

        dialog = page.get_by_role("dialog", name="Pause pool default")
        cause = "may have been made" if is_row_gone_first else "unavailable: cpu"
        await expect(dialog.get_by_role("alert")).to_contain_text(cause)
        await dialog.get_by_role("button", name="Close").click()
        await expect(page.get_by_role("alert", include_hidden=True)).to_have_count(0)
