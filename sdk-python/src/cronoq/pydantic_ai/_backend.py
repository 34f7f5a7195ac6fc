"""Runs Pydantic AI's durable operations as steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pydantic_ai import RunContext
from pydantic_ai import durable_exec as durable

from cronoq.steps._execution import Withdrawn

from . import _results
from ._authors import in_turns
from ._calls import Call, without_changes
from ._deps import deps_log
from ._failures import FAILURES, Failure, raise_recorded
from ._late_calls import check_step, has_hooks, with_refusals
from ._names import current_attempt, current_names, reserving
from ._patches import with_patches
from ._request_timeout import RequestTimeout
from ._runs import current_runs
from ._steps import StepOptions, checked, has_failed, is_recorded, note_of_failure, record, run_step
from ._usage import Meter

METADATA_KEY = "cronoq"
_MODEL_ERROR_HOOKS = ("on_model_request_error", "wrap_model_request")


@dataclass(frozen=True)
class StepBackend(durable.DurableOperationBackend[StepOptions]):
    """Binds operations to steps.

    Not a `CallableOperationBackend`, which does not pass on the context that names a call.
    """

    agent: str
    model_step: StepOptions
    tool_step: StepOptions
    typed_results: bool | None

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

        if config is None:
            defaults = {"model": self.backend.model_step, "tool": self.backend.tool_step}
            config = defaults.get(operation.config_role, {})
        ctx: RunContext[Any] = params.ctx if hasattr(params, "ctx") else params.run_context
        kind = operation.operation_id
        asks_model = isinstance(kind, durable.ModelRequestId | durable.ModelCountTokensId)
        is_call = asks_model or isinstance(kind, durable.ToolsetCallToolId)
        failures = FAILURES.get() if is_call else None
        call_id = ctx.tool_call_id if isinstance(kind, durable.ToolsetCallToolId) else None
        names = current_names()
        name = names.unique(base_name := self._name(ctx))
        is_request = isinstance(kind, durable.ModelRequestId)
        timeout = RequestTimeout(params if is_request else None)
        log, meter, codec = deps_log(ctx.deps), Meter(ctx.usage), operation.result_codec
        tries: list[Call] = []

        async def body() -> Any:
            with log.running(name, meter) as call, timeout.in_step():
                tries.append(call)
                execution = operation.handler(params)
                if isinstance(kind, durable.ToolsetCallToolId):
                    execution = in_turns(execution, lambda: log.observer.turn_of(call))
                outcome = await execution
                dumped = codec.dump(outcome)
            if isinstance(kind, durable.ToolsetCallToolId):
                dumped = _results.with_types(
                    outcome, dumped, codec.load, call, typed=self.backend.typed_results
                )
            elif isinstance(kind, durable.ModelRequestId):
                dumped = with_patches(with_refusals(self.backend.agent, ctx, dumped))
                dumped = current_runs().with_owner(ctx, reserving(dumped))
            return call.with_changes(dumped)

        def changes() -> Any:
            return tries[-1].with_changes(None) if tries else None

        if failures is not None:
            # A fallback repeats both the count of tokens and the request.
            repeated = f"{base_name.rpartition('.')[0]}." if asks_model else ""
            await failures.record_handled(call_id, repeated=repeated)
        if call_id is not None:
            check_step(self.backend.agent, ctx, name)
        if has_failed(name):
            await log.restore(name, meter, await note_of_failure(name))
        try:
            withdraws = failures is not None
            preceding = failures.take_requests if failures and is_request else tuple
            # A program's hooks expect a `StepFailedError` from a step with retries.
            may_recover = is_request and not has_hooks(ctx, _MODEL_ERROR_HOOKS)
            with timeout.around_step:
                result = await run_step(
                    name,
                    config,
                    body,
                    withdraws=withdraws,
                    may_recover=may_recover,
                    note=changes,
                    preceding=preceding,
                )
        except Withdrawn as withdrawn:
            error = withdrawn.__cause__
        else:
            result = without_changes(result) if tries else await log.restore(name, meter, result)
            if call_id is not None and not tries:
                log.note_skipped_tool()
            if is_call:
                current_runs().require_own(ctx, name, result)
                raise_recorded(result)
            if is_request:
                if failures is not None:  # Some are left only if this request was replayed.
                    await failures.record_handled()
                names.note_response(names.turn(self.backend.agent, ctx), result)
            return _results.load(result, codec.load)
        assert failures is not None
        assert isinstance(error, Exception)
        failures.add(Failure(name, config, call_id, error, tries[-1]))
        raise error  # Outside the `except`, so that its context stays as it was.

    def _name(self, ctx: RunContext[Any]) -> str:
        names, agent, kind = current_names(), self.backend.agent, self.operation.operation_id
        if ctx.tool_call_id is None:
            name = f"{names.turn(agent, ctx)}/{_label(kind)}"
            # A later attempt may succeed in this turn, and must not replay the failure's teardown.
            # 0.5 recorded that under the plain name.
            if getattr(ctx, "run_error", None) is None or is_recorded(next(names.upcoming(name))):
                return name
            return f"{name}.after_error"
        call = names.call(agent, ctx, ctx.tool_name or "", ctx.tool_call_id)
        return call if isinstance(kind, durable.ToolsetCallToolId) else f"{call}/{_label(kind)}"


async def reach_counts(agent: str, ctx: RunContext[Any]) -> None:
    """Follows a response. An attempt whose fallbacks all failed has counted for more models."""
    names = current_names()
    if not (ctx.usage_limits and ctx.usage_limits.count_tokens_before_request):
        return
    turn = names.turn(agent, ctx)
    response, repetition = names.latest(f"{turn}/model.request"), f"{turn}/model.count_tokens#"
    for name in list(current_attempt()._journal.steps):
        if name == response:  # The counts after it are those of a later run with the same id.
            break
        if name.startswith(repetition) and is_recorded(name) and not names.is_used(name):
            await record(names.unique(name), None)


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
