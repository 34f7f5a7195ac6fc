"""Turns `beat_schedule` into the server's schedules.

An occurrence is a small task that publishes its entry as beat would. Every run thus gets its own
Celery id, and routing, serializers and signals are Celery's.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Any

from celery import beat, schedules
from celery.app.defaults import DEFAULTS
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from cronoq import Permanent, Priority, Retryable, ScheduleSpec, TaskSpec
from cronoq.app import Cron
from cronoq.app._schedules import schedule_name

from ._broker import broker_of

logger = logging.getLogger("cronoq.celery")

_YEAR_S = 365 * 86_400


def _field(values: Iterable[int], count: int) -> str:
    ordered = sorted(values)
    return "*" if len(ordered) == count else ",".join(map(str, ordered))


class Beat:
    """The entries of an app's `beat_schedule`.

    Attributes:
        kind: The kind of their occurrences, which also marks the app's schedules in the server.
    """

    def __init__(self, app: Any) -> None:
        self._app = app
        self._scheduler = beat.Scheduler(app, lazy=True)
        self._scheduler.merge_inplace(app.conf.beat_schedule)
        self._entries: dict[str, Any] = self._scheduler.schedule
        is_default = app.conf.beat_scheduler == DEFAULTS["beat_scheduler"]
        self._uses_server = is_default and broker_of(app).options.schedules
        if self._uses_server and not _needs_no_cleanup(app):
            self._scheduler.install_default_entries(self._entries)
        self.kind = f"celery.beat:{app.main}"

    def _cron(self, name: str) -> Cron | None:
        """Subclasses may be due at any time, so only Celery's own two classes are converted."""
        schedule = self._entries[name].schedule
        if not self._uses_server or schedule.nowfun is not None:
            return None
        if type(schedule) is schedules.schedule and not schedule.relative:
            return Cron(every=schedule.run_every) if 1 <= schedule.seconds <= _YEAR_S else None
        zone = getattr(self._app.timezone, "key", None) or str(self._app.timezone)
        if type(schedule) is not schedules.crontab or not zone[0].isalpha():
            return None
        fields = (
            _field(schedule.minute, 60),
            _field(schedule.hour, 24),
            _field(schedule.day_of_month, 31),
            _field(schedule.month_of_year, 12),
            _field(schedule.day_of_week, 7),
        )
        both_days = "*" not in (fields[2], fields[4])
        return Cron(cron=" ".join(fields), tz=zone, both_days=both_days)

    def server_entries(self) -> list[str]:
        """Returns the names of the entries that the server runs."""
        return [name for name in self._entries if self._cron(name) is not None]

    def other_entries(self) -> list[str]:
        """Returns the names of the entries that need `celery beat`."""
        return [name for name in self._entries if self._cron(name) is None]

    def _queue(self, entry: Any) -> str:
        task = self._app.tasks.get(entry.task)
        options = {**(task._get_exec_options() if task else {}), **entry.options}
        route = self._app.amqp.router.route(options, entry.task, entry.args, entry.kwargs, task)
        return str((route.get("queue") or self._app.amqp.default_queue).name)

    def specs(self) -> Iterator[ScheduleSpec]:
        """Yields the schedule of each entry that the server runs."""
        for name, entry in self._entries.items():
            if (cron := self._cron(name)) is None:
                continue
            expires = entry.options.get("expires")
            template = TaskSpec(
                self.kind,
                name,
                pool=self._queue(entry),
                priority=Priority.CRITICAL,  # The published task waits its turn.
                expires_in=expires if isinstance(expires, int | float) and expires > 0 else None,
            )
            yield cron.spec(template, name=schedule_name(f"{self._app.main}:{name}"))

    def publish(self, name: str) -> str | None:
        """Handles an occurrence; returns the Celery id of the published task."""
        if name not in self._entries:
            raise Permanent(f"the worker's beat_schedule has no entry {name!r}")
        try:
            result = self._scheduler.apply_async(self._entries[name], advance=False)
        except beat.SchedulingError as error:
            is_outage = isinstance(error.__context__, OperationalError)
            raise (Retryable if is_outage else Permanent)(str(error)) from error
        return getattr(result, "id", None)


def _needs_no_cleanup(app: Any) -> bool:
    """Beat would add its daily cleanup even without a result backend."""
    return not app.conf.result_backend and not app.backend_cls


def skip_server_entries(sender: Any, **_: Any) -> None:
    """Keeps `celery beat` from publishing what the server's schedules publish."""
    try:
        skipped = set(Beat(sender.app).server_entries())
    except ImproperlyConfigured:  # The app uses another broker.
        return
    if not skipped:
        return
    logger.info("left to cronoq's schedules: %s", ", ".join(sorted(skipped)))
    apply_entry = sender.scheduler.apply_entry

    def apply_unless_skipped(entry: Any, producer: Any = None) -> None:
        if entry.name not in skipped:
            apply_entry(entry, producer=producer)

    sender.scheduler.apply_entry = apply_unless_skipped
