"""Decides what a redrive forgets of a journal.

An outcome that the handler has acted on never changes, unless an operator names it. Everything
here is a pure function of stored rows, so the runtime can use it to find the subtasks to load.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from itertools import accumulate

import msgspec

from cronoq_server.engine.model import (
    EntryKind,
    EntryState,
    ErrorReason,
    Outcome,
    Refusal,
    Rewind,
    Status,
)
from cronoq_server.engine.mutations import (
    SIBLING_BYTES_MAX,
    SIBLINGS_UNKNOWN,
    JournalEntry,
    StatusChanged,
    Unhandled,
)
from cronoq_server.engine.steps.fold import WAITS, Fold, Key, Try

_FAILURES = (EntryState.FAILED, EntryState.TIMED_OUT)
_NEVER = 1 << 63

# After these, the worker may not have said which steps had begun.
_UNREPORTED = (Outcome.TIMED_OUT, Outcome.LEASE_EXPIRED, Outcome.WORKER_LOST, Outcome.LEADER_LOST)

WITH_GONE = "with-gone:"
"""Before an entry's name: also start those of its siblings anew that were pruned or deleted."""

# Workers of protocol 5 have no field for this.
_UNDECODABLE = re.compile(r"the signal for '(.{1,256}?)' is not decodable: ")


class Repair(msgspec.Struct, frozen=True):
    """What a redrive does to one journal.

    Attributes:
        forgotten: The steps, waits and compensations that are forgotten, oldest first.
        kept: The others, likewise.
        rows: The rows of the forgotten entries and of the dropped signals, for the marker.
        reopened: Forgotten waits that open again at once, because they keep their subtasks.
        dropped: The signals that forgotten receives had taken.
        resendable: Digests of the ids of dropped signals that may be used again.
        abandoned: Subtasks that are forgotten with their entries.
        unconfirmed: Those of them that only failed beside the named one, unless `WITH_GONE`.
        compensations: How many registrations are kept.
        restart: The entry of the last restart, if any.
        repeats_failure: Whether the handler will replay to the same recorded failure.
        doubtful_failure: The name of a kept failure that the handler may not have acted on.
        possible_siblings: Finished steps that are forgotten, but may have begun beside the entry.
        possible_followers: Finished steps that are kept, but may have used a forgotten outcome.
        unfinished_siblings: Steps without an outcome that began before or beside the entry.
        possible_fallbacks: Steps without a record that may have reacted to a forgotten failure.
        unreported_attempt: An attempt that may have begun such a step without naming it; 0 = none.
    """

    forgotten: tuple[JournalEntry, ...] = ()
    kept: tuple[JournalEntry, ...] = ()
    rows: tuple[int, ...] = ()
    reopened: tuple[JournalEntry, ...] = ()
    dropped: tuple[JournalEntry, ...] = ()
    resendable: tuple[bytes, ...] = ()
    abandoned: tuple[int, ...] = ()
    unconfirmed: tuple[int, ...] = ()
    compensations: int = 0
    restart: JournalEntry | None = None
    repeats_failure: bool = False
    doubtful_failure: str = ""
    possible_siblings: tuple[str, ...] = ()
    possible_followers: tuple[str, ...] = ()
    possible_fallbacks: tuple[str, ...] = ()
    unfinished_siblings: tuple[str, ...] = ()
    unreported_attempt: int = 0


def not_redrivable(task_id: int, cause: str, message: str) -> Refusal:
    """The refusal of a redrive that the task with this id prevents."""
    details = (("cause", cause), ("task_id", str(task_id)))
    return Refusal(ErrorReason.NOT_REDRIVABLE, message, details)


_CHANGED = ("cause", "changed")


def changed_meanwhile(task_id: int) -> Refusal:
    """The refusal of a redrive whose rows of a task in its tree are no longer the current ones."""
    message = f"task {task_id} changed while this call was under way; call again"
    return Refusal(ErrorReason.NOT_TERMINAL, message, (_CHANGED,))


def needs_fresh_rows(refusal: Refusal) -> bool:
    """Whether a refused redrive may pass once its tree has been read again."""
    return _CHANGED in refusal.details


