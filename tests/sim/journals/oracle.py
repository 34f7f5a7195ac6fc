"""The invariants of journals, checked against commits and what handlers and callers saw."""

from __future__ import annotations

from collections import Counter, defaultdict

from cronoq_server.engine.model import FIRST_TERMINAL, EntryKind, EntryState, Status
from cronoq_server.engine.steps.fold import REDRIVE_MARKER
from tests.engine.invariants import permits_of_aborted

RECEIPT = "no receipt before its commit"
STEP = "a durable step never runs again"
SIGNAL = "an acknowledged signal is kept, once"
SUBTASK = "no subtask is submitted twice or orphaned"
ASLEEP = "a suspended task holds nothing"
WAIT = "no wait ends early"
ACTED = "an outcome that was acted on changes only by a rewind"
SUBTASK_STEP = "no step of a subtask is recorded twice across redrives"
FIRST = "a first has one winner"
COMPENSATION = "a task that does not succeed submits each compensation once, in reverse"

OPEN = EntryState.OPEN
_EXPIRED = (EntryState.DONE, EntryState.TIMED_OUT)


class JournalOracle:
    """Follows the committed rows without the engine's own folding.

    Attributes:
        live: Specs of the tasks that have not ended.
        ends: The last terminal status of each task.
        entries: Steps, waits and compensations by task, then by `first` and name.
        forced: Tasks that an operator has tried to cancel by force.
    """

    def __init__(self, broken):
        self.live = {}
        self.ends = {}
        self.entries = defaultdict(dict)
        self.forced = set()
        self._broken = broken
        self._specs = {}
        self._changes = {}
        self._rows = defaultdict(dict)
        self._generations = Counter()
        self._signals = defaultdict(dict)
        self._owed = defaultdict(list)
        self._taken = defaultdict(set)
        self._written = set()
        self._acted = set()
        self._recorders = {}

    def committed(self, batch):
        """Takes a batch that the database accepted."""
        for row in batch.inserted:
            self.live[row.task_id] = self._specs[row.task_id] = row.spec
        for row in batch.journal:
            self._append(row.task_id, row.row, row.entry)
        for task_id, change in batch.changed.items():
            self.live[task_id], self._changes[task_id] = self._specs[task_id], change
            if change.status >= FIRST_TERMINAL:
                self.ends[task_id] = Status(change.status)
                del self.live[task_id]
                self._check_compensated(task_id)
            elif not self._is_compensating(task_id):
                self._check_winners(task_id)
            waits = self._open_waits(task_id)
            if waits and change.status != Status.READY:
                self._broken(WAIT, f"task {task_id} went on with {waits}")
            if self._owed[task_id] and any(wait.signal for wait in waits):
                self._broken(SIGNAL, f"task {task_id} waits for a signal that it was sent")
            unread = change.journal.unread if change.journal else ()
            if [self._signals[task_id].get(row) for row, _, _ in unread] != self._owed[task_id]:
                self._broken(SIGNAL, f"task {task_id} lost one of {self._owed[task_id]}")
        for task_id, spec in self.live.items():
            if spec.starter and not self._may_live(task_id, spec.starter):
                self._broken(SUBTASK, f"nobody waits for {task_id}")

    def _is_compensating(self, task_id):
        change = self._changes.get(task_id)
        return bool(change and change.journal and change.journal.ending)

    def _may_live(self, subtask, starter):
        was_redriven = subtask in self._changes and self._changes[subtask].put_back
        is_awaited = any(wait.subtask == subtask for wait in self._open_waits(starter))
        return is_awaited or was_redriven or self._is_compensating(subtask)

    def _open_waits(self, task_id):
        entries = self.entries[task_id].values()
        return [e for e in entries if e.state == OPEN and e.kind != EntryKind.STEP and not e.spec]

    def _registered(self, task_id):
        return [entry.name for entry in self.entries[task_id].values() if entry.spec]

    def _check_compensated(self, task_id):
        ancestor = task_id
        while ancestor and ancestor not in self.forced:
            ancestor = self._specs[ancestor].starter
        if self.ends[task_id] != Status.SUCCEEDED and not ancestor and self._registered(task_id):
            self._broken(COMPENSATION, f"task {task_id} skipped {self._registered(task_id)}")

    def _check_winners(self, task_id):
        parts = defaultdict(list)
        for entry in self.entries[task_id].values():
            parts[entry.first].append(entry.state)
        for first, states in parts.items():
            is_decided = first and set(states) != {OPEN}
            if is_decided and len(states) - states.count(EntryState.LOST) != 1:
                self._broken(FIRST, f"task {task_id} has {states} in {first}")

    def _append(self, task_id, number, entry):
        self._written.add((task_id, entry.name, entry.content))
        if number == 1:
            self._signals[task_id].clear()
        if entry.kind in (REDRIVE_MARKER, EntryKind.RESTART):
            self._forget(task_id, number, entry)
        elif entry.kind == EntryKind.SIGNAL:
            self._add_signal(task_id, number, entry.content)
        else:
            entries, key = self.entries[task_id], (entry.first, entry.name)
            earlier = entries.get(key)
            if entry.kind == EntryKind.STEP or entry.spec:
                if earlier and (earlier.state != OPEN or entry.spec):
                    return  # reported to two leaders
                self._check_step(task_id, entry)
            elif entry.kind == EntryKind.COMPENSATION:
                if entry.state == OPEN and self._registered(task_id)[-1:] != [entry.name]:
                    self._broken(COMPENSATION, f"task {task_id} submitted {entry}")
            else:
                self._check_wait(task_id, entry, earlier)
            entries[key] = entry
            if entry.spec or entry.kind != EntryKind.COMPENSATION:
                self._rows[task_id][key] = number

    def _forget(self, task_id, number, marker):
        entries, rows = self.entries[task_id], self._rows[task_id]
        is_plain = marker.generation == self._generations[task_id]
        self._generations[task_id] = marker.generation
        is_whole = number == 1 or marker.kind == EntryKind.RESTART
        if not is_plain and task_id not in self.live:
            self._taken[task_id].clear()  # dropped signals may be sent again
        for key, entry in list(entries.items()):
            is_try = entry.kind == EntryKind.STEP and entry.state == OPEN
            if is_whole or is_try or rows[key] in marker.forgets:
                del entries[key]
                if is_plain and (task_id, *key, entry.attempt) in self._acted:
                    self._broken(ACTED, f"task {task_id} forgot {entry}")

    def _add_signal(self, task_id, number, content):
        signals, owed = self._signals[task_id], self._owed[task_id]
        is_carried = content in owed and content not in signals.values()
        if not is_carried:
            if content in owed or content in self._taken[task_id]:
                self._broken(SIGNAL, f"task {task_id} has {content} twice")
            owed.append(content)
        signals[number] = content

    def _check_step(self, task_id, entry):
        spec = self._specs[task_id]
        if spec.starter and entry.state == EntryState.DONE:
            recorder = self._recorders.setdefault((spec.payload, entry.name), task_id)
            if recorder != task_id:
                self._broken(SUBTASK_STEP, f"tasks {recorder} and {task_id} ran {entry.name}")

    def _check_wait(self, task_id, entry, earlier):
        if entry.state == OPEN:
            if earlier is not None:
                self._broken(SUBTASK if entry.subtask else WAIT, f"{task_id} reopened {entry}")
        elif entry.signal_row:
            content = self._signals[task_id].get(entry.signal_row)
            if [content] != self._owed[task_id][:1]:
                self._broken(SIGNAL, f"task {task_id} took {content} out of turn")
            self._taken[task_id].add(content)
            del self._owed[task_id][:1]
        elif entry.state in _EXPIRED and not entry.subtask and entry.at < entry.limit_at:
            self._broken(WAIT, f"task {task_id}: {entry}")

    def acted_on(self, task_id, entries):
        """A handler that has received these entries begins its next call."""
        self._acted.update((task_id, e.first, e.name, e.attempt) for e in entries)

    def acknowledged(self, invariant, task_id, name, content):
        """A worker or a caller was told that a row is durable."""
        if (task_id, name, content) not in self._written:
            self._broken(invariant, f"task {task_id} has no row {name!r} with {content!r}")

    def step_runs(self, lease, name):
        """A handler runs a step; one that lost its lease can't know of later attempts."""
        entry = self.entries[lease.task_id].get(("", name))
        if entry is not None and entry.state != OPEN and entry.attempt < lease.attempt:
            self._broken(STEP, f"attempt {lease.attempt} of {lease.task_id} ran {entry}")

    def stepped(self, state):
        """Only handlers hold permits."""
        running = [t for t in state.tasks.live.values() if t.status == Status.RUNNING]
        used = sum(bool(t.spec.resources) for t in running) + permits_of_aborted(state)["db"]
        held = sum(account.held for account in state.capacity.resources.all())
        if held != used:
            self._broken(ASLEEP, f"{held} permits are out for {used} handlers")
