"""Reads the entries that django-celery-beat or RedBeat has stored.

Until such a beat has first started and taken over, the server runs `beat_schedule`. An entry that
is switched off in the scheduler's database must not run meanwhile. Other edits are only reported:
at its start, each of the two resets an entry's task, times and arguments to `beat_schedule`.
"""

from __future__ import annotations

import concurrent.futures
import importlib
import importlib.util
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from celery import schedules
from kombu.utils import json

from ._messages import warn_once

DISABLED = "is disabled"
_READ_S = 10.0
_CRONTAB_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
_Row = tuple[str, str, dict[str, Any]]


class StoredEntry(NamedTuple):
    """An entry in a scheduler's database.

    Attributes:
        scheduler: The scheduler's name.
        name: The entry's name.
        hindrance: Why the server must not run it now, such as "is disabled"; empty if it may.
        fields: Its task, times and arguments.
    """

    scheduler: str
    name: str
    hindrance: str
    fields: dict[str, Any]

    def edits(self, entry: Any) -> list[str]:
        """Returns the fields in which it differs from an entry of `beat_schedule`."""
        try:
            declared = _fields(entry.task, entry.schedule, entry.args, entry.kwargs)
        except TypeError:  # Its arguments need another serializer, so no scheduler stores them.
            return []
        return [name for name, value in declared.items() if self.fields[name] != value]


def stored_entries(app: Any, name: str | None = None) -> list[StoredEntry]:
    """Returns all entries, or those with a name. Warns of a database that cannot be read."""
    readers: dict[str, Callable[[Any, str | None], Iterator[_Row]]] = {}
    if "django_celery_beat.models" in sys.modules:
        readers["django-celery-beat"] = _in_django
    if app.conf.get("redbeat_redis_url") and importlib.util.find_spec("redbeat"):
        readers["RedBeat"] = _in_redbeat
    found: list[StoredEntry] = []
    for scheduler, read in readers.items():
        try:
            found += (StoredEntry(scheduler, *row) for row in _in_time(read(app, name)))
        except Exception as error:  # noqa: BLE001 - a project may have dropped the database
            warn_once(f"cannot read the entries of {scheduler}, which are ignored: {error!r}")
    return found


def _in_time(rows: Iterator[_Row]) -> list[_Row]:
    """Reads in a thread, since RedBeat's client has no timeout and may retry for ever."""
    outcome = concurrent.futures.Future[list[_Row]]()

    def read() -> None:
        try:
            outcome.set_result(list(rows))
        except Exception as error:  # noqa: BLE001 - raised by `result`
            outcome.set_exception(error)

    threading.Thread(target=read, name="cronoq-beat-entries", daemon=True).start()
    return outcome.result(_READ_S)


def _in_django(_app: Any, name: str | None) -> Iterator[_Row]:
    rows = sys.modules["django_celery_beat.models"].PeriodicTask.objects
    now = importlib.import_module("django.utils.timezone").now()
    try:
        for row in rows.all() if name is None else rows.filter(name=name):
            hindrances = {
                DISABLED: not row.enabled,
                "has expired": row.expires and row.expires <= now,
                "has not reached its start time": row.start_time and now < row.start_time,
                "is a one-off task": row.one_off,
            }
            hindrance = next((text for text, holds in hindrances.items() if holds), "")
            try:
                arguments = json.loads(row.args or "[]"), json.loads(row.kwargs or "{}")
                fields = _fields(row.task, row.schedule, *arguments)
            except ValueError, TypeError, AttributeError:  # One invalid row hides no other.
                fields = dict.fromkeys(("task", "times", "arguments"))
            yield row.name, hindrance, fields
    finally:
        sys.modules["django.db"].connections.close_all()  # those of this thread


def _in_redbeat(app: Any, name: str | None) -> Iterator[_Row]:
    redbeat = importlib.import_module("redbeat.schedulers")
    conf, redis = redbeat.ensure_conf(app), redbeat.get_redis(app)
    for key in redis.zrange(conf.schedule_key, 0, -1) if name is None else [conf.key_prefix + name]:
        try:
            entry = redbeat.RedBeatSchedulerEntry.from_key(key, app=app)
        except KeyError:
            continue
        fields = _fields(entry.task, entry.schedule, entry.args, entry.kwargs)
        yield entry.name, "" if entry.enabled else DISABLED, fields


def _fields(task: str, schedule: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    times: Any = getattr(schedule, "run_every", None)
    if isinstance(schedule, schedules.crontab):
        times = [getattr(schedule, field) for field in _CRONTAB_FIELDS]
    arguments = json.loads(json.dumps([args or [], kwargs or {}]))
    return {"task": task, "times": times, "arguments": arguments}
