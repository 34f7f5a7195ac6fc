"""The Pydantic AI adapter and the example of docs/agents.md, with a server and worker processes."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cronoq import Client, TaskStatus
from tests.integrations.environments import ROOT, background, python_with, run
from tests.outbox.rig import eventually
from tests.processes import SERVING, started

WAIT_S = 90
# Parallel calls that end out of order, a ModelRetry, an approval and a structured output.
TOUR = [
    [["echo", {"text": "slow"}], ["echo", {"text": "fast"}]],
    [["picky", {"number": 1}]],
    [["pay", {"amount": 5}]],
    [["final_result", {"total": 5}]],
]
TOUR_CALLS = [
    *("model 1", "echo fast", "echo slow"),
    *("model 2", "picky 1"),
    *("model 3", "ask a/3/pay/approval {'amount': 5}", "pay 5"),
    "model 4",
]
KILL_POOLS = [f"kill-{position}" for position in range(len(TOUR_CALLS) + 1)]
CONFIG = """
server = {grpc_addr = "127.0.0.1:0", http_addr = "127.0.0.1:0", shutdown_grace_s = 0}
store = {kind = "memory"}
"""
POOL = """
[[pools]]
name = "{}"
lease_ttl_s = {}
retry = {{initial_backoff_s = 0.01, max_attempts = 3}}
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Where the workers log their calls."""
    return tmp_path_factory.mktemp("agents")


@pytest.fixture(scope="module")
def env(folder):
    """Starts a server and the workers; yields the environment that leads a program to them."""
    pools = [POOL.format(name, 30) for name in ("default", "agents")]
    pools += [POOL.format(name, 8) for name in KILL_POOLS]
    (folder / "c.toml").write_text(CONFIG + "".join(pools))
    worker = (python_with("newest"), "-P", Path(__file__).with_name("agent_worker.py"), folder)
    with started(("cronoq_server", "--config", str(folder / "c.toml")), SERVING) as (_, address):
        made = os.environ | {"CRONOQ_ENDPOINT": address, "PYTHONPATH": str(ROOT / "sdk-python/src")}
        with background(*worker, "agents", *KILL_POOLS, env=made):
            yield made


@pytest.fixture
async def client(env):
    """A client of that server."""
    async with asyncio.timeout(WAIT_S), Client(env["CRONOQ_ENDPOINT"]) as made:
        yield made


@pytest.fixture
def play(client):
    """Submits a task whose model plays the given turns."""

    async def submit(*turns, pool="agents", **options):
        return await client.submit("scripted", {"turns": turns, **options}, pool=pool)

    return submit


@pytest.fixture
def calls(folder):
    """Returns the calls that all attempts of a task have made."""

    def read(task):
        log = folder / str(task.id)
        return log.read_text().splitlines() if log.exists() else []

    return read


async def output(task):
    """Waits for the output of a scripted agent."""
    return (await task.result(timeout=WAIT_S))["output"]


async def failure(client, task):
    """Waits for a task's end; returns its status, attempts and message."""
    ended = await task.wait(timeout=WAIT_S)
    return ended.status, (await client.get(task.id)).attempt, ended.message


async def entries(client, task):
    """Returns the entries of a task's journal by name."""
    return {entry.name: entry for entry in (await client.detail(task.id)).entries}


async def blocked(client, task):
    """Waits until a task is suspended."""

    async def is_blocked():
        return (await client.get(task.id)).status is TaskStatus.BLOCKED

    await eventually(is_blocked)


