"""Runs agents with and without the adapter; prints what differs, by case, as JSON.

The durable run is driven by `run_task`, which replays the handler after every step. A case returns
what its user observes, and logs each effect.
"""

import argparse
import array
import asyncio
import collections
import concurrent.futures
import contextlib
import functools
import gc
import hashlib
import http.client
import importlib
import inspect
import io
import itertools
import json
import logging
import queue
import random
import sqlite3
import sys
import threading
import uuid
import weakref
from collections import OrderedDict, UserList, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import anyio.from_thread
import anyio.to_thread
import httpx2
import msgspec
from pydantic import BaseModel, Field, PrivateAttr, SecretStr, field_validator
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    FunctionToolset,
    ModelRetry,
    PromptedOutput,
    RunContext,
    SkipToolExecution,
    TextOutput,
    Tool,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    Capability,
    CapabilityState,
    CompactionResult,
    HandleDeferredToolCalls,
    Hooks,
    ModelFallback,
    durable_operation,
)
from pydantic_ai.exceptions import (
    ModelContextWindowExceededError,
    ModelHTTPError,
    RunCancelled,
    ToolFailed,
    UnexpectedModelBehavior,
)
from pydantic_ai.messages import (
    BinaryImage,
    CompactionPart,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets._definition_gate import GateGroup, gate_tool_name
from pydantic_ai.usage import RequestUsage, RunUsage

import cronoq
from cronoq import Permanent, StepFailedError, current_attempt
from cronoq.pydantic_ai import (
    CronoqDurability,
    _actions,
    _backend,
    _calls,
    _contents,
    _foreign,
    _observer,
    _overlaps,
    _runs,
    _snapshots,
    _unrestored,
    transient,
)
from cronoq.testing import run_task
from cronoq.testing._simulated_task import SimulatedTask
from cronoq.testing._task_driver import _Driver

CASES = []


def case(function):
    """Registers a case."""
    CASES.append(function)
    return function


class Seat(BaseModel):
    """A structured output."""

    number: int


class Booking(BaseModel):
    """An output that differs each time that it is parsed."""

    reference: uuid.UUID = Field(default_factory=uuid.uuid4)


@dataclass
class Ticket:
    """What an output function returns."""

    seats: list[Seat]
    day: date


class ResponseError(Exception):
    """Holds what JSON cannot, as the errors of HTTP libraries do."""

    def __init__(self, status):
        super().__init__(f"status {status}")
        self.status, self.connection = status, object()


class World:
    """The surroundings of one case, which outlive its attempts."""

    def __init__(self, is_durable, is_strict=False):
        self.is_durable, self.effects, self.counter = is_durable, [], itertools.count(1)
        self.is_strict, self.task, self.attempts = is_strict, None, 0

    def model(self, *turns, name="model"):
        """Plays turns: an error, text in which `$` is what the model was told, or tool calls."""

        async def respond(messages, _info):
            told = "|".join(str(part.content) for part in messages[-1].parts)
            self.effects.append(f"{name} reads {told}")
            turn = turns[sum(isinstance(one, ModelResponse) for one in messages)]
            if isinstance(turn, Exception):
                raise turn
            if isinstance(turn, str):
                return ModelResponse([TextPart(turn.replace("$", told))])
            return ModelResponse([ToolCallPart(*call) for call in turn])

        return FunctionModel(respond, model_name=name)

    def agent(self, *turns, capabilities=(), models=None, typed=True, name="a", **options):
        """An agent that is durable or plain."""
        adapter = CronoqDurability(
            models=models, event_stream_handler=None, typed_results=typed, strict=self.is_strict
        )
        capabilities = [*capabilities, *[adapter] * self.is_durable]
        return Agent(self.model(*turns), name=name, capabilities=capabilities, **options)

    def failing(self, error):
        """A tool that raises."""

        def fetch() -> str:
            self.effects.append("fetch")
            raise error

        return fetch

    def book(self):
        """An effect with another result each time."""
        self.effects.append("book")
        return next(self.counter)


FETCH = [("fetch", {})]


@case
async def output_validator(world):
    """Its effect happens once, and its retry reaches the model."""
    agent = world.agent(*[[("final_result", {"number": 0})]] * 2, output_type=Seat)

    @agent.output_validator
    def assign(seat: Seat) -> Seat:
        seat.number = world.book()
        if seat.number == 1:
            raise ModelRetry("seat 1 is taken")
        return seat

    return (await agent.run("go")).output


@case
async def output_function(world):
    """Its result keeps its types."""

    def issue(count: int) -> Ticket:
        return Ticket([Seat(number=world.book()) for _ in range(count)], date(2030, 1, 2))

    agent = world.agent([("final_result", {"count": 2})], output_type=issue)
    return (await agent.run("go")).output


@case
async def text_output_function(world):
    """With a retry, and a result of containers and a local class."""

    class Local(BaseModel):
        text: str

    def parse(text: str):
        if world.book() == 1:
            raise ModelRetry("again")
        return {1: (Local(text=text), b"\xff")}

    return (await world.agent("a", "$", output_type=TextOutput(parse)).run("go")).output


@case
async def output_with_a_random_default(world):
    """Every attempt gets the same."""
    booking = (await world.agent([("final_result", {})], output_type=Booking).run("go")).output
    return vars(world).setdefault("first", booking) == booking


@case
async def output_function_with_a_step(world):
    """It is replayed like the handler's own code."""

    async def issue(_text: str) -> int:
        return await world.task.step("book", world.book) if world.task else world.book()

    return (await world.agent("a", output_type=TextOutput(issue)).run("go")).output


@case
async def tool_error_hook(world):
    """It gets the tool's own error, and a parallel call runs once."""

    async def recover(_ctx, *, error, **_):
        return f"{error.status}, {world.book()}"

    async def other() -> str:
        return "other"

    tools, hooks = [world.failing(ResponseError(404)), other], Hooks(tool_execute_error=recover)
    agent = world.agent([*FETCH, ("other", {})], "$", tools=tools, capabilities=[hooks])
    return (await agent.run("go")).output


@case
async def tool_error_hook_that_tells_the_model(world):
    """By `ModelRetry` and by `ToolFailed`."""

    async def tell(ctx, **_):
        raise ModelRetry("try again") if ctx.run_step == 1 else ToolFailed("give up")

    tools, hooks = [world.failing(ResponseError(500))], Hooks(tool_execute_error=tell)
    agent = world.agent(FETCH, FETCH, "$", tools=tools, capabilities=[hooks])
    return (await agent.run("go")).output


@case
async def wrapper_that_repeats_a_tool(world):
    """It gets an error of the same type and contents in a replay."""

    async def twice(_ctx, *, args, handler, **_):
        try:
            return await handler(args)
        except FileNotFoundError:
            try:
                return await handler(args)
            except FileNotFoundError as error:
                return f"{error.errno} {error.filename}"

    tools = [world.failing(FileNotFoundError(2, "missing", "a.txt"))]
    agent = world.agent(FETCH, "$", tools=tools, capabilities=[Hooks(tool_execute=twice)])
    return (await agent.run("go")).output


@case
async def model_fallback(world):
    """The failed model is asked once."""
    spare = world.model("from the spare", name="spare")
    down = ModelHTTPError(503, "model")
    agent = world.agent(down, capabilities=[ModelFallback(spare)], models={"spare": spare})
    return (await agent.run("go")).output


@case
async def fallback_after_a_request_timeout(world):
    """Pydantic AI cancels the request from outside its step."""

    async def hang(_messages, _info):
        world.effects.append("hang")
        await asyncio.Event().wait()

    hung, spare = FunctionModel(hang), world.model("from the spare", name="spare")
    models = {"hung": hung, "spare": spare}
    agent = world.agent(capabilities=[ModelFallback(spare)], models=models)
    return (await agent.run("go", model=hung, model_settings={"request_timeout": 1})).output


@case
async def spare_that_fails_for_good(world):
    """The handler catches that, and its replay must not ask the first model again."""
    spare = world.model(Permanent("no quota"), name="spare")
    down = ModelHTTPError(503, "model")
    agent = world.agent(down, capabilities=[ModelFallback(spare)], models={"spare": spare})
    try:
        return (await agent.run("go")).output
    except Permanent, StepFailedError:
        if world.is_durable:
            await current_attempt().sleep("later", 1)
        return "caught"


async def first_model_of_a_failed_chain(world):
    """It is asked again in the next attempt."""

    async def respond(_messages, _info):
        if world.book() == 1:
            raise ModelHTTPError(503, "first")
        return ModelResponse([TextPart("recovered")])

    first, spare = FunctionModel(respond), world.model(ModelHTTPError(503, "spare"), name="spare")
    agent = world.agent(capabilities=[ModelFallback(spare)], models={"1": first, "spare": spare})
    return (await agent.run("go", model=first)).output


@case
async def model_error_hook(world):
    """Also for an error that would fail the task."""

    async def recover(_ctx, *, error, **_):
        return ModelResponse([TextPart(f"{type(error).__name__} {error.status_code}")])

    hooks = Hooks(model_request_error=recover)
    return (await world.agent(ModelHTTPError(401, "model"), capabilities=[hooks]).run("go")).output


@case
async def run_error_hook(world):
    """It turns a tool's error into a result."""

    async def recover(_ctx, *, error):
        return await Agent(FunctionModel(lambda *_: ModelResponse([TextPart(repr(error))]))).run("")

    tools = [world.failing(KeyError("order"))]
    agent = world.agent(FETCH, tools=tools, capabilities=[Hooks(run_error=recover)])
    return (await agent.run("go")).output


@case
async def cause_of_an_error(world):
    """The mark of a permanent error does not replace it."""
    agent = world.agent(FETCH, FETCH, tools=[world.failing(ModelRetry("no"))])
    try:
        return await agent.run("go")
    except UnexpectedModelBehavior as error:
        return type(error), error.__cause__


@case
async def threads_of_plain_tools(world):
    """They are AnyIO's, or those of the program's executor."""

    def fetch() -> str:
        name = threading.current_thread().name
        return "own" if name.startswith("own") else anyio.from_thread.run_sync(str, "AnyIO")

    first = await world.agent(FETCH, "$", tools=[fetch]).run("go")
    with (
        concurrent.futures.ThreadPoolExecutor(thread_name_prefix="own") as pool,
        Agent.using_thread_executor(pool),
    ):
        return first.output, (await world.agent(FETCH, "$", tools=[fetch]).run("go")).output


@case
async def parallel_calls_that_run_twice(world):
    """Each asks for an approval, and runs again."""

    async def pay(ctx: RunContext, amount: int) -> int:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return amount

    approve = HandleDeferredToolCalls(
        handler=lambda _, asked: asked.build_results(approve_all=True)
    )
    calls = [("pay", {"amount": 1}), ("pay", {"amount": 2})]
    return (await world.agent(calls, "$", tools=[pay], capabilities=[approve]).run("go")).output


@case
async def hook_that_makes_an_error_permanent(world):
    """The handler can catch it, and the tool runs once."""

    async def give_up(_ctx, *, error, **_):
        raise cronoq.Permanent("no such order") from error

    tools, hooks = [world.failing(ResponseError(404))], Hooks(tool_execute_error=give_up)
    try:
        return await world.agent(FETCH, tools=tools, capabilities=[hooks]).run("go")
    except cronoq.Permanent as error:
        return error.message


@dataclass
class Order:
    """Dependencies that tools change, and a client that is not looked into."""

    items: list[str] = field(default_factory=list)
    notes: dict[str, int] = field(default_factory=lambda: {"old": 0})
    seat: Seat | None = None
    calls: int = 0
    client: object = field(default_factory=threading.Lock, repr=False)


def adding(*items):
    """A turn of parallel calls."""
    return [("add", {"item": item}) for item in items]


@case
async def deps_that_tools_and_validators_change(world):
    """Later tools, instructions and the caller see the changes, also through their own names."""

    async def add(ctx: RunContext, item: str) -> int:
        ctx.deps.items.append(item)
        ctx.deps.notes[item] = world.book()
        ctx.deps.notes.pop("old", None)
        if item == "bad":
            raise ModelRetry("another")
        return len(ctx.deps.items)

    agent = world.agent(adding("tea"), adding("bad"), adding("jam", "oil"), "$", tools=[add])

    @agent.output_validator
    def assign(ctx: RunContext, text: str) -> str:
        ctx.deps.seat = Seat(number=world.book())
        return text

    items = []
    order = Order(items)
    return (await agent.run("go", deps=order)).output, order, items


@case
async def deps_that_parallel_calls_and_hooks_change(world):
    """The calls overlap and end in reverse order. A hook runs again, and counts each once."""
    has_begun = asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        await (has_begun.wait() if item == "slow" else asyncio.sleep(0))
        has_begun.set()
        ctx.deps.items.append(item)
        return item

    async def count(ctx, *, result, **_):
        ctx.deps.calls += 1
        return result

    order, hooks = Order(), Hooks(after_tool_execute=count)
    agent = world.agent(adding("slow", "fast"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps=order)
    return order


@case
async def deps_that_a_failed_call_changes(world):
    """Its error is handled by a hook, and then by a wrapper."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.items.append(item)
        raise KeyError(item)

    async def recover(ctx, **_):
        ctx.deps.calls += 1
        return "recovered"

    async def swallow(_ctx, *, args, handler, **_):
        try:
            return await handler(args)
        except KeyError:
            return "swallowed"

    order = Order()
    for hooks in (Hooks(tool_execute_error=recover), Hooks(tool_execute=swallow)):
        agent = world.agent(adding("tea"), "$", tools=[add], capabilities=[hooks])
        await agent.run("go", deps=order)
    return order


@case
async def deps_that_a_call_changes_before_it_fails_for_good(world):
    """The tool raises `Permanent`, a hook makes its error permanent, or it has no try left."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.items.append(item)
        world.book()
        raise cronoq.Permanent(item) if item == "tea" else KeyError(item)

    async def give_up(_ctx, *, error, **_):
        raise cronoq.Permanent("no") from error

    order = Order()
    one_try = Tool(add, metadata={"cronoq": {"retries": 0}})
    for item, tool, hooks in (
        ("tea", add, Hooks()),
        ("jam", add, Hooks(tool_execute_error=give_up)),
        ("oil", one_try, Hooks()),
    ):
        agent = world.agent(adding(item), "$", tools=[tool], capabilities=[hooks])
        with contextlib.suppress(cronoq.Permanent, cronoq.StepFailedError, KeyError):
            await agent.run("go", deps=order)
    return order


@case
async def value_that_parallel_calls_and_a_hook_change(world):
    """The hook of the fast call runs between the two calls, and after both in a replay."""
    is_noted = asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        await (is_noted.wait() if item == "slow" else asyncio.sleep(0))
        ctx.deps.items.append(item)
        return item

    async def note(ctx, *, result, **_):
        ctx.deps.items.append(f"after {result}")
        is_noted.set()
        return result

    order, hooks = Order(), Hooks(after_tool_execute=note)
    turns = adding("slow", "fast"), adding("tea"), "$"
    await world.agent(*turns, tools=[add], capabilities=[hooks]).run("go", deps=order)
    return order


class Tally(BaseModel):
    """Private data of a model."""

    _count: int = PrivateAttr(0)


class Link:
    """Connects when it is first used."""

    __cronoq_transient__ = ("_is_open", "_connection")

    def __init__(self):
        self._is_open, self._connection = False, None

    def use(self):
        """Returns whether it has a connection."""
        if not self._is_open:
            self._is_open, self._connection = True, object()
        return self._connection is not None


class Cart:
    """Private data beside a lock."""

    def __init__(self):
        self.tally, self.link = Tally(), Link()
        self._items, self._lock = [], threading.Lock()

    def add(self, item):
        """Returns all that it knows."""
        with self._lock:
            self._items.append(item)
            self.tally._count += 1
        return [*self._items, self.tally._count, self.link.use()]


@case
async def private_attributes_of_deps(world):
    """Data is restored, but no flag that belongs to a connection."""

    async def add(ctx: RunContext, item: str) -> list:
        return ctx.deps.add(item)

    cart = Cart()
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=cart)
    return cart.add("oil")


@case
async def deps_that_outlive_attempts(world):
    """A replay neither repeats a change nor sets the object back."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.items.append(item)
        return item

    order = vars(world).setdefault("order", Order())
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=order)
    return order


class Total(msgspec.Struct):
    """Keeps its fields in C."""

    cents: int = 0


@case
async def deps_with_objects_of_other_packages(world):
    """Data is restored, also as `deps` itself. Clients and queues are used once, and left alone."""

    async def add(ctx: RunContext, item: str) -> str:
        if isinstance(ctx.deps, io.StringIO):
            return str(ctx.deps.write(item))
        ctx.deps["options"].last = item
        ctx.deps["items"].append(item)
        ctx.deps["text"].write(item)
        ctx.deps["total"].cents += ctx.deps["dice"].randrange(100)
        ctx.deps["done"].set()
        ctx.deps["client"].timeout = object()
        ctx.deps["log"].debug(item)
        ctx.deps["queue"].put(item)
        return item

    data = {"options": argparse.Namespace(), "items": UserList(), "total": Total()}
    text, alone, dice, done = io.StringIO(), io.StringIO(), random.Random(1), threading.Event()
    sent = vars(world).setdefault("sent", queue.Queue())
    agent = world.agent(adding("tea"), adding("jam"), "$", tools=[add])
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1")) as client:  # never connects
        deps = data | {"text": text, "dice": dice, "done": done, "queue": sent}
        await agent.run("go", deps=deps | {"client": client, "log": logging.getLogger("shop")})
    await agent.run("go", deps=alone)
    return data, text.getvalue(), alone.getvalue(), dice.random(), done.is_set(), sent.qsize()


async def interrupted_turn(world, note, *, waits=False, is_plain=False):
    """Two calls overlap with `note` as their hook, and then a third ends the first attempt."""
    is_noted, are_noted = asyncio.Event(), asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        await (is_noted.wait() if item == "slow" else asyncio.sleep(0))
        ctx.deps.items.append(item)
        return item

    async def fetch() -> str:
        await are_noted.wait()
        if world.is_durable and vars(world).setdefault("first", world.task) is world.task:
            raise OSError("try again")
        return "fetched"

    async def hook(ctx, *, result, **_):
        if waits:
            await asyncio.sleep(0)
        if result != "fetched":
            note(ctx.deps, result)
            (are_noted if is_noted.is_set() else is_noted).set()
        return result

    def plain_hook(ctx, *, result, **_):
        if result != "fetched":
            note(ctx.deps, result)
            loop.call_soon_threadsafe((is_noted if result == "fast" else are_noted).set)
        return result

    loop = asyncio.get_running_loop()
    order, hooks = Order(), Hooks(after_tool_execute=plain_hook if is_plain else hook)
    turn = [*adding("slow", "fast"), *FETCH]
    await world.agent(turn, "$", tools=[add, fetch], capabilities=[hooks]).run("go", deps=order)
    return order


@case
async def interrupted_turn_whose_hook_has_its_own_value(world):
    """The record of the slow call has the first count."""

    def count(order, _item):
        order.calls += 1

    return await interrupted_turn(world, count)


@case
async def interrupted_turn_whose_hook_waits(world):
    """What it changes afterwards is still no change of the slow call."""

    def count(order, _item):
        order.calls += 1

    return await interrupted_turn(world, count, waits=True)


@case
async def interrupted_turn_whose_hook_is_a_plain_function(world):
    """What it changes in its thread is no change of the slow call either."""

    def count(order, _item):
        order.calls += 1

    with mock.patch.object(_observer, "HOLD_S", 60):
        return await interrupted_turn(world, count, is_plain=True)


@dataclass(unsafe_hash=True)
class Guest:
    """May be in a set, and yet changes."""

    name: str
    visits: int = field(default=0, hash=False)


@case
async def shared_references_in_tuples_and_sets(world):
    """Also in a dict whose keys are no strings, which keeps its order."""

    async def add(ctx: RunContext, item: str) -> str:
        ann, bob = ctx.deps["guests"]
        ctx.deps["held"] = {
            "pair": (1, (bob, ann)),
            "set": {ann, bob},
            "frozen": frozenset({(item, bob)}),
            "by_key": {(2,): bob, (1,): ann},
        }
        return item

    deps = {"guests": [Guest("ann"), Guest("bob")]}
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=deps)
    for visits, guest in enumerate(deps["guests"], 1):
        guest.visits = visits
    return deps["held"] | {"set": sorted(map(repr, deps["held"]["set"]))}


@case
async def items_that_the_handler_holds(world):
    """A tool changes and moves them inside a list and a tuple."""

    async def add(ctx: RunContext, item: str) -> str:
        waiting, (host,) = ctx.deps
        host.visits += 1
        waiting[0].visits += 5
        waiting.reverse()
        return item

    guests = [Guest("ann"), Guest("bob"), Guest("eve")]
    deps = guests[:2], (guests[2],)
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)
    guests[0].visits += 100
    return guests, deps


@case
async def nested_items_that_the_handler_holds(world):
    """A tool changes them deep inside a list, and moves them to other places."""

    async def add(ctx: RunContext, item: str) -> str:
        rows = ctx.deps["rows"]
        rows[0][0].visits += 1
        rows[1]["guests"].insert(0, Guest(item))
        rows[1]["guests"][-1].visits += 2
        ctx.deps["served"].append(ctx.deps["waiting"].pop())
        ctx.deps["served"][-1].visits += 3
        ctx.deps[item] = (rows[0].pop(),)
        return item

    guests = ann, bob, eve, joe, kim, lee = [Guest(name) for name in "abejkl"]
    rows = [[ann, bob, eve], {"guests": [joe]}]
    deps = {"rows": rows, "waiting": [kim, lee], "served": []}
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)
    for guest in guests:
        guest.visits += 100
    return guests, deps


@case
async def container_that_is_replaced_by_an_equal_one(world):
    """The old one has moved, and the two must not become one object."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps["cart"].append(item)
        ctx.deps["orders"].append(ctx.deps["cart"])
        ctx.deps["cart"] = []
        return item

    deps = {"cart": [], "orders": []}
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)
    return deps


