"""Failovers and restores of PostgreSQL itself, under load.

Each run has a primary, a replica or a backup, servers, a worker and callers of its own. Where
nothing may be lost, the features' load runs beside them. Some runs have two shards, whose stores
are both in the database that fails, or of which the second has a database that stays up.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import sys
import tempfile
import time
import traceback
from asyncio.subprocess import PIPE
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import httpx

import cronoq
from cronoq_server.engine.ids import shard_of
from cronoq_server.stores.forks import COLUMNS, Fork
from tests.campaigns._database_load import Load, running_load
from tests.campaigns._database_servers import Servers, running_servers
from tests.campaigns._summary import Summary, add_save_option
from tests.e2e.backend import Waits
from tests.e2e.features.load import Settings, patiently
from tests.e2e.features.process import features, install_outbox, server_config
from tests.e2e.features.webhook import webhook_address
from tests.e2e.replicas import Group
from tests.stores.pg import Cluster
from tests.stores.pg_pair import Databases, ask, databases, url_of

TIMEOUT_S = 240
SILENCE_MAX_S = 30
"""With default settings. Waiting for a silent host on each connection would take over a minute."""


class Run(NamedTuple):
    """What a fault acts on; `copy` is the replica or the backup, `groups` are those that use it."""

    databases: Databases
    copy: Cluster
    groups: Sequence[Group]
    load: Load
    submits: int


async def promote(run: Run) -> None:
    """The primary crashes, and its replica is promoted."""
    await run.databases.crash()
    await run.databases.promote(run.copy)


async def promote_past_silent_host(run: Run) -> None:
    """The URL's first host stops answering, and the second is promoted."""
    run.databases.freeze()
    await run.databases.promote(run.copy)


async def _lose_a_change_of_leader(run: Run) -> None:
    await run.load.advance(run.submits)
    for group in run.groups:
        leader = await group.leader()
        await leader.kill()
        await group.another(leader)
        await leader.start()
    await run.load.advance(run.submits)


async def promote_lagging(run: Run) -> None:
    """The promoted replica lacks commits of two leaders."""
    await run.databases.fall_behind(run.copy)
    await _lose_a_change_of_leader(run)
    await promote(run)


async def promote_unwitnessed(run: Run) -> None:
    """The same, and every server is restarted too."""
    await run.databases.fall_behind(run.copy)
    await _lose_a_change_of_leader(run)
    servers = [server for group in run.groups for server in group.servers]
    for server in servers:
        await server.kill()
    await promote(run)
    for server in servers:
        await server.start()


async def promote_beside_primary(run: Run) -> None:
    """A replica is promoted while the primary stays writable, and keeps its connections."""
    await run.databases.fall_behind(run.copy)
    await run.load.advance(run.submits)
    leaders = [await group.leader() for group in run.groups]
    await run.databases.promote(run.copy)
    for leader in leaders:
        await leader.wait_for_log("leadership_lost")


async def restore(run: Run) -> None:
    """A point-in-time recovery under running servers."""
    await ask(run.databases.primary, "SELECT pg_create_restore_point('before')")
    await _lose_a_change_of_leader(run)
    await run.databases.recover(run.copy, "before")


async def restore_snapshot_unwitnessed(run: Run) -> None:
    """A snapshot replaces the primary on the same timeline, and every server is restarted."""
    snapshot = await run.databases.base_backup()
    await _lose_a_change_of_leader(run)
    servers = [server for group in run.groups for server in group.servers]
    for server in servers:
        await server.kill()
    await run.databases.replace_by(snapshot)
    for server in servers:
        await server.start()


class Fault(NamedTuple):
    """One kind of failover; `copy` is `synchronous`, `asynchronous` or `backup`.

    `failing` stores are in the database that fails, and `steady` ones in another.
    """

    inject: Callable[[Run], Awaitable[None]]
    copy: str
    lists_hosts: bool = False
    is_witnessed: bool = True
    failing: int = 1
    steady: int = 0
    cause: str = "timeline 1 to 2"


