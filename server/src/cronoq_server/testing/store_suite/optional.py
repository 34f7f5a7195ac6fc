"""Optional capabilities. Of a store that does not claim one, its tests demand nothing."""

from __future__ import annotations

from typing import cast

import pytest
from msgspec.structs import replace

from cronoq_server.engine.model import (
    Declaration,
    Dependency,
    EntryKind,
    EntryState,
    FailureInfo,
    Inherited,
    Status,
    Supersede,
    TaskFilter,
    TaskSpec,
)
from cronoq_server.engine.mutations import (
    BucketLevel,
    BucketsSaved,
    ChildLinked,
    DeclarationsChanged,
    Hold,
    HoldRemoved,
    HoldSaved,
    JournalAppended,
    JournalEntry,
    JournalState,
    KeysReplaced,
    LateSteps,
    OpenWait,
    PausedKind,
    StoredBranch,
    StoredFence,
    StoredKind,
    TaskDeleted,
    TasksPruned,
    Tombstone,
    TreesChanged,
)
from cronoq_server.stores.base import (
    LATEST,
    ChildStore,
    FinishedQuery,
    Forgotten,
    JournalStore,
    Rejected,
    Store,
    TombstoneStore,
)
from cronoq_server.testing.builders import EPOCH_START, batch, changed, inserted
from cronoq_server.testing.store_suite.place import (
    Place,
    all_pages,
    finished,
    lead,
    opened,
    recovered,
)
from cronoq_server.testing.store_suite.specs import DECLARATIONS

STEP = JournalEntry(EntryKind.STEP, "charge", EntryState.DONE, EPOCH_START, 1, b"\0\xff", "a/b")
WAIT = JournalEntry(
    *(EntryKind.RECEIVE, "é", EntryState.FAILED, EPOCH_START, 2),
    message="why",
    limit_at=EPOCH_START + 9,
    signal="approved",
    signal_row=1,
    subtask=(1 << 64) - 1,
    status=Status.FAILED,
)


async def _journal(store: Store, task_id: int) -> list[JournalEntry]:
    return await cast("JournalStore", store).load_journal(task_id)


class TestJournals:
    """`Capabilities.journals`."""

    async def test_a_journal_and_its_state_come_back(self, place: Place) -> None:
        """In order, to the next leader."""
        store, term = await opened(place)
        if not store.capabilities.journals:
            return
        task_id, wait = (1 << 63) + 1, OpenWait("é", EPOCH_START + 9, "approved", 7)
        state = JournalState(
            2, 10, True, True, (wait,), ((1, "other", b"id"),), (b"id",), priority=2, not_before=7
        )
        asleep = changed(task_id, Status.READY, journal=state)
        await store.commit(term, batch(1, inserted(task_id), JournalAppended(task_id, 1, STEP)))
        await store.commit(term, batch(2, JournalAppended(task_id, 2, WAIT), asleep))
        assert await _journal(store, task_id) == [STEP, WAIT]
        assert await _journal(store, 1) == []
        await store.release_leadership(term)
        (task,) = (await recovered(store, await lead(store))).live
        assert task.change is not None
        assert task.change.journal == state
        assert await _journal(store, task_id) == [STEP, WAIT]

    async def test_journal_rows_are_part_of_their_batch(self, place: Place) -> None:
        """A rejected batch adds none, a repeated one adds them once, and row 1 starts over."""
        store, term = await opened(place)
        if not store.capabilities.journals:
            return
        rows = [JournalAppended(1, row, STEP) for row in (1, 2)]
        with pytest.raises(Rejected):
            await store.commit(term, batch(1, inserted(1), *rows, changed(9)))
        assert await _journal(store, 1) == []
        for _ in range(2):
            await store.commit(term, batch(1, inserted(1), *rows))
        assert await _journal(store, 1) == [STEP, STEP]
        await store.commit(term, batch(2, JournalAppended(1, 1, WAIT)))
        assert await _journal(store, 1) == [WAIT]

    async def test_a_restart_replaces_the_rows_of_its_own_batch(self, place: Place) -> None:
        """A task may record a step and restart before the next commit."""
        store, term = await opened(place)
        if not store.capabilities.journals:
            return
        long = [JournalAppended(1, row, replace(STEP, name=str(row))) for row in range(1, 601)]
        await store.commit(term, batch(1, inserted(1), *long))
        assert await _journal(store, 1) == [row.entry for row in long]
        undo = replace(STEP, kind=EntryKind.COMPENSATION, began_at=STEP.at, spec=TaskSpec("", "u"))
        await store.commit(
            term, batch(2, JournalAppended(1, 601, STEP), JournalAppended(1, 1, undo))
        )
        assert await _journal(store, 1) == [undo]

    async def test_a_journal_goes_with_its_task(self, place: Place) -> None:
        """Deleted or pruned; a redriven task and a kept one keep theirs."""
        store, term = await opened(place)
        if not store.capabilities.journals:
            return
        rows = [m for n in (1, 2, 3, 4) for m in (*finished(n), JournalAppended(n, 1, STEP))]
        await store.commit(term, batch(1, *rows))
        await store.commit(term, batch(2, TaskDeleted(1), changed(3, Status.READY)))
        await store.commit(term, batch(3, TasksPruned(EPOCH_START + 1, 100, (4,))))
        assert [await _journal(store, n) for n in (1, 2, 3, 4)] == [[], [], [STEP], [STEP]]


