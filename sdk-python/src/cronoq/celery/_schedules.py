"""Turns `beat_schedule` into the server's schedules.

An occurrence is a small task that publishes its entry as beat would. Every run thus gets its own
Celery id, and routing, serializers and signals are Celery's.
"""

from __future__ import annotations

import calendar
import contextlib
import functools
import hashlib
import json
import uuid
from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from zoneinfo import ZoneInfo

from celery import beat, schedules
from celery.app.defaults import DEFAULTS
from kombu.exceptions import OperationalError

from cronoq import Attempt, Cancel, Client, Permanent, Priority, Retryable, ScheduleSpec, TaskSpec
from cronoq._safe_logger import SafeLogger
from cronoq.app import Cron
from cronoq.app._schedule_watch import ScheduleWatch
from cronoq.app._schedules import schedule_name
from cronoq.errors import PermissionDeniedError, ScheduleUnknownError
from cronoq.operations import ScheduleInfo
from cronoq.options import seconds

from ._broker import broker_of
from ._handover import RENAME, Handover
from ._marks import is_key_taken
from ._messages import warn_once
from ._outages import while_leased
from ._publishing import first_key
from ._queues import named_queues, queue_of_route
from ._stored_entries import DISABLED, StoredEntry, stored_entries

logger = SafeLogger("cronoq.celery")

_YEAR_S = 365 * 86_400
_LEAP_YEAR = 2000
# These tags of a schedule tell apps with one name apart.
TASK_TAG = "celery_task"
DEFAULT_QUEUE_TAG = "celery_default_queue"
_CALL_TAG = "celery_call"


def _call_digest(entry: Any) -> str:
    """Of what JSON lacks only the type counts, since each import may make another time or id."""
    call = [entry.args or [], entry.kwargs or {}, entry.options or {}]
    try:
        text = json.dumps(call, sort_keys=True, default=lambda value: type(value).__name__)
    except TypeError, ValueError:  # such as keys that have no order
        text = ""
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def _field(values: Iterable[int], count: int) -> str:
    ordered = sorted(values)
    return "*" if len(ordered) == count else ",".join(map(str, ordered))


def _ever_fires(crontab: Any) -> bool:
    """False for an empty field, or a date such as 31 February."""
    return bool(crontab.minute and crontab.hour and crontab.day_of_week) and any(
        day <= calendar.monthrange(_LEAP_YEAR, month)[1]
        for month in crontab.month_of_year
        for day in crontab.day_of_month
    )


def _is_zone_name(zone: str) -> bool:
    """The text of a fixed offset or of dateutil's zones, such as `UTC+08:00`, is none."""
    try:
        ZoneInfo(zone)
    except KeyError, ValueError, OSError:
        return False
    return True


class _Publisher(beat.Scheduler):
    """Keeps the outcome of `apply_entry`, which Sentry wraps and which only logs an error."""

    result: Any = None
    error: Exception | None = None

    def apply_async(self, *arguments: Any, **options: Any) -> Any:
        try:
            self.result = super().apply_async(*arguments, **options)
        except beat.SchedulingError as error:
            self.error = error
        return self.result