FAULTS = {
    "synchronous": Fault(promote, "synchronous"),
    "silent-host": Fault(promote_past_silent_host, "synchronous", lists_hosts=True),
    "lagging": Fault(promote_lagging, "asynchronous"),
    "lagging-all-restarted": Fault(promote_unwitnessed, "asynchronous", is_witnessed=False),
    "old-primary": Fault(promote_beside_primary, "asynchronous"),
    "old-primary-listed": Fault(promote_beside_primary, "asynchronous", lists_hosts=True),
    "restore": Fault(restore, "backup"),
    "snapshot-all-restarted": Fault(
        restore_snapshot_unwitnessed, "backup", is_witnessed=False, cause="from a snapshot"
    ),
    "shards-synchronous": Fault(promote, "synchronous", failing=2),
    "shards-lagging": Fault(promote_lagging, "asynchronous", failing=2),
    "one-shard-old-primary": Fault(promote_beside_primary, "asynchronous", steady=1),
}


class Report(NamedTuple):
    """The outcome of a run; `silence_s` is its longest time without an acknowledgement."""

    counts: Counter[str]
    silence_s: float
    fork: Fork


async def run_fault(
    fault: Fault, directory: Path, waits: Waits, submits: int, *, servers: int = 3
) -> Report:
    """Injects a fault once, after `submits`; raises if an invariant is violated."""
    async with asyncio.timeout(TIMEOUT_S), databases() as made, AsyncExitStack() as stack:
        address, is_lossless = url_of(made.address.port), fault.copy == "synchronous"
        await install_outbox(address)
        if fault.copy == "backup":
            copy = await made.base_backup()
        else:
            copy = await made.replica(is_synchronous=is_lossless)
        url = url_of(made.primary.port, copy.port) if fault.lists_hosts else address
        urls = [url] * fault.failing
        if fault.steady:
            urls.append((await stack.enter_async_context(databases())).primary.tcp_url)
        timing = f"lock_poll_s = {waits.lock_poll}\nkeepalive_s = {waits.keepalive}\n"
        stores = [f'kind = "postgres"\nurl = "{each}"\n{timing}' for each in urls]
        count = servers if len(stores) == 1 else 2
        webhook = webhook_address()
        started = running_servers(directory, stores, count, server_config(url, webhook))
        deployed = await stack.enter_async_context(started)
        try:
            beside = None
            if is_lossless:
                metrics = [server.metrics_url for server in deployed.processes]
                settings = Settings([deployed.address], metrics, address, webhook, str(submits))
                beside = await stack.enter_async_context(features(settings))
            async with running_load(deployed.address, address, deployed.pools) as load:
                await load.advance(submits)
                injected = time.monotonic()
                await fault.inject(Run(made, copy, deployed.groups[: fault.failing], load, submits))
                await load.advance(2 * submits)
                silence_s = load.longest_silence(injected)
                lost = await load.check()
            counts = await beside.check() if beside else Counter()
            fork = await _check_records(fault, made.primary, lost)
            allowed = 0 if is_lossless else fault.failing
            assert load.lost_watches <= allowed, "a watch was refused without need"
            await _check_notices(deployed, 0 if is_lossless else fault.failing, fault.cause)
            assert all(one.is_up for one in deployed.processes), "a server has ended by itself"
        except BaseException as error:
            for server in deployed.processes:
                error.add_note(server.log_tail())
            raise
        counts.update(tasks=len(load.acknowledged), lost=len(lost), lost_watches=load.lost_watches)
        counts.update(repeated_numbers=load.repeated_numbers)
        return Report(counts, silence_s, fork)


