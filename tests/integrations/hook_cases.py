"""Agents whose hooks decide otherwise in a replay; `test_libraries.py` runs this."""

# ruff: noqa: D101, D103

import asyncio
from dataclasses import dataclass, field
from unittest import mock

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, ApprovalRequired, ModelRetry, RunContext, SkipToolExecution, Tool
from pydantic_ai.capabilities import (
    AbstractCapability,
    CapabilityState,
    HandleDeferredToolCalls,
    Hooks,
    ModelFallback,
)
from pydantic_ai.exceptions import ModelHTTPError, ToolFailed
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import FunctionToolset, WrapperToolset
from pydantic_ai.usage import RequestUsage, UsageLimits

from cronoq import Attempt, Permanent, TaskStatus, current_attempt
from cronoq.pydantic_ai import CronoqDurability, _foreign, _patches
from cronoq.testing import run_task
from cronoq.testing._simulated_task import SimulatedTask


class Answer(BaseModel):
    pass


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


@pytest.fixture(autouse=True)
def whole_attempts():
    """An attempt ends only at an error or a wait, and each test gets its own warnings."""
    _foreign.warn_once.cache_clear()
    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        yield


class Shop:
    """The surroundings of a task whose model asks for `calls` in one response."""

    def __init__(self, *calls, strict=False, outages=0):
        self.calls, self.strict, self.outages = calls, strict, outages
        self.attempts, self.paid = 0, 0

    @property
    def is_first(self):
        """Whether this is the first attempt."""
        return self.attempts == 1

    async def pay(self) -> str:
        """The effect that hooks guard."""
        self.paid += 1
        return "paid"

    async def _respond(self, messages, _):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart(name, {}) for name in self.calls])
        self.fail_once()
        return ModelResponse([TextPart("done")])

    def fail_once(self):
        """If an outage is due."""
        if self.outages:
            self.outages -= 1
            raise OSError("outage")

    def agent(self, *capabilities, tools, name="a", **options):
        """A durable one."""
        durability = CronoqDurability(event_stream_handler=None, strict=self.strict)
        capabilities = [*capabilities, durability]
        model = FunctionModel(self._respond)
        return Agent(model, name=name, tools=tools, capabilities=capabilities, **options)

    def run(self, begin, **options):
        """Replays a run; the task's result has what the model was told of each call."""

        async def handler(task: Attempt) -> list[object]:
            self.attempts += 1
            result = await begin()
            await task.sleep("replay", 1)
            return [part.content for part in result.all_messages()[2].parts]

        return asyncio.run(run_task(handler, max_attempts=3, **options))


def guard(shop, point, error):
    """Refuses `pay`, but only in the first attempt."""

    async def hook(_ctx, *, call, args, handler=None, **_):
        if shop.is_first and call.tool_name == "pay":
            raise error
        return await handler(args) if handler else args

    return Hooks(**{point: hook})


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("case", ["no step", "model outage", "last turn"])
@pytest.mark.parametrize(
    ("point", "refusal"),
    [
        ("before_tool_execute", ToolFailed),
        ("before_tool_execute", SkipToolExecution),
        ("tool_execute", ModelRetry),
        ("after_tool_validate", ToolFailed),
    ],
)
def test_a_refused_call_never_runs(point, refusal, case, strict, caplog):
    last = ["final_result"] if case == "last turn" else []
    shop = Shop("pay", *last, strict=strict, outages=case == "model outage")
    agent = shop.agent(
        guard(shop, point, refusal("over budget")),
        tools=[Tool(shop.pay, durable=case != "no step")],
        output_type=[Answer, str],
        end_strategy="exhaustive",
    )
    run = shop.run(lambda: agent.run("go"))
    assert shop.paid == 0
    assert "went on without" in (run.message if strict else caplog.text)
    assert strict or "over budget" in run.value()


@pytest.mark.parametrize("needs_approval", [False, True])
def test_a_refusal_outlasts_an_unfinished_turn(needs_approval):
    """The call beside it fails, or waits."""
    shop, is_refused = Shop("pay", "ship", outages=not needs_approval), asyncio.Event()

    async def ship() -> str:
        await is_refused.wait()
        shop.fail_once()
        return "shipped"

    async def before(_ctx, *, call, args, **_):
        if shop.is_first and call.tool_name == "pay":
            asyncio.get_running_loop().call_soon(is_refused.set)
            raise ToolFailed("over budget")
        return args

    tools = [shop.pay, Tool(ship, requires_approval=needs_approval)]
    agent = shop.agent(Hooks(before_tool_execute=before), tools=tools)
    signals = {"a/1/ship/approval": True} if needs_approval else {}
    run = shop.run(lambda: agent.run("go"), signals=signals)
    assert (shop.paid, run.value()) == (0, ["over budget", "shipped"])


