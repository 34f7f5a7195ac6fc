"""The store and the outbox on a real primary and its replica."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import closing

import asyncpg
import pytest

from cronoq_server.engine.ids import pack
from cronoq_server.engine.model import MILLISECOND, SECOND
from cronoq_server.outbox import database
from cronoq_server.outbox.database import Database
from cronoq_server.stores.base import Fenced, Leadership, Store, TimeBase, Unavailable
from cronoq_server.stores.forks import lineage_of
from cronoq_server.stores.postgres import PostgresStore
from cronoq_server.stores.postgres.session import PostgresSettings, connect, quoted, survey
from cronoq_server.stores.raise_epoch import raise_store
from cronoq_server.testing.builders import EPOCH_START, batch, inserted
from cronoq_server.testing.store_suite import acquire, ids, lead
from tests.e2e.features.process import install_outbox
from tests.relay import Relay
from tests.stores.durable_suite import lead_soon
from tests.stores.pg_pair import Databases, ask, databases, until, url_of
from tests.stores.pg_place import PostgresPlace
from tests.stores.pgbouncer import pgbouncer
from tests.stores.test_raise_epoch import postgres_kept


@pytest.fixture
async def made() -> AsyncIterator[Databases]:
    """A primary of the test's own."""
    async with databases() as started:
        yield started


@pytest.fixture
async def place(made: Databases) -> AsyncIterator[PostgresPlace]:
    """A schema in it."""
    opened = PostgresPlace(made.primary)
    yield opened
    await opened.close()


async def submit(store: Store, term: Leadership, numbers: range) -> list[int]:
    """Commits the term's tasks of these numbers, from 0, each in a batch; returns their ids."""
    first = lineage_of(term).first_id
    for number in numbers:
        await store.commit(term, batch(term.position + number + 1, inserted(first + number)))
    return [first + number for number in numbers]


async def until_fenced(term: Leadership) -> None:
    """Checks as the keeper does."""
    while True:
        try:
            await term.check()
        except Unavailable:
            continue
        except Fenced:
            return


def quick(place: PostgresPlace, url: str) -> PostgresStore:
    """A handle that looks for another primary often."""
    return place.open_with(url=url, keepalive=100 * MILLISECOND)


@pytest.mark.long
async def test_a_former_leader_reports_what_a_new_server_could_not_know(
    made: Databases, place: PostgresPlace
) -> None:
    """The role is unprivileged, and the old primary lives on. It is never used again."""
    await ask(made.primary, "CREATE ROLE plain LOGIN")
    await ask(made.primary, "GRANT CREATE ON DATABASE postgres TO plain")
    old, replica = made.primary, await made.replica()
    url = url_of(made.address.port).replace("cronoq@", "plain@")
    first, fresh = quick(place, url), quick(place, url)
    term = await lead(first)
    kept = await submit(first, term, range(2))
    await made.fall_behind(replica)
    lost = await submit(first, term, range(2, 5))
    await made.promote(replica)
    await until_fenced(term)

    again = await lead(fresh)
    lineage = lineage_of(again)
    assert lineage.first_id > lost[-1]
    assert again.epoch > term.epoch + 1
    assert [lineage.resumes(p, again.position) for p in (2, 3, 5)] == [True, False, False]
    assert ids(await fresh.load_tasks(kept + lost)) == kept
    assert [(fork.is_doubtful, fork.lost_commits) for fork in fresh.forks] == [(True, 0)]

    # Another standby has counted more tasks, but saw the last ones less well.
    table = f"{quoted(place.settings.schema)}.cronoq_forks"
    await ask(replica, f"UPDATE {table} SET lost_tasks = 9, lost_id = {lost[0]}")
    await ask(replica, f"UPDATE {table} SET is_dismissed = true")
    assert await acquire(first) is None
    while not fresh.forks[0].lost_commits:
        await again.check()
    (fork,) = fresh.forks
    assert (fork.lost_commits, fork.lost_tasks, fork.lost_id) == (3, 9, lost[-1])
    assert "timeline 1 to 2" in fork.loss
    assert not fork.is_dismissed

    made.route_to(old)
    with pytest.raises(Unavailable, match="former primary"):
        await acquire(quick(place, url))


