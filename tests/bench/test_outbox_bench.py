"""The outbox's benchmark runs."""

from tests.bench.test_benchmarks import bench, result_of


def test_the_outbox_is_measured() -> None:
    """Commit rates, latency and the relay's rate."""
    result = result_of(bench("outbox", "--rows", "500", "--seconds", "0.1"))

    assert result.keys() >= {"commits_per_s", "commits_with_submit_per_s", "commit_to_start_ms"}
    assert result["rows_per_s"] > 0
