"""The command repairs tasks with steps, and says what that does."""

from __future__ import annotations

import grpc
import pytest

from cronoq import Client, TaskStatus, errors
from cronoq.cli import app as cli
from tests.api.conftest import serving
from tests.api.orders import shop_of
from tests.cli.test_cli import Terminal


@pytest.fixture
def me(edge, capsys):
    """A terminal."""
    return Terminal(edge, capsys)


@pytest.fixture
async def edge():
    """A server."""
    async with serving() as made:
        yield made


@pytest.fixture
async def shop(edge):
    """A worker with orders and trips."""
    async with shop_of(edge) as made:
        yield made


def squeezed(text: str) -> str:
    """Without the padding of columns."""
    return " ".join(text.split())


async def test_a_redrive_is_previewed_and_done(me, shop):
    """The detail names the entries that `--from` takes."""
    order = str(await shop.failed_order())
    detail = squeezed(await me.type("get", order, "--detail"))
    for text in ("2 tries", "sleep decision/late lost", "step ship failed"):
        assert text in detail
    assert "effect" in await me.type("list", "--starter", "key:order-1")
    assert "order-1" not in await me.type("list", "--starter", order)
    preview = squeezed(await me.type("redrive", order, "--from", "decision", "--dry-run"))
    for text in ("would be put back", "run again invoice", "send again approved", "kept spare"):
        assert text in preview
    assert not (await me.ask("redrive", order, "--from-start", "--dry-run"))["changed"]
    shop.broken.clear()
    assert "forgotten step ship (failed)" in squeezed(await me.type("redrive", order))
    await me.type("wait", order)
    assert (me.code, shop.ran) == (0, {"charge": 2, "invoice": 1, "ship": 2})
    assert "it has succeeded" in await me.type("redrive", order)


async def test_a_redrive_warns_of_a_failed_compensation_that_it_forgets(me, shop):
    """Otherwise the refund that is still owed leaves the journal unnoticed."""
    trip = await shop.failed_trip()
    refund, _ = await shop.client.list(starter=trip).first()
    await me.type("redrive", str(trip), "--from-start", "--dry-run")
    assert f"refund (task {refund.id})" in me.errors
    assert me.errors.count("compensation") == 1
    assert "release" not in me.errors


async def test_a_single_redrive_warns_of_a_failed_compensation_until_it_is_repaired(shop):
    """The server does, so that programs hear of it as they do in a bulk redrive."""
    trip = await shop.failed_trip()
    refund, _ = await shop.client.list(starter=trip).first()
    (warning,) = (await shop.client.redrive(trip, from_start=True, dry_run=True)).warnings
    assert f"task {refund.id}" in warning
    shop.broken.clear()
    await shop.client.redrive(refund.id)
    await shop.client.wait(refund.id)
    assert not (await shop.client.redrive(trip, from_start=True, dry_run=True)).warnings


async def test_a_bulk_redrive_does_not_warn_of_a_repaired_compensation(me, shop):
    """The journal keeps the failure, so only the compensation's task shows the repair."""
    refund, _ = await shop.client.list(starter=await shop.failed_trip()).first()
    preview = ("redrive", "--status", "failed", "--from-start", "--dry-run")
    await me.type(*preview)
    assert "had failed" in me.errors
    shop.broken.clear()
    await shop.client.redrive(refund.id)
    await me.type("wait", str(refund.id))
    assert "1 of 1" in await me.type(*preview)
    assert "had failed" not in me.errors


@pytest.mark.usefixtures("shop")
async def test_a_redrive_that_will_fail_again_says_so(me):
    """The handler has acted on the failure, so that stays recorded."""
    await me.type("submit", "stubborn", "--key", "k", "--wait")
    await me.type("redrive", "key:k")
    assert "same recorded failure" in me.errors


async def test_a_signature_that_only_subtasks_have_is_not_blamed(me, shop):
    """It is exact, so a hint about its spelling would mislead."""
    trip = await shop.failed_trip()
    (failed,) = [
        task async for task in shop.client.list(starter=trip) if task.status == TaskStatus.FAILED
    ]
    signature = (await shop.client.detail(failed.id)).signature
    assert "1 subtask skipped" in await me.type("redrive", "--signature", signature, "-y")
    assert "no task matches" not in me.errors
    await me.type("redrive", "--signature", "other", "-y")
    assert "no task matches" in me.errors


async def test_a_bulk_redrive_says_what_it_leaves(me, shop):
    """A dry run needs no confirmation."""
    await shop.failed_trip()
    out = await me.type("redrive", "--status", "failed", "--dry-run")
    for text in ("0 of 1 would be put back", "1 refused", "1 subtask skipped"):
        assert text in out
    done = await me.ask("redrive", "--status", "failed", "--from", "release", "-y")
    assert done == {"matched": 1, "changed": 1, "skipped_subtasks": 1}


async def test_a_bulk_dry_run_counts_the_steps_that_would_run_again(me, shop):
    """As many as the task's own dry run lists."""
    order = await shop.failed_order()
    listed = (await shop.client.redrive(order, from_start=True, dry_run=True)).repeated_steps
    assert listed
    words = "redrive", "--status", "failed", "--from-start"
    assert f"{len(listed)} finished steps would run again" in await me.type(*words, "--dry-run")
    await me.type(*words)
    assert f"{len(listed)} finished steps would run again" in me.errors


