"""Kinds in the engine: records, who declares again, defaults, pauses and hints."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cronoq_server.engine import effects, events
from cronoq_server.engine.effects import DefaultLeftOut
from cronoq_server.engine.kinds import declaring
from cronoq_server.engine.kinds.spelling import Spellings
from cronoq_server.engine.model import (
    SECOND,
    Declaration,
    Declarer,
    ErrorReason,
    Overlap,
    PoolSettings,
    ResourceSettings,
    RetryPolicy,
    ScheduleSpec,
    Status,
    TaskSpec,
)
from tests.engine.harness import WALL_ZERO, World, after, spec
from tests.engine.journals import Journals, subtask

TTL = 30 * SECOND
DB = ResourceSettings("db", permits=2)


def options(**fields):
    """Declared options."""
    return TaskSpec("", "", **{"priority": 0, **fields})


def declare(world, name="work", pool="default", **fields):
    """Declares a kind with these options by a call."""
    kinds = (Declaration(name, options=options(**fields)),)
    return world.ask(events.DeclareKinds(world.call(), pool, kinds))


def start(world, *declarations, is_reconnect=False):
    """Connects a worker that declares these."""
    event = replace(
        world.registration(),
        declarations=declarations,
        declarer=Declarer("pod"),
        is_reconnect=is_reconnect,
    )
    world.step(event)
    return event.session


def pause(world, name="work", paused=True, pool="default"):
    """Pauses or resumes a kind."""
    return world.ask(events.SetKindPaused(world.call(), pool, name, paused))


def stored(world):
    """The committed record of `work`."""
    return world.ledger.declarations["kind/default/work"].declaration


OLD = Declaration("work", "old", options(timeout=SECOND))
NEW = Declaration("work", "new", options(timeout=2 * SECOND), payload_schema="{}")


def test_the_last_start_wins_and_an_identical_one_writes_nothing():
    """EN-300: only changes are audited."""
    world = World()
    for declaration in OLD, NEW:
        start(world, declaration)
        assert stored(world) == declaration
    position = world.ledger.position
    start(world, NEW)
    assert world.ledger.position == position
    done = [e for one in world.taken for e in one.step.effects if type(e) is effects.KindDeclared]
    assert done == [effects.KindDeclared("default", "work", Declarer("pod"))] * 2


def test_a_definition_without_options_erases_and_defends_none():
    """It does not keep the old options in place either, once their worker has gone."""
    world = World()
    start(world, NEW)
    old = start(world, OLD)
    start(world, Declaration("work"))
    assert stored(world).options == OLD.options
    world.lose(old, clean=True)
    assert stored(world) == NEW


def test_options_that_the_workers_have_dropped_are_pointed_out():
    """Not while one of them still states options, nor while none is connected."""
    world = World()

    def is_flagged():
        return world.ask(events.GetKind(world.call(), "default", "work", True)).has_leftover_options

    old, new = start(world, OLD), start(world, Declaration("work"))
    assert not is_flagged()
    world.lose(old, clean=True)
    assert is_flagged()
    world.lose(new, clean=True)
    assert not is_flagged()


def test_a_rollout_changes_a_record_while_memory_is_full(monkeypatch):
    """The new version is the larger one; only a new record is refused."""
    world = World()
    world.lose(start(world, OLD), clean=True)
    monkeypatch.setattr(declaring.limits, "is_overdrawn", lambda _: True)
    ((name, _),) = world.joined[start(world, Declaration("other"), NEW)].refused_kinds
    assert (name, stored(world)) == ("other", NEW)
    world.lose(start(world, OLD), clean=True)
    assert stored(world) == NEW


def test_a_draining_worker_does_not_declare_again():
    """Its version would outlast a fleet whose old worker is the slowest to stop."""
    world = World()
    old = start(world, OLD)
    world.step(events.SlotsSet(old, 0))
    world.lose(start(world, NEW), clean=True)
    world.advance(2 * TTL)
    assert stored(world) == NEW
    world.step(events.SlotsSet(old, 1))
    world.advance(TTL + 1)
    assert stored(world).options == OLD.options


def test_a_part_waits_for_its_draining_worker_while_another_is_replaced():
    """The worker that goes on serving states no options."""
    world = World()
    old = start(world, OLD)
    start(world, Declaration("work", "old"))
    world.step(events.SlotsSet(old, 0))
    world.lose(start(world, NEW), clean=True)
    assert stored(world) == replace(NEW, description="old")
    world.step(events.SlotsSet(old, 1))
    world.advance(TTL + 1)
    assert stored(world).options == OLD.options


def test_a_rollout_ends_with_the_new_declaration():
    """EN-301: old workers and the leader restart meanwhile; the old worker reconnects first."""
    world = World()
    start(world, OLD)
    start(world, NEW)
    world.crash()
    old = start(world, OLD, is_reconnect=True)
    world.advance(TTL - 1)
    start(world, NEW, is_reconnect=True)
    world.advance(2 * TTL)
    assert stored(world) == NEW
    world.lose(old, clean=True)
    start(world, OLD)
    assert stored(world).options == OLD.options
    world.crash()
    start(world, NEW, is_reconnect=True)
    world.advance(TTL + 1)
    assert stored(world) == NEW


def test_a_broken_connection_changes_nothing_for_one_lease_ttl():
    """The engine wakes by itself when it is over."""
    world = World()
    start(world, OLD)
    world.lose(start(world, NEW))
    world.advance(TTL - 1)
    assert stored(world) == NEW
    assert world.wake_at.mono == world.mono + 1
    world.advance(1)
    assert stored(world).options == OLD.options


def test_workers_that_leave_a_stopping_server_change_nothing():
    """They leave in any order."""
    world = World()
    start(world, OLD)
    new = start(world, NEW)
    world.step(events.DispatchStopped())
    world.lose(new, clean=True)
    world.advance(2 * TTL)
    assert stored(world) == NEW


def test_a_reconnect_restores_what_the_store_has_lost():
    """As after a restart on the memory store, or a failover that lost commits."""
    world = World()
    start(world, Declaration("work", "kept"), is_reconnect=True)
    start(world, NEW, is_reconnect=True)
    assert stored(world) == replace(NEW, description="kept")


def test_a_removed_record_stays_away_until_a_worker_registers():
    """Its memory is given back."""
    world = World()
    empty = world.engine.memory().used
    worker = start(world, NEW)
    assert world.engine.memory().used > empty
    assert world.ask(events.RemoveKind(world.call(), "default", "work")).changed
    world.advance(2 * TTL)
    world.lose(worker, clean=True)
    assert not world.ledger.declarations
    assert world.engine.memory().used == empty


@pytest.mark.parametrize(
    ("bad", "reason", "field"),
    [
        (Declaration("b", options=options(resources=(("no", 1),))), "resource_unknown", "options"),
        (Declaration("b", options=options(resources=(("db", 3),))), "resource_exceeds", "options"),
        (Declaration("b", None, None, "1" * 30_000, "2" * 40_000), "too_large", "result_schema"),
    ],
)
def test_a_refused_declaration_changes_nothing(bad, reason, field):
    """EN-302: a call is refused whole; a worker joins, and its other kinds are stored."""
    world = World(resources=(DB,))
    refusal = world.ask(events.DeclareKinds(world.call(), "default", (NEW, bad)))
    assert refusal.reason.startswith(reason)
    assert dict(refusal.details)["field"].startswith(f"kinds[1].{field}")
    assert not world.ledger.declarations
    ((name, refusal),) = world.joined[start(world, bad, NEW)].refused_kinds
    assert (name, list(world.ledger.declarations)) == ("b", ["kind/default/work"])


@pytest.mark.parametrize(("limit", "value"), [("RECORDS_MAX", 2), ("STORED_BYTES_MAX", 100)])
def test_the_limits_of_all_records(monkeypatch, limit, value):
    """An existing record can still change."""
    monkeypatch.setattr(declaring, limit, value)
    world = World()
    answers = [declare(world, name) for name in "abc"]
    assert [type(one) for one in answers[:2]] == [effects.Declared] * 2
    assert answers[2].reason is ErrorReason.TOO_LARGE
    assert declare(world, "a", priority=1).changed == ("a",)


def test_a_store_without_declarations_refuses_them_and_serves_the_worker():
    """A pause that it would lose is refused too."""
    world = World(store_declarations=False)
    worker = start(world, NEW)
    assert world.joined[worker].refused_kinds[0][1].reason is ErrorReason.UNSUPPORTED
    assert declare(world).reason is pause(world).reason is ErrorReason.UNSUPPORTED
    assert world.status(world.add(spec())) == Status.RUNNING


# Defaults

DEBOUNCE = {"supersede": 1, "delay": 5, "max_delay": 9, "hold_on_failure": True}
RETRY = RetryPolicy(7, 3, jitter=False)


@pytest.mark.parametrize(
    ("declared", "given", "added"),
    [
        ({"timeout": 5, "duration_hint": 6}, {"timeout": 0}, {"duration_hint": 6}),
        ({"expires_in": 5, "deadline_in": 6}, {}, {"expires_in": 5, "deadline_in": 6}),
        ({"deadline_in": 6, "delay": 5}, {"deadline_at": 9, "not_before": 9}, {}),
        ({"delay": 5}, {"start_in": 9}, {}),
        ({"delay": 5}, {"expires_in": 5}, {}),
        ({"delay": 5}, {"expires_in": 6}, {"delay": 5}),
        ({"expires_in": 5}, {"delay": 5}, {}),
        ({"expires_in": 0}, {"delay": 0}, {"expires_in": 0}),
        ({"expires_in": 5}, {"delay": 9, "start_in": 1}, {"expires_in": 5}),
        ({"expires_in": 5}, {"not_before": 9, "max_delay": 4}, {"expires_in": 5}),
        ({"expires_in": 5, "delay": 9}, {}, {"delay": 9}),
        ({"tags": (("a", "1"),)}, {"tags": (("b", "2"),)}, {}),
        ({"labels": (("a", "1"),), "priority": 1}, {}, {"labels": (("a", "1"),), "priority": 1}),
        ({"retry": RETRY}, {}, {"retry": RETRY}),
        ({"retry": RETRY}, {"retry": RetryPolicy(2, 9)}, {}),
        (
            {"retry": RetryPolicy(max_backoff=5)},
            {"retry": RetryPolicy(2, 9)},
            {"retry": RetryPolicy(2, 9, max_backoff=9)},
        ),
        (
            {"retry": RETRY},
            {"retry": RetryPolicy(1, inherit_jitter=True)},
            {"retry": RetryPolicy(1, 3, jitter=False)},
        ),
        ({"resources": (("db", 2),)}, {"resources": (("db", 1),)}, {}),
        (
            {"resources": (("db", 2),)},
            {"resources": (("own", 1),)},
            {"resources": (("db", 2), ("own", 1))},
        ),
        (DEBOUNCE, {"sequence": "s"}, DEBOUNCE),
        (DEBOUNCE, {}, {"delay": 5}),
        (DEBOUNCE, {"sequence": "s", "delay": 10}, {"supersede": 1, "hold_on_failure": True}),
        (
            DEBOUNCE | {"sequence": "s"},
            {"dependencies": after(1)},
            {"sequence": "s", "delay": 5, "hold_on_failure": True},
        ),
    ],
)
def test_each_option_has_its_rule(declared, given, added):
    """EN-303: what would make the task invalid is left out."""
    world = World(resources=(DB,))
    declare(world, **declared)
    world.crash()
    assert world.engine.kind_defaults(0).fill(spec(**given), False) == spec(**given | added)


@pytest.mark.parametrize(
    ("given", "left_out"),
    [
        ({"sequence": "s"}, []),
        ({}, ["supersede", "hold_on_failure"]),
        ({"sequence": "s", "dependencies": after(1)}, ["supersede"]),
        ({"sequence": "s", "delay": 2 * SECOND}, ["max_delay"]),
    ],
)
def test_a_default_that_is_left_out_is_reported(given, left_out):
    """EN-303: the task lacks a guarantee that its kind's author expects."""
    world, reports = World(resources=(DB,)), []
    declare(world, supersede=1, hold_on_failure=True, max_delay=SECOND, resources=(("db", 1),))
    world.crash(resources=())
    world.engine.kind_defaults(0, reports.append).fill(spec(**given), False)
    assert [report.option for report in reports] == ["resource 'db'", *left_out]