class TestSearches:
    """`Capabilities.searches`."""

    async def test_the_latest_ends_come_first(self, place: Place) -> None:
        """Also within a span of time, whose end is excluded."""
        store, term = await opened(place)
        if not store.capabilities.searches:
            return
        await store.commit(term, batch(1, *(inserted(n) for n in range(1, 7))))
        for position, ended in enumerate(([5, 2], [6], [1, 3]), 2):
            await store.commit(term, batch(position, *(changed(n, at=position) for n in ended)))
        query = FinishedQuery(filter=TaskFilter(), limit=1, ended_until=LATEST)
        assert await all_pages(store, query) == [3, 1, 6, 5, 2]
        span = TaskFilter(ended_since=3, ended_before=4)
        assert await all_pages(store, replace(query, filter=span)) == [6]

    async def test_text_is_found_in_keys_kinds_tags_and_messages(self, place: Place) -> None:
        """Nowhere else, and no character is a wildcard."""
        store, term = await opened(place)
        if not store.capabilities.searches:
            return
        text = "Zü\\r%ICH"
        rows = [
            *finished(1, key=f"in {text}"),
            *finished(2, kind=text),
            *finished(3, tags=(("city", f"{text}!"),), delay=0),
            inserted(4),
            changed(4, Status.FAILED, message=f"no {text}"),
            *finished(5, tags=(("a", "b"),), labels=(("c", text),), payload=text.encode()),
            *finished(6, key="zü\\r-ich"),
            *finished(7, tenant="Acme"),
            *finished(8, sequence="of-ACME"),
        ]
        await store.commit(term, batch(1, *rows))
        for part, found in (
            ("zü\\R%i", [1, 2, 3, 4]),
            ("CIT", [3]),
            ("cme", [7, 8]),
            ("tags", []),
            ("sequence", []),
            ("\0", []),
        ):
            assert await all_pages(store, FinishedQuery(filter=TaskFilter(text=part))) == found


class TestTrees:
    """`Capabilities.trees`."""

    async def test_rows_come_back_until_they_are_removed(self, place: Place) -> None:
        """ST-75: neither the end nor the deletion of a task removes its branch."""
        store, term = await opened(place)
        if not store.capabilities.trees:
            return
        high = (1 << 63) + 3
        rows = [
            StoredBranch(
                id=n,
                starter=0,
                pool="default",
                is_undoing=True,
                has_handlers=True,
                is_hung=True,
                sequence=b"\0s",
                position=high,
                leases=((high, b"\0h"),),
                permits=((b"\0p", 2),),
                templates=("calls",),
                released=((5, b"\0r"),),
                is_deleted=True,
            )
            for n in (1, 2, high)
        ]
        fence = StoredFence(7, TaskFilter(tags=(("é", "\0"),), statuses=(1,)), True, (high,))
        await store.commit(term, batch(1, inserted(1), changed(1), TreesChanged((*rows, fence))))
        later = StoredBranch(2, 1, "other", blocks_followers=True, schedule=b"x")
        late = LateSteps(8, 1, 5, ("charge",))
        changes = (TreesChanged((), (2, high, 99)), TreesChanged((later, late)), TaskDeleted(1))
        await store.commit(term, batch(2, *changes))
        await store.release_leadership(term)
        assert set((await recovered(store, await lead(store))).trees) == {
            rows[0],
            later,
            late,
            fence,
        }

    async def test_hold_keeps_its_position(self, place: Place) -> None:
        """ST-75."""
        store, term = await opened(place)
        if not (store.capabilities.trees and store.capabilities.holds):
            return
        first, later = (Hold(1, "default", "", "s", EPOCH_START, n) for n in (5, (1 << 63) + 3))
        await store.commit(term, batch(1, inserted(1), HoldSaved(first), HoldSaved(later)))
        await store.release_leadership(term)
        assert (await recovered(store, await lead(store))).holds == (later,)


