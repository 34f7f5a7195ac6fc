"""The released import path of `cronoq_server.stores.sqlite.file`."""

from cronoq_server.stores.sqlite.file import SqliteSettings, connect

__all__ = ["SqliteSettings", "connect"]
