"""Submits: each form of request becomes a `Submission`, which is routed and admitted one way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.call_context import call_context
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import submission, validators
from cronoq_server.api.messages.postponed import postpone_children
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.messages.submission import Columns, Outcomes, Specs, Submission
from cronoq_server.api.services import tenancy
from cronoq_server.engine import SECOND, Admitted, Duration, ErrorReason, Refusal, SubmitMode
from cronoq_server.runtime.refusals import Refused


@dataclass(frozen=True)
class Admission:
    """Admits tasks to this server's own shard.

    Attributes:
        await_parents: Holds a submit for parents that still wait in an outbox.
    """

    engine: EngineClient
    reader: SpecReader
    await_parents: Callable[[Specs], Awaitable[Specs]]

    async def admit(self, request: Submission) -> Outcomes:
        """Admits each task on its own in the mode `MANY`, and otherwise all or none."""
        defaults = self.engine.leader().kind_defaults() if request.kind_defaults else None
        context = call_context()
        specs = await self.await_parents(request.specs(self.reader, defaults, context.who.tenant))
        allowed, refused = await tenancy.permitted(
            self.engine,
            context.who,
            specs,
            lambda: request.sequence_ids(self.reader.default_pool, defaults),
        )
        if request.mode is not SubmitMode.MANY:
            for index, refusal in refused.items():
                raise Refused(validators.in_batch(refusal, index, len(specs)))
        if not allowed:
            self.engine.leader()
            return postpone_children(submission.outcomes(Admitted([]), refused), specs)
        admitted = await self.engine.submit(allowed, request.mode, context.parking_s(), context.who)
        return postpone_children(submission.outcomes(admitted, refused), specs)


@dataclass(frozen=True)
class SubmitCalls:
    """The submit calls, on top of the routed `admit` and `wait`."""

    reader: SpecReader
    admit: Callable[[Submission], Awaitable[Outcomes]]
    wait: Callable[[tasks_pb2.WaitRequest], Awaitable[task_pb2.TaskResult]]

    async def submit(self, request: tasks_pb2.SubmitRequest) -> tasks_pb2.SubmitResponse:
        """Admits one task. Its wait is a second call, so that no deadline loses the task's id."""
        timeout = self.reader.timeout(request, "wait_timeout_s")
        done = await self.admit(Submission(SubmitMode.ONE, [request.task], [request.kind_defaults]))
        response = tasks_pb2.SubmitResponse(id=done.ids[0], duplicate=bool(done.duplicates))
        if request.wait:
            response.result.CopyFrom(await self._result(response, timeout))
        return response

    async def submit_batch(
        self, request: tasks_pb2.SubmitBatchRequest
    ) -> tasks_pb2.SubmitBatchResponse:
        """Admits all tasks or none."""
        self.reader.check_count(len(request.tasks))
        tasks = Submission(SubmitMode.BATCH, request.tasks, request.kind_defaults)
        return submission.batch_response(await self.admit(tasks))

    async def submit_many(
        self, request: tasks_pb2.SubmitManyRequest
    ) -> tasks_pb2.SubmitManyResponse:
        """Admits or refuses each task on its own."""
        self.reader.check_count(len(request.tasks))
        tasks = Submission(SubmitMode.MANY, request.tasks, request.kind_defaults)
        return submission.many_response(await self.admit(tasks))

    async def submit_columns(
        self, request: tasks_pb2.SubmitTasksRequest | tasks_pb2.SubmitColumnsRequest
    ) -> Outcomes:
        """Admits tasks in columns, in the mode that the request names."""
        return await self.admit(Columns(request, self.reader))

    async def _result(
        self, task: tasks_pb2.SubmitResponse, timeout: Duration
    ) -> task_pb2.TaskResult:
        """Waits for a task that was just admitted.

        Raises:
            Refused: `wait_timeout` with the task's id, whatever ended the wait: any other refusal
                would make the caller submit the task again.
        """
        timeout_s, within_s = timeout / SECOND, call_context().answer_within_s()
        request = tasks_pb2.WaitRequest(
            task=task_pb2.TaskRef(id=task.id),
            timeout_s=timeout_s if within_s is None else min(timeout_s, within_s),
        )
        try:
            return await self.wait(request)
        except Refused as refused:
            reason = refused.refusal.reason
            cause = "has not ended yet"
            if reason is not ErrorReason.WAIT_TIMEOUT:
                cause = f"the wait for it was interrupted ({reason.value})"
            text = f"task {task.id} was admitted, but {cause}; wait for it by its id"
            details = (("task_id", str(task.id)), ("duplicate", str(task.duplicate).lower()))
            raise Refused(Refusal(ErrorReason.WAIT_TIMEOUT, text, details)) from refused
