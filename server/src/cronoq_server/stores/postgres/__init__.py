"""The PostgreSQL store."""

from cronoq_server.stores.postgres.session import PostgresSettings
from cronoq_server.stores.postgres.store import PostgresLeadership, PostgresStore

__all__ = ["PostgresLeadership", "PostgresSettings", "PostgresStore"]