def test_defaults_belong_to_one_pool_and_follow_a_changed_resource():
    """A resource that has shrunk still limits the kind; one that is gone does not refuse it."""
    world = World(PoolSettings("default"), PoolSettings("other"), resources=(DB,))
    declare(world, resources=(("db", 2),))
    assert world.engine.kind_defaults(0).fill(spec(pool="other"), False) == spec(pool="other")
    for resources, amounts in (((replace(DB, permits=1),), (("db", 1),)), ((), ())):
        world.crash(resources=resources)
        assert world.engine.kind_defaults(0).fill(spec(), False).resources == amounts


@pytest.mark.parametrize(("permits", "left_out"), [(2, []), (1, ["amount of 2 for resource 'db'"])])
def test_a_lowered_amount_is_reported(permits, left_out):
    """EN-303."""
    world, reports = World(resources=(DB,)), []
    declare(world, resources=(("db", 2),))
    world.crash(resources=(replace(DB, permits=permits),))
    world.engine.kind_defaults(0, reports.append).fill(spec(), False)
    assert [report.option for report in reports] == left_out


def test_subtasks_and_compensations_get_defaults_if_they_ask():
    """Not the priority, and not a sequence in which they would wait for their starter."""
    world = Journals().start(protocol=6, priority=4, sequence="s")
    declare(world, "sub", priority=1, timeout=SECOND, sequence="s", supersede=1)
    world.record("undo", compensation=subtask().subtask, kind_defaults=True)
    asks = replace(subtask(), name="asks", kind_defaults=True)
    world.report(world.worker, events.Suspended(world.held, (asks, subtask())))
    specs = [world.ledger.rows[one].spec for one in world.subtasks]
    assert [(s.timeout, s.priority, s.sequence) for s in specs] == [(SECOND, 4, ""), (None, 4, "")]
    assert world.ledger.journals[world.task][0].spec.timeout == SECOND
    effects = [effect for taken in world.taken for effect in taken.step.effects]
    left_out = [(each.pool, each.option) for each in effects if isinstance(each, DefaultLeftOut)]
    assert left_out == [("default", "sequence"), ("default", "supersede")] * 2


