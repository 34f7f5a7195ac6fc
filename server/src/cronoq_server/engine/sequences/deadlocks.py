"""Fails the head of a sequence that waits, through dependencies, for a task behind it.

    sequence:  [1] [3]        1 depends on 2, and 2 on 3, which waits for its turn behind 1

Many events can close such a cycle: a submit, a key that arrives, a subtask, a redrive, the end of
the task in front. A search at each would slow all of them, so it runs a second later, as in a
database. It starts from the heads that wait for a parent or its tree. Failing such a head is the
least harm, because it has not run: the sequence goes on, and a redrive puts it behind the tasks
that it waits for.

It also starts from the subtasks that `nesting` could not decide. If their cycle has no such head,
a subtask in it that waits for its turn fails; if possible, one that neither has nor serves a
compensation.

And it starts from compensations that wait for a turn. Their tree passes a head that has not begun.
Otherwise they fail, but only if no such task can: they never run out of turn.

Finally, it starts from dormant subtasks with a hold. If the turn of a starter waits for that hold,
the subtask runs before that turn, as if it had been redriven alone.

A cycle that an expiry will end is only noted for the views of its tasks. A program may rely on
that expiry: the head can still succeed after it.

A node of the search is a live task, by its id, or the cancelled work of a tree, by the negated id
of its root. A member waits only for the first entry of its sequence. If an entry in between is part
of a cycle, that is found once it is the head.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.records import Task
from cronoq_server.engine.core.state import State
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.model import SECOND, Status
from cronoq_server.engine.schedules.redriven import occurrence_before
from cronoq_server.engine.sequences.nesting import is_member
from cronoq_server.engine.sequences.table import Claim, Sequence
from cronoq_server.engine.sequences.undoing import Turn, awaited_turn, pass_head
from cronoq_server.engine.steps.compensation import is_compensating
from cronoq_server.engine.steps.deferral import wake
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.trees.branches import has_compensations, starters_from
from cronoq_server.engine.trees.following import awaited_tree
from cronoq_server.engine.trees.table import Branch, Role

CHECK_AFTER = SECOND

NODES_PER_STEP = 10_000
"""After this many nodes, the remaining heads are left to a later step."""

PAUSE_PER_NODE = SECOND // 5000
"""Time between two searches for each node of the first, which bounds their share of the CPU."""

NAMED_MAX = 10
"""Tasks of a cycle that a message names."""


def watch_deadlocks(unit: UnitOfWork) -> bool:
    """Searches if it is time, or else plans a search; returns whether it broke a cycle."""
    state, mono = unit.state, unit.now.mono
    watch = state.sequences.watch
    watch.is_stale = True
    has_broken = False
    if 0 < watch.check_at <= mono:
        watch.check_at = 0
        has_broken = _search(unit)
    has_followers = state.sequences.by_owner and state.trees.ended
    may_wait = watch.dependants or watch.nested or state.sequences.undoing or has_followers
    may_hold = state.sequences.holds and state.trees.deferred
    if not (may_wait or may_hold):
        watch.until_expiry.clear()
    if not watch.check_at and (watch.unchecked or (watch.is_stale and (may_wait or may_hold))):
        watch.check_at = max(mono + CHECK_AFTER, watch.not_before)
    return has_broken


def _search(unit: UnitOfWork) -> bool:
    state = unit.state
    watch = state.sequences.watch
    if not watch.unchecked:
        followers = (branch.waiting for branch in state.trees.ended.values())
        undoing = state.sequences.undoing.values()
        watch.unchecked = list(chain(watch.dependants, watch.nested, *followers, *undoing))
        watch.unchecked += sorted(state.sequences.holds.keys() & state.trees.deferred.keys())
        watch.is_stale = False
        watch.until_expiry.clear()
    graph, heads, skipped = _WaitGraph(state), [], 0
    timeless, expiring = _WaitGraph(state, ignores_expiry=True), []

    def cost() -> int:
        return len(graph.waits) + len(timeless.waits) + skipped // 10

    while watch.unchecked and cost() < NODES_PER_STEP:
        task = state.tasks.live.get(watch.unchecked.pop())
        if task is not None and (
            task.id in watch.nested
            or _is_waiting_head(state, task)
            or _undo_turn(state, task.id)
            or _is_dormant_holder(state, task.id)
        ):
            heads.append(task.id)
            graph.explore(task.id)
            while graph.expiring:
                expiring.append(graph.expiring.pop())
                timeless.explore(expiring[-1])
        else:
            skipped += 1
    watch.not_before = unit.now.mono + cost() * PAUSE_PER_NODE
    for node in expiring:
        _note_expiry(state, timeless.break_cycle_from(node))
    cycles = [cycle for head in reversed(heads) if (cycle := graph.break_cycle_from(head))]
    for task_id, message in [(first, _message(state, first, rest)) for first, *rest in cycles]:
        if task_id in state.tasks.live:  # else the end of another one has skipped it
            _break_at(unit, state.tasks.live[task_id], message)
    return bool(cycles)


def _note_expiry(state: State, cycle: list[int]) -> None:
    tasks = (state.tasks.live[node] for node in cycle if node > 0)
    if expiries := [(task.expires_at, task.id) for task in tasks if _can_expire(state, task)]:
        state.sequences.watch.until_expiry.update(dict.fromkeys(cycle, min(expiries)[1]))


def _can_expire(state: State, task: Task) -> bool:
    """Whether a task's expiry still applies. A dormant subtask has no timers."""
    return task.expires_at is not None and not task.attempt and not state.steps.is_dormant(task.id)


