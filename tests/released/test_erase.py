"""`cronoq erase` of 0.5.1 does not tell the server whom it erases, and still leaves nothing."""

import asyncio
import os
import subprocess
import sys

import pytest

from cronoq import Client
from cronoq.cli.erase import Customer, Erasure
from cronoq_server.runtime.manual_clock import ManualClock
from tests.api.conftest import serving
from tests.api.test_alerts import PATIENT, POOLS, Watch, fail, payloads
from tests.api.web import browsing
from tests.cli.test_cli import Terminal
from tests.figures.test_remembering import file_store, store  # noqa: F401 (fixtures)
from tests.released.sources import LATEST, released_path, released_tree
from tests.released.test_versions import downgraded
from tests.sharding.conftest import sharded
from tests.store_copy.conftest import cluster  # noqa: F401 (a fixture)

QUOTA = """[[resources]]
name = 'quota'
kind = 'token_bucket'
rate = 0.0001
burst = 9
per_value = true
"""
NAMES = ("annabel", "bertram")


async def fail_one(edge, client, name, message=""):
    """Fails a task that leaves its customer's name everywhere."""
    needs = {f"quota:{name}": 1}
    task = await client.submit("mail", tenant=name, tags={"customer": name}, resources=needs)
    await fail(edge, "default", message or f"{name} has no address")
    return task


async def shown(edge, client, name):
    """Whether the errors, the tenants and the buckets show a name."""
    async with browsing(edge) as web:
        tenants = (await web.get("/v1/load")).json()["tenants"]
    places = await client.errors(), tenants, list(await client.resources(f":{name}"))
    return [name in repr(place) for place in places]


async def erase_as_released(edge, option):
    """Runs the released command, which must succeed."""
    program = "import sys; from cronoq.cli import main; sys.exit(main())"
    env = {"PYTHONPATH": released_path(LATEST), "CRONOQ_ENDPOINT": str(edge.server.address)}
    command = [sys.executable, "-c", program, "erase", option, "--yes", "--json"]
    said = await asyncio.to_thread(subprocess.check_output, command, env=os.environ | env)
    assert b"also_removed" not in said, "that is the current command"


@pytest.mark.parametrize("option", ["--tenant=annabel", "--tag=customer=annabel"])
async def test_the_released_command_leaves_nothing(store, option, tmp_path):  # noqa: F811
    """The other customer and all counts stay, also for the next leader."""
    clock, config = ManualClock(), POOLS + QUOTA + PATIENT.replace("[store]\n", store)
    async with serving(config, clock=clock) as edge, Client(str(edge.server.address)) as client:
        for name in reversed(NAMES):
            for message in ["", "", "", "", "the mail is down"]:
                await fail_one(edge, client, name, message)
        assert "annabel" in repr(await Watch(edge, clock, "after_s = 0").after(1))
        await fail(edge, "alerts", "the chat is down")
        failed = sum(group.failed for group in (await client.errors()).groups)
        await erase_as_released(edge, option)
        assert [await shown(edge, client, name) for name in NAMES] == [[False] * 3, [True] * 3]
        assert await payloads(edge) == []
        assert sum(group.failed for group in (await client.errors()).groups) == failed
        assert not (await client.scrub(rewrite=False)).also_removed
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not [path for path in files if b"annabel" in path.read_bytes()]
    async with serving(config, clock=clock) as edge, Client(str(edge.server.address)) as client:
        assert not any(await shown(edge, client, "annabel"))


async def test_only_a_scrub_without_a_customer_reaches_other_customers(capsys):
    """It says what it has removed and left, and refills no bucket."""
    clock, config = ManualClock(), POOLS + QUOTA + PATIENT
    async with serving(config, clock=clock) as edge, Client(str(edge.server.address)) as client:
        await fail_one(edge, client, "annabel")
        await client.delete(await fail_one(edge, client, "bertram"))
        await Terminal(edge, capsys).ask("erase", "--tenant=annabel", "--yes")
        assert [await shown(edge, client, name) for name in NAMES] == [[False] * 3, [True] * 3]
        await fail_one(edge, client, "carla")
        await Watch(edge, clock, "after_s = 0").after(1)
        left = await client.scrub()
        assert ["has not been delivered" in line for line in left] == [True]
        assert list(left.also_removed) == [
            "error texts of kind mail in pool default: 1, which may have hit others too",
            "statistics of tenants without tasks: 1",
            "stored levels of token buckets without tasks: 1",
        ]
        assert not any(await shown(edge, client, "bertram"))
        await fail_one(edge, client, "bertram")
        tokens = {one.name: int(one.tokens) for one in await client.resources(":bertram")}
        assert tokens["quota:bertram"] == 7


