"""The Resize dialog, while someone else resizes too."""

import pytest
from playwright.async_api import expect

from cronoq_server._proto import admin_pb2, task_pb2


async def test_only_edited_fields_are_sent(visit):
    """An edit that was abandoned by closing the dialog does not count."""
    tab = await visit("[[resources]]\nname = 'api'\nkind = 'token_bucket'\nrate = 5\nburst = 10\n")
    page, admin, dialog = tab.page, tab.edge.admin, tab.page.get_by_role("dialog")
    await tab.go("resources", "Resources")
    opener = page.get_by_role("button", name="Resize api")
    await opener.click()
    await dialog.get_by_label("burst").fill("11")
    await dialog.get_by_role("button", name="Close").click()
    await opener.click()
    await dialog.get_by_label("rate").fill("7")
    await admin.SetResource(admin_pb2.SetResourceRequest(name="api", burst=50))
    async with page.expect_request("**/v1/resources/api") as sent:
        await dialog.get_by_role("button", name="Resize").click()
    assert (await sent.value).post_data_json == {"rate": 7}
    await expect(dialog).to_be_hidden()
    (found,) = (await admin.ListResources(task_pb2.Empty())).resources
    assert (found.rate, found.burst) == (7, 50)


@pytest.mark.parametrize("typed", [" a:8443 ", "api:eu:a:8443"])
async def test_a_resource_and_its_value_may_contain_colons(visit, typed):
    """Only the resource's row is one of sums. The value may be given by its full name."""
    tab = await visit("[[resources]]\nname = 'api:eu'\npermits = 2\nper_value = true\n")
    page, dialog = tab.page, tab.page.get_by_role("dialog")
    await tab.go("resources", "Resources")
    await page.get_by_role("button", name="Resize api:eu").click()
    await dialog.get_by_label("Only for this value").fill(typed)
    await dialog.get_by_label("permits").fill("5")
    await dialog.get_by_role("button", name="Resize").click()
    await expect(page.get_by_role("row", name="api:eu:a:8443")).to_contain_text("0 of 5 permits")
    await expect(page.get_by_role("row", name="per value")).to_contain_text("2 each")


async def test_a_named_value_is_not_promised_the_default(visit):
    """It gets the current size of its resource."""
    tab = await visit("[[resources]]\nname = 'api'\npermits = 2\nper_value = true\n")
    await tab.edge.admin.SetResource(admin_pb2.SetResourceRequest(name="api", permits=1))
    await tab.go("resources", "Resources")
    await tab.page.get_by_role("button", name="Resize api").click()
    await expect(tab.page.get_by_role("button", name="Restore the default")).to_be_visible()
    await tab.page.get_by_label("Only for this value").fill("oak")
    await expect(tab.page.get_by_role("button", name="Use the resource's size")).to_be_visible()


async def test_the_dialog_outlasts_its_row(visit):
    """The rows of values move and leave with the load."""
    tab = await visit("[[resources]]\nname = 'valve'\npermits = 1\nper_value = true\n")
    page, admin, dialog = tab.page, tab.edge.admin, tab.page.locator("dialog:modal")
    await admin.SetResource(admin_pb2.SetResourceRequest(name="valve:oak", permits=2))
    await tab.go("resources", "Resources")
    await page.get_by_role("button", name="Resize valve:oak").click()
    await dialog.get_by_label("permits").fill("5")
    await admin.SetResource(admin_pb2.SetResourceRequest(name="valve:oak", restore=True))
    await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    await expect(page.locator("tbody tr")).to_have_count(1)
    assert await dialog.count() == 1
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("row", name="valve:oak")).to_contain_text("0 of 5 permits")
