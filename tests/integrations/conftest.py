"""A PostgreSQL and a server that relays its outbox, for programs in other environments."""

import asyncio
import os

import pytest

from cronoq.blocking import Client
from tests.integrations.environments import ROOT
from tests.outbox.rig import Shop
from tests.processes import running_server
from tests.stores.pg import running_cluster

CONFIG = """
server = {{grpc_addr = "127.0.0.1:0", http_addr = "127.0.0.1:0", shutdown_grace_s = 0}}
store = {{kind = "sqlite", path = "{folder}/queue.db", full_sync = false}}
outboxes = [{{name = "shop", url = "{url}", pools = ["default", "idle"], poll_s = 0.02}}]
pools = [
  {{name = "default", retry = {{initial_backoff_s = 0.01}}}},
  {{name = "idle", retry = {{initial_backoff_s = 0.01}}}},
]
"""


async def _install(cluster):
    async with Shop(cluster) as shop:
        await shop.admin.execute("CREATE TABLE orders (id serial PRIMARY KEY, item text NOT NULL)")


@pytest.fixture(scope="session")
def cluster():
    """A database with an outbox and a table of orders."""
    with running_cluster() as made:
        asyncio.run(_install(made))
        yield made


@pytest.fixture(scope="module")
def env(cluster, tmp_path_factory):
    """The environment variables that lead a program to the database and a server."""
    folder = tmp_path_factory.mktemp("server")
    with running_server(CONFIG.format(folder=folder, url=cluster.tcp_url)) as (_, address, _):
        yield os.environ | {
            "CRONOQ_ENDPOINT": address,
            "DATABASE_URL": cluster.tcp_url,
            "PGPORT": str(cluster.port),
            "PYTHONPATH": str(ROOT / "sdk-python/src"),
        }


@pytest.fixture
def client(env):
    """A client of that server."""
    with Client(env["CRONOQ_ENDPOINT"]) as made:
        yield made