class TestBuckets:
    """`Capabilities.buckets`."""

    async def test_levels_come_back_until_their_buckets_are_full(self, place: Place) -> None:
        """ST-70: a later level replaces an earlier one, also within a batch."""
        store, term = await opened(place)
        if not store.capabilities.buckets:
            return
        levels = [BucketLevel(name, 2**62, EPOCH_START) for name in ("a", 'a:é"{,}', "b", "c")]
        await store.commit(term, batch(1, BucketsSaved(tuple(levels))))
        later = BucketLevel("b", 0, EPOCH_START + 1)
        changes = (BucketsSaved((), ("a", "b", "unknown")), BucketsSaved((levels[2],), ("c",)))
        await store.commit(term, batch(2, *changes, BucketsSaved((later,))))
        await store.release_leadership(term)
        assert set((await recovered(store, await lead(store))).buckets) == {levels[1], later}


class TestDeclarations:
    """`Capabilities.declarations`."""

    async def test_declarations_come_back_before_live_tasks(self, place: Place) -> None:
        """ST-80: a later row replaces an earlier one, also within a batch."""
        store, term = await opened(place)
        if not store.capabilities.declarations:
            return
        gone, old = PausedKind("mail", "b"), StoredKind("mail", Declaration('a/é"{,}', "old"))
        await store.commit(term, batch(1, inserted(1), DeclarationsChanged((gone, old))))
        removal = DeclarationsChanged(removed=(gone.key, old.key, "unknown"))
        changes = (removal, DeclarationsChanged((old,)), DeclarationsChanged(DECLARATIONS))
        await store.commit(term, batch(2, *changes))
        await store.release_leadership(term)
        assert set((await recovered(store, await lead(store))).declarations) == set(DECLARATIONS)


class TestSequences:
    """`Capabilities.holds`, and the fields that sequences add."""

    async def test_holds_come_back_until_they_are_removed(self, place: Place) -> None:
        """The last word of a batch counts."""
        store, term = await opened(place)
        if not store.capabilities.holds:
            return
        holds = [Hold(n, "default", "", f"é-{n}", EPOCH_START) for n in (1, 2, (1 << 63) + 3)]
        tasks = [inserted(hold.task_id, sequence=hold.sequence) for hold in holds]
        await store.commit(term, batch(1, *tasks, *map(HoldSaved, holds)))
        later = replace(holds[2], at=EPOCH_START + 1)
        changes = (HoldRemoved(1), HoldRemoved(2), HoldSaved(holds[1]), HoldSaved(later))
        await store.commit(term, batch(2, *changes))
        await store.release_leadership(term)
        assert set((await recovered(store, await lead(store))).holds) == {holds[1], later}

    async def test_a_superseded_task_comes_back_and_is_found_by_sequence(
        self, place: Place
    ) -> None:
        """With its successor, and what that inherited."""
        store, term = await opened(place)
        if not store.capabilities.holds:
            return
        successor = inserted(
            3,
            sequence="a",
            supersede=Supersede.WAITING,
            delay=5,
            max_delay=9,
            hold_on_failure=True,
            inherited=Inherited(EPOCH_START - 2, EPOCH_START - 1),
        )
        end = changed(1, Status.CANCELLED, superseded_by=3)
        rows = (inserted(1, sequence="a"), end, *finished(2, sequence="ab"), successor)
        await store.commit(term, batch(1, *rows))
        assert [task.spec for task in (await recovered(store, term)).live] == [successor.spec]
        page = await store.find_finished(FinishedQuery(filter=TaskFilter(sequence="a")))
        assert [task.change for task in page.tasks] == [end]


