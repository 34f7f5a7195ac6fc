"""Syncs the schedules that a program declares to the server.

A schedule is saved only if it is missing or has changed, because older servers reset its catch-up
state on every save. An operator's pause is preserved.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import msgspec

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2
from cronoq.client import Client
from cronoq.errors import ScheduleUnknownError
from cronoq.spec import CatchUp, Fold, Gap, Overlap, Priority, ScheduleSpec, TaskSpec
from cronoq.transport._convert import fill_spec, read_spec

# The largest unit first, so that 60 minutes are an hour.
_INTERVALS = (
    (86400, 1, "0 0 * * *"),
    (3600, 24, "0 */{} * * *"),
    (60, 60, "*/{} * * * *"),
    (1, 60, "*/{} * * * * *"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cron:
    """The schedule of a task function: the option `schedule` of `App.task`.

    Attributes:
        cron: Five fields, or six with leading seconds, or an alias such as `@hourly`.
        tz: IANA time zone.
        args: Positional arguments of each call.
        kwargs: Keyword arguments of each call.
        name: Unique within a shard; the task function's kind when empty.
        overlap: What happens if the previous occurrence has not ended.
        gap: Local times that do not exist.
        fold: Local times that come twice.
        catch_up: Occurrences that were missed.
    """

    cron: str
    tz: str = "UTC"
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    name: str = ""
    overlap: Overlap = Overlap.SKIP
    gap: Gap = Gap.RUN_AFTER
    fold: Fold = Fold.FIRST
    catch_up: CatchUp = CatchUp.LATEST

    def spec(self, template: TaskSpec) -> ScheduleSpec:
        """Returns the whole schedule, with nothing left to defaults."""
        if template.priority is None:
            template = msgspec.structs.replace(template, priority=Priority.NORMAL)
        return ScheduleSpec(
            name=self.name or template.kind,
            cron=self.cron,
            template=template,
            tz=self.tz,
            overlap=self.overlap,
            gap=self.gap,
            fold=self.fold,
            catch_up=self.catch_up,
        )


def as_cron(schedule: object, kind: str) -> Cron:
    """Converts the `schedule` option of a task function.

    Raises:
        TypeError: It is no expression, `Cron` or interval.
        ValueError: No cron expression has that interval.
    """
    if isinstance(schedule, Cron):
        return schedule
    if isinstance(schedule, str):
        return Cron(cron=schedule)
    if not isinstance(schedule, timedelta):
        raise TypeError(
            f"task {kind!r}: schedule: expected a cron expression, a Cron or a timedelta, "
            f"got {schedule!r}"
        )
    for unit_s, units_per_cycle, pattern in _INTERVALS:
        count, rest = divmod(schedule, timedelta(seconds=unit_s))
        if count > 0 and not rest and units_per_cycle % count == 0:
            return Cron(cron=pattern.format(count))
    raise ValueError(
        f"task {kind!r}: schedule: the interval {schedule} does not divide a minute, an hour or a "
        "day into whole seconds, minutes or hours; give a cron expression"
    )


async def put_if_new(client: Client, spec: ScheduleSpec) -> bool:
    """Saves a schedule unless the server has an identical one.

    Returns:
        Whether it was saved.

    Raises:
        CronoqError: As `Client.put_schedule`.
    """
    try:
        there = (await client.schedule(spec.name)).spec
    except ScheduleUnknownError:
        await client.put_schedule(spec)
        return True
    if _says_the_same(spec, there, client.options.codec):
        return False
    await client.put_schedule(msgspec.structs.replace(spec, paused=there.paused))
    return True


def _says_the_same(wanted: ScheduleSpec, there: ScheduleSpec, codec: Codec) -> bool:
    for name in ("cron", "tz", "overlap", "gap", "fold", "catch_up"):
        if getattr(wanted, name) != getattr(there, name):
            return False
    message = task_pb2.TaskSpec()
    fill_spec(message, wanted.template, codec)
    template = read_spec(message)
    # What the caller leaves open here, the server or the caller's credential decides.
    for name in ("pool", "on_miss", "tenant"):
        if not getattr(template, name):
            known = getattr(there.template, name)
            template = msgspec.structs.replace(template, **{name: known})
    retry = template.retry
    if retry and retry.jitter is None and there.template.retry and there.template.retry.jitter:
        # That is how older servers and SDKs store a jitter that was left to the pool.
        retry = msgspec.structs.replace(retry, jitter=True)
        template = msgspec.structs.replace(template, retry=retry)
    return template == there.template
