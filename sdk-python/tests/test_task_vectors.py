"""`run_task` and a real server agree on conformance/vectors/tasks.json."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from cronoq import (
    Attempt,
    Cancel,
    Client,
    Permanent,
    ReceiveTimeoutError,
    Reject,
    Retryable,
    RetryPolicy,
    Step,
    StepFailedError,
    SubtaskFailedError,
    TaskSpec,
    TaskStatus,
    Wait,
    Worker,
)
from cronoq.testing import TestServer, run_task, start_test_server

Json = dict[str, Any]

FILE = Path(__file__).resolve().parents[2] / "conformance/vectors/tasks.json"
VECTORS: list[Json] = json.loads(FILE.read_text())["vectors"]
JOURNAL_ROWS = 10_000
BLOCKED_AFTER_S = 12
CAUGHT: dict[type[Exception], str] = {
    StepFailedError: "step failed",
    ReceiveTimeoutError: "timed out",
}

each_vector = pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])


def retry_each_second(max_attempts: int) -> RetryPolicy:
    """A policy whose backoffs end exactly when the test moves the clock."""
    return RetryPolicy(max_attempts=max_attempts, initial_backoff=1, multiplier=1, jitter=False)


class Program:
    """The handler of one vector, with what it has done in all attempts."""

    def __init__(self, vector: Json) -> None:
        self.calls: list[Json] = vector["calls"]
        self.faults: list[str] = list(vector.get("faults", ()))
        self.ran: list[str] = []
        self.began = datetime.now(UTC)

    async def handle(self, has_restarted: bool, attempt: Attempt) -> list[str]:
        """Makes the calls, and returns their results."""
        results = []
        for call in self.calls:
            try:
                results.append(await self._call(attempt, call, has_restarted) or "")
            except tuple(CAUGHT) as error:
                if not call.get("catch"):
                    raise
                results.append(CAUGHT[type(error)])
            except SubtaskFailedError as error:
                if not call.get("catch"):
                    raise
                results.append(f"subtask {error.status.name.lower()}")
        return results

    async def _call(self, attempt: Attempt, call: Json, has_restarted: bool) -> str | None:
        name = call.get("name", "")
        waits = [wait_of(attempt, each, self.began) for each in call.get("calls", ())]
        result: str | None = None
        match call["op"]:
            case "step":
                retry = retry_each_second(call["tries"]) if "tries" in call else None
                result = await attempt.step(Step(name, retry=retry), self._step, attempt, call)
            case "check":
                result = self._check(attempt, call)
            case "number":
                result = str(attempt.number)
            case "fail":
                raise Permanent("failed")
            case "cancel":
                raise Cancel("cancelled")
            case "compensate":
                await attempt.compensate(name, spec_of(call, "compensation"))
            case "restart":
                if not has_restarted:
                    await attempt.restart(True)
            case "rows":
                result = str(round(attempt.journal_fill * JOURNAL_ROWS))
            case "all":
                result = ",".join(value or "" for value in await attempt.all(*waits))
            case "first":
                winner = await attempt.first(name, *waits)
                result = f"{winner.name}={winner.value or ''}"
            case _:
                result = await wait_of(attempt, call, self.began)
        return result

    def _check(self, attempt: Attempt, call: Json) -> str:
        name: str = call["name"]
        if self.faults[:1] == [name]:
            del self.faults[0]
            if call.get("reject"):
                self.ran.append(f"{name} rejected")
                raise Reject("a fault")
            self.ran.append(f"{name} failed last" if attempt.is_last else f"{name} failed")
            raise Retryable("a fault")
        return name

    def _step(self, attempt: Attempt, call: Json) -> str:
        self.ran.append(self._check(attempt, call))
        if call.get("permanent"):
            raise Permanent("failed")
        return self.ran[-1]


def spec_of(call: Json, kind: str) -> TaskSpec:
    """A subtask or a compensation, whose payload is its name."""
    return TaskSpec(kind, call["name"], key=call.get("key", ""))


def wait_of(attempt: Attempt, call: Json, began: datetime) -> Wait[Any]:
    """A sleep, a receive or a subtask."""
    name = call["name"]
    if call["op"] == "sleep":
        return attempt.sleep(name, call["seconds"])
    if call["op"] == "sleep_until":
        return attempt.sleep(name, began + timedelta(seconds=call["seconds"]))
    if call["op"] == "receive":
        return attempt.receive(call["signal"], timeout=call.get("seconds"), name=name)
    return attempt.subtask(spec_of(call, call.get("kind", name)), name=name)


def signals_of(vector: Json) -> list[tuple[str, str]]:
    """The name and payload of each signal."""
    return [(name, each) for name, sent in vector.get("signals", {}).items() for each in sent]


def subtasks_of(vector: Json) -> Json:
    """The output or error of each kind of subtask."""
    errors = {"retryable": Retryable("a fault", retry_after=1), "cancel": Cancel("cancelled")}
    return {
        kind: Permanent("failed") if output is None else output
        for kind, output in vector.get("subtasks", {}).items()
    } | {kind: errors[error] for kind, error in vector.get("subtask_errors", {}).items()}


def expected_of(vector: Json) -> Json:
    """What a vector expects, with the defaults."""
    return {"output": None, "ran": [], "subtasks": [], "compensations": [], **vector["expect"]}


@each_vector
async def test_run_task_passes_a_vector(vector: Json) -> None:
    """`run_task` has no clock, so it cannot be asked for the elapsed time."""
    program, expected = Program(vector), expected_of(vector)
    expected.pop("elapsed_s", None)
    run = await run_task(
        program.handle,
        False,
        signals=signals_of(vector),
        subtasks=subtasks_of(vector),
        max_attempts=vector.get("max_attempts"),
    )
    assert {
        "status": run.status.name.lower(),
        "output": run.value() if run.status is TaskStatus.SUCCEEDED else None,
        "ran": program.ran,
        "subtasks": list(run.subtasks),
        "compensations": list(run.compensations),
    } == expected, run.message


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[TestServer]:
    """One server for all vectors, since starting it takes longer than they do."""
    async with start_test_server() as started:
        yield started


@each_vector
@pytest.mark.asyncio(loop_scope="module")
async def test_a_server_passes_a_vector(server: TestServer, vector: Json) -> None:
    """The clock moves a tick at a time, and only while no attempt runs."""
    program, expected = Program(vector), expected_of(vector)
    outputs = subtasks_of(vector)
    compensations: list[str] = []

    async def subtask(_name: str, attempt: Attempt) -> Any:
        if attempt.kind not in outputs:
            await attempt.receive("never sent")
        if isinstance(outputs[attempt.kind], Exception):
            raise outputs[attempt.kind]
        return outputs[attempt.kind]

    async def compensation(name: str) -> None:
        compensations.append(name)

    worker = Worker(endpoint=server.endpoint)
    worker.handler("vector")(program.handle)
    worker.handler("compensation")(compensation)
    worker.handler("ship")(subtask)
    worker.handler("bill")(subtask)
    async with Client(server.endpoint) as client, worker:
        await worker.wait_ready()
        retry = retry_each_second(vector.get("max_attempts", 0))
        # The delay lets the signals arrive first.
        handle = await client.submit(TaskSpec("vector", False, retry=retry, delay=1))
        created_at = (await client.get(handle.id)).created_at
        assert created_at is not None
        program.began = created_at
        for name, payload in signals_of(vector):
            await client.signal(handle.id, name, payload)
        for elapsed_s in range(BLOCKED_AFTER_S):
            await server.advance(vector.get("tick_s", 1) if elapsed_s else 1)
            await server.settle(handlers=True, timeout=60)
            status = (await client.get(handle.id)).status
            if status.is_terminal:
                break
        below = [each async for each in client.list(starter=handle.id)]
        below.sort(key=lambda each: each.id)
        assert {
            "status": status.name.lower(),
            "output": await handle.result() if status is TaskStatus.SUCCEEDED else None,
            "ran": program.ran,
            "subtasks": [each.kind for each in below if each.kind != "compensation"],
            "compensations": compensations,
            **({"elapsed_s": elapsed_s} if "elapsed_s" in expected else {}),
        } == expected