def test_each_occurrence_gets_the_defaults_of_its_time():
    """Occurrences that queue do not supersede each other, and keep the schedule's tag."""
    world = World()
    schedule = ScheduleSpec("s", "", spec(), overlap=Overlap.QUEUE, every=10 * SECOND)
    asks = replace(schedule, name="asks", kind_defaults=True, lacks_priority=True)
    for one in schedule, asks:
        world.ask(events.PutSchedule(world.call(), one, None))
    for priority in 1, 2:
        declare(world, priority=priority, tags=(("a", "1"),), sequence="s", supersede=2)
        world.advance(10 * SECOND)
    found = {"s": [], "asks": []}
    for row in world.ledger.rows.values():
        tags = dict(row.spec.tags)
        found[tags["cronoq.schedule"]].append((row.spec.priority, "a" in tags, row.spec.supersede))
    assert found == {"s": [(3, False, 0)] * 2, "asks": [(1, True, 0), (2, True, 0)]}


@pytest.mark.parametrize("own_delay", [None, TTL])
@pytest.mark.parametrize("is_backfill", [False, True])
def test_a_trigger_and_a_backfill_have_only_their_own_delay(own_delay, is_backfill):
    """SC-64: no occurrence gets the kind's."""
    world = World()
    declare(world, delay=TTL)
    world.join()
    schedule = ScheduleSpec("s", "", spec(delay=own_delay), every=SECOND, kind_defaults=True)
    world.ask(events.PutSchedule(world.call(), schedule, None, paused=True))
    world.advance(2 * SECOND)
    if is_backfill:
        world.ask(events.BackfillSchedule(world.call(), "s", WALL_ZERO + 1, WALL_ZERO + SECOND))
    else:
        world.ask(events.TriggerSchedule(world.call(), "s"))
    expected = Status.SCHEDULED if own_delay else Status.RUNNING
    assert [world.status(task) for task in world.ledger.rows] == [expected]


