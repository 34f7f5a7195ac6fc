"""A schedule's bounds, read with less precision than they are stored with."""

from cronoq._proto import admin_pb2
from cronoq.client._admin import fill_timing, read_schedule_spec


def test_a_round_trip_keeps_an_interval_in_place() -> None:
    """The server rounds a start up to the millisecond, so rounding it down would move the keys."""
    start, hour = 1_800_000_000 * 10**9, 3600 * 10**9
    stored = admin_pb2.RecurringRequest(
        every_s=3600, start_unix_ns=start + 1, end_unix_ns=start + hour + 1
    )
    again = admin_pb2.RecurringRequest()
    fill_timing(again, read_schedule_spec(stored))
    assert (again.start_unix_ns, again.end_unix_ns) == (start + 1000, start + hour + 1000)