async def test_no_call_is_repeated_wherever_the_worker_is_killed(client, play, calls, folder):
    """One task for each position: before the first call, between any two, and after the last."""

    async def check(position, pool):
        task = await play(*TOUR, pool=pool, kill_at=position)
        await task.signal("a/3/pay/approval", True)
        result = await task.result(timeout=WAIT_S)
        assert (folder / f"{task.id}.killed").exists()
        assert calls(task) == TOUR_CALLS, position
        assert result == {"output": "Answer(total=5)", "requests": 4}
        chunks = [chunk.value async for chunk in client.follow(task.id)]
        assert chunks == [
            {"step": f"a/{n}/model.request", "text": "Working. "} for n in range(1, 5)
        ]
        journal = await entries(client, task)
        assert json.loads(journal["a/1/echo"].content)["result"] == "slow"
        assert json.loads(journal["a/1/echo#2"].content)["result"] == "fast"

    await asyncio.gather(*(check(*one) for one in enumerate(KILL_POOLS)))


async def test_tokens_are_live_and_long_text_is_split(client, play):
    """The first chunk arrives while a tool still runs."""
    task = await play([["hang", {}]])
    stream = client.follow(task.id)
    assert (await anext(stream)).value["text"] == "Working. "
    await stream.aclose()
    await task.cancel()
    task = await play("one " + "é" * 70_000)
    text = await output(task)
    assert "".join([chunk.value["text"] async for chunk in client.follow(task.id)]) == text + " "


@pytest.mark.parametrize("key", ["args", "override_args", "overrideArgs"])
async def test_each_approval_has_its_own_signal(client, play, calls, key):
    """Denied, denied with a reason, and approved with other arguments; answered out of order."""
    task = await play([["pay", {"amount": n}] for n in (1, 2, 3)], "$")
    await blocked(client, task)
    asked = json.loads((await entries(client, task))["a/1/pay#2/approval.ask"].content)
    assert (asked["tool"], asked["args"]) == ("pay", {"amount": 2})
    await task.signal("a/1/pay#3/approval", {"approved": True, key: {"amount": 30}})
    await task.signal("a/1/pay/approval", False)
    await task.signal("a/1/pay#2/approval", {"approved": False, "reason": "too much"})
    assert await output(task) == "The tool call was denied.|too much|paid 30"
    assert [call for call in calls(task) if call.startswith("pay")] == ["pay 30"]


@pytest.mark.parametrize(("key", "value"), [("edit", {"amount": 2}), ("overrideArgs", "{}")])
async def test_an_approval_with_unread_arguments_warns(play, folder, key, value):
    """Its sender may have meant other arguments."""
    task = await play([["pay", {"amount": 1}]], "$")
    await task.signal("a/1/pay/approval", {"approved": True, "by": "a", key: value})
    assert await output(task) == "paid 1"
    assert f"ignored: ['{key}']" in (folder / "warnings").read_text()


@pytest.mark.parametrize("answer", ["no", "yes", 1, {"approved": "yes"}, {"approved": 1}, {}])
async def test_a_malformed_approval_approves_nothing(client, play, calls, answer):
    """It fails the task, and a redrive waits again."""
    task = await play([["pay", {"amount": 1}]], "$")
    await task.signal("a/1/pay/approval", answer)
    assert (await task.wait()).status is TaskStatus.FAILED
    assert "pay 1" not in calls(task)
    await client.redrive(task.id)
    await task.signal("a/1/pay/approval", True)
    assert await output(task) == "paid 1"


async def test_a_late_approval_does_not_answer_a_request_after_going_back(client, play, calls):
    """A request that is kept keeps its signal; one that is made again gets another."""
    turns = [["pay", {"amount": 5}]], [["pay", {"amount": 6}]], [["broken", {"permanent": True}]]
    task = await play(*turns)
    for signal in ("a/1/pay/approval", "a/2/pay/approval", "a/2/pay/approval"):
        await task.signal(signal, True)
    await task.wait()
    await client.redrive(task.id, from_entry="a/2/model.request")
    await blocked(client, task)
    assert calls(task)[-2:] == ["model 2", "ask a/2/pay/approval@1 {'amount': 6}"]
    await task.signal("a/2/pay/approval@1", False)
    await task.wait()
    assert [call for call in calls(task) if call.startswith("pay")] == ["pay 5", "pay 6"]

    await client.redrive(task.id, from_entry="a/2/pay/approval")
    await blocked(client, task)
    assert (await entries(client, task))["a/2/pay/approval"].signal == "a/2/pay/approval@1"