def test_a_stored_task_keeps_its_options_when_its_kind_changes():
    """Through a resubmit under its key, a failover and a redrive."""
    world = World()
    declare(world, timeout=SECOND)
    task = world.add(world.engine.kind_defaults(0).fill(spec(key="k"), False))
    declare(world, timeout=2 * SECOND)
    assert world.add(world.engine.kind_defaults(0).fill(spec(key="k"), False)) == task
    world.cancel(task)
    world.crash()
    assert world.ask(
        events.Redrive(world.call(), task, found={task: world.ledger.stored(task)})
    ).changed
    assert world.view(task).spec.timeout == SECOND


# Pauses


def test_a_paused_kind_waits_while_others_pass():
    """EN-304: the pause needs no declaration, and outlasts a deploy and a failover."""
    world = World()
    worker = world.join()
    running, first, second = world.add(spec(), spec(), spec())
    other = world.add(spec("other"))
    pause(world)
    world.complete(worker)
    assert (world.status(running), world.status(other)) == (Status.SUCCEEDED, Status.RUNNING)
    world.complete(worker)
    world.crash()
    worker = start(world, NEW)
    assert world.view(first).waiting_for == ("kind work is paused",)
    (kind,) = world.ask(events.ListKinds(world.call()))
    assert (kind.waiting, kind.workers, kind.paused) == (2, 1, True)
    pause(world, paused=False)
    assert (world.status(first), world.status(second)) == (Status.RUNNING, Status.READY)


