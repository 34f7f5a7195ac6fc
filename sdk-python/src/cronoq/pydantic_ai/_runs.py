"""Finds the records of a run whose `run_id` differs from that of an earlier attempt.

The first request of a run with a `run_id` records a digest of the run's input. A run with a new id
continues the first recorded one that has the same input and that this attempt has not reached. With
another input it may really be another run, as when runs begin in another order.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator
from typing import Any

from pydantic_ai import RunContext

from cronoq._proto import task_pb2
from cronoq.steps._journal import Journal

from ._deps import deps_log
from ._foreign import warn_once
from ._names import SCOPE, current_attempt, current_names
from ._snapshots import digest_of, salted_digest
from ._steps import fail_task

_KEY = "cronoq_run"
_FIRST_STEP = "/1/model.request"
_ADVICE = "give each run the same run_id in every attempt"

_BY_JOURNAL: weakref.WeakKeyDictionary[Journal, Runs] = weakref.WeakKeyDictionary()


def current_runs() -> Runs:
    """Those of the current attempt."""
    journal = current_attempt()._journal
    return _BY_JOURNAL.get(journal) or _BY_JOURNAL.setdefault(journal, Runs(journal))


class Runs:
    """The runs with a `run_id` in one attempt.

    The note of a run has its `input`, and the `twins` that ran beside it with the same input.
    """

    def __init__(self, journal: Journal) -> None:
        self._unreached = {
            name.removesuffix(_FIRST_STEP): _note_in(journal, name)
            for name in journal.steps
            if name.endswith(_FIRST_STEP)
        }
        self._twins = {one for note in self._unreached.values() for one in note.get("twins", ())}
        self._notes: dict[str, dict[str, Any]] = {}  # of those that are running, by path
        self._stable: set[str] = set()  # the inputs of runs that have kept their ids
        self._taken: set[str] = set()

    @contextlib.contextmanager
    def running(self, agent: str, ctx: RunContext[Any]) -> Iterator[None]:
        """Surrounds a run, and decides on its path."""
        if current_names().has_path(ctx):
            yield
            return
        prefix = f"{SCOPE.get()}{agent}:"
        note: dict[str, Any] = {"input": _input_of(prefix, ctx), "twins": []}
        path = self._path(agent, prefix, f"{prefix}{ctx.run_id}", note["input"])
        current_names().assign(ctx, path)
        for other, its in self._notes.items():
            if its["input"] == note["input"]:
                its["twins"].append(digest_of(path))
                note["twins"].append(digest_of(other))
        self._notes[path] = note
        try:
            yield
        finally:
            self._notes.pop(path, None)

    def with_note(self, step: str, dumped: Any) -> Any:
        """What to record for a step. Readers of a model's response ignore the extra key."""
        note = self._notes.get(step.removesuffix(_FIRST_STEP))
        return dumped if note is None else dumped | {_KEY: note}

    def _path(self, agent: str, prefix: str, own: str, given: str) -> str:
        if own in self._taken:
            raise fail_task(
                f"a run with the same input and another run_id has replayed {own!r}; begin such "
                "runs in the same order in every attempt"
            )
        if self._unreached.pop(own, None) is not None or digest_of(own) in self._twins:
            self._stable.add(given)
        if given in self._stable:
            return own
        renamed = f"agent {agent!r} has another run_id than in an earlier attempt"
        for path, note in self._unreached.items():
            if note.get("input") == given:
                if note["twins"]:
                    raise fail_task(f"{renamed}, and several runs had its input; {_ADVICE}")
                del self._unreached[path]
                self._taken.add(path)
                warn_once(f"{renamed}, so it continues the run with the same input; {_ADVICE}")
                return path
        if any(
            path.startswith(prefix) and "/" not in path[len(prefix) :] for path in self._unreached
        ):
            warn_once(f"if {renamed}, its requests and tools run again; {_ADVICE}")
        return own


def _note_in(journal: Journal, step: str) -> dict[str, Any]:
    entry = journal.steps[step]
    if ":" not in step or entry.state != task_pb2.ENTRY_STATE_DONE:
        return {}
    recorded = journal.decode(("step", step), entry, Any)
    return recorded.get(_KEY, {}) if isinstance(recorded, dict) else {}


def _input_of(prefix: str, ctx: RunContext[Any]) -> str:
    """Leaves out the times and ids of messages, which differ between attempts."""
    history = [getattr(part, "content", None) for one in ctx.messages for part in one.parts]
    deps = deps_log(ctx.deps).snapshot().text
    return salted_digest(repr((prefix, ctx.model.model_name, ctx.prompt, history, deps)))