@pytest.mark.parametrize(("has_booted", "wins"), [(True, True), (True, False), (False, False)])
async def test_a_server_that_led_on_the_former_primary_ends_the_term_when_it_returns(
    made: Databases, place: PostgresPlace, has_booted: bool, wins: bool
) -> None:
    """Its ids are above the real leader's. Each loss is reported once, by the fork past it."""
    old, replica = made.primary, await made.replica()
    stray = quick(place, url_of(made.address.port))
    first = await lead(stray)
    await made.fall_behind(replica)
    await submit(stray, first, range(5))
    await stray.release_leadership(first)
    await made.promote(replica)
    real = quick(place, url_of(replica.port))
    term = await lead(real)
    kept = await submit(real, term, range(2))

    if has_booted:
        on_old = postgres_kept(place, old)
        await on_old.back_up()
        await on_old.restore()  # forks, as a boot would
    made.route_to(old)
    later = EPOCH_START + 7200 * SECOND
    beside = await stray.acquire_leadership("stray", later, TimeBase())
    assert beside is not None
    lost = await submit(stray, beside, range(3))
    made.route_to(replica)
    await until_fenced(beside)

    assert await stray.acquire_leadership("back", later + SECOND, TimeBase()) is None
    with pytest.raises(Fenced):
        await submit(real, term, range(2, 3))
    winner, standby = (stray, real) if wins else (real, stray)
    again = await lead_soon(winner)
    assert await acquire(standby) is None
    assert (await submit(winner, again, range(1)))[0] > lost[-1]
    assert ids(await winner.load_tasks(kept + lost)) == kept
    assert [fork.lost_tasks for fork in real.forks] == [5, 3]
    floors = [lineage_of(t).lease_floor(t.epoch, t.position) for t in (term, beside, again)]
    assert floors[2] > max(floors[:2])
    assert lineage_of(again).resumes(term.position + 2, again.position)
    assert not lineage_of(again).resumes(beside.position + 2, again.position)


async def test_the_first_term_after_an_upgrade_forks_if_the_database_has_restarted(
    made: Databases, place: PostgresPlace
) -> None:
    """A term of 0.5 names no instance, and this one may be a former primary that has booted."""
    old, new = place.open_with(), place.open_with()
    await old.release_leadership(await lead(old))
    table = f"{quoted(place.settings.schema)}.cronoq_leader"
    await ask(made.primary, f"UPDATE {table} SET origin = NULL, first_id = NULL")
    assert await new.acquire_leadership("new", time.time_ns(), TimeBase())
    assert [fork.loss for fork in new.forks] == [""]


@pytest.mark.parametrize("damage", ["'{'", "replace(origin, 'table_id', 'table')"])
@pytest.mark.long
async def test_a_damaged_origin_stops_neither_a_term_nor_a_raise(
    made: Databases, place: PostgresPlace, damage: str
) -> None:
    """It may hide a restore, so the term forks and suspects a loss."""
    old, new = place.open_with(), place.open_with()
    await old.release_leadership(first := await lead(old))
    await place.execute(f"UPDATE cronoq_leader SET origin = {damage}")
    await new.release_leadership(second := await lead(new))
    assert [fork.is_doubtful for fork in new.forks] == [True]
    await place.execute(f"UPDATE cronoq_leader SET origin = {damage}")
    await raise_store(postgres_kept(place, made.primary).settings)
    first_ids = [lineage_of(term).first_id for term in (first, second, await lead(new))]
    assert first_ids == sorted(set(first_ids))


@pytest.mark.long
async def test_the_gap_before_a_lost_term_of_an_old_release_is_not_counted(
    made: Databases, place: PostgresPlace
) -> None:
    """Its ids carry its epoch."""
    kept, old, new = postgres_kept(place, made.primary), place.open_with(), place.open_with()
    await old.release_leadership(await lead(old))
    await kept.back_up()
    term = await lead(old)
    for number in (1, 2, 3):
        await old.commit(term, batch(number, inserted(pack(None, term.epoch, number))))
    await place.execute("UPDATE cronoq_leader SET first_id = NULL")
    assert await acquire(new) is None
    await old.release_leadership(term)
    await kept.restore()
    await lead(new)
    assert [fork.lost_tasks for fork in new.forks] == [3]


