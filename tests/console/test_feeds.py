"""What a task's page says about losses in its log and live output."""

from playwright.async_api import expect

from cronoq_server._proto import tasks_pb2
from tests.feeds.writer import LIVE, LOG, block, running


async def test_the_end_of_a_cancelled_attempt_may_be_missing(visit) -> None:
    """The notes appear without a reload, and not under the log of an attempt that was reported."""
    tab = await visit()
    task, writer = await running(tab.edge)
    await writer.send(block(task, LOG, 1, ["first"]))
    await writer.retry()
    for feed in LOG, LIVE:
        await writer.send(block(task, feed, 1, ["second"], attempt=2))
    await tab.open_task(task)
    log, notes = tab.page.get_by_role("log", name="Log"), tab.page.get_by_text("may be missing")
    await expect(log).to_contain_text("second")
    await expect(notes).to_have_count(0)

    await tab.edge.tasks.Cancel(tasks_pb2.CancelRequest(task={"id": task}))
    await expect(notes).to_have_text(["The end of attempt 2 may be missing."] * 2)
    await tab.page.get_by_role("combobox", name="Attempt").select_option("1")
    await expect(log.locator(".line")).to_have_count(1)
    await expect(notes).to_have_count(1)
    assert not tab.complaints


async def test_a_feed_says_what_it_does_not_show(visit) -> None:
    """Long live output is cut, and dropped lines may have had the chosen level."""
    tab = await visit()
    task, writer = await running(tab.edge)
    await writer.send(block(task, LOG, 4, "a"), block(task, LIVE, 1, "x" * 10_001))
    await tab.open_task(task)
    await expect(tab.page.get_by_text("The last 10,000 chunks")).to_be_visible()
    await tab.page.get_by_role("combobox", name="Level").select_option("error")
    log = tab.page.locator("#log")
    await expect(log).to_contain_text("No matching lines")
    await expect(log).to_contain_text("3 lines dropped")
    await writer.send(block(task, LOG, 7, "b", level=4))
    await expect(log.get_by_text("dropped")).to_have_text(["5 lines dropped"])
