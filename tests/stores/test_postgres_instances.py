"""What is concluded from the instances that connections reach, without a database."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from cronoq_server.config import rules
from cronoq_server.stores.forks import Fork
from cronoq_server.stores.postgres import forks, hosts
from cronoq_server.stores.postgres.arrival import Arrival
from cronoq_server.stores.postgres.forks import Origin
from cronoq_server.stores.postgres.hosts import Instance, NotPrimary, Reached, Route
from cronoq_server.stores.postgres.url import parse_url


class Primary:
    """A connection to a physical copy of one cluster, on some timeline."""

    def __init__(self, timeline: int) -> None:
        self._answers = {
            hosts._STATE: f"{timeline}.5\tf\toff",
            hosts._SYSTEM: "7001",
            hosts._TIMELINE: f"{timeline:08X}",
        }

    async def copy_from_query(self, query: str, output: Callable[[bytes], Awaitable[None]]) -> None:
        """As in asyncpg."""
        await output(f"{self._answers[query]}\n".encode())

    def terminate(self) -> None:
        """As in asyncpg."""


async def test_the_shortest_survey_waits_for_a_login_to_the_later_primary() -> None:
    """Its timeout follows `store.keepalive_s`, which may be less than a login takes."""
    target, route = parse_url("postgresql://old,new/db"), Route()

    async def attempt(dsn: str) -> Reached:
        for _ in range(10):  # round trips
            await asyncio.sleep(0)
        connection = Primary(target.dsns.index(dsn) + 1)
        return Reached(connection, await route.identify(connection, target))

    await route.survey(target, attempt, 0)
    assert (await route.connect(target, attempt)).instance.timeline == 2


async def test_a_refused_former_primary_is_named_beside_a_dead_successor() -> None:
    """After a restore, only the refusal says what to do."""
    target, route = parse_url("postgresql://new,old/db"), Route()
    await route.identify(Primary(2), target)

    async def attempt(dsn: str) -> Reached:
        if dsn == target.dsns[0]:
            raise ConnectionRefusedError("refused")
        return Reached(None, await route.identify(Primary(1), target))

    with pytest.raises(NotPrimary, match=r"refused.*restart this server"):
        await route.connect(target, attempt)


async def test_a_failover_that_one_user_has_seen_holds_for_the_others() -> None:
    """An outbox often has a role of its own in the store's database, and may connect late."""
    store, outbox = (parse_url(f"postgresql://{user}@db/db") for user in ("cronoq", "relay"))
    assert store.place == outbox.place
    route = Route()
    for timeline, target in ((1, store), (2, outbox)):
        await route.identify(Primary(timeline), target)
    with pytest.raises(NotPrimary, match="former primary"):
        await route.identify(Primary(1), store)


@pytest.mark.parametrize(
    ("system", "timeline", "table_id", "holder", "is_doubtful"),
    [
        ("other", 1, 10, "leader", True),
        ("same", 1, 11, "leader", True),
        ("other", 1, 11, None, False),
        ("same", 2, 10, "leader", False),
    ],
)
def test_synchronous_replication_does_not_vouch_for_a_restored_dump(
    system: str, timeline: int, table_id: int, holder: str | None, is_doubtful: bool
) -> None:
    """It covers only a promotion. A copy made after the leader stopped is taken to be whole."""
    before = Origin(Instance("same", 1, "1"), 10, is_synchronous=True)
    here = Origin(Instance(system, timeline, "2"), table_id, is_synchronous=True)
    row = {"origin": msgspec.json.encode(before), "holder": holder}
    found = forks._cause(row, here, Arrival("", 1.0), watched=None, lacks_commits=False)
    assert found[1] == is_doubtful