def plan_repair(
    end: StatusChanged,
    rows: Sequence[JournalEntry],
    rewind: Rewind | None,
    unresumable: Container[int] = (),
) -> Repair | Refusal:
    """Plans the redrive of a task that ended with this change and these rows.

    Going back to a failed subtask also abandons its `unresumable` siblings. Only one entry can be
    named, so each of two would otherwise refuse the redrive from the other.
    """
    if not rows and rewind is None:
        return Repair()
    journal = Fold(rows)
    entries = journal.entries
    calls = {key: entry for key, entry in entries.items() if _is_call(entry)}
    given, with_gone = _without_consent(calls, rewind.entry) if rewind else ("", False)
    targets, name = _targets(calls, given) if rewind else (set(), "")
    named, moved = _rewound(journal, calls, targets) if name else (set(calls if rewind else ()), [])
    if rewind and rewind.entry and not named:
        message = f"from_entry: task {end.task_id} has no journal entry {given!r}"
        part = given.removeprefix("wait:")
        if whole := next((e.first for e in calls.values() if e.name == part), ""):
            message += f" of its own; redrive it from its `first`, {whole!r}"
        return Refusal(ErrorReason.INVALID_FIELD, message)
    kept = [e for key, e in calls.items() if e.kind == EntryKind.COMPENSATION and key not in named]
    if kept and any(map(has_compensated, calls.values())):
        registered = [key for key, entry in calls.items() if entry.kind == EntryKind.COMPENSATION]
        first = calls[min(registered, key=journal.rows.__getitem__)]
        message = (
            f"task {end.task_id} has run compensations; it can only be redriven from its start, "
            f"or from an entry no later than its first registered compensation, {first.name!r}"
        )
        return not_redrivable(end.task_id, "compensated", message)
    unnamed = _never_woke(calls, end) | _unhandled(journal, calls, end)
    replaced: set[Key] = set()
    if rewind and any(calls[key].subtask for key in unnamed & named):
        replaced = _with_parts(calls, [k for k in unnamed if calls[k].subtask in unresumable])
    unconfirmed = () if with_gone else {calls[key].subtask for key in replaced - named} - {0}
    named |= replaced
    unnamed -= named
    keys = [key for key in calls if key in named or key in unnamed]
    taken = [row for key in keys if (row := calls[key].signal_row) in entries and row]
    failures = [key for key, entry in calls.items() if entry.state in _FAILURES]
    kept_failures = [key for key in failures if key not in named and key not in unnamed]
    siblings = _possible_siblings(journal, calls, named, name) if rewind else ()
    return Repair(
        forgotten=tuple(calls[key] for key in keys),
        kept=tuple(e for key, e in calls.items() if key not in named and key not in unnamed),
        rows=(*(journal.rows[key] for key in keys), *taken),
        reopened=_reopened([calls[key] for key in keys if key in unnamed]),
        dropped=tuple(entries[row] for row in taken),
        resendable=tuple(
            entries[row].digest
            for key in keys
            if key in named and (row := calls[key].signal_row) in entries and row
        ),
        abandoned=tuple(calls[key].subtask for key in keys if key in named and calls[key].subtask),
        unconfirmed=tuple(sorted(unconfirmed)),
        compensations=len(kept),
        restart=next((e for e in entries.values() if e.kind == EntryKind.RESTART), None),
        repeats_failure=(
            end.status == Status.FAILED and (bool(failures) or _blames_signal(end)) and not keys
        ),
        doubtful_failure=_doubtful_failure(journal, calls, end, kept_failures),
        possible_siblings=tuple(dict.fromkeys((*siblings, *finished_steps(moved)))),
        possible_followers=_possible_followers(journal, named),
        possible_fallbacks=_possible_fallbacks(journal, calls, unnamed, end),
        unfinished_siblings=_unfinished_siblings(calls, named, name) if rewind else (),
        unreported_attempt=_unreported_attempt(calls, unnamed, end),
    )


def finished_steps(entries: Iterable[JournalEntry]) -> tuple[str, ...]:
    """The names of the successful steps and subtasks."""
    return tuple(
        _name_of(entry)
        for entry in entries
        if entry.kind in (EntryKind.STEP, EntryKind.SUBTASK) and entry.state == EntryState.DONE
    )