def test_no_entry_follows_a_permanent_failure_beside_a_refusal():
    """A redrive would keep that failure, as one that the handler has acted on."""
    shop = Shop("pay", "ship")

    async def ship() -> str:
        await asyncio.sleep(0.01)
        raise Permanent("no carrier")

    refusing = guard(shop, "before_tool_execute", ToolFailed("over budget"))
    agent = shop.agent(refusing, tools=[shop.pay, ship])
    run = shop.run(lambda: agent.run("go"))
    assert "no carrier" in run.message
    assert not [name for name in run.steps if "calls.outcomes" in name]


def test_a_hidden_tool_stays_refused():
    shop = Shop("pay", outages=1)

    async def prepare(_ctx, definition):
        return None if shop.is_first else definition

    agent = shop.agent(tools=[Tool(shop.pay, prepare=prepare)])
    assert "Unknown tool" in shop.run(lambda: agent.run("go")).value()[0]
    assert shop.paid == 0


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("point", ["before_tool_execute", "tool_execute"])
def test_a_call_keeps_waiting_for_the_approval_that_a_hook_asked_for(point, durable):
    shop = Shop("pay")
    tools = [Tool(shop.pay, durable=durable)]
    agent = shop.agent(guard(shop, point, ApprovalRequired()), tools=tools)
    run = shop.run(lambda: agent.run("go"), signals={"a/1/pay/approval": False})
    assert (shop.paid, run.value()) == (0, ["The tool call was denied."])


@pytest.mark.parametrize("refusal", [ToolFailed, ModelRetry])
def test_the_refusal_of_a_wrapping_toolset_is_repeated(refusal):
    shop = Shop("pay")

    class Guard(WrapperToolset):
        async def call_tool(self, *args, **options):
            if shop.is_first:
                raise refusal("over budget")
            return await super().call_tool(*args, **options)

    agent = shop.agent(tools=[], toolsets=[Guard(FunctionToolset([shop.pay], id="shop"))])
    assert shop.run(lambda: agent.run("go")).value() == ["over budget"]
    assert shop.paid == 0


def test_a_denial_by_a_capability_is_repeated():
    shop = Shop("pay", outages=1)

    async def pay(ctx: RunContext) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return await shop.pay()

    async def decide(_ctx, requests):
        approvals = {one.tool_call_id: not shop.is_first for one in requests.approvals}
        return requests.build_results(approvals=approvals)

    agent = shop.agent(HandleDeferredToolCalls(decide), tools=[pay])
    assert shop.run(lambda: agent.run("go")).value() == ["The tool call was denied."]
    assert shop.paid == 0


@pytest.mark.parametrize("refusal", [ToolFailed, ModelRetry, SkipToolExecution, ApprovalRequired])
def test_a_hook_that_decides_the_same_is_not_doubted(refusal):
    shop = Shop("pay", strict=True, outages=1)

    async def before(ctx, *, args, **_):
        if ctx.tool_call_approved:
            return args
        raise refusal() if refusal is ApprovalRequired else refusal("no")

    agent = shop.agent(Hooks(before_tool_execute=before), tools=[shop.pay])
    signals = {"a/1/pay/approval": True} if refusal is ApprovalRequired else {}
    run = shop.run(lambda: agent.run("go"), signals=signals)
    assert run.value() == ["paid" if signals else "no"]


def test_a_refusal_that_a_person_overrules_is_not_repeated():
    shop = Shop("pay", strict=True, outages=1)

    async def before(ctx, *, args, **_):
        if not ctx.tool_call_approved:
            raise ToolFailed("over budget")
        return args

    async def escalate(_ctx, *, args, handler, **_):
        try:
            return await handler(args)
        except ToolFailed:
            raise ApprovalRequired from None

    agent = shop.agent(Hooks(before_tool_execute=before, tool_execute=escalate), tools=[shop.pay])
    run = shop.run(lambda: agent.run("go"), signals={"a/1/pay/approval": True})
    assert (shop.paid, run.value()) == (1, ["paid"])


def test_a_refusal_belongs_to_one_use_of_a_run_id():
    shop = Shop("pay", strict=True)

    async def begin():
        refusing = Shop()
        refusing.attempts = 1
        hooks = guard(refusing, "before_tool_execute", ToolFailed("no"))
        agent = shop.agent(hooks, tools=[Tool(shop.pay, durable=False)])
        await agent.run("go", run_id="x")
        refusing.attempts = 2
        return await agent.run("go", run_id="x")

    assert shop.run(begin).value() == ["paid"]