class Shop:
    """Private data beside a private client, which the first call may create."""

    __cronoq_transient__ = ("_client", "_token")

    def __init__(self, client):
        self._client, self._token = client, None
        self._count, self._items, self._last, self._is_used = 0, [], "", False

    def add(self, item):
        """Returns all that it knows."""
        if self._token is None:
            self._client, self._token = self._client or queue.Queue(), "token"
        self._client.put(item)
        found = [self._last, self._is_used]
        self._count, self._last, self._is_used = self._count + 1, item, True
        self._items.append(item)
        return [*found, self._count, *self._items]


class Till:
    """Does not say which of its private attributes describe its client."""

    def __init__(self, client=None):
        self._client, self._value, self._count = client, None, 0

    def keep(self, value):
        """Connects if it has not."""
        self._client = self._client or queue.Queue()
        self._value, self._count = value, self._count + 1
        return self._count


@case
async def private_data_beside_a_private_client(world):
    """It is restored, except for what its class declares transient."""

    async def add(ctx: RunContext, item: str) -> list:
        return [shop.add(item) for shop in ctx.deps.values()]

    shops = {"connected": Shop(queue.Queue()), "lazy": Shop(None)}
    with mock.patch.object(_foreign, "_INSTALLED", [__file__]):  # As after `pip install .`
        await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=shops)
    return [shop.add("oil") for shop in shops.values()]


@case
async def undeclared_data_that_describes_no_client(world):
    """A number beside a client, and a client that is created without anything else."""

    async def add(ctx: RunContext, item: str) -> list:
        return [ctx.deps[0].keep(len(item)), ctx.deps[1].keep(None)]

    tills = Till(queue.Queue()), Till()
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=tills)
    return [(till._value, till._count) for till in tills]


