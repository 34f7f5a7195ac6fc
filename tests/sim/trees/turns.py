"""The invariants about whose turn it is in a sequence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import product

from cronoq_server.engine import effects, events
from cronoq_server.engine.model import EdgeCondition, Status
from cronoq_server.engine.mutations import HoldRemoved, HoldSaved, StatusChanged, TaskDeleted
from tests.sim.trees.forest import Forest, Node
from tests.sim.trees.history import Durable

TURN = "the tasks of a sequence start in order, and one at a time unless one is below the other"
REOPENED = "reopened subtasks and time limits start at their starter's turn"
EARLY = "a subtask wakes before its starter's turn only if that waits for its hold"
GAP = "nothing passes a task that holds its sequence"
UNDO_TURN = "a compensation runs beside no other holder of a sequence above it"

_GAPS = (Status.FAILED, Status.DEAD_LETTERED, Status.SKIPPED, Status.MISSED)


def _is_untaken_branch(node: Node) -> bool:
    conditions = [edge.condition for edge in node.spec.dependencies]
    return node.status == Status.SKIPPED and EdgeCondition.ON_FAILURE in conditions


def _are_rivals(one: Node, other: Node) -> bool:
    """Whether two tasks need separate turns of one sequence."""
    is_nested = one is other or one in other.starters or other in one.starters
    return bool(one.sequence) and one.sequence == other.sequence and not is_nested


def _is_deferred(node: Node) -> bool:
    return bool(node.is_live and node.state and node.state.journal and node.state.journal.deferred)


def is_dormant(node: Node) -> bool:
    """Whether a subtask is stored as waiting for its starter's turn."""
    return bool(node.is_live and node.state and node.state.journal and node.state.journal.dormant)


def _place(node: Node) -> int | None:
    """A task's position, also if it has joined late or passed another."""
    journal = node.state and node.state.journal
    if journal and journal.position is not None:
        return journal.position
    return node.put_back if node.position is None and not is_dormant(node) else node.position


def _may_expire(node: Node) -> bool:
    return node.is_live and bool(node.spec.expires_in) and not (node.attempt or node.put_back)


def _needs_subtasks(node: Node) -> bool:
    """Whether a task waits for its subtasks, with no time limit or signal to end that."""
    journal = node.is_live and node.state and node.state.journal
    if not journal or journal.ending:
        return True
    return not journal.first or all(wait.subtask for wait in journal.waits)


