"""What the features' load sent and its handlers did, and the check of it.

Every task has a unique token. One process records all events, so their order needs no clock.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

import msgspec

STEPS = ("first", "second")
"""The steps of a task, which sleeps between them."""


class Start(msgspec.Struct, frozen=True, tag=True):
    """A handler began, with a payload of this digest."""

    token: str
    task_id: int
    attempt: int
    digest: str


class Step(msgspec.Struct, frozen=True, tag=True):
    """A step's function made a value or, if `is_recorded`, the handler got it from the journal."""

    token: str
    name: str
    value: str
    is_recorded: bool


class Turn(msgspec.Struct, frozen=True, tag=True):
    """A handler of a sequence `began`, or ended as `done`, `failed` or `aborted`."""

    sequence: str
    number: int
    what: str


class History(msgspec.Struct):
    """One run.

    Attributes:
        sent: The digest of each payload, by token.
        rows: Whether each outbox row was committed, by token, according to the database.
        results: The outputs of the tasks with steps, by token.
        lengths: How many tasks each sequence has; they are numbered from 1.
        evicted: The highest value of the metric `cronoq_payloads_evicted`.
        delivered: How many tasks with declared defaults the webhook has echoed.
        prefetched: The sum of the samples of `cronoq_tasks_prefetched`, which a short run may miss.
    """

    events: list[Start | Step | Turn] = []
    sent: dict[str, str] = {}
    rows: dict[str, bool] = {}
    results: dict[str, list[str]] = {}
    lengths: dict[str, int] = {}
    evicted: int = 0
    delivered: int = 0
    prefetched: int = 0


def counts(history: History) -> Counter[str]:
    """How much of each feature was exercised."""
    reads = Counter((e.token, e.name) for e in history.events if type(e) is Step and e.is_recorded)
    committed = sum(history.rows.values())
    return Counter(
        steps=len(reads),
        replayed_steps=sum(count > 1 for count in reads.values()),
        sequenced=sum(history.lengths.values()),
        evicted=history.evicted,
        delivered=history.delivered,
        committed_rows=committed,
        rolled_back_rows=len(history.rows) - committed,
    )


def violations(history: History) -> list[str]:
    """Every violated invariant, and every feature that was not exercised."""
    unused = [f"not exercised: {name}" for name, count in counts(history).items() if not count]
    return [*_of_tasks(history), *_of_steps(history), *_of_sequences(history), *unused]


def _of_tasks(history: History) -> Iterator[str]:
    ids: dict[str, set[int]] = defaultdict(set)
    attempts: set[tuple[int, int]] = set()
    for start in history.events:
        if type(start) is Start:
            ids[start.token].add(start.task_id)
            if start.digest != history.sent.get(start.token):
                yield f"{start.token} got another payload than was sent"
            if (start.task_id, start.attempt) in attempts:
                yield f"{start.token} began attempt {start.attempt} twice"
            attempts.add((start.task_id, start.attempt))
    for token in history.sent:
        wanted = int(history.rows.get(token, True))
        if len(ids[token]) != wanted:
            yield f"{token} ran as {len(ids[token])} tasks, not {wanted}"


def _of_steps(history: History) -> Iterator[str]:
    made: dict[tuple[str, str], list[str]] = defaultdict(list)
    recorded: dict[tuple[str, str], str] = {}
    for step in history.events:
        if type(step) is not Step:
            continue
        which = (step.token, step.name)
        if not step.is_recorded:
            made[which].append(step.value)
            if which in recorded:
                yield f"{step.token} ran the step {step.name} after its record"
        elif step.value not in made[which]:
            yield f"{step.token} got a value that the step {step.name} never made"
        elif recorded.setdefault(which, step.value) != step.value:
            yield f"{step.token} got two values of the step {step.name}"
    for token, result in history.results.items():
        if result != [recorded.get((token, name)) for name in STEPS]:
            yield f"{token} has a result that differs from its recorded values"


def _of_sequences(history: History) -> Iterator[str]:
    turns: dict[str, list[Turn]] = defaultdict(list)
    for turn in history.events:
        if type(turn) is Turn:
            turns[turn.sequence].append(turn)
    for name, length in history.lengths.items():
        done, highest, running = {0}, 0, 0
        for turn in turns[name]:
            if turn.what != "began":
                running -= 1
                # The server may start the next one beside a handler that it has given up.
                if running and turn.what != "aborted":
                    yield f"{name}: {turn.number} overlapped another handler"
                if turn.what == "done":
                    done.add(turn.number)
                continue
            if turn.number < highest:
                yield f"{name}: {turn.number} began after {highest}"
            if turn.number - 1 not in done:
                yield f"{name}: {turn.number} began before {turn.number - 1} was done"
            highest, running = max(highest, turn.number), running + 1
        if length not in done:
            yield f"{name}: its last task, {length}, was not done"
