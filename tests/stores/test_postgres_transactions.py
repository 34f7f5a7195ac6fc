"""Many commits of the suite are small enough for one statement. Here all are transactions."""

from __future__ import annotations

import pytest

from cronoq_server.stores.postgres import single_statement
from cronoq_server.testing.store_suite.commits import *  # noqa: F403
from cronoq_server.testing.store_suite.leadership import *  # noqa: F403


@pytest.fixture
def place(postgres, monkeypatch):
    """A fresh schema, where no batch counts as small."""
    monkeypatch.setattr(single_statement, "ROWS_MAX", -1)
    return postgres
