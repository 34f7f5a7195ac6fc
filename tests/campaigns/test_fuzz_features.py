"""A short form of the fuzz campaign's parts for steps, sequences, columns and the outbox."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.fuzz import PARTS, Report, fill_budget, server_process
from tests.e2e.features.process import install_outbox
from tests.stores.pg import running_cluster


@pytest.mark.long
async def test_malformed_reports_and_rows_do_no_harm(tmp_path: Path) -> None:
    """They reach journals, sequences and the relay while payloads are evicted."""
    report = Report()
    with running_cluster() as cluster:
        await install_outbox(cluster.tcp_url)
        async with server_process(f"sqlite:{tmp_path}/q.db", cluster.tcp_url) as server:
            await fill_budget(server)
            assert server.evicted() > 0
            await PARTS["handlers"](server, 500, 1, report, True)
            await PARTS["outbox"](server, 200, 1, report, True)
            assert [*report.faults, *server.logged_errors()] == []
    assert all(report.used[name] for name in ("journals", "admitted_rows", "refused_rows"))
