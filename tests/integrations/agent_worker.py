"""Workers for test_pydantic_ai.py: `agent_worker.py FOLDER POOL...` runs one for each pool.

Every model request and tool call appends a line to FOLDER/TASK_ID. A killed worker is replaced.
"""

import asyncio
import gc
import json
import logging
import os
import signal
import sys
import time
from pathlib import Path

from pydantic import BaseModel
from pydantic_ai import Agent, CallDeferred, ModelRetry, RunContext, Tool, UsageLimits
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks
from pydantic_ai.exceptions import ModelHTTPError, UsageLimitExceeded
from pydantic_ai.messages import ModelResponse, RetryPromptPart, ToolReturnPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset

import cronoq
from cronoq.pydantic_ai import CronoqDurability, idempotency_key
from cronoq.testing import run_task_blocking

FOLDER = Path(sys.argv[1])


class Answer(BaseModel):
    """A structured output."""

    total: int


class Script:
    """An agent whose model plays `turns`: text, an HTTP status, or a list of [tool, args]."""

    def __init__(self, task, turns, kill_at=None, **options):
        self.task, self.turns, self.kill_at = task, turns, kill_at
        self.log = FOLDER / str(task.task_id)
        self.fast_is_recorded = asyncio.Event()
        self.hooks = Hooks(after_tool_execute=self.after_tool)
        has_token = options.pop("token", False)
        handlers = [HandleDeferredToolCalls(handler=self.hand_on)] if has_token else []
        found = FunctionToolset([Tool(self.picky, name="found", args_validator=self.validate)])
        toolsets = [DynamicToolset(lambda _: found, id="dyn")] * options.pop("dynamic", 0)
        self.agent = Agent(
            FunctionModel(stream_function=self.stream),
            name="a",
            output_type=[str, Answer],
            tools=[
                *(
                    self.echo,
                    self.picky,
                    self.broken,
                    self.spoil,
                    self.hang,
                    self.external,
                    self.opaque,
                ),
                self.ship,
                Tool(self.pay, requires_approval=True),
                Tool(self.busy, metadata={"cronoq": {"retries": 0}}),
                Tool(self.flaky, metadata={"cronoq": {"retries": 1}}),
                Tool(self.delegate, durable=False),
                Tool(self.delegate, name="delegate_in_step"),
            ],
            toolsets=toolsets,
            capabilities=[self.hooks, *handlers, CronoqDurability(on_pending=self.ask, **options)],
        )

    def calls(self):
        """Returns the calls of all attempts."""
        return self.log.read_text().splitlines() if self.log.exists() else []

    def checkpoint(self):
        """Kills the worker, once, if the task has made `kill_at` calls."""
        killed = self.log.with_suffix(".killed")
        if len(self.calls()) == self.kill_at and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def note(self, call):
        """Logs a call."""
        self.checkpoint()
        with self.log.open("a") as log:
            log.write(call + "\n")

    async def stream(self, messages, _info):
        """Plays the next turn; `$` in text stands for the last tool results."""
        index = sum(isinstance(message, ModelResponse) for message in messages)
        self.note(f"model {index + 1}")
        turn = self.turns[index]
        if isinstance(turn, int):
            if self.task.number == 1:
                raise ModelHTTPError(turn, "scripted")
            turn = "recovered"
        if isinstance(turn, str):
            parts = [
                p for p in messages[-1].parts if isinstance(p, ToolReturnPart | RetryPromptPart)
            ]
            for word in turn.split():
                yield word.replace("$", "|".join(str(part.content) for part in parts)) + " "
            return
        yield "Working. "
        for position, (tool, args) in enumerate(turn):
            yield {position: DeltaToolCall(tool, json.dumps(args))}

    async def after_tool(self, _ctx, *, args, result, **_):
        """Runs after a call's step has returned."""
        if args == {"text": "fast"}:
            self.fast_is_recorded.set()
        return result

    def ask(self, call):
        """Announces a pending call."""
        self.note(f"ask {call.signal} {call.args}")

    def hand_on(self, _ctx, requests, token):
        """Announces a resume token."""
        self.note(f"token {token} {requests.approvals[0].tool_call_id}")

    async def echo(self, text: str) -> str:
        """Returns the text; `slow` ends after its parallel sibling `fast`."""
        if text == "slow":
            await self.fast_is_recorded.wait()
        self.note(f"echo {text}")
        return text

    def picky(self, number: int) -> int:
        """Accepts even numbers."""
        self.note(f"picky {number}")
        if number % 2:
            raise ModelRetry("not even")
        return number

    def validate(self, _ctx, number):
        """Checks the arguments of a tool."""
        self.note(f"validate {number}")

    def pay(self, amount: int) -> str:
        """Needs an approval."""
        self.note(f"pay {amount}")
        return f"paid {amount}"

    def broken(self, permanent: bool) -> str:
        """Fails until the test repairs it."""
        self.note(f"broken {idempotency_key()}")
        if self.log.with_suffix(".repaired").exists():
            return "repaired"
        raise (cronoq.Permanent if permanent else OSError)("out of order")

    async def spoil(self, ctx: RunContext, text: str) -> str:
        """Changes `deps`, and fails for good until the test repairs it."""
        ctx.deps[text] = ctx.deps.get(text, 0) + 1
        if not self.log.with_suffix(".repaired").exists():
            raise cronoq.Permanent("spoilt")
        return f"{text} {ctx.deps[text]}"

    async def busy(self, ctx: RunContext, is_wrapped: bool) -> str:
        """Changes `deps`, and snoozes its first attempt, perhaps for an overloaded model."""
        ctx.deps["busy"] = 1
        self.note("busy")
        if self.log.read_text().count("busy") == 1:
            overloaded = ModelHTTPError(429, "inner", headers={"retry-after": "0"})
            raise cronoq.Snooze(0) from (overloaded if is_wrapped else None)
        return "done"

    def flaky(self) -> str:
        """Always fails."""
        self.note("flaky")
        raise OSError("flaked")

    async def hang(self) -> None:
        """Runs until it is cancelled."""
        self.note("hang")
        try:
            await asyncio.Event().wait()
        finally:
            self.note("stopped")

    def ship(self) -> str:
        """Runs in a thread, until the test lets it end."""
        self.note("shipping")
        while not self.log.with_suffix(".released").exists():
            time.sleep(0.01)
        self.note("shipped")
        return "shipped"

    def external(self) -> str:
        """Gets its result from outside."""
        raise CallDeferred

    def opaque(self):
        """Returns what JSON cannot hold."""
        return object()

    async def delegate(self, ctx: RunContext, text: str) -> str:
        """Runs another agent."""
        inner = Script(self.task, [[["echo", {"text": text}]], "$"])
        return (await inner.agent.run("go", usage=ctx.usage)).output.strip()