class TestReplacedKeys:
    """`Capabilities.replaces_keys`."""

    @pytest.mark.parametrize("layout", ["alone", "alike", "mixed"])
    async def test_children_name_the_id_instead(self, place: Place, layout: str) -> None:
        """Other dependencies stay, and so does a tag that looks like one."""
        store, term = await opened(place)
        if not store.capabilities.replaces_keys:
            return
        kept, parent = (Dependency("other"), Dependency(3)), (1 << 63) + 5
        edges, tags = (Dependency("gone"), *kept), (("target", "gone"),)
        keys = [f"k{i}" if layout == "mixed" else "" for i in range(1 if layout == "alone" else 6)]
        rows = [
            inserted(task_id, key=key, payload=b"x", dependencies=edges, tags=tags)
            for task_id, key in enumerate(keys, 10)
        ]
        children = tuple(row.task_id for row in rows)
        await store.commit(term, batch(1, *rows, *map(changed, children)))
        await store.commit(term, batch(2, KeysReplaced((*children, 99), (("gone", parent),))))
        expected = [replace(row.spec, dependencies=(Dependency(parent), *kept)) for row in rows]
        assert [task.spec for task in await store.load_tasks(children)] == expected


class TestTombstones:
    """`Capabilities.tombstones`."""

    async def test_are_paged_redacted_and_pruned(self, place: Place) -> None:
        """Task 1 is redriven and later deleted; task 2 is only redriven."""
        store, term = await opened(place)
        if not (store.capabilities.tombstones and isinstance(store, TombstoneStore)):
            return
        find = store.find_tombstones
        bare = Tombstone(1, 1, "default", Status.FAILED, 3, EPOCH_START, (1 << 63) + 5)
        first = replace(bare, key="é", message="why", failure=FailureInfo("code"))
        other = replace(first, task_id=2)
        await store.commit(term, batch(1, inserted(1), inserted(2), changed(1), changed(2)))
        revived = (changed(1, Status.READY), changed(2, Status.READY))
        await store.commit(term, batch(2, other, first, first, *revived))
        assert await find(0, 0, 9) == await find(1, 0, 9) == [first, other]
        assert (await find(1, 0, 1), await find(1, 1, 9)) == ([first], [other])
        assert await find(2, 0, 9) == []

        unplaced = replace(first, position=0, at=EPOCH_START + 9)
        await store.commit(term, batch(3, changed(1), unplaced, TaskDeleted(1)))
        last = replace(bare, position=3, at=unplaced.at)
        assert await find(1, 0, 9) == [bare, other, last]
        assert await store.load_tombstones([1, (1 << 63) + 2]) in ([bare, last], [last, bare])

        await store.commit(term, batch(4, TasksPruned(last.at, 100)))
        assert await find(2, 0, 9) == [last]
        with pytest.raises(Forgotten):
            await find(1, 0, 9)

    async def test_lose_their_texts_when_their_task_is_pruned(self, place: Place) -> None:
        """One from a clock that was ahead delays their own pruning; no erasure would find them."""
        store, term = await opened(place)
        if not (store.capabilities.tombstones and isinstance(store, TombstoneStore)):
            return
        ahead = Tombstone(1, 1, "default", Status.FAILED, 1, EPOCH_START + 99)
        bare = replace(ahead, task_id=2, at=EPOCH_START)
        await store.commit(term, batch(1, inserted(1), inserted(2), ahead, replace(bare, key="k")))
        await store.commit(term, batch(2, changed(2)))
        await store.commit(term, batch(3, TasksPruned(EPOCH_START + 1, 100)))
        assert not any(t.key for t in await store.find_tombstones(1, 0, 9))


class TestChildren:
    """`Capabilities.children`."""

    async def test_links_last_as_long_as_their_parent(self, place: Place) -> None:
        """Parent 1 is deleted, 2 is pruned, and 3 lives."""
        store, term = await opened(place)
        if not (store.capabilities.children and isinstance(store, ChildStore)):
            return
        load = store.load_children
        links = [ChildLinked(parent, child) for parent in (1, 2, 3) for child in (9, 7, 8, 7)]
        rows = (*map(inserted, (1, 2, 3, 4)), changed(1), changed(2))
        await store.commit(term, batch(1, *rows, *links))
        assert await load([1, 3, 4], 2) == {1: [7, 8], 3: [7, 8]}
        await store.commit(term, batch(2, *links, TaskDeleted(1)))
        await store.commit(term, batch(3, TasksPruned(EPOCH_START + 1, 100)))
        assert await load([1, 2, 3], 9) == {3: [7, 8, 9]}
