"""Where the logs of each kind of store are kept."""

from __future__ import annotations

from cronoq_server.feeds.archive import Volumes
from cronoq_server.feeds.postgres import PostgresVolumes
from cronoq_server.feeds.sqlite import SqliteVolumes
from cronoq_server.stores import StoreSettings


def volumes_of(store: StoreSettings, high_water: int) -> Volumes | None:
    """The volumes of a store whose highest task id is `high_water`; None = it has no disk."""
    if store.sqlite is not None:
        return SqliteVolumes(str(store.sqlite.path), high_water)
    if store.postgres is not None:
        return PostgresVolumes(store.postgres)
    return None
