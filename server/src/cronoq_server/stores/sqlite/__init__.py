"""The SQLite store."""

from cronoq_server.stores.sqlite.file import SqliteSettings
from cronoq_server.stores.sqlite.store import SqliteLeadership, SqliteStore

__all__ = ["SqliteLeadership", "SqliteSettings", "SqliteStore"]
