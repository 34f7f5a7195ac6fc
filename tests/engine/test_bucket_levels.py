"""Token buckets across failovers, and how often their levels are written."""

from __future__ import annotations

import pytest

from cronoq_server.engine.events import (
    Failed,
    ForgetBuckets,
    ForgetCustomer,
    ForgetIdleNames,
    ListIdleNames,
)
from cronoq_server.engine.model import SECOND, PoolSettings, ResourceSettings
from cronoq_server.engine.mutations import BucketsSaved
from tests.engine.harness import World, spec
from tests.engine.test_capacity import NANO, reconfigure, resize, shown

HOUR = 3600 * SECOND
QUOTA = ResourceSettings("quota", "token_bucket", rate=3 / 86_400, burst=3)
PER_USER = ResourceSettings("user", "token_bucket", rate=3 / 86_400, burst=3, per_value=True)


def run(world: World, name: str, count: int = 0) -> int:
    """Submits tasks that take a token each, and returns how many waiting tasks start at once."""
    for _ in range(count):
        world.add(spec(resources=((name, 1),)))
    session = world.join(slots=100)
    started = len(world.out.get(session, ()))
    world.complete(session)
    world.lose(session, clean=True)
    return started


def writes(world: World) -> int:
    """How many levels were written."""
    saved = (each for taken in world.taken for each in taken.step.mutations)
    return sum(len(each.levels) for each in saved if isinstance(each, BucketsSaved))


@pytest.mark.parametrize("name", ["quota", "user:ann"])
def test_quota_holds_across_failovers(name: str) -> None:
    """EN-144: three a day are three, and the time without a leader counts as refill."""
    world = World(resources=(QUOTA, PER_USER))
    assert run(world, name, 1) == 1
    world.crash()
    assert run(world, name, 9) == 2
    world.crash(gap=7 * HOUR)
    assert run(world, name) == 0
    world.crash(gap=HOUR + 60 * SECOND)
    assert run(world, name) == 1
    assert run(world, "user:bob", 4) == 3


def test_new_leader_wakes_when_a_restored_bucket_has_a_token() -> None:
    """EN-144."""
    world = World(resources=(ResourceSettings("slow", "token_bucket", rate=1 / 50, burst=1),))
    run(world, "slow", 2)
    world.crash(gap=20 * SECOND)
    session = world.join()
    world.advance(29 * SECOND)
    assert session not in world.out
    world.advance(SECOND)
    assert len(world.out[session]) == 1


