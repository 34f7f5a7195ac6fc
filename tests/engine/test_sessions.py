"""Sessions: their slots, their loss, and how a worker resumes one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine import effects
from cronoq_server.engine.core.totals import Total
from cronoq_server.engine.events import (
    AttemptsReported,
    Cancel,
    CancelledByWorker,
    Completed,
    ListWorkers,
    Reconfigured,
    Resume,
    SlotsSet,
    WorkerLost,
)
from cronoq_server.engine.model import (
    SECOND,
    ErrorReason,
    Outcome,
    PoolSettings,
    Refusal,
    Status,
)
from tests.engine.harness import World, spec
from tests.engine.test_attempts import TTL, running, total

# --- sessions ------------------------------------------------------------------------------------


def test_registration_for_an_unknown_pool_is_refused() -> None:
    """EN-60: a refusal, as a value."""
    world = World()
    session = world.join(pool="nowhere")
    answer = world.joined[session]
    assert isinstance(answer, Refusal)
    assert answer.reason == ErrorReason.POOL_UNKNOWN


@pytest.mark.parametrize(
    ("pool", "server", "granted"),
    [
        (PoolSettings("default"), 10_000, 50),
        (PoolSettings("default", max_slots_per_worker=7), 10_000, 7),
        (PoolSettings("default", max=5), 10_000, 5),
        (PoolSettings("default", max=5, max_slots_per_worker=7), 3, 3),
    ],
)
def test_granted_slots_are_the_least_of_all_bounds(
    pool: PoolSettings, server: int, granted: int
) -> None:
    """EN-60: what the worker asks, the server, the pool per worker, the pool in all."""
    world = World(pool, max_slots_per_worker=server)
    session = world.join(slots=50)
    answer = world.joined[session]
    assert isinstance(answer, effects.Joined)
    assert answer.slots == granted
    assert answer.lease_ttl == TTL


def test_attempts_in_a_pool_never_exceed_its_max() -> None:
    """EN-60: although the grants add up to more."""
    world = World(PoolSettings("default", max=5))
    first, second = world.join(slots=4), world.join(slots=4)
    answer = world.joined[second]
    assert isinstance(answer, effects.Joined)
    assert answer.slots == 4
    world.add(*(spec() for _ in range(10)))
    assert world.snapshot().running == 5
    world.lose(first, clean=True)
    world.step(SlotsSet(second, 4))
    assert len(world.out[second]) == 4


@pytest.mark.parametrize(
    ("most", "before", "limit", "granted"),
    [(None, 4, 2, [2, 2]), (None, 2, 9, [4, 4]), (5, 4, 3, [3, 2]), (7, 2, 3, [3, 3])],
)
def test_a_reloaded_slot_limit_applies_to_connected_workers(
    most: int | None, before: int, limit: int, granted: list[int]
) -> None:
    """EN-60: within the pool's `max`; running attempts go on, and a lost worker gets nothing."""
    world = World(PoolSettings("default", max=most), max_slots_per_worker=before)
    _, lost, _ = running(world)
    world.lose(lost)
    if most:  # its attempt counts against `max` until the lease expires
        world.advance(TTL + SECOND)
    sessions = world.join(slots=4), world.join(slots=4)
    world.add(*(spec() for _ in range(30)))
    held = [len(world.out[session]) for session in sessions]
    world.step(Reconfigured(replace(world.settings, max_slots_per_worker=limit)))
    expected = held if sum(held) == most else list(map(max, held, granted, strict=False))
    assert [len(world.out[session]) for session in sessions] == expected
    for session in sessions:
        world.complete(session, *world.out[session])
    assert [len(world.out[session]) for session in sessions] == granted


def test_drained_worker_gets_nothing_more() -> None:
    """EN-65: what it has it may finish."""
    world, session, task = running(slots=2)
    world.step(SlotsSet(session, 0))
    waiting = world.add(spec())
    assert world.status(waiting) == Status.READY
    world.complete(session)
    assert world.status(task) == Status.SUCCEEDED
    assert world.status(waiting) == Status.READY
    world.step(SlotsSet(session, 1))
    assert world.status(waiting) == Status.RUNNING