class Turns:
    """Derives positions and holds from the ends of tasks, not from the holds that were stored.

    Attributes:
        holders: The tasks that have to hold their sequences, as an ordered set.
    """

    def __init__(
        self, broken: Callable[[str, str], None], forest: Forest, seen: Counter[str]
    ) -> None:
        self.holders: dict[Node, None] = {}
        self._broken = broken
        self._forest = forest
        self._seen = seen
        self._skipped: dict[tuple[Node, int], list[Node]] = {}  # turns, by the run that woke early

    def redriven(self, step: Durable, nodes: list[Node]) -> None:
        """A redriven task joins at the tail, unless it holds its place or waits for a starter."""
        put_back = {change.task_id: change.put_back for change in step.mutations(StatusChanged)}
        by_id = {
            event.target: answer
            for event in step.events(events.Redrive)
            if isinstance(answer := step.answer(event.call), effects.Redriven)
        }
        for node in sorted(nodes, key=lambda each: each.id):
            # Only a subtask redriven alone, with nobody waiting, leaves its starters' turns.
            is_alone = not node.starter or (node.id in by_id and not by_id[node.id].starter_waits)
            node.within = () if is_alone else (node.starter, *node.starter.within)
        for node in nodes:
            together = [node]
            while together[-1].starter in nodes and together[-1].id not in by_id:
                together.append(together[-1].starter)
            node.reopened_by = together[-1] if together[1:] else None
            answer, starter = by_id.get(together[-1].id), together[-1].starter
            if answer and answer.starter_waits and starter.put_back and not starter.has_started:
                # It returns to a starter that may itself still wait for its turn.
                node.reopened_by = starter.reopened_by or starter
            if node not in self.holders:
                node.position = None if node.reopened_by else put_back[node.id]

    def applied(
        self, step: Durable, ended: list[Node], is_selected: Callable[[Node], bool]
    ) -> None:
        """Takes the releases and the ends of a step."""
        released = {(e.pool, e.tenant, e.sequence) for e in step.events(events.ReleaseSequence)}
        for row in step.mutations(HoldRemoved):
            node = self._forest.nodes[row.task_id]
            if node.sequence in released:
                self.holders.pop(node, None)
                if node.reopened_by:
                    node.position = None  # it joins anew, at its starter's turn
        for row in step.mutations(TaskDeleted):
            self.holders.pop(self._forest.nodes[row.task_id], None)
        saved = {row.hold.task_id for row in step.mutations(HoldSaved)}
        for node in ended:
            self.holders.pop(node, None)
            is_gap = node.status in _GAPS and not _is_untaken_branch(node)
            if node.status == Status.SKIPPED and is_selected(node):
                is_gap = is_gap and node.id in saved  # the bulk cancel may have been given up
            if node.spec.hold_on_failure and is_gap:
                self.holders[node] = None
                self._seen[f"held as {Status(node.status).name.lower()}"] += 1

    def woken(self, holder: Node) -> None:
        """A dormant subtask with a hold wakes: at its starters' turns, or if those wait for it."""
        late = [each for each in holder.within if _is_deferred(each)]
        if holder.starter not in late:
            return
        if not self._turns_wait_for(late, holder):
            self._broken(EARLY, f"{holder} woke before the turn of {holder.starter}")
        self._seen["woken for its hold"] += 1
        self._skipped[holder, holder.put_back] = late
        for node in (holder, *holder.below()):
            if node.reopened_by in holder.starters:
                node.reopened_by = None if node is holder else holder

    def _turns_wait_for(self, starters: list[Node], holder: Node) -> bool:
        queue = [each for starter in starters for each in self._before_turn(starter)]
        seen: set[Node] = set()
        for node in queue:
            if node in seen or _may_expire(node):
                continue
            seen.add(node)
            if _needs_subtasks(node):
                queue += node.subtasks
            if node.is_live:
                waiting = (node, *filter(_is_deferred, node.within))
                queue += [each for one in waiting for each in self._before_turn(one)]
        return holder in seen

    def _before_turn(self, node: Node) -> Iterator[Node]:
        """The tasks that have to end, with their trees, before a task's turn."""
        if node.has_started:
            return
        if not node.attempt:
            yield from (self._forest.nodes[edge.target] for edge in node.spec.dependencies)
        for _, remains in node.awaited:
            yield from remains.tasks
        if not node.sequence or (place := _place(node)) is None:
            return
        for other in self._forest.nodes.values():
            if other.sequence != node.sequence or other is node:
                continue
            if other.remains:
                yield from other.remains.tasks
            ahead = _place(other)
            is_ahead = other in self.holders if ahead is None else ahead <= place
            if other.is_live and is_ahead:
                yield other

    def _turns_of(self, node: Node) -> list[Node]:
        """The tasks in whose turns a run takes place. Redriven tasks skip none to compensate."""
        path = [node, *node.within]
        if node.is_compensation and node.starter.put_back:
            return path
        skipped = [one for each in path for one in self._skipped.get((each, each.put_back), ())]
        return [each for each in path if not (each in skipped and _is_deferred(each))]

    def check_start(self, node: Node) -> None:
        """A run of a member starts."""
        self._seen["started in a starter's turn"] += any(
            s.sequence == node.sequence for s in node.starters
        )
        if obstacle := self._obstacle(node):
            self._broken(GAP if obstacle in self.holders else TURN, f"{node} passed {obstacle}")

    def check_compensations(self, node: Node) -> None:
        """A run of any task starts. A compensation holds its turns from its start to its end."""
        for other in self._forest.live.values():
            if other.has_started and (node.is_compensation or other.is_compensation):
                for mine, theirs in product(self._turns_of(node), self._turns_of(other)):
                    if _are_rivals(mine, theirs):
                        self._broken(UNDO_TURN, f"{node} of {mine} ran beside {other} of {theirs}")

    def check_reopened(self, node: Node, what: str) -> None:
        """Something happens below a redriven task that has had no attempt since."""
        self._seen["reopened in a sequence"] += bool(node.sequence)
        if node.sequence and (obstacle := self._obstacle(node)):
            self._broken(REOPENED, f"{what} while {node} was behind {obstacle}")

    def _obstacle(self, node: Node) -> Node | None:
        members = self._forest.members(node.sequence)
        holders = [each for each in self.holders if each.sequence == node.sequence]
        for other in members:
            if other.has_started and other is not node and other not in node.starters:
                return other
        if node.position is None or (node.starter and self._may_go_ahead(node, members)):
            return None
        ahead = (each for each in (*holders, *members) if each.position is not None)
        return next((each for each in ahead if each.position < node.position), None)

    def _may_go_ahead(self, subtask: Node, members: list[Node]) -> bool:
        """Whether it may run in the turn of a starter, or of a task that waits for its tree."""
        is_in_turn = any(each.sequence == subtask.sequence for each in subtask.starters)
        return is_in_turn or any(m.spec.dependencies or m.schedule or m.put_back for m in members)
