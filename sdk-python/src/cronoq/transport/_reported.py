"""The attempt outcomes that a worker can report."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from cronoq._proto import task_pb2, workers_pb2
from cronoq.failures import FailureInfo

MESSAGE_BYTES_MAX = 32 * 1024
FAILURE_INFO_SINCE = 8
SNOOZE_REASON_MAX = 256
SNOOZE_COUNTS = "snoozed, but this server is too old for that, so the attempt counts"
_CUT_MARK = " … (cut)"


class Completed(msgspec.Struct, frozen=True, gc=False):
    """The handler returned a value."""

    output: bytes
    content_type: str


class Failed(msgspec.Struct, frozen=True, gc=False):
    """The attempt failed; `permanent` means that it is not retried.

    `interrupted` means that the worker's own stop ended it, so it uses none of the task's attempts.
    `snoozed` means that the handler put its task off, for the reason in `message`. The others are
    those of `Fail` on the wire; most come from the journal.
    """

    message: str
    permanent: bool = False
    retry_after_s: float | None = None
    interrupted: bool = False
    unhandled_steps: tuple[str, ...] = ()
    unhandled_waits: tuple[str, ...] = ()
    undecodable_signal: str = ""
    place: str = ""
    step_retry: workers_pb2.StepRetry | None = None
    tried_steps: tuple[str, ...] = ()
    still_running: bool = False
    failure_info: FailureInfo | None = None
    snoozed: bool = False
    keeps_backoff: bool = False

    def delayed(self, delay_s: float) -> Failed:
        """The same failure, retried no sooner than an error beside it has asked (WP-17)."""
        if self.snoozed or delay_s <= (self.retry_after_s or 0):
            return self
        keeps_backoff = self.keeps_backoff or self.retry_after_s is None
        return msgspec.structs.replace(self, retry_after_s=delay_s, keeps_backoff=keeps_backoff)


class Nacked(msgspec.Struct, frozen=True, gc=False):
    """The attempt was given back unrun, perhaps for a change that the handler does not know.

    With `unstarted` it has only waited for a slot, so the server counts no rejection.
    """

    reason: str
    unknown_change: str = ""
    unstarted: bool = False


class Cancelled(msgspec.Struct, frozen=True, gc=False):
    """The handler cancelled its task, or ended after the server cancelled it."""

    reason: str = ""
    tried_steps: tuple[str, ...] = ()


class Suspension(msgspec.Struct, frozen=True):
    """The attempt ended to wait; without waits, the task goes on at once."""

    waits: Sequence[workers_pb2.JournalWait]
    first: str = ""


class Restarted(msgspec.Struct, frozen=True, gc=False):
    """The task continues with this payload and an empty journal."""

    payload: bytes
    content_type: str


Outcome = Completed | Failed | Nacked | Cancelled | Suspension | Restarted


class StepRecord(msgspec.Struct):
    """The result of a step, or its `failure` if that is not empty. The attempt goes on."""

    name: str
    output: bytes
    content_type: str
    failure: str
    on_durable: Callable[[], None]
    error_type: str = ""
    tries: int = 0
    will_retry: bool = False
    duration_s: float | None = None
    overlaps: int = 0
    withheld: int = 0
    compensation: task_pb2.TaskSpec | None = None
    before: str = ""
    failure_info: FailureInfo | None = None
    kind_defaults: bool = False
    siblings: Sequence[str] = ()
    excludes_older_workers: bool = False


def after_abort(outcome: Outcome) -> Outcome:
    """WP-16: an aborted handler that has ended is cancelled, whatever it came to."""
    if isinstance(outcome, Failed) and outcome.still_running:
        return outcome
    return Cancelled("", outcome.tried_steps if isinstance(outcome, Failed | Cancelled) else ())


def needs_workflows(outcome: Outcome | StepRecord) -> bool:
    """Whether a server below protocol version 6 would misread a report."""
    if isinstance(outcome, StepRecord):
        return outcome.will_retry or outcome.compensation is not None
    return bool(outcome.first) if isinstance(outcome, Suspension) else type(outcome) is Restarted


def clean_utf8(text: str) -> bytes:
    """Encodes text, with the replacement character for NUL and lone surrogates."""
    if not text.isascii():
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text.replace("\0", "\ufffd").encode()


def clean_message(text: str) -> str:
    """Returns text that every store can hold: no NUL, no lone surrogates, of bounded length."""
    if text.isascii() and len(text) <= MESSAGE_BYTES_MAX and "\0" not in text:
        return text
    raw = clean_utf8(text[: MESSAGE_BYTES_MAX + 1])
    if len(raw) > MESSAGE_BYTES_MAX:
        room = MESSAGE_BYTES_MAX - len(_CUT_MARK.encode())
        return raw[:room].decode("utf-8", "ignore") + _CUT_MARK
    return raw.decode()
