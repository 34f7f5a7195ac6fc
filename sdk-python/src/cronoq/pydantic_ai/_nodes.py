"""Keeps the changes of parallel calls apart from those of their hooks.

Hooks run again in a replay, but not between the changes of parallel calls as they did. So the
values that such calls have changed are recorded once more when all calls and hooks of a node are
over, and a replay that began the node with the same values ends it with those. If the attempt ended
before that, and hooks change a value that those calls have changed too, the task fails.

A call's record also has what the hooks of calls beside it changed meanwhile. What only they can
have changed is marked `by_hook`, and left to them in a replay.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ._calls import Replayed, touches
from ._changes import Change, place_of
from ._snapshots import Snapshot
from ._steps import fail_task


@dataclass
class Node:
    """The tool calls of one model response, while they run.

    Attributes:
        parallel: The paths that parallel calls have changed, in this attempt or before.
        replayed: Their changes from earlier attempts.
        by_hooks: The paths that changed outside recorded calls in this attempt.
        has_changes: Whether anything has changed while a call ran in this attempt.
    """

    before: Snapshot
    parallel: list[list[Any]] = field(default_factory=list)
    replayed: list[Replayed] = field(default_factory=list)
    by_hooks: list[list[Any]] = field(default_factory=list)
    has_changes: bool = False

    def decides(self, change: Change) -> bool:
        """Whether hooks have changed the same value, which its end then restores or refuses."""
        path = change["path"]
        has_same_start = self.before.at(path).digest() == change.get("node_start")
        return has_same_start and touches(path, self.by_hooks)


def root_node(nodes: dict[str, Node], step: str) -> Node | None:
    """The node that contains a step and all other nodes; concurrent runs have none."""
    first, *others = *nodes, step
    is_root = all(one.startswith(f"{first}/") for one in others)
    return nodes.get(first) if is_root else None


def outermost_turn(nodes: dict[str, Node], step: str) -> str | None:
    """The prefix of all steps of the first open node that contains this one."""
    for run in nodes:
        if step.startswith(f"{run}/"):
            return f"{run}/{step.removeprefix(f'{run}/').partition('/')[0]}/"
    return None


def require_same_as_before(node: Node, now: Snapshot) -> None:
    """Fails the task unless the replay of a node that was left unfinished is known to be right."""
    for one in node.replayed:
        change, path = one.change, one.change["path"]
        start = node.before.at(path).digest()
        if start != change["node_start"]:
            continue  # The value has outlived the last attempt.
        is_by_hooks = touches(path, node.by_hooks)
        is_reached = now.at(path).digest() == change["after"]
        if "by_hook" in change:
            is_right = is_by_hooks or is_reached
        else:
            # Hooks that run before their calls end with the value that those calls left.
            is_right = not is_by_hooks or (is_reached and change["before"] != start)
        if not is_right:
            raise fail_task(
                f"step {one.name!r} ran in parallel with a hook that changes {place_of(path)}, and "
                "the attempt ended in that turn, so their changes cannot be recorded apart; "
                "declare the tools with sequential=True"
            )