def _break_at(unit: UnitOfWork, task: Task, message: str) -> None:
    state = unit.state
    if _is_dormant_holder(state, task.id):
        wake(unit, task)
    elif not is_compensating(state, task.id):
        finish(unit, task, Cause.FAILED_PERMANENTLY, message)
    elif (turn := _undo_turn(state, task.id)) and _can_pass(state, turn):
        pass_head(unit, turn)
    elif turn:
        state.steps.journals[task.id].deadlock = message
        unit.waits_changed[task.id] = task


def _is_waiting_head(state: State, task: Task) -> bool:
    """Whether a task keeps others of its sequence waiting while it waits for a parent or a tree."""
    if task.status != Status.BLOCKED or not is_member(state, task):
        return False
    sequence = state.sequences.of(task.spec)
    if sequence.head is not task or not sequence.behind:
        return False
    return bool(task.unmet) or _tree_before(state, task) is not None


def _is_dormant_holder(state: State, node: int) -> bool:
    """Whether a subtask keeps its sequence held while it waits for the turns of its starters."""
    if node not in state.sequences.holds or not state.steps.is_dormant(node):
        return False
    return not (is_compensating(state, node) or is_member(state, state.tasks.live[node]))


def _undo_turn(state: State, node: int) -> Turn | None:
    """The turn that is all which keeps a task from its next compensation."""
    journal, branch = state.steps.journals.get(node), state.trees.branches.get(node)
    if journal is None or journal.ending is None or journal.waits or journal.deadlock:
        return None
    is_quiet = branch is None or branch.is_quiet
    return awaited_turn(state, state.tasks.live[node]) if is_quiet else None


def _can_pass(state: State, turn: Turn) -> bool:
    """Whether a turn is only for compensations, and behind a head of whose tree nothing runs."""
    head, journal = state.tasks.live.get(turn.ahead), state.steps.journals.get(turn.ahead)
    if head is None or head.id in state.trees.branches or (journal and journal.suspended):
        return False
    return _is_waiting_head(state, head) and (turn.key < 0 or is_compensating(state, turn.key))


def _node_of(state: State, sequence: Sequence, key: int) -> list[int]:
    """The node of an entry; a hold has none while it waits for an operator."""
    is_node = isinstance(sequence.entry(key), Task | Claim) or _is_dormant_holder(state, key)
    return [key] if is_node else []