def failed_compensations(entries: Iterable[JournalEntry]) -> list[int]:
    """The tasks of the compensations that failed at first; a redrive does not change an entry."""
    submitted = (e for e in entries if e.kind == EntryKind.COMPENSATION and e.subtask)
    return [entry.subtask for entry in submitted if entry.state == EntryState.FAILED]


def to_abandon(repair: Repair, live: Container[int]) -> list[int]:
    """The forgotten subtasks, except redriven compensations: the task waits for those to end."""
    undoing = {task_id for task_id in failed_compensations(repair.forgotten) if task_id in live}
    return [task_id for task_id in repair.abandoned if task_id not in undoing]


def _is_call(entry: JournalEntry) -> bool:
    return entry.kind not in (EntryKind.SIGNAL, EntryKind.RESTART)


def has_compensated(entry: JournalEntry) -> bool:
    """Whether an entry is a compensation that was submitted, not only registered."""
    return entry.kind == EntryKind.COMPENSATION and entry.spec is None


def _name_of(entry: JournalEntry) -> str:
    """The name that the handler gave its call."""
    return entry.first or entry.name


def _recorded_in(entry: JournalEntry) -> int:
    """The attempt of an entry; for a compensation, that of its registration."""
    if entry.kind == EntryKind.COMPENSATION:
        return entry.opened_in or entry.attempt
    return entry.attempt


class _Outcomes:
    """A set of outcomes, reduced to what determines whether an entry began after any of them."""

    def __init__(self, journal: Fold) -> None:
        self._journal = journal
        self._success_row = self._failure_row = self._step_row = self._wait_attempt = _NEVER

    def add(self, key: Key) -> None:
        entry, row = self._journal.entries[key], self._journal.rows[key]
        if entry.kind in WAITS:
            self._success_row = min(self._success_row, row)
            self._wait_attempt = min(self._wait_attempt, entry.opened_in or entry.attempt)
        elif entry.kind == EntryKind.STEP and entry.state == EntryState.FAILED:
            self._failure_row = min(self._failure_row, row)
            self._step_row = min(self._step_row, row)
        elif entry.kind == EntryKind.COMPENSATION or entry.state == EntryState.DONE:
            self._success_row = min(self._success_row, row)
            self._step_row = min(self._step_row, row)

    def precede(self, key: Key) -> bool:
        """Whether the handler had received one of the outcomes when this entry began."""
        entry, row = self._journal.entries[key], self._journal.rows[key]
        if entry.kind in WAITS:
            # Waits of one attempt opened together, and no step runs beside them.
            return self._step_row < row or self._wait_attempt < (entry.opened_in or entry.attempt)
        return self.precede_try(self._journal.horizons.get(key, (row, row)))

    def precede_try(self, horizons: tuple[int, int]) -> bool:
        """The same for one try of a step."""
        successes, failures = horizons
        return self._success_row < successes or self._failure_row < failures


class _RetriedOutcomes:
    """Like `_Outcomes`, but a step that ran again is placed by its earlier tries.

    A replay delivers outcomes at once, so a step's record follows all those of earlier attempts.
    """

    def __init__(self, journal: Fold) -> None:
        self._journal = journal
        self._all, self._waits = _Outcomes(journal), _Outcomes(journal)
        self._steps_by_attempt: dict[int, _Outcomes] = defaultdict(lambda: _Outcomes(journal))
        self._unrecorded_tries: dict[int, dict[str, int]] = {}

    def add(self, key: Key) -> None:
        entry = self._journal.entries[key]
        self._all.add(key)
        if entry.kind in WAITS:
            self._waits.add(key)
        else:
            self._steps_by_attempt[_recorded_in(entry)].add(key)

    def precede(self, key: Key, moves: _Moves | None = None) -> bool:
        """Whether an entry began after one of the outcomes, and no try ran beside that.

        With `moves`, a try does not count if the step has left its place since.
        """
        if not self._all.precede(key):
            return False
        if self._journal.entries[key].kind != EntryKind.STEP or self._waits.precede(key):
            return True
        return any(
            outcomes.precede(key) and not self._was_tried_beside(key, outcomes, attempt, moves)
            for attempt, outcomes in reversed(self._steps_by_attempt.items())
        )

    def _was_tried_beside(
        self, key: Key, outcomes: _Outcomes, attempt: int, moves: _Moves | None
    ) -> bool:
        """Tries before the outcomes' attempt show nothing: new code may have ordered the steps.

        An outcome that this attempt replayed does count. It was forgotten since, and they were
        not, so they had not followed it.
        """
        step = self._journal.entries[key]
        if attempt not in self._unrecorded_tries:
            self._unrecorded_tries[attempt] = self._journal.unrecorded_tries(attempt)
        if row := self._unrecorded_tries[attempt].get(step.name):
            horizons = row, row
        elif tried := _try_since(self._journal, key, attempt):
            horizons = tried.horizons
        else:
            return False
        return not (outcomes.precede_try(horizons) or (moves and moves.has_left(key, horizons[0])))


