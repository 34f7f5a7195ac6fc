"""The promises of journals, judged by what was committed and what handlers and callers saw."""

from __future__ import annotations

from collections import defaultdict

from cronoq_server.engine.model import FIRST_TERMINAL, EntryKind, EntryState, Status
from cronoq_server.engine.steps.fold import REDRIVE_MARKER
from tests.engine.invariants import permits_of_aborted

RECEIPT = "no receipt before its commit"
STEP = "a durable step never runs again"
SIGNAL = "an acknowledged signal is kept, once"
SUBTASK = "no subtask is submitted twice or orphaned"
ASLEEP = "a suspended task holds nothing"
WAIT = "no wait ends early"


class JournalOracle:
    """Follows the committed rows without the engine's own folding.

    Attributes:
        live: Specs of the tasks that have not ended.
        ends: The last terminal status of each task.
        entries: Steps and waits by task and name.
    """

    def __init__(self, broken):
        self.live = {}
        self.ends = {}
        self.entries = defaultdict(dict)
        self._broken = broken
        self._specs = {}
        self._unread = defaultdict(dict)
        self._taken = defaultdict(list)
        self._written = set()

    def committed(self, batch):
        """Takes a batch that the database accepted."""
        for row in batch.inserted:
            self.live[row.task_id] = self._specs[row.task_id] = row.spec
        for row in batch.journal:
            self._append(row.task_id, row.row, row.entry)
        for task_id, change in batch.changed.items():
            self.live[task_id] = self._specs[task_id]
            if change.status >= FIRST_TERMINAL:
                self.ends[task_id] = Status(change.status)
                del self.live[task_id]
            waits = self._open_waits(task_id)
            if waits and change.status != Status.READY:
                self._broken(WAIT, f"task {task_id} went on with {waits}")
            if {w.signal for w in waits} & {s.name for s in self._unread[task_id].values()}:
                self._broken(SIGNAL, f"task {task_id} waits for a signal that it was sent")
        for task_id, spec in self.live.items():
            if spec.starter and all(w.subtask != task_id for w in self._open_waits(spec.starter)):
                self._broken(SUBTASK, f"nobody waits for {task_id}")

    def _open_waits(self, task_id):
        return [e for e in self.entries[task_id].values() if e.state == EntryState.OPEN]

    def _append(self, task_id, number, entry):
        entries, unread = self.entries[task_id], self._unread[task_id]
        self._written.add((task_id, entry.name, entry.content))
        if entry.kind == REDRIVE_MARKER:
            self.entries[task_id] = {n: e for n, e in entries.items() if e.state == EntryState.DONE}
            unread.clear()
        elif entry.kind == EntryKind.SIGNAL:
            if any(s.content == entry.content for s in (*unread.values(), *self._taken[task_id])):
                self._broken(SIGNAL, f"task {task_id} has {entry} twice")
            unread[number] = entry
        elif entry.kind == EntryKind.STEP:
            entries.setdefault(entry.name, entry)
        else:
            self._judge_wait(task_id, entry)
            entries[entry.name] = entry

    def _judge_wait(self, task_id, entry):
        if entry.state == EntryState.OPEN:
            if entry.name in self.entries[task_id]:
                self._broken(SUBTASK if entry.subtask else WAIT, f"{task_id} reopened {entry}")
        elif entry.signal_row:
            unread = self._unread[task_id]
            oldest = min(unread)
            if entry.signal_row != oldest:
                self._broken(SIGNAL, f"task {task_id} passed over row {oldest}")
            self._taken[task_id].append(unread.pop(oldest))
        elif entry.state != EntryState.FAILED and not entry.subtask and entry.at < entry.limit_at:
            self._broken(WAIT, f"task {task_id}: {entry}")

    def acknowledged(self, promise, task_id, name, content):
        """A worker or a caller was told that a row is durable."""
        if (task_id, name, content) not in self._written:
            self._broken(promise, f"task {task_id} has no row {name!r} with {content!r}")

    def step_runs(self, lease, name):
        """A handler runs a step; one that lost its lease can't know of later attempts."""
        entry = self.entries[lease.task_id].get(name)
        if entry is not None and entry.attempt < lease.attempt:
            self._broken(STEP, f"attempt {lease.attempt} of {lease.task_id} ran {entry}")

    def stepped(self, state):
        """Only handlers hold permits."""
        running = [t for t in state.tasks.values() if t.status == Status.RUNNING]
        used = sum(bool(t.spec.resources) for t in running) + permits_of_aborted(state)["db"]
        held = sum(account.held for account in state.resources.all())
        if held != used:
            self._broken(ASLEEP, f"{held} permits are out for {used} handlers")