def test_calls_that_race_with_nothing_add_no_entry():
    shop = Shop("pay", "pay")

    async def after(_ctx, *, result, **_):
        return result

    agent = shop.agent(Hooks(after_tool_execute=after), tools=[shop.pay])
    assert len(shop.run(lambda: agent.run("go", deps=Cart())).steps) == 4


def test_a_large_substitute_is_not_recorded(caplog):
    """As from a cache, so the tool runs."""
    shop = Shop("pay", outages=1)
    hooks = guard(shop, "before_tool_execute", SkipToolExecution("x" * 2000))
    agent = shop.agent(hooks, tools=[shop.pay])
    assert shop.run(lambda: agent.run("go")).value() == ["paid"]
    assert "went on without" in caplog.text


def test_a_refusal_of_a_call_that_has_run_is_noticed():
    shop = Shop("pay", strict=True)

    async def before(_ctx, *, args, **_):
        if shop.paid:
            raise ToolFailed("over budget")
        return args

    agent = shop.agent(Hooks(before_tool_execute=before), tools=[shop.pay])
    assert "has run" in shop.run(lambda: agent.run("go")).message


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("reads", ["to refuse", "for the result", "to log"])
@pytest.mark.parametrize("strict", [False, True])
def test_a_hook_that_reads_what_an_unfinished_call_has_changed(reads, is_shared, strict, caplog):
    """That call is beside it, or in a run with the same `deps`."""
    shop = Shop(*(["pay"] if is_shared else ["pay", "add"]), strict=strict)
    has_added, has_read = asyncio.Event(), asyncio.Event()

    async def add(ctx: RunContext[Cart]) -> str:
        ctx.deps.items.append("tea")
        has_added.set()
        await has_read.wait()
        ctx.deps.items.remove("tea")
        return "added"

    async def around(ctx, *, call, args, handler, **_):
        if call.tool_name != "pay":
            return await handler(args)
        await has_added.wait()
        items = list(ctx.deps.items)
        has_read.set()
        if items and reads == "to refuse":
            raise ToolFailed("not now")
        result = await handler(args)
        return f"{result} {items}" if reads == "for the result" else result

    agent = shop.agent(Hooks(tool_execute=around), tools=[shop.pay, add])
    other = Shop("add").agent(tools=[add], name="b")

    async def begin():
        cart = Cart()
        runs = (one.run("go", deps=cart) for one in ([agent, other] if is_shared else [agent]))
        return (await asyncio.gather(*runs))[0]

    run = shop.run(begin)
    reported = run.message if strict else caplog.text
    assert shop.paid == (reads != "to refuse")
    if reads == "to log":
        assert (run.status, reported) == (TaskStatus.SUCCEEDED, "")
    else:
        assert ("went on without" if reads == "to refuse" else "sequential=True") in reported


@pytest.mark.parametrize(("resolved", "warnings"), [({"request_timeout": 9}, 1), ({"seed": 1}, 0)])
def test_a_resolved_request_timeout_is_reported_once(caplog, resolved, warnings):
    """One in `model_settings` works, and the model still gets what is resolved."""
    sent = []

    class Resolving(AbstractCapability):
        async def resolve_model_settings(self, *_, **__):
            return resolved

    def answer(_, info):
        sent.append(info.model_settings)
        return ModelResponse([TextPart("done")])

    capabilities = [Resolving(), CronoqDurability(event_stream_handler=None)]
    agent = Agent(FunctionModel(answer), name="a", capabilities=capabilities)

    async def handler(_: Attempt) -> None:
        for _ in range(2):
            await agent.run("go", model_settings={"request_timeout": 600})

    assert asyncio.run(run_task(handler)).status is TaskStatus.SUCCEEDED
    assert sent == [{"request_timeout": 600} | resolved] * 2
    assert caplog.text.count("from resolve_model_settings") == warnings


def paying_agent(shop, paid, *capabilities):
    """Its model's first output leaves out `*notes`, which Pydantic AI accepts since 2.86."""

    def pay(amount: int, *_notes: str) -> int:
        paid.append(amount)
        return amount

    def respond(messages, _):
        args = {"amount": 1} if len(messages) == 1 else {"amount": 2, "_notes": []}
        return ModelResponse([ToolCallPart("final_result", args)])

    shop._respond = respond
    return shop.agent(*capabilities, tools=[], output_type=pay)


