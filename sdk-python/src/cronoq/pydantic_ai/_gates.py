"""Handles gate tools, through which the model calls the tools of a capability of low authority.

A gate's call makes the real call, with the same id, and both pass through all hooks. Only the real
one reaches a tool. A gate resolves a deferral at once, not at the end of the turn. Since a wait
cannot overlap a step, it first lets its siblings end; gates that defer go one after the other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.messages import ModelResponse, ToolCallPart

_OPEN = ContextVar["tuple[Siblings, str] | None"]("cronoq.pydantic_ai.gate", default=None)


def is_gate(ctx: RunContext[Any], call: ToolCallPart) -> bool:
    """Whether this is the call of a gate, and not the one that it makes."""
    tool = (getattr(ctx.tool_manager, "tools", None) or {}).get(call.tool_name)
    # By name, since older versions of Pydantic AI lack the class.
    return tool is not None and type(tool.toolset).__name__ == "DefinitionGate"


class Siblings:
    """The calls of one response that are under way, by their ids."""

    def __init__(self) -> None:
        self._running: dict[str, int] = {}  # their positions in the response
        self._deferring: set[str] = set()
        self._has_changed = asyncio.Event()

    @contextlib.contextmanager
    def running(self, ctx: RunContext[Any], call: ToolCallPart) -> Iterator[None]:
        """Surrounds any call; one that a gate or a tool makes is part of its caller's."""
        responses = (one for one in reversed(ctx.messages) if isinstance(one, ModelResponse))
        ids = [one.tool_call_id for one in next(responses, ModelResponse([])).tool_calls]
        if (call_id := call.tool_call_id) in self._running or call_id not in ids:
            yield
            return
        self._running[call_id] = ids.index(call_id)
        token = _OPEN.set((self, call_id) if is_gate(ctx, call) else None)
        try:
            yield
        finally:
            _OPEN.reset(token)
            self._running.pop(call_id)
            self._has_changed.set()

    async def wait_if_in_gate(self) -> str | None:
        """Precedes a deferral: waits until only later gates are left, which wait here too.

        Returns the id of the gate's call, or None outside a gate.
        """
        siblings, call_id = _OPEN.get() or (None, "")
        if siblings is not self:
            return None
        self._deferring.add(call_id)
        self._has_changed.set()
        try:
            await asyncio.sleep(0)  # Later siblings have not begun yet.
            while not self._is_next(call_id):
                self._has_changed.clear()
                await self._has_changed.wait()
        finally:
            self._deferring.discard(call_id)
        return call_id

    def _is_next(self, call_id: str) -> bool:
        position = self._running.get(call_id, -1)
        return all(one in self._deferring and at >= position for one, at in self._running.items())
