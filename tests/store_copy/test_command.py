"""The command of docs/stores.md, and its flags."""

from __future__ import annotations

from pathlib import Path

import pytest

from cronoq_server import cli
from tests.api.conftest import serving
from tests.deploy.test_operations import blocks, shell
from tests.store_copy.conftest import Move
from tests.stores.pg import Cluster


async def test_the_command_of_the_manual(move: Move, cluster: Cluster, tmp_path: Path) -> None:
    """It reports its progress."""
    async with serving(move.source) as edge:
        task = await edge.submit()
    (command,) = blocks("Moving from SQLite to PostgreSQL")
    output = await shell(command, tmp_path, DATABASE_URL=cluster.url)
    assert output.splitlines()[:2] == ["tasks copied: 1", "tasks verified: 1"]
    async with serving(f"[store]\nkind = 'postgres'\nurl = '{cluster.url}'\n") as edge:
        await edge.status(task)


async def test_a_shard_keeps_its_number(move: Move, cluster: Cluster, tmp_path: Path) -> None:
    """The configured store is the source, and the shard names the schema."""
    shards = "[[shards]]\nname = 'eu'\nnumber = 200\npools = ['default']\n"
    shards += "endpoint = 'http://127.0.0.1:1'\n"
    source = move.source.replace("queue.db", "{shard}.db") + shards
    async with serving(f"shard = 'eu'\n{source}") as edge:
        task = await edge.submit()
    (tmp_path / "cronoq.toml").write_text(source)
    command = f"cronoq-server copy-store --to '{cluster.url}'"
    with pytest.raises(AssertionError, match="belongs to shard 200"):
        await shell(f"{command} --from sqlite:eu.db", tmp_path)
    assert "cronoq_eu" in await shell(f"{command} --config cronoq.toml --shard eu", tmp_path)
    target = f"shard = 'eu'\n[store]\nkind = 'postgres'\nurl = '{cluster.url}'\n{shards}"
    async with serving(target) as edge:
        await edge.status(task)
        assert await edge.submit() > task


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--to", "postgres:///q?host=/nonexistent"], 2, "--from: must name a sqlite store"),
        (["--from", "sqlite:absent.db", "--to", "sqlite:b.db"], 2, "--to: must name a postgres"),
        (
            ["--from", "sqlite:absent.db", "--to", "postgres:///q?host=/nonexistent"],
            1,
            "absent.db cannot",
        ),
    ],
)
def test_wrong_stores_are_named(
    arguments: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Before anything is connected to or created."""
    assert cli.main(["copy-store", *arguments]) == code
    assert message in capsys.readouterr().err
    assert not Path("absent.db").exists()
