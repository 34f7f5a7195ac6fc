"""An operator reads a kind's declaration, pauses it, and submits a task through its form."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from urllib.parse import quote

import pytest
from playwright.async_api import expect

from cronoq import App, Client, KindSpec
from tests.console.test_console import EVIL


@dataclass
class Line:
    """One article."""

    sku: str
    weight: float | None = None


@dataclass
class Address:
    """Where an order goes."""

    city: str


def shop() -> App:
    """An app with one kind."""
    app = App()

    @app.task(retries=5, timeout=60, tags={"team": "shop"})
    def fulfil(
        order: int, at: datetime, speed: Literal["slow", "fast"], lines: list[Line], to: Address,
        back: Address | None = None, gift: bool = False, extras: dict[str, int] | None = None,
    ) -> None:  # fmt: skip
        """Packs an order and books its delivery."""

    return app


async def test_a_kind_is_paused_and_gets_a_task_from_its_form(visit, axe):
    """The payload has every digit, and nothing that was left empty."""
    tab = await visit(timezone_id="Europe/Berlin")
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:
        await shop().declare(client)
        await tab.go("kinds", "Kinds")
        await page.get_by_role("link", name="fulfil").click()
        about = page.get_by_role("region", name="About")
        await expect(about).to_contain_text("Packs an order and books its delivery.")
        await expect(about).to_contain_text("max attempts 6")

        await page.get_by_role("button", name="Pause fulfil").click()
        await page.get_by_role("dialog").get_by_role("button", name="Pause").click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("paused")
        assert (await client.kind("fulfil")).paused

        form = page.get_by_role("region", name="Submit a task")
        submit = form.get_by_role("button", name="Submit")
        await form.get_by_label("order").fill("1.5")
        await submit.click()
        await expect(form.get_by_role("alert")).to_have_text("order must be a whole number.")
        await form.get_by_label("order").fill("9007199254740993")
        await form.get_by_label("your time zone").fill("2026-03-29T02:30")
        await submit.click()
        await expect(form.get_by_role("alert")).to_contain_text("clocks skip")
        await form.get_by_label("your time zone").fill("2026-03-01T13:30")
        await form.get_by_label("speed").select_option(label="fast")
        await form.get_by_label("city").fill('"Köln"\nDeutz')
        for number, sku in enumerate("abc"):
            await form.get_by_role("button", name="Add an item to lines").click()
            await form.get_by_label("sku").nth(number).fill(sku + "\n")
        await form.get_by_label("weight").nth(2).fill("0.5")
        await form.get_by_role("button", name="Remove lines 2").click()
        await form.get_by_label("extras").fill('{"tape": 1}')
        await form.get_by_label("Idempotency key").fill(" order-7 ")  # as pasted
        await submit.click()
        await expect(form.get_by_role("status")).to_contain_text("Submitted task")
        assert await tab.barriers(axe) == []

        spec = (await client.detail("order-7")).spec
        assert json.loads(spec.payload) == {
            "order": 9007199254740993, "at": "2026-03-01T12:30:00.000Z", "speed": "fast",
            "lines": [{"sku": "a"}, {"sku": "c", "weight": 0.5}], "to": {"city": '"Köln"\nDeutz'},
            "extras": {"tape": 1},
        }  # fmt: skip
        assert (spec.timeout, spec.retry.max_attempts) == (60, 6)
        await form.get_by_role("button", name="Edit as JSON").click()
        assert json.loads(await form.get_by_label("Payload").input_value()) == json.loads(
            spec.payload
        )
        await expect(form.get_by_role("button", name="Use the form", exact=True)).to_be_visible()
        await form.get_by_label("Payload").fill("{}")
        await expect(form.get_by_role("button", name="Discard this JSON")).to_be_visible()

        await page.get_by_role("button", name="Resume fulfil").click()
        await expect(page.get_by_role("heading", level=1)).not_to_contain_text("paused")
        assert not (await client.kind("fulfil")).paused
    assert not tab.complaints


async def test_any_declaration_is_shown_as_text_and_can_be_submitted(visit):
    """Markup in every text, a schema that requires itself many times, and no schema at all."""
    tab = await visit()
    page, name = tab.page, f"a/b {EVIL}"
    texts = {EVIL: {"enum": [EVIL], "description": EVIL}, "__proto__": {"type": "string"}}
    itself = {key: {"$ref": "#"} for key in "abcdefghij"}
    specs = [
        KindSpec(name, EVIL, None, {"type": "object", "properties": texts, "required": [*texts]}),
        KindSpec(
            "endless", None, None, {"type": "object", "properties": itself, "required": [*itself]}
        ),
    ]
    async with Client(str(tab.edge.server.address)) as client:
        await client.declare_kinds("", specs)
        for kind, typed, payload in (
            (name, None, {EVIL: EVIL, "__proto__": ""}),
            ("endless", "[1]", [1]),
            ("undeclared", '"text"', "text"),
        ):
            await tab.go(f"kind?pool=default&name={quote(kind, safe='')}", kind)
            if typed:
                await page.get_by_role("textbox", name="Payload").fill(typed)
            await page.get_by_role("button", name="Submit").click()
            task = await page.get_by_role("status").get_by_role("link").inner_text()
            spec = (await client.detail(int(task))).spec
            assert (spec.kind, json.loads(spec.payload)) == (kind, payload)
            assert await page.locator("main img, main script").count() == 0
    assert not tab.complaints


@pytest.mark.parametrize("has_raw_json", [True, False])
async def test_a_long_integer_of_an_enum_keeps_its_digits(visit, has_raw_json):
    """A browser that reads it rounded offers no choice, and lets the user type it."""
    tab = await visit()
    page, odd = tab.page, 2**53 + 1
    if not has_raw_json:
        await page.add_init_script(
            "const parse = JSON.parse; delete JSON.rawJSON;"
            "JSON.parse = (text, each) => parse(text, each && ((key, one) => each(key, one)));"
        )
    fields = {"shard": {"type": "integer", "enum": [1, odd]}}
    schema = {"type": "object", "properties": fields, "required": ["shard"]}
    async with Client(str(tab.edge.server.address)) as client:
        await client.declare_kinds("", [KindSpec("move", None, None, schema)])
        await tab.go("kind?pool=default&name=move", "move")
        if has_raw_json:
            await page.get_by_label("shard").select_option(label=str(odd))
        else:
            await page.get_by_role("textbox", name="shard").fill(str(odd))
        await page.get_by_role("button", name="Submit").click()
        task = await page.get_by_role("status").get_by_role("link").inner_text()
        assert json.loads((await client.detail(int(task))).spec.payload) == {"shard": odd}
    assert not tab.complaints


async def test_a_tenant_is_not_told_that_no_task_is_ready(visit):
    """The server withholds that count from it, and sends zero."""
    token = "t" * 16
    tab = await visit(f"[[auth.tokens]]\ntoken = '{token}'\nrole = 'client'\ntenant = 'acme'\n")
    page = tab.page
    await tab.go("kind?pool=default&name=label", "cronoq")
    await page.get_by_label("Token").fill(token)
    await page.get_by_role("button", name="Log in").click()
    await page.get_by_role("button", name="Submit").click()
    await page.get_by_text("Submitted task").wait_for()
    ready = page.locator("dt:text-is('Ready') + dd")
    assert await ready.inner_text() == "Show"
    await ready.get_by_role("link").click()
    await expect(page.locator("td[data-label=Task] b")).to_have_text(["label"])


async def test_entries_outlast_a_change_of_the_schema(visit):
    """An emptied form would submit the handler's defaults in their place."""
    tab = await visit()
    page = tab.page
    async with Client(str(tab.edge.server.address)) as client:

        async def declare(*names: str) -> None:
            schema = {"type": "object", "properties": {one: {"type": "string"} for one in names}}
            await client.declare_kinds("", [KindSpec("water", f"Has {names[-1]}.", None, schema)])

        await declare("bed")
        await tab.go("kind?pool=default&name=water", "water")
        await page.get_by_label("bed").fill("b7")
        await declare("bed", "feed")
        await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        await page.get_by_text("Has feed.").wait_for()
        await page.get_by_role("button", name="Submit").click()
        task = await page.get_by_role("status").get_by_role("link").inner_text()
        assert json.loads((await client.detail(int(task))).spec.payload) == {"bed": "b7"}
        await page.get_by_role("button", name="Start a new form").click()
        await expect(page.get_by_label("feed")).to_be_visible()
        await expect(page.get_by_label("bed")).to_be_empty()
