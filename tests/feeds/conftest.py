"""Servers whose logs are stored without delay, and whose feeds never count as idle."""

import pytest

from cronoq_server.api.services import feeds as feed_calls
from cronoq_server.feeds import intake, service
from tests.api.conftest import edge, web  # noqa: F401 (fixtures)


@pytest.fixture(autouse=True)
def _independent_of_time(monkeypatch):
    monkeypatch.setattr(service, "STORE_EVERY_S", 0.001)
    monkeypatch.setattr(feed_calls, "POLL_IDLE_S", 3600)
    monkeypatch.setattr(feed_calls, "ENDED_FOR_S", 3600)
    monkeypatch.setattr(intake, "KEEP_LIVE_S", 0)
    monkeypatch.setattr(service, "RESEND_WAIT_S", 0)
