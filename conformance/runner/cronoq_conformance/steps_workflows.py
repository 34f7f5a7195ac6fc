"""Scenario steps for workflows on a real server: tasks whose payload is their script."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from .matcher import mismatch
from .runner import Failure, Runner, Step
from .steps_participant import ask, check, client, worker

Fields = Mapping[str, Any]

POLL_S = 0.02


def _target(task: Any) -> dict[str, str]:
    """A task is named by its id or its key."""
    return {"id" if str(task).isdigit() else "key": str(task)}


async def workflows(runner: Runner, options: Any, _: Fields) -> None:
    """Starts a client, and a worker that does what each task's payload says."""
    await client(runner, {}, {})
    await worker(runner, {"slots": 8, **options}, {"default_handler": {"act": "payload"}})


async def start(runner: Runner, key: Any, fields: Fields) -> None:
    """Submits a script of `calls` with further `task` fields; keeps the answer under its key."""
    payload = {"act": "script", "calls": fields["calls"]}
    task = {"kind": "flow", "key": key, "payload": payload, **fields.get("task", {})}
    await ask(runner, "submit", {"with": {"task": task}, "as": key})


async def on_task(runner: Runner, command: Any, fields: Fields) -> None:
    """Like `ask`, for a command whose target is `task`."""
    arguments = {"target": _target(fields["task"]), **fields.get("with", {})}
    await ask(runner, command, {**fields, "with": arguments})


async def reaches(runner: Runner, task: Any, fields: Fields) -> None:
    """Waits until a task has these fields and `entries`; keeps its detail `as` a name."""
    participant = await runner.participant()
    pattern = {
        "task": {name: value for name, value in fields.items() if name not in ("entries", "as")},
        "entries": fields.get("entries", {}),
    }
    problem = "no answer"
    try:
        while True:
            detail = await participant.send("detail", {"target": _target(task)})
            problem = mismatch(pattern, detail) if detail["fact"] == "done" else str(detail)
            if not problem:
                break
            await asyncio.sleep(POLL_S)
    except asyncio.CancelledError:  # The step has timed out.
        raise Failure(problem) from None
    if "as" in fields:
        runner.saved[fields["as"]] = detail


async def ran(runner: Runner, names: Any, _: Fields) -> None:
    """Compares the names of all steps whose function has begun since the last such check."""
    participant = await runner.participant()
    count = len(participant.unread("step_ran", {}))
    check(names, [(await participant.fact("step_ran", {}))["name"] for _ in range(count)])


STEPS: dict[str, Step] = {
    "workflows": workflows,
    "start": start,
    "on_task": on_task,
    "reaches": reaches,
    "ran": ran,
}
