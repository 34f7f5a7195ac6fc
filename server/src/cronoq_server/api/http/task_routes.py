"""HTTP handlers for tasks."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from urllib.parse import urlencode

import msgspec
from starlette.responses import Response

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Backend
from cronoq_server.api.call_context import call_context, missing_shards
from cronoq_server.api.http import answers, names, parse, payload, responses, serialize
from cronoq_server.api.http.answers import Reply
from cronoq_server.api.http.requests import (
    BatchHead,
    BatchQuery,
    BulkOrder,
    CancelQuery,
    KeyCancelQuery,
    KeyQuery,
    KeyWaitQuery,
    ListQuery,
    NewSignal,
    NewTask,
    NoQuery,
    SubmitQuery,
    TaskFilter,
    WaitQuery,
)
from cronoq_server.api.http.routes import Handler, HttpCall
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

_MEDIA: Final = re.compile(r"[\w.+-]+/[\w.+-]+(?:\s*;\s*[\w-]+=[\w.+\"-]+)*", re.ASCII)
_TRACE_PARENT: Final = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])+)"')
"""A structured-field string, the standard form of `Idempotency-Key`."""

_PAGE_MARGIN: Final = 4096

By = Callable[[HttpCall], task_pb2.TaskRef]


class TaskRoutes:
    """Serves the routes of tasks."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._reader = backend.reader

    # Naming one

    def by_id(self, call: HttpCall) -> task_pb2.TaskRef:
        """The task that the path names.

        Raises:
            Refused: It names none.
        """
        call.query(NoQuery)
        return self.path_id(call)

    def path_id(self, call: HttpCall) -> task_pb2.TaskRef:
        """The id in the path.

        Raises:
            Refused: It is not a valid id.
        """
        given = call.path["id"]
        if not given.isascii() or not given.isdecimal() or len(given) > 20:
            raise validators.invalid(
                "id", f"must be a whole number above 0, not {validators.shown(given)}"
            )
        return task_pb2.TaskRef(id=names.identity(given, "id"))

    def by_key(self, call: HttpCall) -> task_pb2.TaskRef:
        """The task that the query names.

        Raises:
            Refused: It names none.
        """
        return self._keyed(call.query(KeyQuery).key)

    def _keyed(self, key: str) -> task_pb2.TaskRef:
        return task_pb2.TaskRef(key=self._reader.key(key, "key"))

    # Submitting

    async def submit(self, call: HttpCall) -> Response:
        """Admits one task, and waits for its end if asked to."""
        query, task = call.query(SubmitQuery), call.body(NewTask)
        request = tasks_pb2.SubmitRequest(wait=query.wait, wait_timeout_s=query.wait_timeout_s)
        parse.fill_task(request.task, task)
        _add_headers(request.task, call)
        self._bound_parking(query.timeout_s)
        response = await self._backend[calls.SUBMIT](request)
        answer = responses.Submitted(id=str(response.id), duplicate=response.duplicate)
        if query.wait:
            answer.result = serialize.result(response.result)
        location = (b"location", b"/v1/tasks/%d" % response.id)
        return answers.json(answer, 200 if response.duplicate else 201, [location])

    async def submit_batch(self, call: HttpCall) -> Response:
        """Admits all or none, or each on its own."""
        query, batch = call.query(BatchQuery), call.body(BatchHead)
        self._reader.check_count(len(batch.tasks))
        self._bound_parking(query.timeout_s)
        submit = self._submit_atomically if batch.atomic else self._submit_each
        return answers.json(responses.SubmittedBatch(tasks=await submit(batch.tasks)))

    async def _submit_atomically(self, tasks: list[msgspec.Raw]) -> list[responses.Outcome]:
        request = tasks_pb2.SubmitBatchRequest()
        for refusal in parse.add_members(request, tasks).values():
            raise Refused(refusal)
        return [
            serialize.outcome(one)
            for one in (await self._backend[calls.SUBMIT_BATCH](request)).tasks
        ]

    async def _submit_each(self, tasks: list[msgspec.Raw]) -> list[responses.Outcome]:
        request = tasks_pb2.SubmitManyRequest()
        unreadable = parse.add_members(request, tasks)
        sent = iter(
            (await self._backend[calls.SUBMIT_MANY](request)).outcomes if request.tasks else ()
        )
        outcomes = []
        answer: tasks_pb2.SubmitResponse | Refusal
        for index in range(len(tasks)):
            if index in unreadable:
                answer = unreadable[index]
            elif (outcome := next(sent)).HasField("error"):
                refusal = validators.at_index(serialize.refusal_in(outcome.error), index)
                answer = parse.renamed(refusal, index)
            else:
                answer = outcome.response
            outcomes.append(serialize.outcome(answer))
        return outcomes

    def _bound_parking(self, timeout_s: float | None) -> None:
        """`timeout_s` bounds the wait for room, not the call: 0 still waits for the commit."""
        most_s = self._reader.limits.max_wait_s
        call_context().parked_s = read_wait(timeout_s, "timeout_s", most_s) / SECOND

    # Single tasks

    def signal(self, by: By) -> Handler:
        """Sends a signal to a task."""

        async def serve(call: HttpCall) -> Response:
            task, body = by(call), call.body(NewSignal)
            request = tasks_pb2.SignalRequest(
                task=task, name=body.name, id=_idempotency_key(call, body.id, "id")
            )
            request.payload, request.content_type = payload.read(
                body.payload, body.payload_text, body.payload_base64, body.content_type
            )
            duplicate = (await self._backend[calls.SIGNAL](request)).duplicate
            return answers.json(responses.Signalled(duplicate=duplicate), 200 if duplicate else 201)

        return serve

    async def cancel_by_id(self, call: HttpCall) -> Response:
        """Cancels the task that the path names."""
        query = call.query(CancelQuery)
        return await self._cancel(self.path_id(call), query)

    async def cancel_by_key(self, call: HttpCall) -> Response:
        """Cancels the task that the query names."""
        query = call.query(KeyCancelQuery)
        return await self._cancel(self._keyed(query.key), query)

    async def _cancel(self, task: task_pb2.TaskRef, query: CancelQuery) -> Response:
        done = await self._backend[calls.CANCEL](
            tasks_pb2.CancelRequest(task=task, force=query.force)
        )
        return answers.json(
            responses.Cancelled(cancelled=done.cancelled, compensating=done.compensating)
        )

    def retry(self, by: By) -> Handler:
        """Redrives a finished task."""

        async def serve(call: HttpCall) -> Response:
            done = await self._backend[calls.RETRY](tasks_pb2.RetryRequest(task=by(call)))
            return answers.json(responses.Retried(retried=done.retried))

        return serve

    def delete(self, by: By) -> Handler:
        """Deletes a finished task."""

        async def serve(call: HttpCall) -> Response:
            done = await self._backend[calls.DELETE](tasks_pb2.DeleteRequest(task=by(call)))
            return answers.json(responses.Deleted(deleted=done.deleted))

        return serve

    def get(self, by: By) -> Handler:
        """Shows a task."""

        async def serve(call: HttpCall) -> Response:
            result = serialize.task(
                await self._backend[calls.GET](tasks_pb2.GetRequest(task=by(call)))
            )
            result.unavailable_shards = missing_shards()
            return answers.json(result)

        return serve

    def detail(self, by: By) -> Handler:
        """Shows everything known of a task."""

        async def serve(call: HttpCall) -> Response:
            result = serialize.detail(
                await self._backend[calls.DESCRIBE](tasks_pb2.GetRequest(task=by(call)))
            )
            result.unavailable_shards = missing_shards()
            return answers.json(result)

        return serve

    async def wait_by_id(self, call: HttpCall) -> Response:
        """Waits for the task that the path names."""
        query = call.query(WaitQuery)
        return await self._wait(self.path_id(call), query.timeout_s)

    async def wait_by_key(self, call: HttpCall) -> Response:
        """Waits for the task that the query names."""
        query = call.query(KeyWaitQuery)
        return await self._wait(self._keyed(query.key), query.timeout_s)

    async def _wait(self, task: task_pb2.TaskRef, timeout_s: float | None) -> Response:
        request = tasks_pb2.WaitRequest(task=task, timeout_s=timeout_s)
        result = serialize.result(await self._backend[calls.WAIT](request))
        result.unavailable_shards = missing_shards()
        return answers.json(result)

    def output(self, by: By) -> Handler:
        """The output of a task that has ended, byte for byte."""

        async def serve(call: HttpCall) -> Response:
            request = tasks_pb2.WaitRequest(task=by(call), timeout_s=0)
            try:
                ended = await self._backend[calls.WAIT](request)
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

        return serve

    # Many tasks

    async def list_tasks(self, call: HttpCall) -> Response:
        """One page of tasks."""
        request = parse.list_request(call.query(ListQuery))
        page = await self._backend[calls.LIST_TASKS](request)
        tasks: Sequence[task_pb2.TaskInfo] = page.tasks
        if request.starter:  # an older shard ignores it
            tasks = [task for task in tasks if task.starter == request.starter]
        shown, following = self._fitting(tasks, page.next_after)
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
        self, tasks: Sequence[task_pb2.TaskInfo], following: int
    ) -> tuple[list[bytes], int]:
        """As many tasks of a page as an answer holds, and where the next page begins."""
        shown: list[bytes] = []
        size, last = _PAGE_MARGIN, 0
        for task in tasks:
            encoded = msgspec.json.encode(serialize.task(task))
            size += len(encoded) + 1
            if shown and size > self._reader.limits.max_message_bytes:
                return shown, last
            shown.append(encoded)
            last = task.id
        return shown, following

    async def bulk(self, call: HttpCall) -> Response:
        """Cancels or redrives one page of tasks."""
        call.query(NoQuery)
        order = call.body(BulkOrder)
        request = tasks_pb2.BulkRequest(
            filter=parse.filter_message(order.filter),
            action=names.ACTIONS[order.action],  # type: ignore[arg-type]
            after=names.whole(order.after, "after", validators.ID_MAX),
            limit=order.limit,
            dry_run=order.dry_run,
            force=order.force,
        )
        return await bulk_step(self._backend[calls.BULK](request))


