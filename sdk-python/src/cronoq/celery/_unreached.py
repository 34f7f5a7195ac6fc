"""Ends the tasks that a broken chain or a failed chord will never publish.

Celery ends only the plain links of a chain. The members of a group stay pending, and a failed
chord's body is not counted in the chord around it, so whatever waits for them hangs.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from celery import exceptions, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend

from ._notes import is_redis
from ._outbox import OUTBOX


def end_unreached_tasks(backend: Any) -> None:
    """Changes one instance of a backend."""
    if "mark_as_failure" not in vars(backend) and not isinstance(backend, DisabledBackend):
        backend.mark_as_failure = functools.partial(_mark_as_failure, backend)
        backend.chord_error_from_stack = functools.partial(_chord_error_from_stack, backend)


def chord_members(links: Iterable[Mapping[str, Any]]) -> Iterator[Any]:
    """Yields a request for each task in the links that a chord around them waits for."""
    return (task for task in _tasks(links, with_headers=False) if task.chord)


def _tasks(signatures: Any, *, with_headers: bool) -> Iterator[Any]:
    for signature in [signatures] if isinstance(signatures, Mapping) else signatures or ():
        options, parts = signature.get("options") or {}, signature.get("kwargs") or {}
        if signature.get("subtask_type") in ("chain", "chord", "group"):
            for task in _tasks(parts.get("header") if with_headers else (), with_headers=True):
                task.chord = None  # Its chord has not begun, so there is no count.
                yield task
            inner = parts.get("body") or parts.get("tasks")
            yield from _tasks(inner, with_headers=with_headers)
        elif options.get("task_id"):
            task = Context(signature)
            task.update(options, id=options["task_id"], group=options.get("group_id"))
            yield task
        yield from _tasks(options.get("chain"), with_headers=with_headers)


def _unreached(backend: Any, signatures: Any) -> list[Any]:
    # Other backends may read a header's states, and would fail its chord after a redrive.
    return list(_tasks(signatures, with_headers=is_redis(backend)))


def _count(backend: Any, tasks: list[Any], state: str, error: Exception) -> None:
    for task in tasks:
        if task.chord:
            backend.on_chord_part_return(task, state, error)


def _mark_as_failure(
    backend: Any, task_id: str, exc: Exception, *rest: Any, **options: Any
) -> None:
    mark = functools.partial(type(backend).mark_as_failure, backend, task_id, exc, *rest, **options)
    request: Any = options.get("request")
    links, state = getattr(request, "chain", None) or (), options.get("state", states.FAILURE)
    is_stored = options.get("store_result", True)
    # Celery ends plain links itself, unless the result of the task before them is ignored.
    tasks = _unreached(backend, links) if state in states.PROPAGATE_STATES else []
    goes_on = (outbox := OUTBOX.get()) is not None and outbox.has_sent_callbacks_of(request)
    awaited = [
        task for task in tasks if is_stored or not (goes_on or _ignores_result(backend.app, task))
    ]
    has_groups = any(each.get("subtask_type") for each in links)
    if state not in states.PROPAGATE_STATES or not (has_groups or (awaited and not is_stored)):
        mark()
        return
    alone = copy.copy(request)
    alone.chain = None  # Celery would count a whole group as one more member.
    mark(request=alone, call_errbacks=False)
    traceback = rest[0] if rest else options.get("traceback")
    for task in awaited:
        backend.store_result(task.id, exc, state, traceback=traceback, request=task)
    _count(backend, tasks, state, exc)
    if options.get("call_errbacks", True) and request.errbacks:
        backend._call_task_errbacks(request, exc, traceback)


def _ignores_result(app: Any, link: Any) -> bool:
    """A task that this process does not know follows the app's setting."""
    task = app.tasks.get(link.task)
    return bool(link.ignore_result or (task.ignore_result if task else app.conf.task_ignore_result))


def _chord_error_from_stack(backend: Any, callback: Any, exc: Exception | None = None) -> Any:
    tasks = _unreached(backend, callback)
    options = {name: value for name, value in callback.options.items() if name != "chain"}
    if "chain" in callback.options:  # As in `_mark_as_failure`.
        callback = backend.app.signature({**callback, "options": options})
    try:
        return type(backend).chord_error_from_stack(backend, callback, exc)
    finally:  # Celery 5.5 raises for a body without an id.
        error = exc or exceptions.ChordError("the chord has failed")
        for task in tasks:
            if backend.get_state(task.id) not in states.READY_STATES:
                backend.store_result(task.id, error, states.FAILURE, request=task)
        _count(backend, tasks, states.FAILURE, error)