async def test_the_model_learns_of_unanswered_calls(play):
    """After `pending_timeout`."""
    task = await play([["pay", {"amount": 1}], ["external", {}]], "$", pending_timeout=0.01)
    assert await output(task) == "Nobody approved the call in time.|No result arrived in time."


async def test_a_signal_is_the_result_of_an_external_call(play):
    """For `CallDeferred`."""
    task = await play([["external", {}]], "$")
    await task.signal("a/1/external/result", "from outside")
    assert await output(task) == "from outside"


async def test_a_resume_token_names_a_signal(client, play, calls):
    """`HandleDeferredToolCalls` goes before the adapter's own wait."""
    task = await play([["pay", {"amount": 1}]], "$", token=True)
    await blocked(client, task)
    _, token, call_id = calls(task)[-1].split()
    task_id, name = token.split(":", 1)
    await client.signal(int(task_id), name, {"approvals": {call_id: True}})
    assert await output(task) == "paid 1"
    assert [call.split()[0] for call in calls(task)] == ["model", "token", "pay", "model"]


async def test_a_resume_token_changes_when_the_task_goes_back(client, play, calls):
    """So a late answer to the first does not fit the second."""
    task = await play([["pay", {"amount": 1}]], "$", token=True)
    await blocked(client, task)
    first = calls(task)[-1].split()[1]
    await task.cancel()
    await client.redrive(task.id, from_start=True)
    await blocked(client, task)
    _, token, call_id = calls(task)[-1].split()
    assert token == f"{first}@1"
    await task.signal(token.split(":", 1)[1], {"approvals": {call_id: True}})
    assert await output(task) == "paid 1"


async def test_model_retry_reaches_the_model_until_its_limit(client, play):
    """Then the task fails at once, because a replay would end the same way."""
    odd = [["picky", {"number": 1}]]
    assert await output(await play(odd, "$")) == "not even"
    status, attempts, message = await failure(client, await play(odd, odd, "$"))
    assert (status, attempts) == (TaskStatus.FAILED, 1)
    assert "ToolRetriesExceeded" in message


async def test_an_invalid_structured_output_is_asked_for_again(play):
    """And arrives as its type."""
    task = await play([["final_result", {"total": "many"}]], [["final_result", {"total": 2}]])
    assert await output(task) == "Answer(total=2)"


async def test_usage_limits_count_replayed_requests(client, play, calls):
    """The error fails the task without a retry, unless the handler catches it."""
    turns = [["external", {}]], [["echo", {"text": "x"}]], "never"
    task = await play(*turns, request_limit=2)
    await task.signal("a/1/external/result", 1)
    status, _, message = await failure(client, task)
    assert status is TaskStatus.FAILED
    assert "UsageLimitExceeded" in message
    assert "model 3" not in calls(task)
    assert await output(await play(*turns[1:], request_limit=1, catches=True)) == "caught"


@pytest.mark.parametrize(
    ("permanent", "status", "tries"),
    [(True, TaskStatus.FAILED, 1), (False, TaskStatus.DEAD_LETTERED, 3)],
)
async def test_a_redrive_repeats_only_the_failed_tool(
    client, play, calls, folder, permanent, status, tries
):
    """With the same idempotency key; its parallel sibling runs once."""
    task = await play([["broken", {"permanent": permanent}], ["echo", {"text": "x"}]], "$")
    ended, _, message = await failure(client, task)
    assert ended is status
    assert "out of order" in message
    (folder / f"{task.id}.repaired").touch()
    await client.redrive(task.id)
    assert await output(task) == "repaired|x"
    broken = [call for call in calls(task) if call.startswith("broken")]
    assert broken == broken[:1] * (tries + 1)
    assert [call for call in calls(task) if call not in broken] == ["model 1", "echo x", "model 2"]


