"""Evicted payloads on their way from the store to a worker or a caller."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from cronoq_server.engine.effects import CancelAttempt, Dispatch, Lease, Receipt
from cronoq_server.engine.events import (
    Bulk,
    Cancel,
    Delete,
    Failed,
    Get,
    HeartbeatsRead,
    Redrive,
    SnapshotQuery,
    SubmitMode,
)
from cronoq_server.engine.memory.payloads import MISSING
from cronoq_server.engine.model import BulkAction, ErrorReason, Status, TaskFilter
from cronoq_server.runtime import Outbound, Refused, ShutdownNotice, StreamSession
from cronoq_server.runtime.payloads import FAILURE_PAUSE, READ_BYTES
from cronoq_server.testing.builders import submit
from tests.runtime.rig import Rig, done, real, real_engine, seconds, settle, task

EVICTING = {"payload_budget": 0}
A, B, SMALL = b"a" * 2000, b"b" * 3000, b"small"


class Worker:
    """Reads all that its session sends."""

    def __init__(self, rig: Rig, slots: int) -> None:
        self.session: StreamSession = rig.join(slots=slots)
        self.got: list[Outbound] = []
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        while True:
            self.got += await self.session.outbound()

    async def __aenter__(self) -> Worker:
        await settle()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.session.lost(clean=True)
        self._reading.cancel()
        await asyncio.gather(self._reading, return_exceptions=True)

    @property
    def leases(self) -> list[Lease]:
        """Its leases so far."""
        return [lease for each in self.got if isinstance(each, Dispatch) for lease in each.leases]

    @property
    def payloads(self) -> list[bytes]:
        """Their payloads."""
        return [lease.spec.payload for lease in self.leases]


async def add(rig: Rig, *payloads: bytes) -> Any:
    """Submits a task for each payload; returns the ids."""
    specs = [task(payload=payload) for payload in payloads]
    return (await done(rig.ask(lambda call: submit(call, *specs, mode=SubmitMode.BATCH)))).ids


async def test_leases_keep_their_order_while_receipts_and_aborts_pass() -> None:
    """A later lease would make the worker's heartbeat declare the earlier one lost."""
    async with real(engine=EVICTING) as rig:
        first, *_ = await add(rig, SMALL, A, b"later", B)
        rig.store.hold_loads()
        async with Worker(rig, 4) as worker:
            (sent,) = worker.leases
            worker.session.beat(
                HeartbeatsRead(worker.session.number, [sent.lease], (), 1, sent.lease)
            )
            await done(rig.ask(lambda call: Cancel(call, first)))
            assert {type(effect) for effect in worker.got[2:]} == {Receipt, CancelAttempt}
            rig.store.let_go()
            await settle()
            assert worker.payloads == [SMALL, A, b"later", B]
            assert len(rig.store.loads) == 1


