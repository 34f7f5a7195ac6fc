"""What redrives read from the store at once is bounded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest

from cronoq_server.engine.events import Bulk, Cancel, Redrive, Suspended
from cronoq_server.engine.model import BulkAction, ErrorReason, Rewind, TaskFilter
from cronoq_server.runtime import Refused
from cronoq_server.stores.memory import MemoryDisk, MemoryStore
from cronoq_server.testing.faults import FaultyStore, ManualClock
from tests.engine.journals import subtask
from tests.runtime.rig import Rig, done, leases, real, real_engine, settle
from tests.runtime.test_payloads import add

ENGINE = {"payload_budget": 0, "max_memory_bytes": 2_000_000, "store_journals": True}


async def cancelled_starter(rig: Rig, payload_bytes: int) -> int:
    """A task that was cancelled with its 120 subtasks."""
    (root,) = await add(rig, b"")
    session = rig.join(protocol=6, kinds=(rig.engine._state.tasks.live[root].spec.kind,))
    await settle()
    (lease,) = await leases(session)
    waits = tuple(subtask(f"part-{n}", payload=b"x" * payload_bytes) for n in range(120))
    session.reported(1, [Suspended(lease.lease, waits)])
    await settle()
    await done(rig.ask(lambda call: Cancel(call, root)))
    return root


async def test_subtasks_that_fit_are_all_redriven() -> None:
    """They take several reads."""
    async with real(engine=ENGINE, remembers=True) as rig:
        root = await cancelled_starter(rig, 10)
        assert len((await rig.ask(lambda call: Redrive(call, root))).redriven_subtasks) == 120


async def test_subtasks_that_do_not_fit_are_refused_and_the_advice_works() -> None:
    """The last of them are never read."""
    async with real(engine=ENGINE, remembers=True) as rig:
        root = await cancelled_starter(rig, 10_000)
        with pytest.raises(Refused, match="max_memory_bytes") as refused:
            await rig.ask(lambda call: Redrive(call, root))
        assert refused.value.refusal.reason == ErrorReason.QUEUE_FULL
        assert sum(map(len, rig.store.loads)) < 120
        assert (await rig.ask(lambda call: Redrive(call, root, rewind=Rewind()))).changed


async def test_concurrent_redrives_are_read_a_few_at_a_time() -> None:
    """Each comes with its payload."""
    async with real(remembers=True) as rig:
        ids = await add(rig, *[b"in"] * 120)
        await asyncio.gather(*(rig.ask(lambda call, i=i: Cancel(call, i)) for i in ids))
        answers = await asyncio.gather(*(rig.ask(lambda call, i=i: Redrive(call, i)) for i in ids))
        assert all(answer.changed for answer in answers)
        assert max(map(len, rig.store.loads)) == 50


class MeasuredStore(FaultyStore):
    """A `MeasuringStore` as far as these redrives need one."""

    measure_finished = load_outputs_within = NotImplemented

    async def measure_stored(self, ids: Sequence[int]) -> dict[int, int]:
        """The sizes of the payloads."""
        return {one.task_id: len(one.spec.payload) for one in await self._inner.load_tasks(ids)}


@pytest.fixture
async def measured(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    """A driver that reads 2000 bytes at once, and redrives 4000 in one step."""
    monkeypatch.setattr("cronoq_server.runtime.named.PART_BYTES", 2000)
    for module in ("lookups", "redrive_pages"):
        monkeypatch.setattr(f"cronoq_server.runtime.{module}.BYTES_AT_ONCE", 4000)
    disk = MemoryDisk()
    rig = Rig(ManualClock(), disk, MeasuredStore(MemoryStore(disk, remembers=True)))
    await rig.lead(lambda epoch, high: real_engine(epoch, high, **ENGINE))
    yield rig
    await rig.stop()


async def cancelled_tasks(rig: Rig) -> Sequence[int]:
    """Nine cancelled tasks of 1000 bytes."""
    ids = await add(rig, *[bytes(1000)] * 9)
    await rig.ask(lambda call: Bulk(call, TaskFilter(), BulkAction.CANCEL, 100))
    return ids


async def test_a_page_of_large_payloads_ends_by_bytes(measured: Rig) -> None:
    """Its cursor leads to the first task that was not read."""
    ids = await cancelled_tasks(measured)
    page = await measured.ask(lambda call: Bulk(call, TaskFilter(), BulkAction.RETRY, 100))
    assert (page.changed, page.next_after) == (4, ids[3])
    assert list(map(len, measured.store.loads)) == [2, 2]


async def test_concurrent_redrives_of_large_payloads_take_several_steps(measured: Rig) -> None:
    """They keep their order, and none is read twice."""
    ids = await cancelled_tasks(measured)
    before = len(measured.store.committed)
    answers = await asyncio.gather(*(measured.ask(lambda call, i=i: Redrive(call, i)) for i in ids))
    assert all(answer.changed for answer in answers)
    assert measured.store.loads == [tuple(ids[at : at + 2]) for at in range(0, 9, 2)]
    assert len(measured.store.committed) - before > 1


@pytest.mark.parametrize("rewind", [None, Rewind()], ids=["reopened", "forgotten"])
async def test_large_subtasks_are_read_by_bytes(measured: Rig, rewind: Rewind | None) -> None:
    """All are still read."""
    root = await cancelled_starter(measured, 1000)
    assert (await measured.ask(lambda call: Redrive(call, root, rewind=rewind))).changed
    assert list(map(len, measured.store.loads)) == [1] + [2] * 60
