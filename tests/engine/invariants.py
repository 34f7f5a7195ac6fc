"""The invariants of an engine's tables, recomputed from the tasks after every step."""

from __future__ import annotations

from collections import Counter

from cronoq_server.engine.core.records import Attempt, HeldPermits, Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.engine import Engine
from cronoq_server.engine.memory.table import Memory
from cronoq_server.engine.model import PENDING, Outcome, Status
from cronoq_server.engine.mutations import Hold
from cronoq_server.engine.placement.waiting import OUT, STARTED
from cronoq_server.engine.schedules.redriven import occurrence_before
from cronoq_server.engine.sequences.nesting import is_member
from cronoq_server.engine.sequences.table import Claim
from cronoq_server.engine.sequences.undoing import awaited_turn
from cronoq_server.engine.trees.table import Role, walk
from cronoq_server.engine.workers.pool_max import slots_taken
from tests.engine.placement_world import queued


def check(engine: Engine) -> None:
    """Raises if an index, a count or an account says anything but what the tasks say."""
    state = engine._state
    _check_counts(state)
    _check_leases(state)
    _check_sessions(state)
    _check_edges(state)
    _check_names(state)
    _check_lines(state)
    _check_resources(state)
    _check_waits(state)
    _check_starts(state)
    _check_kinds(state)
    _check_journals(state)
    _check_trees(state)
    _check_sequences(state)
    check_memory(state)


def check_memory(state: State) -> None:
    """The account of memory is what the records weigh now."""
    fresh = Memory(state.calls, state.steps)
    fresh.add_tasks(list(state.tasks.live.values()))
    for task in state.tasks.live.values():
        fresh.add_history(task)
    fresh.add_finished(list(state.tasks.finished.values()))
    for event in state.calls.parked.values():
        fresh.add_parked(event.specs)
    for task_id, length in state.memory.evicted.items():
        assert not state.tasks.live[task_id].spec.payload
        fresh.note_evicted(task_id, length)
    memory, live = state.memory, state.tasks.live
    assert (memory.live, memory.histories) == (fresh.live, fresh.histories)
    assert memory.subtasks == fresh.subtasks
    assert memory.finished == fresh.finished
    assert memory.used == fresh.used + memory.shared + sum(memory.extras.values())
    assert live.keys() >= {*memory.extras, *memory.held.tasks, *memory.held.promised}
    assert memory.held.promised_bytes == sum(need.size for need in memory.held.promised.values())


def _check_counts(state: State) -> None:
    by_status = Counter((t.spec.pool, t.status) for t in state.tasks.live.values())
    by_class = Counter(
        (t.spec.pool, t.priority) for t in state.tasks.live.values() if t.status in PENDING
    )
    retrying = [t for t in state.tasks.live.values() if t.status == Status.RETRYING]
    snoozed = [
        t
        for t in retrying
        if t.id in state.memory.held.tasks
        or (t.history and t.history[-1].outcome == Outcome.SNOOZED)
    ]
    for name, pool in state.capacity.pools.items():
        for status in (*PENDING, Status.RUNNING):
            assert pool.counts[status] == by_status[name, status], (name, status)
        assert pool.pending == sum(by_status[name, status] for status in PENDING)
        certain = {t.id for t in snoozed if t.spec.pool == name}
        may_be_put_off = {t.id for t in retrying if t.spec.pool == name and not t.message}
        assert certain <= pool.snoozed <= certain | may_be_put_off
        for priority in (1, 2, 3, 4):
            assert pool.pending_by_class[priority] == by_class[name, priority]
    assert state.capacity.pending == sum(pool.pending for pool in state.capacity.pools.values())
    assert all(t.status in (*PENDING, Status.RUNNING) for t in state.tasks.live.values())


def _check_leases(state: State) -> None:
    held = [a for session in state.workers.sessions.values() for a in session.leases.values()]
    running = {t.id: t for t in state.tasks.live.values() if t.status == Status.RUNNING}
    assert len(held) == len(running)
    for session in state.workers.sessions.values():
        for lease, attempt in session.leases.items():
            task = attempt.task
            assert running[task.id] is task
            assert attempt.lease == lease == task.lease
            assert task.session == session.number
            assert session.pool == task.spec.pool
    for task in state.tasks.live.values():
        assert (task.lease != 0) == (task.status == Status.RUNNING)
        assert task.attempt <= task.attempts_max
        assert len(task.history) <= 20
    _check_clocks(state, held)


