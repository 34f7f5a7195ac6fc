"""Keeps a replay from running a call that the first run went on without.

Hooks, filters and validators run again, and may decide otherwise. So what the model is told of each
call that did not reach its tool is recorded, as `calls.outcomes.1` and so on in its turn. That
happens only while none of the turn's calls runs, since a step cannot overlap a tool's wait.

Hooks may also read `deps` while another call changes it. The record then has a digest of each
result, which a replay compares.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from pydantic_ai import ApprovalRequired, ModelRetry, RunContext, SkipToolExecution
from pydantic_ai.capabilities import AbstractCapability, Hooks
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ToolCallPart, ToolReturnPart

from cronoq.steps._journal import Journal

from . import _patches
from ._approved_args import ApprovedArgs
from ._calls import without_changes
from ._foreign import IncomparableError
from ._gates import Siblings
from ._names import current_attempt, current_names
from ._snapshots import snapshot
from ._steps import has_failed, is_recorded, read_record, record
from ._strict import doubt

UNREACHED_KEY = "cronoq_unreached"
"""Marks the announcement of an approval that was asked for before the tool began."""

_REFUSED_KEY = "cronoq_refused"
_OUTPUTS_KEY = "cronoq_outputs"
_CONTENT_MAX = 1000  # It must not make the record too large.
_TOOL_HOOKS = ("before_tool_execute", "after_tool_execute", "wrap_tool_execute")
_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, dict[str | None, Turn]]
_BY_JOURNAL = weakref.WeakKeyDictionary()
# The names of the outputs that an attempt has processed itself, by the path of their turn.
_OUTPUTS: weakref.WeakKeyDictionary[Journal, dict[str, list[str]]] = weakref.WeakKeyDictionary()


def begin_turn(agent: str, ctx: RunContext[Any]) -> None:
    """Precedes the tool calls of a response."""
    _BY_JOURNAL.setdefault(current_attempt()._journal, {})[ctx.run_id] = Turn(agent, ctx)


def current_turn(ctx: RunContext[Any]) -> Turn | None:
    """The latest one of a run."""
    return _BY_JOURNAL.get(current_attempt()._journal, {}).get(ctx.run_id)


class Turn:
    """The tool calls of one response, by their ids."""

    def __init__(self, agent: str, ctx: RunContext[Any]) -> None:
        self._agent = agent
        self.args = ApprovedArgs()
        self.siblings = Siblings()
        names = current_names()
        self._prefix = names.unique(f"{names.turn(agent, ctx)}/calls.outcomes")
        self._next_requests = _next_requests(agent, ctx)
        self._reached: set[str] = set()
        self._answered: set[str] = set()  # by entries of their own, as for an approval
        self._unrecorded: dict[str, Any] = {}
        self._recorded: dict[str, Any] = {}  # by earlier attempts
        self._written: set[str] = set()
        self._names = list(itertools.takewhile(is_recorded, map(self._name, itertools.count(1))))
        for name in self._names:
            self._recorded |= read_record(name)
        self._count = len(self._names)

    def _name(self, number: int) -> str:
        return f"{self._prefix}.{number}"

    def has_reached(self, call_id: str) -> bool:
        """Whether the hooks have let a call through to its tool."""
        return call_id in self._reached

    def note_answered(self, call_id: str) -> None:
        """A replay finds the call's outcome in another entry."""
        self._answered.add(call_id)
        self._unrecorded.pop(call_id, None)

    def admit(self, ctx: RunContext[Any], call: ToolCallPart) -> None:
        """Follows the hooks before a tool. Raises what kept an earlier attempt from it."""
        call_id = call.tool_call_id
        path = current_names().call(self._agent, ctx, call.tool_name, call_id)
        asked = f"{next(current_names().upcoming(f'{path}/approval'))}.ask"
        if (
            not ctx.tool_call_approved
            and is_recorded(asked)
            and UNREACHED_KEY in read_record(asked)
        ):
            _doubt_late(self._agent, ctx)
            raise ApprovalRequired
        told = self._recorded.get(call_id, {})
        # A denied tool may have run before, to ask for its approval.
        is_due = ctx.tool_call_approved if "has_asked" in told else not is_recorded(path)
        if "outcome" in told and is_due:
            _doubt_late(self._agent, ctx)
            if told["outcome"] != "success":
                raise (ModelRetry if told["outcome"] == "retried" else ToolFailed)(told["content"])
            if "content" in told:
                raise SkipToolExecution(told["content"])
        self._reached.add(call_id)

    @contextlib.contextmanager
    def noting_refusal(self, call_id: str) -> Iterator[None]:
        """Surrounds a call's hooks, in case the turn is interrupted."""
        self._unrecorded.pop(call_id, None)  # An outer hook may try again.
        try:
            yield
        except SkipToolExecution as skip:
            self._note(call_id, "success", skip.result)
            raise
        except (ModelRetry, ToolFailed) as error:
            outcome = "retried" if isinstance(error, ModelRetry) else "failed"
            self._note(call_id, outcome, error.message)
            raise

    def _note(self, call_id: str, outcome: str, content: Any) -> None:
        if call_id in self._answered or (call_id in self._reached and outcome != "denied"):
            return
        told: dict[str, Any] = {"outcome": outcome}
        if outcome != "success":
            told["content"] = _reason(content)
        elif _is_small_json(content):
            told["content"] = content
        self._unrecorded[call_id] = told | ({"has_asked": True} if call_id in self._reached else {})

    async def end(self, ctx: RunContext[Any], parts: Iterable[Any], *, may_race: bool) -> None:
        """Records or checks what the model is told; `may_race` if others have changed `deps`."""
        may_race = may_race and has_hooks(ctx, _TOOL_HOOKS)
        for part in parts:
            if isinstance(part, ToolReturnPart) and _is_of_function(ctx, part):
                self._check(ctx, part)
                self._note(call_id := part.tool_call_id, part.outcome, part.content)
                if may_race and call_id in self._reached:
                    self._unrecorded.setdefault(call_id, {"digest": _digest(part)})
        await self.record_refusals()

    def _check(self, ctx: RunContext[Any], part: ToolReturnPart) -> None:
        call_id = part.tool_call_id
        step = current_names().call(self._agent, ctx, part.tool_name, call_id)
        if not is_recorded(step):
            return
        told = self._recorded.get(call_id, {})
        if not current_names().is_used(step) and "outcome" not in told:
            self.note_answered(call_id)
            doubt(
                f"a replay goes on without a call of tool {part.tool_name!r} of agent "
                f"{self._agent!r} that has run; let hooks decide the same in every attempt, and "
                "declare a tool with sequential=True if they read what other calls change"
            )
        elif "digest" in told and told["digest"] != _digest(part):
            doubt(
                f"the hooks of tool {part.tool_name!r} of agent {self._agent!r} give another "
                "result in a replay, and may have read deps while another call changed it; declare "
                "the tool with sequential=True, and give each concurrent run its own deps"
            )

    def check_last(self, ctx: RunContext[Any]) -> None:
        """Follows a run's result. With a `run_id`, a next request may be that of another run."""
        names = current_names()
        left = [one for one in self._next_requests if is_recorded(one) and not names.is_used(one)]
        if left and names.is_numbered(ctx):
            doubt(
                f"a replay ends a run of agent {self._agent!r} before its recorded step "
                f"{left[0]!r}, so its output may differ; let hooks and validation decide the same "
                "in every attempt"
            )

    async def record_refusals(self) -> None:
        """Precedes a wait, the next request, or the end of the run."""
        while self._names:  # A replay has to reach each entry.
            await record(self._names.pop(0), None)
        known = self._written.union(self._recorded)
        new = {key: told for key, told in self._unrecorded.items() if key not in known}
        self._unrecorded.clear()
        if new and not self._next_requests:
            self._written.update(new)
            self._count += 1
            await record(self._name(self._count), new)


