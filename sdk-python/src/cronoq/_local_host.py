"""Stands in for worker and server when `cronoq.testing` runs a handler."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ._journal import Entry, Journal, entry_kind
from ._outcome import StepRecord
from ._payload import Codec
from ._proto import task_pb2, workers_pb2
from ._running import RunningAttempt
from .options import MESSAGE_ROOM, ClientOptions
from .outcomes import Permanent, ReceiveTimeoutError, StepFailedError, SubtaskFailedError
from .spec import TaskStatus
from .views import ParentResult, Progress


class LocalHost:
    """The `Host` and the `AttemptFeeds` of one attempt: keeps what the handler writes."""

    has_journals = True
    is_stopping = has_logged = False

    def __init__(
        self,
        codec: Codec,
        outputs: Mapping[int, Any],
        on_progress: Callable[[Progress], object] | None,
        journal: Mapping[str, Any],
    ) -> None:
        self.codec = codec
        self.max_output_bytes = ClientOptions().max_message_bytes - MESSAGE_ROOM
        self.journal = dict(journal)
        self.lines: list[str] = []
        self.chunks: list[Any] = []
        self._outputs = outputs
        self._on_progress = on_progress

    def begin(self, lease: workers_pb2.Lease) -> RunningAttempt:
        lease.parents.extend(self._outputs)
        self._run = RunningAttempt(lease, 0.0, 30.0)
        entries = [_entry(name, value, self.codec) for name, value in self.journal.items()]
        self._run.journal = _GivenJournal(self._run, self, entries)
        return self._run

    def note_progress(self) -> None:
        if self._on_progress is not None and self._run.progress:
            self._on_progress(Progress(*self._run.progress))

    async def fetch_output(self, lease: int, task_id: int) -> workers_pb2.Output:
        return self.fetch_output_blocking(lease, task_id)

    def fetch_output_blocking(self, _lease: int, task_id: int) -> workers_pb2.Output:
        parent = self._outputs[task_id]
        if not isinstance(parent, ParentResult):
            parent = ParentResult(TaskStatus.SUCCEEDED, parent)
        answer = workers_pb2.Output(status=parent.status)  # type: ignore[arg-type]
        if parent.status is TaskStatus.SUCCEEDED:
            answer.output, answer.content_type = self.codec.encode(parent.output)
        return answer

    def record(self, _run: RunningAttempt, record: StepRecord) -> None:
        if record.failure:
            self.journal[record.name] = StepFailedError(record.failure, record.name)
        else:
            self.journal[record.name] = self.codec.decode(record.output, record.content_type, Any)
        record.on_durable()

    def open_feeds(self, _run: RunningAttempt) -> LocalHost:
        return self

    def log(self, text: str, _level: int) -> None:
        self.has_logged = True
        self.lines.append(text)

    def emit(self, content: bytes, content_type: str) -> None:
        self.chunks.append(self.codec.decode(content, content_type, Any))

    def is_full(self) -> bool:
        return False

    def hurry(self) -> None:
        pass

    def close(self) -> None:
        pass


class _GivenJournal(Journal):
    """A test gives results by name only: each stands as a step until a wait asks for it."""

    def _wait_entry(self, wait: workers_pb2.JournalWait) -> Entry | None:
        entry = self._steps.pop(f"wait:{wait.name}", None)
        if entry is None and ("step", wait.name) not in self._used:
            entry = self._steps.pop(wait.name, None)
        if entry is not None:
            entry.name, entry.kind = wait.name, entry_kind(wait)
            self._waits[wait.name] = entry
        return entry


def _entry(name: str, value: Any, codec: Codec) -> Entry:
    entry = Entry(name=name, kind=task_pb2.ENTRY_KIND_STEP, state=task_pb2.ENTRY_STATE_FAILED)
    match value:
        case ReceiveTimeoutError():
            entry.state = task_pb2.ENTRY_STATE_TIMED_OUT
        case SubtaskFailedError():
            entry.message, entry.task_id = value.task_message or value.message, value.task_id
            entry.status = value.status  # type: ignore[assignment]
        case Permanent():
            entry.message = value.message
        case _:
            entry.state = task_pb2.ENTRY_STATE_DONE
            entry.content, entry.content_type = codec.encode(value)
    return entry
