"""Syncs the schedules that a program declares to the server.

A schedule is saved only if it is missing or has changed, because older servers reset its catch-up
state on every save. An operator's pause is preserved.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import msgspec

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2
from cronoq._safe_logger import SafeLogger
from cronoq._zones import warn_of_plain_fold, zone_name
from cronoq.client import Client
from cronoq.errors import PermissionDeniedError, ScheduleUnknownError, UnsupportedError
from cronoq.operations import ScheduleInfo
from cronoq.options import Seconds, seconds
from cronoq.spec import CatchUp, Fold, Gap, MissPolicy, Overlap, Priority, ScheduleSpec, TaskSpec
from cronoq.transport._convert import fill_spec, read_template
from cronoq.worker._group import until_available

from ._reused_arguments import DeclaredArguments

logger = SafeLogger("cronoq.worker")

_NAME_MAX = 64
_SHARD_POLL_S = 2.0
_DEFAULT_POOL = "default"
# The largest unit first, so that 60 minutes are an hour.
_INTERVALS = (
    (86400, 1, "0 0 * * *"),
    (3600, 24, "0 */{} * * *"),
    (60, 60, "*/{} * * * *"),
    (1, 60, "*/{} * * * * *"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cron(DeclaredArguments):
    """The schedule of a task function: the option `schedule` of `App.task`.

    Attributes:
        cron: Five fields, or six with leading seconds, or an alias such as `@hourly`.
        tz: IANA time zone of `cron`, or of an interval of whole days; a `ZoneInfo` works too.
        args: Positional arguments of each call.
        kwargs: Keyword arguments of each call.
        name: Unique within a shard; the task function's kind when empty.
        overlap: What happens if the previous occurrence has not ended.
        gap: Local times that do not exist.
        fold: Local times that come twice.
        catch_up: Occurrences that were missed.
        every: Interval between occurrences instead of `cron`, at least a second.
        start_at: No occurrence is before this instant; with `every`, the first is at it.
        end_at: No occurrence is after this instant.
        jitter: Each occurrence is delayed by up to this time, less than the interval.
        both_days: Whether a day must match both day fields of `cron`, instead of either.
    """

    cron: str = ""
    tz: str = "UTC"
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    name: str = ""
    overlap: Overlap = Overlap.SKIP
    gap: Gap = Gap.RUN_AFTER
    fold: Fold = Fold.FIRST
    catch_up: CatchUp = CatchUp.LATEST
    every: Seconds | None = None
    start_at: datetime | None = None
    end_at: datetime | None = None
    jitter: Seconds | None = None
    both_days: bool = False

    def __post_init__(self) -> None:
        if bool(self.cron) == (self.every is not None):
            raise ValueError("schedule: give either a cron expression or `every`")
        if self.every is not None and not seconds(self.every) >= 1:
            raise ValueError(f"schedule: the interval must be at least a second, got {self.every}")
        object.__setattr__(self, "tz", zone_name(self.tz))
        warn_of_plain_fold(self.fold)
        self._note_arguments(self.args, self.kwargs)

    def spec(self, template: TaskSpec, *, name: str = "") -> ScheduleSpec:
        """Returns the whole schedule, with nothing left to defaults but those of its kind."""
        if template.priority is None and template.skip_kind_defaults:
            template = msgspec.structs.replace(template, priority=Priority.NORMAL)
        return ScheduleSpec(
            name=name or self.name or template.kind,
            cron=self.cron,
            template=template,
            tz=self.tz,
            overlap=self.overlap,
            gap=self.gap,
            fold=self.fold,
            catch_up=self.catch_up,
            every=self.every,
            start_at=self.start_at,
            end_at=self.end_at,
            jitter=self.jitter,
            both_days=self.both_days,
        )


def as_cron(schedule: object, kind: str) -> Cron:
    """Converts the `schedule` option of a task function.

    Raises:
        TypeError: It is not an expression, `Cron` or interval.
        ValueError: The interval is below a second.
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
    # These stay aligned to the clock, and work with every server.
    for unit_s, units_per_cycle, pattern in _INTERVALS:
        count, rest = divmod(schedule, timedelta(seconds=unit_s))
        if count > 0 and not rest and units_per_cycle % count == 0:
            return Cron(cron=pattern.format(count))
    return Cron(every=schedule)