async def scripted(options: dict, task: cronoq.Attempt):
    """Runs a script."""
    limits = UsageLimits(request_limit=options.pop("request_limit", 50))
    catches = options.pop("catches", False)
    extra = [FunctionToolset([Tool(lambda: 1, name="late")])] * options.pop("late_toolsets", 0)
    if options.pop("compensates", False):
        await task.compensate("undo", "undo", task.task_id)
    script = Script(task, **options)
    try:
        result = await script.agent.run("go", deps={}, usage_limits=limits, toolsets=extra)
    except UsageLimitExceeded:
        if catches:
            return {"output": "caught"}
        raise
    script.checkpoint()
    output = result.output
    shown = repr(output) if isinstance(output, Answer) else output.strip()
    return {"output": shown, "requests": result.usage.requests}


async def undo(task_id: int):
    """Compensates a script."""
    with (FOLDER / str(task_id)).open("a") as log:
        log.write("undo\n")


async def several(run_ids: list, task: cronoq.Attempt):
    """Runs an agent twice in turn, then twice at once; a replay starts those in reverse order."""
    agent = Agent(TestModel(), name="a", deps_type=str, capabilities=[CronoqDurability()])

    @agent.tool
    def whose(ctx: RunContext[str]) -> str:
        return f"{ctx.deps} in attempt {task.number}"

    async def run(deps, run_id=None):
        return json.loads((await agent.run("go", deps=deps, run_id=run_id)).output)["whose"]

    outputs = [await run("first"), await run("second")]
    runs = list(zip("xy", run_ids, strict=True))[:: 1 if task.number == 1 else -1]
    together = await asyncio.gather(*(run(*one) for one in runs))
    await task.sleep("replay", 0.001)
    return outputs + together


def start(pool):
    """Forks a worker, which saves importing the framework for each."""
    if pid := os.fork():
        return pid
    worker = cronoq.Worker(endpoint=os.environ["CRONOQ_ENDPOINT"], pool=pool, slots=4)
    worker.handler(scripted)
    worker.handler(several)
    worker.handler(undo)
    worker.run_forever()
    os._exit(0)


if __name__ == "__main__":
    logging.basicConfig(
        handlers=[logging.StreamHandler(), logging.FileHandler(FOLDER / "warnings")]
    )
    # The agent works outside a task and under the test driver. This also fills the framework's
    # caches, which takes seconds, once for all workers.
    plain = Agent(TestModel(), name="plain", capabilities=[CronoqDurability()])
    assert asyncio.run(plain.run("go")).output
    turns = [[["pay", {"amount": 1}]], [["final_result", {"total": 1}]]]
    driven = run_task_blocking(
        scripted, {"turns": turns}, signals={"a/1/pay/approval": True}, task_id=10**9
    )
    assert driven.status is cronoq.TaskStatus.SUCCEEDED, driven.message
    gc.freeze()
    pools = {start(pool): pool for pool in sys.argv[2:]}
    while pools:
        pid, status = os.wait()
        pool = pools.pop(pid)
        if os.waitstatus_to_exitcode(status) == -signal.SIGKILL:
            pools[start(pool)] = pool