@pytest.mark.parametrize(("burst", "expected"), [(20, 0), (50, 0), (1000, 4)])
def test_fast_bucket_is_not_written_for_each_start(burst: int, expected: int) -> None:
    """EN-144: 300 starts, within half a minute if the burst allows."""
    bucket = ResourceSettings("api", "token_bucket", rate=5, burst=burst)
    world = World(PoolSettings("default", lease_ttl=HOUR), resources=(bucket,), checks=False)
    session = world.join(slots=300)
    for _ in range(300):
        world.add(spec(resources=(("api", 1),)))
        world.leap(SECOND // 10)
    world.advance(28 * SECOND)

    assert len(world.out[session]) == 300
    assert writes(world) == expected


def test_failover_adds_at_most_ten_seconds_of_refill() -> None:
    """EN-144: and it takes nothing away."""
    world = World(resources=(ResourceSettings("api", "token_bucket", rate=1, burst=100),))
    world.join(slots=40)
    for _ in range(40):
        world.add(spec(resources=(("api", 1),)))
        added = shown(world.successor())["api"].tokens - shown(world)["api"].tokens
        assert 0 <= added <= 10 * NANO
        world.leap(SECOND // 4)


def test_level_follows_a_resize() -> None:
    """EN-144: a higher rate does not apply to the time before it, nor a larger burst at once."""
    world = World(resources=(QUOTA,))
    run(world, "quota", 3)
    world.leap(HOUR)
    resize(world, "quota", rate=NANO // 100, burst=10)
    before = shown(world)["quota"].tokens
    world.crash()

    assert shown(world)["quota"].tokens == before < NANO


def test_level_of_a_clock_that_was_ahead_refills_from_now() -> None:
    """EN-144: also over a second failover."""
    world = World(resources=(QUOTA,))
    run(world, "quota", 9)
    world.crash(gap=-100 * HOUR)
    assert run(world, "quota") == 0
    world.crash(gap=9 * HOUR)
    assert run(world, "quota") == 1


def test_level_is_removed_once_it_says_nothing() -> None:
    """EN-144: when its bucket is full, or a month after its last use if it is not configured."""
    world = World(resources=(QUOTA, PER_USER))
    run(world, "quota", 3)
    run(world, "user:ann", 1)
    world.leap(9 * HOUR)
    assert list(world.ledger.buckets) == ["quota"]
    world.crash(resources=(PER_USER,))
    world.leap(30 * 24 * HOUR)
    world.crash()
    assert list(world.ledger.buckets) == ["quota"]
    world.leap(16 * HOUR)
    assert not world.ledger.buckets


@pytest.mark.parametrize("name", ["quota", "user:ann"])
@pytest.mark.parametrize("waiting", [0, 1])
@pytest.mark.parametrize("by_reload", [False, True])
def test_level_outlasts_a_leader_that_lacks_the_bucket(
    name: str, waiting: int, by_reload: bool
) -> None:
    """EN-144: it has refilled meanwhile, by one token."""
    world = World(resources=(QUOTA, PER_USER))
    assert run(world, name, 3 + waiting) == 3
    world.crash(resources=())
    world.leap(9 * HOUR)
    if by_reload:
        reconfigure(world, QUOTA, PER_USER)
    else:
        world.crash(resources=(QUOTA, PER_USER))
    assert run(world, name, 3) == 1
    world.crash(resources=(QUOTA, PER_USER))
    assert run(world, name) == 0


def test_erasure_reaches_the_levels_of_a_missing_bucket() -> None:
    """By a customer's name, and as names without tasks. A shared bucket names nobody."""
    world = World(resources=(QUOTA, PER_USER))
    for name in ("quota", "user:ann", "user:bob"):
        run(world, name, 1)
    world.crash(resources=())
    world.ask(ForgetCustomer(world.call(), (), ("ann",)))
    assert list(world.ledger.buckets) == ["quota", "user:bob"]
    assert world.ask(ListIdleNames(world.call())).buckets == ("user:bob",)
    world.ask(ForgetIdleNames(world.call(), (), ("quota", "user:bob")))
    reconfigure(world, QUOTA, PER_USER)
    assert list(world.ledger.buckets) == ["quota"]
    assert run(world, "user:ann", 4) == 3


def test_a_named_level_of_a_missing_bucket_is_erased() -> None:
    """Unless a live task needs it."""
    world = World(resources=(PER_USER,))
    run(world, "user:ann", 1)
    run(world, "user:bob", 4)
    world.crash(resources=())
    world.ask(ForgetBuckets(world.call(), ("user:ann", "user:bob")))
    assert list(world.ledger.buckets) == ["user:bob"]


def test_store_without_the_capability_gets_no_levels() -> None:
    """A custom store does not know the mutation."""
    world = World(resources=(QUOTA,), store_buckets=False)

    assert (run(world, "quota", 3), writes(world)) == (3, 0)


@pytest.mark.parametrize("failovers", [0, 1, 2])
def test_value_stays_spent_while_its_burst_is_lowered(failovers: int) -> None:
    """EN-144: it is full at the lower size, but must not start anew at the restored one."""
    world = World(resources=(PER_USER,))
    run(world, "user:ann", 2)
    resize(world, "user", burst=1)
    for _ in range(failovers):
        world.leap(HOUR)
        world.crash()
    resize(world, "user", restore=True)

    assert run(world, "user:ann", 3) == 1


def test_value_stays_spent_if_its_rate_was_stopped_first() -> None:
    """EN-144: at a rate of 0, the configured one says how long it is kept."""
    world = World(resources=(PER_USER,))
    run(world, "user:ann", 2)
    resize(world, "user", rate=0)
    resize(world, "user", burst=1)
    world.leap(HOUR)
    world.crash()
    resize(world, "user", restore=True)

    assert run(world, "user:ann", 3) == 1


def test_erasure_under_a_lowered_burst_refills_only_the_erased_value() -> None:
    """The others lose their names, but not their levels."""
    world = World(resources=(PER_USER,))
    run(world, "user:ann", 2)
    run(world, "user:bob", 2)
    resize(world, "user", burst=1)
    world.ask(ForgetBuckets(world.call(), ("user:bob",)))
    for _ in range(2):
        world.ask(ForgetIdleNames(world.call(), (), ("user:ann",)))
    assert (list(shown(world)), len(world.ledger.buckets)) == (["user"], 0)
    resize(world, "user", restore=True)

    assert (run(world, "user:bob", 3), run(world, "user:ann", 3)) == (3, 1)


def test_value_with_a_lowered_burst_is_forgotten_in_the_end() -> None:
    """EN-144: once it would have refilled to the configured size."""
    world = World(resources=(PER_USER,))
    run(world, "user:ann", 2)
    resize(world, "user", burst=1)
    world.crash()
    world.leap(17 * HOUR)

    assert "user:ann" not in shown(world)
    assert not world.ledger.buckets


def test_erasure_removes_a_bucket_while_an_aborted_handler_keeps_its_permit() -> None:
    """Its token is spent, so the handler holds nothing of the bucket."""
    world = World(resources=(PER_USER, ResourceSettings("line", permits=1)))
    task = world.add(spec(resources=(("line", 1), ("user:bob", 1))))
    world.join()
    world.cancel(task)
    world.ask(ForgetBuckets(world.call(), ("user:bob",)))

    assert "user:bob" not in shown(world)
    assert not world.ledger.buckets
    assert run(world, "line", 1) == 0


def test_tokens_of_an_unsent_request_are_back_after_a_failover() -> None:
    """The level that its start had stored is replaced."""
    world = World(resources=(QUOTA,))
    session = world.join()
    task = world.add(spec(resources=(("quota", 3),)))
    world.report(session, Failed(world.lease_of(task).lease, "refused", is_unsent=True))
    world.cancel(task)
    world.crash()
    assert run(world, "quota", 4) == 3


def test_tokens_of_an_unsent_request_do_not_add_to_a_burst() -> None:
    """The bucket has filled up while it connected, and others have emptied it."""
    world = World(resources=(ResourceSettings("api", "token_bucket", rate=1, burst=3),))
    session = world.join()
    task = world.add(spec(resources=(("api", 1),)))
    world.advance(5 * SECOND)
    assert run(world, "api", 3) == 3
    world.report(session, Failed(world.lease_of(task).lease, "timed out", is_unsent=True))
    world.lose(session, clean=True)
    assert run(world, "api", 1) == 0