def with_refusals(agent: str, ctx: RunContext[Any], response: dict[str, Any]) -> dict[str, Any]:
    """What to record for a model's response: also the calls that its request reports as failed.

    A toolset that wraps another refuses a call after the hooks, so a `Turn` takes it for reached.
    The outputs of the turn before are added too, since some have no record; see `check_output`.
    """
    turn = f"{current_names().run(agent, ctx)}/{ctx.run_step - 1}"
    if outputs := _OUTPUTS.get(current_attempt()._journal, {}).get(turn):
        response = response | {_OUTPUTS_KEY: outputs}
    requests = itertools.takewhile(lambda one: one.kind == "request", reversed(ctx.messages))
    refused = {
        part.tool_call_id: [part.outcome, _reason(part.content)]
        for request in requests
        for part in request.parts
        if isinstance(part, ToolReturnPart) and part.outcome != "success"
    }
    return response | {_REFUSED_KEY: refused} if refused else response


def _reason(content: object) -> str:
    text = content if isinstance(content, str) else "The call was refused."
    return text[:_CONTENT_MAX].encode(errors="replace").decode()


def check_step(agent: str, ctx: RunContext[Any], step: str) -> None:
    """Precedes a tool's step. Doubts a late one, and raises its refusal if a response has that."""
    if is_recorded(step) or has_failed(step) or not (requests := _next_requests(agent, ctx)):
        return
    _doubt_late(agent, ctx)
    for name in filter(is_recorded, requests):
        if refusal := read_record(name).get(_REFUSED_KEY, {}).get(ctx.tool_call_id):
            outcome, reason = refusal
            raise ModelRetry(reason) if outcome == "retried" else ToolFailed(reason)