@case
async def objects_that_a_tool_changes_and_removes(world):
    """From a list, a dict, a set and a tuple; with nested, new and shared parts."""

    async def add(ctx: RunContext, item: str) -> str:
        deps = ctx.deps
        order = deps["queue"].pop(0)
        order.items.append(item)
        order.items = []
        order.notes.pop("old")
        order.seat = deps[f"seat for {item}"] = Seat(number=world.book())
        deps["by_name"].pop(item).visits += 1
        deps.pop(item)[0].write(item)
        if deps["set"]:
            deps["set"].pop().visits += 2
        return item

    orders, guests = [Order(), Order(), Order()], [Guest("ann"), Guest("bob"), Guest("eve")]
    texts, lists = [io.StringIO(), io.StringIO()], [order.items for order in orders]
    deps = {"queue": orders[:2], "by_name": {"tea": guests[0], "jam": guests[1]}}
    deps |= {"set": {guests[2]}, "tea": (texts[0],), "jam": (texts[1],)}
    for order in orders:
        order.client = None
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)
    deps["seat for tea"].number += 10
    return orders, lists, guests, [text.getvalue() for text in texts], deps


@case
async def removed_object_that_refers_to_deps(world):
    """Its reference is no change."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.pop("job")["done"] = item
        return item

    job = {}
    job["all"] = deps = {"job": job}
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=deps)
    return job, job["all"] is deps


@case
async def objects_that_parallel_calls_remove(world):
    """The slow call changes its object after the record of the fast one has the removal."""
    is_done = asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        guest = ctx.deps.pop()
        await (is_done.wait() if item == "slow" else asyncio.sleep(0))
        guest.visits += len(item)
        return item

    async def note(_ctx, *, result, **_):
        is_done.set()
        return result

    guests, hooks = [Guest("ann"), Guest("bob"), Guest("eve")], Hooks(after_tool_execute=note)
    agent = world.agent(adding("slow", "quick"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps=guests[:])
    return guests


@case
async def removed_object_of_deps_that_outlive_attempts(world):
    """A replay does not change the equal one that has taken its place."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.pop(0).visits += 1
        return item

    waiting = vars(world).setdefault("waiting", [Guest("ann"), Guest("ann")])
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=waiting)
    return waiting


@case
async def changed_objects_whose_places_equal_ones_take(world):
    """One is dropped, so that `deps` looks the same. One moves to a place that comes earlier."""

    async def add(ctx: RunContext, item: str) -> str:
        if item == "tea":
            ctx.deps["carts"][0].append(item)
            ctx.deps["carts"][0] = []
        else:
            ctx.deps["guest"].visits += 1
            ctx.deps["served"].append(ctx.deps["guest"])
            ctx.deps["guest"] = Guest("ann") if item == "jam" else None
        return item

    cart, guest = [], Guest("ann")
    deps = {"served": [], "carts": [cart], "guest": guest}
    turns = adding("tea"), adding("jam"), adding("oil"), "$"
    await world.agent(*turns, tools=[add]).run("go", deps=deps)
    guest.visits += 10
    return cart, guest, deps


async def changed_by(world, change, deps):
    """Lets a tool change `deps` in two turns."""

    async def add(item: str) -> str:
        change(item)
        return item

    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)


@case
async def order_of_dicts(world):
    """Also with other keys than strings, inside a list, and in a dict that leaves `deps`."""
    plain, recent = {"a": 1, "b": 2, "c": 3}, OrderedDict(a=1, b=2, c=3)
    by_pair, removed = {(1,): 1, (2,): 2, (3,): 3}, [dict(plain), dict(plain)]
    deps = {"plain": plain, "recent": recent, "rows": [by_pair], "waiting": list(removed)}

    def change(item):
        plain[item] = 0
        for one in plain, by_pair, deps["waiting"].pop():
            first = next(iter(one))
            one[first] = one.pop(first)
        recent.move_to_end(next(reversed(recent)), last=False)

    await changed_by(world, change, deps)
    return deps, removed


@case
async def dict_with_another_order_in_each_attempt(world):
    """One that is built from a set has, in another process. Its changes are still made."""
    world.is_reversed = not getattr(world, "is_reversed", False)
    deps = [dict.fromkeys("yx" if world.is_reversed else "xy")]
    await changed_by(world, deps.append, deps)
    return deps[1:]


@case
async def keys_that_parallel_calls_add(world, *, is_interrupted=False):
    """The call that adds its key first ends last."""
    added, ended = asyncio.Event(), asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps[item] = 1
        if item == "tea":
            added.set()
            await ended.wait()
        return item

    async def before(_ctx, *, args, **_):
        if args["item"] == "jam" and not vars(world).get("has_run"):
            await added.wait()
        return args

    async def after(_ctx, *, result, **_):
        if is_interrupted and result == "tea" and next(world.counter) == 1:
            raise OSError("try again")
        world.has_run = True
        ended.set()
        return result

    deps, hooks = {}, Hooks(before_tool_execute=before, after_tool_execute=after)
    agent = world.agent(adding("tea", "jam"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps=deps)
    return deps


@case
async def keys_that_parallel_calls_add_in_an_interrupted_turn(world):
    """Both calls have their records, but the turn has none."""
    return await keys_that_parallel_calls_add(world, is_interrupted=world.is_durable)


class Counted:
    """Has a slot with a mangled name."""

    __slots__ = ("__count",)

    def count(self):
        """Returns the next number."""
        self.__count = getattr(self, "_Counted__count", 0) + 1
        return self.__count


class Labelled(Counted):
    """Inherits a slot, and names its own by a string."""

    __slots__ = "label"


class Open(BaseModel, extra="allow"):
    """Keeps its attributes apart from its fields."""


@case
async def slots_and_extra_fields(world):
    """Whether the classes are of the package of `deps` or not."""
    found = []
    for is_own in True, False:
        it = Labelled()
        it.label = Open()

        def change(item, it=it):
            setattr(it.label, item, it.count())

        await changed_by(world, change, it if is_own else {"it": it})
        found.append((it.count(), it.label))
    return found


@case
async def unchanged_objects_whose_places_equal_ones_take(world):
    """The handler's references do not see later changes, except to what a shallow copy shares."""
    cart, inner, keyed, twice, guest = [], [], [], [], Guest("ann")
    twins = [Guest("bob"), Guest("bob")]
    deps = {"cart": cart, "rows": [[inner]], "by_pair": {(1,): keyed}, "guests": [guest]}
    deps |= {"one": twice, "other": twice, "twins": list(twins)}

    def change(item):
        if item == "tea":
            deps["cart"], deps["rows"][0][0], deps["by_pair"][1,], deps["other"] = [], [], [], []
            deps["guests"] = list(deps["guests"])
            deps["twins"].reverse()
            return
        for one in deps["cart"], deps["rows"][0][0], deps["by_pair"][1,], deps["other"]:
            one.append(item)
        deps["guests"][0].visits += 1
        deps["twins"][0].visits += 1

    await changed_by(world, change, deps)
    return deps, cart, inner, keyed, twice, guest, twins


@dataclass
class Line:
    """Validation would make its price a float."""

    price: float
    recent: deque


@dataclass
class Groups:
    """Validation would infer the factory from the annotation."""

    by_name: defaultdict[str, int]


class Fee(BaseModel):
    """Its default is not validated."""

    amount: float = 0


@case
async def state_that_equality_ignores(world):
    """A replay that lost it would not recognize the value at the next change either."""
    deps = {"lines": [], "times": [], "groups": [Groups(defaultdict(lambda: 7))], "fees": []}

    def change(item):
        deps["lines"].append(Line(1, deque([item], maxlen=2)))
        deps["fees"].append(Fee())
        deps["times"].append(datetime(2027, 1, 1, tzinfo=UTC))
        deps["groups"].append(deps["groups"][0].by_name["tea"])
        deps[item] = Groups(defaultdict(str)), datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))

    await changed_by(world, change, deps)
    (groups, *_), times = deps.pop("groups"), deps.pop("times")
    return deps, dict(groups.by_name), groups.by_name["new"], list(map(str, times))


class Basket(list):
    """May have attributes beside its items."""


class Shelf(dict):
    """May have attributes beside its items."""


@case
async def runs_with_their_own_ids(world):
    """A new one after a replayed one causes no warning."""
    agent = world.agent("$")
    return [(await agent.run(name, run_id=name)).output for name in ("x", "y")]


async def warnings_of(function):
    """Returns what the adapter logs in a durable run."""
    _foreign.warn_once.cache_clear()
    _unrestored._warned_steps.cache_clear()
    # `run_task` asserts that a replay reaches every step, which a worker does not.
    with mock.patch.object(_foreign, "_logger") as logger, contextlib.suppress(AssertionError):
        await durably(function)
    return [call.args[1] for call in logger.warning.call_args_list]


@case
async def own_run_ids_in_another_order(world):
    """With one input. A replay begins with the run that has no record."""

    def whose(ctx: RunContext) -> str:
        return ctx.run_id

    agent, found = world.agent([("whose", {})], "$", tools=[whose]), {}
    for name in "yx" if vars(world).get("has_x") else "xy":
        found[name] = (await agent.run("go", run_id=name)).output
        if not vars(world).get("has_x") and world.is_durable:
            world.has_x = True
            raise OSError("try again")
    return sorted(found.items())


@case
async def own_run_ids_with_one_input(world):
    """The run that begins first has no record yet, and must not take that of the other."""
    has_ended = asyncio.Event()

    async def delay(ctx, request):
        if ctx.run_id == "x":
            await has_ended.wait()
        return request

    async def run(name):
        result = await agent.run("go", run_id=name)
        has_ended.set()
        return result.output

    hooks = Hooks(before_model_request=delay)
    agent = world.agent([("book", {})], "$", tools=[world.book], capabilities=[hooks])
    return await asyncio.gather(run("x"), run("y"))


@case
async def agents_with_one_run_id(world, later="abc"):
    """Must be refused if `later` is another order, in which they would swap their records."""
    order = vars(world).get("order", "abc")
    found = [(await world.agent(one, name=one).run("go", run_id="x")).output for one in order]
    world.order = later
    return found


async def run_with_another_id(world):
    """Must cause a warning. The id repeats in the end, so that the task does."""
    return (await world.agent("$").run("go", run_id=str(min(world.attempts, 2)))).output


class Uncopyable:
    """Refuses to be pickled."""

    def __init__(self, held=None):
        self.held, self.count = held, 0

    def __reduce__(self):
        raise TypeError("not supported")


