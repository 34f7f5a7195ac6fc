"""The attempt outcomes that a worker can report."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from ._proto import workers_pb2

MESSAGE_BYTES_MAX = 32 * 1024
_CUT_MARK = " … (cut)"


class Completed(msgspec.Struct, frozen=True, gc=False):
    """The handler returned a value."""

    output: bytes
    content_type: str


class Failed(msgspec.Struct, frozen=True, gc=False):
    """The attempt failed; `permanent` means that it is not retried.

    `interrupted` means that the worker's own stop ended it, so it uses none of the task's attempts.
    """

    message: str
    permanent: bool = False
    retry_after_s: float | None = None
    interrupted: bool = False


class Nacked(msgspec.Struct, frozen=True, gc=False):
    """The attempt was given back unrun."""

    reason: str


class Cancelled(msgspec.Struct, frozen=True, gc=False):
    """The handler cancelled its task, or ended after the server cancelled it."""

    reason: str = ""


class Suspension(msgspec.Struct, frozen=True):
    """The attempt ended to wait; without waits, the task goes on at once."""

    waits: Sequence[workers_pb2.JournalWait]


Outcome = Completed | Failed | Nacked | Cancelled | Suspension


class StepRecord(msgspec.Struct, frozen=True):
    """The result of a step, or its `failure` if that is not empty. The attempt goes on."""

    name: str
    output: bytes
    content_type: str
    failure: str
    on_durable: Callable[[], None]


def clean_utf8(text: str) -> bytes:
    """Encodes text, with the replacement character for NUL and lone surrogates."""
    if not text.isascii():
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text.replace("\0", "\ufffd").encode()


def clean_message(text: str) -> str:
    """Returns text that every store can hold: no NUL, no lone surrogates, of bounded length."""
    if text.isascii() and len(text) <= MESSAGE_BYTES_MAX and "\0" not in text:
        return text
    raw = clean_utf8(text)
    if len(raw) > MESSAGE_BYTES_MAX:
        room = MESSAGE_BYTES_MAX - len(_CUT_MARK.encode())
        return raw[:room].decode("utf-8", "ignore") + _CUT_MARK
    return raw.decode()
