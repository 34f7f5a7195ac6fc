"""The invariants of trees. They use only events, answers, stored rows and the ledger of effects."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable

from cronoq_server.engine import effects, events
from cronoq_server.engine.model import Duration, EntryState, Status, Supersede
from cronoq_server.engine.mutations import JournalAppended, StatusChanged, TaskDeleted, TaskInserted
from cronoq_server.engine.sequences.options import SequenceId
from tests.sim.trees.bulk_cancels import BulkCancels
from tests.sim.trees.changes import Changes
from tests.sim.trees.forest import Forest, Node, Remains
from tests.sim.trees.history import Durable
from tests.sim.trees.ledger import Ledger
from tests.sim.trees.redrives import Redrives
from tests.sim.trees.turns import Turns, is_dormant

SEQUENCE = "the next task of a sequence waits until the tree before it is quiet"
DEPENDANT = "a dependant waits until its parent's tree is quiet"
OCCURRENCE = "an occurrence waits until the trees of earlier ones are quiet"
REDRIVE = "a redrive waits for the cancelled work of its tree"
COMPENSATION = "a compensation waits until the rest of its starter's tree is quiet"
DRAINED = "a handler that outlives its draining worker keeps its sequence"
ORPHAN = "below a task that has ended, only compensation goes on"
LOSER = "a subtask that loses a first is cancelled, and never succeeds"
DEBOUNCE = "a debounced subtask neither supersedes nor is superseded, and keeps its delay"
ENDS = "every tree ends"
NO_CYCLE = "a dependant fails before its first attempt only in a cycle"

_WAIT_ONE_TTL = (DEPENDANT, OCCURRENCE, REDRIVE)


class TreeOracle:
    """Follows the durable steps.

    Attributes:
        seen: How often the situations arose that the invariants are about.
        is_wall_steady: Whether no clock was set, so that stored instants can be compared.
        has_cycles: Whether callers submit tasks that may wait for each other.
    """

    def __init__(self, broken: Callable[[str, str], None], ttl: Duration) -> None:
        self.seen: Counter[str] = Counter()
        self.is_wall_steady = True
        self.has_cycles = False
        self.ledger = Ledger(broken, ttl)
        self.forest = Forest(self.ledger)
        self.bulk_cancels = BulkCancels(broken, self.forest, self.seen)
        self.turns = Turns(broken, self.forest, self.seen)
        self.changes = Changes(broken, self.forest, self.seen)
        self._redrives = Redrives(broken, self.forest, self.seen)
        self._broken = broken
        self._in_sequence: defaultdict[SequenceId, list[Remains]] = defaultdict(list)
        self._of_schedule: defaultdict[str, list[Remains]] = defaultdict(list)

    def follow(self, step: Durable) -> None:
        """Takes the next durable step."""
        self.ledger.follow(step)
        self.bulk_cancels.begin(step)
        if step.taken.step.mutations:
            self._redrives.check_accepted(step)
            self.changes.follow(step)
            self._apply(step)
        self._redrives.check_refused(step)
        for dispatch in step.effects(effects.Dispatch):
            for lease in dispatch.leases:
                self._starts(self.forest.nodes[lease.task_id], lease, step)
        self.bulk_cancels.finish(step)

    def _apply(self, step: Durable) -> None:
        forest, changes = self.forest, step.mutations(StatusChanged)
        new = [forest.insert(row) for row in step.mutations(TaskInserted)]
        redriven = [
            forest.nodes[c.task_id]
            for c in changes
            if c.put_back != forest.nodes[c.task_id].put_back
        ]
        self._redrives.forget(step)
        self.turns.redriven(step, redriven)
        for node in redriven:
            self._begin_run(node)
        for node in new:
            self._await_parents(node)
        was_compensating = {c.task_id for c in changes if forest.nodes[c.task_id].is_compensating}
        was_live = {c.task_id for c in changes if c.task_id in forest.live}
        dormant_holders = [node for node in self.turns.holders if is_dormant(node)]
        changed = [self._change(change, step) for change in changes]
        for row in step.mutations(JournalAppended):
            self._row(row, step, redriven)
        ended = [n for n in changed if not n.is_live and (n.id in was_live or n in redriven)]
        for node in ended:
            self._ended(node)
        for node in changed:
            if node in ended or (node.is_compensating and node.id not in was_compensating):
                self._check_nothing_outlives(node)
        for node in new:
            if node.is_compensation:
                node.awaited.append((COMPENSATION, forest.remains_of(node.starter, without=node)))
        for event in step.events(events.Cancel):
            node = forest.nodes[event.target]
            had_ended = node.id not in was_live or getattr(
                step.answer(event.call), "released", False
            )
            if event.force and had_ended and not node.is_live:
                forest.release(node)
        for row in step.mutations(TaskDeleted):
            forest.nodes[row.task_id].is_deleted = True
        self.bulk_cancels.applied(step, changed)
        self.turns.applied(step, ended, self.bulk_cancels.is_selected)
        for node in dormant_holders:
            if node.is_live and not is_dormant(node):
                self.turns.woken(node)

    def _begin_run(self, node: Node) -> None:
        node.has_started = node.is_released = False
        node.awaited = [(REDRIVE, node.remains)] if node.remains else []
        self._await_parents(node)

    def _await_parents(self, node: Node) -> None:
        for edge in node.spec.dependencies:
            parent = self.forest.nodes[edge.target]
            if not parent.is_live and parent.remains and not node.attempt:
                node.awaited.append((DEPENDANT, parent.remains))

    def _change(self, change: StatusChanged, step: Durable) -> Node:
        before = self.forest.nodes[change.task_id].state
        if before is not None and before.lease and before.lease != change.lease:
            self.ledger.aborted(before.lease, step.taken.epoch)
        node = self.forest.change(change)
        if change.superseded_by:
            newcomer = self.forest.nodes[change.superseded_by]
            if newcomer.spec.supersede == Supersede.WAITING and (node.starter or newcomer.starter):
                self._broken(DEBOUNCE, f"{newcomer} superseded {node}")
        return node

    def _row(self, row: JournalAppended, step: Durable, redriven: list[Node]) -> None:
        entry, owner = row.entry, self.forest.nodes[row.task_id]
        if entry.subtask:
            self.forest.nodes[entry.subtask].entry = entry
            if entry.state == EntryState.LOST:
                self._check_loser(self.forest.nodes[entry.subtask], step)
        elif (
            entry.limit_at is not None and entry.state != EntryState.OPEN and owner not in redriven
        ):
            has_expired = entry.state == EntryState.TIMED_OUT or (
                entry.state == EntryState.DONE and not entry.signal
            )
            if has_expired and owner.put_back and not owner.has_started:
                self.turns.check_reopened(owner, f"wait {entry.name!r} of {owner} expired")

    def _check_loser(self, node: Node, step: Durable) -> None:
        reports = (r for event in step.events(events.AttemptsReported) for r in event.reports)
        self.seen["lost"] += 1
        self.seen["lost in the step of a success"] += any(
            type(r) is events.Completed for r in reports
        )
        if node.status == Status.SUCCEEDED or (node.is_live and not node.is_compensating):
            self._broken(LOSER, f"{node} lost, and is {Status(node.status).name}")

    def _ended(self, node: Node) -> None:
        remains = node.remains = self.forest.remains_of(node)
        self.seen["ended before its tree"] += bool(remains.tasks or remains.handlers)
        if node.spec.dependencies and node.status == Status.FAILED and not node.attempt:
            self.seen["failed in a cycle"] += 1
            if not (self.has_cycles or self.forest.needs_subtask_behind(node)):
                self._broken(NO_CYCLE, f"{node}: {node.state.message}")
        root = node.reopened_by
        if root and root.is_live and not root.has_started and node.status == Status.MISSED:
            self.turns.check_reopened(root, f"{node} expired")
        if node.sequence and node.has_started:
            remains.position = node.position
            self._in_sequence[node.sequence].append(remains)
        if node.schedule and not node.put_back:
            self._of_schedule[node.schedule].append(remains)
        for other in self.forest.live.values():
            is_child = any(edge.target == node.id for edge in other.spec.dependencies)
            if is_child and not other.attempt and all(r.root is not node for _, r in other.awaited):
                other.awaited.append((DEPENDANT, remains))
        for subtask in node.subtasks:
            subtask.must_be_received = False

    def _check_nothing_outlives(self, node: Node) -> None:
        for each in node.below():
            if each.is_live and not (each.is_compensating or each.serves_compensation(node)):
                self._broken(ORPHAN, f"{each} outlives {node}")

    def _starts(self, node: Node, lease: effects.Lease, step: Durable) -> None:
        handler = self.ledger.dispatched(lease, step.at)
        for remains in node.part_of:
            remains.handlers.append(handler)
        self.changes.dispatched(lease)
        self._redrives.check_received(node)
        if node.has_started:
            return
        self.seen[f"started at depth {min(len(node.starters), 3)}"] += 1
        self.bulk_cancels.check_start(node, step.at)
        delay = node.spec.delay or 0
        is_early = self.is_wall_steady and step.taken.now.wall < node.created_at + delay
        if is_early and node.starter and not node.put_back:
            self._broken(DEBOUNCE, f"{node} started before its delay")
        # A reopened subtask that starts uses the turn of each starter that was redriven with it.
        run = node.path_below(node.reopened_by.starter) if node.reopened_by else (node,)
        for each in run:
            if each.is_live and not each.has_started and (each is node or not node.is_compensation):
                self._check_first_start(each, node, step)
        self.turns.check_compensations(node)

    def _check_first_start(self, node: Node, running: Node, step: Durable) -> None:
        awaited = list(node.awaited)
        if node.sequence:
            if node is running:
                self.turns.check_start(node)
            else:
                self.turns.check_reopened(node, f"{running} started")
            for remains in self._in_sequence[node.sequence]:
                if remains.root not in node.starters:
                    awaited.append((SEQUENCE, remains))
        if node.schedule and not node.put_back:
            earlier = self._of_schedule[node.schedule]
            awaited += [(OCCURRENCE, each) for each in earlier if each.root.id < node.id]
        elif node.schedule and not any(each.sequence for each in (node, *node.below())):
            self._check_redriven_occurrence(node, running)
        node.has_started = True
        for invariant, remains in awaited:
            self._check_quiet(invariant, remains, running, step)

    def _check_redriven_occurrence(self, node: Node, running: Node) -> None:
        for other in self.forest.live.values():
            if other.schedule == node.schedule and (other.put_back or other.id) < node.put_back:
                self._broken(OCCURRENCE, f"{running} of redriven {node} started beside {other}")

    def _check_quiet(self, invariant: str, remains: Remains, node: Node, step: Durable) -> None:
        text = f"{node} started after {remains.root}"
        if node in remains.tasks:
            return
        if remains.tasks:
            self._broken(invariant, f"{text}, beside {sorted(each.id for each in remains.tasks)}")
        for handler in remains.handlers:
            if handler.holds(step.at, is_limited=invariant in _WAIT_ONE_TTL):
                name = DRAINED if handler.outlives_worker and invariant == SEQUENCE else invariant
                self.ledger.forbid(
                    handler, step.at, name, f"{text}, and before an effect of {handler}"
                )
