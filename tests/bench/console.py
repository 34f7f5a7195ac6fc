"""Measures what the console and `cronoq top` cost a busy server.

The server holds a million tasks. First it is idle, and a browser opens each page and stays on it:
the server's CPU time is then the page's. A page's costliest call bounds how long it can hold up
dispatch. Unless `--rounds` is 0, a thousand tasks a second then flow, and periods with no viewer,
one, five and `top` alternate, so that noise affects all alike. First paint is that of the task list
in a new tab.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import statistics
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import Any, Final

from playwright.async_api import Browser, Page, async_playwright

from cronoq import Client, TaskSpec
from cronoq.cli.connection import Target
from cronoq.cli.root import CommandSession
from cronoq.cli.show import Output
from cronoq.cli.top import Top
from tests.bench.console_calls import RESOURCES, cost_of_page, fill
from tests.bench.environment import command_line, describe, print_result
from tests.bench.system import CONFIG
from tests.bench.worker import WORKING
from tests.console.conftest import SWITCHES
from tests.processes import cpu_seconds, running_server, started
from tests.stores.pg import running_cluster
from tools.prerequisites import BROWSER, locate

FLOWING: Final = "flowing to "
PORTION: Final = 20
TABS: Final = 5
PAGES: Final = ("", "tasks", "tasks?status=failed", "workers", "")
"""The pages that the tabs show."""

TIMEOUT_MS: Final = 120_000
"""A machine with much else to do is slow to draw."""

ROWS: Final = "main tbody tr"
PAGE_ROW: Final = (
    "opens in {opening_ms} ms and {opening_calls} calls; then {core_percent} % of a core and "
    "{calls_per_minute} calls a minute; at most {costliest_call_ms} ms ({costliest_call})"
)


async def flow(address: str, rate: int) -> None:
    """Submits tasks at this rate, in small batches, until it is stopped."""
    async with Client(address) as client:
        await client.submit(TaskSpec("mark", b"x" * 200))
        print(f"{FLOWING}{address}", flush=True)
        due = time.monotonic()
        while True:
            due = max(due + PORTION / rate, time.monotonic() - 1.0)
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            await client.submit_many([TaskSpec("mark", b"x" * 200)] * PORTION)


class Load:
    """A server with work, and what it spends.

    Attributes:
        grpc: Where it serves gRPC.
        http: Where it serves HTTP.
        pid: Its process.
    """

    def __init__(self, grpc: str, http: str, pid: int) -> None:
        self.grpc = grpc
        self.http = http
        self.pid = pid

    async def window(self, seconds: float) -> tuple[float, float]:
        """Percent of a core that the server uses from now on, and tasks that end a second."""
        done = await self._done()
        spent, begun = cpu_seconds(self.pid), time.perf_counter()
        await asyncio.sleep(seconds)
        passed = time.perf_counter() - begun
        percent = 100 * (cpu_seconds(self.pid) - spent) / passed
        return percent, (await self._done() - done) / passed

    async def _done(self) -> int:
        async with Client(self.grpc) as client:
            return (await client.snapshot()).totals.succeeded


@asynccontextmanager
async def viewers(browser: Browser, load: Load, count: int) -> AsyncIterator[None]:
    """Opens this many tabs, each on a different page."""
    async with AsyncExitStack() as stack:
        for number in range(count):
            page = await browser.new_page()
            page.set_default_timeout(TIMEOUT_MS)
            stack.push_async_callback(page.close)
            await page.goto(f"http://{load.http}/#/{PAGES[number % len(PAGES)]}")
            await page.locator("main h1").first.wait_for()
        yield


@asynccontextmanager
async def top(load: Load) -> AsyncIterator[None]:
    """The screen of `cronoq top`, without a terminal: it asks and draws all the same."""
    target = Target(endpoint=load.grpc)
    screen = Top(CommandSession(target, Output(as_json=False), 10.0))
    async with screen.run_test(size=(120, 40)):
        yield


async def first_paint(browser: Browser, load: Load) -> tuple[float, float]:
    """Seconds until a fresh tab on the list of tasks shows something, and until it shows tasks."""
    context = await browser.new_context()
    page: Page = await context.new_page()
    page.set_default_timeout(TIMEOUT_MS)
    begun = time.perf_counter()
    await page.goto(f"http://{load.http}/#/tasks")
    await page.locator(ROWS).first.wait_for()
    listed = time.perf_counter() - begun
    script = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime ?? NaN"
    painted = float(await page.evaluate(script)) / 1e3
    await context.close()
    return painted, listed


@asynccontextmanager
async def launched() -> AsyncIterator[Browser]:
    """A headless browser."""
    async with async_playwright() as player:
        browser = await player.chromium.launch(executable_path=locate(BROWSER), args=SWITCHES)
        yield browser
        await browser.close()


async def measure_pages(load: Load, pages: list[str], stay_s: float) -> dict[str, Any]:
    """The cost of each page, by its address."""
    async with launched() as browser:
        return {
            f"#/{page}": await cost_of_page(
                browser, f"http://{load.http}/#/{page}", load.pid, stay_s
            )
            for page in pages
        }


async def measure(load: Load, options: argparse.Namespace) -> dict[str, Any]:
    """Takes turns with and without viewers, and returns medians."""
    found: dict[str, list[tuple[float, float]]] = {"0": [], "1": [], str(TABS): [], "top": []}
    async with launched() as browser:
        for _ in range(options.rounds):
            for tabs in (0, 1, TABS):
                async with viewers(browser, load, tabs):
                    found[str(tabs)].append(await load.window(options.seconds))
            async with top(load):
                found["top"].append(await load.window(options.seconds))
        paints = [await first_paint(browser, load) for _ in range(options.rounds * 2)]
    middle = {name: statistics.median(spent for spent, _ in each) for name, each in found.items()}
    rates = {name: statistics.median(rate for _, rate in each) for name, each in found.items()}
    rest = middle["0"]
    return {
        "tasks_per_s": {name: round(rate) for name, rate in rates.items()},
        "server_core_percent": {name: round(value, 1) for name, value in middle.items()},
        "percent_per_tab": round((middle[str(TABS)] - rest) / TABS, 2),
        "percent_of_one_tab": round(middle["1"] - rest, 2),
        "percent_of_top": round(middle["top"] - rest, 2),
        "first_paint_s": round(statistics.median(paint for paint, _ in paints), 3),
        "list_shown_s": round(statistics.median(listed for _, listed in paints), 3),
    }


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Starts a server with its work, and measures."""
    with ExitStack() as stack:
        store = options.store
        if store == "postgres":
            store = stack.enter_context(running_cluster(fsync=True)).url
        pid, grpc, port = stack.enter_context(running_server(CONFIG + RESOURCES, store=store))
        pages = asyncio.run(fill(grpc, options.backlog, mostly_ended=options.mostly_ended))
        load = Load(grpc, f"127.0.0.1:{port}", pid)
        pages = [page for page in pages if re.search(options.pages, page)]
        result = {"pages": asyncio.run(measure_pages(load, pages, options.stay))}
        if not options.rounds:
            return result
        worker = ("tests.bench.worker", grpc, "200", "default")
        stack.enter_context(started(worker, WORKING))
        rate = str(options.rate)
        stack.enter_context(
            started(("tests.bench.console", "--flow", grpc, "--rate", rate), FLOWING)
        )
        return result | asyncio.run(measure(load, options))


def main(arguments: Sequence[str]) -> int:
    """Runs the benchmark and prints what it found."""
    parser = command_line("console", __doc__)
    parser.add_argument("--rate", type=int, default=1000, help="tasks a second that flow")
    parser.add_argument("--backlog", type=int, default=1_000_000, help="tasks held")
    parser.add_argument("--mostly-ended", action="store_true", help="90 %% instead of 10, keyed")
    parser.add_argument("--pages", default="", help="only those that match this expression")
    parser.add_argument("--stay", type=float, default=300.0, help="seconds on a page's own clock")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="of each window")
    parser.add_argument("--store", default="sqlite", help="memory, sqlite, postgres or a URL")
    parser.add_argument("--flow", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.flow:
        asyncio.run(flow(options.flow, options.rate))
    names = ("store", "rate", "backlog", "mostly_ended", "stay", "seconds")
    asked = {name: getattr(options, name) for name in names}
    result = {**describe("console"), **asked, **run(options)}
    rows = [(name, str(value)) for name, value in result.items() if name != "pages"]
    rows += [(page, PAGE_ROW.format(**cost)) for page, cost in result["pages"].items()]
    print_result(result, rows, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
