"""Waits for signals: approvals, results of external tools, and resume tokens."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from pydantic import BaseModel, ConfigDict, RootModel, StrictBool
from pydantic_ai import DeferredToolRequests, DeferredToolResults, RunContext
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ToolCallPart
from pydantic_ai.tools import ToolApproved, ToolDenied

from cronoq._safe_logger import SafeLogger
from cronoq.options import Seconds
from cronoq.outcomes import ReceiveTimeoutError
from cronoq.steps._attempt_threads import start_in_thread

from ._approved_args import ApprovedArgs
from ._failures import FAILURES
from ._late_calls import UNREACHED_KEY, current_turn
from ._names import SCOPE, current_attempt, current_names
from ._steps import run_step

_SIGNAL_KEY = "cronoq_signal"

_logger = SafeLogger("cronoq")


@dataclass(frozen=True)
class PendingCall:
    """A tool call that waits for a signal.

    Attributes:
        task_id: The task to signal.
        signal: The name of the signal, which answers this call alone.
        tool: The name of the tool.
        args: The arguments that the tool would get.
        needs_approval: Whether the signal is a bool or a `Decision`, and not the call's result.
        metadata: What the tool passed to `ApprovalRequired` or `CallDeferred`.
    """

    task_id: int
    signal: str
    tool: str
    args: dict[str, Any]
    needs_approval: bool
    metadata: dict[str, Any]


@dataclass(frozen=True)
class Decision:
    """An answer to an approval that says more than true or false.

    Attributes:
        approved: Whether the tool may run.
        reason: What the model is told after a denial.
        args: Replaces the arguments of an approved call.
    """

    approved: bool
    reason: str = ""
    args: dict[str, Any] | None = None


class _SentDecision(BaseModel, extra="allow"):
    """Also reads the usual other names of `args`, or the call would run with its old arguments."""

    approved: StrictBool
    reason: str = ""
    args: dict[str, Any] | None = None
    override_args: dict[str, Any] | None = None
    overrideArgs: Any = None  # noqa: N815 - as JavaScript spells it
    arguments: dict[str, Any] | None = None

    def edited_args(self) -> dict[str, Any] | None:
        """Returns the new arguments, and warns if some may be under a key that is not read."""
        for given in (self.args, self.override_args, self.overrideArgs, self.arguments):
            if isinstance(given, dict):
                return given
        keys = [key for key, value in (self.model_extra or {}).items() if type(value) is dict]
        if self.overrideArgs:
            keys.append("overrideArgs")
        if keys:
            _logger.warning(
                "an approval has no object `args`, so its call is not changed; ignored: %.200r",
                keys,
            )
        return None


class _Approval(RootModel[StrictBool | _SentDecision]):
    """The content of an approval's signal."""

    model_config = ConfigDict(hide_input_in_errors=True)


OnPending = Callable[[PendingCall], object]


async def resolve_calls(
    agent: str,
    ctx: RunContext[Any],
    requests: DeferredToolRequests,
    on_pending: OnPending | None,
    timeout: Seconds | None,
) -> DeferredToolResults:
    """Announces each deferred call in a step, and waits until all are answered or timed out."""
    task = current_attempt()
    if (turn := current_turn(ctx)) is not None:
        for part in (*requests.approvals, *requests.calls):
            turn.note_answered(part.tool_call_id)
        await turn.record_refusals()
    pending: dict[str, PendingCall] = {}
    announced: dict[str, Any] = {}
    args = ApprovedArgs() if turn is None else turn.args
    # Sorted, because calls that a tool deferred are listed as they finished.
    for part in sorted([*requests.approvals, *requests.calls], key=lambda one: one.tool_call_id):
        call = pending[part.tool_call_id] = _pending_call(agent, ctx, requests, part)
        is_unreached = call.needs_approval and turn and not turn.has_reached(part.tool_call_id)
        marks = args.marks(part.tool_call_id, call.args) if call.needs_approval else {}
        marks |= {UNREACHED_KEY: True} if is_unreached else {}
        announced[part.tool_call_id] = await _announce(call, on_pending, marks)
    answers = await task.all_settled(
        *(
            task.receive(
                announced[call_id]["signal"],
                _Approval if call.needs_approval else Any,
                timeout=timeout,
                name=call.signal,
            )
            for call_id, call in pending.items()
        )
    )
    results = DeferredToolResults()
    for (call_id, call), answer in zip(pending.items(), answers, strict=True):
        if call.needs_approval:
            results.approvals[call_id] = approval = _approval(answer)
            if isinstance(approval, ToolApproved):
                edited = approval.override_args
                approval.override_args = args.approve(call_id, announced[call_id], edited)
        elif isinstance(answer, ReceiveTimeoutError):
            results.calls[call_id] = ToolFailed("No result arrived in time.")
        else:
            results.calls[call_id] = answer
    return results