async def test_a_redrive_repeats_failed_tools_that_changed_deps(client, play, folder):
    """The records of their changes do not keep the failures, and are not replayed."""
    task = await play([["spoil", {"text": "a"}], ["spoil", {"text": "b"}]], "$")
    assert (await failure(client, task))[0] is TaskStatus.FAILED
    assert "a/1/spoil/failure.1" in await entries(client, task)
    (folder / f"{task.id}.repaired").touch()
    await client.redrive(task.id)
    assert await output(task) == "a 1|b 1"


async def test_a_redrive_from_a_request_asks_the_model_again(client, play, calls):
    """Earlier turns are kept."""
    task = await play([["echo", {"text": "x"}]], [["picky", {"number": 2}]], "", request_limit=2)
    await task.wait()
    await client.redrive(task.id, from_entry="a/2/model.request")
    await task.wait()
    assert calls(task) == ["model 1", "echo x", *["model 2", "picky 2"] * 2]


async def test_tools_have_their_own_retries_and_timeouts(client, play, calls):
    """From the tool's metadata, or else from `tool_step`."""
    task = await play([["flaky", {}]], tool_step={"retries": 5})
    assert (await task.wait()).status is TaskStatus.FAILED
    assert calls(task) == ["model 1", "flaky", "flaky"]
    task = await play([["hang", {}]], tool_step={"retries": 0, "timeout": 0.05})
    await task.wait()
    assert (await entries(client, task))["a/1/hang"].error_type == "TimeoutError"


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_a_tool_that_snoozes_on_its_last_try_has_not_failed(client, play, is_wrapped):
    """It leaves no note of a failure, and a model's `Retry-After` as its cause uses no try."""
    task = await play([["busy", {"is_wrapped": is_wrapped}]], "$")
    assert await output(task) == "done"
    assert [name for name in await entries(client, task) if "failure" in name] == []


async def test_only_transient_model_errors_are_retried(client, play):
    """A rejected request fails the task, and a redrive repeats it."""
    for status in (429, 503):
        assert await output(await play(status)) == "recovered"
    task = await play(401)
    assert (await failure(client, task))[:2] == (TaskStatus.FAILED, 1)
    await client.redrive(task.id)
    assert await output(task) == "recovered"
    assert (await (await play(503, model_step={"retries": 0})).wait()).status is TaskStatus.FAILED


async def test_cancelling_stops_the_running_tool(play, calls):
    """And the model is not asked again."""
    task = await play([["hang", {}]], "never")
    await eventually(lambda: "hang" in calls(task))
    await task.cancel()
    await eventually(lambda: "stopped" in calls(task))
    assert (await task.wait()).status is TaskStatus.CANCELLED
    assert calls(task) == ["model 1", "hang", "stopped"]


async def test_a_compensation_waits_for_a_plain_tool(client, play, calls, folder):
    """Its thread cannot be cancelled. Another task passes through the worker meanwhile."""
    task = await play([["ship", {}]], "never", compensates=True)
    await eventually(lambda: "shipping" in calls(task))
    await task.cancel()
    await output(await play([["echo", {"text": "x"}]], "$"))
    (folder / f"{task.id}.released").touch()
    assert (await client.wait(task.id)).status is TaskStatus.CANCELLED
    await eventually(lambda: "shipped" in calls(task))
    assert calls(task) == ["model 1", "shipping", "shipped", "undo"]


