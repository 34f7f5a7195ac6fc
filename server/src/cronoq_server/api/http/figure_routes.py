"""The HTTP routes of `api.services.figures`, with their queries and responses."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import figures_pb2, task_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers, names
from cronoq_server.api.http.names import Digits, Whole
from cronoq_server.api.http.requests import NoQuery, Request, Uint32
from cronoq_server.api.http.responses import Answer, Counted, Shards
from cronoq_server.api.http.routes import HttpCall, Routes, answered
from cronoq_server.api.http.serialize import converter, each

ROUTES: Final = Routes("Figures")


class _WindowQuery(Request, kw_only=True):
    pool: list[str] = []  # noqa: RUF012 (msgspec copies it)
    kind: list[str] = []  # noqa: RUF012
    since_unix_ns: Annotated[Whole | None, Meta(description="Start of the window.")] = None
    before_unix_ns: Annotated[Whole | None, Meta(description="Its end. Absent: now.")] = None


class ErrorsQuery(_WindowQuery, kw_only=True):
    """Which errors to show; by default those of the last day."""

    tenant: list[str] = []  # noqa: RUF012
    limit: Annotated[Uint32, Meta(description="Most groups, up to 1000. 0: 100.")] = 0


class FiguresQuery(_WindowQuery, kw_only=True):
    """Which figures to show; by default those of the last hour."""

    compare_s: Annotated[
        Uint32, Meta(description="Compare with the window this much earlier. 0: a day.")
    ] = 0
    points: Annotated[bool, Meta(description="Include each pool's course.")] = False


class TenantErrors(Answer, kw_only=True):
    """One tenant's failed attempts, and its tasks that ended with the error."""

    tenant: str
    attempts: Counted
    failed: Counted


class ErrorGroup(Answer, kw_only=True):
    """The errors of one kind that have the same signature, whatever became of their tasks."""

    pool: str
    kind: str
    signature: str
    attempts: Annotated[Counted, Meta(description="Attempts that failed with it.")]
    failed: Annotated[Counted, Meta(description="Tasks that ended with it.")]
    redriven: Annotated[Counted, Meta(description="Those of them that were redriven.")]
    recovered: Annotated[Counted, Meta(description="Tasks that succeeded afterwards.")]
    first_unix_ns: Digits
    last_unix_ns: Digits
    tenants: list[TenantErrors]
    tenants_omitted: Counted
    example_ids: list[Digits]


class ErrorGroups(Answer, kw_only=True):
    """The groups of a window, which is widened to whole intervals; the largest first."""

    groups: list[ErrorGroup]
    groups_omitted: Counted
    partial: Annotated[
        bool, Meta(description="Errors of the selected tenants or kinds may count as `(other)`.")
    ]
    since_unix_ns: Digits
    before_unix_ns: Digits
    unavailable_shards: Shards


class Times(Answer, kw_only=True):
    """A distribution of times. Percentiles are within 5 % or 0.1 ms."""

    count: Counted
    mean_s: float
    p50_s: float
    p95_s: float
    p99_s: float
    max_s: float


class Figures(Answer, kw_only=True):
    """What happened within an interval; `ended` is by status."""

    submitted: Counted
    ended: dict[str, int]
    failed_attempts: Counted
    redriven: Counted
    wait: Times
    run: Times


class KindFigures(Answer, kw_only=True):
    """One kind in the window, and in the earlier one."""

    pool: str
    kind: str
    figures: Figures
    earlier: Figures
    slowdown: Annotated[float, Meta(description="Ratio of the median run times. 0: unknown.")]


class FiguresPoint(Answer, kw_only=True):
    """One interval of a pool; `ready` is the most tasks that were seen ready."""

    at_unix_ns: Digits
    span_s: float
    figures: Figures
    ready: Annotated[Counted, Meta(description="0 within a gap of its pool, where it is unknown.")]


class FiguresGap(Answer, kw_only=True):
    """Consecutive intervals without a sample of a pool's ready tasks, such as during an outage."""

    since_unix_ns: Digits
    before_unix_ns: Digits