def _pending_call(
    agent: str, ctx: RunContext[Any], requests: DeferredToolRequests, part: ToolCallPart
) -> PendingCall:
    names, call_id = current_names(), part.tool_call_id
    needs_approval = requests.kind(call_id) == "approval"
    path = names.call(agent, ctx, part.tool_name, call_id)
    return PendingCall(
        task_id=current_attempt().task_id,
        signal=names.unique(f"{path}/{'approval' if needs_approval else 'result'}"),
        tool=part.tool_name,
        args=requests.validated_args.get(call_id, part.args_as_dict()),
        needs_approval=needs_approval,
        metadata=requests.metadata.get(call_id, {}),
    )


async def _record_handled() -> None:
    if (failures := FAILURES.get()) is not None:
        await failures.record_handled()


def _new_signal(wait: str) -> str:
    """A task that restarts or goes back uses the name of a wait again, for another request."""
    generation = current_attempt()._run.message.generation
    return f"{wait}@{generation}" if generation else wait


async def _announce(
    unannounced: PendingCall, on_pending: OnPending | None, marks: dict[str, Any]
) -> Any:
    """Returns what was announced, now or in an earlier attempt."""
    call = dataclasses.replace(unannounced, signal=_new_signal(unannounced.signal))

    async def announce() -> dict[str, Any]:
        if inspect.iscoroutinefunction(on_pending):
            await on_pending(call)
        elif on_pending is not None:
            thread = start_in_thread(current_attempt()._run, functools.partial(on_pending, call))
            result = await asyncio.wrap_future(thread)
            if inspect.isawaitable(result):
                await result
        return dataclasses.asdict(call) | marks

    return await run_step(f"{unannounced.signal}.ask", {}, announce)


def _approval(answer: object) -> ToolApproved | ToolDenied:
    match answer.root if isinstance(answer, _Approval) else answer:
        case True:
            return ToolApproved()
        case _SentDecision(approved=True) as decision:
            return ToolApproved(override_args=decision.edited_args())
        case _SentDecision(reason=reason) if reason:
            return ToolDenied(reason)
        case ReceiveTimeoutError():
            return ToolDenied("Nobody approved the call in time.")
        case _:
            return ToolDenied()


class SignalWaiter(ExternalEventWaiter):
    """Serves `wait_for_external_event`. A token is `TASK_ID:SIGNAL`."""

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None
    ) -> Any:
        task = current_attempt()
        signal = wait = current_names().unique(SCOPE.get() + name)

        async def announce() -> Any:
            new = _new_signal(wait)
            answer = await ask(f"{task.task_id}:{new}")
            return {_SIGNAL_KEY: new} if answer is None and new != wait else answer

        await _record_handled()
        answer = await run_step(f"{wait}.ask", {}, announce)
        if isinstance(answer, dict) and _SIGNAL_KEY in answer:
            signal, answer = answer[_SIGNAL_KEY], None
        if answer is not None:
            return answer
        try:
            return await task.receive(signal, timeout=timeout, name=wait)
        except ReceiveTimeoutError:
            raise ExternalEventError(f"No answer arrived within {timeout}.") from None