@pytest.mark.long
def test_an_agent_behaves_as_it_does_without_the_adapter():
    """Or is refused; see agent_parity.py."""
    program = Path(__file__).with_name("agent_parity.py")
    env = os.environ | {"PYTHONPATH": str(ROOT / "sdk-python/src")}
    found = json.loads(run(python_with("newest"), "-P", program, env=env).splitlines()[-1])
    compared = found["compared"]
    assert len(compared) > 10
    assert {name: one for name, one in compared.items() if one["plain"] != one["durable"]} == {}
    for message in found["refused"].values():
        assert message.startswith("FAILED")
        assert "cannot be recorded" in message
    assert found["left"] == "[]"
    for name, text in (
        ("result_without_its_type", "as JSON values: SecretStr"),
        ("result_by_default", "typed_results=True"),
        ("public_client", "put a new Client into deps.it.http"),
        ("public_client", "changed deps.it.http.headers"),
        ("new_private_client", "transient(Queue)"),
        ("similar_client", "put a new client into deps.it.spare"),
        ("cached_row", "put a new Row"),
        ("interrupted_loan_tea", "deps.user changed during parallel calls"),
        ("other_client", "transient(Database)"),
        ("string_beside_a_client", "changed deps.it._value"),
        ("run_with_another_id", "tools run again"),
    ):
        assert sum(text in one for one in found["warned"][name]) == 1, name
        assert all("strict=True" in one for one in found["warned"][name]), name
    for name in "runs_with_their_own_ids", "declared_client", "declared_cookies":
        assert found["warned"][name] == []
    for text in "deps.it._value", "Till.__cronoq_transient__":
        assert text in found["refused"]["string_beside_a_client"]


async def test_what_cannot_be_recorded_fails_at_once(client, play):
    """A result that is not JSON, and a toolset that is passed to the run."""
    for task in (await play([["opaque", {}]]), await play("text", late_toolsets=1)):
        assert (await failure(client, task))[:2] == (TaskStatus.FAILED, 1)


async def test_a_dynamic_toolset_is_recorded(client, play, calls):
    """Its list of tools, and the validation and execution of its calls."""
    task = await play([["found", {"number": 2}]], [["external", {}]], "done", dynamic=True)
    await blocked(client, task)
    await task.signal("a/2/external/result", 1)
    assert await output(task) == "done"
    assert calls(task).count("validate 2") == calls(task).count("picky 2") == 1
    assert {"a/1/dyn.get_tools", "a/1/found/validate", "a/1/found"} <= set(
        await entries(client, task)
    )


async def test_an_agent_inside_a_tool(client, play):
    """It is part of the tool's step; with `durable=False` its steps and usage are replayed."""
    delegations = [["delegate", {"text": "x"}], ["delegate", {"text": "y"}]]
    task = await play(delegations, [["external", {}]], "done")
    await task.signal("a/2/external/result", 1)
    assert (await task.result())["requests"] == 7
    journal = await entries(client, task)
    assert json.loads(journal["a/1/delegate#2/a/1/echo"].content)["result"] == "y"
    task = await play([["delegate_in_step", {"text": "z"}]], "$")
    assert await output(task) == "z"
    assert len(await entries(client, task)) == 3


async def test_runs_of_one_agent_keep_their_own_results(client):
    """Concurrent ones need a `run_id`."""
    task = await client.submit("several", ["x", "y"], pool="agents")
    assert await task.result() == [f"{who} in attempt 1" for who in ("first", "second", "y", "x")]
    task = await client.submit("several", [None, None], pool="agents")
    status, _, message = await failure(client, task)
    assert status is TaskStatus.FAILED
    assert "run_id" in message


@pytest.mark.long
async def test_the_example(env):
    """With the commands of docs/agents.md."""

    def cronoq(*arguments):
        return run(Path(sys.executable).with_name("cronoq"), *arguments, env=env)

    example = (python_with("newest"), "-u", ROOT / "examples/python/support_agent.py")
    with background(*example, env=env, stdout=subprocess.PIPE) as worker:
        cronoq("submit", "support", '{"question": "Refund my order"}', "--key", "ticket-1")
        asked = await asyncio.wait_for(asyncio.to_thread(worker.stdout.readline), WAIT_S)
        assert asked.endswith(" support/1/refund/approval true\n")
        cronoq(*asked.partition("? cronoq ")[2].split())
        async with Client(env["CRONOQ_ENDPOINT"]) as client:
            assert await client.result("ticket-1", timeout=WAIT_S) == "Your refund is on its way."