@case
async def objects_that_refuse_to_be_pickled(world):
    """Data is restored. One that holds a client is a client itself."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps["data"].count += 1
        ctx.deps["client"].count = object()
        return item

    deps = {"data": Uncopyable(), "client": Uncopyable(queue.Queue())}
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=deps)
    return deps["data"].count


@case
async def deps_with_shared_references(world):
    """The handler changes each object through one reference, and sees it through the other."""

    async def add(ctx: RunContext, item: str) -> str:
        seats = ctx.deps["seats"]
        seats.append(Seat(number=len(seats)))
        ctx.deps[item] = seats[-1]
        ctx.deps["chosen"] = [ctx.deps["spare"]]
        return item

    first = Seat(number=0)
    deps = {"seats": [first], "spare": Seat(number=9)}
    await world.agent(adding("tea"), adding("jam"), "$", tools=[add]).run("go", deps=deps)
    for seat in (first, deps["tea"], deps["jam"], deps["spare"]):
        seat.number += 10
    return deps["seats"], deps["chosen"]


def using(name, make, use):
    """Returns a case whose tool uses an object in `deps`."""

    async def function(world):
        async def add(ctx: RunContext, item: str) -> str:
            return str(use(ctx.deps["it"], item))

        agent = world.agent(adding("tea"), "$", tools=[add])
        return (await agent.run("go", deps={"it": make()})).output

    function.__name__ = name
    return function


LARGE = bytes(11 * 1024 * 1024)


def large_object():
    """Is too large to be looked into, and has a cycle and what pickle refuses."""
    made = UserList([LARGE])
    made += [made, threading.Lock(), lambda: None, queue.Queue(), Uncopyable()]
    return made


def nested_object():
    """Is large, and too deep for pickle."""
    chain = []
    for _ in range(100_000):
        chain = [chain]
    return UserList([LARGE, chain])


@case
async def iterator_that_a_tool_advances(world):
    """The handler gets the next item."""

    async def add(ctx: RunContext, item: str) -> str:
        return f"{item} {next(ctx.deps)}"

    numbers = iter([1, 2, 3])
    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=numbers)
    return next(numbers)


async def large_object_of_another_process(world):
    """Must be refused, although the checksum is not the one that the call found."""
    number = world.book()
    changing = using("", lambda: UserList([LARGE, number]), UserList.append)
    with mock.patch.object(_snapshots, "_IMPORT_ID", str(number)):
        return await changing(world)


case(using("large_object_that_is_only_read", large_object, lambda it, item: it[0] == item))
case(
    using(
        "large_object_with_a_private_client",
        lambda: argparse.Namespace(model=LARGE, _pool=queue.Queue(), _token=None),
        lambda it, item: setattr(it, "_token", item),
    )
)
case(using("generator_that_is_not_advanced", lambda: (n for n in "ab"), lambda _, item: item))


def in_turns(name, make, *uses, then=lambda _: None):
    """Returns a case whose tool uses an object once in each turn, and `then` the handler does."""

    async def function(world):
        def add(ctx: RunContext, item: str) -> str:
            return str(uses[int(item)](ctx.deps["it"]))

        it, turns = make(), [adding(str(number)) for number in range(len(uses))]
        await world.agent(*turns, "$", tools=[add]).run("go", deps={"it": it})
        return then(it)

    function.__name__ = name
    return function


SECRET = "s3cret-value"


def http_client(kind=httpx2.Client, **options):
    """Talks to a site with a login, behind a balancer that sets a cookie of its own."""

    def respond(request):
        cookie = f"user={SECRET}" if request.url.path == "/login" else "node=1"
        is_known = any(SECRET in one for one in request.headers.values())
        return httpx2.Response(200 if is_known else 401, headers={"set-cookie": cookie})

    transport = httpx2.MockTransport(respond)
    return kind(base_url="http://shop.test", transport=transport, **options)


def get(client):
    """Needs a login."""
    return client.get("/").status_code


def log_in(client):
    """Sets a header unless it is set."""
    if SECRET not in client.headers.get("authorization", ""):
        get(client)
        client.headers["authorization"] = SECRET
    return get(client)


def visit(client):
    """Gets a session's cookie unless it has one."""
    if "user" not in client.cookies:
        client.post("/login")
    return get(client)


@case
async def parallel_logins_on_demand(world):
    """With an async client, which the handler uses too."""

    async def add(ctx: RunContext, item: str) -> list:
        return [item, ctx.deps[1].call(), (await ctx.deps[0].get("/")).status_code]

    async with http_client(httpx2.AsyncClient) as client:
        agent = world.agent(*[adding("tea", "jam")] * 2, "$", tools=[add])
        await agent.run("go", deps=(client, Api()))
        return (await client.get("/")).status_code


class Api:
    """Declares nothing, and connects and logs in on demand."""

    def __init__(self):
        self._client, self._is_open, self._key = None, False, SECRET
        self._token, self._expires_at, self._is_paid = None, 0, False

    def call(self):
        """Returns whether it has all that a request needs."""
        if not self._is_open:
            self._client, self._is_open = queue.Queue(), True
        if self._expires_at < 1:
            self._token, self._expires_at = f"{self._key} {uuid.uuid4()}", 2
        return bool(self._client and self._token)

    def pay(self):
        """Must take effect once."""
        self._is_paid = self._is_paid or self.call()


def connected(use, make=http_client):
    """Returns a use of a `Till` that creates its HTTP client on demand."""

    def with_client(till):
        till._client = till._client or make()
        return use(till._client)

    return with_client


class Account(BaseModel):
    """Keeps its private attributes outside `__dict__`."""

    _client: queue.Queue = PrivateAttr(default_factory=queue.Queue)
    _status: str = ""

    def close(self):
        """Changes a string beside the client."""
        self._status = "closed"


def status_in_a_thread(account):
    """Such a thread does not know its attempt."""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return pool.submit(lambda: account._status).result()


class Patch(BaseModel, validate_assignment=True):
    """Only the fields that were set count."""

    note: str | None = None
    cents: int = 0
    parts: list["Patch"] = []

    @field_validator("cents")
    @classmethod
    def _from_euros(cls, euros):
        return euros * 100


@case
async def fields_that_were_set(world):
    """Of an output, of new models in `deps`, and of those that a tool changes."""
    deps = {"patch": Patch(), "all": [Patch()]}

    def change(item):
        deps["patch"].note = deps["all"][0].note = None
        deps["patch"].cents = 2
        deps["patch"].parts.append(Patch())
        deps["all"].append(Patch(parts=[Patch(note=item)]))

    await changed_by(world, change, deps)
    agent = world.agent([("final_result", {"parts": [{"note": None}]})], output_type=Patch)
    found = deps["patch"], *deps["all"], (await agent.run("go")).output
    return [one.model_dump(exclude_unset=True) for one in found]


def keeping(name, value, client=None):
    """Returns a case whose handler reads what a tool has kept beside a client."""
    return in_turns(
        name, lambda: Till(client), lambda it: it.keep(value), then=lambda it: it._value
    )


case(using("string_beside_a_client_that_is_not_read", lambda: Till(queue.Queue()), Till.keep))
case(in_turns("private_login_on_demand", Api, Api.call, Api.call, then=Api.call))
case(in_turns("http_login_on_demand", http_client, log_in, log_in))
case(in_turns("model_with_a_client", Account, Account.close, repr, Account.close))
case(in_turns("new_client_that_logs_in", Till, connected(log_in), connected(log_in)))
case(in_turns("session_on_demand", http_client, visit, visit))
case(
    in_turns(
        "string_that_is_set_back",
        lambda: Till(queue.Queue()),
        lambda it: it.keep("busy"),
        lambda it: it.keep(None),
        then=lambda it: it._value,
    )
)
case(in_turns("cookie_that_the_site_sets_again", http_client, get, get, then=get))
case(in_turns("http_login_that_is_not_used_again", http_client, log_in, lambda _: 1))
case(
    in_turns(
        "cookie_of_another_site",
        http_client,
        lambda it: it.get("http://other.test/login").status_code,
        get,
    )
)


def setting(name, value):
    """Returns a use that changes a client's setting."""
    return lambda client: setattr(client, name, value)


def settings(client):
    """What a request gets, and what the client shows."""
    request = client.get("/book").request
    return request.url, request.extensions["timeout"], client.follow_redirects, client.max_redirects


MOVE = setting("base_url", "http://shop.test/eu")
MOVE_WITH_LOGIN = setting("base_url", f"http://ann:{SECRET}@shop.test")
case(
    in_turns(
        "client_settings",
        http_client,
        MOVE,
        setting("timeout", 99),
        setting("follow_redirects", True),
        lambda it: setattr(it.timeout, "read", None),
        *[lambda it: setattr(it, "max_redirects", it.max_redirects + 1)] * 2,
        settings,
        then=settings,
    )
)
case(in_turns("setting_that_is_replaced", http_client, MOVE_WITH_LOGIN, MOVE, then=settings))
case(
    in_turns(
        "setting_that_is_set_back",
        http_client,
        MOVE_WITH_LOGIN,
        setting("base_url", "http://shop.test"),
        then=settings,
    )
)