class _Moves:
    """Finds the steps that no longer follow a step that a redrive made run again.

    Such a step may be what follows a race. Its former winner was forgotten, so a loser that was
    kept has won the replay, although the step once ran beside that loser.
    """

    def __init__(self, journal: Fold) -> None:
        self._journal = journal
        # By redrive: the forgotten rows, and the last row that replaces any of those up to each.
        self._redrives = {
            marker: (
                [row for row, _ in steps],
                list(accumulate((self._new_row(key) for _, key in steps), max)),
            )
            for marker, steps in journal.forgotten_successes.items()
        }

    def _new_row(self, key: Key) -> int:
        entry = self._journal.entries.get(key)
        return self._journal.rows[key] if entry and entry.state == EntryState.DONE else _NEVER

    def has_left(self, key: Key, horizon: int) -> bool:
        """Whether a step began without a success that its try with this horizon had followed."""
        row = self._journal.rows[key]
        began, _ = self._journal.horizons.get(key, (row, row))
        return any(
            (count := bisect_left(old, horizon)) and new[count - 1] >= began
            for marker, (old, new) in self._redrives.items()
            if horizon < marker < row
        )


def _without_consent(calls: dict[Key, JournalEntry], given: str) -> tuple[str, bool]:
    """Splits off `WITH_GONE`, unless that is part of an entry's name."""
    name = given.removeprefix(WITH_GONE)
    if name in (given, "") or any(_name_of(entry) == given for entry in calls.values()):
        return given, False
    return name, True


def _targets(calls: dict[Key, JournalEntry], given: str) -> tuple[set[Key], str]:
    """The entries that an operator has named, and the name by which to look for a step among them.

    A step and a wait may share a name. `step:NAME` and `wait:NAME` mean only one of them, unless
    that is an entry's whole name.
    """
    found = {key for key, entry in calls.items() if _name_of(entry) == given}
    prefix, _, name = given.partition(":")
    if found or not name or prefix not in ("step", "wait"):
        return found, given
    is_wait = prefix == "wait"
    found = {k for k, e in calls.items() if _name_of(e) == name and (e.kind in WAITS) == is_wait}
    return found, given if is_wait else name


def _rewound(
    journal: Fold, calls: dict[Key, JournalEntry], targets: set[Key]
) -> tuple[set[Key], list[JournalEntry]]:
    """The named entries, and all that began after the handler received one of them.

    Returns:
        Their keys, and those steps among them that once ran beside these entries (`_Moves`).
    """
    found, moved = set[Key](), list[JournalEntry]()
    outcomes = _RetriedOutcomes(journal)
    moves = _Moves(journal) if journal.forgotten_successes else None
    for key in sorted(calls, key=journal.rows.__getitem__):
        if key not in targets and not outcomes.precede(key):
            if moves is None or not outcomes.precede(key, moves):
                continue
            moved.append(calls[key])
        found.add(key)
        outcomes.add(key)
    return found, moved