@pytest.mark.parametrize(("protocol", "clean"), [(4, True), (3, False), (3, True)])
def test_session_that_can_not_come_back_fails_its_leases(protocol: int, clean: bool) -> None:
    """EN-61: closed in order, or of an old worker: retryable at once."""
    world = World()
    session = world.join(protocol=protocol)
    task = world.add(spec())
    world.lose(session, clean)
    assert world.status(task) == Status.RETRYING
    assert world.detail(task).attempts[-1].outcome == Outcome.WORKER_LOST
    assert not world.engine._state.workers.sessions
    world.lose(session, clean)


def test_broken_session_has_no_capacity_but_keeps_its_leases_for_a_ttl() -> None:
    """EN-62: counted from when the server saw the break."""
    world, session, task = running(slots=2)
    world.advance(20 * SECOND)
    world.lose(session)
    waiting = world.add(spec())
    assert world.status(waiting) == Status.READY
    assert world.snapshot().workers_connected == 0
    assert world.snapshot().pools[0].capacity == 0
    world.advance(TTL - 1)
    assert world.status(task) == Status.RUNNING
    world.advance(1)
    assert world.status(task) == Status.RETRYING
    assert not world.engine._state.workers.sessions
    assert not world.aborts


@pytest.mark.parametrize("clean", [True, False])
def test_session_that_ends_before_its_lease_went_out(clean: bool) -> None:
    """EN-62: what the engine does not know to be out yet is kept, or given back unused."""
    world = World()
    world.releases = False
    session = world.join()
    task = world.add(spec())
    number = world.taken[-1].step.number
    world.lose(session, clean)
    assert world.status(task) == (Status.READY if clean else Status.RUNNING)
    world.release(number)
    world.advance(TTL)
    world.advance(SECOND)
    assert world.view(task).attempt == 1
    assert world.status(task) == Status.READY


def test_idle_session_that_breaks_is_forgotten() -> None:
    """EN-62: without leases there is nothing to come back to."""
    world = World()
    session = world.join()
    world.lose(session)
    assert not world.engine._state.workers.sessions
    assert not world.engine._state.workers.holders


@pytest.mark.regression("R4")
def test_worker_of_the_same_name_is_another_session() -> None:
    """EN-62: killed and started again at once, a worker waits out the old one's lease."""
    world, session, task = running()
    world.lose(session)
    newcomer = world.join()
    assert not world.out.get(newcomer)
    world.advance(TTL)
    world.advance(SECOND)
    assert world.lease(newcomer).task_id == task
    assert world.lease(newcomer).attempt == 2


# --- resume --------------------------------------------------------------------------------------


@pytest.mark.parametrize("named", [(0, 1, 2), (1,), ()])
@pytest.mark.parametrize("seen", [True, False])
def test_resume_adopts_what_both_sides_know(named: tuple[int, ...], seen: bool) -> None:
    """EN-63: named and held goes on; held but not named is offered again within its attempt."""
    world = World()
    tasks = world.add(spec(), spec(), spec())
    old = world.join(slots=3)
    leases = list(world.out[old])
    world.advance(20 * SECOND)
    if seen:
        world.lose(old)
    mine = tuple(leases[i] for i in named)
    new = world.resume(old, *mine, 99, slots=3)
    answer = world.joined[new]
    assert isinstance(answer, effects.Joined)
    assert answer.adopted == mine
    assert world.dropped == ([] if seen else [old])
    assert [lease.attempt for lease in world.out[new].values()] == [1, 1, 1]
    again = [lease for lease in world.out[new] if lease not in mine]
    assert all(lease > leases[-1] for lease in again)
    assert len(again) == 3 - len(mine)
    world.advance(TTL - 1)
    assert [world.status(task) for task in tasks] == [Status.RUNNING] * 3
    world.advance(1)
    assert [world.status(task) for task in tasks] == [Status.RETRYING] * 3
    assert not world.engine._state.workers.sessions.keys() - {new}


def test_resumed_session_goes_on_with_its_report_numbers() -> None:
    """EN-63: the worker is told which of its messages was read last."""
    world, old, _ = running(slots=2)
    world.add(spec())
    first, second = world.out[old]
    world.report(old, Completed(first, b"", ""), number=41)
    world.lose(old)
    new = world.resume(old, first, second, slots=2)
    answer = world.joined[new]
    assert isinstance(answer, effects.Joined)
    assert answer.reports_seen == 41
    assert answer.adopted == (second,)
    world.report(new, Completed(second, b"", ""), number=42)
    assert world.snapshot().totals.succeeded == 2


