"""A filter covers what the page says that it covers."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from cronoq import Client, Snooze, TaskFilter, TaskSpec, TaskStatus, Worker
from cronoq.errors import InvalidFieldError
from cronoq_server.runtime.clock import cancel_and_wait
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal


async def test_a_time_that_was_not_edited_is_kept(visit):
    """It has seconds, and lies in the second pass of an hour that the clock repeats."""
    tab = await visit(timezone_id="Europe/Berlin")
    page, since = tab.page, "since=2025-10-26T01%3A30%3A37.500Z"
    for title, field in ("Tasks", "text"), ("History", "kind"):
        await tab.go(f"{title.lower()}?{since}", title)
        await page.locator(f"input[name={field}]").fill("mail")
        await page.keyboard.press("Enter")
        await expect(page).to_have_url(re.compile(f"{field}=mail"))
        assert since in page.url


async def test_pages_say_where_a_filter_does_not_narrow(visit):
    """Backlogs are recorded by pool, and tenants may use the same names for sequences."""
    tab = await visit()
    await tab.go("history?kind=mail", "History")
    await expect(tab.page.get_by_role("main")).to_contain_text("Ready tasks of all kinds")
    await tab.go("tasks?sequence=account", "Tasks")
    await tab.page.get_by_role("button", name="Redrive all").click()
    dialog = tab.page.get_by_role("dialog")
    await expect(dialog).to_contain_text("every tenant's sequence")
    await dialog.get_by_text("Run finished steps again").click()
    await dialog.get_by_label("From the start").check()
    await expect(dialog).to_contain_text("Redrive failed compensations first")


async def test_a_sequence_without_a_tenant_is_selected_alone(visit, capsys, tmp_path):
    """Its link and the command leave a tenant's sequence of that name alone, live or ended."""
    tab = await visit(f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n")
    page, me = tab.page, Terminal(tab.edge, capsys)
    async with Client(str(tab.edge.server.address)) as client:
        specs = [TaskSpec("k", sequence="account", tenant=name) for name in ("", "", "acme")]
        await client.submit_many(specs)
        await tab.go("tasks", "Tasks")
        await page.get_by_role("link", name="account", exact=True).last.click()
        await expect(page.locator("tbody tr")).to_have_count(2)
        await page.locator("input[name=text]").fill("acc")
        await page.keyboard.press("Enter")
        await page.get_by_role("link", name="Remove filter text").wait_for()
        await page.get_by_role("button", name="Cancel all").click()
        await expect(page.get_by_role("button", name="Cancel 2 tasks")).to_be_enabled()

        assert "2 of 2" in await me.type("cancel", "--sequence=account", "--without-tenant", "-y")
        assert "1 of 1" in await me.type("cancel", "--sequence=account", "-y")
        assert "every tenant's sequence" in me.errors
        assert "2 of 2" in await me.type("delete", "--without-tenant", "-y")
        assert [task.tenant async for task in client.list()] == ["acme"]
        for wrong in (
            TaskFilter(tenants=["acme"], without_tenant=True),
            TaskFilter(excluded_shards=["cpu"]),
        ):
            with pytest.raises(InvalidFieldError):
                await client.list(wrong).first()


async def test_only_a_removed_resource_is_not_configured(visit, tmp_path):
    """One that was resized to nothing has no permits either."""
    kept = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    kept += "[[resources]]\nname = 'oven'\npermits = 1\n"
    config = f"{kept}[[resources]]\nname = 'press'\npermits = 1\n"
    async with serving(config) as edge, Client(str(edge.server.address)) as client:
        await client.submit("print", resources={"press": 1})
        await client.set_resource("oven", permits=0)
    tab = await visit(kept)
    await tab.go("resources", "Resources")
    await expect(tab.page.locator("tbody tr")).to_have_count(2)
    await expect(tab.page.locator("tr", has_text="not configured")).to_contain_text("press")


async def test_the_pending_tab_counts_snoozed_tasks(visit):
    """They are in no group of failures."""
    tab = await visit()
    worker = Worker(endpoint=str(tab.edge.server.address))

    @worker.handler("translate")
    async def translate(_page: int) -> None:
        raise Snooze(3600)

    async with Client(str(tab.edge.server.address)) as client, asyncio.timeout(60):
        task = await client.submit("translate", 1, tenant="acme")
        running = asyncio.create_task(worker.run())
        while (await client.get(task.id)).status is not TaskStatus.RETRYING:
            pass
        await cancel_and_wait(running)
    await tab.go("tasks?tenant=acme", "Tasks")
    await expect(tab.page.get_by_role("link", name="Pending 1")).to_be_visible()


async def test_hidden_resources_are_not_called_unconfigured(visit):
    """A credential with pools sees only those that its tasks need."""
    token = "token-of-one-pool"
    tab = await visit(
        "[[resources]]\nname = 'oven'\npermits = 1\n"
        f"[[auth.tokens]]\ntoken = '{token}'\nrole = 'viewer'\npools = ['default']\n"
    )
    await tab.page.goto(f"http://{tab.edge.server.http_address}/#/resources")
    await tab.page.get_by_label("Token").fill(token)
    await tab.page.get_by_role("button", name="Log in").click()
    await expect(tab.page.get_by_role("main")).to_contain_text("No task of your pools needs")