class PoolFigures(Answer, kw_only=True):
    """One pool's intervals, oldest first, without those in which nothing was recorded."""

    pool: str
    points: list[FiguresPoint]
    gaps: Annotated[list[FiguresGap], Meta(description="When its ready tasks are unknown.")]


class WindowFigures(Answer, kw_only=True):
    """The figures of a window, which is widened to whole intervals; the most slowed kind first."""

    kinds: list[KindFigures]
    pools: list[PoolFigures]
    since_unix_ns: Digits
    before_unix_ns: Digits
    step_s: Counted
    omitted: Annotated[Counted, Meta(description="Kinds and pools that did not fit.")]
    unavailable_shards: Shards


class Backlog(Answer, kw_only=True):
    """Whether a pool keeps up, judged by its ready tasks over the last five minutes."""

    pool: str
    trend: Annotated[
        str, Meta(description="keeping_up, draining, steady, growing, stalled, paused or unknown.")
    ]
    ready: Counted
    retrying: Counted
    oldest_ready_s: float
    submitted_per_s: float
    ended_per_s: float
    growth_per_s: float
    drained_in_s: Annotated[float | None, Meta(description="Only while it is draining.")] = None


class Backlogs(Answer, kw_only=True):
    """The backlogs of all pools."""

    backlogs: list[Backlog]
    unavailable_shards: Shards


_group = converter(
    figures_pb2.ErrorGroup,
    ErrorGroup,
    tenants=each(converter(figures_pb2.TenantErrors, TenantErrors)),
    example_ids=each(str),
)
_errors = converter(figures_pb2.ListErrorsResponse, ErrorGroups, groups=each(_group))
_times = converter(figures_pb2.Times, Times)
_figures = converter(figures_pb2.Figures, Figures, wait=_times, run=_times)
_points = each(converter(figures_pb2.FiguresPoint, FiguresPoint, figures=_figures))
_gaps = each(converter(figures_pb2.FiguresGap, FiguresGap))
_window_figures = converter(
    figures_pb2.GetFiguresResponse,
    WindowFigures,
    kinds=each(converter(figures_pb2.KindFigures, KindFigures, figures=_figures, earlier=_figures)),
    pools=each(converter(figures_pb2.PoolFigures, PoolFigures, points=_points, gaps=_gaps)),
)
_backlogs = converter(
    figures_pb2.ListBacklogsResponse,
    Backlogs,
    backlogs=each(converter(figures_pb2.Backlog, Backlog)),
)


def _selection(query: _WindowQuery) -> dict[str, Any]:
    bounds = {"since_unix_ns": query.since_unix_ns, "before_unix_ns": query.before_unix_ns}
    window = {name: names.instant(at, name) for name, at in bounds.items() if at is not None}
    return {"pools": query.pool, "kinds": query.kind, **window}


@ROUTES.add(
    "GET /v1/errors",
    "Group the errors of a past window",
    calls.LIST_ERRORS,
    query=ErrorsQuery,
    answers=answered(ErrorGroups, None, "The groups."),
)
async def _list_errors(call: HttpCall) -> Response:
    query = call.query(ErrorsQuery)
    request = figures_pb2.ListErrorsRequest(
        tenants=query.tenant, limit=query.limit, **_selection(query)
    )
    return answers.json(_errors(await call.backend[calls.LIST_ERRORS](request)))


@ROUTES.add(
    "GET /v1/figures",
    "Compare each kind's figures with earlier ones",
    calls.GET_FIGURES,
    query=FiguresQuery,
    answers=answered(WindowFigures, None, "The figures."),
)
async def _get_figures(call: HttpCall) -> Response:
    query = call.query(FiguresQuery)
    request = figures_pb2.GetFiguresRequest(
        compare_s=query.compare_s, points=query.points, **_selection(query)
    )
    return answers.json(_window_figures(await call.backend[calls.GET_FIGURES](request)))


@ROUTES.add(
    "GET /v1/backlogs",
    "Show whether each pool keeps up",
    calls.LIST_BACKLOGS,
    query=NoQuery,
    answers=answered(Backlogs, None, "At this moment."),
)
async def _list_backlogs(call: HttpCall) -> Response:
    return answers.json(_backlogs(await call.backend[calls.LIST_BACKLOGS](task_pb2.Empty())))