def replayed_output(shop, agent):
    async def handler(task: Attempt) -> object:
        shop.attempts += 1
        result = await agent.run("go")
        await task.sleep("replay", 1)
        return result.output

    return asyncio.run(run_task(handler, max_attempts=3))


@pytest.mark.parametrize(("is_upgraded", "amount"), [(True, 2), (False, 1)])
def test_a_replay_keeps_the_behaviour_of_the_release_that_recorded_it(is_upgraded, amount):
    shop, paid, patch_id = Shop(strict=True), [], "pydantic_ai:accept_omitted_var_args"
    ids, is_taken = _patches._ids(), _patches.is_taken

    def is_old():
        return is_upgraded and shop.is_first

    with mock.patch.multiple(
        _patches,
        _ids=lambda: ids - {patch_id} if is_old() else ids,
        is_taken=lambda one: not is_old() and is_taken(one),
    ):
        run = replayed_output(shop, paying_agent(shop, paid))
    assert (run.value(), paid) == (amount, [amount])


@pytest.mark.parametrize(("strict", "is_of_0_5"), [(False, False), (True, False), (True, True)])
def test_a_refused_output_is_not_accepted_unnoticed(strict, is_of_0_5, caplog):
    shop, paid = Shop(strict=strict), []

    def refuse(ctx, *, output, **_):
        if shop.is_first and ctx.run_step == 1:
            raise ModelRetry("not yet")
        return output

    agent = paying_agent(shop, paid, Hooks(after_output_validate=refuse))
    with mock.patch(
        "cronoq.pydantic_ai._backend.with_patches", dict if is_of_0_5 else _patches.with_patches
    ):
        run = replayed_output(shop, agent)
    reported = run.message if strict else caplog.text
    if is_of_0_5:
        assert "before its recorded step 'a/2/model.request'" in reported
    else:
        assert "went on without" in reported
        assert paid == [2]
        assert strict or run.value() == 2


def test_an_output_validator_with_steps_may_refuse_in_every_attempt():
    shop = Shop(strict=True)
    agent = paying_agent(shop, [])

    @agent.output_validator
    async def check(amount):
        if await current_attempt().step(f"check {amount}", lambda: amount == 1):
            raise ModelRetry("too little")
        return amount

    assert replayed_output(shop, agent).value() == 2


@pytest.mark.parametrize(
    ("outages", "expected"),
    [
        (["count 1"], ["count 1", "count 2", "ask 2"]),
        (["count 1", "ask 2"], ["count 1", "count 2", "ask 2", "count 1", "ask 1"]),
        (["ask 1", "count 2"], ["count 1", "ask 1", "count 2", "ask 1"]),
    ],
)
@pytest.mark.parametrize("run_id", [None, "own"])
def test_a_fallback_follows_a_failed_count_of_tokens(outages, expected, run_id):
    """If the whole chain fails, the next attempt begins with its first model."""
    calls = []

    def call(name):
        calls.append(name)
        if name in outages and calls.count(name) == 1:
            raise ModelHTTPError(503, name)

    class Counting(FunctionModel):
        async def count_tokens(self, *_, **__):
            call(f"count {self.model_name}")
            return RequestUsage(input_tokens=1)

    def model(name):
        def respond(*_):
            call(f"ask {name}")
            return ModelResponse([TextPart(name)])

        return Counting(respond, model_name=name)

    second = model("2")
    durability = CronoqDurability(event_stream_handler=None, strict=True, models={"2": second})
    agent = Agent(model("1"), name="a", capabilities=[ModelFallback(second), durability])

    async def handler(task: Attempt) -> str:
        limits = UsageLimits(count_tokens_before_request=True)
        result = await agent.run("go", usage_limits=limits, run_id=run_id)
        await task.sleep("replay", 1)
        return result.output

    run = asyncio.run(run_task(handler, max_attempts=3))
    assert (run.value(), calls) == (expected[-1][-1], expected)


def test_the_hooks_of_a_recovered_call_may_change_the_state_of_that_call():
    shop = Shop("ship", strict=True)

    def notes() -> list[str]:
        return []

    class Audit(AbstractCapability):
        seen = CapabilityState(notes, scope="tool_call", tool_access="copy")

        async def before_tool_execute(self, ctx, *, args, **_):
            self.seen(ctx).append(f"keeps tasks: {ctx.durability.keeps_tasks_across_waits}")
            return args

        async def on_tool_execute_error(self, ctx, **_):
            return self.seen(ctx)

    async def ship():
        raise OSError("outage")

    agent = shop.agent(Audit(), tools=[ship])
    assert shop.run(lambda: agent.run("go")).value() == [["keeps tasks: False"]]