async def test_one_message_is_read_at_a_time() -> None:
    """Nothing more is read while the worker does not take it."""
    async with real(engine=EVICTING) as rig:
        ids = await add(rig, *[b"x" * (READ_BYTES // 2)] * 5)
        session = rig.join(slots=5)
        await settle()
        await done(session.outbound())
        for count in (1, 2, 3):
            await done(session.outbound())
            assert rig.store.loads == [tuple(ids[:2]), tuple(ids[2:4]), (ids[4],)][:count]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_failed_or_slow_read_costs_no_attempt(is_slow: bool) -> None:
    """Its leases go back before they expire, and what waited behind them leaves."""
    async with real(engine=EVICTING) as rig:
        await add(rig, A, SMALL)
        if is_slow:
            rig.store.hold_loads()
        else:
            rig.store.fail_loads(1)
        async with Worker(rig, 2) as worker:
            assert worker.payloads == []
            await rig.clock.advance(seconds(10) if is_slow else FAILURE_PAUSE)
            assert worker.payloads[0] == SMALL
            rig.store.let_go()
            await settle()
            assert worker.payloads == [SMALL, A]
            assert [lease.attempt for lease in worker.leases] == [1, 1]


async def test_a_missing_payload_fails_only_its_task() -> None:
    """Describing it says that it is damaged."""
    async with real(engine=EVICTING) as rig:
        lost, _ = await add(rig, A, B)
        row = rig.disk._rows[lost]
        rig.disk._rows[lost] = replace(row, spec=task(payload=A[:-1]))
        with pytest.raises(Refused) as refused:
            await done(rig.ask(lambda call: Get(call, lost, detail=True)))
        assert refused.value.refusal.reason == ErrorReason.DATA_DAMAGED
        async with Worker(rig, 2) as worker:
            assert worker.payloads == [B]
            view = await done(rig.ask(lambda call: Get(call, lost)))
            assert (view.status, view.message) == (Status.FAILED, MISSING)


async def test_a_task_cancelled_during_its_read_is_never_sent() -> None:
    """Its slot is free at once."""
    async with real(engine=EVICTING) as rig:
        first, *_ = await add(rig, A, SMALL, b"next")
        rig.store.hold_loads()
        async with Worker(rig, 2) as worker:
            await done(rig.ask(lambda call: Cancel(call, first)))
            assert worker.payloads == [SMALL, b"next"]
            assert not any(isinstance(effect, CancelAttempt) for effect in worker.got)


async def test_leases_of_a_worker_lost_during_a_read_go_to_another() -> None:
    """Within the same attempt."""
    async with real(engine=EVICTING) as rig:
        await add(rig, A)
        rig.store.hold_loads()
        async with Worker(rig, 1):
            pass
        rig.store.let_go()
        async with Worker(rig, 1) as worker:
            assert [(lease.spec.payload, lease.attempt) for lease in worker.leases] == [(A, 1)]


async def test_the_end_of_a_leadership_does_not_wait_for_a_read() -> None:
    """No lease leaves without its payload."""
    async with real(engine=EVICTING) as rig:
        await add(rig, A, SMALL)
        rig.store.hold_loads()
        async with Worker(rig, 2) as worker:
            rig.driver.sessions.shutdown("over", not_leader=True)
            await settle()
            assert worker.leases == []
            assert ShutdownNotice("over", True) in worker.got


async def test_describing_and_redriving_find_the_payload() -> None:
    """A redriven task evicts it again."""
    async with real(engine=EVICTING) as rig:
        (task_id,) = await add(rig, A)
        detail = await done(rig.ask(lambda call: Get(call, task_id, detail=True)))
        assert detail.view.spec.payload == A
        async with Worker(rig, 1) as worker:
            worker.session.set_slots(0)
            worker.session.reported(1, [Failed(worker.leases[0].lease, "no", True)])
            await settle()
            await done(rig.ask(lambda call: Redrive(call, task_id)))
            assert rig.engine.memory().evicted == 1
            worker.session.set_slots(1)
            await settle()
            assert worker.payloads == [A, A]


async def test_submits_do_not_pile_up_behind_a_slow_store() -> None:
    """Their payloads are bounded before the engine counts them; reads are still taken."""
    async with real(submitted_bytes_max=len(A)) as rig:
        rig.store.hold()
        first = rig.submit(task(payload=A))
        await settle()
        with pytest.raises(Refused) as refused:
            await add(rig, B)
        assert refused.value.refusal.reason == ErrorReason.QUEUE_FULL
        listing = rig.ask(SnapshotQuery)
        rig.store.let_go()
        await done(asyncio.gather(first, listing))
        await add(rig, B)


async def test_a_backlog_above_the_limit_starts_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """And it runs."""
    async with real() as rig:
        await add(rig, A, B)
        await rig.stop()
        await rig.lead(lambda *term: real_engine(*term, max_memory_bytes=1000, **EVICTING))
        assert "memory_full" in [getattr(record, "action", "") for record in caplog.records]
        async with Worker(rig, 2) as worker:
            assert worker.payloads == [A, B]


async def test_a_bulk_redrive_reads_a_bounded_amount_of_payloads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The rest is left to the next page."""
    monkeypatch.setattr("cronoq_server.runtime.redrive_pages.PAYLOADS_AT_ONCE", 2)
    monkeypatch.setattr("cronoq_server.runtime.redrive_pages.BYTES_AT_ONCE", 2 * len(A))
    async with real(engine=EVICTING) as rig:
        ids = await add(rig, A, A, A)

        async def bulk(action: BulkAction, after: int = 0) -> tuple[int, int]:
            page = await done(rig.ask(lambda call: Bulk(call, TaskFilter(), action, 10, after)))
            return page.changed, page.next_after

        assert await bulk(BulkAction.CANCEL) == (3, 0)
        assert await bulk(BulkAction.RETRY) == (2, ids[1])
        assert await bulk(BulkAction.RETRY, ids[1]) == (1, 0)


async def test_a_payload_that_is_deleted_during_its_read_is_not_damaged() -> None:
    """Its task is unknown."""
    async with real(engine=EVICTING) as rig:
        task_id, _ = await add(rig, A, B)
        rig.store.hold_loads()
        detail = rig.ask(lambda call: Get(call, task_id, detail=True))
        await settle()
        await done(rig.ask(lambda call: Cancel(call, task_id)))
        await done(rig.ask(lambda call: Delete(call, task_id)))
        rig.store.let_go()
        with pytest.raises(Refused) as refused:
            await done(detail)
        assert refused.value.refusal.reason == ErrorReason.TASK_UNKNOWN
