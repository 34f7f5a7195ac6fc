"""A schedule's time zone, given as an object."""

from datetime import UTC, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from cronoq import Client, Cron, ScheduleSpec, TaskSpec
from cronoq.errors import InvalidFieldError


@pytest.mark.parametrize(("zone", "name"), [(ZoneInfo("Asia/Tokyo"), "Asia/Tokyo"), (UTC, "UTC")])
async def test_a_zone_stands_for_its_name(zone, name):
    """A declared schedule is compared with the stored one, which has the name."""
    assert Cron(cron="@daily", tz=zone) == Cron(cron="@daily", tz=name)
    spec = ScheduleSpec(name="s", cron="@daily", template=TaskSpec("job"), tz=zone)
    assert Client()._schedule_request(spec).tz == name


def test_a_zone_without_an_iana_name_is_refused():
    """This offset is not the zone CET, which has summer time."""
    with pytest.raises(InvalidFieldError, match="tz"):
        Cron(cron="@daily", tz=timezone(timedelta(hours=1), "CET"))