def test_a_paused_kind_claims_no_permits():
    """Its task is older, larger and starved, and would otherwise close the resource."""
    world = World(resources=(DB,))
    world.join(3)
    world.add(spec("small", resources=(("db", 1),)))
    world.add(spec(resources=(("db", 2),)))
    small = world.add(spec("small", resources=(("db", 1),)))
    assert world.status(small) == Status.READY
    pause(world)
    assert world.status(small) == Status.RUNNING


def test_a_paused_kind_does_not_wait_for_a_resource():
    """Nor does it make a value the busiest. The same name in another pool still waits."""
    hosts = ResourceSettings("host", "semaphore", permits=1, per_value=True)
    world = World(PoolSettings("default"), PoolSettings("mail"), resources=(DB, hosts))
    world.add(*[spec(resources=(("db", 1), ("host:a", 1)))] * 2)
    world.add(spec(pool="mail", resources=(("db", 1), ("host:b", 1))))

    def waiting():
        load = world.ask(events.GetLoad(world.call(), limit=1))
        return {one.name: one.waiting for one in load.resources}

    pause(world)
    assert waiting() == {"db": 1, "host": 1, "host:b": 1}
    pause(world, paused=False)
    assert waiting() == {"db": 3, "host": 3, "host:a": 2}


def test_a_task_with_two_values_waits_once_for_their_resource():
    """That holds in a scope that shows only one of them, too. A paused task does not count."""
    hosts = ResourceSettings("host", "semaphore", permits=1, per_value=True)
    world = World(PoolSettings("default"), PoolSettings("mail"), resources=(hosts,))
    world.join()
    world.add(*[spec(resources=(("host:a", 1), ("host:b", 1)))] * 3)
    world.add(spec(pool="mail", resources=(("host:b", 1),)))

    def waiting(scope=None):
        load = world.ask(events.GetLoad(world.call(), limit=2, scope=scope))
        return {one.name: one.waiting for one in load.resources}

    assert waiting() == {"host": 3, "host:a": 2, "host:b": 3}
    assert waiting(frozenset({"mail"})) == {"host": 3, "host:b": 3}
    pause(world)
    assert waiting() == {"host": 1, "host:a": 0, "host:b": 1}


