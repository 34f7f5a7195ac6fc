"""The calls that read stored figures: errors, figures by kind, and backlogs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, TypeAlias

from msgspec.structs import replace

from cronoq_server._proto import figures_pb2, task_pb2
from cronoq_server.api.access.auth import require_pools
from cronoq_server.api.call_context import caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import figures as messages
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import NAMES_MAX
from cronoq_server.api.services.tenancy import own_filter
from cronoq_server.engine import (
    SECOND,
    ErrorReason,
    Refusal,
    SnapshotQuery,
    SnapshotView,
    Status,
    TaskFilter,
)
from cronoq_server.figures.archive import DAY, HOUR, KEPT_S, MINUTE, Pace, Part, Window
from cronoq_server.figures.backlog import LOOKS_BACK_S, outlook
from cronoq_server.figures.intervals import (
    OTHER,
    Counts,
    Errors,
    Figures,
    Group,
    Hits,
    Sample,
    Series,
)
from cronoq_server.figures.recorder import Recorder
from cronoq_server.runtime.refusals import NOT_LEADER, Refused, unreachable
from cronoq_server.stores.base import StoreError

POINTS_MAX: Final = 200
WINDOW_GROUPS_MAX: Final = 10_000
WINDOW_SERIES_MAX: Final = 10_000
WINDOW_TENANTS_MAX: Final = 100_000

TURNED_OFF: Final = Refusal(
    ErrorReason.UNSUPPORTED, "this server records no figures: figures.enabled is false"
)

_Request: TypeAlias = figures_pb2.ListErrorsRequest | figures_pb2.GetFiguresRequest


class FigureCalls:
    """Answers for this server's own shard.

    Attributes:
        recorder: That of the current leadership; the server sets it.
    """

    def __init__(self, engine: EngineClient) -> None:
        self.recorder: Recorder | None = None
        self._engine = engine

    async def list_errors(
        self, request: figures_pb2.ListErrorsRequest
    ) -> figures_pb2.ListErrorsResponse:
        """The error groups of a window, as far as they hit the caller's pools and tenant."""
        is_wanted = _selector(request)
        validators.count(request.tenants, "tenants", NAMES_MAX)
        named = tuple(validators.name(tenant, "tenants") for tenant in request.tenants)
        tenants = frozenset(own_filter(caller(), TaskFilter(tenants=named)).tenants)
        if request.limit > messages.GROUPS_MAX:
            text = f"must be at most {messages.GROUPS_MAX}, not {request.limit}"
            raise validators.invalid("limit", text, messages.GROUPS_MAX)
        recorder = self._recording()
        window = _widened(recorder, _window(recorder, request, DAY))
        total, is_partial = Errors(), False

        def take(_start: int, errors: Errors) -> None:
            nonlocal is_partial
            for group, by_tenant in errors.groups.items():
                has_unnamed = OTHER in by_tenant
                if tenants and has_unnamed and is_wanted(*group[:2]):
                    is_partial = True
                if request.kinds and group[1] == OTHER and is_wanted(group[0], request.kinds[0]):
                    is_partial |= not tenants or has_unnamed or not tenants.isdisjoint(by_tenant)
                for tenant, hits in by_tenant.items() if is_wanted(*group[:2]) else ():
                    if not tenants or tenant in tenants:
                        _count(total, group, tenant, hits)

        await _read(recorder, Errors, window, take)
        largest = sorted(total.groups.items(), key=_rank)[: messages.GROUPS_MAX]
        response = figures_pb2.ListErrorsResponse(
            groups=[messages.error_group(*one) for one in largest],
            groups_omitted=len(total.groups) - len(largest),
            partial=is_partial,
            since_unix_ns=window.since * SECOND,
            before_unix_ns=window.before * SECOND,
        )
        messages.fit_errors(response, request.limit, self._engine.limits.max_message_bytes)
        return response

    async def get_figures(
        self, request: figures_pb2.GetFiguresRequest
    ) -> figures_pb2.GetFiguresResponse:
        """The kinds of the caller's pools in two windows, and the pools' course in the later."""
        is_wanted, shift = _selector(request), request.compare_s or DAY
        if shift < MINUTE:
            raise validators.invalid("compare_s", f"must be at least {MINUTE}, not {shift}")
        recorder = self._recording()
        asked = _window(recorder, request, HOUR)
        window = _widened(recorder, asked)
        step = _step(recorder, window)
        if request.points and not recorder.has_sampled_minute:
            with suppress(Refused):  # the current minute then stays a gap
                recorder.sample_all((await self._engine.ask(SnapshotView, SnapshotQuery)).pools)
        later, earlier = Figures(), Figures()
        course: defaultdict[str, defaultdict[int, Counts]] = defaultdict(
            lambda: defaultdict(Counts)
        )
        ready: defaultdict[str, dict[int, int]] = defaultdict(dict)
        sampled: set[int] = set()

        def add(total: Figures, figures: Figures) -> list[tuple[Series, Counts]]:
            wanted = [one for one in figures.series.items() if is_wanted(*one[0])]
            for series, counts in wanted:
                total.count(series, counts, WINDOW_SERIES_MAX)
            return wanted

        def take(start: int, figures: Figures) -> None:
            wanted, at = add(later, figures), start - start % step
            if request.points:
                if figures.is_sampled:
                    sampled.add(at)
                for (pool, _), counts in wanted:
                    course[pool][at].add(counts)
                for pool, level in figures.levels.items():
                    if is_wanted(pool, None):
                        course[pool].setdefault(at, Counts())
                        ready[pool][at] = max(ready[pool].get(at, 0), level.peak.ready)

        await _read(recorder, Figures, window, take, step if request.points else HOUR)
        before = _widened(recorder, Window(asked.since - shift, asked.before - shift))
        await _read(recorder, Figures, before, lambda _, figures: add(earlier, figures))
        response = figures_pb2.GetFiguresResponse(
            since_unix_ns=window.since * SECOND, before_unix_ns=window.before * SECOND, step_s=step
        )
        pace = Pace()
        for series in later.series.keys() | earlier.series.keys():
            await pace.rest()
            kind = response.kinds.add(pool=series[0], kind=series[1])
            messages.fill_figures(kind.figures, later.series.get(series, Counts()))
            messages.fill_figures(kind.earlier, earlier.series.get(series, Counts()))
            if kind.earlier.run.p50_s:
                kind.slowdown = kind.figures.run.p50_s / kind.earlier.run.p50_s
        until = min(window.before, recorder.wall / SECOND)
        for pool, by_start in course.items():
            known = dict.fromkeys(sampled, 0) | ready[pool]
            points = response.pools.add(pool=pool, gaps=_gaps(window, step, known)).points
            for at, counts in sorted(by_start.items()):
                await pace.rest()
                start = max(at, window.since)
                point = points.add(at_unix_ns=start * SECOND, ready=known.get(at, 0))
                point.span_s = max(1.0, min(at + step, until) - start)
                messages.fill_figures(point.figures, counts)
        messages.fit_figures(response, self._engine.limits.max_message_bytes)
        return response

    async def list_backlogs(self, _request: task_pb2.Empty) -> figures_pb2.ListBacklogsResponse:
        """Whether the caller's pools keep up."""
        scope = caller().pools
        view = await self._engine.ask(
            SnapshotView, lambda call: SnapshotQuery(call, scope, with_refills=True)
        )
        recorder = self._recording()
        wall = recorder.wall
        recorder.sample(view.pools, wall)
        minute = wall // SECOND // MINUTE * MINUTE
        totals: defaultdict[str, Counts] = defaultdict(Counts)
        samples: defaultdict[str, list[Sample]] = defaultdict(list)
        rates_since = minute - MINUTE
        recording_starts = [recorder.since]

        def take(start: int, figures: Figures) -> None:
            if start >= rates_since:
                if figures.recorded_since is not None:
                    recording_starts.append(figures.recorded_since)
                for (pool, _), counts in figures.series.items():
                    totals[pool].add(counts)
            for pool, level in figures.levels.items():
                samples[pool] += (level.peak, level.last)
                if 0 < level.empty_at <= wall:
                    samples[pool].append(Sample(0, level.empty_at))

        window = Window(minute - LOOKS_BACK_S, minute + MINUTE)
        await _read(recorder, Figures, window, take, MINUTE)
        # Time before the recording, as under a leader of 0.5, need not have been idle.
        seconds = max(1.0, (wall - max(rates_since * SECOND, min(recording_starts))) / SECOND)
        response = figures_pb2.ListBacklogsResponse()
        for pool in view.pools:
            counts, now = totals[pool.name], Sample(pool.by_status[Status.READY], wall)
            ended_per_s = sum(counts.ended.values()) / seconds
            judged = outlook(pool, now, samples[pool.name], ended_per_s, bool(counts.wait.counts))
            response.backlogs.add(
                pool=pool.name,
                trend=judged.trend,
                ready=now.ready,
                retrying=pool.by_status[Status.RETRYING],
                oldest_ready_s=max(0, wall - (pool.oldest_ready_at or wall)) / SECOND,
                submitted_per_s=(counts.submitted + counts.redriven) / seconds,
                ended_per_s=ended_per_s,
                growth_per_s=judged.growth_per_s,
                drained_in_s=judged.drained_in_s,
            )
        response.backlogs.sort(key=lambda one: one.pool)
        return response

    def _recording(self) -> Recorder:
        self._engine.leader()
        if self.recorder is None:
            raise Refused(NOT_LEADER)
        if not self.recorder.archive.config.enabled:
            raise Refused(TURNED_OFF)
        return self.recorder


