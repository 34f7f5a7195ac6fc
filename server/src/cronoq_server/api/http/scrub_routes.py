"""The HTTP route that completes an erasure."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import admin_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers
from cronoq_server.api.http.requests import Request
from cronoq_server.api.http.responses import Answer, Shards
from cronoq_server.api.http.routes import HttpCall, Routes, answered

ROUTES: Final = Routes("Erasure")


class Scrub(Request, kw_only=True):
    """How much to scrub."""

    skip_rewrite: Annotated[bool, Meta(description="Only delete logs; rewrite no file.")] = False


class Scrubbed(Answer, kw_only=True):
    """Outcome of a scrub."""

    left: Annotated[list[str], Meta(description="Where deleted data may remain, and why.")]
    unavailable_shards: Shards


@ROUTES.add(
    "POST /v1/scrub",
    "Remove from the disk what deleted and expired tasks have left",
    calls.SCRUB,
    body=Scrub,
    example={"skip_rewrite": False},
    answers=answered(Scrubbed, {"left": [], "unavailable_shards": []}, "What is left."),
)
async def _scrub(call: HttpCall) -> Response:
    request = admin_pb2.ScrubRequest(skip_rewrite=call.body(Scrub).skip_rewrite)
    done = await call.backend[calls.SCRUB](request)
    return answers.json(
        Scrubbed(left=list(done.left), unavailable_shards=list(done.unavailable_shards))
    )