async def test_a_scrub_that_only_frees_space_keeps_the_history(store):  # noqa: F811
    """It cannot be combined with an erasure."""
    clock, config = ManualClock(), POOLS + QUOTA + PATIENT.replace("[store]\n", store)
    async with serving(config, clock=clock) as edge, Client(str(edge.server.address)) as client:
        await client.delete(await fail_one(edge, client, "bertram"))
        assert not await client.scrub(keep_history=True)
        async with browsing(edge) as web:
            order = {"keep_history": True}
            assert (await web.post("/v1/scrub", json=order)).json()["also_removed"] == []
            refused = await web.post("/v1/scrub", json=order | {"erased_tenants": ["bertram"]})
        assert refused.status_code == 400
        assert await shown(edge, client, "bertram") == [True] * 3


async def test_an_erasure_falls_back_for_a_released_server(monkeypatch):
    """It cannot be told the customer, whether the command asks it or another shard does."""
    monkeypatch.setattr("cronoq_server.app.__version__", "0.5.1")
    async with (
        sharded() as shards,
        downgraded(shards, released_tree(LATEST)),
        Client(shards.endpoint("gpu")) as direct,
        Client(shards.endpoint("cpu")) as routed,
    ):
        report = await Erasure(direct, Customer("annabel", {})).erase(rewrite=True)
        assert (report.left, report.warning) == ([], "")
        (left,) = await routed.scrub(erased_tenants=["annabel"])
        assert left.startswith("shard gpu: ")
        assert not await routed.scrub(keep_history=True)  # It never removes any.


async def test_an_old_shard_is_not_asked_to_erase_in_a_new_one(capsys):
    """It would name nobody, which removes other customers' history and leaves the keys.

    Dry runs predict that, and the old shard's refusal of a release.
    """
    async with (
        sharded() as shards,
        downgraded(shards, released_tree(LATEST)),
        Client(shards.endpoint("gpu")) as old,
        Client(shards.endpoint("cpu")) as new,
    ):
        await new.submit("mail", tenant="annabel")
        report = await Erasure(old, Customer("annabel", {})).erase(rewrite=False)
        assert ["upgraded shard" in line for line in report.left] == [True]
        assert (await Erasure(old, Customer("annabel", {})).count()).left == report.left
        assert (await Erasure(new, Customer("annabel", {})).count()).left == []
        report = await Erasure(new, Customer("annabel", {})).erase(rewrite=False)
        assert report.counts["tasks"] == 1
        me = Terminal(shards.edges["cpu"], capsys)
        for pool in ("llm", "mail", "site"):
            task = await new.submit("mail", pool=pool)
            await me.type("cancel", str(task.id), "--release", "--dry-run")
            predicted = me.code
            await me.type("cancel", str(task.id), "--release")
            assert (predicted, me.code != 0) == (me.code, pool == "llm")


async def test_what_a_released_server_keeps_is_reported(monkeypatch):
    """Keys fail the run, also if only its first round saw them. Tasks without one get a warning."""
    monkeypatch.setattr("cronoq_server.app.__version__", "0.5.1")
    async with (
        sharded() as shards,
        downgraded(shards, released_tree(LATEST)),
        Client(shards.endpoint("gpu")) as old,
    ):
        await old.submit("mail", tenant="annabel", key="annabel-1")
        await old.submit("mail", tenant="bertram", deps=["annabel-1"])
        assert "keys" in (await Erasure(old, Customer("annabel", {})).count()).warning
        report = await Erasure(old, Customer("annabel", {})).erase(rewrite=False)
        assert [line.partition(":")[0] for line in report.left] == ["keys"]
        report = await Erasure(old, Customer("bertram", {})).erase(rewrite=False)
        assert (report.counts["tasks"], report.left) == (1, [])
        assert "change of leader" in report.warning
