"""The HTTP routes of tasks."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final
from urllib.parse import urlencode

import msgspec
from starlette.responses import Response

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Rpc
from cronoq_server.api.call_context import call_context, missing_shards
from cronoq_server.api.http import answers, names, parse, payload, responses, serialize
from cronoq_server.api.http.answers import Reply
from cronoq_server.api.http.requests import (
    BatchHead,
    BatchQuery,
    BulkOrder,
    CancelQuery,
    DetailQuery,
    KeyCancelQuery,
    KeyDetailQuery,
    KeyQuery,
    KeyWaitQuery,
    NewBatch,
    NewSignal,
    NewTask,
    NoQuery,
    SubmitQuery,
    TaskFilter,
    TaskListQuery,
    WaitQuery,
)
from cronoq_server.api.http.routes import ID, NOW, Answers, HttpCall, Routes, answered
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import read_wait
from cronoq_server.engine import (
    SECOND,
    ErrorReason,
    Refusal,
)
from cronoq_server.runtime.refusals import Refused

INLINE: Final = frozenset(
    {"application/json", "text/plain", "image/png", "image/jpeg", "image/gif", "image/webp"}
)
"""Media types that a browser may show as they are; others are for saving."""

_PARAMETER: Final = r"""[\w.*-]+=(?:[\w!#$%&'*+./:=^`|~-]+|"(?:[ !#-\[\]-~]|\\[ -~])*")"""
_MEDIA: Final = re.compile(rf"[\w.+-]+/[\w.+-]+(?:[ \t]*;(?:[ \t]*{_PARAMETER})?)*", re.ASCII)
"""One media type. A comma must be quoted, or a browser would take what follows it as the type."""

_TRACE_PARENT: Final = re.compile(
    r"(?!00-.{53})[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}"
    r"(?:-[!-~]{0,128})?"  # only versions after 00 may add fields
)
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
"""A structured-field string, the standard form of `Idempotency-Key`."""

_PAGE_MARGIN: Final = 4096

RESULT: Final = {
    "id": ID,
    "status": "succeeded",
    "output_available": True,
    "content_type": "application/json",
    "output": "hello world",
}
TASK: Final = {
    "id": ID,
    "status": "ready",
    "pool": "default",
    "kind": "greet",
    "priority": "normal",
    "attempt": 0,
    "max_attempts": 3,
    "created_unix_ns": NOW,
    "waiting_for": ["a worker with a free slot"],
}
NEW_TASK: Final = {"kind": "greet", "payload": "world", "key": "greet-42"}
_DETAIL: Final = answered(
    responses.TaskDetail,
    {
        "task": TASK,
        "spec": {
            "kind": "greet",
            "pool": "default",
            "payload": "world",
            "content_type": "application/json",
            "priority": "normal",
            "on_miss": "run_late",
        },
        "attempts": [],
        "parents": [],
        "children": [],
    },
)
_ADMITTED: Final = {"id": ID, "duplicate": False}

ROUTES: Final = Routes("Tasks")
TaskHandler = Callable[[HttpCall, task_pb2.TaskRef], Awaitable[Response]]


def on_task(
    endpoint: str,
    summary: str,
    mirror: Rpc,
    queries: tuple[type, type] = (NoQuery, KeyQuery),
    routes: Routes = ROUTES,
    **fields: Any,
) -> Callable[[TaskHandler], None]:
    """Registers a handler by id and by key; `{}` stands for the task in endpoint and summary."""
    fields["refusals"] = (404, *fields.get("refusals", ()))
    ways = (("/v1/tasks/{id}", "a task", ""), ("/v1/task-by-key", "a task by its key", "_by_key"))

    def register(serve: TaskHandler) -> None:
        for (path, task, suffix), query in zip(ways, queries, strict=True):
            name = serve.__name__.lstrip("_") + suffix
            add = routes.add(
                endpoint.format(path),
                summary.format(task),
                mirror,
                name=name,
                query=query,
                **fields,
            )
            add(lambda call: serve(call, named_task(call)))

    return register


def named_task(call: HttpCall) -> task_pb2.TaskRef:
    """The task that the path names by id, or else the query by key."""
    given = call.path.get("id")
    if given is None:
        return task_pb2.TaskRef(key=call.backend.reader.key(dict(call.pairs())["key"], "key"))
    if not given.isascii() or not given.isdecimal() or len(given) > 20:
        text = f"must be a whole number above 0, not {validators.shown(given)}"
        raise validators.invalid("id", text)
    return task_pb2.TaskRef(id=names.identity(given, "id"))


# Submitting


@ROUTES.add(
    "POST /v1/tasks",
    "Submit a task",
    calls.SUBMIT,
    query=SubmitQuery,
    body=NewTask,
    example=NEW_TASK,
    headers={
        "Idempotency-Key": "The task's key, if the body names none.",
        "traceparent": "W3C trace context, if the body has none.",
    },
    answers={
        201: Answers(responses.Submitted, _ADMITTED, "The task is admitted and durable."),
        200: Answers(
            responses.Submitted,
            _ADMITTED | {"duplicate": True},
            "A task with that key already exists; nothing was changed.",
        ),
    },
    refusals=(404, 409, 504),
)
async def _submit_task(call: HttpCall) -> Response:
    query, task = call.query(SubmitQuery), call.body(NewTask)
    request = tasks_pb2.SubmitRequest(wait=query.wait, wait_timeout_s=query.wait_timeout_s)
    parse.fill_task(request.task, task)
    request.kind_defaults = True
    _add_headers(request.task, call)
    _bound_parking(call, query.timeout_s)
    response = await call.backend[calls.SUBMIT](request)
    answer = responses.Submitted(id=str(response.id), duplicate=response.duplicate)
    if query.wait:
        answer.result = serialize.result(response.result)
    location = (b"location", b"/v1/tasks/%d" % response.id)
    return answers.json(answer, 200 if response.duplicate else 201, [location])


@ROUTES.add(
    "POST /v1/batches",
    "Submit many tasks, atomically or independently",
    *(calls.SUBMIT_BATCH, calls.SUBMIT_MANY),
    *(calls.SUBMIT_COLUMNS, calls.SUBMIT_TASKS, calls.SUBMIT_STREAM),
    query=BatchQuery,
    body=NewBatch,
    headers={"traceparent": "W3C trace context of the tasks that have none."},
    example={"tasks": [NEW_TASK, {"kind": "greet", "deps": [{"key": "greet-42"}]}]},
    answers=answered(
        responses.SubmittedBatch,
        {"tasks": [_ADMITTED]},
        "One outcome per task, in order. In an atomic batch none has an error.",
    ),
    refusals=(404, 409),
)
async def _submit_batch(call: HttpCall) -> Response:
    query, batch = call.query(BatchQuery), call.body(BatchHead)
    call.backend.reader.check_count(len(batch.tasks))
    _bound_parking(call, query.timeout_s)
    submit = _submit_atomically if batch.atomic else _submit_each
    reply = answers.json(responses.SubmittedBatch(tasks=await submit(call, batch.tasks)))
    if call.headers.get("idempotency-key"):
        reply.add(b"cronoq-warning", b"a batch ignores Idempotency-Key; give each task a key")
    return reply


async def _submit_atomically(call: HttpCall, tasks: list[msgspec.Raw]) -> list[responses.Outcome]:
    request = tasks_pb2.SubmitBatchRequest(kind_defaults=[True])
    for refusal in parse.add_members(request, tasks).values():
        raise Refused(refusal)
    _trace_members(request, call)
    return [
        serialize.outcome(one) for one in (await call.backend[calls.SUBMIT_BATCH](request)).tasks
    ]


async def _submit_each(call: HttpCall, tasks: list[msgspec.Raw]) -> list[responses.Outcome]:
    request = tasks_pb2.SubmitManyRequest(kind_defaults=[True])
    unsent = parse.add_members(request, tasks)
    _trace_members(request, call)
    sent: Sequence[tasks_pb2.SubmitOutcome] = ()
    if request.tasks:
        for index in unsent:
            request.tasks.insert(index, parse.stand_in_for(tasks[index]))
        sent = (await call.backend[calls.SUBMIT_MANY](request)).outcomes
    outcomes = []
    answer: tasks_pb2.SubmitResponse | Refusal
    for index in range(len(tasks)):
        if index in unsent:
            answer = unsent[index]
        elif (outcome := sent[index]).HasField("error"):
            refusal = validators.at_index(serialize.refusal_in(outcome.error), index)
            answer = parse.renamed(refusal, index)
        else:
            answer = outcome.response
        outcomes.append(serialize.outcome(answer))
    return outcomes


def _bound_parking(call: HttpCall, timeout_s: float | None) -> None:
    """`timeout_s` bounds the wait for room, not the call: 0 still waits for the commit."""
    most_s = call.backend.reader.limits.max_wait_s
    call_context().parked_s = read_wait(timeout_s, "timeout_s", most_s) / SECOND


# Single tasks


@on_task("GET {}", "Show {}", calls.GET, answers=answered(responses.Task, TASK))
async def _get_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    result = serialize.task(await call.backend[calls.GET](tasks_pb2.GetRequest(task=task)))
    result.unavailable_shards = missing_shards()
    return answers.json(result)


@on_task(
    "GET {}/detail",
    "Show the details of {}",
    calls.DESCRIBE,
    (DetailQuery, KeyDetailQuery),
    answers=_DETAIL,
    refusals=(409,),
)
async def _get_task_detail(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    request = tasks_pb2.GetRequest(task=task, entry_index=call.query(DetailQuery).entry_index)
    result = serialize.detail(await call.backend[calls.DESCRIBE](request))
    result.unavailable_shards = missing_shards()
    return answers.json(result)


@on_task(
    "GET {}/output",
    "Fetch the raw output of {}",
    calls.WAIT,
    refusals=(409,),
    answers={
        200: Answers(text="The bytes, with the media type that the worker gave.", media="*/*"),
        204: Answers(text="It ended without an output, or the output is no longer kept."),
    },
)
async def _get_task_output(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    request = tasks_pb2.WaitRequest(task=task, timeout_s=0)
    try:
        ended = await call.backend[calls.WAIT](request)
    except Refused as refused:
        if refused.refusal.reason is not ErrorReason.WAIT_TIMEOUT:
            raise
        text = "the task has not ended yet"
        raise Refused(Refusal(ErrorReason.NOT_TERMINAL, text)) from refused
    status = names.STATUS_WORDS[ended.status].encode()
    if not ended.HasField("output"):
        return Reply(b"", 204, [(b"cronoq-status", status)])
    reply = raw(ended.output, ended.content_type)
    reply.add(b"cronoq-status", status)
    return reply


@on_task(
    "POST {}/retry",
    "Redrive {}",
    calls.RETRY,
    refusals=(409,),
    answers=answered(
        responses.Retried, {"retried": True}, "Whether it was requeued; not if it had succeeded."
    ),
)
async def _retry_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    done = await call.backend[calls.RETRY](tasks_pb2.RetryRequest(task=task))
    return answers.json(responses.Retried(retried=done.retried))


@on_task(
    "DELETE {}",
    "Delete {}",
    calls.DELETE,
    refusals=(409,),
    answers=answered(responses.Deleted, {"deleted": True}, "The finished task was deleted."),
)
async def _delete_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    done = await call.backend[calls.DELETE](tasks_pb2.DeleteRequest(task=task))
    return answers.json(responses.Deleted(deleted=done.deleted))


@on_task(
    "POST {}/signals",
    "Send a signal to {}",
    calls.SIGNAL,
    body=NewSignal,
    example={"name": "approved", "payload": True, "id": "event-812"},
    headers={"Idempotency-Key": "The signal's id, if the body names none."},
    refusals=(409,),
    answers={
        201: Answers(responses.Signalled, {"duplicate": False}, "It is durable."),
        200: Answers(responses.Signalled, {"duplicate": True}, "It is a repeat."),
    },
)
async def _signal_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    body = call.body(NewSignal)
    request = tasks_pb2.SignalRequest(
        task=task, name=body.name, id=_idempotency_key(call, body.id, "id")
    )
    if body.wait is not None:
        request.wait.name, request.wait.attempt = body.wait.name, body.wait.attempt
    request.payload, request.content_type = payload.read(
        body.payload, body.payload_text, body.payload_base64, body.content_type
    )
    duplicate = (await call.backend[calls.SIGNAL](request)).duplicate
    return answers.json(responses.Signalled(duplicate=duplicate), 200 if duplicate else 201)


@on_task(
    "POST {}/cancel",
    "Cancel {}",
    calls.CANCEL,
    (CancelQuery, KeyCancelQuery),
    answers=answered(
        responses.Cancelled, {"cancelled": True}, "Whether it is cancelled, or will be."
    ),
)
async def _cancel_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    query = call.query(CancelQuery)
    request = tasks_pb2.CancelRequest(
        task=task, force=query.force, release=query.release, if_ended=query.if_ended
    )
    done = await call.backend[calls.CANCEL](request)
    return answers.json(
        responses.Cancelled(
            cancelled=done.cancelled, compensating=done.compensating, released=done.released
        )
    )


@on_task(
    "GET {}/wait",
    "Wait for the end of {}",
    calls.WAIT,
    (WaitQuery, KeyWaitQuery),
    answers=answered(responses.Result, RESULT, "It has ended."),
    refusals=(504,),
)
async def _wait_for_task(call: HttpCall, task: task_pb2.TaskRef) -> Response:
    request = tasks_pb2.WaitRequest(task=task, timeout_s=call.query(WaitQuery).timeout_s)
    result = serialize.result(await call.backend[calls.WAIT](request))
    result.unavailable_shards = missing_shards()
    return answers.json(result)


# Many tasks


@ROUTES.add(
    "GET /v1/tasks",
    "List tasks, page by page",
    calls.LIST_TASKS,
    query=TaskListQuery,
    answers=answered(
        responses.TaskPage,
        {"tasks": [TASK], "next_after": None, "unavailable_shards": []},
        "One page. The header `Link` names the next one, if there is one.",
    ),
)
async def _list_tasks(call: HttpCall) -> Response:
    query = call.query(TaskListQuery)
    request = parse.list_request(query)
    request.payload_previews = query.payload_previews
    page = await call.backend[calls.LIST_TASKS](request)
    tasks: Sequence[task_pb2.TaskInfo] = page.tasks
    if request.starter:  # an older shard ignores it
        tasks = [task for task in tasks if task.starter == request.starter]
    shown, following = _fitting(call, tasks, page.next_after)
    reply = Reply(
        b'{"tasks":[%s],"next_after":%s,"unavailable_shards":%s}'
        % (
            b",".join(shown),
            b'"%d"' % following if following else b"null",
            msgspec.json.encode(missing_shards()),
        ),
        headers=[(b"content-type", answers.JSON)],
    )
    if following:
        again = [(name, value) for name, value in call.pairs() if name != "after"]
        target = f"{call.url}?{urlencode([*again, ('after', str(following))])}"
        reply.add(b"link", f'<{target}>; rel="next"'.encode())
    return reply


def _fitting(
    call: HttpCall, tasks: Sequence[task_pb2.TaskInfo], following: int
) -> tuple[list[bytes], int]:
    """As many tasks of a page as an answer holds, and where the next page begins."""
    shown: list[bytes] = []
    size, last = _PAGE_MARGIN, 0
    for task in tasks:
        encoded = msgspec.json.encode(serialize.task(task))
        size += len(encoded) + 1
        if shown and size > call.backend.reader.limits.max_message_bytes:
            return shown, last
        shown.append(encoded)
        last = task.id
    return shown, following


@ROUTES.add(
    "POST /v1/bulk",
    "Cancel, redrive or delete one page of tasks",
    calls.BULK,
    body=BulkOrder,
    example={"action": "retry", "filter": {"statuses": ["dead_lettered"]}, "limit": 100},
    answers=answered(
        responses.Bulked,
        {"matched": 1, "changed": 1, "next_after": None, "unavailable_shards": []},
        "What was found and changed.",
    ),
)
async def _change_tasks(call: HttpCall) -> Response:
    order = call.body(BulkOrder)
    request = tasks_pb2.BulkRequest(
        filter=parse.filter_message(order.filter),
        action=names.ACTIONS[order.action],  # type: ignore[arg-type]
        after=names.whole(order.after, "after", validators.ID_MAX),
        limit=order.limit,
        dry_run=order.dry_run,
        force=order.force,
    )
    if order.ids is not msgspec.UNSET:
        request.selection.SetInParent()  # Go's empty list, null, must not select every task.
        request.selection.ids.extend(
            names.whole(one, "ids", validators.ID_MAX) for one in order.ids or ()
        )
    return await bulk_step(call, call.backend[calls.BULK](request))


class _Narrowing(msgspec.Struct):
    """The conditions that callers compute, and so may leave empty by mistake; None = omitted."""

    keys: list[str] | None = None
    tenants: list[str] | None = None
    sequence: str | None = None


class _Narrowed(msgspec.Struct):
    filter: _Narrowing = msgspec.field(default_factory=_Narrowing)


def empty_conditions(call: HttpCall) -> list[str]:
    """The fields of a bulk call's filter that are given, but narrow nothing."""
    given = msgspec.structs.asdict(call.body(_Narrowed).filter)
    return [name for name, value in given.items() if value is not None and not value]


async def bulk_step(call: HttpCall, pending: Awaitable[tasks_pb2.BulkResponse]) -> Response:
    """The response to a bulk call; a refusal names the filter's fields as the JSON does."""
    try:
        response = await pending
        response.warnings.extend(
            f"filter: {name} is empty, so it does not narrow this bulk change"
            for name in empty_conditions(call)
        )
        return answers.json(serialize.bulked(response))
    except Refused as refused:
        field = dict(refused.refusal.details).get("field", "")
        if field.partition("[")[0] in TaskFilter.__struct_fields__:
            raise validators.within("filter", refused.refusal) from refused
        raise


def _idempotency_key(call: HttpCall, given: str, field: str) -> str:
    """The header `Idempotency-Key`, or else what the body gave in `field`.

    Raises:
        Refused: The two differ.
    """
    header = call.headers.get("idempotency-key")
    if header is None:
        return given
    header = header.strip(" \t")  # older versions of httptools keep it
    try:
        key = header.encode("latin-1").decode()
    except UnicodeDecodeError:
        key = header  # `fetch` and Python's `http.client` send Latin-1
    if quoted := _QUOTED.fullmatch(key):
        key = re.sub(r"\\(.)", r"\1", quoted[1])
    if given and key and given != key:
        raise validators.conflict(field, "another key in the header Idempotency-Key")
    return key or given


def _add_headers(message: task_pb2.TaskSpec, call: HttpCall) -> None:
    """Takes a task's key and trace context from the headers.

    Raises:
        Refused: The body has a different key.
    """
    message.key = _idempotency_key(call, message.key, "key")
    if (trace := _trace_context(call)) and not message.trace_context:
        message.trace_context.update(trace)


def _trace_context(call: HttpCall) -> dict[str, str]:
    """The context in the headers, without any part for which a task would be refused."""
    parent = call.headers.get("traceparent", "")
    if not _TRACE_PARENT.fullmatch(parent):
        return {}
    state = call.headers.get("tracestate", "").replace("\t", " ")
    if state and state.isprintable() and len(state) <= validators.TRACE_VALUE_MAX:
        return {"traceparent": parent, "tracestate": state}
    return {"traceparent": parent}


def _trace_members(
    request: tasks_pb2.SubmitBatchRequest | tasks_pb2.SubmitManyRequest, call: HttpCall
) -> None:
    """Gives the headers' context to members without one, if the batch can still be forwarded."""
    if not (trace := _trace_context(call)):
        return
    untraced = [task for task in request.tasks if not task.trace_context]
    each = task_pb2.TaskSpec(trace_context=trace).ByteSize() + 1  # its length prefix may grow
    if request.ByteSize() + each * len(untraced) <= call.backend.reader.limits.max_message_bytes:
        for task in untraced:
            task.trace_context.update(trace)


def raw(content: bytes, content_type: str) -> Reply:
    """Serves stored bytes so that no browser treats them as a page of this origin."""
    media = content_type if _MEDIA.fullmatch(content_type) else "application/octet-stream"
    reply = Reply(content, headers=[(b"content-type", media.encode())])
    if media.partition(";")[0].strip().lower() not in INLINE:
        reply.add(b"content-disposition", b"attachment")
    reply.add(b"content-security-policy", b"default-src 'none'; sandbox")
    return reply
