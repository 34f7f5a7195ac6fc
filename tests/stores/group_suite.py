"""Tasks that share rows in the SQL stores behave like tasks with rows of their own."""

from __future__ import annotations

import itertools
import random

import msgspec
import pytest
from msgspec.structs import astuple, replace

from cronoq_server.engine.filters import SCHEDULE_TAG
from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.engine.mutations import (
    JournalAppended,
    Output,
    OutputStored,
    TaskDeleted,
    TasksPruned,
)
from cronoq_server.stores import groups, pages
from cronoq_server.stores.base import LATEST, FinishedQuery, Rejected, Unreadable
from cronoq_server.stores.codec import UNREADABLE
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted, output
from cronoq_server.testing.store_suite import all_pages, ids, lead, opened, recovered, written
from cronoq_server.testing.store_suite.optional import STEP
from tests.stores.raw import as_in_view, in_view, marker

__all__ = ["TestGroups", "TestGroupsAgainstAModel", "test_a_damaged_journal_is_never_shortened"]

FILTERS = [
    TaskFilter(),
    TaskFilter(kinds=("b",)),
    TaskFilter(kinds=(*"bcdefghijklmnopqrstuvwxyz",), pools=("other",)),
    TaskFilter(schedule="nightly"),
    TaskFilter(sequence="s", text="KEY-2"),
    TaskFilter(starter=7),
    TaskFilter(tenants=("t", "u"), statuses=(Status.SUCCEEDED,)),
    TaskFilter(statuses=(Status.FAILED, Status.SHED)),
    TaskFilter(tags=(("n", "Word"),)),
    TaskFilter(text="word"),
    TaskFilter(signature="a WORD"),
    TaskFilter(signature="(no message)"),
    TaskFilter(keys=("key-1", "key-2", "key-1")),
    TaskFilter(ended_since=EPOCH_START + 15, ended_before=EPOCH_START + 28),
]
ORDERS = [{}, {"newest_first": True}, {"ended_until": LATEST}]


def members(first, last, **spec):
    """Tasks that make a group."""
    return [
        inserted(n, payload=b"payload-%d" % n, priority=1 + n % 4, **spec)
        for n in range(first, last + 1)
    ]


def mixed(first, last, **spec):
    """Tasks that make a mixed group; each part of a task has a marker with its id."""
    return [
        inserted(
            n,
            payload=marker("payload", n).encode(),
            priority=1 + n % 4,
            kind=marker("kind", n),
            key=marker("key", n),
            tenant=marker("tenant", n),
            tags=(("order", marker("tag", n)),),
            **spec,
        )
        for n in range(first, last + 1)
    ]


async def test_a_damaged_journal_is_never_shortened(place):
    """A step whose row is lost must not pass for one that never ran."""
    rows = [JournalAppended(n, row, STEP) for n, row in ((1, 1), (2, 1), (2, 2), (2, 3))]
    store, _ = await written(place, inserted(1), inserted(2), *rows)
    await place.spoil("cronoq_journals", "entry", "id", 1)
    await place.remove("cronoq_journals", "number", 2)
    for n in (1, 2):
        with pytest.raises(Unreadable, match=f"row {n} of the journal of task {n}"):
            await store.load_journal(n)


