"""`CronoqDurability`: connects an agent to the journal of the task that runs it."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from pydantic_ai import (
    AgentRunResult,
    CallToolsNode,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRequestNode,
    RunContext,
)
from pydantic_ai import durable_exec as durable
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import (
    OutputContext,
    ValidatedToolArgs,
    WrapOutputProcessHandler,
    WrapRunHandler,
    WrapToolExecuteHandler,
)
from pydantic_ai.messages import ToolCallPart
from pydantic_ai.models import Model
from pydantic_ai.tools import ToolDefinition
from pydantic_ai.toolsets import AbstractToolset

from cronoq.attempt import CURRENT
from cronoq.options import Seconds
from cronoq.outcomes import Permanent, StepFailedError, Suspended
from cronoq.steps._meaning import meaning_of

from . import _gates, _patches
from ._backend import METADATA_KEY, StepBackend, reach_counts
from ._deps import deps_log
from ._failures import FAILURES, deciding_failures
from ._foreign import AGENT_PACKAGES, warn_once
from ._late_calls import begin_turn, check_output, current_turn
from ._live_output import emit_text
from ._names import current_attempt, current_names, scope
from ._outcomes import execute_tool, process_output
from ._overlaps import current_overlaps
from ._runs import current_runs
from ._steps import StepOptions, checked, is_permanent, marking_permanent
from ._strict import IS_STRICT, doubt, strictness
from ._threads import tracking_threads
from ._waits import OnPending, SignalWaiter, resolve_calls

_IS_RUN_RECORDED = ContextVar("cronoq.pydantic_ai.is_run_recorded", default=False)
# A wait ends the attempt. Releases before 2.86 have no public field for that.
_WAITS_END_TASKS: dict[str, Any] = (
    {"keeps_tasks_across_waits": False}
    if hasattr(durable.DurabilityEngineSpec, "keeps_tasks_across_waits")
    else {}
)


@contextlib.contextmanager
def _noting_run(*, is_recorded: bool) -> Iterator[None]:
    token = _IS_RUN_RECORDED.set(is_recorded)
    try:
        yield
    finally:
        _IS_RUN_RECORDED.reset(token)


class CronoqDurability(durable.BaseDurabilityCapability[Any]):
    """Records an agent's model requests and tool calls as steps of the task that runs it.

    Outside a handler, and inside a step, the agent runs unrecorded.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="cronoq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: Permanent(f"result not encodable: {error}"),
        # A replay then connects to no MCP server, and a failed connection is a step's failure.
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-in-durable-unit",
            "dynamic": "enter-never",
        },
        # Their calls would not be recorded.
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        tool_config_key=METADATA_KEY,
        control_flow_error_types=(Suspended,),
        **_WAITS_END_TASKS,
    )
    # What a tool enqueues before it raises still reaches the model if a hook recovers.
    _delivers_failed_unit_side_effects = True
    # A failed count of tokens is recorded like a failed request, so a fallback may follow it.
    _accepts_failed_token_count = True

    def __init__(
        self,
        *,
        name: str | None = None,
        models: Mapping[str, Model] | None = None,
        model_step: StepOptions | None = None,
        tool_step: StepOptions | None = None,
        on_pending: OnPending | None = None,
        pending_timeout: Seconds | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = emit_text,
        typed_results: bool | None = None,
        strict: bool = False,
    ) -> None:
        """Configures the steps and waits of an agent.

        Args:
            name: Begins the names of its steps; by default the agent's name.
            models: Further model objects that a run may select, by id.
            model_step: Retries and timeout of each model request.
            tool_step: The same for each tool call, unless the tool has `metadata={"cronoq": ...}`.
            on_pending: Called in a step for each call that needs an approval or an external result.
                A plain function runs in a thread.
            pending_timeout: After this time such a call is denied or failed; no limit when None.
            event_stream_handler: Gets the events that are not replayed; None turns streaming off.
            typed_results: Whether hooks and the message history get the results of tools with their
                types, or as JSON values. None is False, with a warning when a type is lost.
            strict: Fails the task wherever a replay could differ and the default only warns: for an
                undeclared client or lost value in `deps`, a lost type, or a changed `run_id`.

        Raises:
            UserError: The step options are invalid.
        """
        super().__init__(name=name, models=models, event_stream_handler=event_stream_handler)
        AGENT_PACKAGES.add(sys._getframe(1).f_globals.get("__name__", "").partition(".")[0])
        self._model_step = checked(model_step or {}, "model_step")
        self._tool_step = checked(tool_step or {}, "tool_step")
        self._on_pending = on_pending
        self._pending_timeout = pending_timeout
        self._typed_results = typed_results
        self._is_strict = strict

    @property
    def in_durable_context(self) -> bool:
        """Whether the caller can begin a step."""
        attempt = CURRENT.get()
        return attempt is not None and attempt._step is None

    @property
    def in_durable_unit(self) -> bool:
        """Whether `submit_output` is refused, because a replay of the run skips the caller.

        In a tool's own step it works until the run is replayed, so only a strict run fails there.
        """
        if super().in_durable_unit:
            return True
        if _IS_RUN_RECORDED.get() and not self.in_durable_context:
            doubt(
                f"agent {self.name!r} calls submit_output inside a step, so a replay loses that "
                "output; call it after the step"
            )
        return False

    def _failed_unit_side_effects(self, error: Exception) -> Any:
        """Drops those of a step that has failed for good, since its record lacks them."""
        effects = super()._failed_unit_side_effects(error)  # type: ignore[misc,unused-ignore]
        if effects is None or not isinstance(error, StepFailedError):
            return effects
        warn_once(
            f"what a call of agent {self.name!r} enqueued or emitted before it failed for good is "
            "dropped; do that in the hook that recovers"
        )
        return None

    async def _unit_request_settings(self, ctx: RunContext[Any], model: Model) -> Any:
        """Warns of a timeout that comes too late. Releases without the hook never call this."""
        settings = await super()._unit_request_settings(ctx, model)  # type: ignore[misc,unused-ignore]
        if settings and settings.get("request_timeout") is not None:
            warn_once(
                f"agent {self.name!r} gets a request_timeout from resolve_model_settings, which "
                "Pydantic AI ignores in a durable run; set it in model_settings"
            )
        return settings

    async def _patched(self, patch_id: str) -> bool:
        """Whether the task takes a change that a release of Pydantic AI has made."""
        return _patches.is_taken(patch_id)

    def get_durable_operation_backend(self) -> StepBackend:
        """Returns what runs operations as steps."""
        return StepBackend(self.name, self._model_step, self._tool_step, self._typed_results)

    def external_event_waiter(self) -> SignalWaiter:
        """Returns what turns resume tokens into signals."""
        return SignalWaiter()

    def get_default_run_id(self) -> str | None:
        """Returns an id that is the same in every attempt."""
        return current_names().new_run_id(self.name) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Returns an id that is the same in every attempt."""
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def wrap_run(
        self, ctx: RunContext[Any], *, handler: WrapRunHandler
    ) -> AgentRunResult[Any]:
        """Names the run, and marks the errors that every replay would raise again."""
        with tracking_threads(), _noting_run(is_recorded=self.in_durable_context):
            if not self.in_durable_context:
                return await handler()
            with marking_permanent(), strictness(is_strict=self._is_strict):
                if ctx.deadline is not None:
                    doubt(
                        f"the timeout= of a run of agent {self.name!r} starts again in each "
                        "attempt, so it limits no wait, and a replay continues a run that has "
                        "timed out; use pending_timeout, model_step and tool_step"
                    )
                if IS_STRICT.get():
                    deps_log(ctx.deps).doubt_clients()
                async with current_runs().running(self.name, ctx):
                    return await self._run(ctx, handler)

    async def _run(self, ctx: RunContext[Any], handler: WrapRunHandler) -> AgentRunResult[Any]:
        log, path = deps_log(ctx.deps), current_names().run(self.name, ctx)
        with current_names().running(self.name, ctx):
            async with deciding_failures():
                log.begin_run(path)
                try:
                    result = await super().wrap_run(ctx, handler=handler)
                except BaseException as error:
                    log.note_interruption(path)
                    # After an error such as too many retries, a redrive asks the hooks again.
                    # An entry after a recorded failure would also make it keep that failure.
                    is_final = is_permanent(error) or isinstance(meaning_of(error), Permanent)
                    is_kept = isinstance(error, Exception) and not is_final
                    can_record = current_attempt()._journal.verdict is None
                    if is_kept and can_record and (turn := current_turn(ctx)):
                        await turn.record_refusals()
                    raise
                else:
                    if turn := current_turn(ctx):
                        turn.check_last(ctx)
                    return result
                finally:
                    log.end_run(path)
                    log.settle()
                    log.leave_node(path)

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """Notes what `deps` holds before a node's tool calls."""
        if self.in_durable_context and isinstance(node, CallToolsNode):
            await reach_counts(self.name, ctx)
            deps_log(ctx.deps).begin_node(current_names().run(self.name, ctx))
            begin_turn(self.name, ctx)
        return await super().before_node_run(ctx, node=node)

    async def after_node_run(self, ctx: RunContext[Any], *, node: Any, result: Any) -> Any:
        """Replays what the parallel calls of a node have changed in `deps`."""
        if self.in_durable_context:
            if any(work.on_end != "detach" for work in ctx.in_flight.live()):
                doubt(
                    f"agent {self.name!r} has work in ctx.in_flight, which a replay repeats and "
                    "may deliver to another request; do it in a tool or a subtask"
                )
            log, path = deps_log(ctx.deps), current_names().run(self.name, ctx)
            log.settle()
            calls = node.model_response.tool_calls if isinstance(node, CallToolsNode) else []
            may_race = log.may_race(path, is_parallel=len(calls) > 1)
            await log.end_node(path)
            if calls and (turn := current_turn(ctx)):
                told = result.request if isinstance(result, ModelRequestNode) else ctx.messages[-1]
                await turn.end(ctx, told.parts, may_race=may_race)
        return await super().after_node_run(ctx, node=node, result=result)

    async def on_run_error(
        self, ctx: RunContext[Any], *, error: BaseException
    ) -> AgentRunResult[Any]:
        """Records a call's permanent failure. Unlike `wrap_run`, this may replace the error."""
        failures = FAILURES.get() if self.in_durable_context else None
        is_final = is_permanent(error) or isinstance(meaning_of(error), Permanent)
        if failures is not None and is_final and isinstance(error, Exception):
            current_overlaps().doubt_unreached(f"{current_names().run(self.name, ctx)}/")
            await failures.fail_origin(error)
        return await super().on_run_error(ctx, error=error)

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any] | None:
        """Wraps the toolsets. One that cannot be recorded is refused here, before `wrap_run`."""
        if not self.in_durable_context:
            return super().get_wrapper_toolset(toolset)
        with marking_permanent():
            return super().get_wrapper_toolset(toolset)

    async def after_tool_validate(self, ctx: RunContext[Any], **arguments: Any) -> Any:
        """Runs before the same hook of other capabilities."""
        if self.in_durable_context and (turn := current_turn(ctx)) is not None:
            call, args = arguments["call"], arguments["args"]
            if ctx.tool_call_approved:
                arguments["args"] = turn.args.restore(call.tool_call_id, args)
            else:
                turn.args.note(call, arguments["tool_def"].parameters_json_schema, args)
        return await super().after_tool_validate(ctx, **arguments)

    async def wrap_tool_execute(
        self,
        ctx: RunContext[Any],
        *,
        call: ToolCallPart,
        tool_def: ToolDefinition,
        args: ValidatedToolArgs,
        handler: WrapToolExecuteHandler,
    ) -> Any:
        """Names the agent runs inside a tool after that call, and records a hook's recovery."""
        if not self.in_durable_context or (failures := FAILURES.get()) is None:
            return await handler(args)
        path = current_names().call(self.name, ctx, call.tool_name, call.tool_call_id)
        execute = functools.partial(
            super().wrap_tool_execute, ctx, call=call, tool_def=tool_def, args=args, handler=handler
        )
        turn = current_turn(ctx)
        with turn.siblings.running(ctx, call) if turn else contextlib.nullcontext():
            await failures.record_handled(call.tool_call_id)
            if tool_def.sequential:
                deps_log(ctx.deps).begin_sequential_call()
            noting = turn.noting_refusal(call.tool_call_id) if turn else contextlib.nullcontext()
            with scope(path), noting:
                return await execute_tool(
                    path, call.tool_call_id, failures, ctx, execute, typed=self._typed_results
                )

    async def before_tool_execute(self, ctx: RunContext[Any], **arguments: Any) -> Any:
        """Runs after the same hook of other capabilities."""
        if self.in_durable_context:
            deps_log(ctx.deps).observer.end_hooks()
            turn = current_turn(ctx)
            if turn is not None and not _gates.is_gate(ctx, arguments["call"]):
                turn.admit(ctx, arguments["call"])
        return await super().before_tool_execute(ctx, **arguments)

    async def after_tool_execute(self, ctx: RunContext[Any], **arguments: Any) -> Any:
        """Runs before the same hook of other capabilities."""
        if self.in_durable_context:
            deps_log(ctx.deps).observer.begin_hooks()
        return await super().after_tool_execute(ctx, **arguments)

    async def wrap_output_process(
        self,
        ctx: RunContext[Any],
        *,
        output_context: OutputContext,
        output: Any,
        handler: WrapOutputProcessHandler,
    ) -> Any:
        """Records the final output, unless it is the model's own text."""
        has_code = output_context.has_function or getattr(ctx.agent, "_output_validators", None)
        is_text = not has_code and isinstance(output, str | None)
        if not self.in_durable_context or ctx.partial_output or is_text:
            return await handler(output)
        names, call = current_names(), output_context.tool_call
        path = names.turn(self.name, ctx)
        if call is not None:
            path = names.call(self.name, ctx, call.tool_name, call.tool_call_id)
        name = names.unique(f"{path}/output")
        check_output(self.name, ctx, name, call)
        hint = output_context.output_type
        return await process_output(name, output, hint, ctx, handler)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Waits for a signal for each call that no other capability has resolved."""
        if not self.in_durable_context:
            return None
        turn = current_turn(ctx)
        gate = await turn.siblings.wait_if_in_gate() if turn else None
        if (failures := FAILURES.get()) is not None:
            await failures.record_handled(gate)  # A gate's siblings may still end the run.
            await failures.record_survived()
        return await resolve_calls(
            self.name, ctx, requests, self._on_pending, self._pending_timeout
        )
