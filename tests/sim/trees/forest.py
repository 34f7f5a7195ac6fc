"""The trees as users see them, rebuilt from durable steps without the engine's own tables."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from cronoq_server.engine.filters import SCHEDULE_TAG, is_compensation
from cronoq_server.engine.model import FIRST_TERMINAL, Instant, Status, TaskSpec
from cronoq_server.engine.mutations import JournalEntry, StatusChanged, TaskInserted
from cronoq_server.engine.sequences.options import SequenceId, sequence_of
from tests.sim.trees.ledger import Handler, Ledger


@dataclass(eq=False)
class Remains:
    """What was still going on in a tree at one moment, and what that has started since.

    Attributes:
        position: The place of the tree's root in its sequence, if it had its turn.
    """

    root: Node
    tasks: set[Node]
    handlers: list[Handler]
    position: int | None = None


@dataclass(eq=False, repr=False)
class Node:
    """A task. A redrive begins a new run of it.

    Attributes:
        position: Its place in its sequence; None if it is not known.
        has_started: Whether this run has had an attempt, or one of its reopened subtasks has.
        reopened_by: The task whose redrive began this run, if that is another one.
        within: The starters in whose turns this run takes place.
        remains: What its last end left behind.
        awaited: What has to be quiet before this run starts, each with the invariant that says so.
        part_of: The remains that it belongs to.
        entry: The last row about it in its starter's journal.
        is_forgotten: Whether its starter went back to before it.
        is_released: Whether a forced cancel has freed the followers of this run.
        must_be_received: Whether a redrive has opened its starter's wait again.
    """

    id: int
    spec: TaskSpec
    created_at: Instant
    starter: Node | None
    position: int | None
    subtasks: list[Node] = field(default_factory=list)
    state: StatusChanged | None = None
    is_live: bool = True
    has_started: bool = False
    reopened_by: Node | None = None
    within: tuple[Node, ...] = ()
    remains: Remains | None = None
    awaited: list[tuple[str, Remains]] = field(default_factory=list)
    part_of: list[Remains] = field(default_factory=list)
    entry: JournalEntry | None = None
    is_forgotten: bool = False
    is_released: bool = False
    is_deleted: bool = False
    must_be_received: bool = False

    def __post_init__(self) -> None:
        self.sequence: SequenceId | None = sequence_of(self.spec) if self.spec.sequence else None
        self.is_compensation = is_compensation(self.spec)
        self.schedule = dict(self.spec.tags).get(SCHEDULE_TAG, "")
        self.starters: tuple[Node, ...] = (
            (self.starter, *self.starter.starters) if self.starter else ()
        )

    def __repr__(self) -> str:
        return f"{'compensation' if self.is_compensation else 'task'} {self.id}"

    @property
    def status(self) -> int:
        """Its stored status."""
        return self.state.status if self.state else Status.READY

    @property
    def attempt(self) -> int:
        """The number of its last attempt."""
        return self.state.attempt if self.state else 0

    @property
    def put_back(self) -> int:
        """What tells its runs apart; 0 = the first."""
        return self.state.put_back if self.state else 0

    @property
    def is_compensating(self) -> bool:
        """Whether it only waits for its compensations."""
        return bool(
            self.is_live and self.state and self.state.journal and self.state.journal.ending
        )

    @property
    def has_compensated(self) -> bool:
        """Whether its recorded effects are undone, or about to be."""
        undone = any(each.is_compensation and not each.is_forgotten for each in self.subtasks)
        return undone or self.is_compensating

    def below(self) -> Iterator[Node]:
        """Its subtasks and compensations, and theirs."""
        for subtask in self.subtasks:
            yield subtask
            yield from subtask.below()

    def path_below(self, starter: Node | None) -> tuple[Node, ...]:
        """Itself and its starters, up to but without this one."""
        path = (self, *self.starters)
        return path if starter is None else path[: path.index(starter)]

    def serves_compensation(self, below: Node | None = None) -> bool:
        """Whether it is a compensation or part of one, anywhere or below a starter."""
        return any(each.is_compensation for each in self.path_below(below))


class Forest:
    """All tasks.

    Attributes:
        nodes: Every task by id.
        live: Those that have not ended.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.nodes: dict[int, Node] = {}
        self.live: dict[int, Node] = {}
        self._ledger = ledger

    def insert(self, row: TaskInserted) -> Node:
        """A task was admitted. It belongs to the same remains as its starter."""
        starter = self.nodes.get(row.spec.starter)
        node = Node(row.task_id, row.spec, row.created_at, starter, row.task_id)
        self.nodes[node.id] = self.live[node.id] = node
        if starter is not None:
            starter.subtasks.append(node)
            node.within = (starter, *starter.within)
            node.is_released = starter.is_released
            for remains in starter.part_of:
                remains.tasks.add(node)
                node.part_of.append(remains)
        return node

    def change(self, change: StatusChanged) -> Node:
        """A task has a new stored state."""
        node = self.nodes[change.task_id]
        node.state, node.is_live = change, change.status < FIRST_TERMINAL
        if node.is_live:
            self.live[node.id] = node
        else:
            self.live.pop(node.id, None)
            for remains in node.part_of:
                remains.tasks.discard(node)
            node.part_of = []
        return node

    def remains_of(self, root: Node, *, without: Node | None = None) -> Remains:
        """What is going on in a tree now, apart from one subtask."""
        below = [each for each in root.below() if each is not without]
        tasks = {each for each in below if each.is_live and not each.is_released}
        remains = Remains(root, tasks, self.handlers_of([root, *below]))
        for node in tasks:
            node.part_of.append(remains)
        return remains

    def handlers_of(self, nodes: list[Node]) -> list[Handler]:
        """The handlers of these tasks that have not returned."""
        ids = {node.id for node in nodes}
        return [each for each in self._ledger.handlers.values() if each.task_id in ids]

    def release(self, root: Node) -> None:
        """A forced cancel of an ended task: nothing waits for its tree any more."""
        tree = [root, *root.below()]
        for handler in self.handlers_of(tree):
            self._ledger.release(handler.lease)
        for node in tree:
            node.is_released = True
            for remains in node.part_of:
                remains.tasks.discard(node)
            node.part_of = []

    def needs_subtask_behind(self, dependant: Node) -> bool:
        """Whether its parents' trees may wait, by any path, for a subtask in its sequence."""
        queue = [self.nodes[edge.target] for edge in dependant.spec.dependencies]
        seen = set(queue)
        for node in queue:
            if node.is_live and node.starter and node.sequence == dependant.sequence:
                return True
            awaited = [each for each in node.below() if each.is_live]
            if node.is_live and node.sequence and not node.has_started:
                # A member that has ended keeps its turn while its tree is live.
                awaited += [each for each in self.nodes.values() if each.sequence == node.sequence]
            queue += [each for each in awaited if each not in seen]
            seen.update(awaited)
        return False

    def members(self, sequence: SequenceId) -> list[Node]:
        """The live tasks of a sequence."""
        return [node for node in self.live.values() if node.sequence == sequence]
