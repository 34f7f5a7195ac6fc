"""An application's database with an outbox, and servers that relay it."""

import asyncio
import inspect
import json
import uuid
from contextlib import asynccontextmanager

import asyncpg

from cronoq import Client, outbox_text
from cronoq_server.outbox.schema import install_sql
from tests.api.conftest import serving

SUBMIT = "SELECT cronoq_outbox.submit($1)"
SUBMIT_MANY = "SELECT cronoq_outbox.submit($1) FROM generate_series(1, $2)"
POOLS = "[[pools]]\nname = 'default'\n[[pools]]\nname = 'small'\nmax_pending = 1\n"


async def eventually(condition):
    """Polls until a condition, which may be async, holds; returns its value."""
    async with asyncio.timeout(60):
        while True:
            value = condition()
            if value := await value if inspect.isawaitable(value) else value:
                return value
            await asyncio.sleep(0.01)


class Shop:
    """The database: `app` and `relay` have only their grants, `admin` is the superuser."""

    def __init__(self, cluster):
        self.cluster = cluster
        self._connections = []
        self._store = f"store_{uuid.uuid4().hex}"

    async def __aenter__(self):
        self.admin = await self.connect("cronoq")
        if not await self.admin.fetchval("SELECT to_regrole('app')::text"):
            await self.admin.execute(
                "CREATE ROLE app LOGIN; CREATE ROLE relay LOGIN; CREATE ROLE owner;"
                "GRANT CREATE ON DATABASE postgres TO owner"
            )
        await self.admin.execute("DROP SCHEMA IF EXISTS cronoq_outbox CASCADE")
        await self.admin.execute(f"SET ROLE owner; {install_sql(['app'], ['relay'])} RESET ROLE")
        self.app = await self.connect()
        return self

    async def __aexit__(self, *_):
        for connection in self._connections:
            connection.terminate()

    def url(self, role, port=None):
        """The address for a role."""
        return f"postgresql://{role}@127.0.0.1:{port or self.cluster.port}/postgres?sslmode=disable"

    async def connect(self, role="app", port=None):
        """One more connection."""
        self._connections.append(connection := await asyncpg.connect(self.url(role, port)))
        return connection

    def outbox(self, port=None, poll_s=0.01):
        """Its table in a server's configuration."""
        return f"[[outboxes]]\nname = 'shop'\nurl = '{self.url('relay', port)}'\n{poll_s = }\n"

    def store(self):
        """The table of a store in the same database."""
        url = self.url("cronoq")
        return f"[store]\nkind = 'postgres'\nurl = '{url}'\nschema = '{self._store}'\n"

    async def submit(self, kind="job", on=None, **options):
        """Writes one row and returns its key."""
        return await (on or self.app).fetchval(SUBMIT, outbox_text(kind, **options))

    async def submit_many(self, count, **fields):
        """Writes rows in one transaction and returns their keys."""
        return [row[0] for row in await self.app.fetch(SUBMIT_MANY, json.dumps(fields), count)]

    async def count(self, table="tasks"):
        """How many rows wait, or were refused."""
        return await self.admin.fetchval(f"SELECT count(*) FROM cronoq_outbox.{table}")

    async def drained(self, left=0):
        """Waits until only so many rows wait."""
        query = "SELECT count(*) = $1 FROM cronoq_outbox.tasks"
        await eventually(lambda: self.admin.fetchval(query, left))


@asynccontextmanager
async def relaying(config, token=None):
    """A server in this process, and a client of it."""
    async with serving(config) as edge, Client(str(edge.server.address), token=token) as client:
        yield edge, client


async def task_keys(client):
    """The keys of all tasks, in order of admission."""
    return [task.key async for task in client.list()]
