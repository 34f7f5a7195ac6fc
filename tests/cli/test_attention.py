"""The command on call: attention, lost workers, durations, windows and dry runs."""

from __future__ import annotations

import re

import pytest
import typer
from msgspec.structs import replace

from cronoq import Attempt, Client, Dep, EdgeCond, RetryPolicy, Worker
from cronoq.cli.durations import seconds
from cronoq.errors import UnsupportedError
from cronoq_server._proto import task_pb2
from tests.api import conftest
from tests.cli import test_cli
from tests.cli.test_cli import Terminal
from tests.console.incident import until

serve, terminal = conftest.serve, test_cli.terminal


async def test_a_dead_worker_needs_attention_and_is_listed(serve, capsys) -> None:
    """With `--check`, the exit code says so. Its lease outlasts the test."""
    terminal = Terminal(await serve("[[pools]]\nname = 'default'\nlease_ttl_s = 3600"), capsys)
    assert await terminal.type("attention", "--check") == "Nothing needs attention.\n"
    assert terminal.code == 0
    worker = await terminal.edge.worker(worker_name="pod-7")
    await terminal.edge.submit(payload=b'{"order": 7}', tenant="Acme")
    await worker.leases(1)
    worker.stream.cancel()

    async def is_lost() -> bool:
        pools = (await terminal.edge.admin.ListPools(task_pb2.Empty())).pools
        return any(pool.lost_workers for pool in pools)

    await until(is_lost)
    assert "has lost worker pod-7" in await terminal.type("attention", "--check", "--last", "1h")
    assert terminal.code == 1
    (item,) = (await terminal.ask("attention"))["items"]
    assert (item["condition"], item["name"], terminal.code) == ("worker_lost", "pod-7", 0)
    assert "pod-7" in await terminal.type("workers")
    assert await terminal.ask("workers") == []
    assert [one["attempts"] for one in await terminal.ask("workers", "--lost")] == [1]
    assert '{"order": 7}' in await terminal.type("list", "--text", "acme")


async def test_a_retry_shows_when_it_failed_and_its_progress(terminal: Terminal) -> None:
    """A long attempt fails much later than it starts."""

    async def export(attempt: Attempt) -> None:
        attempt.progress("row 40", fraction=0.99999)
        raise OSError("the disk is full")

    address = str(terminal.edge.server.address)
    worker = Worker(endpoint=address)
    worker.handler("export")(export)
    async with Client(address) as client, worker:
        task = await client.submit("export", retry=RetryPolicy(initial_backoff=3600, jitter=False))

        async def is_retrying() -> bool:
            return await terminal.edge.status(task.id) == task_pb2.TASK_STATUS_RETRYING

        await until(is_retrying)
    (past,) = (await terminal.ask("get", str(task.id), "--detail"))["attempts"]
    (group,) = await terminal.ask("failures", "--status=retrying")
    assert group["first_at"] == group["last_at"] == past["ended_at"]
    assert re.search(r'progress +99\.99 % "row 40"', await terminal.type("get", str(task.id)))


async def test_a_dry_run_changes_nothing(terminal: Terminal) -> None:
    """For one task, and for a filter without a question."""
    task = str(await terminal.edge.submit(kind="pay"))
    assert "would be cancelled" in await terminal.type("cancel", task, "--dry-run")
    assert "1 of 1 would be cancelled" in await terminal.type("cancel", "--kind=pay", "--dry-run")
    assert "it has not ended" in await terminal.type("delete", task, "--dry-run")
    assert terminal.code == 1
    assert (await terminal.ask("get", task))["status"] == "ready"
    await terminal.type("cancel", task)
    assert "would be deleted" in await terminal.type("delete", task, "--dry-run")
    assert await terminal.ask("delete", "--kind=pay", "--dry-run") == {"matched": 1, "changed": 0}
    assert (await terminal.ask("get", task))["status"] == "cancelled"