def schedule_name(wanted: str) -> str:
    """Makes a valid name of any string; a hash keeps changed ones apart."""
    name = re.sub(r"[^A-Za-z0-9_.:-]+", "-", wanted)
    if name == wanted and len(name) <= _NAME_MAX:
        return name
    return f"{name[: _NAME_MAX - 9].rstrip('-')}-{hashlib.sha256(wanted.encode()).hexdigest()[:8]}"


class SyncPostponedError(Exception):
    """The rest of a sync needs a shard that is down; see `finish_sync`."""


async def sync_schedules(
    client: Client, specs: Sequence[ScheduleSpec], is_own: Callable[[ScheduleInfo], bool]
) -> int:
    """Saves these schedules and removes the program's others; returns how many were saved.

    Raises:
        SyncPostponedError: Only those that were found are updated. The missing shard may have the
            others, or the mark that `celery beat` runs them, so new ones could run twice.
    """
    ready = specs
    if specs and (listed := await client.schedules()).unavailable_shards:
        found = {(info.name, info.pool) for info in listed}
        ready = [spec for spec in specs if (spec.name, spec.template.pool) in found]
    saved = sum([await put_if_new(client, spec) for spec in ready])
    if len(ready) < len(specs):
        raise SyncPostponedError
    declared = {spec.name for spec in specs}
    for info in await client.schedules():
        if is_own(info) and info.name not in declared:
            await client.remove_schedule(info.name, pool=info.pool)
            logger.info("removed the schedule %r, which is no longer declared", info.name)
    return saved


async def finish_sync(connect: Callable[[], Client], sync: Callable[[], Awaitable[int]]) -> None:
    """Repeats a postponed sync once all shards answer; a refusal is only logged."""
    logger.warning("a shard is down: schedules are added and removed once it returns")
    try:
        async with connect() as client:
            while True:
                await asyncio.sleep(_SHARD_POLL_S)
                if not (await until_available(client.pools)).unavailable_shards:
                    with contextlib.suppress(SyncPostponedError):
                        await sync()
                        return
    except Exception:
        logger.exception("the schedules are not saved")


async def put_if_new(
    client: Client, spec: ScheduleSpec, *, pool: str | None = None, is_from_worker: bool = False
) -> bool:
    """Saves a schedule unless the server has an identical one.

    With `pool`, it is only looked for there, so that no other shard has to answer. With
    `is_from_worker`, an interval that the schedule had before gets its anchor back.

    Returns:
        Whether it was saved.

    Raises:
        CronoqError: As `Client.put_schedule`.
    """
    try:
        there = (await client.schedule(spec.name, pool=pool)).spec
    except ScheduleUnknownError:
        await client.put_schedule(spec)
        return True
    codec, is_chain = client.options.codec, spec.overlap == Overlap.QUEUE_ON_SUCCESS
    spec = msgspec.structs.replace(spec, paused=there.paused)
    if not (
        says_the_same(spec, there, codec, in_any_order=is_chain)
        and await _has_same_pool(client, spec, there)
        and (is_chain or await _gets_same_defaults(client, spec.template, there.template))
    ):
        await client._put_schedule(spec, client._ends_at(None), is_from_worker=is_from_worker)
    elif is_chain and not (
        says_the_same(spec, there, codec)
        and await _gets_same_defaults(client, spec.template, there.template)
    ):
        # A restart reorders a set and encrypts anew, and an upgrade adds the kind's defaults.
        # That must not resume a stopped chain. It is still saved, since it may be a real change.
        await client._refresh_schedule(spec)
    elif _unsets_jitter(spec.template, there.template) and await _has_kinds(client, there.template):
        # An upgrade can look like this edit, so a stopped chain stays stopped. Older servers may
        # store True again, and would resume it at every start.
        try:
            await client._refresh_schedule(spec)
        except PermissionDeniedError as error:  # An unchanged program needs no right to put it.
            logger.warning("schedule %r keeps its stored retry jitter: %s", spec.name, error)
            return False
    else:
        return False
    return True


