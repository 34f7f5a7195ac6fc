"""Lists the settings of an app that have no effect on cronoq, each with its replacement."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.app.task import Task

from ._broker import broker_of
from ._prefetch import AT_MOST_ONCE, at_most_once_tasks, multiplier_of

_ALWAYS_LATE = "a task with acks_late always runs again if its process dies"
_CONSOLE = "use the console or `cronoq top`"
_RATE_LIMIT = "limit the pool's `max`, or submit the task natively with a token bucket"
_STAYS_FAILED = "a failed task stays failed until it is redriven"
_TLS = "use a cronoqs:// URL and the transport option `tls`"
_IGNORED = {
    "broker_read_url": "workers connect to broker_url",
    "broker_use_ssl": _TLS,
    "task_acks_on_failure_or_timeout": _STAYS_FAILED,
    "task_publish_retry": "a publish is retried for the transport option `timeout`",
    "task_publish_retry_policy": "a publish is retried for the transport option `timeout`",
    "task_reject_on_worker_lost": _ALWAYS_LATE,
    "task_retry_on_worker_lost": _ALWAYS_LATE,
    "task_send_sent_event": _CONSOLE,
    "worker_autoscaler": "scale the number of workers by the pool's `desired` metric",
    "worker_consumer": "use the signals worker_init and worker_process_init",
    "worker_direct": "give the worker a pool of its own",
    "worker_logfile": "redirect the worker's output, or add a handler in after_setup_logger",
    "worker_pidfile": "let the supervisor track the process",
    "worker_pool": "use --processes, or --slots for threads",
    "worker_pool_start_method": "use --start-method",
    "worker_proc_alive_timeout": "a child may take any time to start; the log names a slow one",
    "worker_redirect_stdouts_level": "`print` writes to the worker's output; use a logger",
    "worker_send_task_events": _CONSOLE,
    "worker_soft_shutdown_timeout": "use --drain-timeout",
    "worker_state_db": "revoked tasks are cancelled in the server",
}


NO_BATCHES = "celery-batches is not supported: write a task that takes one call"


def takes_batches(task: Any) -> bool:
    """Such a function expects a list of requests, and would misread the arguments of one."""
    return any(base.__module__.split(".")[0] == "celery_batches" for base in type(task).__mro__)


def ignored_settings(app: Any, *, has_processes: bool) -> Iterator[str]:
    """Yields a line for each."""
    for name, replacement in _IGNORED.items():
        if app.conf.get(name) != DEFAULTS.get(name):
            yield f"{name} is ignored: {replacement}"
    if app.conf.get("beat_cron_starting_deadline") and broker_of(app).options.schedules:
        yield "beat_cron_starting_deadline is ignored: a missed entry runs once, however late"
    if multiplier_of(app) != 1 and at_most_once_tasks(app):
        yield f"worker_prefetch_multiplier is ignored: {AT_MOST_ONCE}"
    if os.getenv("REMAP_SIGTERM"):
        yield "REMAP_SIGTERM is ignored: use --drain-timeout"
    if options := sorted(app.conf.broker_transport_options.keys() - {"cronoq"}):
        yield f"broker_transport_options are ignored: {', '.join(options)}"
    if steps := sorted(step.name for kind in app.steps.values() for step in kind):
        yield (
            f"bootsteps are not run ({', '.join(steps)}): use the signals worker_init and "
            "worker_process_init, and --health-addr for probes"
        )
    tasks = sorted(item for item in app.tasks.items() if not item[0].startswith("celery."))
    if names := [name for name, task in tasks if task.rate_limit]:
        yield f"rate_limit is ignored ({', '.join(names)}): {_RATE_LIMIT}"
    if names := [name for name, task in tasks if takes_batches(task)]:
        yield f"every call of {', '.join(names)} fails, since {NO_BATCHES}"
    if names := [
        name
        for name, task in tasks
        if (task.Request, task.Strategy) != (Task.Request, Task.Strategy)
        and not takes_batches(task)
    ]:
        yield f"Request and Strategy are ignored ({', '.join(names)}): use Task.on_failure"
    names = [
        name for name, task in tasks if task.acks_late and task.acks_on_failure_or_timeout is False
    ]
    if names and app.conf.task_acks_on_failure_or_timeout is not False:  # else it is named above
        yield f"acks_on_failure_or_timeout is ignored ({', '.join(names)}): {_STAYS_FAILED}"
    late = [item for item in tasks if item[1].acks_late and item[0] not in names]
    for option in "acks_on_failure", "acks_on_timeout":
        if names := [name for name, task in late if getattr(task, option, None) is False]:
            yield f"{option} is ignored ({', '.join(names)}): {_STAYS_FAILED}"
    if not app.conf.get("task_retry_on_worker_lost") and (
        names := [name for name, task in tasks if getattr(task, "retry_on_worker_lost", False)]
    ):
        yield f"retry_on_worker_lost is ignored ({', '.join(names)}): {_ALWAYS_LATE}"
    if not has_processes and any(task.time_limit or task.soft_time_limit for _, task in tasks):
        yield "time limits are not enforced with --slots: use --processes"


def repeat_notice(app: Any) -> str | None:
    """Returns a warning for a project that has not chosen whether its tasks may run twice."""
    if broker_of(app).options.at_most_once is not None or all(
        task.acks_late or getattr(task, "at_most_once", None) is not None
        for name, task in app.tasks.items()
        if not name.startswith("celery.")
    ):
        return None
    return (
        "unlike in Celery, a task without acks_late runs again if its process dies: set the "
        "transport option at_most_once to True to fail it instead, or to False to accept that"
    )