@pytest.mark.long
async def test_a_loss_counts_again_if_a_restore_removes_its_record(
    made: Databases, place: PostgresPlace
) -> None:
    """While the record is there, no later fork is blamed for it."""
    kept, store = postgres_kept(place, made.primary), place.open_with()
    term = await lead(store)
    await submit(store, term, range(1))
    await kept.back_up()
    await submit(store, term, range(1, 4))
    for counts in ([3], [5], [5, 2]):
        await store.release_leadership(term)
        await kept.restore()
        term = await lead(store)
        assert [fork.lost_tasks for fork in store.forks] == counts
        if counts == [5]:
            await kept.back_up()
        await submit(store, term, range(2))


@pytest.mark.long
async def test_a_loss_counts_once_if_a_restore_brings_its_record_back(
    made: Databases, place: PostgresPlace
) -> None:
    """An operator restores too old a dump, and then the right one."""
    older, newer = (postgres_kept(place, made.primary) for _ in range(2))
    store = place.open_with()
    term = await lead(store)
    await older.back_up()
    await submit(store, term, range(3))
    for number, kept in enumerate((older, older, newer)):
        await store.release_leadership(term)
        if number == 1:
            await newer.back_up()
        await kept.restore()
        term = await lead(store)
    assert [(fork.lost_commits, fork.lost_tasks) for fork in store.forks] == [(3, 3), (0, 0)]


@pytest.mark.long
async def test_a_standby_blames_no_earlier_fork_for_a_restore(
    made: Databases, place: PostgresPlace
) -> None:
    """It may see the restored store before the next leader has recorded a fork."""
    kept, store, standby = postgres_kept(place, made.primary), place.open_with(), place.open_with()
    term = await lead(store)
    for _ in range(2):
        await store.release_leadership(term)
        await kept.back_up()
        await kept.restore()
        term = await lead(store)
    await submit(store, term, range(3))
    assert await acquire(standby) is None
    await kept.restore()
    assert await acquire(standby) is None
    await store.release_leadership(term)
    await lead(standby)
    assert [fork.lost_tasks for fork in standby.forks] == [0, 3]


async def make_format_5(place: PostgresPlace) -> None:
    """Undoes the migration."""
    for statement in (
        "DROP TABLE cronoq_forks, cronoq_buckets, cronoq_trees",
        "DROP TABLE cronoq_figures, cronoq_declarations, cronoq_tombstones, cronoq_children",
        "ALTER TABLE cronoq_leader DROP first_id, DROP origin, DROP pruned_tombstone",
        "ALTER TABLE cronoq_holds DROP position",
        "DELETE FROM cronoq_schema_version WHERE version > 5",
    ):
        await place.execute(statement)


@pytest.mark.long
async def test_a_dump_from_the_middle_of_an_upgrade_is_noticed(
    made: Databases, place: PostgresPlace
) -> None:
    """It has the new format, but its last term began in the old one."""
    kept, old, new = postgres_kept(place, made.primary), place.open_with(), place.open_with()
    term = await lead(old)
    await make_format_5(place)
    assert await acquire(new) is None
    await kept.back_up()
    await old.release_leadership(term)
    term = await lead(new)
    assert not new.forks
    (lost,) = await submit(new, term, range(1))
    await new.release_leadership(term)
    await kept.restore()

    again = await lead(restored := place.open_with())
    assert [fork.is_doubtful for fork in restored.forks] == [True]
    assert again.epoch > term.epoch
    assert restored.forks[0].kept_id < lost < lineage_of(again).first_id


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_replica_that_lacks_the_upgrade_is_migrated_and_reuses_no_id(
    made: Databases, place: PostgresPlace, is_restarted: bool
) -> None:
    """Its last term is one of format 5, which noted neither an origin nor a first id."""
    url = url_of(made.address.port)
    old = quick(place, url)
    await old.release_leadership(await lead(old))
    await make_format_5(place)
    replica = await made.replica()
    await place.execute("UPDATE cronoq_leader SET since = 1")
    await until(replica, f"since = 1 FROM {quoted(place.settings.schema)}.cronoq_leader")
    await made.fall_behind(replica)
    store = quick(place, url)
    term = await lead(store)
    assert not store.forks
    lost = await submit(store, term, range(3))
    await made.promote(replica)
    await until_fenced(term)

    if is_restarted:
        store = quick(place, url)
    term = await lead(store)
    assert lineage_of(term).first_id > lost[-1]
    (fork,) = store.forks
    assert (fork.is_doubtful, fork.lost_tasks) == ((True, 0) if is_restarted else (False, 3))