class TestGroups:
    """What the rows hold."""

    async def test_groups_are_bounded_by_block_and_size(self, place):
        """So is the cost of reading one member."""
        large = [inserted(n, payload=bytes(groups.BYTES_MAX // 4)) for n in range(300, 305)]
        await written(place, *members(100, 200), *large)
        rows = await place.select("SELECT first_id, id FROM cronoq_tasks ORDER BY id")
        assert rows == [(100, 127), (128, 200), (300, 303), (None, 304)]

    async def test_unlike_tasks_share_a_row_within_the_same_bounds(self, place):
        """Specs count towards the size, and a task that fills a row does not split the others."""
        tags = (("note", "x" * (groups.BYTES_MAX // 5)),)
        large = [inserted(n, key=f"é-{n}", tags=tags) for n in range(300, 305)]
        rows = [*mixed(100, 200), *large, inserted(400, payload=bytes(groups.BYTES_MAX))]
        rows += mixed(401, 404)
        store, term = await written(place, *rows)
        stored = await place.select("SELECT first_id, id FROM cronoq_tasks ORDER BY id")
        assert stored == [(100, 127), (128, 200), (300, 303), (None, 304), (None, 400), (401, 404)]
        assert [task.spec for task in (await recovered(store, term)).live] == [r.spec for r in rows]

    async def test_the_database_narrows_within_a_mixed_group(self, place, monkeypatch):
        """The neighbours of a match do not use up the page."""
        monkeypatch.setattr(pages, "PAGE_S", -1)
        store, _ = await written(place, *mixed(1, 20), *map(changed, range(1, 21)))
        for wanted in (
            TaskFilter(kinds=(marker("kind", 19),)),
            TaskFilter(tenants=(marker("tenant", 19),)),
            TaskFilter(tags=(("order", marker("tag", 19)),)),
            TaskFilter(text=marker("KEY", 19)),
        ):
            page = await store.find_finished(FinishedQuery(filter=wanted, limit=2))
            assert ids(page.tasks) == [19]

    @pytest.mark.parametrize("types", [("",), ("a/b",), ("a/b", ""), ("a/b", None)])
    @pytest.mark.parametrize("stride", [1, 2])
    async def test_tasks_that_end_together_keep_their_own_outputs(self, place, types, stride):
        """Also across several statements, and with live tasks between them."""
        store, term = await written(place, *members(1, 1100))
        ended = range(1100, 0, -stride)
        outputs = {
            n: Output(b"%d" % n * (n % 3), media)
            for n, media in zip(ended, itertools.cycle(types))
            if media is not None
        }
        rows = [OutputStored(n, *astuple(each)) for n, each in outputs.items()]
        await store.commit(term, batch(2, *map(changed, ended), *rows))
        await store.release_leadership(term)
        live = (await recovered(store, await lead(store))).live
        assert [task.task_id for task in live] == [n for n in range(1, 1101) if n not in ended]
        assert await store.load_outputs(range(1, 1101)) == outputs

    async def test_a_member_cannot_be_inserted_again(self, place):
        """In the same batch or a later one."""
        store, term = await written(place, *members(1, 8))
        for rows in ([inserted(3)], [*members(9, 16), inserted(10)]):
            with pytest.raises(Rejected):
                await store.commit(term, batch(2, *rows))

    async def test_a_deleted_members_payload_is_erased(self, place):
        """The row goes with the last member."""
        store, term = await written(place, *members(1, 4), *map(changed, (1, 2, 4)))
        await store.commit(term, batch(2, *map(TaskDeleted, (2, 3, 4))))
        left = msgspec.msgpack.encode([b"payload-1", None, b"payload-3", None])
        assert await place.select("SELECT payloads FROM cronoq_tasks") == [(left,)]
        await store.commit(term, batch(3, changed(3), TaskDeleted(1), TaskDeleted(3)))
        assert await place.select("SELECT id FROM cronoq_tasks") == []

    @pytest.mark.parametrize("column", ["spec", "payloads"])
    async def test_a_damaged_group_fails_its_live_members_only(self, place, column):
        """None runs with a payload that is not its own."""
        store, term = await written(place, *members(1, 4), *members(5, 8, at=1), changed(1))
        await place.spoil("cronoq_tasks", column, "id", 4)
        found = await recovered(store, term)
        assert ids(found.live) == [5, 6, 7, 8]
        assert [t.change.message for t in found.finished] == [UNREADABLE] * 3 + [""]

    async def test_pruned_groups_leave_the_members_that_are_needed(self, place):
        """One that waits, one that runs, a parent, and one that the pruning batch redrives."""
        rows, running = members(1, 40), [changed(n, Status.RUNNING, lease=n) for n in range(2, 41)]
        store, term = await written(place, *rows, *running)
        await store.commit(term, batch(2, *map(changed, range(3, 41)), inserted(50)))
        prune, again = TasksPruned(EPOCH_START + 1, 100, (3,)), changed(4, Status.READY)
        await store.commit(term, batch(3, again, prune))
        await store.commit(term, batch(4, prune))
        found = sorted(await store.load_tasks(range(1, 41)), key=lambda t: t.task_id)
        assert [t.spec for t in found] == [row.spec for row in rows[:4]]
        assert [t.change for t in found] == [None, running[0], changed(3), again]
        await store.commit(term, batch(5, *map(changed, (1, 2, 4)), replace(prune, keep=())))
        assert await place.select("SELECT id FROM cronoq_tasks") == [(50,)]

    async def test_pages_have_the_members_that_pruning_kept(self, place, monkeypatch):
        """They come in order among younger members, whichever way a window is read."""
        monkeypatch.setattr(pages, "SAMPLE", 5)
        store, term = await written(place, *(inserted(i, kind="rent") for i in range(1, 13)))
        old, young = (4, 5, 9), (1, 2, 3, 6, 7, 8, 10, 11, 12)
        await store.commit(term, batch(2, *(changed(i, Status.FAILED) for i in old)))
        await store.commit(term, batch(3, *(changed(i, at=EPOCH_START + 9) for i in young)))
        await store.commit(term, batch(4, TasksPruned(EPOCH_START + 1, 100, (4, 9), grace=100)))
        kept = sorted((4, 9, *young))
        for wanted, expected in (
            (TaskFilter(), kept),
            (TaskFilter(kinds=("rent",)), kept),
            (TaskFilter(text="rent"), kept),
            (TaskFilter(statuses=(Status.FAILED,)), [4, 9]),
        ):
            query = FinishedQuery(filter=wanted, limit=2)
            assert await all_pages(store, query) == expected
            assert await all_pages(store, replace(query, newest_first=True)) == expected[::-1]
            assert sorted(await all_pages(store, replace(query, ended_until=4))) == expected

    async def test_a_rare_match_is_on_the_first_page(self, place, monkeypatch):
        """Several windows away, unless the time for a page is used up or the caller needs less."""
        monkeypatch.setattr(pages, "SAMPLE", 5)
        monkeypatch.setattr(pages, "SPEC_WINDOW", 20)
        rows = [*members(1, 99), inserted(100, kind="rare"), *map(changed, range(1, 101))]
        store, _ = await written(place, *rows)
        for seconds, stop, expected in ((60, 0, ([100], 0)), (-1, 0, ([], 21)), (60, 30, ([], 42))):
            monkeypatch.setattr(pages, "PAGE_S", seconds)
            page = await store.find_finished(
                FinishedQuery(filter=TaskFilter(kinds=("rare",)), stop_at=stop)
            )
            assert (ids(page.tasks), page.next_after) == expected

    async def test_the_database_narrows_by_signature_and_resource(self, place, monkeypatch):
        """Otherwise each window would advance by only one page of tasks."""
        monkeypatch.setattr(pages, "PAGE_S", -1)
        rows = [*members(1, 19), inserted(20, resources=(("calls:a", 1),))]
        rows += [changed(n, Status.FAILED, message="other") for n in range(1, 20)]
        store, _ = await written(place, *rows, changed(20, Status.FAILED, message="no café 7 here"))
        for wanted in (TaskFilter(signature="no café # here"), TaskFilter(resource="calls")):
            page = await store.find_finished(FinishedQuery(filter=wanted, limit=2))
            assert ids(page.tasks) == [20]


class TestGroupsAgainstAModel:
    """Random logs of bulk submissions read the same as from the memory store."""

    @pytest.mark.parametrize("first", [pytest.param(1, marks=pytest.mark.long), (1 << 63) + 77])
    async def test_random_groups(self, place, first, monkeypatch):
        """With tiny windows, so that pages cross their edges."""
        for name, size in (("SAMPLE", 9), ("SPEC_WINDOW", 50), ("LOOKED_AT_MAX", 40)):
            monkeypatch.setattr(pages, name, size)
        rng, top = random.Random(first), first - 1
        store, term = await opened(place)
        model = MemoryStore(MemoryDisk())
        model_term = await lead(model)
        for position in range(1, 31):
            now = EPOCH_START + position
            new = _submissions(rng, top, now)
            top = new[-1].task_id
            rows = [*new, *_changes(rng, await recovered(model, model_term), ids(new), now)]
            await model.commit(model_term, batch(position, *rows))
            await store.commit(term, batch(position, *rows))
            if position % 10:
                continue
            await store.release_leadership(term)
            term, known = await lead(store), range(first, top + 2)
            found, expected = await recovered(store, term), await recovered(model, model_term)
            assert found.live == expected.live
            slim = [replace(t, spec=replace(t.spec, payload=b"")) for t in expected.finished]
            assert list(found.finished) == slim
            assert await store.load_outputs(known) == await model.load_outputs(known)
            whole = sorted(await store.load_tasks(known), key=lambda t: t.task_id)
            assert whole == await model.load_tasks(known)
            by_key = FinishedQuery(keys=("key-0", "key-1", "key-2"))
            last = {t.spec.key: t.task_id for t in reversed(expected.finished) if t.spec.key}
            assert sorted(ids((await store.find_finished(by_key)).tasks)) == sorted(last.values())
            assert await in_view(place) == as_in_view([*expected.live, *expected.finished])
        for wanted in FILTERS:
            for order in (*ORDERS, {"ended_after": 25}):
                query = FinishedQuery(filter=wanted, limit=rng.choice((7, 100)), **order)
                assert await all_pages(store, query) == await all_pages(model, query), query


def _submissions(rng, top, now):
    rows = []
    for _ in range(3):
        key = f"key-{rng.randrange(3)}"
        tags = ((SCHEDULE_TAG, "nightly"), ("n", "Word"))
        spec = rng.choice(
            [
                *({}, {}, {"kind": "b"}, {"tenant": "t"}, {"tags": tags}, {"starter": 7}),
                *({"key": key}, {"key": key, "sequence": "s"}, {"pool": "other", "kind": "c"}),
            ]
        )
        first = top + rng.choice((1, 1, 2))
        top = first + rng.randrange(14)
        rows += members(first, top, at=now, **spec)
    return rows


def _changes(rng, state, new, now):
    rows = []
    for n in (*ids(state.live), *new):
        if rng.random() < (0.5 if n % 17 else 0.05):
            rows += rng.choice(
                [
                    [changed(n, Status.RUNNING, at=now, lease=1 + n % 1000, holder=b"h")],
                    [changed(n, Status.RETRYING, at=now)],
                    [changed(n, Status.FAILED, at=now, message=rng.choice(("a WORD", "no")))],
                    [changed(n, at=now), output(n, b"%d" % n)],
                ]
            )
    for task in rng.sample(state.finished, min(len(state.finished), rng.randrange(4))):
        if task.change.status == Status.FAILED:
            status = rng.choice((Status.READY, Status.RUNNING, Status.CANCELLED))
            rows.append(changed(task.task_id, status, at=now))
        else:
            rows.append(TaskDeleted(task.task_id))
    return [*rows, TasksPruned(now - 8, rng.randrange(1, 60))]
