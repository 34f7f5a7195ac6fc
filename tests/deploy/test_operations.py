"""The commands of the operations guide work on running servers."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from cronoq_server._proto import tasks_pb2
from tests.api.conftest import serving
from tests.api.web import browsing, watching
from tests.feeds.writer import LOG, block, read_all, running
from tests.stores.pg import Cluster, find_programs
from tools.check_text import ROOT

GUIDE = ROOT / "docs/operations.md"
SOURCE = ROOT / "server/src"


def blocks(heading: str) -> list[str]:
    """The commands below a heading, in order."""
    text = (ROOT / "docs/stores.md").read_text(encoding="utf-8").split(f"## {heading}\n")[1]
    found = re.findall(r"```sh\n(.*?)```", re.split(r"\n##+ ", text)[0], re.DOTALL)
    assert found, heading
    return found


async def shell(commands: str, directory: Path, **environment: str) -> str:
    """Runs commands as a reader would, with the programs of this tree; returns the output."""
    programs = directory / "programs"
    programs.mkdir(exist_ok=True)
    server = programs / "cronoq-server"
    server.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m cronoq_server "$@"\n')
    server.chmod(0o755)
    path = f"{programs}:{find_programs()}:{os.environ['PATH']}"
    done = await asyncio.to_thread(
        subprocess.run,
        ["bash", "-eu", "-c", commands],
        cwd=directory,
        env={**os.environ, "PATH": path, **environment},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def backup_modes(directory: Path) -> dict[str, int]:
    """The permissions of everything that a backup wrote."""
    written = [*directory.glob("backup.db*"), *directory.glob("backup.db*/*")]
    return {path.name: path.stat().st_mode & 0o777 for path in written}


class Visit(NamedTuple):
    """What one run of a server gave out."""

    task_id: int
    cursor: str


async def visit(configuration: str) -> Visit:
    """Serves, submits a task, and takes the cursor of a watch."""
    async with serving(configuration) as edge, browsing(edge) as web:
        task_id = await edge.submit(kind="visit")
        async with watching(web) as watch:
            return Visit(task_id, (await watch.next()).cursor)


async def is_known(configuration: str, cursor: str, *ids: int) -> tuple[str, list[int]]:
    """What a watch with a cursor hears first, and which of these tasks are there."""
    async with serving(configuration) as edge, browsing(edge) as web:
        there = [number for number in ids if (await web.get(f"/v1/tasks/{number}")).is_success]
        async with watching(web, cursor=cursor) as watch:
            event = await watch.next()
        return event.reported["error"]["reason"] if event.kind == "error" else event.kind, there


async def test_sqlite_back_up_and_restore(tmp_path: Path) -> None:
    """Backed up while it serves; restored, it knows the older task and takes no old cursor."""
    back_up, restore = blocks("A SQLite file")
    configuration = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    configuration += "[[pools]]\nname = 'default'\n[[pools]]\nname = 'logged'\n"
    async with serving(configuration) as edge:
        kept = await edge.submit(kind="kept")
        logged, writer = await running(edge, "logged")
        await writer.send(block(logged, LOG, 1, ["a line"]))
        await edge.server.api.backend.figures.recorder.write()
        assert (await shell(back_up, tmp_path)).split()[0] == "backup.db"
        with pytest.raises(AssertionError, match=r"backup\.db exists"):
            await shell(back_up, tmp_path)
    (volume,) = (tmp_path / "queue.db-logs").glob("*.db")
    assert backup_modes(tmp_path) == {
        "backup.db-figures": 0o600,
        "backup.db": 0o600,
        "backup.db-logs": 0o700,
        volume.name: 0o600,
    }
    lost = await visit(configuration)
    assert await is_known(configuration, lost.cursor, kept, lost.task_id) == (
        "bookmark",
        [kept, lost.task_id],
    )
    assert "epoch 1 -> 4097" in await shell(restore, tmp_path)
    new = await visit(configuration)
    assert new.task_id > lost.task_id
    assert await is_known(configuration, lost.cursor, kept, lost.task_id, new.task_id) == (
        "cursor_unknown",
        [kept, new.task_id],
    )
    assert (await is_known(configuration, new.cursor))[0] == "bookmark"
    async with serving(configuration) as edge:
        assert await read_all(edge, logged) == ["a line"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("backup.db", "not a memory store"),
        ("backup.db --store sqlite:absent.db", "no such store"),
        ("backup.db --store sqlite:text.db", "not a database"),
    ],
)
async def test_a_failed_backup_leaves_nothing(tmp_path: Path, arguments: str, message: str) -> None:
    """Not even an empty store where the source should be."""
    (tmp_path / "text.db").write_text("not a database" * 100)
    with pytest.raises(AssertionError, match=f"no backup was made: .*{message}"):
        await shell(f"cronoq-server backup {arguments}", tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["programs", "text.db"]


async def test_the_file_shrinks(tmp_path: Path) -> None:
    """And is still a store."""
    file = tmp_path / "queue.db"
    configuration = f"[store]\nkind = 'sqlite'\npath = '{file}'\n"
    async with serving(configuration) as edge:
        kept, large = await edge.submit(), await edge.submit(payload=os.urandom(2_000_000))
        await edge.tasks.Cancel(tasks_pb2.CancelRequest(task={"id": large}))
        await edge.tasks.Delete(tasks_pb2.DeleteRequest(task={"id": large}))
    assert file.stat().st_size > 2_000_000
    await shell(*blocks("Shrinking a SQLite file"), tmp_path)
    assert file.stat().st_size < 500_000
    async with serving(configuration) as edge:
        await edge.status(kept)


async def test_postgres_back_up_and_restore(tmp_path: Path, cluster: Cluster) -> None:
    """The same with a dump, restored into another database."""
    back_up, restore, _ = blocks("A PostgreSQL schema")
    original, restored = (
        cluster.url.replace("/postgres?", f"/{name}?") for name in ("original", "restored")
    )
    for name in ("original", "restored"):
        await shell(f'psql --quiet --command="CREATE DATABASE {name}" "{cluster.url}"', tmp_path)
    configuration = f"[store]\nkind = 'postgres'\nurl = '{original}'\n"
    async with serving(configuration) as edge:
        kept = await edge.submit(kind="kept")
        await shell(back_up, tmp_path, DATABASE_URL=original)
    lost = await visit(configuration)
    assert "epoch 1 -> 4097" in await shell(restore, tmp_path, RESTORED_URL=restored)
    anew = configuration.replace(original, restored)
    assert await is_known(anew, lost.cursor, kept, lost.task_id) == ("cursor_unknown", [kept])


async def test_postgres_restore_beside_an_application(tmp_path: Path, cluster: Cluster) -> None:
    """The store goes back, and the application's table stays."""
    back_up, _, restore = blocks("A PostgreSQL schema")
    url = cluster.url.replace("/postgres?", "/application?")
    await shell(f'psql -c "CREATE DATABASE application" "{cluster.url}"', tmp_path)
    await shell(f'psql -c "CREATE SCHEMA cronoq" "{url}"', tmp_path)
    configuration = f"[store]\nkind = 'postgres'\nurl = '{url}'\nschema = 'cronoq'\n"
    async with serving(configuration) as edge:
        kept = await edge.submit(kind="kept")
        await shell(f"{back_up.strip()} --schema=cronoq", tmp_path, DATABASE_URL=url)
    lost = await visit(configuration)
    await shell(f'psql -c "CREATE TABLE public.orders AS SELECT 7" "{url}"', tmp_path)
    await shell(restore, tmp_path, DATABASE_URL=url)
    known = await is_known(configuration, lost.cursor, kept, lost.task_id)
    assert known == ("cursor_unknown", [kept])
    assert await shell(f'psql -Atc "TABLE orders" "{url}"', tmp_path) == "7\n"
    await shell(f"{back_up.strip()} --exclude-schema='*'", tmp_path, DATABASE_URL=url)
    with pytest.raises(AssertionError, match="cronoq_segments"):
        await shell(restore, tmp_path, DATABASE_URL=url)
    assert await is_known(configuration, lost.cursor, kept, lost.task_id) == known


