"""The server's part for one task of `run_task`: its journal, limits and attempt budget."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2, workers_pb2
from cronoq.spec import NO_PAYLOAD, TaskSpec
from cronoq.steps._journal import Entry, Journal
from cronoq.steps._lease import Stop
from cronoq.steps._running import RunningAttempt
from cronoq.transport._convert import fill_failure, read_spec
from cronoq.transport._reported import Failed, StepRecord
from cronoq.views import Progress

from ._local_host import LocalHost
from ._replayed_output import ReplayedOutput
from ._subtask_options import subtask_problem

SNOOZES_MAX = 1000
REJECTIONS_MAX = 5
WAITS_MAX = 1000
WAIT_S_MAX = 366 * 86400
# A registered compensation reserves the rows that it will write if it runs.
COMPENSATION_RESERVED_ROWS = 2
# Beyond so many entries the handler is replayed less often, or a test would take quadratic time.
ALWAYS_REPLAYED = 200


class SimulatedTask(LocalHost):
    """Hosts all attempts of a task.

    Attributes:
        refusal: Why a server would fail the task.
        recorded: Records of the current attempt.
        steps: Names of the steps, once for each record.
    """

    def __init__(
        self,
        codec: Codec,
        lease: workers_pb2.Lease,
        max_attempts: int,
        outputs: Mapping[int, Any],
        on_progress: Callable[[Progress], object] | None,
    ) -> None:
        super().__init__(codec, outputs, on_progress, {})
        self.entries: dict[tuple[str, str, str], Entry] = {}
        self.compensations: dict[str, TaskSpec] = {}
        self.steps: list[str] = []
        self.kept_lines, self.kept_chunks = ReplayedOutput(), ReplayedOutput()
        self.refusal = ""
        self.recorded = 0
        self._newest = ""  # The name of the last record.
        self._unyielding_steps: set[str] = set()
        self.lease = lease
        self._max_attempts = max_attempts
        self._reserved_rows = 0
        self._rejections = 0
        self._snoozes = 0
        self._failures = 0
        self._failed_at = ""
        self._has_new_outcome = False
        self._progress: task_pb2.Progress | None = None
        self._is_repeat = False

    def note_progress(self) -> None:
        super().note_progress()
        journal = self._run.journal
        if self._run.progress and not (self._is_repeat and journal and journal.is_replaying):
            data, fraction = self._run.progress
            self._progress = task_pb2.Progress(data=data, fraction=fraction)

    def pass_on_progress(self) -> None:
        """Gives later attempts the last progress that was reported."""
        self._is_repeat = False
        if self._progress is not None:
            self.lease.last_progress.CopyFrom(self._progress)

    def next_attempt(self) -> RunningAttempt:
        """Leases the task."""
        lease = workers_pb2.Lease()
        lease.CopyFrom(self.lease)
        self.lease.attempt += 1
        self.lease.lease += 1
        is_renewable = self._max_attempts > 1
        # After a record, this is only a replay of an attempt that has renewed the budget.
        is_renewed = is_renewable and self._has_new_outcome
        if self._failures + 1 >= self._max_attempts and not is_renewed:
            lease.last_attempt.renewable = is_renewable
            lease.last_attempt.place = self._failed_at
        self.recorded = 0
        return self.begin(lease)

    def forget_unrecorded_output(self) -> None:
        """Precedes a replay that a server would not make, which writes that output again."""
        self._is_repeat = True
        if self.recorded:
            self.kept_lines.rewind()
            self.kept_chunks.rewind()

    def log(self, text: str, _level: int) -> None:
        self.has_logged = True
        self.kept_lines.write(text)

    def emit(self, content: bytes, content_type: str) -> None:
        self.kept_chunks.write(self.codec.decode(content, content_type, Any))

    def _open_journal(self, run: RunningAttempt) -> Journal:
        journal = Journal(run, self, self.entries.values())
        journal.running.begun_this_turn = set()
        journal.order.on_released = self._note_result
        if journal.order.replay is not None:
            journal.order.replay.unyielding_steps = self._unyielding_steps
        return journal

    def _note_result(self, step: str) -> None:
        if step == self._newest:
            self.kept_lines.note_result()
            self.kept_chunks.note_result()

    def record(self, run: RunningAttempt, record: StepRecord) -> None:
        """Takes a record; the handler is then stopped before its next step, to be replayed."""
        entry = Entry(name=record.name, kind=task_pb2.ENTRY_KIND_STEP, tries=record.tries)
        entry.generation, entry.before = self.lease.generation, record.before
        entry.content, entry.content_type = record.output, record.content_type
        entry.message, entry.error_type = record.failure, record.error_type
        fill_failure(entry.failure, record.failure_info)
        entry.state = task_pb2.ENTRY_STATE_FAILED if record.failure else task_pb2.ENTRY_STATE_DONE
        if record.will_retry:
            entry.state = task_pb2.ENTRY_STATE_OPEN
        if record.compensation is None:
            self.steps.append(record.name)
            self.add("step", entry, rows=1)
        else:
            entry.kind, entry.state = task_pb2.ENTRY_KIND_COMPENSATION, task_pb2.ENTRY_STATE_OPEN
            self.lease.journal_bytes += len(record.compensation.payload)
            problem = subtask_problem(record.name, record.compensation, record.kind_defaults)
            self.refusal = self.refusal or problem
            self._reserved_rows += COMPENSATION_RESERVED_ROWS
            self.add("step", entry, rows=1)
        if self.refusal:
            run.interrupt(Stop.ABORTED, self.refusal)
            return
        if record.compensation is not None:
            self.compensations[record.name] = self.decoded(record.compensation)
        self.recorded += 1
        self._newest = record.name
        self._note_result(record.name)  # Again at its release, if it is held.
        self._has_new_outcome |= not record.will_retry
        self._unyielding_steps.discard(record.name)
        if run.journal and record.name in (run.journal.running.begun_this_turn or ()):
            self._unyielding_steps.add(record.name)
        count = len(self.entries)
        if run.journal and (count <= ALWAYS_REPLAYED or self.recorded > count // 2):
            run.journal.running.is_replay_due = True
        record.on_durable()

    def decoded(self, message: task_pb2.TaskSpec) -> TaskSpec:
        """A spec with its payload as a value."""
        payload = NO_PAYLOAD
        if message.content_type:
            payload = self.codec.decode(message.payload, message.content_type, object)
        return replace(read_spec(message), payload=payload, content_type="")

    def add(self, what: str, entry: Entry, *, rows: int) -> None:
        """Appends an entry, and notes if the journal is then over a limit."""
        key = (what, entry.first, entry.name)
        self.entries.pop(key, None)  # An earlier try.
        self.entries[key] = entry
        self.lease.journal += rows
        self.lease.journal_bytes += len(entry.content) + len(entry.message.encode())
        limits = self.journal_limits
        if self.lease.journal + self._reserved_rows > limits.rows:
            self.refusal = f"the journal exceeds max_journal_rows ({limits.rows})"
        elif self.lease.journal_bytes > limits.size:
            self.refusal = f"the journal exceeds max_journal_bytes ({limits.size})"

    def renew_budget(self) -> None:
        """The task has waited or restarted."""
        self._failures, self._failed_at, self._has_new_outcome = 0, "", False
        self._rejections = self._snoozes = 0

    def reject(self, reason: str) -> Failed | None:
        """Counts a rejection. Returns a failure, or None if the same attempt is offered again."""
        self._rejections += 1
        if self._rejections > REJECTIONS_MAX:
            return Failed(f"refused {self._rejections} times: {reason}")
        self.lease.attempt -= 1
        return None

    def may_retry(self, failure: Failed) -> bool:
        """Counts a snooze, or a failure that is not permanent."""
        self._rejections = 0
        self.lease.tried.extend(set(failure.tried_steps).difference(self.lease.tried))
        self._snoozes = 1 if self._has_new_outcome else self._snoozes + 1
        if failure.snoozed and self._snoozes <= SNOOZES_MAX:
            if self._has_new_outcome:
                self._failures, self._has_new_outcome = 0, False
            return True
        self._snoozes = 0
        if failure.step_retry is not None:
            return True
        if self._has_new_outcome and not (failure.place and failure.place == self._failed_at):
            self._failures = 0
        self._failures += 1
        self._failed_at, self._has_new_outcome = failure.place or self._failed_at, False
        return self._failures < self._max_attempts

    def restart(self, payload: bytes, content_type: str) -> None:
        """Empties the journal."""
        lease = self.lease
        lease.payload, lease.content_type = payload, content_type
        lease.generation += 1
        lease.ClearField("tried")
        lease.journal, lease.journal_bytes = 1, len(payload)
        self.entries.clear()
        self.compensations.clear()
        self._reserved_rows = 0
        self.renew_budget()
