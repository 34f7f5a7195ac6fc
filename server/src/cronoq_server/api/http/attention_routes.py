"""The HTTP route of `api.attention`."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import attention_pb2
from cronoq_server.api import calls
from cronoq_server.api.attention import survey
from cronoq_server.api.http import answers
from cronoq_server.api.http.names import Digits
from cronoq_server.api.http.responses import Answer, Counted, Shards
from cronoq_server.api.http.routes import NOW, HttpCall, Routes, answered
from cronoq_server.api.http.serialize import converter, each

ROUTES: Final = Routes("Diagnosis")


class AttentionQuery(msgspec.Struct, forbid_unknown_fields=True):
    """Where, and how far back, to look."""

    pool: Annotated[str, Meta(description="Only what concerns this pool.")] = ""
    span_s: Annotated[
        int,
        Meta(
            ge=survey.SPAN_MIN_S,
            le=survey.SPAN_MAX_S,
            description="Seconds for which failures and skipped occurrences count.",
        ),
    ] = survey.SPAN_DEFAULT_S
    max_failures: Annotated[
        int,
        Meta(
            ge=0,
            le=survey.FAILURES_MAX,
            description="How many failures are counted; it also bounds the search among cancelled "
            "tasks. 0: 500, with the longest search.",
        ),
    ] = 0


class AttentionItem(Answer, kw_only=True):
    """One thing that needs a person; fields that do not apply are absent."""

    condition: Annotated[str, Meta(description="What is wrong, such as `pool_without_workers`.")]
    severity: Annotated[str, Meta(description="`critical` or `warning`.")]
    title: str
    detail: str
    count: Annotated[Counted, Meta(description="The tasks that it affects.")]
    partial: Annotated[bool, Meta(description="Whether `count` is a lower bound.")]
    pool: str | None = None
    kind: str | None = None
    name: Annotated[
        str | None, Meta(description="Its sequence, worker, resource, schedule, server or outbox.")
    ] = None
    tenant: str | None = None
    task_id: Digits | None = None
    since_unix_ns: Digits | None = None
    last_unix_ns: Digits | None = None
    signature: str | None = None
    tenants: Annotated[
        dict[str, int] | None, Meta(description="Failures of the 20 tenants with the most.")
    ] = None
    tenant_count: Counted | None = None
    without_tenant: Counted | None = None


class Attention(Answer, kw_only=True):
    """What needs a person, by condition and the largest first."""

    items: list[AttentionItem]
    notes: Annotated[list[str], Meta(description="What was not checked or is not listed.")]
    more_failures: Annotated[bool, Meta(description="Whether counting failures stopped early.")]
    since_unix_ns: Annotated[Digits, Meta(description="The start of the span.")]
    unavailable_shards: Shards


_EXAMPLE: Final = {
    "items": [
        {
            "condition": "pool_without_workers",
            "severity": "critical",
            "title": "Pool mail has no workers",
            "detail": "The oldest task has waited 4 min.",
            "count": 12,
            "partial": False,
            "pool": "mail",
        }
    ],
    "notes": [],
    "more_failures": False,
    "since_unix_ns": NOW,
    "unavailable_shards": [],
}
_attention: Final = converter(
    attention_pb2.GetAttentionResponse,
    Attention,
    items=each(converter(attention_pb2.AttentionItem, AttentionItem, task_id=str)),
)


@ROUTES.add(
    "GET /v1/attention",
    "List what needs a person",
    calls.GET_ATTENTION,
    query=AttentionQuery,
    answers=answered(Attention, _EXAMPLE, "At this moment."),
)
async def _get_attention(call: HttpCall) -> Response:
    query = call.query(AttentionQuery)
    request = attention_pb2.GetAttentionRequest(
        pool=query.pool, span_s=query.span_s, max_failures=query.max_failures
    )
    return answers.json(_attention(await call.backend[calls.GET_ATTENTION](request)))