def _possible_siblings(
    journal: Fold, calls: dict[Key, JournalEntry], rewound: set[Key], name: str
) -> tuple[str, ...]:
    """The finished steps that are rewound only because a later attempt recorded them.

    Nobody reports a try that began while the named step awaited its receipt and left no record.
    """
    named: Key = (True, name)
    if named not in rewound:
        return ()
    attempt = _recorded_in(journal.entries[named])
    # A step is not in doubt if it follows a rewound entry, or any entry of a later attempt.
    # In a fan-out too wide for a record, it only seems to follow steps, so just waits count.
    room = SIBLING_BYTES_MAX - len(journal.entries[named].siblings.encode()) - 1
    is_full = any(len(entry.name.encode()) >= room for entry in calls.values())
    own, others, found = _RetriedOutcomes(journal), _RetriedOutcomes(journal), []
    own.add(named)
    # The records of a worker that names no siblings place only the steps of their own attempt.
    local: dict[int, _RetriedOutcomes] = defaultdict(lambda: _RetriedOutcomes(journal))
    for key in sorted(calls, key=journal.rows.__getitem__):
        entry = calls[key]
        if key in rewound and entry.kind == EntryKind.STEP and entry.state == EntryState.DONE:
            tried = _try_since(journal, key, attempt) or entry
            follows_entry = key == named or (tried.attempt == attempt and own.precede(key))
            if not (follows_entry or local[tried.attempt].precede(key) or others.precede(key)):
                found.append(entry.name)
        if is_full and entry.kind not in WAITS:
            continue
        if key != named and (key in rewound or _recorded_in(entry) > attempt):
            (local[_recorded_in(entry)] if entry.siblings == SIBLINGS_UNKNOWN else others).add(key)
    return tuple(found)


def _unfinished_siblings(
    calls: dict[Key, JournalEntry], rewound: set[Key], name: str
) -> tuple[str, ...]:
    """A rewind changes their keys too, although it does not list them as forgotten."""
    found: dict[str, None] = {}
    for key, entry in calls.items():
        if key not in rewound and entry.kind == EntryKind.STEP and entry.state == EntryState.OPEN:
            found[entry.name] = None
        if key not in rewound or key == (True, name):
            others = entry.siblings.split("\n")
            found.update((one, None) for one in others if one and (True, one) not in calls)
    return tuple(found)


def _possible_followers(journal: Fold, rewound: set[Key]) -> tuple[str, ...]:
    """The steps that are kept only because of a success that an earlier redrive forgot."""
    outcomes = _Outcomes(journal)
    for key in rewound:
        outcomes.add(key)
    return finished_steps(
        journal.entries[key]
        for key, tries in journal.earlier_tries.items()
        if key in journal.entries
        and key not in rewound
        and outcomes.precede(key)
        and any(each.had_succeeded for each in tries)
    )


def _possible_fallbacks(
    journal: Fold, calls: dict[Key, JournalEntry], failures: set[Key], end: StatusChanged
) -> tuple[str, ...]:
    """The worker reports only what the last attempt did about a failure.

    The failure is forgotten all the same. Most such steps are siblings that began late, or belong
    to older code, and keeping it would make each plain redrive of their tasks fail.
    """
    received = [key for key in failures if _received_in(calls[key]) < end.attempt]
    if end.journal is None or not end.journal.tried or not received:
        return ()
    first = min(received, key=journal.rows.__getitem__)
    known = set(map(_name_of, calls.values())) | journal.running_at(first)
    return tuple(name for name in end.journal.tried if name not in known)


def _unreported_attempt(
    calls: dict[Key, JournalEntry], failures: set[Key], end: StatusChanged
) -> int:
    """An attempt that could receive one of these failures, and ended without a report."""
    since = min((_received_in(calls[key]) for key in failures), default=_NEVER)
    lost = (past.number for past in end.history if past.outcome in _UNREPORTED)
    return next((number for number in lost if number >= since), 0)


def _received_in(entry: JournalEntry) -> int:
    """The first attempt to see an outcome: for a wait, the one after it."""
    return entry.attempt + (entry.kind in WAITS)


def _try_since(journal: Fold, key: Key, attempt: int) -> Try | None:
    """The first of a step's former records that this attempt or a later one made or replayed."""
    tries = journal.earlier_tries.get(key, ())
    index = bisect_left(tries, attempt, key=lambda each: each.last_attempt)
    return tries[index] if index < len(tries) else None


def _never_woke(calls: dict[Key, JournalEntry], end: StatusChanged) -> set[Key]:
    """The unsuccessful waits of a suspension after which no attempt started."""
    last = {k: e for k, e in calls.items() if e.kind in WAITS and e.attempt == end.attempt}
    return _with_parts(last, [key for key, entry in last.items() if entry.state in _FAILURES])


