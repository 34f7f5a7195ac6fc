"""Reads what an exception means for its task, through groups and explicit causes."""

from __future__ import annotations

from collections.abc import Iterator

from cronoq.outcomes import Cancel, Permanent, Reject, Retryable, Snooze

# Exceptions that one failure message names.
CAUSES_MAX = 8
# In the order in which they win within a group.
_OUTCOMES = (Permanent, Cancel, Reject, Retryable)
_MARK = "_cronoq_meaning"


def meaning_of(error: BaseException) -> BaseException:
    """Returns the outermost of the SDK's exceptions in an error, or else the error itself.

    A snooze counts only if nothing in a group beside it has failed, and then the longest does.
    """
    found = [vars(one).get(_MARK, one) for one in _related(error, until=_OUTCOMES)]
    ranked = [one for kind in _OUTCOMES for one in found if isinstance(one, kind)]
    for one in ranked:
        if not isinstance(one, Snooze):
            return one
    groups = [one for one in found if isinstance(one, BaseExceptionGroup)]
    errors = (one for group in groups for one in group.exceptions if isinstance(one, Exception))
    return max(ranked, key=_delay_of) if ranked and all(map(_is_snoozing, errors)) else error


def is_shorter_snooze(error: BaseException, other: BaseException) -> bool:
    """Whether an error is a snooze that ends before another snooze."""
    meaning = meaning_of(error)
    return isinstance(meaning, Snooze) and _delay_of(meaning) < _delay_of(meaning_of(other))


def longest_delay_s(error: BaseException) -> float:
    """The longest delay that an error or a member of its groups asks for; 0 if none does."""
    found = (one for one in _related(error, until=_OUTCOMES) if isinstance(one, Retryable))
    return max((float(one.retry_after_s or 0) for one in found), default=0)


def _delay_of(meaning: BaseException) -> float:
    return (meaning.retry_after_s or 0) if isinstance(meaning, Snooze) else 0


def _is_snoozing(error: BaseException) -> bool:
    return any(isinstance(one, Snooze) for one in _related(error))


def has_meaning(error: BaseException) -> bool:
    """Whether an error is one of the SDK's exceptions, or contains one."""
    return any(isinstance(one, _OUTCOMES) for one in _related(error))


def contains(error: BaseException, other: BaseException) -> bool:
    """Whether an error is another one, or has it as a member or an explicit cause."""
    return any(one is other for one in _related(error))


def results_from(error: BaseException, origin: BaseException) -> bool:
    """Whether an error is another one, contains it, or was raised while that was handled."""
    return any(one is origin for one in _related(error, contexts=True))


def involves(error: BaseException, kind: type[BaseException]) -> bool:
    """Whether an exception of a class is among those that an error's traceback shows."""
    shown = _related(error, contexts=True, suppressed=False)
    return any(isinstance(one, kind) for one in shown)


def mark_permanent(error: BaseException) -> None:
    """Makes an error fail its task if nobody catches it. It keeps its type and its cause."""
    vars(error)[_MARK] = Permanent(describe(error))


def _related(
    error: BaseException,
    *,
    until: tuple[type, ...] = (),
    contexts: bool = False,
    suppressed: bool = True,
) -> Iterator[BaseException]:
    """An exception, the members of its groups and its causes, each once."""
    pending, seen = [error], set()
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        if isinstance(current, until):
            continue
        has_context = contexts and (suppressed or not current.__suppress_context__)
        if has_context and current.__context__ is not None:
            pending.append(current.__context__)
        if current.__cause__ is not None:
            pending.append(current.__cause__)
        if isinstance(current, BaseExceptionGroup):
            pending.extend(reversed(current.exceptions))


def message_of(error: BaseException) -> str:
    """The message of one of the SDK's exceptions.

    A subclass that skips its base's constructor, as a dataclass does, has only its text.
    """
    given = getattr(error, "reason" if isinstance(error, Cancel | Reject) else "message", "")
    try:
        return str(given) or str(error)
    except Exception:  # noqa: BLE001 - the text of an exception is made by its own code
        return type(error).__name__


def describe(error: BaseException) -> str:
    """An exception with its explicit causes and, for a group, its members."""
    chain = zip(range(CAUSES_MAX), _related(error), strict=False)
    return "; caused by ".join(_describe_one(one) for _, one in chain)


def reason_of(error: BaseException) -> str:
    """The text of an exception, or its description if it has none."""
    return str(error) or describe(error)


def _describe_one(error: BaseException) -> str:
    name = type(error).__name__
    try:
        text = str(error)
    # The text of an exception is made by its own code.
    except Exception:  # noqa: BLE001
        return name
    return f"{name}: {text}" if text else name


def drop_tracebacks(error: BaseException) -> None:
    """Frees the variables of the frames that an error passed, which often refer back to it."""
    for one in _related(error, contexts=True):
        BaseException.with_traceback(one, None)
