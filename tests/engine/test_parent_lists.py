"""A lease lists all parents of its task, in the order of its dependencies."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from cronoq_server.engine import SECOND
from cronoq_server.engine.effects import FromStore, Wanted
from cronoq_server.engine.events import Get, GetOutput, Redrive, ReplaceKeys, Submit, SubmitMode
from cronoq_server.engine.model import EdgeCondition, ErrorReason, PoolSettings
from cronoq_server.engine.mutations import KeysReplaced
from tests.engine.harness import World, after, spec
from tests.engine.test_redrive import DONE, HOUR, REDRIVEN, delete, redrive, refused

AWAITING = PoolSettings("default", await_unknown_dependencies=HOUR)


def assert_parents(world: World, expected: list[int]) -> None:
    """This leader and the next one give the child these parents."""
    for leader in (world.successor(), world):
        assert list(leader.lease(leader.join(kinds=("join",))).parents) == expected


@pytest.mark.parametrize("by_key", [True, False])
def test_a_redriven_child_keeps_the_parents_that_are_gone(by_key: bool) -> None:
    """EN-112: otherwise a join would succeed with a part of its inputs."""
    world = World()
    ids = list(world.add(*(spec(key=key) for key in "abc")))
    child = world.add(spec("join", dependencies=after(*("abc" if by_key else ids))))
    session = world.join(kinds=("work",))
    for _ in ids:
        world.complete(session)
    world.cancel(child)
    assert delete(world, "a") == delete(world, "c") == DONE
    assert redrive(world, child) == REDRIVEN
    assert_parents(world, [0, ids[1], 0] if by_key else ids)


def test_a_parent_without_an_id_has_no_output() -> None:
    """The refusal explains the id 0."""
    world = World(AWAITING)
    child = world.add(spec(dependencies=after("never")))
    world.cancel(child)
    redrive(world, child)
    answer = world.ask(GetOutput(world.call(), None, world.lease(world.join()).lease, 0))
    refused(answer, ErrorReason.TASK_UNKNOWN)
    assert "by key" in answer.message


def test_parents_are_in_the_order_of_the_dependencies() -> None:
    """However each was submitted: before, again or first in the batch, or after it."""
    for keys in permutations(("before", "again", "new", "late", "later"), 4):
        world = World(AWAITING)
        world.add(spec(key="before"), spec(key="again"))
        world.add(spec(key="again"), spec("join", dependencies=after(*keys)), spec(key="new"))
        world.add(spec(key="late"), spec(key="later"))
        session = world.join(kinds=("work",))
        for _ in range(5):
            world.complete(session)
        assert_parents(world, [world.view(key).task_id for key in keys])


def test_an_awaited_parent_that_is_skipped_at_once_is_listed() -> None:
    """Its child has to see that it did not succeed."""
    world = World(AWAITING)
    world.add(spec("join", dependencies=after("late", on=EdgeCondition.ON_COMPLETE)))
    world.cancel(cancelled := world.add(spec()))
    assert_parents(world, [world.add(spec(key="late", dependencies=after(cancelled)))])


@pytest.mark.parametrize("by_key", [True, False])
def test_a_parent_that_only_the_store_knows_is_not_deleted(by_key: bool) -> None:
    """EN-115: it had left memory before its child came."""
    world = World(finished_max=0)
    parent = world.add(spec(key="old"))
    world.complete(world.join(kinds=("work",)))
    world.step()
    target = "old" if by_key else parent
    child = world.add(spec("join", dependencies=after(target)))
    refused(delete(world, target), ErrorReason.NOT_TERMINAL)
    assert_parents(world, [parent])
    world.cancel(child)
    assert delete(world, target) == DONE


def test_a_parent_that_is_named_by_id_and_key_takes_one_place() -> None:
    """Also if only the store knows that both mean the same task."""
    for names in permutations(("id", "old", "late", "other")):
        world = World(AWAITING, finished_max=0)
        old = world.add(spec(key="old"))
        world.complete(session := world.join(kinds=("work",)))
        other = world.add(spec(key="other"))
        world.add(spec("join", dependencies=after(*(old if n == "id" else n for n in names))))
        ids = {"id": old, "old": old, "other": other, "late": world.add(spec(key="late"))}
        world.complete(session)
        world.complete(session)
        assert_parents(world, list(dict.fromkeys(ids[name] for name in names)))


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_an_ended_attempt_is_not_told_that_its_parent_is_gone(is_cancelled: bool) -> None:
    """A handler that outlives a cancel or a timeout would go on without that input."""
    world = World()
    parent = world.add(spec())
    child = world.add(spec(dependencies=after(parent), timeout=SECOND))
    session = world.join()
    world.complete(session)
    lease = world.lease_of(child).lease
    if is_cancelled:
        world.cancel(child)
    else:
        world.advance(2 * SECOND)
    refused(world.ask(GetOutput(world.call(), None, lease, parent)), ErrorReason.TASK_ENDED)


def test_a_parent_is_read_with_the_right_to_the_pool_of_its_child() -> None:
    """EN-80: any other lease looks like one that is not held, also after a failover."""
    world = World(PoolSettings("default"), PoolSettings("other"))
    parent = world.add(spec())
    world.complete(world.join())
    world.add(spec(pool="other", dependencies=after(parent)))
    lease = world.lease(world.join(pool="other")).lease
    for leader in (world.successor(), world):
        own = leader.ask(GetOutput(leader.call(), None, lease, parent, frozenset({"other"})))
        assert own == FromStore(parent, Wanted.OUTPUT, None)
        foreign = leader.ask(GetOutput(leader.call(), None, lease, parent, frozenset({"default"})))
        refused(foreign, ErrorReason.TASK_ENDED)


@pytest.mark.parametrize("holder", ["live", "finished", "stored"])
@pytest.mark.parametrize(
    ("caller", "owner", "is_parent"),
    [
        ({"tenant": "a"}, {"tenant": "b"}, False),
        ({"scope": frozenset({"default"})}, {"pool": "other"}, False),
        ({"tenant": "a"}, {"tenant": "a", "pool": "other"}, True),
        ({"scope": frozenset({"default"})}, {"tenant": "b"}, True),
        ({}, {"tenant": "b", "pool": "other"}, True),
    ],
)
def test_a_reused_key_names_only_a_parent_that_the_submitter_may_see(
    caller: dict[str, Any], owner: dict[str, str], is_parent: bool, holder: str
) -> None:
    """Otherwise a redrive would give a child the output of another tenant's or pool's task."""
    world = World(PoolSettings("default"), PoolSettings("other"))
    world.add(spec(key="source", tenant="a"))
    child = world.add(spec("join", tenant="a", dependencies=after("source")), **caller)
    world.cancel("source")
    assert delete(world, "source") == DONE
    newer = world.add(spec(key="source", **owner))
    session = world.join(pool=owner.get("pool", "default"), kinds=("work",))
    if holder != "live":
        world.complete(session)
    if holder == "stored":
        world.advance(2 * HOUR)

    found = world.ledger.find([child], ["source"])
    assert world.ask(Redrive(world.call(), child, found=found)) == REDRIVEN
    (shown,) = world.ask(Get(world.call(), child, detail=True)).parents
    assert bool(shown.status) == (is_parent and holder != "stored")
    if is_parent and holder == "live":
        world.complete(session)
    assert_parents(world, [newer if is_parent else 0])


@pytest.mark.parametrize("holder", ["live", "finished", "stored"])
def test_an_erasure_does_not_make_a_hidden_task_a_parent(holder: str) -> None:
    """It replaces the reused key by that task's id first, and may then fail to delete the task."""
    world = World()
    world.add(spec(key="source", tenant="a"))
    child = world.add(spec("join", tenant="a", dependencies=after("source")), tenant="a")
    world.cancel("source")
    delete(world, "source")
    hidden = world.add(spec(key="source", tenant="b"))
    if holder != "live":
        world.complete(world.join(kinds=("work",)))
    if holder == "stored":
        world.advance(2 * HOUR)
    world.ask(ReplaceKeys(world.call(), KeysReplaced((child,), (("source", hidden),))))

    found = world.ledger.find([child, hidden], [])
    assert world.ask(Redrive(world.call(), child, found=found)) == REDRIVEN
    (shown,) = world.ask(Get(world.call(), child, detail=True)).parents
    assert (shown.target, shown.status) == (hidden, 0)
    assert_parents(world, [0])


