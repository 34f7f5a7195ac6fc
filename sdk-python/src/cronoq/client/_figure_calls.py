"""The client's calls for stored errors and figures, and for backlogs."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

import msgspec

from cronoq._proto import figures_pb2, task_pb2
from cronoq.figures import (
    Backlog,
    ErrorGroup,
    ErrorReport,
    Figures,
    FiguresReport,
    KindFigures,
    TenantErrors,
    Times,
)
from cronoq.operations import Gathered
from cronoq.options import Seconds
from cronoq.transport._connection import Method
from cronoq.transport._convert import instant_of, one_or_many, unix_ns

from ._operations import Operations

LIST_ERRORS = Method("Admin", "ListErrors", figures_pb2.ListErrorsResponse)
GET_FIGURES = Method("Admin", "GetFigures", figures_pb2.GetFiguresResponse)
LIST_BACKLOGS = Method("Admin", "ListBacklogs", figures_pb2.ListBacklogsResponse)


class FigureCalls(Operations):
    """A base of `Client`. A server without figures answers each call with `UnsupportedError`."""

    async def errors(
        self,
        *,
        since: datetime | None = None,
        before: datetime | None = None,
        pools: Sequence[str] = (),
        kinds: Sequence[str] = (),
        tenants: Sequence[str] = (),
        limit: int = 100,
        call_deadline: Seconds | None = None,
    ) -> ErrorReport:
        """Groups the errors of a window, by default the last day, by pool, kind and signature.

        Unlike `failures`, it includes tasks that have since recovered, expired or been deleted.
        """
        request = figures_pb2.ListErrorsRequest(
            tenants=one_or_many(tenants), limit=limit, **_selection(since, before, pools, kinds)
        )
        answer = await self._caller.call(
            LIST_ERRORS, request, idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        return _read(ErrorReport, answer, groups=list(map(_group, answer.groups)), **_scope(answer))

    async def figures(
        self,
        *,
        since: datetime | None = None,
        before: datetime | None = None,
        pools: Sequence[str] = (),
        kinds: Sequence[str] = (),
        compare_s: int = 86_400,
        call_deadline: Seconds | None = None,
    ) -> FiguresReport:
        """Returns each kind's figures of a window (the last hour) and of an earlier one."""
        request = figures_pb2.GetFiguresRequest(
            compare_s=compare_s, **_selection(since, before, pools, kinds)
        )
        answer = await self._caller.call(
            GET_FIGURES, request, idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        return _read(FiguresReport, answer, kinds=list(map(_kind, answer.kinds)), **_scope(answer))

    async def backlogs(self, *, call_deadline: Seconds | None = None) -> Gathered[Backlog]:
        """Returns whether each pool keeps up, and when it will be drained."""
        answer = await self._caller.call(
            LIST_BACKLOGS, task_pb2.Empty(), idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        return Gathered(map(_backlog, answer.backlogs), answer.unavailable_shards)


def _selection(
    since: datetime | None, before: datetime | None, pools: Sequence[str], kinds: Sequence[str]
) -> dict[str, Any]:
    bounds = {"since": since, "before": before}
    window = {f"{name}_unix_ns": unix_ns(at) for name, at in bounds.items() if at is not None}
    return {"pools": one_or_many(pools), "kinds": one_or_many(kinds), **window}


def _read[S: msgspec.Struct](shape: type[S], message: Any, **special: Any) -> S:
    """A struct with the message's fields of the same names, except for the special ones."""
    plain = [name for name in shape.__struct_fields__ if name not in special]
    return shape(**{name: getattr(message, name) for name in plain}, **special)


def _scope(answer: Any) -> dict[str, Any]:
    return {
        "since": instant_of(answer.since_unix_ns),
        "before": instant_of(answer.before_unix_ns),
        "unavailable_shards": list(answer.unavailable_shards),
    }


def _group(group: figures_pb2.ErrorGroup) -> ErrorGroup:
    return _read(
        ErrorGroup,
        group,
        first_at=instant_of(group.first_unix_ns),
        last_at=instant_of(group.last_unix_ns),
        tenants=[_read(TenantErrors, one) for one in group.tenants],
        example_ids=list(group.example_ids),
    )


def _figures(figures: figures_pb2.Figures) -> Figures:
    wait, run = _read(Times, figures.wait), _read(Times, figures.run)
    return _read(Figures, figures, ended=dict(figures.ended), wait=wait, run=run)


def _kind(kind: figures_pb2.KindFigures) -> KindFigures:
    figures, earlier = _figures(kind.figures), _figures(kind.earlier)
    return _read(
        KindFigures, kind, figures=figures, earlier=earlier, slowdown=kind.slowdown or None
    )


def _backlog(backlog: figures_pb2.Backlog) -> Backlog:
    drained_in_s = backlog.drained_in_s if backlog.HasField("drained_in_s") else None
    return _read(Backlog, backlog, drained_in_s=drained_in_s)
