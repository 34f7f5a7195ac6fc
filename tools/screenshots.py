"""Takes the manual's screenshots of the console, on a server with seeded demo data.

Tasks, workers and schedules are real. The charts' hour of history is generated, because a server
that has just started has none. Install the font Inter first, or the pictures use a fallback.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import random
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from playwright.async_api import Error, Page, async_playwright

from cronoq import Attempt, Client, Permanent, RetryPolicy, ScheduleSpec, TaskSpec, Worker
from cronoq_server import config
from cronoq_server.app import Server
from tools.prerequisites import BROWSER, locate

PICTURES = Path(__file__).resolve().parent.parent / "docs/pictures"
MANUAL = {"overview": "console.png", "steps": "journal.png"}
"""The pages that the manual shows, and their files."""
PARTS = {"steps": "section:has(> .head > h2:text-is('Journal'))"}
"""Selectors for the pages of which it shows only a part."""
SEED = 7
DEVICES = {"desktop": {"width": 1360, "height": 888}, "phone": {"width": 390, "height": 844}}
TENANTS = ("acme", "globex", "initech", "north-wind")
CONFIG = """
pools = [{name = "default"}, {name = "media"}]
resources = [
  {name = "gpu", permits = 4},
  {name = "mail_api", kind = "token_bucket", rate = 0.05, burst = 20},
]
[server]
grpc_addr = "127.0.0.1:0"
http_addr = "127.0.0.1:0"
shutdown_grace_s = 0.1
"""


@asynccontextmanager
async def serving() -> AsyncIterator[Server]:
    """Runs a server in this process."""
    server, ready = Server(config.parse(CONFIG)), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(server.run(lambda _: ready.set()))
        await ready.wait()
        try:
            yield server
        finally:
            server.stop()


def make_workers(endpoint: str) -> list[Worker]:
    """Returns the workers of a small shop."""
    options: dict[str, Any] = {"endpoint": endpoint, "drain_timeout": 0.1}
    web = [Worker(name=f"web-{n}", slots=32, **options) for n in (1, 2)]
    media = Worker(name="media-1", pool="media", slots=8, labels={"gpu": "a10"}, **options)

    async def pause(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def charge_card(order: int) -> None:
        raise ConnectionError(f"payment gateway answered HTTP 503 for order {order}")

    async def sync_crm() -> None:
        raise Permanent("the API key has expired")

    async def fulfil_order(_order: dict[str, Any], attempt: Attempt) -> None:
        await attempt.step("reserve stock", pause, 0.4)
        await attempt.step("charge card", pause, 0.9)
        await attempt.subtask("send_email", 0.5)
        attempt.log("waiting for the warehouse")
        await attempt.receive("shipped", timeout=86_400)

    for worker in web:
        for kind in ("send_email", "render_invoice", "build_report"):
            worker.handler(kind)(pause)
        for handler in (charge_card, sync_crm, fulfil_order):
            worker.handler(handler.__name__)(handler)
    media.handler("transcode")(pause)
    return [*web, media]


async def seed(client: Client) -> dict[str, str]:
    """Submits the shop's tasks and schedules; returns the pages to look at, by name."""
    rng = random.Random(SEED)

    def task(kind: str, key: str, payload: object, **options: Any) -> TaskSpec:
        return TaskSpec(kind, payload, key=key, tenant=rng.choice(TENANTS), **options)

    done = [task("send_email", f"welcome-{n}", rng.uniform(0, 0.02)) for n in range(1840)]
    done += [task("transcode", f"clip-{n}", 0, pool="media") for n in range(412)]
    twice = RetryPolicy(max_attempts=2, initial_backoff=0.01)
    for n in range(4100, 4112):
        done += [
            task("send_email", f"receipt-{n}", rng.uniform(0.1, 0.4), resources={"mail_api": 1}),
            task("render_invoice", f"invoice-{n}", rng.uniform(0.3, 1.5), tags={"region": "eu"}),
            task("charge_card", f"charge-{n}", n, retry=twice),
        ]
    slow = [task("build_report", f"report-{n}", 3600) for n in range(23)]
    await client.submit_batch(slow)
    ids = [
        one.id
        for at in range(0, len(done), 500)
        for one in await client.submit_batch(done[at : at + 500])
    ]
    failed = ids[-1]
    order = await client.submit(task("fulfil_order", "order-4112", {"items": 3, "total": "59.90"}))
    for name, cron, template in (
        ("nightly-report", "30 2 * * *", TaskSpec("build_report", 0.8)),
        ("crm-sync", "0 6 * * *", TaskSpec("sync_crm")),
        ("weekly-digest", "0 9 * * 1", TaskSpec("send_email", 0.2)),
    ):
        await client.put_schedule(
            ScheduleSpec(name=name, cron=cron, tz="Europe/Berlin", template=template)
        )
        ids.append(await client.trigger_schedule(name))
    await client.wait_many(ids)
    await client.submit_batch(
        [
            task("transcode", f"video-{n}", 3600, pool="media", resources={"gpu": 1})
            for n in range(42)
        ]
    )
    return {
        "overview": "",
        "tasks": "tasks?pool=default",
        "steps": f"task/{order.id}",
        "failure": f"task/{failed}",
        "schedule": "schedules?open=crm-sync",
        **{name: name for name in ("schedules", "resources", "workers", "tenants", "servers")},
    }