@case
async def settings_that_parallel_calls_change(world):
    """The slow call sets back what the record of the fast one has."""
    has_ended = asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        if item == "slow":
            await has_ended.wait()
            ctx.deps["it"].timeout = 5.0
        else:
            ctx.deps["it"].timeout = 99
        ctx.deps["it"].base_url = f"http://{item}.test"
        return item

    async def note(_ctx, *, result, **_):
        has_ended.set()
        return result

    client, hooks = http_client(), Hooks(after_tool_execute=note)
    agent = world.agent(adding("slow", "fast"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps={"it": client})
    return settings(client)


async def delegate(usage):
    """Runs another agent on this account."""

    async def respond(*_):
        used = RequestUsage(input_tokens=1000, details={"searches": 2}, cost=Decimal("0.1"))
        return ModelResponse([TextPart("done")], usage=used)

    return (await Agent(FunctionModel(respond)).run("go", usage=usage)).output


@case
async def delegated_usage(world):
    """Of parallel calls, failed calls, hooks and validators; each counts once."""

    async def add(ctx: RunContext, item: str) -> str:
        await delegate(ctx.usage)
        if error := {"again": ModelRetry, "bad": KeyError, "last": cronoq.Permanent}.get(item):
            raise error(item)
        return item

    async def hook(ctx: RunContext, **_):
        return await delegate(ctx.usage)

    async def validate(ctx: RunContext, _text: str) -> str:
        return await delegate(ctx.usage)

    usage, hooks = RunUsage(), Hooks(tool_execute_error=hook, after_tool_execute=hook)
    turns = adding("tea", "jam", "again"), adding("bad"), "$"
    agent = world.agent(*turns, tools=[add], capabilities=[hooks])
    agent.output_validator(validate)
    await agent.run("go", usage=usage, deps={"usage": usage})
    with contextlib.suppress(cronoq.Permanent, cronoq.StepFailedError):
        await world.agent(adding("last"), tools=[add]).run("go", usage=usage)
    return usage


@case
async def separate_usage_in_deps(world):
    """It is data like any other."""

    async def add(ctx: RunContext, item: str) -> str:
        return item + await delegate(ctx.deps["usage"])

    deps = {"usage": RunUsage()}
    await world.agent(adding("tea", "jam"), adding("oil"), "$", tools=[add]).run("go", deps=deps)
    return deps


class Quote(BaseModel):
    """Differs from its JSON."""

    price: Decimal = Field(alias="Price")
    margin: int = Field(0, exclude=True)


@case
async def types_of_tool_results(world):
    """In hooks, validators and the history; also those of a hook that recovers."""
    seat, seen = Seat(number=1), []
    results = [
        seat,
        {"all": [Ticket([seat], date(2030, 1, 2)), (1, b"a"), {2: {3}}, http.HTTPStatus.OK]},
        [Quote(Price="1.10"), Quote(Price=2, margin=1), Patch(cents=1)],
        ToolReturn(seat, content="photo", metadata={"price": Decimal(1)}),
    ]

    async def add(item: int):
        return results[item]

    async def recover(_ctx, **_):
        return seat

    async def note(_ctx, *, args, result, **_):
        seen.extend([result] * (args["item"] < len(results)))
        return result

    hooks = Hooks(tool_execute_error=recover, after_tool_execute=note)
    agent = world.agent(*map(adding, range(5)), "$", tools=[add], capabilities=[hooks])

    @agent.output_validator
    def total(ctx: RunContext, _text: str) -> str:
        return str(sum(isinstance(one.parts[0].content, Seat) for one in ctx.messages[::2]))

    result = await agent.run("go")
    parts = [one.parts[0] for one in result.all_messages()[2::2]]
    return result.output, seen, [(one.content, one.metadata) for one in parts]


async def result_without_its_type(world):
    """Must cause a warning, and the image none."""

    async def fetch():
        return [SecretStr(SECRET), BinaryImage(b"\xff", media_type="image/png")]

    return (await world.agent(FETCH, "$", tools=[fetch]).run("go")).output


async def result_by_default(world):
    """Must stay a JSON value, as it was released, and cause a warning."""

    async def fetch():
        return (1, 2)

    return (await world.agent(FETCH, "$", tools=[fetch], typed=None).run("go")).output


class Kiosk:
    """Creates its client on demand, in a public attribute."""

    def __init__(self):
        self.http = None

    def call(self):
        """Logs in on demand too."""
        self.http = self.http or http_client()
        return log_in(self.http)


public_client = in_turns("public_client", Kiosk, Kiosk.call, Kiosk.call, then=Kiosk.call)
case(public_client)


class Database:
    """A client that does not speak HTTP."""

    def __init__(self, schema=None):
        self.schema, self._badge, self.queries = schema, None, 0

    def enter(self):
        """Logs in on demand."""
        self._badge = self._badge or f"{SECRET} {uuid.uuid4()}"
        return self.query()

    def query(self):
        """Returns what the server would see."""
        self.queries += 1
        return self.schema, bool(self._badge)

    def close(self):
        """Looks for a login to end."""
        if self._badge:
            self._badge = None


class Pool(Database):
    """Is declared as a whole."""


class Browser(httpx2.Client):
    """Its cookies are declared."""


transient(Pool)
transient(Browser, "cookies")


class Gate:
    """Has no usual name for its login, and a flag that is data."""

    def __init__(self):
        self._http, self._badge, self._until, self._is_paid = http_client(), "", 0, False

    def enter(self):
        """Logs in on demand."""
        if self._until < 1:
            self._badge, self._until = f"{SECRET} {uuid.uuid4()}", 2
        return bool(self._badge)

    def pay(self):
        """Returns whether it had paid before."""
        had_paid, self._is_paid = self._is_paid, True
        return had_paid


def lazily(make, use):
    """Returns a use of what a `Kiosk` creates on demand."""

    def with_client(kiosk):
        kiosk.http = kiosk.http or make()
        return use(kiosk.http)

    return with_client


def open_account():
    """Has a status before any tool sets one."""
    account = Account()
    account._status = "open"
    return account


def api_with_a_token():
    """Begins with one that has expired."""
    api = Api()
    api._client, api._token = queue.Queue(), "expired"
    return api


def renew(api):
    """Looks at the old token first."""
    if api._token == "expired":
        api._token = f"{SECRET} {uuid.uuid4()}"
    return SECRET in api._token


class Feed(Database):
    """Has its token as a setting."""

    def __init__(self, token="expired"):
        super().__init__()
        self.token = token

    def renew(self):
        """Looks at the old token first."""
        self.token = SECRET if self.token == "expired" else self.token


def site_with_guests():
    """Gives a session to every visitor who has none."""

    def respond(request):
        cookie = f"sid={SECRET}" if request.url.path == "/login" else "sid=guest"
        return httpx2.Response(200, headers={"set-cookie": request.headers.get("cookie", cookie)})

    return httpx2.Client(base_url="http://shop.test", transport=httpx2.MockTransport(respond))


def count(till):
    """Changes data beside a client."""
    return till.keep(None)


def in_dict(make, use):
    """Returns a use of what a dict gets on demand."""
    return lambda it: use(it.setdefault("made", make()))


async def check_late_replays():
    """All calls run in one attempt, so the second changes a wrapper that exists."""
    create, change = (lazily(lambda: Till(queue.Queue()), one) for one in (bool, count))
    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        unread, _ = await durably(in_turns("", Kiosk, create, change, then=create))
        read, _ = await durably(in_turns("", Kiosk, create, change, then=change))
    assert unread == "True", unread
    assert "deps.it.http._count is lost" in read, read


def replace_client(till):
    """Does not depend on the earlier client."""
    till._client = http_client()
    return settings(till._client)


async def lost_value_in_a_step(world):
    """Must be refused before the step is recorded, or the next attempt would pass."""
    client = await in_turns("", http_client, log_in, then=lambda it: it)(world)
    return await world.task.step("get", get, client)


other_client = in_turns("other_client", Database, Database.query, Database.query)
declared_client = in_turns("declared_client", Kiosk, *[lazily(Pool, Pool.enter)] * 2)
declared_cookies = in_turns("declared_cookies", lambda: http_client(Browser), get, get)
CASES += (
    other_client,
    declared_client,
    declared_cookies,
    in_turns("other_login_on_demand", Database, *[Database.enter] * 2, then=Database.close),
    in_turns("initial_token_that_is_renewed", api_with_a_token, renew, renew),
    in_turns("initial_setting_that_is_renewed", Feed, Feed.renew, Feed.renew),
    in_turns("private_wrapper", Till, *[connected(Api.call, Api)] * 2),
    in_turns("flag_beside_an_http_client", Gate, Gate.pay, Gate.pay, then=Gate.pay),
    in_turns("login_by_the_handler", http_client, log_in, then=log_in),
    in_turns("public_wrapper", Kiosk, *[lazily(Api, Api.call)] * 3),
    in_turns(
        "public_wrapper_with_a_cache",
        Kiosk,
        *[lazily(api_with_a_token, one) for one in (Api.call, setting("cached", 1), Api.call)],
    ),
    in_turns("public_wrapper_that_declares", Kiosk, *[lazily(Link, Link.use)] * 2),
    in_turns("new_client_that_is_replaced", Till, connected(MOVE), replace_client),
    in_turns(
        "new_client_that_each_tool_sets",
        Till,
        connected(setting("base_url", "http://shop.test/us")),
        connected(lambda it: MOVE(it) or settings(it)),
    ),
)


async def leftovers():
    """Returns what outlasts replays whose `deps` hold their attempt."""

    async def holding(world):
        def make():
            kiosk = Kiosk()
            kiosk.task = world.task
            return kiosk

        await in_turns("holding", make, Kiosk.call, Kiosk.call)(world)

    await durably(holding)
    gc.collect()
    wrapped = [one for one in (Kiosk, Account, httpx2.Client) if "__getattribute__" in vars(one)]
    return repr(wrapped + [one for one in gc.get_objects() if type(one) is Kiosk])


def half(number):
    """A function that a replay finds by its name."""
    return number // 2


def times(factor):
    """Returns one that it cannot find."""
    return lambda number: number * factor


def row(number):
    """Shows none of its state."""
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute("select ? as number", [number]).fetchone()


class Desk:
    """Has opaque objects that only their identity tells apart."""

    def __init__(self):
        self.clients = [http_client(headers={"region": one}) for one in ("us", "eu")]
        self.http, self.spare = self.clients
        self._http, self.get, self.chosen = self.http, self.http.get, None
        self.policy, self._policy, self.kind, self.rules = times(1), None, int, {1.5: times(3)}
        self.pool, self.replica = Pool("main"), Pool("replica")

    def swap(self):
        """Must not take effect twice."""
        self.http, self.spare = self.spare, self.http

    def reconnect(self):
        """Makes equivalent objects."""
        self.http = http_client(headers={"region": "us"})
        self.get, self.policy, self.pool = self.http.get, times(1), Pool("main")

    def show(self):
        """Tells which object each place has."""
        clients = *self.clients, self.http, self.spare, self._http, self.get.__self__, self.chosen
        functions = self.policy, self._policy, self.kind, *self.rules.values()
        regions = [one and one.headers.get("region") for one in clients]
        return regions, [one and one(8) for one in functions], self.pool.schema


exchanged_objects = in_turns(
    "exchanged_objects",
    Desk,
    Desk.swap,
    lambda it: it.clients.reverse(),
    lambda it: vars(it).update(_http=it.http, chosen=it.http, get=it.http.get, pool=it.replica),
    lambda it: vars(it).update(policy=half, _policy=it.rules[1.5], kind=float),
    lambda it: it.rules.update({1.5: half}),
    then=Desk.show,
)


@case
async def swap_in_deps_that_outlive_attempts(world):
    """It is not made again."""
    desk = vars(world).setdefault("desk", Desk())
    uses = Desk.swap, setting("policy", times(2))
    return await in_turns("", lambda: desk, *uses, then=Desk.show)(world)


@case
async def functions_of_deps_itself(world):
    """Unlike those of a foreign object, they all have the same snapshot."""

    def add(ctx: RunContext, item: str) -> str:
        vars(ctx.deps).update(policy=half, _policy=ctx.deps.policy, kind=float)
        return item

    await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=(desk := Desk()))
    return desk.show()


@case
async def swap_that_parallel_calls_record(world):
    """It is made once."""
    desk, barrier = Desk(), asyncio.Barrier(2)

    async def add(item: str) -> None:
        await barrier.wait()
        if item == "tea":
            desk.swap()
        await barrier.wait()

    await world.agent(adding("tea", "jam"), "$", tools=[add]).run("go", deps=desk)
    return desk.show()


