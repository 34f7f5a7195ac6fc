"""Runs Pydantic AI's durable operations as steps, and maps their errors to outcomes."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypedDict

from pydantic_ai import RunContext
from pydantic_ai import durable_exec as durable
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelHTTPError,
    ModelRequestRejectedError,
    UserError,
)

from cronoq.options import Seconds
from cronoq.outcomes import Permanent, Retryable
from cronoq.spec import RetryPolicy
from cronoq.steps import Step
from cronoq.steps._meaning import describe

from ._names import current_attempt, current_names

METADATA_KEY = "cronoq"
RETRY_AFTER_MAX_S = 3600.0
# Client errors that can pass: request timeout, conflict, too early, too many requests.
_TRANSIENT_STATUSES = (408, 409, 425, 429)


class StepOptions(TypedDict, total=False):
    """The options of `Step`, for model requests or tool calls."""

    retries: int
    retry: RetryPolicy
    timeout: Seconds


def idempotency_key() -> str:
    """Returns the key of the running tool call for outside systems; see `Attempt.idempotency_key`.

    Raises:
        RuntimeError: The caller is not inside a step.
    """
    attempt = current_attempt()
    if (step := attempt._step) is None:
        raise RuntimeError("not inside a step")
    return attempt.idempotency_key(step.name)


def checked(options: Any, what: str) -> StepOptions:
    """Validates options that a user gave."""
    try:
        Step(what, as_type=Any, **options)
    except (TypeError, ValueError) as error:
        raise UserError(f"invalid step options for {what}: {error}") from error
    valid: StepOptions = options
    return valid


def is_permanent(error: BaseException) -> bool:
    """Whether the same call would fail the same way again."""
    if isinstance(error, FallbackExceptionGroup):
        return all(map(is_permanent, error.exceptions))
    if isinstance(error, ModelHTTPError) and 400 <= error.status_code < 500:
        return error.status_code not in _TRANSIENT_STATUSES
    return isinstance(error, ModelRequestRejectedError) or durable.is_non_retryable(error)


@contextlib.contextmanager
def marking_permanent() -> Iterator[None]:
    """Lets an error that no retry can fix fail the task, if the handler does not catch it."""
    try:
        yield
    except Exception as error:
        if is_permanent(error):
            # As the cause, so that the error keeps its own type.
            marker = Permanent(describe(error))
            marker.__cause__, error.__cause__ = error.__cause__, marker
        raise


async def run_step(name: str, options: StepOptions, body: Callable[[], Awaitable[Any]]) -> Any:
    """Runs `body`, which returns JSON values, as a step."""

    async def call() -> Any:
        try:
            with durable.durable_unit_scope():
                return await body()
        except Exception as error:
            if is_permanent(error):
                raise Permanent(describe(error)) from error
            wait_s = durable.model_error_retry_after(error, maximum=RETRY_AFTER_MAX_S)
            if wait_s is not None:
                raise Retryable(describe(error), retry_after=wait_s) from error
            raise

    return await current_attempt().step(Step(current_names().unique(name), **options), call)


@dataclass(frozen=True)
class StepBackend(durable.DurableOperationBackend[StepOptions]):
    """Binds operations to steps.

    Not a `CallableOperationBackend`, which does not pass on the context that names a call.
    """

    agent: str
    model_step: StepOptions
    tool_step: StepOptions

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> _BoundStep:
        return _BoundStep(self, operation)

    def config_for_tool(
        self,
        operation: durable.DurableOperation[Any, Any, Any],  # noqa: ARG002
        *,
        tool: Any,
        tool_name: str,
    ) -> StepOptions | Literal[False]:
        metadata = None if tool is None else tool.tool_def.metadata
        own = (metadata or {}).get(METADATA_KEY)
        return self.tool_step if own is None else checked(own, f"tool {tool_name!r}")

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()

    def execution_attempt(self) -> int:
        return current_attempt().number


@dataclass(frozen=True)
class _BoundStep:
    backend: StepBackend
    operation: durable.DurableOperation[Any, Any, Any]

    async def __call__(self, params: Any, *, config: Any = None) -> Any:
        operation = self.operation
        if isinstance(operation.operation_id, durable.EventStreamHandlerId):
            # Events are live output: a step for each would only fill the journal.
            return None if current_attempt().is_replaying else await operation.handler(params)

        async def body() -> Any:
            return operation.result_codec.dump(await operation.handler(params))

        if config is None:
            defaults = {"model": self.backend.model_step, "tool": self.backend.tool_step}
            config = defaults.get(operation.config_role, {})
        return operation.result_codec.load(await run_step(self._name(params), config, body))

    def _name(self, params: Any) -> str:
        ctx: RunContext[Any] = params.ctx if hasattr(params, "ctx") else params.run_context
        names, agent, kind = current_names(), self.backend.agent, self.operation.operation_id
        if ctx.tool_call_id is None:
            return f"{names.turn(agent, ctx)}/{_label(kind)}"
        call = names.call(agent, ctx, ctx.tool_name or "", ctx.tool_call_id)
        return call if isinstance(kind, durable.ToolsetCallToolId) else f"{call}/{_label(kind)}"


def _label(kind: durable.DurableOperationId) -> str:
    match kind:
        case durable.ModelRequestId():
            return "model.request"
        case durable.ModelCountTokensId():
            return "model.count_tokens"
        case durable.ModelCompactMessagesId():
            return "model.compact_messages"
        case durable.ModelCancelSuspendedResponseId():
            return "model.cancel"
        case durable.ToolsetGetToolsId():
            return f"{kind.toolset_id}.get_tools"
        case durable.ToolsetGetInstructionsId():
            return f"{kind.toolset_id}.get_instructions"
        case durable.ToolsetValidateToolArgumentsId():
            return "validate"
        case durable.CapabilityOperationId():
            return f"{kind.capability_id}.{kind.operation}"
        case _:
            return type(kind).__name__