async def test_raising_says_what_is_in_the_way(tmp_path: Path) -> None:
    """A server that leads is not robbed of its store, and nothing is changed."""
    configuration = f"[store]\nkind = 'sqlite'\npath = '{tmp_path / 'queue.db'}'\n"
    async with serving(configuration) as edge:
        with pytest.raises(AssertionError, match="nothing was changed: a leader holds this store"):
            await shell("cronoq-server raise-epoch --store sqlite:queue.db", tmp_path)
        await edge.submit(kind="goes_on")


def test_actions_of_the_guide_are_those_of_the_code() -> None:
    """An operator may alert on each of them."""
    table = (ROOT / "docs/reference/log-actions.md").read_text(encoding="utf-8")
    rows = [line.split("|")[1] for line in table.splitlines() if line.startswith("| `")]
    documented = {name for row in rows for name in re.findall(r"`(\w+)`", row)}
    code = "".join(path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py"))
    written = set(re.findall(r'(?:"action":|logging\.[A-Z]+,)\s+"(\w+)"', code))
    written.update(*re.findall(r'action = "(\w+)" if .* else "(\w+)"', code))
    assert documented == written - {"retry"}  # the action in an example of a bulk call
    assert len(documented) > 20


async def test_epoch_of_a_shard_is_raised(tmp_path: Path) -> None:
    """The command opens the store of the shard that it is given."""
    text = (
        f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/{{shard}}.db'\n"
        "[[shards]]\nname = 'a'\nnumber = 3\npools = ['default']\n"
        "endpoint = 'http://127.0.0.1:22500'\n"
    )
    (tmp_path / "cronoq.toml").write_text(text)
    async with serving(f"shard = 'a'\n{text}") as edge:
        before = await edge.submit()
    await shell("cronoq-server raise-epoch --config cronoq.toml --shard a", tmp_path)
    async with serving(f"shard = 'a'\n{text}") as edge:
        assert await edge.submit() >= before + 2**36