def test_result_finished_during_the_gap_is_delivered_once() -> None:
    """EN-63: its lease is adopted, so its report counts."""
    world, old, task = running()
    lease = world.lease(old).lease
    world.lose(old)
    world.advance(10 * SECOND)
    new = world.resume(old, lease)
    world.report(new, Completed(lease, b"", ""), number=1)
    assert world.status(task) == Status.SUCCEEDED
    assert total(world, Total.STALE_REPORTS) == 0


def test_cancel_during_the_gap_is_found_at_resume() -> None:
    """EN-63: named, but not held any more: not adopted, and its slot is taken until it stops."""
    world, old, task = running()
    lease = world.lease(old).lease
    other = world.add(spec())
    world.lose(old)
    world.step()
    new = world.resume(old, lease)
    answer = world.joined[new]
    assert isinstance(answer, effects.Joined)
    assert answer.adopted == (lease,)
    world.lose(new)
    world.cancel(task)
    assert not world.aborts
    assert world.status(other) == Status.READY


@pytest.mark.parametrize("losses", [1, 2, 5])
def test_answer_to_a_resume_that_is_lost_costs_nothing(losses: int) -> None:
    """A worker whose streams break under Registered comes back with the token that it has."""
    world, session, task = running()
    lease = world.lease(session).lease
    token = Resume(b"token-%d" % session, (lease,))
    for _ in range(losses + 1):
        world.lose(session)
        session = world.join(resume=token)
        answer = world.joined[session]
        assert isinstance(answer, effects.Joined)
        assert (answer.adopted, answer.token) == ((lease,), token.token)
    world.report(session, Completed(lease, b"", ""))
    assert world.status(task) == Status.SUCCEEDED
    assert world.view(task).attempt == 1


def test_lost_answer_to_an_idle_worker_costs_no_attempt() -> None:
    """Its session was forgotten, and the next one got a lease that never arrived."""
    world = World()
    session = world.join()
    token = b"token-%d" % session
    world.lose(session)
    task = world.add(spec())
    session = world.join(resume=Resume(token, (), 1))
    assert world.status(task) == Status.RUNNING
    world.lose(session)
    session = world.join(resume=Resume(token, (), 2))
    world.report(session, Completed(world.lease(session).lease, b"", ""))
    assert (world.status(task), world.view(task).attempt) == (Status.SUCCEEDED, 1)


@pytest.mark.parametrize("is_busy", [False, True])
def test_late_registration_takes_no_lease_from_a_later_one(is_busy: bool) -> None:
    """A proxy delivers it after the worker has given up on that stream."""
    world = World()
    first = world.join(slots=2)
    token, held = b"token-%d" % first, ()
    if is_busy:
        world.add(spec())
        held = (world.lease(first).lease,)
    world.lose(first)
    live = world.join(slots=2, resume=Resume(token, held, 2))
    task = world.add(spec())
    late = world.join(slots=2, resume=Resume(token, held, 1))
    assert (list(world.dropped), late in world.joined) == ([late], False)
    assert world.engine._state.tasks.live[task].session == live


@pytest.mark.parametrize("when", ["before", "during"])
def test_handler_that_was_aborted_keeps_its_slot_over_a_resume(when: str) -> None:
    """EN-48: a new stream does not make a handler stop that ignores its abort."""
    world, old, task = running(slots=2)
    kept = world.add(spec())
    lease, other = world.out[old]
    if when == "before":
        world.cancel(task)
        world.lose(old)
    else:
        world.lose(old)
        world.cancel(task)
    new = world.resume(old, lease, other, slots=2)
    answer = world.joined[new]
    assert isinstance(answer, effects.Joined)
    assert answer.adopted == (other, lease)
    assert [aborted for aborted, _ in world.aborts[new]] == [lease]
    waiting = world.add(spec())
    assert world.status(waiting) == Status.READY
    assert world.snapshot().pools[0].stuck == 1
    world.report(new, CancelledByWorker(lease))
    assert world.status(waiting) == Status.RUNNING
    assert world.status(kept) == Status.RUNNING