@case
async def values_that_are_set_back_after_a_parallel_call(world):
    """That call's record has them as they were meanwhile."""
    desk, has_changed, is_recorded = Desk(), asyncio.Event(), asyncio.Event()
    desk.is_busy = False

    async def add(item: str) -> None:
        if item == "tea":
            await has_changed.wait()
            return
        desk.is_busy, desk.http, desk.note = True, desk.spare, "busy"
        has_changed.set()
        await is_recorded.wait()
        desk.is_busy, desk.http = False, desk.clients[0]
        del desk.note

    async def note(_ctx, *, result, **_):
        is_recorded.set()
        return result

    hooks = Hooks(after_tool_execute=note)
    agent = world.agent(adding("tea", "jam"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps=desk)
    return desk.is_busy, hasattr(desk, "note"), desk.show()


def interrupted_loan(items, *, is_in_task=False, is_shared=False, is_early=False):
    """Returns a case where "jam" sets values back after "tea" is recorded, and then runs again."""

    async def function(world):
        desk, has_begun, has_changed, is_recorded = Desk(), *(asyncio.Event() for _ in range(3))
        desk.user, desk.busy = "ann", 0

        async def borrow():
            before = desk.user, desk.http, desk.spare.max_redirects
            desk.user, desk.http, desk.spare.max_redirects = "root", desk.spare, 1
            desk.busy += is_shared
            has_changed.set()
            await is_recorded.wait()
            await asyncio.sleep(0)
            desk.busy -= is_shared
            desk.user, desk.http, desk.spare.max_redirects = before

        async def add(item: str) -> None:
            if item == "tea":
                has_begun.set()
                await has_changed.wait()
                desk.busy, desk.chosen = desk.busy + 10, desk.spare
                return
            is_first = world.is_durable and next(world.counter) == 1
            if is_first and not is_early:
                await has_begun.wait()
            await (asyncio.create_task(borrow()) if is_in_task else borrow())
            if is_first:
                raise OSError("try again")

        async def note(_ctx, *, result, **_):
            is_recorded.set()
            return result

        hooks = Hooks(after_tool_execute=note)
        agent = world.agent(adding(*items), "$", tools=[add], capabilities=[hooks])
        await agent.run("go", deps=desk)
        return desk.user, desk.busy, desk.spare.max_redirects, desk.show()

    function.__name__ = f"interrupted_loan_{items[0]}"
    return function


def loan_in_a_thread(start):
    """Returns a case where the thread of "jam" changes a value while "tea" holds the event loop."""

    async def function(world):
        guest, loop, has_begun = Guest("ann"), asyncio.get_running_loop(), asyncio.Event()
        barrier = threading.Barrier(2, timeout=60)

        def borrow():
            loop.call_soon_threadsafe(has_begun.set)
            barrier.wait()
            guest.name = "root"
            barrier.wait()
            barrier.wait()
            guest.name = "ann"
            raise OSError("try again")

        async def add(item: str) -> None:
            if item == "tea":
                await has_begun.wait()
                barrier.wait()
                barrier.wait()
                loop.call_soon(barrier.wait)
            elif next(world.counter) == 1:
                await start(borrow)

        await world.agent(adding("tea", "jam"), "$", tools=[add]).run("go", deps=guest)
        return guest.name

    return function


def payment_in_a_thread(start):
    """Returns a case where the thread of "jam" pays while "tea", which runs again, has its turn."""

    async def function(world):
        guest, loop, has_begun = Guest("ann"), asyncio.get_running_loop(), asyncio.Event()
        barrier, has_paid = threading.Barrier(2, timeout=60), asyncio.Event()

        def pay():
            loop.call_soon_threadsafe(has_begun.set)
            barrier.wait()
            guest.name = "paid"
            barrier.wait()

        async def add(item: str) -> None:
            if item == "jam":
                await start(pay)
                has_paid.set()
            elif next(world.counter) == 1:
                await has_begun.wait()
                barrier.wait()
                barrier.wait()
                await has_paid.wait()
                if world.is_durable:
                    raise OSError("try again")

        await world.agent(adding("tea", "jam"), "$", tools=[add]).run("go", deps=guest)
        return guest.name

    return function


async def in_a_generator(call):
    """Runs a call in AnyIO's thread, as the set-up of a context manager would."""

    async def steps():
        yield await anyio.to_thread.run_sync(call)

    async with contextlib.aclosing(steps()) as generator:
        await anext(generator, None)


async def in_a_group(call):
    """Runs a call in AnyIO's thread, from a task that its caller does not await itself."""
    async with asyncio.TaskGroup() as group:
        group.create_task(anyio.to_thread.run_sync(call))


async def shielded(call):
    """Runs a call in asyncio's thread, behind a future of `shield`."""
    await asyncio.shield(asyncio.to_thread(call))


async def waited_for(call):
    """Runs a call in a thread that has no task of its own."""
    await asyncio.wait([asyncio.get_running_loop().run_in_executor(None, call)])


async def awaited_later(call):
    """Runs a call in a task, and meanwhile waits for something else."""
    task, has_ended = asyncio.create_task(asyncio.to_thread(call)), asyncio.Event()
    task.add_done_callback(lambda _: has_ended.set())
    await has_ended.wait()


def loan_beside_a_run(*, is_nested, is_early):
    """Returns a case where a run chooses a client while a tool of another run has moved it."""

    async def function(world):
        desk, has_begun, has_changed, is_over = Desk(), *(asyncio.Event() for _ in range(3))
        desk.clients, desk.user = [], "ann"

        async def borrow() -> None:
            if not is_early:
                await has_begun.wait()
            desk.http, desk.user = desk.spare, "root"
            has_changed.set()
            await is_over.wait()
            desk.http, desk.user = desk._http, "ann"

        async def fetch() -> None:
            has_begun.set()
            await has_changed.wait()
            desk.chosen = desk.spare
            if is_early:
                is_over.set()  # A refusal waits for the running steps.

        async def choose() -> None:
            if is_early and world.attempts <= 1:
                await has_changed.wait()
            await world.agent(FETCH, "$", tools=[fetch], name="b").run("go", deps=desk)
            is_over.set()

        calls = [("borrow", {}), *[("choose", {})] * is_nested]
        agent = world.agent(calls, "$", tools=[borrow, Tool(choose, durable=False)])
        await asyncio.gather(agent.run("go", deps=desk), *([] if is_nested else [choose()]))
        return desk.user, desk.show()

    return function


def early_rerun(again, *, is_seen=True):
    """Returns a case where "jam" runs again and is recorded before "tea" is replayed."""

    async def function(world):
        order, has_begun, has_changed, is_recorded = Order(), *(asyncio.Event() for _ in range(3))

        async def change():
            await has_begun.wait()
            order.items += ["jam"] * is_seen
            has_changed.set()

        async def add(item: str) -> None:
            if item == "tea":
                has_begun.set()
                await has_changed.wait()
                order.items.append(item)
            elif world.attempts == 1:
                await asyncio.create_task(change())
                await is_recorded.wait()
                raise OSError("try again")
            else:
                again(order.items)

        async def delay(_ctx, *, args, handler, **_):
            if args["item"] == "tea" and world.attempts > 1:
                await is_recorded.wait()
            result = await handler(args)
            is_recorded.set()
            return result

        hooks = Hooks(tool_execute=delay)
        agent = world.agent(adding("jam", "tea"), "$", tools=[add], capabilities=[hooks])
        await agent.run("go", deps=order)
        return order.items

    return function


async def redriven(function, **options):
    """Like `durably`, but the task goes on with its journal after it has failed once."""
    failures = itertools.count()

    def end(driver, status, *details, original=_Driver._end):
        if status is not cronoq.TaskStatus.FAILED or next(failures):
            original(driver, status, *details)

    with mock.patch.object(_Driver, "_end", end):
        return await durably(function, **options)


async def check_overlapping_calls():
    """A replay beside a thread or another run is right, or is refused also after a redrive."""
    starts = (
        *(asyncio.to_thread, anyio.to_thread.run_sync),
        lambda call: asyncio.gather(asyncio.to_thread(call)),
    )
    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        for is_nested, is_early, limit_s in (
            *((True, True, 60), (True, False, 60), (False, False, 60)),
            *((True, False, 0), (False, False, 0)),  # The authors are unknown.
        ):
            function = loan_beside_a_run(is_nested=is_nested, is_early=is_early)
            with mock.patch.object(_observer, "OBSERVING_S", limit_s):
                found, _ = await durably(function)
            assert found == repr(await function(World(is_durable=False))), found
        for start in *starts, in_a_generator, in_a_group, shielded, waited_for, awaited_later:
            found, _ = await durably(payment_in_a_thread(start))
            assert found == "'paid'", found
        found, _ = await durably(loan_beside_a_run(is_nested=False, is_early=True), is_strict=True)
        assert "its own deps" in found, found
        for function, is_strict in (
            *((loan_in_a_thread(one), True) for one in starts),
            (early_rerun(len), True),
            (early_rerun(len, is_seen=False), True),
            (early_rerun(lambda items: items.append("jam")), False),
        ):
            found, _ = await redriven(function, is_strict=is_strict)
            assert "cannot be recorded" in found, found


ORDERS = ("tea", "jam"), ("jam", "tea")
loan_in_a_task = interrupted_loan(ORDERS[0], is_in_task=True)
cached_row = in_turns("cached_row", dict, *[in_dict(lambda: row(1), tuple)] * 2)


class Branch(Shop):
    """Adds to the declaration of its base."""

    __cronoq_transient__ = "_printer"


CASES += (
    exchanged_objects,
    cached_row,
    in_turns(
        "chosen_lock",
        lambda: {1: asyncio.Lock(), 2: asyncio.Lock()},
        lambda it: it.update({1: it[2]}),
        then=lambda it: it[1] is it[2],
    ),
    in_turns("reconnect", Desk, Desk.reconnect, then=Desk.show),
    in_turns(
        "dropped_function", Desk, *[setting("_policy", one) for one in (half, None)], then=Desk.show
    ),
    in_turns("closure_that_is_not_read", Desk, setting("policy", times(2))),
    in_turns("row_on_demand", Kiosk, *[lazily(lambda: row(1), tuple)] * 2),
    in_turns("untouched_partial", lambda: functools.partial(half, 8), lambda it: it()),
    in_turns("inherited_declaration", lambda: Branch(None), *[lambda it: it.add("tea")] * 2),
)
string_beside_a_client = keeping("string_beside_a_client", SECRET, queue.Queue())
CHANGES_TO_REFUSE = (
    *(interrupted_loan(one, is_shared=True) for one in ORDERS),
    in_turns("other_closure", Desk, setting("policy", times(2)), Desk.show),
    in_turns("closure_in_a_dict", Desk, lambda it: it.rules.update({1.5: times(2)})),
    in_turns("client_from_outside", Desk, setting("http", http_client(timeout=1)), Desk.show),
    in_turns("new_row", Kiosk, setting("http", row(1)), lambda it: it.http[0]),
    in_turns("other_row", lambda: Guest(row(1)), setting("name", row(2)), lambda it: it.name[0]),
    string_beside_a_client,
    keeping("flag_beside_a_client", True, queue.Queue()),
    keeping("value_that_is_set_with_a_client", 5),
    keeping("data_with_a_client", {"tea": 1, "to": queue.Queue()}),
    lost_value_in_a_step,
    in_turns("flag_that_guards_an_effect", Api, Api.pay, Api.pay),
    in_turns("flag_that_guards_the_handler", Api, Api.pay, then=lambda it: it._is_paid),
    in_turns("login_with_other_names", Gate, Gate.enter, Gate.enter),
    in_turns("anonymous_session", site_with_guests, lambda it: it.get("/login"), get),
    in_turns("session_in_a_dict", dict, in_dict(http_client, visit), in_dict(http_client, get)),
    in_turns("data_in_a_wrapper", Kiosk, *[lazily(Till, count)] * 2),
    in_turns("data_in_a_private_wrapper", Till, *[connected(count, Till)] * 2),
    in_turns("data_in_a_wrapper_in_a_dict", dict, *[in_dict(Till, count)] * 2),
    in_turns("data_for_the_handler", Kiosk, lazily(Till, count), then=lambda it: bool(it.http)),
    in_turns(
        "data_after_two_replays", Kiosk, *[lazily(Api, one) for one in (Api.pay, Api.call, Api.pay)]
    ),
    in_turns("login_after_two_replays", Till, *map(connected, (log_in, bool, settings))),
    in_turns("outdated_string", open_account, Account.close, lambda it: it._status and it.close()),
    in_turns(
        "outdated_setting",
        lambda: Database("us"),
        setting("schema", "eu"),
        lambda it: (it.query(), setattr(it, "schema", "eu")),
    ),
    in_turns("setting_of_a_new_client", Till, connected(MOVE), connected(settings)),
    in_turns("login_of_another_client", Database, Database.enter, Database.query),
    in_turns("setting_that_was_none", Database, setting("schema", "eu"), Database.query),
    in_turns("login_in_a_wrapper", Kiosk, *[lazily(Till, connected(one)) for one in (log_in, get)]),
    in_turns("wrapper_that_is_not_created_again", Kiosk, lazily(Api, Api.call), lambda it: it.http),
    in_turns("token_that_is_not_set_again", Api, Api.call, lambda it: bool(it._token)),
    in_turns("read_in_a_thread", Account, Account.close, status_in_a_thread),
    in_turns("read_of_all_attributes", Api, Api.pay, then=vars),
    in_turns("login_of_a_new_client", Till, connected(log_in), connected(get)),
    in_turns("client_that_is_not_created_again", Kiosk, Kiosk.call, lambda it: bool(it.http)),
    in_turns("header", http_client, log_in, get),
    in_turns("header_for_the_handler", http_client, log_in, then=get),
    in_turns("other_user", lambda: http_client(headers={"authorization": "a"}), log_in, get),
    in_turns("cookie", http_client, lambda it: it.get("/login"), get),
    in_turns("cookie_for_the_handler", http_client, lambda it: it.get("/login"), then=get),
    in_turns("auth", http_client, lambda it: setattr(it, "auth", ("ann", SECRET)), get),
    in_turns("url_with_a_login", http_client, MOVE_WITH_LOGIN, get),
    in_turns("read_of_a_setting", http_client, MOVE_WITH_LOGIN, then=lambda it: it.base_url),
    in_turns("event_hook", http_client, lambda it: it.event_hooks["request"].append(id), get),
    in_turns("setting_of_another_client", queue.Queue, setting("maxsize", 1), queue.Queue.full),
    using("removed_hash", lambda: [hashlib.sha256()], lambda it, _: it.pop().update(b"a")),
    using("large_object_that_is_changed", large_object, UserList.append),
    using("part_of_a_large_object", large_object, lambda it, item: setattr(it[-1], "held", item)),
    using("nested_object", nested_object, UserList.append),
    using("hash", hashlib.sha256, lambda it, item: it.update(item.encode())),
    using("generator", lambda: (n for n in "ab"), lambda it, _: next(it)),
    large_object_of_another_process,
    using("attribute_of_a_list", Basket, lambda it, item: setattr(it, "last", item)),
    using("attribute_of_a_dict", Shelf, lambda it, item: setattr(it, "last", item)),
    using("new_factory", defaultdict, lambda it, _: setattr(it, "default_factory", list)),
    using("lambda_factory", list, lambda it, _: it.append(Groups(defaultdict(lambda: 1)))),
)


async def interrupted_turn_whose_hook_shares_a_value(world):
    """Must be refused."""
    return await interrupted_turn(world, lambda order, item: order.items.append(f"after {item}"))


@case
async def value_that_a_hook_changes_after_two_quick_calls(world):
    """They never wait, so only their records overlap."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.items.append(item)
        return item

    async def note(ctx, *, result, **_):
        ctx.deps.items.append(f"after {result}")
        return result

    order, hooks = Order(), Hooks(after_tool_execute=note)
    agent = world.agent(adding("tea", "jam"), "$", tools=[add], capabilities=[hooks])
    await agent.run("go", deps=order)
    return sorted(order.items)


async def unrecordable_object_of_another_package(world):
    """Must be refused."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps["sizes"].append(len(item))
        return item

    deps = {"sizes": array.array("i")}
    return await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=deps)