@pytest.mark.long
async def test_a_loss_is_counted_although_an_older_server_has_led_since(
    made: Databases, place: PostgresPlace
) -> None:
    """It took over on the promoted replica without a fork, and issued a higher id."""
    store = quick(place, url_of(made.address.port))
    term = await lead(store)
    await submit(store, term, range(2))
    replica = await made.replica()
    await until(replica, f"position = 2 FROM {quoted(place.settings.schema)}.cronoq_leader")
    await made.fall_behind(replica)
    lost = await submit(store, term, range(2, 5))
    await made.promote(replica)
    await until_fenced(term)
    await ask(
        replica,
        f"UPDATE {quoted(place.settings.schema)}.cronoq_leader SET epoch = epoch + 1, "
        "since = since + 1, high_water = high_water + (1::bigint << 48)",
    )

    await lead(store)
    (fork,) = store.forks
    assert (fork.lost_tasks, fork.lost_id) == (3, lost[-1])


async def test_a_synchronous_promotion_raises_no_alarm_and_keeps_cursors(
    made: Databases, place: PostgresPlace
) -> None:
    """Even if no server remembers. Before it, reads pass over the replica that is listed first."""
    replica = await made.replica(is_synchronous=True)
    url = url_of(replica.port, made.primary.port)
    store = quick(place, url)
    kept = await submit(store, await lead(store), range(3))
    await ask(replica, "SELECT pg_wal_replay_pause()")
    assert ids(await store.load_tasks(kept)) == kept
    assert not await ask(
        replica, "SELECT count(*) FROM pg_stat_activity WHERE query ~ 'cronoq[_]t'"
    )
    await made.crash()
    await made.promote(replica)
    fresh = quick(place, url)
    again = await lead(fresh)
    assert ids(await fresh.load_tasks(kept)) == kept
    assert lineage_of(again).resumes(3, again.position)
    assert [fork.loss for fork in fresh.forks] == [""]


async def test_the_outbox_finds_a_later_primary_and_deletes_nothing_for_the_former(
    made: Databases, place: PostgresPlace
) -> None:
    """The row's task may be lost with the former primary, so the row has to be read again."""
    await install_outbox(made.primary.url)
    await ask(made.primary, "SELECT cronoq_outbox.submit('{}')")
    replica = await made.replica()
    url = url_of(made.primary.port, replica.port)
    store = quick(place, url)
    term = await lead(store)
    with closing(Database(url, 30)) as outbox:
        rows = await outbox.rows([""], (0, 0), 10)
        await made.fall_behind(replica)
        await made.promote(replica)
        await until_fenced(term)
        await outbox.delete(rows)
        assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 1
        await lead(store)
        await outbox.delete(await outbox.rows([""], (0, 0), 10))
        assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 0


@pytest.mark.long
async def test_an_outbox_that_a_pooler_moves_keeps_its_rows_until_the_store_follows(
    made: Databases, place: PostgresPlace
) -> None:
    """Its connection stays open. It uses an alias of the database, and the store `lock_url`."""
    await install_outbox(made.primary.url)
    await ask(made.primary, "SELECT cronoq_outbox.submit('{}')")
    replica = await made.replica()
    alias = f"app = host=127.0.0.1 port={made.address.port} dbname=postgres"
    with pgbouncer(made.primary, alias, pool_mode="transaction", server_lifetime=0) as port:
        store = place.open_with(url=url_of(port), lock_url=url_of(made.address.port))
        term = await lead(store)
        with closing(Database(f"{url_of(port)}?dbname=app", 30)) as outbox:
            await outbox.ping()
            await made.promote(replica)
            for _ in range(2):
                await outbox.delete(await outbox.rows([""], (0, 0), 10))
                assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 1
            await store.release_leadership(term)
            await lead(store)
            await outbox.delete(await outbox.rows([""], (0, 0), 10))
            assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 0


