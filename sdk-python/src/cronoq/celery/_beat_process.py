"""Makes a `celery beat` process and the server's schedules run each entry once between them.

Celery's own scheduler reads only `beat_schedule`, so it skips each entry that the server is found
to have. Any other scheduler has its own store, in which entries are edited and disabled. It runs
unchanged and takes over all entries, as does a beat that may not read the server's schedules.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from typing import Any

from celery import beat
from celery.exceptions import ImproperlyConfigured

from cronoq._safe_logger import SafeLogger
from cronoq.errors import CronoqError, PermissionDeniedError
from cronoq.operations import ScheduleInfo

from ._broker import broker_of
from ._handover import RENAME
from ._marks import LOOKUP_S
from ._messages import warn_once
from ._outages import OUTAGES
from ._schedules import Beat

logger = SafeLogger("cronoq.celery")

_RENEW_EVERY_S = 60.0
_LOOK_EVERY_S = 1.0
_NOT_TOLD = "cannot tell the workers that this beat runs: %s"
_REMOVED = (
    "this beat has removed the server's schedules %s; any that belong to another app of the same "
    f"name no longer run, so {RENAME}"
)
_SAVED_AGAIN = (
    "a worker, perhaps of cronoq 0.5, has saved these schedules again; they are removed now, but "
    "an entry that was due just now may have run twice: %s"
)
_RUN_TWICE = (
    "these entries run twice, because a worker of cronoq 0.5 runs their schedules too: %s; upgrade "
    "it, or give this beat the transport option admin_token, with which it removes them"
)
_LAPSED = (
    "the server has forgotten that this beat runs, so entries that a worker has saved may run "
    "twice: set its store.keep_finished_s to at least 600, or give this beat the transport "
    "option admin_token"
)
_OWN_SCHEDULERS = (beat.Scheduler, beat.PersistentScheduler)


def coordinate_beat(sender: Any, **_: Any) -> None:
    """Receives `beat_init`, and returns when beat may publish."""
    try:
        broker_of(sender.app)
    except ImproperlyConfigured:  # The app uses another broker.
        return
    while True:
        try:
            _BeatProcess(sender).start()
        except OUTAGES as error:
            logger.warning("waiting for the server: %s", error)
            time.sleep(1)
        except CronoqError as error:
            # Celery logs a receiver's other exceptions and goes on, here to run entries twice.
            raise SystemExit(f"cronoq: beat cannot agree with the workers: {error}") from error
        else:
            return


class _BeatProcess:
    def __init__(self, service: Any) -> None:
        self._service = service
        self._broker = broker_of(service.app)
        self._beat = Beat(service.app)
        self._handover = self._beat.handover
        self._on_server: dict[str, ScheduleInfo] = {}
        self._reported: set[str] = set()

    def start(self) -> None:
        scheduler = self._service.scheduler
        if self._beat.uses_server and type(scheduler) in _OWN_SCHEDULERS:
            with contextlib.suppress(PermissionDeniedError):
                self._share(scheduler)
                return
        with contextlib.suppress(PermissionDeniedError):
            self._check_no_namesake()
        if names := self._take_over():
            logger.warning(_REMOVED, ", ".join(names))
        logger.info(
            "this beat runs all entries, and the server's schedules none; workers of cronoq 0.5 "
            "do not notice that, and need the transport option schedules: False"
        )
        for target in (self._renew, self._remove_saved_again):
            threading.Thread(target=target, name="cronoq-beat", daemon=True).start()

    def _check_no_namesake(self) -> None:
        if (names := self._beat.schedules_of_namesakes()) and not self._handover.is_recorded():
            raise SystemExit(
                "cronoq: this beat would stop the schedules of another app with its name "
                f"({', '.join(sorted(names))}): {RENAME}; if an earlier version of this app has "
                "saved them, remove them with `cronoq schedules remove`"
            )

    def _take_over(self) -> list[str]:
        """Returns the names of the schedules that it has removed."""
        try:
            return self._handover.record()
        except PermissionDeniedError:
            self._announce()
            return []

    def _announce(self) -> None:
        try:
            self._handover.announce(self._beat.queues())
        except OUTAGES:
            raise
        except CronoqError as error:  # The queues are full or lack pools, for occurrences too.
            logger.warning(_NOT_TOLD, error)

    def _renew(self) -> None:
        """An announcement lapses, and a record may be removed or be lost with a store in memory."""
        while not self._service._is_stopped.wait(_RENEW_EVERY_S):
            try:
                if self._handover.has_lapsed():
                    warn_once(_LAPSED)
                if names := self._take_over():
                    logger.warning(_SAVED_AGAIN, ", ".join(names))
                if names := self._handover.ignored_by_workers():
                    logger.warning(_RUN_TWICE, ", ".join(names))
            except CronoqError as error:
                logger.warning(_NOT_TOLD, error)

    def _remove_saved_again(self) -> None:
        """A worker of 0.5 ignores the record, and the server tells nobody of a new schedule."""
        while not self._service._is_stopped.wait(_LOOK_EVERY_S):
            try:
                # Without the record, another beat or an operator has just ended the takeover.
                if self._handover.is_overruled() and (names := self._handover.record()):
                    logger.warning(_SAVED_AGAIN, ", ".join(names))
            except PermissionDeniedError:
                return
            except CronoqError:  # `_renew` reports it.
                continue

    def _share(self, scheduler: Any) -> None:
        self._read_schedules()
        with contextlib.suppress(PermissionDeniedError):
            self._handover.withdraw()
        apply_entry = scheduler.apply_entry

        def apply_unless_on_server(entry: Any, producer: Any = None) -> None:
            # Each time, since a worker may save or remove the schedule while beat runs.
            try:
                self._read_schedules()
            except CronoqError as error:
                logger.warning("cannot read the schedules, using the last known ones: %s", error)
            if (info := self._on_server.get(self._beat.schedule_name(entry.name))) is None:
                apply_entry(entry, producer=producer)
            else:
                self._report(entry.name, info)

        scheduler.apply_entry = apply_unless_on_server

    def _read_schedules(self) -> None:
        listed = self._broker.admin_client.schedules()
        found = {
            info.name: info
            for info in listed
            if info.kind == self._beat.kind and not info.quarantined
        }
        if listed.unavailable_shards:
            found = self._on_server | found
        # The occurrences stand back while the announcement of an earlier beat holds.
        self._on_server = {} if found and self._handover.is_announced() else found

    def _has_same_call(self, name: str, info: ScheduleInfo) -> bool:
        try:
            stored = self._broker.admin_client.schedule(
                info.name, pool=info.pool, call_deadline=LOOKUP_S
            )
        except CronoqError:  # It is compared again when it is next due.
            return True
        return self._beat.has_same_call(name, stored.spec.template.tags or {})

    def _report(self, name: str, info: ScheduleInfo) -> None:
        if info.paused:
            level, remark = logging.WARNING, ", which is paused"
        elif info.pool != self._beat.queue_of(name):
            level, remark = logging.WARNING, f", which a worker has saved for the queue {info.pool}"
        elif not self._beat.has_same_times(name, info):
            level, remark = logging.WARNING, ", which a worker has saved with other times"
        elif not self._has_same_call(name, info):
            remark = ", which a worker has saved with another task, other arguments or options"
            level, remark = logging.WARNING, f"{remark}; if that is another app's, {RENAME}"
        else:
            level, remark = logging.INFO, ""
        line = f"{name} is left to the server's schedule {info.name}{remark}"
        if line not in self._reported:
            self._reported.add(line)
            logger.log(level, "%s", line)
