"""Fills a server for `bench console`, and measures the calls that each page makes."""

from __future__ import annotations

import asyncio
import logging
import re
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

import httpx
from playwright.async_api import Browser, Page, Request

from cronoq import Client, Permanent, ScheduleSpec, TaskSpec, Worker
from tests.processes import cpu_seconds

RESOURCES: Final = '\n[[resources]]\nname = "calls"\npermits = 2\nper_value = true\n'
BATCH: Final = 1000
REPEATS: Final = 3
QUIET_S: Final = 0.1
TICK_MS: Final = 3000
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
    logging.getLogger("cronoq").setLevel(logging.CRITICAL)  # the failures are intended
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
        # Its page looks for past occurrences, of which there are none.
        yearly = ScheduleSpec(name="yearly", cron="@yearly", template=TaskSpec("invoice", 1))
        await client.put_schedule(yearly)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    searches = (
        *("", "?status=failed", "?tenant=customer-1", "?text=nowhere", "?signature=nowhere"),
        "?before=2020-01-01",
    )
    return [
        *("", "tenants", "schedules", "workers", "resources", "servers", "pool?name=quiet"),
        "schedules?open=yearly",
        *(f"tasks{search}" for search in searches),
        *(f"task/{task.id}" for task in (ended[0], waiting[-1])),
    ]


class _Tab:
    """A tab whose clock can be moved ahead, so that minutes of polling take seconds.

    Attributes:
        urls: Its calls so far.
    """

    def __init__(self, page: Page) -> None:
        self.urls: list[str] = []
        self._page = page
        self._open: set[Request] = set()
        page.on("request", self._sent)
        page.on("requestfinished", lambda request: self._open.discard(request))
        page.on("requestfailed", lambda request: self._open.discard(request))

    def _sent(self, request: Request) -> None:
        # The server holds a feed's call until there is an entry.
        if "/v1/" in request.url and "wait_s=" not in request.url:
            self.urls.append(request.url)
            self._open.add(request)

    async def settle(self) -> None:
        """Returns once no call is under way, and none has followed."""
        seen = -1
        while self._open or seen != len(self.urls):
            seen = -1 if self._open else len(self.urls)
            await asyncio.sleep(QUIET_S)

    async def stay(self, seconds: float) -> float:
        """Lets at least this much time pass in the tab, and returns how much has."""
        begun = now = await self._page.evaluate("Date.now()")
        while now - begun < 1000 * seconds:
            await self._page.clock.fast_forward(TICK_MS)
            await self.settle()
            now = await self._page.evaluate("Date.now()")
        return float(now - begun) / 1000


async def _costliest_call(urls: list[str], pid: int) -> tuple[float, str]:
    """Repeats the first and middle call of each listing; returns the worst and its CPU ms."""
    listings: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for url in dict.fromkeys(urls):
        parts = urlsplit(url)
        listings[(parts.path, *parse_qs(parts.query).get("status", ()))].append(url)
    costs = []
    async with httpx.AsyncClient(timeout=120) as web:
        for name, pages in listings.items():
            for url in {pages[0], pages[len(pages) // 2]}:
                spent = cpu_seconds(pid)
                for _ in range(REPEATS):
                    (await web.get(url)).raise_for_status()
                costs.append((1000 * (cpu_seconds(pid) - spent) / REPEATS, " ".join(name)))
    return max(costs)


async def cost_of_page(browser: Browser, address: str, pid: int, stay_s: float) -> dict[str, Any]:
    """The CPU time that an idle server spends on opening a page, and while that stays open."""
    page = await browser.new_page()
    page.set_default_timeout(300_000)
    await page.clock.install()
    # The console also rests after slow answers. Without that, the figures hold on any machine.
    await page.add_init_script("performance.now = () => 0")
    tab, at_start = _Tab(page), cpu_seconds(pid)
    async with page.expect_response("**/v1/**"):
        await page.goto(address)
    await page.get_by_text(UNFINISHED).first.wait_for(state="detached")
    if await page.locator(".tabs").count():
        await page.locator(".tabs .badge").first.wait_for()
    await tab.settle()
    first_calls, when_open = list(tab.urls), cpu_seconds(pid)
    stayed_s = await tab.stay(stay_s)
    spent = cpu_seconds(pid) - when_open
    await page.close()
    call_ms, call = await _costliest_call(first_calls, pid)
    return {
        "opening_ms": round(1000 * (when_open - at_start)),
        "opening_calls": len(first_calls),
        "core_percent": round(100 * spent / stayed_s, 1),
        "calls_per_minute": round(60 * (len(tab.urls) - len(first_calls)) / stayed_s),
        "costliest_call_ms": round(call_ms),
        "costliest_call": call,
    }