def _unhandled(journal: Fold, calls: dict[Key, JournalEntry], end: StatusChanged) -> set[Key]:
    """The failures, and the undecodable signal, that ended the task before it acted on them."""
    if end.status != Status.FAILED or end.journal is None:
        return set()
    reported = end.journal.unhandled or _inferred(calls.values(), end.message)
    steps, waits = set(reported.steps), set(reported.waits)
    candidates, unseen = list[Key](), list[Key]()
    for key, entry in calls.items():
        name = _name_of(entry)
        if entry.state in _FAILURES:
            is_candidate = name in (waits if entry.kind in WAITS else steps)
        else:
            is_candidate = bool(entry.signal_row) and name == reported.signal
        if not is_candidate:
            continue
        # Only the last run has seen this outcome, whatever it recorded on its way to the wait.
        is_reported = entry.kind in WAITS and end.journal.unhandled is not None
        is_unseen = is_reported and _is_first_reader(calls, entry, end)
        (unseen if is_unseen else candidates).append(key)
    # An earlier attempt may have acted on a failure that the last one did not get past.
    latest = _latest(journal, calls)
    unfollowed = [key for key in candidates if not _is_followed(journal, key, latest)]
    return _with_parts(calls, unseen + unfollowed)


def _is_first_reader(
    calls: dict[Key, JournalEntry], wait: JournalEntry, end: StatusChanged
) -> bool:
    """Whether only the last run has recorded since a wait; a rejected run shares its number."""
    began = end.started_at
    return (
        wait.attempt + 1 == end.attempt
        and began is not None
        and all(one.at >= began for one in calls.values() if one.attempt == end.attempt)
    )


def _blames_signal(end: StatusChanged) -> bool:
    return bool(end.journal and end.journal.unhandled and end.journal.unhandled.signal)


def _doubtful_failure(
    journal: Fold, calls: dict[Key, JournalEntry], end: StatusChanged, failures: list[Key]
) -> str:
    """Names a failure that nothing followed, if no worker said whether it was acted on."""
    if end.status == Status.FAILED or not failures:
        return ""
    latest = _latest(journal, calls)
    return next((_name_of(calls[k]) for k in failures if not _is_followed(journal, k, latest)), "")


def _inferred(calls: Iterable[JournalEntry], message: str) -> Unhandled:
    """Stands in for the report of a worker of protocol 5: any failure may be unhandled."""
    names = tuple(map(_name_of, calls))
    found = _UNDECODABLE.match(message)
    return Unhandled(names, names, found[1] if found else "")


def _latest(journal: Fold, calls: dict[Key, JournalEntry]) -> list[Key]:
    """The few entries that began after every outcome that any entry began after."""
    waits = [key for key, entry in calls.items() if entry.kind in WAITS]
    # An open step without tries only keeps an idempotency key; it stands for a forgotten failure.
    steps = [
        key
        for key, entry in calls.items()
        if entry.kind not in WAITS
        and (entry.kind != EntryKind.STEP or entry.state != EntryState.OPEN or entry.tries)
    ]

    def horizons(key: Key) -> tuple[int, int]:
        return journal.horizons.get(key, (journal.rows[key], journal.rows[key]))

    latest: list[Key] = []
    if waits:
        latest.append(max(waits, key=journal.rows.__getitem__))
        latest.append(max(waits, key=lambda key: calls[key].opened_in or calls[key].attempt))
    if steps:
        latest.append(max(steps, key=lambda key: horizons(key)[0]))
        latest.append(max(steps, key=lambda key: horizons(key)[1]))
    return latest


def _is_followed(journal: Fold, key: Key, latest: list[Key]) -> bool:
    outcome = _Outcomes(journal)
    outcome.add(key)
    return any(map(outcome.precede, latest))


def _with_parts(calls: dict[Key, JournalEntry], keys: list[Key]) -> set[Key]:
    """These entries and the other parts of their `first`, which is forgotten as a whole."""
    firsts = {calls[key].first for key in keys} - {""}
    return {*keys, *(key for key, entry in calls.items() if entry.first in firsts)}


def _reopened(forgotten: list[JournalEntry]) -> tuple[JournalEntry, ...]:
    """Subtasks keep their ids, so the engine reopens them; the handler reopens other waits."""
    subtasks = [entry for entry in forgotten if entry.kind == EntryKind.SUBTASK]
    if subtasks and subtasks[0].first:
        return tuple(entry for entry in forgotten if entry.first == subtasks[0].first)
    return tuple(subtasks)