def check_output(agent: str, ctx: RunContext[Any], step: str, call: ToolCallPart | None) -> None:
    """Precedes an output's function and validators. Doubts a late output, and refuses it again."""
    if is_recorded(step):
        return
    for name in filter(is_recorded, _next_requests(agent, ctx)):
        response = without_changes(read_record(name))
        # Without that key, it is an error, or older than the list of outputs.
        if _patches.KEY in response and step not in response.get(_OUTPUTS_KEY, ()):
            doubt(
                f"a replay reaches an output that agent {agent!r} went on without; let hooks and "
                "validation decide the same in every attempt"
            )
            refusal = call and response.get(_REFUSED_KEY, {}).get(call.tool_call_id)
            raise ModelRetry(refusal[1] if refusal else "The output was refused.")
    outputs = _OUTPUTS.setdefault(current_attempt()._journal, {})
    outputs.setdefault(current_names().turn(agent, ctx), []).append(step)


def _next_requests(agent: str, ctx: RunContext[Any]) -> list[str]:
    """Those that earlier attempts have made after this turn; a fallback makes several."""
    names = current_names()
    following = names.upcoming(f"{names.run(agent, ctx)}/{ctx.run_step + 1}/model.request")
    return list(itertools.takewhile(current_attempt()._journal.steps.__contains__, following))


def _doubt_late(agent: str, ctx: RunContext[Any]) -> None:
    doubt(
        f"a replay reaches a call of tool {ctx.tool_name!r} that agent {agent!r} went on without; "
        "let hooks decide the same in every attempt, and keep their state in deps"
    )


def _is_of_function(ctx: RunContext[Any], part: ToolReturnPart) -> bool:
    """True for an unknown tool too, which a filter may have hidden."""
    found = ctx.tool_manager and ctx.tool_manager.get_tool_def(part.tool_name)
    is_function = not found or found.kind not in ("output", "external")
    return is_function and part.outcome not in ("skipped", "interrupted")


def _is_small_json(content: Any) -> bool:
    try:
        text = json.dumps(content, ensure_ascii=False, allow_nan=False).encode()
    except TypeError, ValueError, RecursionError:
        return False
    return len(text) <= _CONTENT_MAX and repr(json.loads(text)) == repr(content)


def _digest(part: ToolReturnPart) -> str:
    try:
        return snapshot([part.outcome, part.content]).digest()
    except IncomparableError:
        return ""


def has_hooks(ctx: RunContext[Any], hooks: tuple[str, ...]) -> bool:
    """Whether the program has any of these; the framework's own capabilities do not count."""
    found: list[AbstractCapability[Any]] = []
    if ctx.root_capability is not None:
        ctx.root_capability.apply(found.append)
    return any(
        (isinstance(one, Hooks) and one._get(hook))
        or not getattr(type(one), hook).__module__.startswith(("pydantic_ai.", "cronoq."))
        for one in found
        for hook in hooks
    )
