"""What needs attention names the right cause, and counts the right tasks."""

import pytest

from cronoq import Client, Overlap, ScheduleSpec, TaskSpec
from cronoq_server._proto import admin_pb2
from cronoq_server.api.attention import alerts, conditions, survey
from cronoq_server.engine import SECOND
from tests.api.conftest import serving
from tests.api.test_insight import miss
from tests.sharding.conftest import POOLS, sharded


@pytest.mark.parametrize(
    ("size", "smaller"),
    [
        ("permits = 9", {"permits": 3}),
        ("kind = 'token_bucket'\nrate = 1\nburst = 9", {"burst": 3}),
    ],
)
async def test_a_resource_that_cannot_fit_a_task_is_too_small(size, smaller):
    """It is also listed for the pool whose tasks lack it, and for no other."""
    pools = "[[pools]]\nname = 'large'\n[[pools]]\nname = 'small'\n"
    config = f"{pools}[[resources]]\nname = 'quota'\n{size}\n"
    async with serving(config) as edge, Client(str(edge.server.address)) as client:

        async def used_up(**scope):
            items = (await client.attention(**scope)).items
            return [item.count for item in items if item.condition == "resource_used_up"]

        await client.submit("translate", pool="large", resources={"quota": 4})
        await client.submit("translate", pool="small", resources={"quota": 3})
        assert await used_up() == []
        await client.set_resource("quota", **smaller)
        assert await used_up() == [2]
        assert (await used_up(pool="large"), await used_up(pool="small")) == ([1], [])
        (item,) = (one for one in (await client.attention()).items if one.name == "quota")
        assert item.title == "Resource quota is too small"
        assert "at most 3 " in item.detail


@pytest.mark.parametrize(
    "figures",
    [
        {"kind": "semaphore", "permits": 3, "held": 1},
        {"kind": "token_bucket", "rate": 1, "burst": 3, "tokens": 2.5},
    ],
)
def test_a_resource_in_use_is_not_called_too_small(figures):
    """Its tasks may fit once the rest has come back."""
    resource = admin_pb2.Resource(name="quota", waiting=1, lacking={"default": 1}, **figures)
    (item,) = conditions.of_resources([resource])
    assert item.title == "Resource quota is used up"


def test_a_schedule_that_waits_for_memory_did_not_run():
    """It records no skip meanwhile, and the alert of an earlier skip must not clear."""
    schedule = admin_pb2.RecurringInfo(name="digest", next_unix_ns=10 * SECOND, skipped_unix_ns=1)
    (skipped,) = conditions.of_schedule(schedule, 0, SECOND)
    assert not list(conditions.of_schedule(schedule, SECOND, 11 * SECOND))
    (overdue,) = conditions.of_schedule(schedule, SECOND, 190 * SECOND)
    assert (overdue.condition, overdue.title) == (skipped.condition, skipped.title)
    assert overdue.since_unix_ns == schedule.next_unix_ns
    schedule.ClearField("next_unix_ns")
    assert not list(conditions.of_schedule(schedule, SECOND, 190 * SECOND))


def test_a_pause_does_not_hide_a_broken_chain():
    """Its alert would clear when the repair begins."""
    schedule = admin_pb2.RecurringInfo(name="s", next_unix_ns=1, paused=True, chain_broken=True)
    found = [item.condition for item in conditions.of_schedule(schedule, 0, SECOND)]
    assert found == ["schedule_paused", "schedule_skipped"]


def test_a_pause_does_not_hide_a_skip():
    """Their titles differ, so that the end of one alert does not read as that of the other."""
    schedule = admin_pb2.RecurringInfo(name="s", next_unix_ns=9, paused=True, skipped_unix_ns=5)
    paused, skipped = conditions.of_schedule(schedule, 0, 600 * SECOND)
    assert (paused.condition, paused.title) == ("schedule_paused", "Schedule s is paused")
    assert (skipped.condition, skipped.title) == ("schedule_skipped", "Schedule s did not run")
    assert skipped.since_unix_ns == 5
    assert list(conditions.of_schedule(schedule, 6, 600 * SECOND)) == [paused]


@pytest.mark.parametrize(
    ("state", "problem"),
    [
        ({"paused": True, "next_unix_ns": 1}, "is paused"),
        ({"quarantined": True}, "is quarantined"),
        ({"undeclared": True}, "is no longer declared"),
        ({"skipped_unix_ns": 1}, "did not run"),
    ],
)
def test_an_erased_schedule_keeps_its_problem(state, problem):
    """Only its name leaves the title."""
    schedule = admin_pb2.RecurringInfo(name="ann", pool="p", **state)
    (item,) = conditions.of_schedule(schedule, 0, SECOND)
    assert item.title == f"Schedule ann {problem}"
    assert alerts.unnamed(alerts._alert_of(item, {})).title == f"A schedule of pool p {problem}"


