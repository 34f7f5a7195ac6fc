"""The outside world of the orders campaign, and the check of what happened in it.

Like a payment provider, it applies an idempotency key once, and refuses an attempt that a newer one
has overtaken. Workers share it as a SQLite file.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, NamedTuple

EFFECTS = ("stock", "coupon", "payment", "label-a", "label-b", "shipment")
"""What a complete order has, once each."""

_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS events (what, number, round, effect, key, task_id, attempt);
CREATE INDEX IF NOT EXISTS by_task ON events (task_id);
"""


class Event(NamedTuple):
    """One line of the ledger.

    Attributes:
        what: `applied` and `undone`: a step's function took effect. `refused`: it failed instead.
            `recorded`: the handler got the step's result, so that is durable.
        number: Of the order.
        round: Differs after each redrive from the start.
        key: The step's idempotency key.
    """

    what: Literal["applied", "undone", "refused", "recorded"]
    number: int
    round: str
    effect: str
    key: str
    task_id: int
    attempt: int


class Ledger:
    """One process's connection."""

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(path, timeout=60, isolation_level=None)
        self._db.execute("PRAGMA synchronous = OFF")
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Closes the connection."""
        self._db.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            yield

    def add(self, event: Event) -> None:
        """Appends a line."""
        self._db.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?)", event)

    def request(self, event: Event, *, is_down: bool) -> bool:
        """Performs an effect or its undoing. A known key succeeds even while the system is down."""
        with self._transaction():
            query = "SELECT * FROM events WHERE task_id = ?"
            before = [Event(*row) for row in self._db.execute(query, (event.task_id,))]
            if any(other.attempt > event.attempt for other in before):
                return False
            is_known = any((other.what, other.key) == (event.what, event.key) for other in before)
            is_accepted = is_known or not is_down
            self.add(event if is_accepted else event._replace(what="refused"))
            return is_accepted

    def events(self, after: int = 0) -> list[Event]:
        """The lines after the first `after`."""
        query = "SELECT * FROM events WHERE rowid > ? ORDER BY rowid"
        return [Event(*row) for row in self._db.execute(query, (after,))]


def violations(events: Sequence[Event], is_complete: Mapping[int, bool]) -> list[str]:
    """Every violated invariant, given for each order whether its task succeeded."""
    return [*_repeated_steps(events), *_wrong_balances(events, is_complete)]


def _repeated_steps(events: Sequence[Event]) -> Iterator[str]:
    recorded_in: dict[str, int] = {}
    for event in events:
        if event.what == "recorded":
            recorded_in.setdefault(event.key, event.attempt)
        elif event.attempt >= recorded_in.get(event.key, event.attempt + 1):
            yield f"order {event.number}: {event.effect} ran after its record: {event}"


def _wrong_balances(events: Sequence[Event], is_complete: Mapping[int, bool]) -> Iterator[str]:
    keys: defaultdict[tuple[int, str], defaultdict[str, set[str]]]
    keys = defaultdict(lambda: defaultdict(set))
    undone: set[tuple[str, str]] = set()
    for event in events:
        if event.what == "applied":
            keys[event.number, event.effect][event.round].add(event.key)
            undone.discard((event.round, event.effect))
        elif event.what == "undone":
            undone.add((event.round, event.effect))
    for number, succeeded in is_complete.items():
        for effect in EFFECTS:
            rounds = keys[number, effect]
            for applied in rounds.values():
                if len(applied) > 1:
                    yield f"order {number}: {effect} happened twice: {sorted(applied)}"
            standing = sum((one, effect) not in undone for one in rounds)
            if standing != succeeded:
                end = "complete" if succeeded else "compensated"
                yield f"order {number}: it ended as {end}, but {effect} stands {standing} times"
