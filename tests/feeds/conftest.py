"""Servers whose logs are stored without delay."""

import pytest

from cronoq_server.feeds import service
from tests.api.conftest import edge, web  # noqa: F401 (fixtures)


@pytest.fixture(autouse=True)
def _store_at_once(monkeypatch):
    monkeypatch.setattr(service, "STORE_EVERY_S", 0.001)