@pytest.mark.parametrize("wrong", ["token", "credential", "pool", "protocol"])
def test_token_that_does_not_fit_adopts_nothing(wrong: str) -> None:
    """EN-64: forged, of somebody else, of another pool or of an old worker: no error, no lease."""
    world = World(PoolSettings("default"), PoolSettings("other"))
    old = world.join()
    task = world.add(spec())
    lease = world.lease(old).lease
    token = b"forged" if wrong == "token" else b"token-%d" % old
    new = world.join(
        pool="other" if wrong == "pool" else "default",
        credential="thief" if wrong == "credential" else "worker",
        protocol=3 if wrong == "protocol" else 4,
        resume=Resume(token, (lease,)),
    )
    answer = world.joined[new]
    assert isinstance(answer, effects.Joined)
    assert answer.adopted == ()
    assert answer.token == (b"" if wrong == "protocol" else b"token-%d" % new)
    assert not world.dropped
    assert world.engine._state.tasks.live[task].session == old


@pytest.mark.parametrize("expired", ["before", "after"])
def test_handler_of_an_expired_lease_keeps_its_slot_over_a_failover(expired: str) -> None:
    """EN-64: the worker came too late, so the attempt counts as used. Its handler may hang."""
    world, old, task = running()
    lease, ttl = world.lease(old).lease, world.settings.pools[0].lease_ttl
    if expired == "before":
        world.advance(ttl)
    world.crash()
    world.advance(ttl)
    new = world.resume(old, lease)
    assert world.joined[new].adopted == (lease,)
    assert [aborted for aborted, _ in world.aborts[new]] == [lease]
    world.advance(ttl)
    assert (world.status(task), world.view(task).attempt) == (Status.READY, 1)
    world.report(new, Completed(lease, b"late", ""))
    assert (world.status(task), world.view(task).attempt) == (Status.RUNNING, 2)