async def test_an_outbox_that_may_be_ahead_of_the_store_keeps_its_rows_for_a_while(
    made: Databases, place: PostgresPlace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One connects only after the promotion, one has another host. A copy is not held for ever."""
    await install_outbox(made.primary.url)
    replica = await made.replica()
    url, ports = url_of(made.address.port), [made.primary.port]
    await lead(place.open_with(url=url))
    async with Relay(ports) as other_host:
        with (
            closing(Database(url, 30)) as late,
            closing(Database(url_of(other_host.port), 30)) as moved,
        ):
            await moved.ping()
            await made.promote(replica)
            ports[:] = [replica.port]
            moved.close()  # as when its connection is renewed
            counts = []
            for outbox in (late, moved):
                await ask(replica, "SELECT cronoq_outbox.submit('{}')")
                for wait_s in (3600, 0):
                    monkeypatch.setattr(database, "STORE_FOLLOWS_S", wait_s)
                    await outbox.delete(await outbox.rows([""], (0, 0), 10))
                    counts.append(await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks"))
    assert counts == [1, 0, 1, 0]


@pytest.mark.long
async def test_a_database_that_withholds_its_timeline_is_followed_too(
    made: Databases, place: PostgresPlace
) -> None:
    """As some hosted ones do. The outbox keeps its rows until the store has followed."""
    await install_outbox(made.primary.url)
    await ask(made.primary, "SELECT cronoq_outbox.submit('{}')")
    await ask(made.primary, "CREATE ROLE plain LOGIN")
    await ask(made.primary, "GRANT CREATE ON DATABASE postgres TO plain")
    await ask(made.primary, "REVOKE ALL ON FUNCTION pg_walfile_name, pg_control_system FROM PUBLIC")
    for objects in ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL FUNCTIONS IN SCHEMA"):
        await ask(made.primary, f"GRANT ALL ON {objects} cronoq_outbox TO plain")
    replica = await made.replica()
    url = url_of(made.address.port).replace("cronoq@", "plain@")
    store = quick(place, url)
    term = await lead(store)
    await made.fall_behind(replica)
    lost = await submit(store, term, range(2))
    with closing(Database(url, 30)) as outbox:
        rows = await outbox.rows([""], (0, 0), 10)
        await made.promote(replica)
        outbox.close()  # as when its connection is renewed
        await outbox.delete(rows)
        await outbox.delete(await outbox.rows([""], (0, 0), 10))
        assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 1
        await until_fenced(term)
        assert lineage_of(await lead(store)).first_id > lost[-1]
        await outbox.delete(await outbox.rows([""], (0, 0), 10))
        assert await ask(replica, "SELECT count(*) FROM cronoq_outbox.tasks") == 0
    assert [(fork.cause, fork.lost_tasks) for fork in store.forks] == [
        ("the database was restarted or replaced", 2)
    ]


@pytest.mark.long
async def test_a_loss_is_suspected_if_replication_became_asynchronous_during_the_term(
    made: Databases, place: PostgresPlace
) -> None:
    """The record follows the setting in both directions. No server remembers the term."""
    replica = await made.replica(is_synchronous=True)
    url = url_of(made.address.port)
    await lead(quick(place, url))
    table = f"{quoted(place.settings.schema)}.cronoq_leader"
    await until(replica, f"to_regclass('{table}') IS NOT NULL")
    recorded = f"origin::jsonb -> 'is_synchronous' FROM {table}"
    for names, expected in (("", "false"), ("*", "true"), ("", "false")):
        await ask(made.primary, f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        await ask(made.primary, "SELECT pg_reload_conf()")
        await until(replica, f"'{expected}' = {recorded}")
    await place.close()
    await made.crash()
    await made.promote(replica)
    fresh = quick(place, url)
    await lead(fresh)
    assert [fork.is_doubtful for fork in fresh.forks] == [True]


@pytest.mark.long
async def test_a_reset_of_the_statistics_does_not_look_like_a_crash(
    made: Databases, place: PostgresPlace
) -> None:
    """The leader notes it before the restart."""
    url = url_of(made.address.port)
    await lead(quick(place, url))
    await ask(made.primary, "SELECT pg_stat_reset_shared('archiver')")
    noted = (
        f"origin::jsonb ->> 'statistics_since' FROM {quoted(place.settings.schema)}.cronoq_leader"
    )
    reset = "SELECT extract(epoch FROM stats_reset)::text FROM pg_stat_archiver"
    await until(made.primary, f"({reset}) = {noted}")
    await place.close()
    await asyncio.to_thread(made.primary.stop)
    await asyncio.to_thread(made.primary.start)
    fresh = quick(place, url)
    await lead(fresh)
    assert [fork.is_doubtful for fork in fresh.forks] == [False]


@pytest.mark.long
async def test_a_restart_is_told_from_a_snapshot_without_any_former_server(
    made: Databases, place: PostgresPlace
) -> None:
    """A standby that has watched also vouches for a crash, though it did not lead."""
    url = url_of(made.address.port)
    await lead(place.open_with(url=url))
    await asyncio.to_thread(made.primary.stop)
    await asyncio.to_thread(made.primary.start)
    restarted, standby = place.open_with(url=url), place.open_with(url=url)
    await lead(restarted)
    assert await acquire(standby) is None
    await made.crash()
    await asyncio.to_thread(made.primary.start)
    term = await lead(standby)
    assert [fork.loss for fork in standby.forks] == ["", ""]

    snapshot = await made.base_backup()
    await submit(standby, term, range(1))
    await made.replace_by(snapshot)
    fresh = place.open_with(url=url)
    await lead(fresh)
    assert [bool(fork.loss) for fork in fresh.forks] == [False, False, True]
    assert "snapshot" in fresh.forks[-1].loss


@pytest.mark.long
async def test_synchronous_replication_does_not_vouch_for_a_point_in_time_recovery(
    made: Databases, place: PostgresPlace
) -> None:
    """No server remembers the term."""
    backup = await made.base_backup()
    await made.replica(is_synchronous=True)
    url = url_of(made.address.port)
    store = place.open_with(url=url)
    term = await lead(store)
    await ask(made.primary, "SELECT pg_create_restore_point('before')")
    await submit(store, term, range(1))
    await made.recover(backup, "before")
    fresh = place.open_with(url=url)
    await lead(fresh)
    assert [fork.is_doubtful for fork in fresh.forks] == [True]


async def test_nobody_leads_while_two_listed_primaries_cannot_be_put_in_order(
    made: Databases, place: PostgresPlace
) -> None:
    """They have one timeline, as all do where it is withheld. One host may be listed twice."""
    twin = await made.base_backup()
    url = url_of(made.primary.port, made.address.port, twin.port)
    store = place.open_with(url=url, keepalive=3600 * SECOND)
    term = await lead(store)
    await asyncio.to_thread(twin.start)
    await store._survey(60)  # as the leader's probe does
    with pytest.raises(Fenced, match="several hosts"):
        await term.check()
    await until(made.primary, "count(*) = 0 FROM pg_locks WHERE locktype = 'advisory'")
    with pytest.raises(Unavailable, match="several hosts"):
        await acquire(store)
    await until(made.primary, "count(*) = 0 FROM pg_locks WHERE locktype = 'advisory'")
    await asyncio.to_thread(twin.stop, signal.SIGQUIT)
    await lead(store)


@pytest.mark.long
async def test_a_migration_behind_a_report_says_where_to_look(
    made: Databases, place: PostgresPlace
) -> None:
    """An open transaction keeps its locks on the view's tables."""
    old, new = place.open_with(), place.open_with()
    await old.release_leadership(await lead(old))
    await make_format_5(place)
    report = await asyncpg.connect(url_of(made.primary.port))
    try:
        await report.execute(f"BEGIN; TABLE {quoted(place.settings.schema)}.cronoq_all_tasks")
        with pytest.raises(Unavailable, match=r"open transaction.*pg_stat_activity"):
            await acquire(new)
    finally:
        await report.close()
    await lead(new)


@pytest.mark.parametrize("is_full", [False, True], ids=["read-only", "full"])
async def test_a_former_primary_does_not_stand_in_for_one_that_still_runs(made, is_full):
    """Its commits would be lost as soon as the new primary recovers."""
    await ask(made.primary, "CREATE ROLE plain LOGIN")
    old, new = made.primary, await made.replica()
    await made.promote(new)
    url = url_of(new.port, old.port).replace("cronoq@", "plain@")
    settings = PostgresSettings(url)
    if is_full:
        await (await connect(settings, url, "first")).close()
        await ask(new, "ALTER ROLE plain CONNECTION LIMIT 0")
    else:
        await ask(new, "ALTER ROLE plain SET default_transaction_read_only = on")
    await survey(settings, url, 60)
    with pytest.raises(Unavailable):
        await connect(settings, url, "next")
