"""The HTTP routes of held sequences. A name may hold any character, so it is not in the path."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import admin_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers, names
from cronoq_server.api.http.names import Digits
from cronoq_server.api.http.requests import PageQuery, Request
from cronoq_server.api.http.responses import Answer, Counted, NextPage, Shards
from cronoq_server.api.http.routes import ID, NOW, HttpCall, Routes, answered
from cronoq_server.api.http.serialize import converter, each

ROUTES: Final = Routes("Sequences")


class SequenceName(Request, kw_only=True):
    """One sequence."""

    sequence: Annotated[str, Meta(description="Its name.")]
    pool: Annotated[str, Meta(description="Absent: `default`, or the only pool.")] = ""
    tenant: Annotated[str, Meta(description="Absent: the credential's tenant, or none.")] = ""
    held_by: Annotated[names.Whole | None, Meta(description="Only if this task holds it.")] = None


class HeldSequence(Answer, kw_only=True):
    """A sequence that has stopped because a task with `hold_on_failure` failed."""

    sequence: str
    pool: str
    tenant: str | None = None
    task_id: Annotated[Digits, Meta(description="The task that failed; a redrive runs it first.")]
    since_unix_ns: Digits
    waiting: Annotated[Counted, Meta(description="Live tasks behind it.")]


class HeldSequences(Answer, kw_only=True):
    """The held sequences, by the ids of their failed tasks."""

    sequences: list[HeldSequence]
    next_after: NextPage = None
    unavailable_shards: Shards


class Released(Answer, kw_only=True):
    """Outcome of a release."""

    released: Annotated[bool, Meta(description="Whether the sequence was held.")]


_HELD: Final = {
    "sequence": "account-7",
    "pool": "default",
    "task_id": ID,
    "since_unix_ns": NOW,
    "waiting": 2,
}
_page: Final = converter(
    admin_pb2.ListHeldSequencesResponse,
    HeldSequences,
    sequences=each(converter(admin_pb2.HeldSequence, HeldSequence, task_id=str)),
)


@ROUTES.add(
    "GET /v1/held-sequences",
    "List the sequences that a failed task holds",
    calls.LIST_HELD_SEQUENCES,
    query=PageQuery,
    answers=answered(HeldSequences, {"sequences": [_HELD], "unavailable_shards": []}, "One page."),
)
async def _list_held_sequences(call: HttpCall) -> Response:
    query = call.query(PageQuery)
    request = admin_pb2.PageRequest(
        after=query.after, limit=query.limit, pool=query.pool, text=query.text
    )
    return answers.json(_page(await call.backend[calls.LIST_HELD_SEQUENCES](request)))


@ROUTES.add(
    "POST /v1/held-sequences/release",
    "Let a held sequence go on without the task that failed",
    calls.RELEASE_SEQUENCE,
    body=SequenceName,
    example={"sequence": "account-7"},
    answers=answered(Released, {"released": True}, "Whether it was held."),
)
async def _release_sequence(call: HttpCall) -> Response:
    name = call.body(SequenceName)
    held_by = 0 if name.held_by is None else names.identity(name.held_by, "held_by")
    request = admin_pb2.ReleaseSequenceRequest(
        pool=name.pool, tenant=name.tenant, sequence=name.sequence, held_by=held_by
    )
    done = await call.backend[calls.RELEASE_SEQUENCE](request)
    return answers.json(Released(released=done.released))
