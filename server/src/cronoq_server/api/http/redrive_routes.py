"""The routes of redrives that can rewind a journal, with their schemas.

They are separate from `/retry` and `/v1/bulk`, so that an older server refuses a dry run instead
of performing it.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta
from starlette.responses import Response

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers, names, parse, responses, serialize
from cronoq_server.api.http.names import Digits, Whole
from cronoq_server.api.http.requests import Request, TaskFilter, Uint32
from cronoq_server.api.http.responses import Answer, Counted, JournalEntry
from cronoq_server.api.http.routes import NOW, HttpCall, Routes, answered
from cronoq_server.api.http.task_routes import bulk_step, on_task
from cronoq_server.api.messages import validators


class RedriveOrder(Request, kw_only=True):
    """Where the handler continues; by default, where it stopped."""

    from_entry: Annotated[
        str, Meta(description="Also forget this journal entry, and all that began after it.")
    ] = ""
    from_start: Annotated[bool, Meta(description="Forget all since the last restart.")] = False
    keep_compensations: Annotated[
        bool, Meta(description="Confirm that those before `from_entry` undo only kept steps.")
    ] = False
    dry_run: Annotated[bool, Meta(description="Answer, but change nothing.")] = False


class BulkRedriveOrder(RedriveOrder, kw_only=True):
    """A redrive of one page of tasks. Subtasks are skipped."""

    filter: TaskFilter = msgspec.field(default_factory=TaskFilter)
    limit: Annotated[Uint32, Meta(description="Maximum tasks to change. 0: the limit.")] = 0
    after: Annotated[Whole, Meta(description="`next_after` of the call before.")] = 0


class Redriven(Answer, kw_only=True):
    """What a redrive did, or would do. Each list holds at most its first 1000 members."""

    redriven: Annotated[bool, Meta(description="false: the task has succeeded.")]
    forgotten: Annotated[list[JournalEntry], Meta(description="Without contents and messages.")]
    forgotten_count: Counted
    repeated_steps: Annotated[
        list[str], Meta(description="Successful steps and subtasks that will run again.")
    ]
    dropped_signals: Annotated[list[str], Meta(description="They must be sent again.")]
    unread_signals: Annotated[list[str], Meta(description="They are kept.")]
    redriven_subtasks: Annotated[list[Digits], Meta(description="Redriven under their own ids.")]
    cancelled_subtasks: Annotated[list[Digits], Meta(description="Live, and forgotten.")]
    repeats_failure: Annotated[
        bool, Meta(description="Unchanged code will replay to the same recorded failure.")
    ]
    starter_waits: Annotated[
        bool, Meta(description="It is a subtask, and its starter gets the new outcome.")
    ] = False
    warnings: Annotated[
        list[str], Meta(description="Such as that its starter will not see the result.")
    ] = msgspec.field(default_factory=list)


_redriven: Final = serialize.converter(
    tasks_pb2.RedriveResponse,
    Redriven,
    forgotten=serialize.each(serialize.entry),
    redriven_subtasks=serialize.each(str),
    cancelled_subtasks=serialize.each(str),
)
_REDRIVEN: Final = {
    "redriven": True,
    "forgotten": [
        {"name": "ship", "kind": "step", "state": "done", "at_unix_ns": NOW, "attempt": 1}
    ],
    "forgotten_count": 1,
    "repeated_steps": ["ship"],
    "dropped_signals": [],
    "unread_signals": [],
    "redriven_subtasks": [],
    "cancelled_subtasks": [],
    "repeats_failure": False,
}
ROUTES: Final = Routes("Tasks")


@on_task(
    "POST {}/redrive",
    "Redrive {} from an entry, or preview a redrive",
    calls.REDRIVE,
    routes=ROUTES,
    body=RedriveOrder,
    body_is_optional=True,
    example={"from_entry": "ship", "dry_run": True},
    answers=answered(Redriven, _REDRIVEN, "What is forgotten, or would be."),
    refusals=(409,),
)
async def _redrive_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    order = call.optional_body(RedriveOrder)
    request = tasks_pb2.RedriveRequest(
        task=task,
        from_entry=order.from_entry,
        from_start=order.from_start,
        keep_compensations=order.keep_compensations,
        dry_run=order.dry_run,
    )
    return answers.json(_redriven(await call.backend[calls.REDRIVE](request)))


@ROUTES.add(
    "POST /v1/redrives",
    "Redrive one page of tasks from an entry",
    calls.REDRIVE_MANY,
    body=BulkRedriveOrder,
    example={"filter": {"statuses": ["failed"]}, "from_entry": "ship", "dry_run": True},
    answers=answered(
        responses.Bulked,
        {"matched": 1, "changed": 0, "next_after": None, "unavailable_shards": []},
        "What was found and changed.",
    ),
)
async def _redrive_tasks(call: HttpCall) -> Response:
    order = call.body(BulkRedriveOrder)
    request = tasks_pb2.RedriveManyRequest(
        filter=parse.filter_message(order.filter),
        from_entry=order.from_entry,
        from_start=order.from_start,
        keep_compensations=order.keep_compensations,
        dry_run=order.dry_run,
        limit=order.limit,
        after=names.whole(order.after, "after", validators.ID_MAX),
    )
    return await bulk_step(call, call.backend[calls.REDRIVE_MANY](request))