def _tree_before(state: State, task: Task) -> Branch | None:
    """The tree that a task has begun to wait for. Only then do that tree's subtasks pass it."""
    branch = awaited_tree(state, task)
    return branch if branch is not None and task.id in branch.waiting else None


def _message(state: State, task_id: int, others: list[int]) -> str:
    names = [f"task {node}" if node > 0 else f"the tree of task {-node}" for node in others]
    if len(names) > NAMED_MAX:
        names[NAMED_MAX - 1 : -1] = ["further tasks"]
    path = ", which waits for ".join(names)
    task = state.tasks.live[task_id]
    if is_compensating(state, task_id):
        return f"deadlock: its turn comes after {path}, which waits for it"
    if state.sequences.of(task.spec).head is not task:
        return f"deadlock: in {task.spec.sequence!r} it is behind {path}, which waits for it"
    return f"deadlock: it waits for {path}, which is behind it in {task.spec.sequence!r}"


class _WaitGraph:
    """Who waits for whom, as far as it has been explored.

    Attributes:
        waits: The nodes that each node waits for.
        expiring: The blocked tasks whose waits were left out, because they will expire.
    """

    def __init__(self, state: State, *, ignores_expiry: bool = False) -> None:
        self.waits: dict[int, list[int]] = {}
        self.expiring: list[int] = []
        self._ignores_expiry = ignores_expiry
        self._state = state
        self._waiters: defaultdict[int, list[int]] = defaultdict(list)
        self._missing: dict[int, int] = {}  # how many of its waits must end, if it is stuck
        self._free: list[int] = []  # nodes that can end, whose waiters have not been told
        self._walked: set[int] = set()
        self._children: dict[int, set[int]] = {}

    def explore(self, start: int) -> None:
        """Adds all that a node waits for."""
        queue = [start]
        while queue:
            node = queue.pop()
            if node in self.waits:
                continue
            awaited, needed = self._of_task(node) if node > 0 else self._of_tree(-node)
            self.waits[node] = awaited
            for other in awaited:
                self._waiters[other].append(node)
            if needed:
                self._missing[node] = needed
            else:
                self._free.append(node)
            queue += awaited

    def break_cycle_from(self, node: int) -> list[int]:
        """A cycle that keeps a node waiting, from the task that breaks it; empty if none does."""
        self._drop_free()
        path: list[int] = []
        while node in self._missing and node not in self._walked:
            self._walked.add(node)
            path.append(node)
            node = next(other for other in self.waits[node] if other in self._missing)
        cycle = path[path.index(node) :] if node in path else []
        at = next(self._places_to_break(cycle), None)
        if at is None:
            return []
        del self._missing[cycle[at]]
        self._free.append(cycle[at])
        return cycle[at:] + cycle[:at]

    def _places_to_break(self, cycle: list[int]) -> Iterator[int]:
        """The indexes of the tasks at which a cycle can be broken, with the least harm first."""
        state = self._state
        yield from (at for at, one in enumerate(cycle) if _is_dormant_holder(state, one))
        turns = {at: turn for at, one in enumerate(cycle) if (turn := _undo_turn(state, one))}
        yield from (at for at, turn in turns.items() if _can_pass(state, turn))
        yield from (at for at, one in enumerate(cycle) if self._blocks_member(one, cycle[at - 1]))
        queued = [at for at, one in enumerate(cycle) if self._is_queued_subtask(one)]
        # A subtask with compensations keeps its place for them, so those would have to fail too.
        leaving = [at for at in queued if not has_compensations(state, cycle[at])]
        yield from (at for at in leaving if not self._serves_compensation(cycle[at]))
        yield from turns
        yield from leaving
        yield from queued

    def _drop_free(self) -> None:
        """Removes from `_missing` every node whose waits can end."""
        while self._free:
            for waiter in self._waiters.pop(self._free.pop(), ()):
                if waiter in self._missing:
                    self._missing[waiter] -= 1
                    if not self._missing[waiter]:
                        del self._missing[waiter]
                        self._free.append(waiter)

    def _blocks_member(self, node: int, waiter: int) -> bool:
        state = self._state
        head = state.tasks.live.get(node)
        if head is None or waiter < 0 or not _is_waiting_head(state, head):
            return False
        return state.sequences.of(head.spec).entry(waiter) is not None

    def _is_queued_subtask(self, node: int) -> bool:
        """Whether a node is a subtask that waits for its turn behind an entry which is stuck."""
        state = self._state
        task, journal = state.tasks.live.get(node), state.steps.journals.get(node)
        if task is None or not task.spec.starter or not is_member(state, task):
            return False
        if journal is not None and journal.ending is not None:
            return False
        first = next(state.sequences.of(task.spec).order())
        return first != node and first in self._missing

    def _serves_compensation(self, subtask: int) -> bool:
        state = self._state
        for each in starters_from(state, subtask):
            journal, branch = state.steps.journals.get(each), state.trees.branches.get(each)
            if (journal and journal.ending is not None) or (branch and branch.role == Role.UNDOING):
                return True
        return False

    def _of_tree(self, root: int) -> tuple[list[int], int]:
        """The nodes that a tree waits for, and how many of them must end."""
        awaited = []
        for branch in self._state.trees.branches[root].below.values():
            if branch.role == Role.UNDOING and branch.task_id in self._state.tasks.live:
                awaited.append(branch.task_id)
            if not branch.is_quiet:
                awaited.append(-branch.task_id)
        return awaited, len(awaited)

    def _of_task(self, task_id: int) -> tuple[list[int], int]:
        """The same for a task."""
        state = self._state
        task, journal = state.tasks.live[task_id], state.steps.journals.get(task_id)
        if task.status != Status.BLOCKED:
            return [], 0
        if not self._ignores_expiry and _can_expire(state, task):
            self.expiring.append(task_id)
            return [], 0
        subtasks = [w.subtask for w in journal.waits.values() if w.subtask] if journal else []
        if journal is not None and journal.ending is not None:
            awaited = [*subtasks, -task_id] if task_id in state.trees.branches else subtasks
            if turn := _undo_turn(state, task_id):
                awaited += _node_of(state, turn.sequence, turn.ahead)
            return awaited, len(awaited)
        if state.steps.is_dormant(task_id):
            has_place = is_member(state, task) or _is_dormant_holder(state, task_id)
            awaited = self._before_waking(task) if has_place else []
            return awaited, len(awaited)
        awaited = self._before_start(task)
        if journal is None or not journal.first:
            awaited += subtasks
        elif not awaited and len(subtasks) == len(journal.waits):
            return subtasks, min(1, len(subtasks))
        return awaited, len(awaited)

    def _before_waking(self, task: Task) -> list[int]:
        """What keeps the starters of a dormant subtask from their turns."""
        awaited: list[int] = []
        while self._state.steps.is_dormant(task.id):
            task = self._state.tasks.live[task.spec.starter]
            awaited += self._before_start(task)
        return awaited

    def _before_start(self, task: Task) -> list[int]:
        """The parents, occurrence, tree and sequence entry that keep a task from its turn."""
        state = self._state
        parents = state.graph.parents.get(task.id, ()) if task.unmet else ()
        awaited = [parent for parent in parents if task.id in self._children_of(parent)]
        if ahead := occurrence_before(state, task):
            awaited.append(ahead)
        if (branch := _tree_before(state, task)) is not None:
            awaited.append(-branch.task_id)
        if is_member(state, task):
            sequence = state.sequences.of(task.spec)
            first = _node_of(state, sequence, next(sequence.order()))
            awaited += [one for one in first if one != task.id]
        return awaited

    def _children_of(self, parent: int) -> set[int]:
        """The tasks with an open edge to a parent; one that was redriven has closed older ones."""
        if parent not in self._children:
            edges = self._state.graph.children.get(parent, ())
            self._children[parent] = {child.id for child, _ in edges}
        return self._children[parent]
