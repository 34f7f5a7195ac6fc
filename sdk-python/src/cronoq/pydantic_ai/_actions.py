"""Records what validators and recovery hooks do to their run through `ctx`, for a replay.

Parallel calls act on one run, so its state does not tell whose action is whose. The methods of
`RunContext` are therefore wrapped, and note an action for the call in whose context it is made.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from pydantic_ai import RunContext, capabilities
from pydantic_ai._enqueue import PendingMessage
from pydantic_ai.durable_exec import JSON_CODEC

from . import _values
from ._contents import Contents
from ._steps import fail_task

_KEY = "cronoq_actions"
_UNRECORDED = ("dequeue", "set_enqueue_priority", "request_compaction", "load_capability")
_CURRENT = ContextVar["Actions | None"]("cronoq.pydantic_ai.actions", default=None)


class Actions:
    """Those of one call; `skips_hooks` if a replay skips all of its hooks that follow, too."""

    def __init__(self, ctx: RunContext[Any], *, skips_hooks: bool = False) -> None:
        self.skips_hooks = skips_hooks
        self.run_id = ctx.run_id
        self.made: list[list[Any]] = []
        self.lost_methods: set[str] = set()
        self._states: dict[int, Contents] = {}

    @property
    def lost(self) -> list[str]:
        """What it has done that a replay cannot repeat."""
        found = [f"ctx.{method}" for method in sorted(self.lost_methods)]
        if any(one.has_changed() for one in self._states.values()):
            found.append("change of a CapabilityState")
        return found

    def note_state(self, value: Any) -> None:
        """Watches a capability's state, which its reader may change in place."""
        if id(value) not in self._states:
            self._states[id(value)] = Contents(value)

    @property
    def has_cancelled(self) -> bool:
        """Whether the call has cancelled its run."""
        return ["cancel"] in self.made

    @contextlib.contextmanager
    def noting(self) -> Iterator[None]:
        """Surrounds the call."""
        token = _CURRENT.set(self)
        try:
            yield
        finally:
            _CURRENT.reset(token)

    def add(self, method: str, dump: Callable[[], list[Any]] = list) -> None:
        """Notes an action, with the arguments that `dump` returns as JSON values."""
        try:
            self.made.append([method, *dump()])
        except TypeError, ValueError, _values.NotRecordableError:
            self.lost_methods.add(method)

    def added_to(self, outcome: dict[str, Any]) -> dict[str, Any]:
        """What to record for an outcome, whose readers ignore the extra key."""
        return outcome | {_KEY: self.made} if self.made else outcome


async def repeat(ctx: RunContext[Any], outcome: Any) -> None:
    """Makes the actions that were recorded with an outcome."""
    queue: Any = ctx.pending_messages
    for action in outcome.get(_KEY, ()) if isinstance(outcome, dict) else ():
        match action:
            case ["enqueue", dumped, None]:
                queue.append(JSON_CODEC.load(PendingMessage, dumped))
            case ["enqueue", dumped, order]:
                queue.append_in_call_order(JSON_CODEC.load(PendingMessage, dumped), tuple(order))
            case ["submit_output", tool, args]:
                await ctx.submit_output(tool, _values.load(args))
            case ["cancel"]:
                ctx.cancel()
            case ["interrupted"]:  # by that cancellation, so the call has no result
                raise asyncio.CancelledError
            case _:
                raise fail_task(f"ctx.{action[0]} was recorded by another version of the SDK")


def note_lost(ctx: RunContext[Any], method: str) -> None:
    """Notes an action that a replay of the surrounding call, if any, cannot repeat."""
    if actions := _actions_of(ctx):
        actions.lost_methods.add(method)


def _actions_of(ctx: RunContext[Any]) -> Actions | None:
    actions = _CURRENT.get()
    return actions if actions and actions.run_id == ctx.run_id else None


def _queue_pending(original: Any, ctx: RunContext[Any], pending: Any, **options: Any) -> Any:
    if options.get("stacklevel"):
        options["stacklevel"] += 2  # A warning still names the caller.
    result = original(ctx, pending, **options)
    if actions := _actions_of(ctx):
        order = options.get("call_order")
        actions.add("enqueue", lambda: [JSON_CODEC.dump(PendingMessage, pending), order])
    return result


def _cancel(original: Any, ctx: RunContext[Any]) -> None:
    original(ctx)
    if actions := _actions_of(ctx):
        actions.add("cancel")


async def _submit_output(original: Any, ctx: RunContext[Any], tool_name: str, args: Any) -> None:
    try:
        await original(ctx, tool_name, args)
    except Exception:
        note_lost(ctx, "submit_output")  # It has used a retry.
        raise
    if actions := _actions_of(ctx):
        actions.add("submit_output", lambda: [tool_name, _values.dump(args)])


def _unrecorded(original: Any, ctx: RunContext[Any], *args: Any, **options: Any) -> Any:
    note_lost(ctx, original.__name__)
    return original(ctx, *args, **options)


def _get_state(original: Any, state: Any, capability: Any, ctx: RunContext[Any]) -> Any:
    value = original(state, capability, ctx)
    # Within a step, a tool has a copy whose changes Pydantic AI records itself.
    is_in_step = type(ctx._run_state).__name__ == "UnitCapabilityState"
    if not is_in_step and (actions := _actions_of(ctx)):
        ends_with_call = getattr(state, "scope", None) == "tool_call"
        if not (ends_with_call and actions.skips_hooks):
            actions.note_state(value)
    return value


def _wrap(method: str, wrapper: Callable[..., Any], owner: type = RunContext) -> None:
    original = getattr(owner, method)

    @functools.wraps(original)
    def wrapped(*args: Any, **options: Any) -> Any:
        return wrapper(original, *args, **options)

    @functools.wraps(original)
    async def awaited(*args: Any, **options: Any) -> Any:
        return await wrapper(original, *args, **options)

    setattr(owner, method, awaited if inspect.iscoroutinefunction(original) else wrapped)


_wrap("_queue_pending", _queue_pending)
_wrap("cancel", _cancel)
_wrap("submit_output", _submit_output)
for _method in _UNRECORDED:
    _wrap(_method, _unrecorded)
if hasattr(RunContext, "unload_capability"):  # Older versions of Pydantic AI lack it.
    _wrap("unload_capability", _unrecorded)
if hasattr(capabilities, "CapabilityState"):
    _wrap("_get", _get_state, capabilities.CapabilityState)
