"""Gives each task working database connections."""

from __future__ import annotations

from django import db
from django.conf import settings


def close_dead_connections() -> None:
    """Also those that the database has closed: a worker may be idle for hours."""
    db.close_old_connections()
    for connection in db.connections.all(initialized_only=True):
        if connection.connection is not None and not connection.is_usable():
            connection.close()
    # Between tasks, pooled connections belong to no thread.
    for alias, database in settings.DATABASES.items():
        if database.get("OPTIONS", {}).get("pool") and db.connections[alias].vendor == "postgresql":
            pool = getattr(db.connections[alias], "pool", None)
            if pool is not None and not pool.closed:
                pool.check()
