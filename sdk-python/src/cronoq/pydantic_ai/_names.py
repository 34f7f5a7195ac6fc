"""Names the journal entries of agent runs, the same way in every attempt.

A name is a path: `support/2/refund` is the call of `refund` that the second model response of the
agent `support` asked for. Repetitions end in `#2`, `#3` and so on. Running tasks depend on these
names, so they must not change.
"""

from __future__ import annotations

import contextlib
import contextvars
import itertools
import weakref
from collections import Counter
from collections.abc import Iterator
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.messages import ModelResponse

from cronoq.attempt import CURRENT, Attempt
from cronoq.outcomes import Permanent
from cronoq.steps._journal import Journal

# The path of the run or tool call that the caller is in, with a trailing slash.
SCOPE: contextvars.ContextVar[str] = contextvars.ContextVar("cronoq_agent_scope", default="")

_RESERVES_KEY = "cronoq_reserves"
_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, Names] = weakref.WeakKeyDictionary()


def current_attempt() -> Attempt:
    """Returns the attempt whose handler the caller is in."""
    if (attempt := CURRENT.get()) is None:
        raise RuntimeError("not inside a task handler")
    return attempt


def current_names() -> Names:
    """Returns the names that the current attempt has given out."""
    return _BY_JOURNAL.setdefault(current_attempt()._journal, Names())


@contextlib.contextmanager
def scope(path: str) -> Iterator[None]:
    """Places the runs and waits that begin in the block below `path`."""
    token = SCOPE.set(f"{path}/")
    try:
        yield
    finally:
        SCOPE.reset(token)


class Names:
    """The names of one attempt."""

    def __init__(self) -> None:
        self._uses: Counter[str] = Counter()
        self._taken: set[str] = set()  # given out, or reserved for a call by its position
        self._given: set[str] = set()
        self._unreserved_turns: set[str] = set()
        self._runs: dict[str | None, str] = {}
        self._unnumbered: dict[str | None, str] = {}
        self._active: set[str] = set()

    def unique(self, path: str) -> str:
        """Returns `path`, numbered from its second use."""
        self._uses[path] += 1
        # A parallel call of the same tool may have this number.
        while (name := _numbered(path, self._uses[path])) in self._taken and name != path:
            self._uses[path] += 1
        self._taken.add(name)
        self._given.add(name)
        return name

    def is_used(self, path: str) -> bool:
        """Whether this attempt has asked for the name, or for a repetition with that number."""
        return self._uses[path] > 0 or path in self._given

    def upcoming(self, path: str) -> Iterator[str]:
        """The names of a path's next uses; an earlier run with its id may have had some."""
        return (_numbered(path, number) for number in itertools.count(self._uses[path] + 1))

    def latest(self, path: str) -> str:
        """The name of a path's last use."""
        return _numbered(path, self._uses[path])

    def note_response(self, turn: str, recorded: Any) -> None:
        """In a turn of 0.5, a repetition may have the number of a call that never ran."""
        if isinstance(recorded, dict) and _RESERVES_KEY not in recorded:
            self._unreserved_turns.add(turn)

    def new_run_id(self, agent: str) -> str:
        """Names a run without a `run_id` by the order in which it starts, and returns an id."""
        unnumbered = SCOPE.get() + agent
        path = self.unique(unnumbered)
        run_id = current_attempt().idempotency_key(path)
        self._runs[run_id], self._unnumbered[run_id] = path, unnumbered
        return run_id

    def has_path(self, ctx: RunContext[Any]) -> bool:
        """False for a run with a `run_id` that this attempt has not seen."""
        return ctx.run_id in self._runs

    def is_numbered(self, ctx: RunContext[Any]) -> bool:
        """Whether the program gave the run no `run_id`."""
        return ctx.run_id in self._unnumbered

    def run(self, agent: str, ctx: RunContext[Any]) -> str:
        """Returns the path of a run."""
        return self._runs.setdefault(ctx.run_id, f"{SCOPE.get()}{agent}:{ctx.run_id}")

    @contextlib.contextmanager
    def running(self, agent: str, ctx: RunContext[Any]) -> Iterator[None]:
        """Surrounds a run. Refuses overlapping ones that could swap their results on replay."""
        path = self.run(agent, ctx)
        key = self._unnumbered.get(ctx.run_id, path)
        if key in self._active:
            raise Permanent(
                f"agent {agent!r} runs twice at once: give each run its own run_id=, "
                "the same in every attempt"
            )
        self._active.add(key)
        try:
            with scope(path):
                yield
        finally:
            self._active.remove(key)

    def turn(self, agent: str, ctx: RunContext[Any]) -> str:
        """Returns the path of the run's current model request and its tool calls."""
        return f"{self.run(agent, ctx)}/{ctx.run_step}"

    def call(self, agent: str, ctx: RunContext[Any], tool: str, call_id: str | None) -> str:
        """Returns the path of a tool call.

        Calls of one tool are numbered by their position in the recorded response, because parallel
        calls need not start in the same order on replay. A repetition skips these numbers.
        """
        responses = (one for one in reversed(ctx.messages) if isinstance(one, ModelResponse))
        response = next(responses, None)
        calls = response.tool_calls if response else []
        turn = self.turn(agent, ctx)
        for call in calls:
            if call.tool_call_id == call_id:
                ids = [one.tool_call_id for one in calls if one.tool_name == call.tool_name]
                paths = [_numbered(f"{turn}/{call.tool_name}", n + 1) for n in range(len(ids))]
                if turn not in self._unreserved_turns:
                    self._taken.update(paths)
                return paths[ids.index(call_id)]
        # Another tool made this call, so only its id tells it apart.
        return f"{turn}/{tool}:{call_id}"


def reserving(response: dict[str, Any]) -> dict[str, Any]:
    """What to record for a model's response; see `Names.note_response`."""
    return response | {_RESERVES_KEY: True}


def _numbered(path: str, number: int) -> str:
    return path if number == 1 else f"{path}#{number}"
