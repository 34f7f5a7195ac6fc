"""The overview says when more needs attention than it lists."""

from playwright.async_api import expect

from cronoq import Client, TaskSpec
from cronoq_server.api.attention import survey


async def expire(tab, specs: list[TaskSpec]) -> None:
    """Lets the tasks miss their expiry, and loads the overview."""
    async with Client(str(tab.edge.server.address)) as client:
        await client.wait_many(await client.submit_batch(specs))
    await tab.go("", "Overview")


async def test_held_sequences_have_one_total(visit, monkeypatch):
    """The reader need not add the folded ones to those that the server left out."""
    monkeypatch.setattr(survey, "ITEMS_MAX", 8)
    tab = await visit()
    options = {"hold_on_failure": True, "expires_in": 0.01}
    await expire(tab, [TaskSpec("book", sequence=f"s{n}", **options) for n in range(11)])
    card = tab.page.get_by_label("Needs attention")
    await expect(card).to_contain_text("Show 2 more held sequences")
    await expect(card).to_contain_text("The list has only 8 of 11 held sequences.")


async def test_older_failure_groups_are_not_cut_in_silence(visit):
    """The frequent poll sees only the newest failures, which share one group."""
    tab = await visit()
    kinds = [f"k{n}" for n in range(survey.ITEMS_MAX + 1)] + ["newest"] * survey.FAILURES_PAGE
    await expire(tab, [TaskSpec(kind, expires_in=0.01) for kind in kinds])
    card = tab.page.get_by_label("Needs attention")
    await expect(card).to_contain_text("194 more failure groups")
    await expect(card).to_contain_text(f"stops at the {survey.ITEMS_MAX} largest failure groups")
