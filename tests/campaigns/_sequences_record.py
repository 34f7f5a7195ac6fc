"""What the handlers of the sequences campaign did, and the check of it.

A handler blocks until the runner tells it how to end. So a run, from when the runner learns of it
until the runner ends it, lies within the handler's real run, and no clocks need to be compared.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple


class Stream(NamedTuple):
    """A sequence, and how its tasks are submitted."""

    name: str
    mode: Literal["order", "debounce", "replace"]


@dataclass
class Run:
    """One attempt. Instants count the runner's observations.

    Attributes:
        act: How it was told to end; empty if its worker was killed first.
        spans_failover: The leader was killed while it ran.
        was_aborted: Its worker told it to stop.
    """

    number: int
    began: float
    ended: float = math.inf
    act: str = ""
    spans_failover: bool = False
    was_aborted: bool = False

    @property
    def is_forgotten(self) -> bool:
        """Whether the server may have lost track of it, so that others may overlap it."""
        return self.spans_failover and self.was_aborted


def violations(runs: Mapping[Stream, Sequence[Run]], messages: int) -> list[str]:
    """Every violated invariant, given each sequence's runs in the order of their starts."""
    return [
        f"{stream.name} ({stream.mode}): {text}: {[(run.number, run.act) for run in own]}"
        for stream, own in runs.items()
        for text in _of_stream(stream, own, messages)
    ]


def _of_stream(stream: Stream, runs: Sequence[Run], messages: int) -> Iterator[str]:
    completed: set[int] = set()
    highest, busy_until = 0, -math.inf
    for run in runs:
        if run.began < busy_until:
            yield f"{run.number} overlaps an earlier run"
        if run.number < highest:
            yield f"{run.number} started after {highest}"
        if stream.mode == "order" and run.number and run.number - 1 not in completed:
            yield f"{run.number} started before {run.number - 1} was complete"
        highest = max(highest, run.number)
        if not run.is_forgotten:
            busy_until = max(busy_until, run.ended)
        if run.act == "complete":
            completed.add(run.number)
    if messages - 1 not in completed:
        yield "the last number was not processed"
