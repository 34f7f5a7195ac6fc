"""`manage.py cronoq_worker`."""

from __future__ import annotations

import dataclasses
import traceback
from argparse import ArgumentParser
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.utils import autoreload

from cronoq import CronoqError
from cronoq._container import exit_on_sigterm
from cronoq.django import Backend, _reloading
from cronoq.django._tasks_api import task_backends
from cronoq.django._worker import DjangoWorkers
from cronoq.worker import RunOptions, parse_pools

_SHARED_OPTIONS = (
    "processes",
    "start_method",
    "slots",
    "prefetch",
    "max_tasks_per_child",
    "max_memory_per_child",
    "kill_grace",
    "drain_timeout",
    "until_empty",
    "max_tasks",
    "health_addr",
)


def _run_options(options: dict[str, Any]) -> RunOptions:
    pools = parse_pools(dict.fromkeys(options["queue"] or ()))
    chosen = RunOptions(pools=pools, **{name: options[name] for name in _SHARED_OPTIONS})
    if chosen.has_processes or chosen.slots is not None:
        return chosen
    return dataclasses.replace(chosen, slots=4)


class Command(BaseCommand):
    """Runs tasks until SIGTERM or SIGINT."""

    help = "Runs the tasks of a cronoq backend."
    requires_system_checks = ()  # they run in `handle`, where a mistake does not end the reloader

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declares the options."""
        add = parser.add_argument
        add("--backend", default="default", help="An alias in TASKS.")
        add(
            "--queue",
            "--pool",
            action="extend",
            nargs="+",
            metavar="NAME[=PROCESSES]",
            help="Queues to serve; default: all QUEUES.",
        )
        add("--processes", type=int, metavar="N", help="Child processes for each queue.")
        add("--start-method", choices=("spawn", "fork"), help="How children start; default: spawn.")
        add("--slots", type=int, help="Threads for each queue, without processes; default: 4.")
        add("--prefetch", type=int, metavar="N", help="Tasks that may wait for a thread or child.")
        add("--max-tasks-per-child", type=int, metavar="N", help="Replace a child after N tasks.")
        add("--max-memory-per-child", metavar="SIZE", help="Replace a child above, say, 500MB.")
        add("--kill-grace", type=float, default=5, help="Seconds before a stopped task is killed.")
        add("--until-empty", action="store_true", help="Exit when no task is left; no reloading.")
        add("--health-addr", metavar="HOST:PORT", help="Answer /healthz and /readyz here.")
        add("--reload", action="store_true", help="Restart on code changes, even without DEBUG.")
        add("--max-tasks", type=int, metavar="N", help="Exit after N tasks; implies --no-reload.")
        add("--drain-timeout", type=float, default=30, help="Seconds that tasks get at a stop.")
        add("--no-reload", action="store_true", help="With DEBUG, do not restart on code changes.")

    def handle(self, *_: Any, **options: Any) -> None:
        """Runs the worker; with `DEBUG`, again whenever code changes."""
        exit_on_sigterm()
        work = self._prepare(options)
        is_finite = options["max_tasks"] or options["until_empty"]
        if not (settings.DEBUG or options["reload"]) or options["no_reload"] or is_finite:
            self.check()
            work(None)
            return
        changed = _reloading.watch_files(has_children=_run_options(options).has_processes)
        try:
            autoreload.check_errors(self.check)()  # also watches a file that fails to import
        except Exception:  # noqa: BLE001 - the checks run the project's code
            self.stderr.write(f"{traceback.format_exc()}Waiting for a change of code.")
            changed.result()
        else:
            if not work(changed):
                return
        _reloading.restart()

    def _prepare(self, options: dict[str, Any]) -> Callable[[Future[None] | None], bool]:
        alias = options["backend"]
        if alias not in task_backends or not isinstance(backend := task_backends[alias], Backend):
            raise CommandError(f"TASKS has no cronoq.django.Backend named {alias!r}")
        try:
            run_options = _run_options(options)
        except ValueError as error:
            raise CommandError(str(error)) from error
        if backend.queues and (unknown := run_options.pools.keys() - backend.queues):
            raise CommandError(f"not in QUEUES: {', '.join(sorted(unknown))}")
        workers = DjangoWorkers(
            backend,
            on_connect=self._connected if options["verbosity"] else lambda _: None,
        )

        def work(until: Future[None] | None) -> bool:
            try:
                return workers.run(run_options, until)
            except (CronoqError, OSError, ValueError) as error:
                raise CommandError(str(error)) from error

        return work

    def _connected(self, queue: str) -> None:
        self.stdout.write(f"Serving queue {queue!r}")
        self.stdout.flush()
