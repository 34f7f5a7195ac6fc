"""Copies of the recorded stores."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg
import pytest

from tests.released.stores.snapshot import HERE, SCHEMA, configuration
from tests.stores.pg import Cluster, running_cluster

STORES = sorted(file.parent.name for file in HERE.glob("*/expected.json"))
BETWEEN_RELEASES = ("20c6a8f", "bbf8b3b", "3ae96a2", "7be050e7", "9b910f3a", "ad84b3de7")
"""Left to the long run: the released stores pass through the same migrations."""


def cases(names: Iterable[str]) -> list[Any]:
    """Stores as parameters of `restored`."""
    return [
        pytest.param(name, marks=pytest.mark.long if name.endswith(BETWEEN_RELEASES) else ())
        for name in sorted(names)
    ]


class Restored(NamedTuple):
    """A copy of a released store."""

    config: str
    expected: Any


@pytest.fixture(scope="package")
def cluster() -> Iterator[Cluster]:
    """One server for all dumps."""
    with running_cluster() as made:
        yield made


async def load_dump(url: str, schema: str, directory: Path) -> None:
    """Replaces a schema with the dump in a directory."""
    db = await asyncpg.connect(url)
    await db.execute(f"DROP SCHEMA IF EXISTS {schema} CASCADE")
    await db.execute((directory / "dump.sql").read_text("utf-8"))
    await db.close()


@pytest.fixture(params=cases(STORES))
async def restored(request: pytest.FixtureRequest, cluster: Cluster, tmp_path: Path) -> Restored:
    """Each store in turn."""
    directory, kind = HERE / request.param, request.param.partition("-")[0]
    if kind == "sqlite":
        shutil.copytree(directory, tmp_path, dirs_exist_ok=True)
        location = str(tmp_path / "queue.db")
    else:
        location = cluster.url
        await load_dump(location, SCHEMA, directory)
    expected = json.loads((directory / "expected.json").read_text())
    return Restored(configuration(kind, location), expected)
