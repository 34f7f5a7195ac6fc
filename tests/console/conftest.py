"""A server with a console, a browser, and the checks that apply to every page."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

from cronoq_server.runtime import Clock
from tests.api.conftest import Edge, serving
from tools.prerequisites import BROWSER, locate

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("CRONOQ_CACHE") or Path.home() / ".cache/cronoq")
SWITCHES = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
expect.set_options(timeout=30_000)


def find_axe() -> str:
    """The source of axe-core, as the lock file names it."""
    folder = CACHE / "console-tests"
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("package.json", "package-lock.json", ".npmrc"):
        shutil.copy(HERE / name, folder / name)
    source = folder / "node_modules/axe-core/axe.min.js"
    if not source.exists():
        command = ["npm", "ci", "--no-audit", "--no-fund"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=600)
    return source.read_text()


@pytest.fixture(scope="session")
def browser_path() -> str:
    """Where the browser is."""
    return locate(BROWSER)


@pytest.fixture(scope="session")
def axe() -> str:
    """What finds barriers in a page."""
    return find_axe()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Runs this directory's tests in the event loop of the shared browser."""
    if pytest_asyncio.is_async_test(item):
        item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


@asynccontextmanager
async def _launch(browser_path: str) -> AsyncIterator[Browser]:
    """A headless browser; each page has its own context, with its own cookies and storage."""
    async with async_playwright() as player:
        browser = await player.chromium.launch(executable_path=browser_path, args=SWITCHES)
        yield browser
        await browser.close()


@pytest.fixture
async def browser(browser_path: str) -> AsyncIterator[Browser]:
    """A browser for one test in another directory, which has its own event loop."""
    async with _launch(browser_path) as launched:
        yield launched


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_browser(browser_path: str) -> AsyncIterator[Browser]:
    """The browser of this directory's tests."""
    async with _launch(browser_path) as launched:
        yield launched


class Visit:
    """One visitor's tab.

    Attributes:
        page: The tab.
        edge: The server that it looks at.
        complaints: What the browser had to say about the pages; empty is well.
    """

    def __init__(self, page: Page, edge: Edge) -> None:
        self.page = page
        self.edge = edge
        self.complaints: list[str] = []
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("console", self._said)

    def _said(self, message: Any) -> None:
        if message.type in ("error", "warning"):
            self.complaints.append(message.text)

    async def barriers(self, axe: str) -> list[tuple[str, str]]:
        """The serious accessibility violations of the page."""
        if not await self.page.evaluate("'axe' in window"):
            await self.page.evaluate(axe)
        found = await self.page.evaluate("axe.run(document, {resultTypes: ['violations']})")
        return [
            (one["id"], one["nodes"][0]["html"])
            for one in found["violations"]
            if one["impact"] in ("serious", "critical")
        ]

    async def open_task(self, task_id: int) -> None:
        """Goes to a task's page and waits until it shows that task."""
        await self.page.goto(f"http://{self.edge.server.http_address}/#/task/{task_id}")
        await expect(self.page.locator(".crumbs")).to_contain_text(str(task_id))
        await self.page.locator("h1 .badge").wait_for()

    async def go(self, place: str, heading: str) -> None:
        """Goes to a page and waits for its heading."""
        await self.page.goto(f"http://{self.edge.server.http_address}/#/{place}")
        await self.page.get_by_role("heading", name=heading, level=1).first.wait_for()


@pytest_asyncio.fixture(loop_scope="session")
async def visit(shared_browser: Browser) -> AsyncIterator[Callable[..., Any]]:
    """Opens a tab on a server with this configuration."""
    async with AsyncExitStack() as stack:

        async def open_tab(text: str = "", clock: Clock | None = None, **options: Any) -> Visit:
            edge = await stack.enter_async_context(serving(text, clock=clock))
            # Nothing fades: a contrast that is measured halfway through is neither colour's.
            page = await shared_browser.new_page(reduced_motion="reduce", **options)
            stack.push_async_callback(page.close)
            return Visit(page, edge)

        yield open_tab
