"""Releases the locks that celery-singleton and celery-once took for messages that are dropped.

Both lock in `apply_async`, and unlock when the task has run. For a message that is held back,
`apply_async` has returned by the time it is dropped, so a repeat would skip it as a duplicate.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from celery import Task

from cronoq._safe_logger import SafeLogger

from ._messages import Publish, read_message

logger = SafeLogger("cronoq.celery")


def release_locks(app: Any, messages: Iterable[Publish]) -> None:
    """Logs a failure, so that the reason for dropping the messages is still raised."""
    for message in messages:
        try:
            _release(app, message)
        except Exception as error:  # noqa: BLE001 - each lock backend has its own errors
            logger.warning("cannot release the lock of a %s: %r", message.kind, error)


def may_keep_lock(app: Any, kind: str) -> bool:
    """Whether a task has an `apply_async` of its own, whose locks `release_locks` cannot know."""
    task = app.tasks.get(kind)
    if task is None or any(hasattr(type(task), f"{x}_backend") for x in ("singleton", "once")):
        return False
    # A decorator may also have replaced Celery's own method.
    method = getattr(task.apply_async, "__func__", None)
    return method is not Task.apply_async or hasattr(method, "__wrapped__")


def _release(app: Any, message: Publish) -> None:
    task = app.tasks.get(message.kind)
    if hasattr(type(task), "singleton_backend"):
        lock = task.generate_lock(task.name, *_arguments(app, message))
        if task.get_existing_task_id(lock) == message.celery_id:
            task.unlock(lock)
    elif hasattr(type(task), "once_backend") and not message.is_retry:  # A retry takes no lock.
        task.once_backend.clear_lock(task.get_key(*_arguments(app, message)))


def _arguments(app: Any, message: Publish) -> tuple[Any, Any]:
    args, kwargs, _ = read_message(message.payload.encode(), app).decode()
    return args, kwargs