async def test_a_dry_run_does_not_promise_to_delete_a_needed_parent(terminal: Terminal) -> None:
    """Its neighbours can be deleted, and so can the parent once its child has ended."""
    async with Client(str(terminal.edge.server.address)) as client:
        before, parent, after = [await terminal.edge.submit() for _ in range(3)]
        child = await client.submit("a", deps=[Dep(parent, EdgeCond.ON_COMPLETE)])
        for task in (before, parent, after):
            await client.cancel(task)
        assert "a live task depends" in await terminal.type("delete", str(parent), "--dry-run")
        for task, refused in ((before, 0), (parent, 1), (after, 0)):
            answer = await terminal.ask("delete", str(task), "--dry-run")
            assert (answer.get("refused", 0), terminal.code) == (refused, refused)
        await client.cancel(child)
        assert "would be deleted" in await terminal.type("delete", str(parent), "--dry-run")


async def test_options_of_tasks_and_schedules_take_units(terminal: Terminal) -> None:
    """A schedule's tasks get the options of a submit."""
    task = await terminal.ask("submit", "pay", "--delay", "5m", "--timeout", "30s")
    spec = (await terminal.ask("get", task["id"], "--detail", "--deadline", "1m"))["spec"]
    assert (spec["delay"], spec["timeout"]) == (300, 30)
    options = ("--timeout", "1h30m", "--attempts", "7", "--tenant", "acme", "--priority", "low")
    await terminal.type("schedules", "put", "nightly", "@daily", "pay", *options)
    made = (await terminal.ask("schedules", "trigger", "nightly"))["task_id"]
    found = await terminal.ask("get", made, "--detail")
    assert found["spec"]["timeout"] == 5400
    assert [found["task"][one] for one in ("max_attempts", "tenant", "priority")] == [
        *(7, "acme", "low")
    ]
    assert "acme" in await terminal.type("schedules", "show", "nightly")


async def test_a_window_in_which_nothing_can_lie_is_not_silent(terminal: Terminal) -> None:
    """An inverted one is refused."""
    await terminal.type("failures", "--since", "1h", "--before", "2h")
    assert (terminal.code, "not after --since 1h" in terminal.errors) == (2, True)
    await terminal.type("list", "--status", "retrying", "--since", "1h")
    assert "no task can match" in terminal.errors
    for line in ("cancel --since 1h", "cancel --status failed", "delete --status ready"):
        await terminal.type(*line.split(), "--dry-run")
        assert (terminal.code, "no task can match" in terminal.errors) == (0, True)
    await terminal.type("errors", "--since", "2d")
    assert re.search(r" to \d{4}-", terminal.errors)
    await terminal.type("schedules", "put", "nightly", "@daily", "pay")
    await terminal.type("schedules", "backfill", "nightly", "2020-02-01", "2020-01-01")
    assert (terminal.code, "must not be before" in terminal.errors) == (2, True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("30", 30), ("1e3", 1000), (".5", 0.5), ("250ms", 0.25), ("1.5h", 5400), ("1d 2m", 86_520)],
)
def test_a_duration_is_seconds_or_has_units(text: str, expected: float) -> None:
    """Every number that was accepted before units still is."""
    assert seconds(text) == expected


@pytest.mark.parametrize("text", ["", "5M", "5 minutes", "m", "1h30"])
def test_an_unclear_duration_is_refused(text: str) -> None:
    """The message shows the forms that are accepted."""
    with pytest.raises(typer.BadParameter, match="such as 30s"):
        seconds(text)


async def test_a_search_warns_of_an_older_server(serve, capsys, monkeypatch) -> None:
    """One that only has its figures turned off is not taken for one."""
    terminal = Terminal(await serve("[figures]\nenabled = false"), capsys)
    await terminal.type("cancel", "--text", "acme", "--dry-run")
    assert (terminal.code, terminal.errors) == (0, "")

    async def unimplemented(_client: Client) -> None:
        raise UnsupportedError("no such method")

    monkeypatch.setattr(Client, "backlogs", unimplemented)
    await terminal.type("cancel", "--text", "acme", "--dry-run")
    assert (terminal.code, "too old to search" in terminal.errors) == (0, True)