async def test_a_bulk_redrive_that_goes_back_warns_of_what_it_does_not_count(me, shop):
    """In the dry run, before the confirmation and with `--yes`; a plain redrive does not."""
    await shop.abandoned_trip()
    words, warning = ("redrive", "--kind", "trip"), "forgotten compensations never run"
    await me.type(*words, "--dry-run")
    assert warning not in me.errors
    for options in (
        ["--from", "refund", "--keep-compensations", "--dry-run"],
        ["--from-start"],
        ["--from-start", "--yes"],
    ):
        await me.type(*words, *options)
        assert me.errors.count(warning) == 1


@pytest.mark.parametrize("is_skipped", [False, True])
async def test_a_bulk_dry_run_warns_of_the_compensations_that_it_would_forget(me, shop, is_skipped):
    """The server does, and so every SDK hears of it."""
    await (shop.abandoned_trip() if is_skipped else shop.failed_trip())
    await me.type("redrive", "--kind", "trip", "--from-start", "--dry-run")
    assert ("some compensations that never ran" in me.errors) == is_skipped
    assert ("some compensations that had failed" in me.errors) != is_skipped


@pytest.mark.parametrize("in_bulk", [False, True])
async def test_keeping_a_compensation_needs_a_confirmation(me, shop, in_bulk):
    """A forced cancel has skipped `release`, which was registered before `refund`."""
    trip = str(await shop.abandoned_trip())
    chosen = ["--kind", "trip", "-y"] if in_bulk else [trip]
    words = "redrive", *chosen, "--from", "refund", "--dry-run"
    out = await me.type(*words)
    assert "1 refused" in out if in_bulk else "--keep-compensations" in me.errors
    out = await me.type(*words, "--keep-compensations")
    assert ("1 of 1" if in_bulk else trip) + " would be put back" in out


@pytest.mark.parametrize(
    "words", [["--from", ""], ["--from", "a", "--from-start"], ["--keep-compensations"]]
)
async def test_an_unclear_starting_point_is_refused(me, words):
    """An unset shell variable must not turn it into a plain redrive."""
    await me.type("redrive", "1", *words)
    assert me.code == cli.WRONG


async def test_cancel_says_that_compensation_is_pending(me, shop):
    """And `--force` ends it."""
    trip = str(await shop.stuck_trip())
    assert "pending" in await me.type("cancel", trip)
    detail = squeezed(await me.type("get", trip, "--detail"))
    for text in ("compensating yes", "compensation release registered", "refund running"):
        assert text in detail
    await me.type("cancel", trip, "--force")
    assert (await me.ask("get", trip))["finished_at"]


async def test_an_unforced_cancel_claims_no_change_to_a_compensating_task(me, shop):
    """The task will end as failed."""
    trip = str(await shop.stuck_trip())
    assert "would not be cancelled" in await me.type("cancel", trip, "--dry-run")
    said = await me.type("cancel", "--kind=trip", "--yes")
    assert "0 of 1 cancelled" in said
    assert "--force" in said


async def test_a_forced_cancel_says_that_it_ended_a_failing_task(me, shop):
    """Unlike a task that had failed by itself."""
    failed, trip = str(await shop.failed_trip()), str(await shop.stuck_trip())
    assert "has ended as failed" in await me.type("cancel", trip, "--force")
    assert me.code == 0
    assert "could not be cancelled" in await me.type("cancel", failed, "--force")
    assert me.code == cli.FAILED


async def test_a_forced_cancel_is_reported_even_if_the_next_read_fails(me, shop, monkeypatch):
    """The read's error would say that nothing was executed."""
    trip, get = str(await shop.stuck_trip()), Client.get

    async def get_while_live(client, task):
        if (found := await get(client, task)).status.is_terminal:
            raise errors.error_for("UNAVAILABLE", "nothing was executed")
        return found

    monkeypatch.setattr(Client, "get", get_while_live)
    assert "has ended, without" in await me.type("cancel", trip, "--force")
    assert me.code == 0


async def test_only_a_plain_retry_falls_back_for_an_older_server(capsys, monkeypatch):
    """A dry run must never become a real one."""
    register = grpc.method_handlers_generic_handler

    def without_redrive(service, methods):
        return register(service, {k: v for k, v in methods.items() if k != "Redrive"})

    monkeypatch.setattr(grpc, "method_handlers_generic_handler", without_redrive)
    async with serving() as older:
        me, task = Terminal(older, capsys), str(await older.submit())
        await me.type("cancel", task)
        await me.type("redrive", task, "--dry-run")
        assert (me.code, (await me.ask("get", task))["status"]) == (cli.FAILED, "cancelled")
        assert await me.ask("redrive", task) == {"changed": True}


async def test_a_wait_that_a_cancel_cut_short_is_not_shown_as_failed(me, shop):
    """Neither in the journal nor in a redrive's preview."""
    trip = str(await shop.abandoned_trip())
    assert "receive confirmed abandoned" in squeezed(await me.type("get", trip, "--detail"))
    preview = await me.type("redrive", trip, "--from-start", "--dry-run")
    assert "receive confirmed (abandoned)" in squeezed(preview)
