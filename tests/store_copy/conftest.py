"""A PostgreSQL server, and a SQLite store to move to it."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import NamedTuple

import pytest

from cronoq_server import config
from cronoq_server.assembly import store_settings
from cronoq_server.store_copy import copy_store
from cronoq_server.store_copy.tasks import Progress
from tests.released.stores.conftest import cluster, restored  # noqa: F401 (fixtures)
from tests.stores.pg import Cluster

_schemas = itertools.count()


class Move(NamedTuple):
    """The configurations of a source and a target."""

    source: str
    target: str

    async def run(self, progress: Progress = lambda *_: None) -> None:
        """Moves the store."""
        file = store_settings(config.parse(self.source)).sqlite
        database = store_settings(config.parse(self.target)).postgres
        assert file is not None
        assert database is not None
        await copy_store(file, database, progress)


def new_target(url: str) -> str:
    """The configuration of a schema that does not exist yet."""
    return f"[store]\nkind = 'postgres'\nurl = '{url}'\nschema = 'copy{next(_schemas)}'\n"


@pytest.fixture
def move(cluster: Cluster, tmp_path: Path) -> Move:  # noqa: F811
    """From `queue.db`, which does not exist yet."""
    return Move(
        f"[store]\nkind = 'sqlite'\npath = '{tmp_path}/queue.db'\n", new_target(cluster.url)
    )
