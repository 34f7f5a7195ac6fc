"""One PostgreSQL for all tests, and a new outbox for each."""

import pytest

from cronoq_server.api.outbox import lookup, tasks
from cronoq_server.outbox import relay
from tests.outbox.rig import Shop
from tests.stores.pg import running_cluster


@pytest.fixture(scope="session")
def cluster():
    """The database server."""
    with running_cluster() as made:
        yield made


@pytest.fixture
async def shop(cluster, monkeypatch):
    """An empty outbox, whose relays reconnect quickly."""
    monkeypatch.setattr(relay, "RECONNECT_S", 0.02)
    async with Shop(cluster) as made:
        yield made


@pytest.fixture
def hold(monkeypatch):
    """Sets how long calls are held for the admission of a row."""

    def set_hold(seconds):
        for module in lookup, tasks:
            monkeypatch.setattr(module, "HOLD_S", seconds)

    return set_hold
