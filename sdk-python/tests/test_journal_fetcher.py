"""The time that a worker gives its journals."""

import queue
from types import SimpleNamespace

from cronoq.errors import UnavailableError
from cronoq.worker import _journal_fetcher


def test_the_time_doubles_after_each_expiry(monkeypatch):
    """WP-50."""
    timeouts, delivered = [], queue.SimpleQueue()
    monkeypatch.setattr(_journal_fetcher, "time", SimpleNamespace(monotonic=lambda: sum(timeouts)))

    def read_stream(_method, _request, timeout):
        timeouts.append(timeout)
        raise UnavailableError("no answer")

    channel = SimpleNamespace(read_stream=read_stream)
    fetcher = _journal_fetcher.JournalFetcher(lambda: channel, delivered.put)
    for _ in range(6):
        fetcher.fetch([SimpleNamespace(lease=1, journal_rows=1, stop=None, wait_stop=bool)])
        delivered.get()
    fetcher.close()
    assert timeouts == [20, 40, 80, 160, 320, 320]
