"""A directory of logs that cannot be listed does not count as empty."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from cronoq_server import cli
from cronoq_server.feeds.sqlite import SqliteVolumes, directory_of
from cronoq_server.stores.base import Unavailable
from cronoq_server.stores.sqlite.file import SqliteSettings, connect


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A store whose logs are behind a looping link, since permissions do not stop root."""
    path = tmp_path / "queue.db"
    with closing(connect(SqliteSettings(str(path)))):
        directory_of(path).symlink_to(directory_of(path))
    return path


def test_backup_fails(store: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It would otherwise report success without the logs."""
    target = store.with_name("backup.db")
    assert cli.main(["backup", str(target), "--store", f"sqlite:{store}"]) != cli.OK
    assert "queue.db-logs" in capsys.readouterr().err
    assert not target.exists()


async def test_listing_fails(store: Path) -> None:
    """`copy-store` would otherwise move the store without its logs."""
    volumes = SqliteVolumes(str(store), 0)
    try:
        with pytest.raises(Unavailable, match="db-logs"):
            await volumes.sizes()
    finally:
        await volumes.close()


async def test_a_volume_is_set_up_after_a_failed_attempt(tmp_path: Path) -> None:
    """The first connection has neither the table nor `secure_delete`, so it must not be kept."""
    path = str(tmp_path / "queue.db")
    directory_of(path).mkdir()
    file = directory_of(path) / "1.db"
    file.write_bytes(b"not a database" * 100)
    volumes = SqliteVolumes(path, 0)
    try:
        with pytest.raises(Unavailable):
            await volumes.erase([1], [1])
        file.write_bytes(b"")
        await volumes.erase([1], [1])
    finally:
        await volumes.close()