def _check_clocks(state: State, held: list[Attempt]) -> None:
    ticking: dict[int, Attempt] = {}
    for expiries in state.workers.lease_lists.values():
        node, last = expiries._head, 0
        while node is not None:
            assert node.at >= last
            last = node.at
            if isinstance(node, Attempt):
                ticking[node.lease] = node
            node = node.after
    assert ticking == {a.lease: a for a in held if a.released}
    armed = {lease for *_, lease in state.workers.timeouts._heap}
    assert state.workers.timed.keys() <= armed & ticking.keys()
    for attempt in ticking.values():
        session = state.workers.sessions[attempt.task.session]
        if not (
            session.is_recovered or session.reports_requests or attempt.lease in session.waiting
        ):
            assert (attempt.lease in state.workers.timed) == (attempt.task.spec.timeout is not None)


def _check_sessions(state: State) -> None:
    granted: Counter[str] = Counter()
    ahead: Counter[str] = Counter()
    for number, session in state.workers.sessions.items():
        assert session.number == number
        assert session.connected or session.leases or any(session.stuck.values())
        assert session.connected or session.granted == 0
        granted[session.pool] += session.granted
        assert not session.stuck.keys() & session.leases.keys()
        if waiting := list(session.waiting):
            assert waiting == sorted(waiting)
            assert session.waiting.keys() <= session.leases.keys() | session.stuck.keys()
            assert not session.connected or session.busy >= session.asked, "no slot is idle"
            ahead[session.pool] += len(session.leases.keys() & waiting)
    for name, pool in state.capacity.pools.items():
        assert pool.ahead == ahead[name]
        assert pool.granted == granted[name]
        if pool.settings.max is not None and pool.granted:
            taken = sum(slots_taken(s) for s in state.workers.sessions.values() if s.pool == name)
            held = state.placement.held(name)
            assert state.placement._by_name[name].taken == taken
            assert state.placement.is_full(name) == (taken + held >= pool.settings.max)
            assert not held or taken + held <= pool.settings.max
    assert set(state.workers.holders.values()) <= state.workers.sessions.keys()


def _check_edges(state: State) -> None:
    open_edges: Counter[int] = Counter()
    awaiting: Counter[int] = Counter()
    for parent, entries in state.graph.children.items():
        assert parent in state.tasks.live, "only live parents have children waiting"
        for child, _ in entries:
            # One that ended before its parent stays in the list, and is passed over later.
            if state.tasks.live.get(child.id) is child:
                open_edges[child.id] += 1
    for key, waiting in _awaited(state):
        assert key not in state.tasks.keys, "a key that is there is not awaited"
        for child in waiting:
            assert child.status == Status.BLOCKED
            assert state.tasks.live[child.id] is child
            open_edges[child.id] += 1
            awaiting[child.id] += 1
    pinned: Counter[int] = Counter()
    for task in state.tasks.live.values():
        if task.spec.dependencies:
            assert task.id in state.graph.parents
        if task.status == Status.BLOCKED and not _is_suspended(state, task):
            assert task.unmet == open_edges[task.id], task
            assert task.unmet or not has_turn(state, task), task
        pinned.update(state.graph.parents.get(task.id, ()))
    assert state.graph.parents.keys() <= state.tasks.live.keys()
    assert state.graph.pinned == pinned
    assert state.graph.awaiting == awaiting
    assert all(
        p in state.tasks.live or p in state.tasks.finished or p in pinned
        for p in state.graph.child_ids
    )


def _awaited(state: State) -> list[tuple[str, list[Task]]]:
    return [
        (key, [child for entries in waiting.values() for child, _ in entries])
        for key, waiting in state.graph.awaited.items()
    ]


def _check_names(state: State) -> None:
    for task in state.tasks.live.values():
        if task.spec.key:
            assert state.tasks.keys[task.spec.key] == task.id
    for key, task_id in state.tasks.keys.items():
        live, ended = state.tasks.live.get(task_id), state.tasks.finished.get(task_id)
        assert (live is None) != (ended is None), "a task is in one place"
        named = live.spec.key if live is not None else ended.key  # type: ignore[union-attr]
        assert named == key
    assert not state.tasks.live.keys() & state.tasks.finished.keys()
    ids = list(state.tasks._index.walk(0, newest_first=False))
    assert ids == sorted(set(ids))
    assert ids[::-1] == list(state.tasks._index.walk(0, newest_first=True))
    assert state.tasks.live.keys() <= set(ids)
    assert (
        len(ids) - sum(state.tasks._index._dead) == len(state.tasks._index) == len(state.tasks.live)
    )


def _check_lines(state: State) -> None:
    ready: Counter[tuple[str, int]] = Counter()
    for task in state.tasks.live.values():
        if task.status == Status.READY:
            ready[task.spec.pool, task.priority] += 1
            assert task.queue_position not in (OUT, STARTED)
        elif task.status == Status.RUNNING:
            assert task.queue_position == STARTED
        else:
            assert task.queue_position == OUT
    for name in state.capacity.pools:
        assert queued(state.placement, name) == tuple(ready[name, p] for p in (1, 2, 3, 4))


