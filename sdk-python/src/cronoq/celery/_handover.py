"""Records in the server that a `celery beat` runs all of an app's entries, so that no worker does.

The record is a paused schedule. It outlives beat, because a restarted beat catches up on what it
has missed, and because an entry that is disabled in beat's database must stay so meanwhile.

Saving it takes an admin's token. A beat without one announces itself with a mark every few minutes
instead. Occurrences look for that mark, and a worker with the token then saves the record.
"""

from __future__ import annotations

import time
from typing import Any

from cronoq import ScheduleSpec, TaskFilter, TaskSpec, TaskStatus
from cronoq.app._schedules import schedule_name
from cronoq.errors import (
    DeadlineError,
    KeyAmbiguousError,
    PermissionDeniedError,
    ScheduleUnknownError,
    UnavailableError,
)

from ._broker import broker_of
from ._marks import LOOKUP_S, MARK_KIND, Holder, is_key_taken, leave_marks
from ._queues import named_queues

_PERIOD_S = 300
OCCURRENCE_PREFIX = "celery.beat:"
RENAME = "give each app its own name, as in Celery('name')"


def _period() -> int:
    return int(time.time() // _PERIOD_S)


class Handover:
    """The handover of an app's entries from the server's schedules to `celery beat`.

    Attributes:
        kind: The kind of the app's occurrences, which also marks its schedules in the server.
        name: The name of the schedule that records the handover.
    """

    def __init__(self, app: Any) -> None:
        self._app = app
        self._broker = broker_of(app)
        self._first_period = _period()
        self._announced: int | None = None  # The period of the latest mark.
        # For each pool, the id of the latest mark, and that up to which occurrences are checked.
        self._marks: dict[str, int] = {}
        self._looked_to: dict[str, int] = {}
        self.kind = f"{OCCURRENCE_PREFIX}{app.main}"
        self.name = schedule_name(f"{app.main}:left-to-celery-beat")

    @property
    def notice(self) -> str:
        """Says who runs the entries, and how to change that."""
        return (
            "`celery beat` has taken over beat_schedule, so its entries run only while beat does; "
            f"to do without beat, stop it, run `cronoq schedules remove {self.name}` and restart "
            f"a worker; if that beat is another app's, also {RENAME}"
        )

    def is_recorded(self) -> bool:
        """False also for a token that may not read schedules, and if the record's shard is down."""
        client = self._broker.admin_client
        try:
            try:
                client.schedule(self.name, call_deadline=LOOKUP_S)
            except UnavailableError, DeadlineError, KeyAmbiguousError:
                return any(info.name == self.name for info in client.schedules())
        except ScheduleUnknownError, PermissionDeniedError:
            return False
        return True

    def is_overruled(self) -> bool:
        """Whether the server has schedules of the app although it has the record."""
        listed = self._broker.admin_client.schedules()
        has_record = any(info.name == self.name for info in listed)
        return has_record and any(info.kind == self.kind for info in listed)

    def record(self) -> list[str]:
        """Saves the record, then removes the app's schedules; raises `PermissionDeniedError`.

        A starting worker saves schedules, then looks for the record. Whichever of the two comes
        second therefore removes them.

        Returns:
            The names of the removed schedules.
        """
        client = self._broker.admin_client
        if not self.is_recorded():
            template = TaskSpec(MARK_KIND, self.notice, pool=client.pools()[0].name)
            client.put_schedule(
                ScheduleSpec(name=self.name, cron="@yearly", template=template, paused=True)
            )
        own = [info for info in client.schedules() if info.kind == self.kind]
        for info in own:
            client.remove_schedule(info.name, pool=info.pool)
        return [info.name for info in own]

    def withdraw(self) -> None:
        """Lets the next worker that starts save schedules again."""
        client = self._broker.admin_client
        for info in client.schedules():
            if info.name == self.name:
                client.remove_schedule(info.name, pool=info.pool)

    def _key(self, period: int) -> str:
        return f"{self.name}@{period}"

    def announce(self, queues: set[str]) -> None:
        """Says that beat runs now, which holds for five to ten minutes."""
        pools = sorted(queues | named_queues(self._app))
        marks: list[Holder] = []
        period = _period()
        key = self._key(period)
        leave_marks(self._broker.client, [key], pools, "celery beat runs", retain=marks.extend)
        self._marks = {mark.pool: mark.id for mark in marks}
        self._looked_to = self._marks | self._looked_to
        self._announced = period

    def has_lapsed(self) -> bool:
        """Whether the server has forgotten this process's announcement while it should hold."""
        should_hold = self._announced is not None and self._announced >= _period() - 1
        return should_hold and not self.is_announced()

    def ignored_by_workers(self) -> list[str]:
        """Returns the schedules whose occurrences have lately run in spite of `announce`.

        A worker of 0.5 runs them, where later ones cancel them. Without an admin's token only the
        tasks show that. The ids of the marks spare the server a search of all its history.
        """
        names = set()
        for pool, after in self._looked_to.items():
            looked_to = max(after, self._marks.get(pool, 0))
            wanted = TaskFilter(pools=[pool], kinds=[self.kind])
            for task in self._broker.client.list(wanted, after=after):
                if task.status is TaskStatus.SUCCEEDED:
                    names.add(task.schedule)
                elif not task.status.is_terminal:
                    looked_to = min(looked_to, task.id - 1)
            self._looked_to[pool] = looked_to
        return sorted(filter(None, names))

    def is_announced(self) -> bool:
        """Whether a beat has announced itself lately."""
        now = _period()
        return any(is_key_taken(self._broker.client, self._key(each)) for each in (now, now - 1))

    def is_announced_anew(self) -> bool:
        """Whether that was after this process started, and so not by a beat stopped before it."""
        now = _period()
        return now > self._first_period and is_key_taken(self._broker.client, self._key(now))