async def bulk_step(pending: Awaitable[tasks_pb2.BulkResponse]) -> Response:
    """The response to a bulk call; a refusal names the filter's fields as the JSON does."""
    try:
        return answers.json(serialize.bulked(await pending))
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
    key = header.encode("latin-1").decode(errors="replace")
    if quoted := _QUOTED.fullmatch(key):
        key = re.sub(r"\\(.)", r"\1", quoted[1])
    if given and given != key:
        raise validators.conflict(field, "another key in the header Idempotency-Key")
    return key


def _add_headers(message: task_pb2.TaskSpec, call: HttpCall) -> None:
    """Takes a task's key and trace context from the headers.

    Raises:
        Refused: The body has a different key.
    """
    message.key = _idempotency_key(call, message.key, "key")
    trace = call.headers.get("traceparent", "")
    if not message.trace_context and _TRACE_PARENT.fullmatch(trace):
        message.trace_context["traceparent"] = trace
        state = call.headers.get("tracestate", "")
        if state and len(state) <= validators.TRACE_VALUE_MAX:
            message.trace_context["tracestate"] = state


def raw(content: bytes, content_type: str) -> Reply:
    """Serves stored bytes so that no browser treats them as a page of this origin."""
    media = content_type if _MEDIA.fullmatch(content_type) else "application/octet-stream"
    reply = Reply(content, headers=[(b"content-type", media.encode())])
    if media.partition(";")[0].strip().lower() not in INLINE:
        reply.add(b"content-disposition", b"attachment")
    reply.add(b"content-security-policy", b"default-src 'none'; sandbox")
    return reply
