"""Bounds the messages of the exceptions that a worker logs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from cronoq.transport._reported import MESSAGE_BYTES_MAX, clean_message


def loggable(error: BaseException) -> BaseException:
    """The exception itself, or a copy with cut messages if one in its chain is huge.

    Unlike formatted text, a copy still passes through formatters that redact or write JSON.
    """
    with suppress(Exception):  # an exception's own code makes its text
        if any(len(str(each)) > MESSAGE_BYTES_MAX for each in _chain(error)):
            return _cut(error, {})
    return error


def _chain(error: BaseException) -> Iterator[BaseException]:
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        if (each := pending.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        pending += each.__cause__, each.__context__
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions


def _cut(error: BaseException, copies: dict[int, BaseException]) -> BaseException:
    """A copy whose class only shares the name, since the real one may format its own text."""
    if id(error) in copies:
        return copies[id(error)]
    real = type(error)
    names = {"__module__": real.__module__, "__qualname__": real.__qualname__}
    copy: BaseException
    if isinstance(error, BaseExceptionGroup):
        members = [_cut(each, copies) for each in error.exceptions]
        copy = type(real.__name__, (ExceptionGroup,), names)(clean_message(error.message), members)
    else:
        copy = type(real.__name__, (Exception,), names)(clean_message(str(error)))
    copies[id(error)] = copy
    copy.__cause__, copy.__context__ = (
        None if each is None else _cut(each, copies)
        for each in (error.__cause__, error.__context__)
    )
    copy.__suppress_context__ = error.__suppress_context__
    for note in getattr(error, "__notes__", ()):
        copy.add_note(clean_message(note))
    return copy.with_traceback(error.__traceback__)