async def unrecordable_deps(world):
    """Must be refused."""

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.notes[item] = object()
        return item

    return await world.agent(adding("tea"), "$", tools=[add]).run("go", deps=Order())


async def deps_of_a_parallel_call_that_runs_again(world):
    """Must be refused: the record of the other call has its first change."""
    has_changed, is_recorded = asyncio.Event(), asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        ctx.deps.items.append(item)
        if item == "tea":
            await has_changed.wait()
        elif world.book() == 1:
            has_changed.set()
            await is_recorded.wait()
            raise OSError("try again")
        return item

    async def note(_ctx, *, result, **_):
        is_recorded.set()
        return result

    hooks = Hooks(after_tool_execute=note)
    agent = world.agent(adding("tea", "jam"), "$", tools=[add], capabilities=[hooks])
    return await agent.run("go", deps=Order())


async def unrecordable_output(world):
    """Must be refused."""

    def opaque(_text: str):
        return object()

    return await world.agent("a", output_type=TextOutput(opaque)).run("go")


async def unrecordable_error(world):
    """Must be refused."""

    async def swallow(_ctx, *, args, handler, **_):
        try:
            return await handler(args)
        except ResponseError:
            return "unknown"

    tools = [world.failing(ResponseError(500))]
    hooks = Hooks(tool_execute=swallow)
    return await world.agent(FETCH, "$", tools=tools, capabilities=[hooks]).run("go")


async def durably(function, *, is_strict=False):
    """Returns a case's result or its task's message, and its effects."""
    world = World(is_durable=True, is_strict=is_strict)

    async def handler(task: cronoq.Attempt) -> str:
        world.task, world.attempts = task, world.attempts + 1
        result = repr(await function(world))
        await task.sleep("replay", 1)
        return result

    def without_secret(call, value, record=_calls.Call.with_changes):
        for text in SECRET, _snapshots.digest_of(SECRET), _snapshots.digest_of(repr(SECRET)):
            assert text not in repr(call.record)
        return record(call, value)

    with mock.patch.object(_calls.Call, "with_changes", without_secret):
        run = await run_task(handler)
    succeeded = run.status is cronoq.TaskStatus.SUCCEEDED
    return run.value() if succeeded else f"{run.status.name}: {run.message}", world.effects


async def check_unrecorded_run_state():
    """A deadline, background work or submitted output never changes a replay in silence."""

    async def with_timeout(world):
        return (await world.agent("done").run("go", timeout=3600)).output

    async def with_background_work(world):
        async def fetch(ctx: RunContext) -> None:
            ctx.in_flight.start(asyncio.Event().wait, kind="k", name="n", id="1", on_end="cancel")

        agent = world.agent(FETCH, "done", tools=[Tool(fetch, durable=False)])
        return (await agent.run("go")).output

    for function, text in (with_timeout, "timeout="), (with_background_work, "ctx.in_flight"):
        assert text in (await durably(function, is_strict=True))[0]
        assert any(text in one for one in await warnings_of(function))
        assert (await durably(function))[0] == repr("done")

    async def submitting(world, *, has_step=True):
        async def fetch(ctx: RunContext) -> None:
            submit = functools.partial(ctx.submit_output, "final_result", {"number": 1})
            await (world.task.step("submit", submit) if has_step else submit())

        turns = FETCH, [("final_result", {"number": 2})]
        agent = world.agent(*turns, tools=[Tool(fetch, durable=False)], output_type=Seat)
        return (await agent.run("go")).output.number

    in_tool = functools.partial(submitting, has_step=False)
    assert "submit_output" in (await durably(submitting, is_strict=True))[0]
    assert any("submit_output" in one for one in await warnings_of(submitting))
    assert not await warnings_of(in_tool)
    assert (await durably(in_tool))[0] == "1"
    assert (await durably(lambda world: world.task.step("run", in_tool, world)))[0] == "1"


async def fall_behind():
    """Lets all other calls get as far as they can."""
    for _ in range(200):
        await asyncio.sleep(0)


async def hooks_that_read_deps(world, late=None):
    """Each sees the changes of the calls that had ended, and no later ones."""
    seen, has_begun, has_ended = {}, asyncio.Event(), asyncio.Event()

    async def add(ctx: RunContext, item: str) -> str:
        if item == "jam":
            has_begun.set()
        await (has_begun if item == "tea" else has_ended).wait()
        ctx.deps.items.append(item)
        return item

    async def before(ctx, *, args, **_):
        if world.attempts > 1 and args.get("item") == late:
            await fall_behind()
        if ctx.deps.items:
            raise ModelRetry("over budget")
        return args

    async def after(ctx, *, result, **_):
        seen[result] = list(ctx.deps.items)
        has_ended.set()
        return result

    tools = [add, Tool(world.book, sequential=True)]
    hooks = Hooks(before_tool_execute=before, after_tool_execute=after)
    calls = [*adding("tea", "jam"), ("book", {})]
    await world.agent(calls, "$", tools=tools, capabilities=[hooks]).run("go", deps=Order())
    return seen


async def retry_beside_a_sibling(world, sibling="jam"):
    """In a replay, the retry begins before the sibling."""

    async def add(item: str) -> str:
        if item == "tea" and world.book() == 1:
            await fall_behind()
            raise OSError("try again")
        return item

    async def retry(_ctx, *, args, handler, **_):
        if world.attempts > 1 and args["item"] == sibling:
            await fall_behind()
        try:
            return await handler(args)
        except OSError:
            return await handler(args)

    hooks = Hooks(tool_execute=retry)
    agent = world.agent(adding("tea", sibling), "$", tools=[add], capabilities=[hooks])
    return [str(part.content) for part in (await agent.run("go")).all_messages()[2].parts]


async def validator_that_enqueues(world, *, withdraws=False):
    """Its message leads to another request."""
    agent = world.agent("draft", "$")

    @agent.output_validator
    def review(ctx: RunContext, text: str) -> str:
        if text == "draft":
            ctx.enqueue("review it")
            if withdraws:
                ctx.dequeue(ctx.enqueue("never mind"))
        return text

    return [
        str(part.content) for one in (await agent.run("go")).all_messages() for part in one.parts
    ]


async def recovery_that_acts(world, act):
    """On its run, through `ctx`."""

    async def recover(ctx, **_):
        if asyncio.iscoroutine(acting := act(ctx)):
            await acting
        return world.book()

    tools, hooks = [world.failing(ResponseError(500))], Hooks(tool_execute_error=recover)
    agent = world.agent(FETCH, "$", tools=tools, capabilities=[hooks], output_type=[Seat, str])
    try:
        result = await agent.run("go")
    except RunCancelled:
        return "cancelled"
    return result.output, [part.content for part in result.all_messages()[2].parts]


async def change_before_a_failure(world, *, is_step=True, delay=fall_behind):
    """In a replay, the failure is reached first."""
    order, has_added = Order(), asyncio.Event()

    async def add(ctx: RunContext, item: str) -> None:
        ctx.deps.items.append(item)
        has_added.set()

    async def fetch() -> None:
        if world.attempts <= 1:
            await has_added.wait()
            await fall_behind()
        raise cronoq.Permanent("sold out")

    async def before(_ctx, *, args, **_):
        if world.attempts > 1 and args:
            await delay()
        return args

    tools, hooks = [add, Tool(fetch, durable=is_step)], Hooks(before_tool_execute=before)
    agent = world.agent([*adding("tea"), *FETCH], tools=tools, capabilities=[hooks])
    with contextlib.suppress(cronoq.StepFailedError, cronoq.Permanent):
        await agent.run("go", deps=order)
    return order.items


async def check_replayed_hooks():
    """A whole run is replayed with other timing. It ends as before, or is doubted."""
    vary = functools.partial
    actions = (
        lambda ctx: ctx.enqueue("do not ship"),
        lambda ctx: ctx.submit_output("final_result", {"number": 7}),
        lambda ctx: ctx.cancel(),
    )

    async def check(function):
        plain = World(is_durable=False)
        expected = repr(await function(plain)), plain.effects
        found = await durably(function, is_strict=True)
        assert found == expected, (function, found, expected)

    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        for function in (
            *(vary(hooks_that_read_deps, late=one) for one in (None, "tea", "jam")),
            *(vary(validator_that_enqueues, withdraws=one) for one in (False, True)),
            *(vary(recovery_that_acts, act=one) for one in actions),
            *(vary(validator_with_state, changes=one) for one in (False, True)),
            *(retry_beside_a_sibling, change_before_a_failure),
        ):
            await check(function)
        for function, text in (
            (vary(recovery_that_acts, act=lambda ctx: ctx.dequeue("1")), "ctx.dequeue"),
            (recovery_with_state, "change of a CapabilityState"),
            (vary(change_before_a_failure, is_step=False), "deps lacks its changes"),
            (vary(change_before_a_failure, delay=asyncio.Event().wait), "not replayed in time"),
        ):
            with mock.patch.object(_overlaps, "WAIT_S", 0):
                assert text in (await durably(function, is_strict=True))[0], text
                assert any(text in one for one in await warnings_of(function)), text

    async def steps_beside_an_invalid_call(world):
        await retry_beside_a_sibling(world, sibling=None)
        return sorted(world.task._journal.steps)

    assert "add#3" in (await durably(steps_beside_an_invalid_call))[0]
    with mock.patch.object(_backend, "reserving", dict):  # as 0.5 recorded a response
        assert "add#2" in (await durably(steps_beside_an_invalid_call))[0]


class Counting(AbstractCapability):
    """Has state that the run holds."""

    seen = CapabilityState(list)
    lock = CapabilityState(lambda: [asyncio.Lock()])  # equal to no copy of itself


async def validator_with_state(world, *, changes):
    """Only a validator that changes the state may run again."""
    counting, found = Counting(), []
    hooks = Hooks(after_run=lambda ctx, *, result: found.extend(counting.seen(ctx)) or result)
    agent = world.agent("done", capabilities=[counting, hooks])

    @agent.output_validator
    def validate(ctx: RunContext, text: str) -> str:
        counting.seen(ctx).extend([text] * changes)
        if not changes and counting.lock(ctx):
            world.book()
        return text

    await agent.run("go")
    return found


async def recovery_with_state(world):
    """A replay skips the hook."""
    counting = Counting()
    hooks = Hooks(tool_execute_error=lambda ctx, **_: counting.seen(ctx).append("error") or "none")
    tools = [world.failing(ValueError("down"))]
    return (
        await world.agent(FETCH, "$", tools=tools, capabilities=[counting, hooks]).run("go")
    ).output


def check_contents():
    """Any change in place is noticed, and a read is not."""
    for state, change in (
        ([TextPart("a")], lambda it: setattr(it[0], "content", "b")),
        ({"pick": min}, lambda it: it.update(pick=max)),
        ({"a": 1}, lambda it: it.update(b=it.pop("a"))),
        (collections.OrderedDict(a=1, b=1), lambda it: it.move_to_end("a")),
        ([itertools.count(), Path("a/b")], lambda it: next(it[0])),
        ([weakref.proxy(Guest("gone")), iter(range(2**64))], lambda it: it.pop()),
        ([random.Random(1)], lambda it: it[0].random()),
        ([[1], []], lambda it: it[1].append(it[0].pop())),
        ([bytearray(b"a"), asyncio.Lock()], lambda it: it[0].extend(b"b")),
    ):
        contents = _contents.Contents(state)
        repr(state)
        assert not contents.has_changed(), state
        change(state)
        assert contents.has_changed(), state


