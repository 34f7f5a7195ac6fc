"""Keeps the refused messages that a repeat may skip, and finds those that it has skipped.

A task's own `apply_async` may take a lock, and release it if the publish raises. It never sees the
refusal of a message that was held back, so the repeat meets the lock. Publishing the kept message
lets the task run, and release the lock as usual.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import json
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from celery import states

from cronoq._safe_logger import SafeLogger

from ._locks import may_keep_lock
from ._messages import Publish, decode_publishes, encode_publishes
from ._outcomes import Outcomes

logger = SafeLogger("cronoq.celery")

_SKIPPED = "the repeat of %s has skipped a refused %s, so the kept message is published"
_UNCLEAR = (
    "the repeat of %s may have skipped a refused %s, but has published others that cannot be told "
    "from it: if its `apply_async` takes a lock, release that and publish it"
)


class _Refusal(msgspec.Struct, frozen=True):
    """`fingerprints` and `counts`, by kind, include the messages that were sent."""

    state: str
    unsent: str
    fingerprints: set[str]
    counts: dict[str, int]


def keep_refused(
    request: Any, outcomes: Outcomes, state: str, messages: list[Publish], sent_count: int
) -> None:
    """Follows the refusal of the first message that was not sent."""
    if state == states.RETRY or not may_keep_locks(request, (each.kind for each in messages)):
        return
    with _warning_of_errors(request):
        fingerprints = {each for message in messages for each in _fingerprints(message)}
        counts = collections.Counter(message.kind for message in messages)
        if earlier := _read(outcomes, state):
            fingerprints |= earlier.fingerprints
            counts |= collections.Counter(earlier.counts)
        unsent = encode_publishes(messages[sent_count:])
        refusal = _Refusal(state, unsent, fingerprints, dict(counts))
        outcomes.note_refusal(msgspec.json.encode(refusal).decode())


def forget_refused(request: Any, outcomes: Outcomes) -> None:
    """Follows the sending of the kept messages, or of others in their place."""
    with _warning_of_errors(request):
        if may_keep_locks(request, request.app.tasks) and outcomes.refusal():
            outcomes.note_refusal("")


def with_skipped(
    request: Any, outcomes: Outcomes, repeated: list[Publish], replacement: Any = None
) -> list[Publish]:
    """Adds to a repeat's callbacks, or to the messages of its `replacement`, those it skipped."""
    state = states.SUCCESS if replacement is None else states.IGNORED
    with _warning_of_errors(request):
        if may_keep_locks(request, request.app.tasks) and (refusal := _read(outcomes, state)):
            return _merge(request, refusal, repeated, replacement)
    return repeated


def may_keep_locks(request: Any, kinds: Iterable[str]) -> bool:
    """Whether any of these tasks has an `apply_async` of its own."""
    return any(may_keep_lock(request.app, kind) for kind in list(kinds))


def _merge(
    request: Any, refusal: _Refusal, repeated: list[Publish], replacement: Any
) -> list[Publish]:
    unsent = decode_publishes(refusal.unsent)
    kinds = {each.kind for each in unsent if may_keep_lock(request.app, each.kind)}
    new_kinds = {
        each.kind for each in repeated if refusal.fingerprints.isdisjoint(_fingerprints(each))
    }
    if replacement is not None:  # The function may have chosen another one.
        kinds &= set(_kinds_in(replacement))
        if new_kinds:
            new_kinds = kinds
    seen = {each for message in repeated for each in _fingerprints(message)}
    missing = [
        each for each in unsent if each.kind in kinds and seen.isdisjoint(_fingerprints(each))
    ]
    skipped: list[Publish] = []
    for kind, count in collections.Counter(each.kind for each in missing).items():
        room = refusal.counts[kind] - sum(each.kind == kind for each in repeated)
        if kind not in new_kinds and count <= room:
            logger.warning(_SKIPPED, request.id, kind)
            skipped += [each for each in missing if each.kind == kind]
        elif room > 0:
            logger.warning(_UNCLEAR, request.id, kind)
    return [*_in_groups_of(skipped, repeated, unsent), *skipped]


def _in_groups_of(
    skipped: list[Publish], repeated: list[Publish], unsent: list[Publish]
) -> Iterator[Publish]:
    """Exchanges the repeat's messages for the same calls in the groups of the skipped ones.

    A repeat may give a chord a new group id, and neither half of it would ever be complete.
    """
    groups = {_group(each) for each in skipped} - {None} - {_group(each) for each in repeated}
    members = collections.defaultdict[str, list[Publish]](list)
    for each in reversed(unsent):
        if _group(each) in groups:
            members[_call(each)].append(each)
    for each in repeated:
        same = members[_call(each)] if _group(each) else None
        yield same.pop() if same else each


def _kinds_in(canvas: Any) -> Iterator[str]:
    if not isinstance(canvas, dict):
        for each in canvas or ():
            yield from _kinds_in(each)
    elif canvas.get("subtask_type") in ("chain", "chord", "group"):
        for part in ("tasks", "header", "body"):
            yield from _kinds_in(canvas["kwargs"].get(part))
    else:
        yield canvas["task"]


def _read(outcomes: Outcomes, state: str) -> _Refusal | None:
    if not (text := outcomes.refusal()):
        return None
    refusal = msgspec.json.decode(text, type=_Refusal)
    return refusal if refusal.state == state else None


def _fingerprints(message: Publish) -> tuple[str, str]:
    """A repeat may give a `link` another id, and any callback other arguments."""
    return f"{message.kind}/{message.celery_id}", _call(message)


def _call(message: Publish) -> str:
    envelope = json.loads(message.payload)
    call = json.dumps([message.kind, envelope.get("body"), envelope.get("body_base64")]).encode()
    return hashlib.sha256(call).hexdigest()


def _group(message: Publish) -> Any:
    return json.loads(message.payload)["headers"].get("group")


@contextlib.contextmanager
def _warning_of_errors(request: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it must not change how the attempt ends
        logger.warning("cannot track the refused tasks that follow %s: %r", request.id, error)
