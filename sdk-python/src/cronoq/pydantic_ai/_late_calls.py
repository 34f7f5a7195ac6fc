"""Notices a tool that a replay is about to run although the model has answered its turn.

The first run did not execute it, so a hook or filter now decides otherwise. That may be harmless,
as with a cache that is empty again. So only a call that is known to have been refused is held back.
"""

from __future__ import annotations

import itertools
from typing import Any

from pydantic_ai import ModelRetry, RunContext
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ToolReturnPart

from ._names import current_attempt, current_names
from ._steps import has_failed, is_recorded
from ._strict import doubt

_KEY = "cronoq_refused"
_REASON_MAX = 1000  # A reason must not make the response too large to record.


def with_refusals(ctx: RunContext[Any], response: dict[str, Any]) -> dict[str, Any]:
    """What to record for a model's response: also the calls that its request reports as failed."""
    requests = itertools.takewhile(lambda one: one.kind == "request", reversed(ctx.messages))
    refused = {
        part.tool_call_id: [part.outcome, _reason(part.content)]
        for request in requests
        for part in request.parts
        if isinstance(part, ToolReturnPart) and part.outcome != "success"
    }
    return response | {_KEY: refused} if refused else response


def _reason(content: object) -> str:
    text = content if isinstance(content, str) else "The call was refused."
    return text[:_REASON_MAX].encode(errors="replace").decode()


def check_call(agent: str, ctx: RunContext[Any], step: str) -> None:
    """Precedes a tool's step. Doubts a late one, and raises its refusal if that is recorded."""
    if is_recorded(step) or has_failed(step):
        return
    names, journal = current_names(), current_attempt()._journal
    following = names.upcoming(f"{names.run(agent, ctx)}/{ctx.run_step + 1}/model.request")
    # A fallback makes several requests.
    requests = list(itertools.takewhile(journal.steps.__contains__, following))
    if not requests:
        return
    doubt(
        f"a replay reaches a call of tool {ctx.tool_name!r} that agent {agent!r} went on without; "
        "let hooks decide the same in every attempt, and keep their state in deps"
    )
    for name in filter(is_recorded, requests):
        refused = journal.decode(("step", name), journal.steps[name], Any).get(_KEY, {})
        if ctx.tool_call_id in refused:
            outcome, reason = refused[ctx.tool_call_id]
            raise ModelRetry(reason) if outcome == "retried" else ToolFailed(reason)