async def check_gated_calls():
    """A gate's call and the call that it makes have one id, and both pass through the hooks."""
    gate = gate_tool_name("shop", GateGroup("shop", None, {}).wording)

    def shop(world, names, *capabilities, **options):
        async def lookup() -> str:
            for _ in range(200):
                await asyncio.sleep(0)
            if not world.effects.count("outage"):
                world.effects.append("outage")
                raise OSError("try again")
            return "found"

        def pay(amount: int = 1) -> str:
            return f"paid {amount} as {world.book()}"

        tools = FunctionToolset([lookup, Tool(pay, **options)], id="tools")
        gated = Capability(id="shop", toolsets=[tools]).with_authority("user")
        calls = [(gate, {"tool_name": name, "args_json": "{}"}) for name in names]
        return world.agent(calls, "$", capabilities=[gated, *capabilities])

    async def skipped_once(world):
        def guard(_ctx, *, call, args, **_):
            if call.tool_name == "pay" and world.attempts == 1:
                raise SkipToolExecution("cached")
            return args

        return (await shop(world, ["pay"], Hooks(before_tool_execute=guard)).run("go")).output

    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        found, effects = await durably(skipped_once)
        assert (found, "book" in effects) == ("'cached'", False), (found, effects)
        world, names = World(is_durable=True), ["pay", "lookup", "pay"]

        async def handler(_task: cronoq.Attempt) -> str:
            return (await shop(world, names, requires_approval=True).run("go")).output

        edit = {"approved": True, "args": {"amount": 5}}
        signals = {f"a/1/{gate}/approval": edit, f"a/1/{gate}#3/approval": True}
        run = await run_task(handler, signals=signals)
        assert run.value() == "paid 5 as 1|found|paid 1 as 2"


async def overflow_with_retries(world):
    """The agent compacts, although the step has tries left; an outage has used the first."""

    @dataclass
    class Compacting(AbstractCapability):
        async def compact_history(self, _ctx, request):
            part = CompactionPart(content="summary")
            messages = [ModelRequest([part]), request.messages[-1]]
            return CompactionResult(messages=messages, part=part, handler="ours", kept_from=1)

    def respond(messages, _info):
        if next(world.counter) == 1:
            raise ModelHTTPError(503, "model")
        if not any(isinstance(part, CompactionPart) for one in messages for part in one.parts):
            raise ModelContextWindowExceededError("model", "too long")
        return ModelResponse([TextPart("done")])

    adapter = CronoqDurability(strict=True, event_stream_handler=None, model_step={"retries": 3})
    agent = Agent(FunctionModel(respond), name="a", capabilities=[Compacting(id="c"), adapter])
    return (await agent.run("go")).output


async def teardown_after_an_outage(world):
    """The attempt that succeeds does not replay the teardown of the one that failed."""

    @dataclass
    class Closing(AbstractCapability):
        @durable_operation(name="finish")
        async def finish(self, ctx: RunContext, how: str) -> None:  # noqa: ARG002
            world.effects.append(how)

        async def on_deactivate(self, ctx):
            await self.finish(ctx, "rollback" if ctx.run_error else "commit")

    turn = "done" if "rollback" in world.effects else ModelHTTPError(503, "model")
    return (await world.agent(turn, capabilities=[Closing(id="c")]).run("go")).output


async def feedback_of_low_authority(world):
    """A replay does not present it as the application's own."""

    @dataclass
    class Guard(AbstractCapability):
        async def after_output_process(self, _ctx, *, output, **_):
            if output == [0]:
                raise ModelRetry("not zero")
            return output

    turns = '{"response": [0]}', '{"response": [1]}'
    guard = Guard(id="guard").with_authority("none")
    agent = world.agent(*turns, capabilities=[guard], output_type=PromptedOutput(list[int]))
    return [
        type(part).__name__ for one in (await agent.run("go")).all_messages() for part in one.parts
    ]


async def check_framework_recoveries():
    """What Pydantic AI does by itself about an error."""
    assert (await durably(overflow_with_retries, is_strict=True))[0] == "'done'"
    expected = repr(await feedback_of_low_authority(World(is_durable=False)))
    assert (await durably(feedback_of_low_authority, is_strict=True))[0] == expected
    world = World(is_durable=True)

    async def handler(_task: cronoq.Attempt) -> str:
        return await teardown_after_an_outage(world)

    with contextlib.suppress(AssertionError):  # The rollback's step is not reached again.
        await run_task(handler)
    assert [one for one in world.effects if "reads" not in one] == ["rollback", "commit"]


async def call_over_budget(world, refusal):
    """A replay does not count the recovered call."""
    used = itertools.count()

    async def before(_ctx, *, args, **_):
        if next(used):
            raise refusal("over budget")
        return args

    async def recover(_ctx, **_):
        return "recovered"

    hooks = Hooks(before_tool_execute=before, tool_execute_error=recover)
    tools = [world.failing(OSError("down")), world.book]
    agent = world.agent(FETCH, [("book", {})], "$", tools=tools, capabilities=[hooks])
    [told] = (await agent.run("go")).all_messages()[4].parts
    return told.content, told.outcome


async def check_late_calls():
    """A tool that the first run went on without never runs in silence."""

    async def tool_that_becomes_a_step(world):
        async def book() -> int:
            return world.book()

        tool = Tool(book, durable=world.attempts > 1)
        return (await world.agent([("book", {})], "done", tools=[tool]).run("go")).output

    async def one_run_id_twice(world):
        agent = world.agent([("book", {})], "$", tools=[world.book])
        return [(await agent.run("go", run_id="x")).output for _ in range(2)]

    text = "went on without"
    assert (await durably(one_run_id_twice, is_strict=True))[0] == repr(["1", "2"])
    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        for refusal in ModelRetry, ToolFailed:
            function = functools.partial(call_over_budget, refusal=refusal)
            plain = World(is_durable=False)
            assert await durably(function) == (repr(await function(plain)), plain.effects)
            assert any(text in one for one in await warnings_of(function))
            message, effects = await durably(function, is_strict=True)
            assert text in message
            assert effects == plain.effects
        assert (await durably(tool_that_becomes_a_step))[1].count("book") == 2
        assert any(text in one for one in await warnings_of(tool_that_becomes_a_step))


async def check_cancelling_hooks():
    """They run once, although the cancellation arrives before the receipt of their record."""
    receipts = []

    def record_slowly(task, run, record, original=SimulatedTask.record):
        receipts.append(asyncio.create_task(fall_behind()))
        receipts[-1].add_done_callback(lambda _: original(task, run, record))

    async def cancel(ctx):
        ctx.cancel()

    async def cancel_and_wait(ctx):
        ctx.cancel()
        await asyncio.Event().wait()

    async def validator_that_acts(world, act):
        agent = world.agent("done")

        @agent.output_validator
        async def review(ctx: RunContext, text: str) -> str:
            world.book()
            await act(ctx)
            return text

        with contextlib.suppress(RunCancelled):
            return (await agent.run("go")).output

    with mock.patch.object(SimulatedTask, "record", record_slowly):
        for function in validator_that_acts, recovery_that_acts:
            for act in cancel, cancel_and_wait:
                plain = World(is_durable=False)
                expected = repr(await function(plain, act)), plain.effects
                found = await durably(functools.partial(function, act=act), is_strict=True)
                assert found == expected, (function, act, found)


async def check_unloading_hook():
    """With a stand-in for the method, which not every version of Pydantic AI has."""

    def unload_capability(_ctx, _capability):
        return True

    async def unloading(world):
        return await recovery_that_acts(world, lambda ctx: ctx.unload_capability("pay"))

    methods = {name: one for name, one in vars(RunContext).items() if inspect.isfunction(one)}
    methods["unload_capability"] = unload_capability
    with mock.patch.multiple(RunContext, create=True, **methods), mock.patch.dict(vars(_actions)):
        importlib.reload(_actions)  # The patches undo this.
        assert "ctx.unload_capability" in (await durably(unloading, is_strict=True))[0]


async def check_strict_runs():
    """What is declared works. All else fails after so many requests, and names its remedy."""
    for function in (
        *(declared_client, declared_cookies, private_data_beside_a_private_client),
        *(settings_that_parallel_calls_change, own_run_ids_with_one_input),
        *(value_that_parallel_calls_and_a_hook_change, exchanged_objects),
    ):
        plain = World(is_durable=False)
        expected = repr(await function(plain)), plain.effects
        with mock.patch.object(_runs, "WAIT_S", None):
            assert await durably(function, is_strict=True) == expected, function.__name__
    for function in (*map(interrupted_loan, ORDERS), interrupted_loan(ORDERS[1], is_early=True)):
        assert (await durably(function))[0] == repr(await function(World(is_durable=False)))
        assert "sequential=True" in (await durably(function, is_strict=True))[0]
    for function, requests, remedy in (
        (other_client, 0, "transient(Database)"),
        (in_turns("", large_object), 0, "transient(UserList)"),
        (in_turns("", lambda: iter([Database()])), 0, "transient(list_iterator)"),
        (in_turns("", lambda: http_client(auth=httpx2.Auth())), 0, "transient(Client, 'auth')"),
        (in_turns("", http_client, get), 1, "transient(Client, 'cookies')"),
        (in_turns("", Desk, Desk.reconnect), 1, "transient(Desk, 'http')"),
        (in_turns("", Desk, setting("policy", times(2))), 1, "transient(Desk, 'policy')"),
        (loan_in_a_task, 1, "sequential=True"),
        (cached_row, 1, "put a new Row"),
        (public_client, 1, "transient(Kiosk, 'http')"),
        (in_turns("", Till, connected(bool)), 1, "transient(Till, '_client')"),
        (in_turns("", Api, Api.call), 1, "Api.__cronoq_transient__"),
        (in_turns("", lambda: Guest(uuid.uuid4().hex), setting("name", "")), 1, "(Guest, 'name')"),
        (result_by_default, 1, "typed_results=True"),
        (run_with_another_id, 1, "same run_id"),
    ):
        with mock.patch.object(_runs, "WAIT_S", 0):
            message, effects = await durably(function, is_strict=True)
        assert message.startswith("FAILED"), (remedy, message)
        assert remedy in message, (remedy, message)
        assert len(effects) == requests, (remedy, effects)


async def main():
    """Prints the plain and the durable outcome of each case."""
    outcomes = {}
    for function in CASES:
        plain = World(is_durable=False)
        expected = repr(await function(plain)), plain.effects
        outcomes[function.__name__] = {"plain": expected, "durable": await durably(function)}
    refusals = (
        *(unrecordable_output, unrecordable_error, unrecordable_deps),
        deps_of_a_parallel_call_that_runs_again,
        interrupted_turn_whose_hook_shares_a_value,
        unrecordable_object_of_another_package,
        *CHANGES_TO_REFUSE,
    )
    refused = {one.__name__: (await durably(one))[0] for one in refusals}
    doubtful = (
        *(run_with_another_id, runs_with_their_own_ids),
        *(string_beside_a_client, public_client, other_client, declared_client, declared_cookies),
        in_turns("new_private_client", Till, lambda it: it.keep(None)),
        *(result_without_its_type, result_by_default, loan_in_a_task, cached_row),
        in_turns("similar_client", Desk, setting("spare", http_client(headers={"region": "eu"}))),
    )
    warned = {one.__name__: await warnings_of(one) for one in doubtful}
    message, _ = await durably(lambda world: agents_with_one_run_id(world, "acb"))
    assert "its own run_id" in message, message
    await check_strict_runs()
    await check_unrecorded_run_state()
    await check_late_replays()
    await check_replayed_hooks()
    await check_late_calls()
    check_contents()
    await check_gated_calls()
    await check_framework_recoveries()
    await check_cancelling_hooks()
    await check_unloading_hook()
    await check_overlapping_calls()
    assert (await durably(result_by_default))[0] == repr("[1, 2]")
    assert (await durably(first_model_of_a_failed_chain))[0] == repr("recovered")
    left = await leftovers()
    json.dump(
        {"compared": outcomes, "refused": refused, "warned": warned, "left": left}, sys.stdout
    )


if __name__ == "__main__":
    asyncio.run(main())