class Beat:
    """The entries of an app's `beat_schedule`.

    Attributes:
        kind: The kind of their occurrences, which also marks the app's schedules in the server.
        handover: Tells whether a `celery beat` runs them instead.
        uses_server: False if the settings leave all of them to `celery beat`.
        unsaved: The schedules that the worker has not saved at its start, and has said why.
    """

    def __init__(self, app: Any) -> None:
        self._app = app
        self._broker = broker_of(app)
        scheduler = beat.Scheduler(app, lazy=True)
        self._foreign: list[str] = []
        for name, fields in app.conf.beat_schedule.items():
            try:
                scheduler.update_from_dict({name: dict(fields)})
            except TypeError, AttributeError:
                # Other schedulers have further fields, such as `enabled`, or text as a schedule.
                self._foreign.append(name)
        self._entries: dict[str, Any] = scheduler.schedule
        is_default = app.conf.beat_scheduler == DEFAULTS["beat_scheduler"]
        self.uses_server = is_default and self._broker.options.schedules
        if self.uses_server and not _needs_no_cleanup(app):
            scheduler.install_default_entries(app.conf.beat_schedule)
        # Now, since publishing an entry adds to its options.
        self._tags = {
            name: {
                TASK_TAG: entry.task,
                DEFAULT_QUEUE_TAG: app.conf.task_default_queue,
                _CALL_TAG: _call_digest(entry),
            }
            for name, entry in self._entries.items()
        }
        self.handover = Handover(app)
        self.kind = self.handover.kind
        self.unsaved: set[str] = set()

    def schedule_name(self, name: str) -> str:
        """Returns the name of an entry's schedule in the server."""
        return schedule_name(f"{self._app.main}:{name}")

    def _cron(self, name: str) -> Cron | None:
        """Subclasses may be due at any time, so only Celery's own two classes are converted."""
        schedule = self._entries[name].schedule
        if not self.uses_server or getattr(schedule, "nowfun", None) is not None:
            return None
        if type(schedule) is schedules.schedule and not schedule.relative:
            return Cron(every=schedule.run_every) if 1 <= schedule.seconds <= _YEAR_S else None
        zone = getattr(self._app.timezone, "key", None) or str(self._app.timezone)
        if type(schedule) is not schedules.crontab or not _is_zone_name(zone):
            return None
        if not _ever_fires(schedule):
            return None  # The server would refuse it.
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
        return [name for name in self._entries if self._cron(name) is None] + self._foreign

    def has_same_times(self, name: str, info: ScheduleInfo) -> bool:
        """Whether a schedule in the server is due when this process's entry is."""
        if name not in self._entries or (cron := self._cron(name)) is None:
            return False
        is_same_interval = abs(seconds(cron.every or 0) - info.every_s) < 0.001
        return is_same_interval and (not cron.cron or (cron.cron, cron.tz) == (info.cron, info.tz))

    def has_same_call(self, name: str, tags: Mapping[str, str]) -> bool:
        """Whether a schedule's or an occurrence's tags fit this process's entry; 0.5 saves none."""
        return all(tags.get(tag, own) == own for tag, own in self._tags.get(name, {}).items())

    def queues(self) -> set[str]:
        """Returns the queues of the entries."""
        return set(map(self._queue, self._entries.values()))

    def queue_of(self, name: str) -> str | None:
        """Returns the queue of an entry; None if this process does not have the entry."""
        return self._queue(self._entries[name]) if name in self._entries else None

    def _queue(self, entry: Any) -> str:
        task = self._app.tasks.get(entry.task)
        options = {**(task._get_exec_options() if task else {}), **entry.options}
        route = self._app.amqp.router.route(options, entry.task, entry.args, entry.kwargs, task)
        return queue_of_route(self._app, route)

    def specs(self) -> Iterator[ScheduleSpec]:
        """Yields the schedule of each entry that the server runs."""
        for name, entry in self._entries.items():
            if (cron := self._cron(name)) is None:
                continue
            if self._app.conf.beat_schedule.get(name, {}).get("last_run_at"):
                warn_once(f"the server ignores last_run_at of the entry {name}")
            expires = entry.options.get("expires")
            template = TaskSpec(
                self.kind,
                name,
                pool=self._queue(entry),
                priority=Priority.CRITICAL,  # The published task waits its turn.
                skip_kind_defaults=True,
                tags=self._tags[name],
                expires_in=expires if isinstance(expires, int | float) and expires > 0 else None,
            )
            yield cron.spec(template, name=self.schedule_name(name))

    def watch(self) -> ScheduleWatch:
        """Returns what reports an entry that another process takes from this worker."""
        options = self._broker.options
        access = self._broker.connect_options(options.admin_token)
        connect = functools.partial(Client, **access, deadline=options.timeout)
        takeover = self.handover.name, self.handover.notice
        specs = [spec for spec in self.specs() if spec.name not in self.unsaved]
        return ScheduleWatch(connect, specs, RENAME, takeover)

    def schedules_of_namesakes(self) -> set[str]:
        """Returns the schedules of apps with this name, but with other queues."""
        client, own = self._broker.admin_client, self._app.conf.task_default_queue
        queues, names = named_queues(self._app) | self.queues(), set()
        for info in client.schedules():
            if info.kind == self.kind and info.pool not in queues:
                with contextlib.suppress(ScheduleUnknownError):
                    tags = client.schedule(info.name, pool=info.pool).spec.template.tags or {}
                    if tags.get(DEFAULT_QUEUE_TAG, own) != own:
                        names.add(info.name)
        return names

    def run_occurrence(self, attempt: Attempt) -> str | None:
        """Publishes an entry, unless beat does; returns the Celery id of the published task."""
        name = attempt._host.codec.decode(attempt.payload, "", str)
        if while_leased(self._is_left_to_beat):
            warn_once(
                f"this worker leaves the entry {name} to a `celery beat` of {self._app.main}; if "
                f"that beat is another app's, the entry does not run, so {RENAME}"
            )
            raise Cancel("`celery beat` runs this entry")
        if name not in self._entries:
            raise Permanent(
                f"the worker's beat_schedule has no entry {name!r}; if it is gone for good, "
                f"run `cronoq schedules remove {self.schedule_name(name)}`"
            )
        for stored in stored_entries(self._app, name):
            if notice := self._notice(stored):
                warn_once(notice)
            if stored.hindrance:
                raise Cancel(f"the entry {stored.hindrance} in {stored.scheduler}")
        task_id = _occurrence_id(attempt)
        client = self._broker.client
        if attempt.number > 1 and while_leased(lambda: is_key_taken(client, first_key(task_id))):
            return task_id
        self._warn_of_lost_runs(name, attempt)
        entry = self._entries[name]
        options = {"task_id": task_id, **entry.options}
        options["headers"] = dict(options.get("headers") or {})  # Beat and Sentry add to them.
        publisher = _Publisher(self._app, lazy=True)
        publisher.apply_entry(beat.ScheduleEntry(**{**dict(entry), "options": options}))
        if (error := publisher.error) is not None:
            may_pass = isinstance(error.__context__, OperationalError)
            raise (Retryable if may_pass else Permanent)(str(error)) from error
        return getattr(publisher.result, "id", None)

    def return_occurrence(self, attempt: Attempt) -> str:
        """Passes another app's occurrence to that app's default queue; only it can publish that."""
        queue = attempt.tags.get(DEFAULT_QUEUE_TAG, attempt.pool)
        if queue == attempt.pool:
            raise Permanent(
                f"{self._app.main} cannot publish an entry of another app: give that app a default "
                "queue of its own, or the transport option `schedules: False` and `celery beat`"
            )
        own = while_leased(lambda: self._broker.client.detail(attempt.task_id)).spec
        entry = hashlib.sha256(attempt.kind.encode() + attempt.payload).hexdigest()[:16]
        spec = TaskSpec(
            attempt.kind,
            attempt._host.codec.decode(attempt.payload, "", str),
            pool=queue,
            key=f"celery.returned:{_occurrence_id(attempt)}",
            priority=Priority.CRITICAL,
            skip_kind_defaults=True,
            tags=dict(attempt.tags),
            expires_in=own.expires_in,
            sequence=f"celery.returned:{entry}",
            supersede="waiting",  # While that app is down, one occurrence waits.
        )
        return f"passed on as task {while_leased(lambda: self._broker.client.submit(spec)).id}"

    def _warn_of_lost_runs(self, name: str, attempt: Attempt) -> None:
        if not self.has_same_call(name, attempt.tags):
            logger.warning(
                "the entry %s runs as this worker declares it, and not as another has saved it for "
                "%s; unless a deploy is under way, %s",
                name,
                attempt.tags.get(TASK_TAG),
                RENAME,
            )
        task = while_leased(lambda: self._broker.client.get(attempt.task_id))
        since = task.created_at and task.created_at.astimezone(self._app.timezone)
        if since and self._entries[name].schedule.is_due(since).is_due:
            logger.warning(
                "the entry %s has waited for a worker since %s, and runs once for all the times "
                "that it was due meanwhile",
                name,
                since,
            )

    def stored_notices(self) -> list[str]:
        """Says where the server departs from the database of a beat that has not taken over."""
        notices = map(self._notice, stored_entries(self._app)) if self.uses_server else ()
        return sorted(filter(None, notices))

    def _notice(self, stored: StoredEntry) -> str | None:
        name, scheduler = stored.name, stored.scheduler
        if name not in self._entries:
            if stored.hindrance == DISABLED or name in (*self._foreign, "celery.backend_cleanup"):
                return None
            return f"{name} is only in {scheduler}: run `celery beat` for it"
        if stored.hindrance:
            return f"the server does not run {name}, which {stored.hindrance} in {scheduler}"
        if edits := stored.edits(self._entries[name]):
            return (
                f"{name} runs as beat_schedule says, to which beat would reset it at its start; "
                f"{scheduler} differs in: {', '.join(edits)}"
            )
        return None

    def _is_left_to_beat(self) -> bool:
        if self.handover.is_announced_anew():
            with contextlib.suppress(PermissionDeniedError):
                self.handover.record()
                logger.warning("%s", self.handover.notice)
            return True
        return self.handover.is_announced() or self.handover.is_recorded()


def _occurrence_id(attempt: Attempt) -> str:
    """The same in each attempt, in case one has published and was lost before its report."""
    return str(uuid.uuid5(uuid.NAMESPACE_OID, f"{attempt.key}/{attempt.task_id}"))


def _needs_no_cleanup(app: Any) -> bool:
    """Beat would add its daily cleanup even without a result backend."""
    return not app.conf.result_backend and not app.backend_cls
