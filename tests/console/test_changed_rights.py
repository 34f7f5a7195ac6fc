"""An open tab follows a change of its credential's rights."""

from __future__ import annotations

from playwright.async_api import expect

from cronoq_server import config
from tests.api.conftest import ANY_PORT

TOKEN = "token-of-the-visitor"


async def test_an_open_tab_follows_its_rights(visit) -> None:
    """With outdated rights, a hidden payload reads as empty, and refused controls stay."""
    tab = await visit()
    page, edge = tab.page, tab.edge
    task_id = await edge.submit(payload=b"card-4111")

    def grant(rights: str) -> None:
        edge.server.reload(config.parse(f"{ANY_PORT}[[auth.tokens]]\ntoken = '{TOKEN}'\n{rights}"))

    grant("role = 'admin'")
    await page.clock.install()
    await tab.go(f"task/{task_id}", "cronoq")
    await page.get_by_label("Token").fill(TOKEN)
    await page.get_by_role("button", name="Log in").click()
    cancel = page.get_by_role("button", name="Cancel", exact=True)
    await expect(cancel).to_be_visible()

    grant("role = 'viewer'\nhide_contents = true")
    await page.clock.fast_forward(5000)
    await expect(page.get_by_role("main")).to_contain_text("hides payloads")
    await expect(cancel).to_have_count(0)

    grant("role = 'admin'")
    await page.clock.fast_forward(5000)
    await expect(cancel).to_be_visible()
    await expect(page.get_by_role("main")).not_to_contain_text("hides payloads")