def test_forgotten_lease_keeps_its_slot_beside_a_recovered_one() -> None:
    """EN-64: only the recovered one goes on."""
    world, old, _ = running(slots=2)
    expired, ttl = world.lease(old).lease, world.settings.pools[0].lease_ttl
    world.advance(ttl // 2)
    world.add(spec())
    kept = max(world.out[old])
    world.advance(ttl // 2)
    world.crash()
    new = world.resume(old, expired, kept, slots=2)
    assert set(world.joined[new].adopted) == {expired, kept}
    assert [aborted for aborted, _ in world.aborts[new]] == [expired]
    assert world.status(world.add(spec())) == Status.READY


def test_no_forgotten_lease_is_adopted_after_a_restore() -> None:
    """WP-34: a worker with a lease from this leader's future has to reset its `last_lease`."""
    world, old, _ = running()
    lease = world.lease(old).lease
    world.advance(world.settings.pools[0].lease_ttl)
    world.crash()
    new = world.resume(old, lease, lease + (5 << 40))
    assert world.joined[new].adopted == ()


def test_last_lease_from_before_a_restore_loses_no_lease() -> None:
    """WP-34: a heartbeat that crosses a new lease must not have it sent twice."""
    world, session, task = running()
    lease = world.lease(session).lease
    world.beat(session, last=lease + (5 << 40))
    assert world.engine._state.tasks.live[task].lease == lease


def test_resume_before_the_release_of_a_lease() -> None:
    """EN-63: the clocks of an adopted lease start when its step is out, under its new session."""
    world = World()
    world.releases = False
    old = world.join()
    task = world.add(spec())
    number = world.taken[-1].step.number
    new = world.resume(old, world.lease(old).lease)
    world.release(number)
    world.advance(TTL - 1)
    assert world.status(task) == Status.RUNNING
    world.complete(new)
    assert world.status(task) == Status.SUCCEEDED


def test_resume_for_fewer_slots_than_leases() -> None:
    """EN-63: what runs goes on; nothing new comes until it is below the grant."""
    world = World()
    world.add(*(spec() for _ in range(4)))
    old = world.join(slots=3)
    leases = tuple(world.out[old])
    new = world.resume(old, *leases, slots=1)
    assert len(world.out[new]) == 3
    world.complete(new, *leases[:2])
    assert len(world.out[new]) == 1
    world.complete(new)
    assert len(world.out[new]) == 1


def test_cancel_and_report_in_one_step() -> None:
    """EN-06: events count in the order in which they came."""
    world, session, task = running()
    lease = world.lease(session).lease
    call = world.call()
    world.step(AttemptsReported(session, [Completed(lease, b"", "")], 1), Cancel(call, task))
    assert world.status(task) == Status.SUCCEEDED
    assert world.replies[call] == effects.Done(False)
    world, session, task = running()
    lease = world.lease(session).lease
    world.step(
        Cancel(world.call(), task), AttemptsReported(session, [Completed(lease, b"", "")], 1)
    )
    assert world.status(task) == Status.CANCELLED
    assert world.ledger.outputs == {}


def test_a_handler_whose_lease_expired_stays_hung_when_its_worker_reconnects() -> None:
    """Its time to stop does not begin again."""
    world = World()
    session = world.join()
    world.add(spec())
    lease = world.lease(session).lease
    for _ in range(3):
        world.advance(TTL + SECOND)
        world.beat(session, lease)

    def hung() -> list[int]:
        return [one.hung for one in world.ask(ListWorkers(world.call()))]

    assert hung() == [1]
    world.beat(world.resume(session, lease), lease)
    assert hung() == [1]


def test_a_hung_handler_keeps_its_slot_when_its_worker_returns_after_a_long_time() -> None:
    """Else the worker would get a task that it cannot start, and be listed as idle."""
    world = World()
    session = world.join()
    world.add(spec())
    lease = world.lease(session).lease
    world.step(WorkerLost(session, False))
    for _ in range(3):
        world.advance(TTL + SECOND)
    session = world.resume(session, lease)
    world.beat(session, lease)
    assert list(world.out[session]) == [lease]
    assert [one.busy for one in world.ask(ListWorkers(world.call()))] == [1]
    world.beat(session, number=2)
    assert world.out[session].keys() - {lease}


def test_a_cancelled_webhook_request_is_not_hung_before_its_timeout() -> None:
    """Its handler cannot learn of the cancel, and the request ends by itself."""
    world = World(webhook_timeouts=(("default", 2 * TTL),))
    session = world.join()
    task = world.add(spec())
    lease = world.lease(session).lease
    world.cancel(task)
    hung = []
    for _ in range(6):
        world.advance(TTL // 2)
        world.beat(session, lease)
        hung += [one.hung for one in world.ask(ListWorkers(world.call()))]
    assert hung == [0, 0, 0, 0, 0, 1]


@pytest.mark.parametrize("cause", ["drain", "break", "resume"])
@pytest.mark.parametrize("joins_later", [False, True])
def test_attempts_count_against_max_after_their_slots_moved(cause: str, joins_later: bool) -> None:
    """EN-66: the next worker can use each slot once the attempt in it has ended."""
    world = World(PoolSettings("default", max=3))
    old = world.join(slots=2)
    world.add(*(spec() for _ in range(9)))
    leases = list(world.out[old])
    new = None if joins_later else world.join(slots=3)
    if cause == "drain":
        world.step(SlotsSet(old, 0))
    else:
        world.lose(old)
    new = new or world.join(slots=3)
    if cause == "resume":
        old = world.resume(old, *leases, slots=0)
    assert len(world.out[new]) == 1
    world.complete(new)
    assert len(world.out[new]) == 1
    if cause == "break":
        for _ in range(3):
            world.advance(TTL // 2)
            world.beat(new, *world.out[new])
    else:
        world.complete(old, leases[0])
        assert len(world.out[new]) == 2
        world.complete(old, leases[1])
    assert len(world.out[new]) == 3


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_worker_that_freezes_while_draining_stops_counting_against_max(
    is_cancelled: bool,
) -> None:
    """EN-66: its stream may stay open for ever, so its slot is free after a lease TTL."""
    world, old, task = running(World(PoolSettings("default", max=1)))
    world.step(SlotsSet(old, 0))
    new = world.join()
    world.add(spec())
    if is_cancelled:
        world.cancel(task)
    assert not world.out.get(new)
    world.advance(TTL + SECOND)
    assert world.out.get(new)
