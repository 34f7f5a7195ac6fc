"""The benchmark of logs and live output runs."""

from tests.bench.test_benchmarks import bench, result_of


def test_chunks_reach_their_readers() -> None:
    """Only loads with readers have a delay."""
    sizes = ("--lines", "100", "--streams", "10", "--seconds", "0.2", "--warm-up", "0")
    rows = result_of(bench("live", *sizes))["rows"]

    assert [row["chunk_p99_ms"] is not None for row in rows] == [False, False, True, True, True]


def test_chat_users_get_whole_answers() -> None:
    """The benchmark fails if one does not."""
    (row,) = result_of(bench("chat", "--users", "10", "--seconds", "0.6"))["rows"]

    assert row["tokens_per_s"] > 0
