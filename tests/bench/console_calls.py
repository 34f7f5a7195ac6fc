"""Fills a server for `bench console`, and times the calls that each page makes."""

from __future__ import annotations

import asyncio
import re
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
UNFINISHED: Final = re.compile("(Loading|Checking|Searching|Counting)…")


def _invoices(tenant: str, *, keyed: bool) -> list[TaskSpec]:
    tags = {"region": "north"} if keyed else {}
    return [
        TaskSpec("invoice", n, tenant=tenant, key=f"{tenant}-{n}" if keyed else "", tags=tags)
        for n in range(BATCH)
    ]


async def fill(address: str, count: int, *, mostly_ended: bool) -> list[str]:
    """Of `count` tasks a tenth ends, a tenth of those failing, and the rest waits.

    With `mostly_ended` nine tenths end, and have keys and tags: a search reads a row for each.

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
            if batch % 10 == 0 or (mostly_ended and batch % 10 != 1):
                ended = await client.submit_batch(_invoices(tenant, keyed=mostly_ended))
                await client.wait(ended[-1].id)
            else:
                needs = {f"calls:{tenant}": 1} if batch % 10 == 1 else {}
                spec = TaskSpec("mark", b"x", pool="quiet", tenant=tenant, resources=needs)
                waiting = await client.submit_batch([spec] * BATCH)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    searches = (
        *("", "?status=failed", "?tenant=customer-1", "?text=nowhere", "?signature=nowhere"),
        "?before=2020-01-01",
    )
    return [
        *("", "tenants", "schedules", "workers", "resources", "servers", "pool?name=quiet"),
        *(f"tasks{search}" for search in searches),
        *(f"task/{task.id}" for task in (ended[0], waiting[-1])),
    ]


async def _calls_of(browser: Browser, address: str) -> tuple[list[str], float]:
    """A page's calls, of a paged one five from first to last; and seconds until it is complete."""
    calls: dict[str, dict[str, None]] = defaultdict(dict)
    page = await browser.new_page()
    page.set_default_timeout(300_000)
    page.on("request", lambda sent: calls[urlsplit(sent.url).path].setdefault(sent.url))
    begun = time.perf_counter()
    async with page.expect_response("**/v1/**"):
        await page.goto(address)
    await page.get_by_text(UNFINISHED).first.wait_for(state="detached")
    seconds = time.perf_counter() - begun
    await asyncio.sleep(LOOK_S)
    await page.close()
    paged = [list(urls) for path, urls in calls.items() if "/v1/" in path]
    chosen = (urls[(len(urls) - 1) * quarter // 4] for urls in paged for quarter in range(5))
    return list(dict.fromkeys(chosen)), seconds


async def time_pages(browser: Browser, http: str, pages: list[str]) -> dict[str, Any]:
    """Repeats each page's calls without the browser; a call's figure is its median."""
    found: dict[str, dict[str, float]] = {}
    complete: dict[str, float] = {}
    async with httpx.AsyncClient(timeout=120) as web:
        for place in pages:
            figures = found[f"#/{place}"] = {}
            urls, seconds = await _calls_of(browser, f"http://{http}/#/{place}")
            complete[f"#/{place}"] = round(seconds, 1)
            for url in urls:
                times = []
                for _ in range(REPEATS):
                    begun = time.perf_counter()
                    (await web.get(url)).raise_for_status()
                    times.append(1000 * (time.perf_counter() - begun))
                name = urlsplit(url).path.rpartition("/")[2]
                figures[name] = max(figures.get(name, 0), round(statistics.median(times), 1))
    slowest = max(max(one.values()) for one in found.values())
    return {"call_ms": found, "slowest_call_ms": slowest, "complete_s": complete}
