"""A filter covers what the page says that it covers."""

import re

from playwright.async_api import expect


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