def permits_of_aborted(state: State) -> Counter[str]:
    """Permits kept for handlers whose attempts have ended; each must be able to expire."""
    held: Counter[str] = Counter()
    for expiries in state.workers.lease_lists.values():
        node = expiries._head
        while node is not None:
            if isinstance(node, HeldPermits):
                assert (
                    not node.lease or state.workers.sessions[node.session].stuck[node.lease] is node
                )
                held.update({account.name: amount for account, amount in node.needs})
            node = node.after
    return held


def permits_without_attempt(state: State) -> Counter[str]:
    """Permits of aborted handlers, and those that bulk cancels withhold."""
    held = permits_of_aborted(state)
    for fence in state.fences.by_id.values():
        for _, needs in (*fence.withheld, *fence.passed_over):
            held.update({account.name: amount for account, amount in needs})
    return held


def _check_resources(state: State) -> None:
    held = permits_without_attempt(state)
    for task in state.tasks.live.values():
        if task.status == Status.RUNNING:
            for name, amount in task.spec.resources:
                held[state.capacity.resources.account_name(name)] += amount
    for account in state.capacity.resources.all():
        if not account.is_bucket:
            assert account.available == account.capacity - held[account.name], account.name


def _check_waits(state: State) -> None:
    calls: Counter[int] = Counter()
    for task_id, waiting in state.calls.waiters.items():
        assert task_id in state.tasks.live
        assert waiting
        calls.update(waiting)
    for call, wait in state.calls.waits.items():
        assert wait.left == calls[call] > 0
    assert calls.keys() <= state.calls.waits.keys()
    for pool in state.capacity.pools.values():
        for call in pool.parked:
            assert call not in state.calls.waits


def _check_kinds(state: State) -> None:
    if not state.capacity.paused_kinds:
        return
    for task in state.tasks.live.values():
        if (task.spec.pool, task.spec.kind) in state.capacity.paused_kinds and not task.attempt:
            assert state.placement._by_name[task.spec.pool].holds.session_for(task) is None


def _check_starts(state: State) -> None:
    assert state.tasks.live.keys() >= state.starts.held
    booked = Counter(state.tasks.live[task_id].spec.pool for task_id in state.starts.booked)
    for name, pool in state.capacity.pools.items():
        assert pool.bookings.total == booked[name]
        specs = (state.tasks.live[task_id].spec for task_id in state.starts.booked)
        paused = state.capacity.paused_kinds
        assert pool.paused_bookings.total == sum(
            s.pool == name and (name, s.kind) in paused for s in specs
        )
        if holds := state.placement._by_name[name].holds:
            assert holds._demands == Counter(hold.task.demand for hold in holds._waiting)
    kept: dict[str, list[int]] = {}
    for task in state.tasks.live.values():
        if task.schedule:
            kept.setdefault(task.schedule, []).append(task.id)
        if task.id in state.starts.held:
            assert task.status in (Status.SCHEDULED, Status.READY), "what runs needs no hold"
    assert state.schedules.live.keys() == {each for ids in kept.values() for each in ids}
    assert {name: sorted(ids) for name, ids in state.schedules.occurrences.items()} == {
        name: sorted(ids) for name, ids in kept.items()
    }


def _is_suspended(state: State, task: Task) -> bool:
    return task.id in state.steps.journals and state.steps.journals[task.id].suspended


def has_turn(state: State, task: Task) -> bool:
    """Whether nothing that will wake a task keeps it from starting."""
    if occurrence_before(state, task):
        return False
    if state.steps.is_dormant(task.id):
        assert state.steps.subtasks[task.id][0].id in state.trees.deferred
        return False
    is_awaited = any(each.waiting.get(task.id) is task for each in state.trees.branches.values())
    is_fenced = any(fence.waiting.get(task.id) is task for fence in state.fences.by_id.values())
    return _is_first(state, task) and not (is_awaited or is_fenced)


def _is_first(state: State, task: Task) -> bool:
    sequence = state.sequences.of(task.spec) if task.spec.sequence else None
    return sequence is None or (sequence.head is task and not sequence.handlers)