async def _read(
    recorder: Recorder,
    part: type[Part],
    window: Window,
    take: Callable[[int, Part], object],
    span_max: int = HOUR,
) -> None:
    recorder.collect()
    try:
        await recorder.archive.read(part, window, recorder.wall // SECOND, take, span_max)
    except StoreError as error:
        raise unreachable(error) from error


def _selector(request: _Request) -> Callable[[str, str | None], bool]:
    """Tells whether a pool and a kind are asked for and visible; None stands for any kind."""
    who = caller()
    validators.count(request.pools, "pools", NAMES_MAX)
    validators.count(request.kinds, "kinds", NAMES_MAX)
    pools = {validators.name(pool, "pools") for pool in request.pools}
    kinds = {validators.word(kind, "kinds") for kind in request.kinds}
    require_pools(who, *request.pools)
    return lambda pool, kind: (
        (pool in pools if pools else who.may_use(pool))
        and (not kinds or kind is None or kind in kinds)
    )


def _window(recorder: Recorder, request: _Request, default_s: int) -> Window:
    """The seconds that a request asks for."""
    before, field = recorder.wall + 1, "now"
    if request.HasField("before_unix_ns"):
        before, field = validators.instant(request.before_unix_ns, "before_unix_ns"), "its end"
    since = max(0, before - default_s * SECOND)
    if request.HasField("since_unix_ns"):
        since = validators.instant(request.since_unix_ns, "since_unix_ns")
    if since >= before:
        raise validators.invalid("since_unix_ns", f"the window must begin before {field}")
    return Window(since // SECOND, -(-before // SECOND))


def _widened(recorder: Recorder, window: Window) -> Window:
    return recorder.archive.widened(window, recorder.wall // SECOND)


def _step(recorder: Recorder, window: Window) -> int:
    """The shortest step between points that the rows allow and that gives few enough."""
    now = recorder.wall // SECOND
    since = max(window.since, now - int(recorder.archive.config.keep_s) - HOUR)
    least = (min(window.before, now) - since) / (POINTS_MAX - 2)
    least = max(least, recorder.archive.finest_span(since, now))
    return next((span for span in KEPT_S if span >= least), int(-(-least // HOUR)) * HOUR)


def _gaps(window: Window, step: int, known: Iterable[int]) -> Iterator[figures_pb2.FiguresGap]:
    """The parts of a window outside the intervals with these starts."""
    since = window.since
    for at in (*sorted(known), window.before):
        if since < at:
            yield figures_pb2.FiguresGap(since_unix_ns=since * SECOND, before_unix_ns=at * SECOND)
        since = at + step


def _count(total: Errors, group: Group, tenant: str, hits: Hits) -> None:
    limits = (WINDOW_GROUPS_MAX, WINDOW_TENANTS_MAX)
    if hits.others:  # only erasure reads them, and they are slow to add
        hits = replace(hits, others=[])
    total.count(group, tenant, hits, may_create=bool(hits.first_at), limits=limits)


def _rank(entry: tuple[Group, dict[str, Hits]]) -> tuple[int, Group]:
    hits: Sequence[Hits] = list(entry[1].values())
    return -max(sum(one.attempts for one in hits), sum(one.failed for one in hits)), entry[0]
