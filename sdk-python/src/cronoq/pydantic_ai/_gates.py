"""Recognizes gate tools, through which the model calls the tools of a capability of low authority.

A gate's call makes the real call, with the same id, and both pass through all hooks. Only the real
one reaches a tool. A gate resolves a deferral at once, which a wait cannot do beside other steps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from pydantic_ai import DeferredToolRequests, RunContext
from pydantic_ai.messages import ModelResponse, ToolCallPart

_OPEN = ContextVar[tuple[str | None, str] | None]("cronoq.pydantic_ai.gate", default=None)


def is_gate(ctx: RunContext[Any], call: ToolCallPart) -> bool:
    """Whether this is the call of a gate, and not the one that it makes."""
    tool = (getattr(ctx.tool_manager, "tools", None) or {}).get(call.tool_name)
    # By name, since older versions of Pydantic AI lack the class.
    return tool is not None and type(tool.toolset).__name__ == "DefinitionGate"


@contextlib.contextmanager
def noting(ctx: RunContext[Any], call: ToolCallPart) -> Iterator[None]:
    """Surrounds any call."""
    token = _OPEN.set((ctx.run_id, call.tool_call_id) if is_gate(ctx, call) else _OPEN.get())
    try:
        yield
    finally:
        _OPEN.reset(token)


def is_early(ctx: RunContext[Any], requests: DeferredToolRequests) -> bool:
    """Whether a gate asks to resolve a call that has siblings; the turn's end asks again.

    A lone call does not wait for that, since only the gate can apply edited arguments.
    """
    parts = *requests.approvals, *requests.calls
    if not any(_OPEN.get() == (ctx.run_id, part.tool_call_id) for part in parts):
        return False
    responses = (one for one in reversed(ctx.messages) if isinstance(one, ModelResponse))
    return len(next(responses).tool_calls) > 1