@pytest.mark.parametrize(
    ("timeline", "arrival", "facts", "is_doubtful"),
    [
        pytest.param(1, Arrival("kept", None), "led", False, id="restart"),
        pytest.param(1, Arrival("reset", None), "led synchronous", True, id="snapshot"),
        pytest.param(1, Arrival("reset", None), "", True, id="snapshot without a leader"),
        pytest.param(1, Arrival("", None), "led", True, id="statistics withheld"),
        pytest.param(1, Arrival("reset", None), "led watched", False, id="crash"),
        pytest.param(2, Arrival("reset", None), "led synchronous", True, id="recovery"),
        pytest.param(2, Arrival("reset", None), "", True, id="recovery without a leader"),
        pytest.param(2, Arrival("reset", None), "led watched", True, id="restarted replica"),
        pytest.param(2, Arrival("reset", 40), "led synchronous", False, id="synchronous"),
        pytest.param(2, Arrival("reset", 900), "led synchronous", True, id="standby was away"),
        pytest.param(2, Arrival("reset", 900), "led synchronous watched", False, id="slow"),
        pytest.param(2, Arrival("reset", 900), "", False, id="planned switch"),
        pytest.param(1, Arrival("reset", 40), "led watched", True, id="same timeline number"),
    ],
)
def test_a_loss_is_suspected_unless_it_can_be_ruled_out(
    timeline: int, arrival: Arrival, facts: str, is_doubtful: bool
) -> None:
    """By how the primary came by its data, or by a server that watched the last term."""
    old = Instance("same", 1, "1")
    kept = "kept" if arrival.statistics_since else ""
    before = Origin(old, 10, "synchronous" in facts, statistics_since=kept)
    here = Origin(Instance("same", timeline, "2"), 10, False, 0, arrival.statistics_since)
    row = {"origin": msgspec.json.encode(before), "holder": "leader" if "led" in facts else None}
    watched = old if "watched" in facts else None
    assert forks._cause(row, here, arrival, watched=watched, lacks_commits=False)[1] == is_doubtful


async def test_ignored_parameters_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """One whose value holds anyway is not named."""
    target = parse_url("postgresql://db/db?load_balance_hosts=random&client_encoding=UTF8")
    route = Route()

    async def attempt(_: str) -> hosts.Reached:
        return hosts.Reached(None, Instance("", 0, ""))

    for _ in range(2):
        await route.connect(target, attempt)
    assert [record.args for record in caplog.records] == [("load_balance_hosts",)]


@pytest.mark.parametrize("hosts", ["u:p[w@a,b", "u:123456#x@a,b", "[::1]:1,[::2]:2", "a,[::1]"])
def test_the_configuration_accepts_urls_that_only_libpq_reads(hosts: str) -> None:
    """`urlsplit` refuses or misreads these passwords and lists of hosts."""
    assert len(parse_url(rules.database(f"postgres://{hosts}/db")).dsns) == 2


@pytest.mark.parametrize("host", ["h", "h:5432"])
def test_an_at_sign_in_the_query_ends_no_user(host: str) -> None:
    """What follows it is not checked as a host."""
    url = f"postgres://{host}?user=a@b&password=c[d"
    assert "user=a%40b" in parse_url(rules.database(url)).dsns[0]


@pytest.mark.parametrize(
    ("change", "actions"),
    [
        ({"is_doubtful": False}, ["store_verified"]),
        ({"is_doubtful": False, "lost_commits": 2}, ["store_lost_commits"]),
        ({"is_dismissed": True}, []),
    ],
)
def test_the_log_says_once_how_a_doubt_was_settled(
    change: dict[str, int], actions: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The former leader answers after a standby has warned. A dismissal proves nothing."""
    caplog.set_level(logging.WARNING, forks.log.name)
    doubted = Fork(900, time.time_ns(), "a promotion", 1, 5, 7, 800, is_doubtful=True)
    settled, witness = msgspec.structs.replace(doubted, **change), forks.Witness()
    for fork in (doubted, doubted, settled, settled):
        witness.learn((fork,))
    logged = [vars(one)["action"] for one in caplog.records if one.name == forks.log.name]
    assert logged == ["store_unverified", *actions]


def test_a_logged_loss_has_its_time(caplog: pytest.LogCaptureFixture) -> None:
    """Offline commands and restarts repeat it for a day, which must not look like a new loss."""
    caplog.set_level(logging.WARNING, forks.log.name)
    at_s = int(time.time()) - 3600
    fork = Fork(900, at_s * 10**9, "a promotion", 1, 5, 7, 800, lost_commits=2)
    forks.Witness().learn((fork,))
    assert time.strftime("%Y-%m-%dT%H:%M:%SZ: ", time.gmtime(at_s)) + fork.loss in caplog.messages