async def test_a_bulk_cancel_says_what_a_silent_worker_may_have_started(serve, capsys) -> None:
    """The exit code tells a script that ready tasks are left."""
    terminal = Terminal(await serve("[[pools]]\nname = 'default'\nlease_ttl_s = 3600"), capsys)
    for _ in range(4):
        await terminal.edge.submit()
    worker = await terminal.edge.worker(protocol_version=8, prefetch=1)
    await worker.complete(1, *await worker.leases(1))
    await worker.leases(2)
    said = await terminal.type("cancel", "--status=ready", "--yes")
    assert said.startswith("1 of 2 cancelled\n1 refused; their worker does not answer")
    assert terminal.code == 5


@pytest.mark.parametrize("line", ["cancel", "delete", "redrive", "reschedule --priority=low"])
async def test_no_match_needs_no_confirmation(terminal: Terminal, line: str) -> None:
    """The answer is the same as with `--yes`."""
    words = (*line.split(), "--key", "absent")
    assert "0 of 0" in await terminal.type(*words), terminal.errors
    assert (terminal.code, terminal.errors) == (0, "")
    assert await terminal.ask(*words) == await terminal.ask(*words, "--yes")


@pytest.mark.parametrize(
    ("overlap", "warning"),
    [("skip", "come due"), ("queue_on_success", "end as skipped"), ("queue", ""), ("allow", "")],
)
async def test_a_backfill_warns_of_skips(terminal: Terminal, overlap: str, warning: str) -> None:
    """Also in a dry run. If it creates nothing, it warns only of a stopped schedule."""
    await terminal.type("schedules", "put", "s", "0 0 29 2 *", "pay", "--overlap", overlap)
    await terminal.type("cancel", (await terminal.ask("schedules", "trigger", "s"))["task_id"])
    words = ("schedules", "backfill", "s", "2020-01-01", "2021-01-01")
    for options in ["--dry-run"], []:
        assert await terminal.ask(*words, *options) == {"created": 1}
        assert warning in terminal.errors if warning else "skip" not in terminal.errors
    assert await terminal.ask(*words) == {"created": 0}
    assert "redrive" in terminal.errors if overlap == "queue_on_success" else not terminal.errors


@pytest.mark.parametrize("repair", [(), ("schedules", "resume", "s", "--repair-chain")])
async def test_schedule_commands_warn_of_a_broken_chain(terminal: Terminal, repair) -> None:
    """Their answers would otherwise suggest that the schedule runs."""
    put = ("schedules", "put", "s", "0 0 29 2 *", "pay", "--overlap", "queue_on_success")
    await terminal.type(*put)
    await terminal.type("cancel", (await terminal.ask("schedules", "trigger", "s"))["task_id"])
    for is_broken in True, False:
        for command in "trigger s", "resume s", "next s", "list":
            await terminal.ask("schedules", *command.split())
            assert ("end as skipped" in terminal.errors) == is_broken, command
        await terminal.type(*(repair or put))


async def test_lost_workers_name_a_leader_that_records_none(
    terminal: Terminal, monkeypatch
) -> None:
    """Its empty list does not mean that no worker was lost."""
    assert (await terminal.ask("workers", "--lost"), terminal.errors) == ([], "")
    servers = Client.servers

    async def mixed(client: Client) -> list:
        (new,) = await servers(client)
        old = replace(new, version="0.5.1", name="port-1")
        return [new, old, replace(old, name="port-2", leader=False)]

    monkeypatch.setattr(Client, "servers", mixed)
    assert await terminal.ask("workers", "--lost") == []
    assert "too old to list lost workers: port-1\n" in terminal.errors


async def test_an_interrupted_backfill_says_what_it_created(serve, capsys, monkeypatch) -> None:
    """Its schedule is removed between two calls."""
    backfill = Client.backfill_schedule

    async def then_remove(client, name, *args, **options):
        done = await backfill(client, name, *args, **options)
        await client.remove_schedule(name)
        return done

    monkeypatch.setattr(Client, "backfill_schedule", then_remove)
    terminal = Terminal(await serve("[limits]\nbackfill_max = 2"), capsys)
    await terminal.type("schedules", "put", "s", "0 0 29 2 *", "pay", "--overlap", "allow")
    await terminal.type("schedules", "backfill", "s", "2010-01-01", "2021-01-01")
    assert terminal.code
    assert "2 created" in terminal.errors
