"""What a program needs to build or restore a store is importable where it was released."""

import pkgutil

import pytest


@pytest.mark.parametrize(
    "name",
    [
        "pg_session:PostgresSettings",
        "postgres:PostgresStore",
        "raising:raise_store",
        "sqlite:SqliteStore",
        "sqlite_file:SqliteSettings",
        "sqlite_lane:Lane",
    ],
)
def test_a_released_name_resolves(name: str) -> None:
    """Its code may have moved since."""
    assert callable(pkgutil.resolve_name(f"cronoq_server.stores.{name}"))