async def _has_same_pool(client: Client, wanted: ScheduleSpec, there: ScheduleSpec) -> bool:
    """A template without a pool means the server's only pool, or else the one named `default`."""
    stored_pool = there.template.pool
    if stored_pool == (wanted.template.pool or _DEFAULT_POOL):
        return True
    return not wanted.template.pool and [pool.name for pool in await client.pools()] == [
        stored_pool
    ]


async def _gets_same_defaults(client: Client, wanted: TaskSpec, there: TaskSpec) -> bool:
    """On a server without kinds, no schedule gets defaults, whatever it asks for."""
    if wanted.skip_kind_defaults == there.skip_kind_defaults and (
        wanted.skip_kind_defaults or wanted.priority == there.priority
    ):
        return True
    return not await _has_kinds(client, there)


async def _has_kinds(client: Client, there: TaskSpec) -> bool:
    try:
        await client.kind(there.kind, pool=there.pool)
    except UnsupportedError:
        return False
    return True


def _unsets_jitter(wanted: TaskSpec, there: TaskSpec) -> bool:
    """Whether a retry jitter that is stored as True is to be left to the pool."""
    return bool(wanted.retry and wanted.retry.jitter is None and there.retry and there.retry.jitter)


def says_the_same(
    wanted: ScheduleSpec, there: ScheduleSpec, codec: Codec, *, in_any_order: bool = False
) -> bool:
    """Whether a stored schedule has the wanted times and template, apart from its pool.

    With `in_any_order`, payloads are compared by their decoded items instead of their bytes.
    """
    for name in (
        "cron",
        "tz",
        "overlap",
        "gap",
        "fold",
        "catch_up",
        "start_at",
        "end_at",
        "both_days",
    ):
        if getattr(wanted, name) != getattr(there, name):
            return False
    for name in ("every", "jitter"):
        if abs(seconds(getattr(wanted, name) or 0) - seconds(getattr(there, name) or 0)) >= 0.001:
            return False
    message = task_pb2.TaskSpec()
    fill_spec(message, wanted.template, codec)
    template = read_template(message)
    on_miss = template.on_miss or MissPolicy.RUN_LATE
    if on_miss != (there.template.on_miss or MissPolicy.RUN_LATE):
        return False
    # `_has_same_pool` compares the pools, and `_gets_same_defaults` the flag and an unset priority.
    skips = there.template.skip_kind_defaults
    template = msgspec.structs.replace(
        template, on_miss=there.template.on_miss, pool=there.template.pool, skip_kind_defaults=skips
    )
    if {template.priority, there.template.priority} == {None, Priority.NORMAL}:
        template = msgspec.structs.replace(template, priority=there.template.priority)
    retry = template.retry
    if retry and _unsets_jitter(template, there.template):
        # That is how older servers and SDKs store a jitter that was left to the pool.
        retry = msgspec.structs.replace(retry, jitter=True)
        template = msgspec.structs.replace(template, retry=retry)
    if (
        in_any_order
        and template != there.template
        and _has_same_items(template, there.template, codec)
    ):
        template = msgspec.structs.replace(
            template, payload=there.template.payload, content_type=there.template.content_type
        )
    return template == there.template


def _has_same_items(wanted: TaskSpec, there: TaskSpec, codec: Codec) -> bool:
    try:
        ours, theirs = (
            _sorted_text(codec.decode(each.payload, each.content_type or "", Any))
            for each in (wanted, there)
        )
    except Exception:  # noqa: BLE001 - a transform may raise anything for a retired key
        return False
    return ours == theirs


def _sorted_text(value: object) -> str:
    """Returns a text that depends on a decoded value's items, but not on their order."""
    if isinstance(value, dict):
        pairs = (f"{key!r}:{_sorted_text(item)}" for key, item in value.items())
        return "{" + ",".join(sorted(pairs)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(sorted(map(_sorted_text, value))) + "]"
    return repr(value)
