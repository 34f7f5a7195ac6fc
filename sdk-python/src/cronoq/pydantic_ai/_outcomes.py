"""Records the outcomes of user code that Pydantic AI does not treat as a durable operation.

Output functions, output validators and the hooks that recover from a tool's error run outside a
step, so that they can use the journal themselves. Their outcome is recorded before the agent gets
it, and a replay that finds the record skips them.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
from collections.abc import Awaitable, Callable
from typing import Any

from pydantic import ValidationError
from pydantic_ai import ModelRetry, RunContext
from pydantic_ai.durable_exec import JSON_CODEC, CallToolResult
from pydantic_ai.durable_exec._toolset import unwrap_tool_call_result, wrap_tool_call_result
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, ToolFailed, ToolRetryError

from cronoq.steps._running_steps import watching_calls

from . import _actions, _results, _validated, _values
from ._calls import Call, without_changes
from ._deps import deps_log
from ._failures import Failures
from ._late_calls import current_turn, has_hooks
from ._names import current_names
from ._steps import fail_task, is_recorded, record, record_shielded
from ._strict import doubt
from ._usage import Meter

_FOR_THE_MODEL = (ModelRetry, ValidationError, ToolFailed, ApprovalRequired, CallDeferred)
_HELD_TO = "_pydantic_ai_held_to"
"""Of a `ModelRetry`: the capability that raised it and its authority, if that is lowered."""
_dump_json = functools.partial(JSON_CODEC.dump, CallToolResult)
_load_json = functools.partial(JSON_CODEC.load, CallToolResult)


async def _outcome_of(value: Any, error: BaseException | None = None) -> Any:
    async def outcome() -> Any:
        if error is not None:
            raise error
        return value

    return await wrap_tool_call_result(outcome())


def _load_result(dumped: Any) -> Any:
    return unwrap_tool_call_result(_results.load(dumped, _load_json))


def _for_the_model(error: Exception) -> BaseException | None:
    """The error that the model is told of, if it is told."""
    meant = error.__cause__ if isinstance(error, ToolRetryError) else error
    return meant if isinstance(meant, _FOR_THE_MODEL) else None


async def _replay(name: str, ctx: RunContext[Any], meter: Meter) -> Any:
    outcome = await deps_log(ctx.deps).restore(name, meter, await record(name, None))
    await _actions.repeat(ctx, outcome)
    return outcome


async def _record(name: str, call: Call, actions: _actions.Actions, outcome: Any) -> Any:
    # The call's own `ctx.cancel` would cancel its record, which fails the attempt.
    write = record_shielded if actions.has_cancelled else record
    return await write(name, call.with_changes(actions.added_to(outcome)))


async def _record_interrupted(
    name: str, call: Call, actions: _actions.Actions, ctx: RunContext[Any]
) -> None:
    """Records a call that has waited after its `ctx.cancel`, and so has no result."""
    actions.add("interrupted")
    deps_log(ctx.deps).finish(call)
    await _record(name, call, actions, {})


async def execute_tool(
    path: str,
    call_id: str,
    failures: Failures,
    ctx: RunContext[Any],
    execute: Callable[[], Awaitable[Any]],
    *,
    typed: bool | None,
) -> Any:
    """Runs a tool call with its hooks. If they recover from its error, their outcome is recorded.

    A replay then needs no copy of the error, which may hold a connection or a response.
    """
    names = current_names()
    name = names.unique(f"{path}/recovered")
    log, meter = deps_log(ctx.deps), Meter(ctx.usage)
    if is_recorded(name):
        names.unique(path)  # The call that failed took a name.
        log.note_skipped_tool()
        if (turn := current_turn(ctx)) is not None:
            turn.note_answered(call_id)
        return _load_result(await _replay(name, ctx, meter))
    # Such a hook may be outside the adapter's, and then runs again.
    actions = _actions.Actions(ctx, skips_hooks=not has_hooks(ctx, ("wrap_tool_execute",)))
    with log.watching(path, meter) as call, actions.noting():
        try:
            value = await log.observer.with_hooks(execute())
        except asyncio.CancelledError:
            if actions.has_cancelled and failures.drop_call(call_id):
                await _record_interrupted(name, call, actions, ctx)
            raise
        except Exception as error:
            if (told := _for_the_model(error)) is None or not failures.drop_call(call_id):
                raise
            outcome = await _outcome_of(None, told)
        else:
            if not failures.drop_call(call_id):
                return value
            outcome = await _outcome_of(value)
    try:
        dumped = _dump_json(outcome)
    except (TypeError, ValueError) as error:
        raise fail_task(f"step {name!r}: result not encodable: {error}") from error
    log.finish(call)
    dumped = _results.with_types(outcome, dumped, _load_json, call, typed=typed)
    for action in actions.lost:
        doubt(
            "a replay skips the hooks of a call that has recovered from an error, and cannot "
            f"repeat their {action} exactly; move it to a later hook, such as after_node_run"
        )
    return _load_result(without_changes(await _record(name, call, actions, dumped)))


async def process_output(
    name: str,
    output: Any,
    hint: Any,
    ctx: RunContext[Any],
    process: Callable[[Any], Awaitable[Any]],
) -> Any:
    """Runs an output's function and validators once, unless a record cannot replace them.

    That is so if they use the journal themselves, or act on the run in a way that is not recorded.
    """
    log, meter = deps_log(ctx.deps), Meter(ctx.usage)
    if is_recorded(name):
        match await _replay(name, ctx, meter):
            case {"output": dumped}:
                return _values.load(dumped, hint)
            case {"retry": dumped, **rest}:
                try:
                    return _load_result(dumped)
                except ModelRetry as retry:
                    if isinstance(held := rest.get("held_to"), list):
                        setattr(retry, _HELD_TO, tuple(held))
                    raise
            case outcome:
                return _validated.restore(output, outcome.get("parsed"))
    before, actions = _copy_of(output), _actions.Actions(ctx)
    with watching_calls() as calls, log.watching(name, meter) as call, actions.noting():
        try:
            result = await process(output)
        except asyncio.CancelledError:
            if actions.has_cancelled and not (calls or actions.lost):
                await _record_interrupted(name, call, actions, ctx)
            raise
        except Exception as error:
            if not (calls or actions.lost) and (told := _for_the_model(error)) is not None:
                log.finish(call)
                refusal = {"retry": _dump_json(await _outcome_of(None, told))}
                if held := getattr(told, _HELD_TO, None):
                    refusal["held_to"] = list(held)
                await _record(name, call, actions, refusal)
            raise
    if calls or actions.lost:
        _actions.note_lost(ctx, "submit_output")
        return result
    try:
        outcome = _dump_output(result, hint, output, before)
    except _values.NotRecordableError as error:
        raise fail_task(
            f"step {name!r}: {error}; an output function or validator must return JSON values, "
            "dataclasses or Pydantic models"
        ) from error
    log.finish(call)
    if call.record is not None:
        # If a recovery hook has submitted this output, its record has these changes too.
        _actions.note_lost(ctx, "submit_output")
    await _record(name, call, actions, outcome)
    return result


def _dump_output(result: Any, hint: Any, output: Any, before: Any) -> dict[str, Any]:
    with contextlib.suppress(_values.NotRecordableError):
        return {"output": _values.dump(result, hint)}
    if result is output and result == before:  # A replay parses the model's response again.
        return {"parsed": _validated.dump(_validated.drawn(result))}
    return {"output": _values.dump(result, hint, is_exact=True)}


def _copy_of(output: Any) -> Any:
    try:
        return copy.deepcopy(output)
    except TypeError, copy.Error:
        return output
