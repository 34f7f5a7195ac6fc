"""Fills a server for `bench console`, and times the calls that each page makes."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit

import httpx
from playwright.async_api import Browser

from cronoq import Client, Permanent, TaskSpec, Worker

RESOURCES: Final = '\n[[resources]]\nname = "calls"\npermits = 2\nper_value = true\n'
BATCH: Final = 1000
REPEATS: Final = 5
LOOK_S: Final = 0.7


async def fill(address: str, count: int) -> list[str]:
    """Of `count` tasks a tenth ends, a tenth of those failing, and the rest waits.

    Returns:
        The pages to look at.
    """
    worker = Worker(endpoint=address, slots=BATCH, pool="default")

    @worker.handler("invoice")
    async def invoice(number: int) -> None:
        if number % 10 == 0:
            raise Permanent(f"no address for invoice {number}")

    running = asyncio.create_task(worker.run())
    batches = max(2, count // BATCH)
    async with Client(address, deadline=120) as client:
        for batch in range(batches):
            tenant = f"customer-{batch}"
            if batch % 10 == 0:
                specs = [TaskSpec("invoice", n, tenant=tenant) for n in range(BATCH)]
                ended = await client.submit_batch(specs)
            else:
                needs = {f"calls:{tenant}": 1} if batch % 10 == 1 else {}
                spec = TaskSpec("mark", b"x", pool="quiet", tenant=tenant, resources=needs)
                waiting = await client.submit_batch([spec] * BATCH)
        await client.wait(ended[-1].id)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    searches = ("", "?status=failed", "?tenant=customer-1", "?text=nowhere")
    return [
        *("", "tenants", "schedules", "workers", "resources", "servers", "pool?name=quiet"),
        *(f"tasks{search}" for search in searches),
        *(f"task/{task.id}" for task in (ended[0], waiting[-1])),
    ]


async def _calls_of(browser: Browser, address: str) -> list[str]:
    """What a page asks for when it is opened; of a paged call, the first three pages."""
    calls: dict[str, dict[str, None]] = defaultdict(dict)
    page = await browser.new_page()
    page.on("request", lambda sent: calls[urlsplit(sent.url).path].setdefault(sent.url))
    async with page.expect_response("**/v1/**", timeout=120_000):
        await page.goto(address)
    await page.get_by_text("Loading…").first.wait_for(state="detached", timeout=120_000)
    await asyncio.sleep(LOOK_S)
    await page.close()
    return [url for path, urls in calls.items() if "/v1/" in path for url in list(urls)[:3]]


async def time_pages(browser: Browser, http: str, pages: list[str]) -> dict[str, Any]:
    """Repeats each page's calls without the browser; a call's figure is its median."""
    found: dict[str, dict[str, float]] = {}
    async with httpx.AsyncClient(timeout=120) as web:
        for place in pages:
            figures = found[f"#/{place}"] = {}
            for url in await _calls_of(browser, f"http://{http}/#/{place}"):
                times = []
                for _ in range(REPEATS):
                    begun = time.perf_counter()
                    (await web.get(url)).raise_for_status()
                    times.append(1000 * (time.perf_counter() - begun))
                name = urlsplit(url).path.rpartition("/")[2]
                figures[name] = max(figures.get(name, 0), round(statistics.median(times), 1))
    return {"call_ms": found, "slowest_call_ms": max(max(one.values()) for one in found.values())}