def test_a_paused_kind_holds_no_slot_but_keeps_its_booking():
    """The slot comes back with the resume."""
    world = World(PoolSettings("default", max=2))
    worker = world.join()
    fixed = world.add(spec(start_in=5 * SECOND))
    other = world.add(spec("other"))
    assert world.status(other) == Status.READY
    pause(world)
    assert world.status(other) == Status.RUNNING
    world.complete(worker)
    (pool,) = world.snapshot().pools
    assert (pool.held, pool.reservations) == (0, 1)
    pause(world, paused=False)
    (pool,) = world.snapshot().pools
    assert (pool.held, pool.reservations) == (1, 1)
    world.advance(5 * SECOND)
    assert world.status(fixed) == Status.RUNNING


@pytest.mark.parametrize("kinds", [("work", "news"), ("news", "work")])
def test_a_pause_lets_no_fixed_start_overbook_the_pool(kinds):
    """After the resume, one would take the slot of the other."""
    world = World(PoolSettings("default", max=1))
    first, second = (spec(kind, start_in=60 * SECOND) for kind in kinds)
    world.add(first)
    pause(world)
    for _ in range(2):
        assert world.submit(second).reason == ErrorReason.RESERVATION_CONFLICT
        world.crash()


@pytest.mark.parametrize("crashes", [False, True])
def test_bookings_of_a_paused_kind_are_no_demand_for_autoscaling(crashes):
    """Those of other kinds are, and its own after the resume."""
    world = World(PoolSettings("default", max=20, max_hold=0))
    fixed = {"start_in": 60 * SECOND, "tolerance": 60 * SECOND}
    world.advance(SECOND)
    gone, *_ = world.add(spec(**fixed), spec(**fixed), spec("news", **fixed))
    pause(world)
    world.add(spec(**fixed))
    world.cancel(gone)
    if crashes:
        world.crash()
    for desired in (1, 3):
        world.advance(2 * SECOND)
        assert world.snapshot().pools[0].desired == desired
        pause(world, paused=False)


def test_a_paused_kind_is_no_demand_for_autoscaling():
    """Neither its backlog nor its arrivals."""
    world = World()
    pause(world)
    for _ in range(5):
        world.add(*[spec()] * 20)
        world.advance(SECOND)
    assert world.snapshot().pools[0].desired == 0
    pause(world, paused=False)
    world.advance(2 * SECOND)
    assert world.snapshot().pools[0].desired > 0


# Hints


def test_a_waiting_task_names_the_nearest_spelling_and_the_pool_that_has_its_kind():
    """It names no pool that the caller may not use."""
    world = World(PoolSettings("default"), PoolSettings("mail"))
    world.join(kinds=("fulfil",))
    declare(world, "send", "mail")
    typo, misplaced, unknown = world.add(spec("fulfill"), spec("send"), spec("xyz"))
    assert world.view(typo).waiting_for[-1].endswith("did you mean 'fulfil'?")
    assert world.detail(misplaced).view.waiting_for[-1].endswith("pool mail has it")
    assert world.view(unknown).waiting_for == ("kind xyz: no worker serves it",)
    limited = world.page(scope=frozenset({"default"})).tasks
    assert [len(view.waiting_for) for view in limited] == [2, 1, 1]


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("sendMail", "send_mail"),
        ("end_mail", "send_mail"),
        ("sand_nail", "send_mail"),
        ("resize", "images.tasks.resize"),
        ("report", None),
    ],
)
def test_the_nearest_spelling_among_many(given, meant):
    """The error may be at either end."""
    names = ["send_mail", "images.tasks.resize", *(f"kind{n}" for n in range(1000))]
    assert Spellings(names).nearest(given) == meant


def test_the_load_names_a_kind_behind_many_demands_of_another(monkeypatch):
    """Each label, tenant or resource value makes a demand of its own."""
    monkeypatch.setattr("cronoq_server.engine.insight.load.DEMANDS_MAX", 3)
    world = World()
    world.add(*[spec("many", labels=(("n", str(n)),)) for n in range(5)], spec("rare"))
    assert world.ask(events.GetLoad(world.call(), 10)).kinds == ("many", "rare")
