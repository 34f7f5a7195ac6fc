"""`manage.py cronoq_worker`."""

from __future__ import annotations

import traceback
from argparse import ArgumentParser
from concurrent.futures import Future
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.utils import autoreload

from cronoq import GaveUpError
from cronoq.django import Backend, _reloading
from cronoq.django._tasks_api import task_backends
from cronoq.django._worker import DjangoWorker


class Command(BaseCommand):
    """Runs tasks until SIGTERM or SIGINT."""

    help = "Runs the tasks of a cronoq backend."
    requires_system_checks = ()  # they run in `handle`, where a mistake does not end the reloader

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declares the options."""
        add = parser.add_argument
        add("--backend", default="default", help="An alias in TASKS.")
        add("--queue", action="extend", nargs="+", help="Queues to serve; default: all QUEUES.")
        add("--slots", type=int, default=4, help="Tasks at once, for each queue.")
        add("--max-tasks", type=int, metavar="N", help="Exit after N tasks; implies --no-reload.")
        add("--drain-timeout", type=float, default=30, help="Seconds that tasks get at a stop.")
        add("--no-reload", action="store_true", help="With DEBUG, do not restart on code changes.")

    def handle(self, *_: Any, **options: Any) -> None:
        """Runs the worker; with `DEBUG`, again whenever code changes."""
        worker = self._worker(options)
        if not settings.DEBUG or options["no_reload"] or options["max_tasks"]:
            self.check()
            self._work(worker, None)
            return
        changed = _reloading.watch_files()
        try:
            autoreload.check_errors(self.check)()  # also watches a file that fails to import
        except Exception:  # noqa: BLE001 - the checks run the project's code
            self.stderr.write(f"{traceback.format_exc()}Waiting for a change of code.")
            changed.result()
        else:
            if not self._work(worker, changed):
                return
        _reloading.restart()

    def _worker(self, options: dict[str, Any]) -> DjangoWorker:
        alias = options["backend"]
        if alias not in task_backends or not isinstance(backend := task_backends[alias], Backend):
            raise CommandError(f"TASKS has no cronoq.django.Backend named {alias!r}")
        queues = set(options["queue"] or backend.queues or ["default"])
        if backend.queues and (unknown := queues - backend.queues):
            raise CommandError(f"not in QUEUES: {', '.join(sorted(unknown))}")
        if options["max_tasks"] is not None and options["max_tasks"] < 1:
            raise CommandError("--max-tasks must be at least 1")
        try:
            return DjangoWorker(
                backend,
                sorted(queues),
                slots=options["slots"],
                max_tasks=options["max_tasks"],
                drain_timeout=options["drain_timeout"],
                on_connect=self._connected if options["verbosity"] else lambda _: None,
            )
        except ValueError as error:
            raise CommandError(str(error)) from error

    def _work(self, worker: DjangoWorker, until: Future[None] | None) -> bool:
        try:
            return worker.run(until)
        except GaveUpError as error:
            raise CommandError(str(error)) from error

    def _connected(self, queue: str) -> None:
        self.stdout.write(f"Serving queue {queue!r}")
        self.stdout.flush()
