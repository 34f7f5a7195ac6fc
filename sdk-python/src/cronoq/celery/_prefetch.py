"""Decides how many tasks a Celery app's worker prefetches; Celery calls those reserved."""

from __future__ import annotations

from typing import Any

from cronoq import TaskInfo, TaskStatus

from ._broker import broker_of
from ._repeats import is_at_most_once

# For the multiplier 0, which means no limit. The server sends only what the worker's pace warrants.
_UNLIMITED = 10_000
_NAMED_MAX = 5

AT_MOST_ONCE = (
    "tasks that run at most once are not prefetched, since a crash of the worker would fail those "
    "that only waited"
)


def is_reserved(task: TaskInfo) -> bool:
    """Returns whether a task only waits in a worker."""
    return task.status is TaskStatus.READY and bool(task.worker)


def at_most_once_tasks(app: Any) -> list[str]:
    """Returns the names of the tasks that rule prefetching out."""
    option = broker_of(app).options.at_most_once
    return sorted(name for name, task in app.tasks.items() if is_at_most_once(task, option))


def check_prefetch_allowed(app: Any) -> None:
    """Raises ValueError for an app that cannot prefetch."""
    if names := at_most_once_tasks(app):
        own = [name for name in names if not name.startswith("celery.")] or names
        raise ValueError(f"prefetch: {AT_MOST_ONCE} ({', '.join(own[:_NAMED_MAX])})")


def _has_own_multiplier(conf: Any) -> bool:
    """The last of the maps has Celery's defaults. Names may have a namespace, or be the old one."""
    names = (*conf._to_keys("worker_prefetch_multiplier"), "CELERYD_PREFETCH_MULTIPLIER")
    return any(name in settings for settings in conf.maps[:-1] for name in names)


def multiplier_of(app: Any) -> int:
    """Returns the project's own `worker_prefetch_multiplier`, or else 1; raises ValueError.

    Celery's default does not apply: with prefetching, a crash repeats more finished tasks.
    """
    if app.conf.get("worker_disable_prefetch") or not _has_own_multiplier(app.conf):
        return 1
    given = app.conf.worker_prefetch_multiplier
    if not str(given).isdecimal():
        raise ValueError(f"worker_prefetch_multiplier: expected an integer from 0, got {given!r}")
    return int(given)


def prefetch_of(app: Any, slots: int) -> int:
    """Returns what the app's settings ask for; 1 is how Celery projects turn prefetching off."""
    multiplier = multiplier_of(app)
    if multiplier == 1 or at_most_once_tasks(app):
        return 0
    return min(multiplier * slots or _UNLIMITED, _UNLIMITED)