def history() -> dict[str, Any]:
    """Returns an hour of samples, as `/v1/history` does; the media pool falls behind."""
    rng, now = random.Random(SEED), time.time_ns()

    def point(minute: int, rate: float, backlog: float, failed: float) -> dict[str, Any]:
        started = rate * (1 + 0.3 * math.sin(minute / 7) + rng.uniform(-0.12, 0.12))
        return {
            "at_unix_ns": str(now - (60 - minute) * 60 * 10**9),
            "started": started,
            "ended": {"succeeded": started - failed, "failed": failed},
            "pending": round(backlog),
            "wait_s": backlog * rng.uniform(0.25, 0.35),
        }

    default = [point(m, 0.5, rng.uniform(1, 5), 0.04 * (m > 54)) for m in range(61)]
    media = [point(m, 0.12, 2 + 36 / (1 + math.exp((42 - m) / 4)), 0) for m in range(61)]
    return {"pools": [{"pool": "default", "points": default}, {"pool": "media", "points": media}]}


async def show(page: Page, url: str) -> None:
    """Opens a page, and waits until it has loaded its data."""
    await page.goto("about:blank")
    await page.goto(url, wait_until="networkidle")
    await page.get_by_text(re.compile("(Loading|Checking|Searching)…")).first.wait_for(
        state="hidden"
    )


async def main(folder: Path | None) -> None:
    """Writes the manual's pictures, or every page in each theme and size into `folder`."""
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(serving())
        for worker in make_workers(str(server.address)):
            await stack.enter_async_context(worker)
        places = await seed(await stack.enter_async_context(Client(str(server.address))))
        playwright = await stack.enter_async_context(async_playwright())
        browser = await playwright.chromium.launch(
            executable_path=locate(BROWSER), args=["--disable-gpu"]
        )
        stack.push_async_callback(browser.close)
        page = await browser.new_page(
            viewport=DEVICES["desktop"], locale="en-GB", timezone_id="UTC", reduced_motion="reduce"
        )
        errors: list[Error] = []
        page.on("pageerror", lambda error: errors.append(error))
        await page.route("**/v1/history?*", lambda route: route.fulfill(json=history()))
        for name in places if folder else MANUAL:
            await show(page, f"http://{server.http_address}/#/{places[name]}")
            if errors:
                raise errors[0]
            if not folder:
                # The next release would outdate a picture that shows the version.
                await page.locator(".session > span").evaluate("one => { one.textContent = ''; }")
                part = page.locator(PARTS[name]) if name in PARTS else page
                await part.screenshot(path=PICTURES / MANUAL[name])
                continue
            for device, viewport in DEVICES.items():
                await page.set_viewport_size(viewport)
                for theme in ("light", "dark"):
                    await page.emulate_media(color_scheme=theme)
                    await page.screenshot(
                        path=folder / f"{name}-{device}-{theme}.png", full_page=True
                    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--all", type=Path, metavar="FOLDER", help="write every page there, in each theme and size"
    )
    logging.disable(logging.ERROR)  # the demo's failures are on purpose
    asyncio.run(main(parser.parse_args().all))