async def test_a_stopped_schedule_needs_attention_until_it_is_put(edge):
    """However long ago it stopped; and it did not stop before its occurrence ended."""

    async def listed_much_later():
        info = (await edge.admin.GetRecurring(admin_pb2.GetRecurringRequest(name="s"))).info
        later = info.next_unix_ns
        return list(conditions.of_schedule(info, later, later))

    spec = ScheduleSpec(
        name="s", every=86_400, template=TaskSpec(kind="k"), overlap=Overlap.QUEUE_ON_SUCCESS
    )
    async with Client(str(edge.server.address)) as client:
        await client.put_schedule(spec)
        await client.cancel(task := await client.trigger_schedule("s"))
        assert [item.condition for item in await listed_much_later()] == ["schedule_skipped"]
        await client._refresh_schedule(spec)
        stopped_at = (await client.schedule("s")).schedule.skipped_at
        assert stopped_at >= (await client.get(task)).created_at
        await client.put_schedule(spec)
        assert not await listed_much_later()


def test_one_refusal_does_not_speak_for_all_rows():
    """The others may have other causes."""
    outbox = admin_pb2.OutboxInfo(refused=131, refused_rows=[{"message": "no such pool"}])
    (item,) = conditions.of_outbox(outbox)
    assert item.detail == "131 rows refused (see `cronoq outbox`); the newest: no such pool"


def test_a_refused_row_does_not_hide_a_backlog():
    """Rows that have only just arrived are no backlog."""
    outbox = admin_pb2.OutboxInfo(refused=1, waiting=40, oldest_s=1, wait_reason="no room")
    assert [item.count for item in conditions.of_outbox(outbox)] == [1]
    outbox.oldest_s = conditions.LONG_WAIT_S
    (item,) = conditions.of_outbox(outbox)
    assert item.count == 41
    for part in "40 rows waiting", "no room", "1 row refused":
        assert part in item.detail


async def test_a_shard_that_ends_with_a_page_leaves_the_next_its_limit(monkeypatch):
    """The page after it begins with the tasks of another shard."""
    monkeypatch.setattr(survey, "FAILURES_PAGE", 2)
    async with sharded() as cluster, Client(cluster.endpoint(min(cluster.servers))) as client:
        by_shard = {(await client.submit("waits", pool=pool)).id >> 56: pool for pool in POOLS}
        for pool in by_shard.values():  # an older end, so that the cursor stays in the shard
            await client.cancel((await client.submit("unwanted", pool=pool)).id)
        for pool in 2 * list(by_shard.values()):
            await miss(client, pool=pool)
        items = (await client.attention(max_failures=3)).items
        (item,) = (one for one in items if one.condition == "tasks_failed")
        assert (item.count, item.partial) == (2 * len(by_shard), False)


async def test_resource_values_that_were_not_checked_are_noted(monkeypatch):
    """Otherwise the busiest would look like all that are used up."""
    monkeypatch.setattr(survey, "VALUES_MAX", 2)
    config = "[[resources]]\nname = 'phone'\npermits = 1\nper_value = true\n"
    async with serving(config) as edge, Client(str(edge.server.address)) as client:
        await client.set_resource("phone", permits=0)
        for value in "abc":
            assert not (await client.attention()).notes
            await client.submit("call", resources={f"phone:{value}": 1})
        (note,) = (await client.attention()).notes
        assert "resource phone" in note


async def test_values_whose_tasks_only_wait_for_slots_are_not_noted(monkeypatch):
    """A value that is used up is noted once it is too quiet to be listed, for its pool only."""
    monkeypatch.setattr(survey, "VALUES_MAX", 2)
    pools = "[[pools]]\nname = 'calls'\n[[pools]]\nname = 'other'\n"
    config = f"{pools}[[resources]]\nname = 'phone'\npermits = 1\nper_value = true\n"
    async with serving(config) as edge, Client(str(edge.server.address)) as client:
        for value in "aabbc":
            await client.submit("call", pool="calls", resources={f"phone:{value}": 1})
        assert not (await client.attention()).notes
        await client.set_resource("phone:a", permits=0)
        assert not (await client.attention()).notes
        await client.set_resource("phone:c", permits=0)
        assert (await client.attention()).notes
        assert (await client.attention(pool="calls")).notes
        assert not (await client.attention(pool="other")).notes


@pytest.mark.parametrize("held", [0, 1])
def test_values_of_an_older_shard_are_noted_if_a_listed_one_is_used_up(held):
    """It does not report which tasks lack permits."""
    common = {"kind": "semaphore", "per_value": True, "permits": 1, "held": held}
    whole = admin_pb2.Resource(name="phone", waiting=3, **common)
    listed = admin_pb2.Resource(name="phone:a", waiting=2, **common)
    assert len(survey._unchecked_values([whole, listed], "")) == held