def _check_sequences(state: State) -> None:
    table, branches = state.sequences, state.trees.branches.values()
    handlers = Counter(b.sequence.sequence for b in branches if b.sequence for _ in b.handlers)
    sequences = [
        (pool, each) for (pool, _), named in table.by_owner.items() for each in named.values()
    ]
    sequences += [("", ref.sequence) for ref in table._unnamed.values()]
    members, holds, claims = {}, {}, {}
    held: Counter[str] = Counter()
    assert all(table.by_owner.values())
    for pool, sequence in sequences:
        entries = [sequence.entry(key) for key in sequence.order()]
        tasks = {entry.id: entry for entry in entries if isinstance(entry, Task)}
        assert entries or sequence.handlers, "it costs nothing when over"
        assert sequence.head is (entries[0] if entries and isinstance(entries[0], Task) else None)
        assert (sequence.size, sequence.handlers) == (len(tasks), handlers.pop(sequence, 0))
        assert (sequence.subtasks or {}).keys() <= tasks.keys()
        members |= tasks
        holds |= {entry.task_id: entry for entry in entries if isinstance(entry, Hold)}
        claims |= {each.task_id: each.position for each in entries if isinstance(each, Claim)}
        held[pool] += sequence.hold is not None
    assert (Counter(table.held), handlers) == (held, Counter())
    assert holds == {i: hold for i, hold in table.holds.items() if i not in members}
    assert claims == {b.task_id: b.position for b in branches if b.position is not None}
    assert members == {t.id: t for t in state.tasks.live.values() if is_member(state, t)}
    assert table._waited_for_by.keys() <= members.keys()
    for task in members.values():
        assert _is_first(state, task) or task.status not in (Status.READY, Status.RUNNING), task
    assert all(state.steps.journals[task_id].ending for task_id in table.superseded)


def _check_trees(state: State) -> None:
    trees, live = state.trees, state.tasks.live
    assert not trees.changed
    waited_for = Counter(
        node.task_id
        for expiries in state.workers.lease_lists.values()
        for node in expiries
        if isinstance(node, HeldPermits) and node.task_id
    )
    assert waited_for == Counter(b.task_id for b in trees.branches.values() for _ in b.handlers)
    for task_id, branch in trees.branches.items():
        assert all(held in state.capacity.pools[held.pool].leases for held in branch.released)
        handlers = branch.handlers + branch.released
        assert branch.role or handlers or branch.below, "it costs nothing when over"
        assert not branch.starter or trees.branches[branch.starter].below[task_id] is branch
        counts = [sum(each.share[n] for each in branch.below.values()) for n in range(3)]
        assert counts == [branch.unquiet, branch.blocking, branch.redriven]
        assert bool(branch.role) == (task_id in live and _is_unlinked(state, live[task_id]))
        assert branch.blocks or not (branch.waiting or task_id in trees.ended)
        assert branch.position is None or not branch.is_quiet
        if task_id in live and _is_compensating(state, task_id):
            nearest = walk(branch, lambda each: each.task_id not in live)
            assert all(each.role != Role.REDRIVEN for each in nearest)
    assert all(task.id in trees.branches for task in live.values() if _is_unlinked(state, task))
    for task_id, task in trees.deferred.items():
        assert live[task_id] is task
        assert task.status == Status.BLOCKED
        assert task.unmet or not has_turn(state, task)


def _is_unlinked(state: State, task: Task) -> bool:
    return bool(task.spec.starter) and task.id not in state.steps.subtasks


def _is_compensating(state: State, task_id: int) -> bool:
    return task_id in state.steps.journals and state.steps.journals[task_id].ending is not None


def _check_journals(state: State) -> None:
    suspended: Counter[str] = Counter()
    protected: Counter[tuple[str, int]] = Counter()
    subtasks = {}
    for task_id, journal in state.steps.journals.items():
        task, waits = state.tasks.live[task_id], journal.waits.values()
        assert journal.suspended == bool(waits or journal.ending or journal.restarting)
        suspended[task.spec.pool] += journal.suspended
        if journal.ending or journal.restarting:
            assert task.status == Status.BLOCKED
            branch = state.trees.branches.get(task_id)
            is_waiting = waits or (branch is not None and not branch.is_quiet)
            if not is_waiting and journal.ending:
                is_noted = any(task_id in each for each in state.sequences.undoing.values())
                is_waiting = is_noted and awaited_turn(state, task)
            assert is_waiting or journal.reading, "nothing would move it on"
        assert not journal.first or waits
        if waits:
            only_time = not any(wait.signal or wait.subtask for wait in waits)
            assert task.status == (Status.SCHEDULED if only_time else Status.BLOCKED)
            assert task.id not in state.starts.booked
            assert not {wait.signal for wait in waits} & {name for _, name, _ in journal.unread}
        subtasks |= {wait.subtask: (task, wait) for wait in waits if wait.subtask}
    for task in state.tasks.live.values():
        is_protected = task.status in PENDING and task.id not in state.sheddable
        protected[task.spec.pool, task.priority] += is_protected
    assert state.steps.subtasks == subtasks
    assert subtasks.keys() <= state.tasks.live.keys()
    for name, pool in state.capacity.pools.items():
        assert pool.suspended == suspended[name]
        for priority in range(len(pool.by_class)):
            assert pool.protected_by_class[priority] == protected[name, priority]