async def _check_records(fault: Fault, primary: Cluster, lost: list[int]) -> Fork:
    """Each shard knows its own loss, and a steady one has none; returns the first one's fork."""
    if fault.failing + fault.steady == 1:
        return await _check_record(fault, primary, "public", lost)
    assert all(shard_of(task_id) <= fault.failing for task_id in lost), "a steady shard lost tasks"
    found = [
        await _check_record(fault, primary, f"cronoq_s{n}", [i for i in lost if shard_of(i) == n])
        for n in range(1, fault.failing + 1)
    ]
    return found[0]


async def _check_record(fault: Fault, primary: Cluster, schema: str, lost: list[int]) -> Fork:
    """The store has one fork, which describes what the callers lost."""
    select = f"SELECT {COLUMNS} FROM {schema}.cronoq_forks"
    (row,) = await ask(primary, f"SELECT array_agg(forks) FROM ({select}) forks")
    fork = Fork.of_row(row)
    if fault.copy == "synchronous":
        assert not lost, f"{len(lost)} acknowledged tasks are lost"
        assert not fork.loss, f"a false alarm: {fork.loss}"
        return fork
    assert fork.kept_id < lost[0] <= lost[-1] < fork.first_id
    if fault.is_witnessed:
        assert lost[-1] <= fork.lost_id
        assert fork.lost_tasks >= len(lost) / 2  # a killed leader takes its last moments along
    else:
        assert fork.is_doubtful
    return fork


async def _check_notices(deployed: Servers, losses: int, cause: str) -> None:
    """Log, metric and `servers --check` tell of a loss in each of the first shards, and only so."""
    for index, group in enumerate(deployed.groups):
        leader = await group.leader()
        if index < losses:
            await leader.wait_for_log("store_lost_commits", "store_unverified")
        else:
            assert not any(server.times("store_lost_commits") for server in group.servers)
        async with httpx.AsyncClient(trust_env=False) as http:
            metrics = (await http.get(leader.metrics_url)).text
        assert f"cronoq_store_losses {float(index < losses)}" in metrics
    address = deployed.address
    async with cronoq.Client(address) as client:
        while True:
            found = await patiently(client.servers)
            ready = {one.shard for one in found if not (one.leader or one.blocker)}
            if len(ready) == len(deployed.groups):
                break
            await asyncio.sleep(0.2)
    command = (
        Path(sys.executable).with_name("cronoq"),
        "--endpoint",
        address,
        "servers",
        "--check",
    )
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE)
    _, warnings = await process.communicate()
    assert process.returncode == bool(losses), warnings
    assert warnings.count(cause.encode()) == losses, warnings


def main(arguments: list[str]) -> int:
    """Returns 1 if an invariant was violated."""
    parser = argparse.ArgumentParser(prog="./justw campaign database", description=__doc__)
    parser.add_argument("--only", choices=FAULTS, action="append")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each fault")
    parser.add_argument("--seed", type=int, default=1, help="decides the moments")
    add_save_option(parser)
    options = parser.parse_args(arguments)
    logging.disable(logging.WARNING)  # lost connections are intended
    summary, rng = Summary("database", "postgres"), random.Random(options.seed)
    for name in (options.only or list(FAULTS)) * options.rounds:
        with tempfile.TemporaryDirectory(prefix="cronoq-database-") as directory:
            try:
                work = run_fault(FAULTS[name], Path(directory), Waits(), rng.randint(40, 120))
                counts, silence_s, fork = asyncio.run(work)
                assert silence_s < SILENCE_MAX_S, f"no submit went through for {silence_s:.0f} s"
            except Exception:  # noqa: BLE001 - the other runs go on
                summary.failures += 1
                print(f"BROKEN: {name}\n{traceback.format_exc()}", flush=True)
                continue
        summary.faults[name] += 1
        summary.counts.update(counts)
        print(
            f"{name}: {counts['tasks']} tasks, {counts['lost']} lost, silent for "
            f"{silence_s:.1f} s; {fork.loss or 'no alarm'}",
            flush=True,
        )
    return summary.finish(saves=options.save)
