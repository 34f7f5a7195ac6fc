"""The released import path of `cronoq_server.stores.postgres.session`."""

from cronoq_server.stores.postgres.session import (
    PostgresSettings,
    connect,
    lock_key,
    quoted,
    session_name,
)

__all__ = ["PostgresSettings", "connect", "lock_key", "quoted", "session_name"]
