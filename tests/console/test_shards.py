"""Lists, filters and bulk changes with several shards, in the console and the command."""

import asyncio
import json
import sys

import typer
from playwright.async_api import expect

from cronoq import Client, TaskSpec, TaskStatus
from tests.cli.test_cli import Terminal
from tests.sharding.conftest import sharded


async def test_tasks_are_listed_by_age_across_shards(shared_browser, capsys):
    """Every id of one shard is above those of the other, whatever their age."""
    async with sharded() as cluster, await shared_browser.new_page() as page:
        edge = cluster.edges["web"]
        keys = [f"job-{number:02}" for number in range(55)]
        async with Client(str(edge.server.address)) as client:
            for number, key in enumerate(keys):
                await client.submit(TaskSpec("k", key=key, pool="llm" if number % 3 else "default"))

        await page.goto(f"http://{edge.server.http_address}/#/tasks")
        rows, older = page.locator("tbody tr"), page.get_by_role("link", name="Older")
        await expect(rows).to_contain_text(keys[:4:-1])
        await older.click()
        await expect(rows).to_have_count(5)
        await expect(rows).to_contain_text(keys[4::-1])
        await expect(older).to_have_count(0)

        me = Terminal(edge, capsys)
        for options, wanted in (["--limit=4"], keys[:-5:-1]), (["--limit=0", "--oldest"], keys):
            lines = (await me.type("list", "--json", *options)).splitlines()
            assert [json.loads(line)["key"] for line in lines] == wanted


async def test_a_shard_that_was_not_counted_is_not_changed(shared_browser, capsys, monkeypatch):
    """It returns while the dialog and the command's question are open."""
    async with sharded() as cluster, await shared_browser.new_page() as page:
        edge, loop = cluster.edges["web"], asyncio.get_running_loop()
        async with Client(str(edge.server.address)) as client:
            tasks = [await client.submit(TaskSpec("k", pool="llm"))]
            await cluster.stop("cpu")
            await page.goto(f"http://{edge.server.http_address}/#/pool?name=default")
            await expect(page.get_by_role("main")).to_contain_text("don't answer: cpu")
            await expect(page.get_by_role("main")).not_to_contain_text("No such pool")

            await page.evaluate("location.hash = '#/tasks?kind=k'")
            await page.get_by_role("button", name="Cancel all").click()
            dialog = page.get_by_role("dialog")
            await expect(dialog).to_contain_text("1 task found")

            async def come_back():
                await cluster.start("cpu")
                await cluster.agree()
                tasks.append(await client.submit(TaskSpec("k")))

            def confirm(*_, **__):
                asyncio.run_coroutine_threadsafe(come_back(), loop).result()

            monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
            monkeypatch.setattr(typer, "confirm", confirm)
            me = Terminal(edge, capsys)
            await me.type("cancel", "--kind=k")
            assert me.code == 1
            assert "answer again: cpu" in me.errors

            await dialog.get_by_role("button", name="Cancel 1 task").click()
            await expect(dialog).to_contain_text("answer again: cpu")
            assert [(await client.get(one.id)).status for one in tasks] == [TaskStatus.READY] * 2