def redriven_without_source(world: World, condition: EdgeCondition) -> int:
    """A tenant's child that waits for `gate`, and whose other parent `source` is deleted."""
    world.add(*(spec("other", key=key, tenant="a") for key in ("source", "gate")))
    edges = after("source", on=condition) + after("gate")
    child: int = world.add(spec("join", tenant="a", dependencies=edges), tenant="a")
    world.cancel(child)
    world.cancel("source")
    delete(world, "source")
    assert redrive(world, child) == REDRIVEN
    return child


def test_the_success_of_a_hidden_task_makes_no_branch_untaken() -> None:
    """The child could never be redriven again, and that would reveal the task's end."""
    world = World()
    child = redriven_without_source(world, EdgeCondition.ON_FAILURE)
    world.add(spec(key="source", tenant="b"))
    world.complete(world.join(kinds=("work",)))
    world.cancel("gate")
    assert redrive(world, "gate") == redrive(world, child) == REDRIVEN


def test_the_key_of_a_parent_that_is_gone_closes_no_cycle() -> None:
    """Another task awaits that key, but the child does not."""
    world = World(AWAITING)
    child = redriven_without_source(world, EdgeCondition.ON_SUCCESS)
    world.add(spec(dependencies=after("source")))
    assert world.add(spec(key="source", dependencies=after(child)))


def test_a_restricted_child_awaits_no_key_under_a_new_leader() -> None:
    """Its parent was pruned during its submit, and anybody could submit that key next."""
    world = World(AWAITING, finished_max=0)
    world.add(spec(key="source", tenant="a"))
    world.complete(world.join(kinds=("work",)))
    world.step()
    found = world.ledger.find([], ["source"])
    assert delete(world, "source") == DONE
    specs = [spec("join", tenant="a", dependencies=after("source"))]
    world.ask(Submit(world.call(), specs, SubmitMode.ONE, world.mono, found=found, tenant="a"))
    world.crash()
    world.add(spec(key="source", tenant="b"))
    world.complete(world.join(kinds=("work",)))
    assert_parents(world, [0])
