"""`run_task`: a handler from its first attempt to its task's end, without a server."""

import asyncio
import contextlib
import contextvars
import itertools
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from cronoq import (
    App,
    Attempt,
    MsgpackCodec,
    Permanent,
    Priority,
    Progress,
    Retryable,
    RetryPolicy,
    Step,
    StepFailedError,
    SubtaskFailedError,
    TaskSpec,
    TaskStatus,
    current_attempt,
)
from cronoq.testing import run_handler, run_task, run_task_blocking

app = App()


@dataclass
class Parcel:
    """A typed result."""

    label: str


def charge(order: int) -> str:
    """Must never run in these tests."""
    raise AssertionError(order)


@app.task
async def ship(order: int, task: Attempt) -> Parcel:
    """A subtask with a step of its own."""
    return Parcel(await task.step("label", str, order))


@app.task
async def fulfil(order: int, task: Attempt) -> list:
    """Uses most journal calls."""
    task.log("began")
    await task.compensate("release", "release", order)
    await task.compensate("refund", "refund", {"order": order})
    payment = await task.step(Step("charge", retries=2), charge, order)
    answer = await task.first("approval", task.sleep("late", 3600), task.receive("ok", bool))
    if not answer.value:
        raise Permanent(answer.name)
    await task.sleep("cooling off", timedelta(days=14))
    return [payment, (await task.subtask(ship.call(order))).label]


@pytest.mark.parametrize("subtask", [ship, Parcel("7")], ids=["handler", "value"])
async def test_a_task_runs_to_its_end_against_its_script(subtask):
    """Each step runs once, and replays log nothing."""
    run = await run_task(
        fulfil,
        fulfil.spec(7),
        signals={"ok": True},
        subtasks={"ship": subtask},
        steps={"charge": lambda order: f"paid {order}"},
    )
    assert (run.value(), run.steps, run.log) == (["paid 7", "7"], ["charge"], ["began"])
    assert (run.subtasks["ship"].payload, run.compensations) == ({"order": 7}, {})


@pytest.mark.parametrize(
    ("script", "message", "steps"),
    [
        ({"steps": {"charge": "paid"}}, "late", 1),
        ({"steps": {"charge": ConnectionError("down")}}, "ConnectionError: down", 3),
        (
            {
                "steps": {"charge": "p"},
                "signals": {"ok": True},
                "subtasks": {"ship": Permanent("x")},
            },
            "subtask 'ship' failed: x",
            1,
        ),
    ],
)
async def test_a_failed_task_reports_its_compensations_last_first(script, message, steps):
    """After a timeout, the last try of a step, and a failed subtask."""
    run = await run_task(fulfil, fulfil.spec(7), **script)
    assert (run.status, run.message, len(run.steps)) == (TaskStatus.FAILED, message, steps)
    payloads = [(name, spec.payload) for name, spec in run.compensations.items()]
    assert payloads == [("refund", {"order": 7}), ("release", 7)]


async def test_an_unscripted_wait_blocks_and_an_unused_name_is_reported():
    """Such as a misspelt one."""
    script = {"signals": {"ok": True}, "steps": {"charge": "paid"}}
    run = await run_task(fulfil, fulfil.spec(7), **script)
    assert (run.status, run.waiting_for) == (TaskStatus.BLOCKED, ["ship"])
    with pytest.raises(AssertionError, match="nothing is scripted for ship"):
        run.value()
    with pytest.raises(AssertionError, match=r"never used: subtask 'shipp'; the task is blocked"):
        await run_task(fulfil, fulfil.spec(7), **script, subtasks={"shipp": 1})


async def test_code_that_breaks_on_replay_is_exposed():
    """Even if the step is the last one."""
    numbers = itertools.count()

    async def relies_on_an_effect(task: Attempt):
        found = []
        await task.step("a", found.append, 1)
        return found[0]

    async def names_differ(task: Attempt):
        await task.step(f"a{next(numbers)}", int)

    run = await run_task(relies_on_an_effect)
    assert (run.status, run.steps) == (TaskStatus.DEAD_LETTERED, ["a"])
    assert "IndexError" in run.message
    with pytest.raises(AssertionError, match="'a0' was recorded, but a replay did not reach it"):
        await run_task(names_differ)


async def test_recorded_steps_renew_the_budget():
    """Ten steps that each fail once; with one attempt, nothing runs twice."""
    failed = set()

    def flaky(number):
        if number not in failed:
            failed.add(number)
            raise ConnectionError

    async def handler(task: Attempt):
        for number in range(10):
            await task.step(str(number), flaky, number)

    assert (await run_task(handler, max_attempts=2)).status is TaskStatus.SUCCEEDED
    failed.clear()
    assert (await run_task(handler, max_attempts=1)).status is TaskStatus.DEAD_LETTERED
    assert failed == {0}


async def test_concurrent_steps_and_settled_waits():
    """A failed part hides no other."""

    async def handler(task: Attempt):
        paid = await asyncio.gather(*(task.step(n, asyncio.to_thread, charge, 1) for n in "ab"))
        with pytest.raises(StepFailedError):
            await task.step("c", charge, 1)
        good, bad = await task.all_settled(task.subtask("s"), task.subtask("s", name="bad"))
        return [paid, good, isinstance(bad, SubtaskFailedError)]

    steps = {"a": str, "b": "b", "c": Permanent}
    run = await run_task(handler, steps=steps, subtasks={"s": 5, "bad": KeyError})
    assert run.value() == [["1", "b"], 5, True]


def test_an_endless_sync_task_restarts_on_the_calling_thread():
    """Signals are taken in order, and each restart changes the idempotency key."""
    keys, threads = [], set()

    @App().task
    def total(so_far: int, task: Attempt) -> None:
        threads.add(threading.current_thread())
        task.step_blocking("note", lambda: keys.append(task.idempotency_key("note")))
        task.restart_blocking(total.spec(so_far + task.receive_blocking("add", int)))

    run = run_task_blocking(total, total.spec(0), signals=[("add", 1), ("add", 2)])
    assert (run.restarts, run.waiting_for) == ([{"so_far": 1}, {"so_far": 3}], ["add"])
    assert (len(set(keys)), threads) == (3, {threading.current_thread()})
    run = run_task_blocking(lambda attempt: attempt.restart_blocking(), max_restarts=5)
    assert (run.status, len(run.restarts)) == (TaskStatus.READY, 5)


@pytest.mark.parametrize("limit", ["max_journal_rows", "max_journal_bytes", "max_waits", "year"])
async def test_the_servers_limits_apply(limit):
    """The task fails as it would there."""

    async def handler(task: Attempt):
        for turn in range(10):
            match limit:
                case "max_journal_bytes":
                    await task.step(str(turn), bytes, 3 << 20)
                case "year":
                    await task.sleep("long", timedelta(days=400))
                case _:
                    count = 1000 + (limit == "max_waits")
                    await task.all(*(task.sleep(f"{turn}-{n}", 1) for n in range(count)))

    run = await run_task(handler)
    assert run.status is TaskStatus.FAILED
    assert limit in run.message


async def test_a_step_finds_its_attempt_name_and_key():
    """Outside a step there is no name to default to."""

    def inside() -> list[str]:
        attempt = current_attempt()
        return [attempt.step_name, attempt.idempotency_key()]

    async def handler(attempt: Attempt) -> None:
        assert await attempt.step("pay", inside) == ["pay", attempt.idempotency_key("pay")]
        assert attempt.step_name is None
        with pytest.raises(ValueError, match="outside a step"):
            attempt.idempotency_key()

    assert current_attempt() is None
    assert (await run_task(handler)).status is TaskStatus.SUCCEEDED


async def test_the_fencing_token_rises_with_each_attempt() -> None:
    """So a handler that fences its writes can be tested."""
    tokens: list[int] = []

    async def handler(task: Attempt) -> None:
        tokens.append(task.fencing_token)
        await task.sleep("pause", 1)

    await run_task(handler)
    assert len(tokens) > 1
    assert tokens == sorted(set(tokens))


async def test_the_replay_after_a_step_does_not_report_earlier_progress_again() -> None:
    """A server makes no such replay."""

    async def resume(_: None, attempt: Attempt) -> str:
        attempt.progress("start")
        await attempt.step("work", attempt.progress, "done")
        await attempt.step("more", int)
        await attempt.sleep("pause", 1)
        return attempt.last_progress.data.decode()

    assert (await run_task(resume)).value() == "done"


async def test_progress_reaches_later_attempts() -> None:
    """It outlasts an attempt that reports none, and the replay after a step does not see it."""

    async def resume(_: None, attempt: Attempt) -> str:
        last = attempt.last_progress
        done = last.data.decode() if last else ""
        if attempt.number == 1:
            attempt.progress("a")
        if attempt.number < 3:
            raise Retryable("again")
        await attempt.step("rest", attempt.progress, "b")
        return done

    assert (await run_task(resume)).value() == "a"


async def test_an_attempt_has_the_options_of_its_spec() -> None:
    """Given fields replace them, and a subtask inherits pool and priority."""

    async def describe(_: None, attempt: Attempt) -> object:
        return attempt.key, attempt.pool, dict(attempt.tags), attempt.priority, attempt.timeout_s

    async def start(_: None, attempt: Attempt) -> object:
        return await attempt.subtask("part", None, tags={"c": "3"})

    high = Priority.HIGH
    spec = TaskSpec("job", key="k", pool="p", tags={"a": "1"}, priority=high, timeout=5)
    assert (await run_task(describe, spec)).value() == ["k", "p", {"a": "1"}, high, 5]
    replaced = await run_task(describe, spec, key="", tags={"b": "2"})
    assert replaced.value() == ["", "p", {"b": "2"}, high, 5]
    started = await run_task(start, spec, subtasks={"part": describe})
    assert started.value() == ["", "p", {"c": "3"}, high, None]


@pytest.mark.parametrize("naps", [0, 2])
async def test_a_deadline_comes_nearer_from_its_first_wait(naps: int) -> None:
    """The handler may have computed it from the real clock after its earlier sleeps."""
    day = timedelta(days=1)
    deadline = datetime.now(UTC) + 3.5 * day

    async def remind(attempt: Attempt) -> int:
        await attempt.all(*(attempt.sleep(f"nap-{index}", day) for index in range(naps)))
        for index in range(10):
            waits = attempt.sleep("remind", day), attempt.sleep("end", deadline)
            if (await attempt.first(f"turn-{index}", *waits)).name == "end":
                break
        return index

    assert (await run_task(remind)).value() == 3


async def test_a_subtask_beats_a_deadline_that_was_set_after_a_sleep() -> None:
    """The handler reads the real clock, which the sleep has not moved."""

    async def handler(attempt: Attempt) -> str:
        await attempt.sleep("nap", timedelta(days=2))
        late = attempt.sleep("late", datetime.now(UTC) + timedelta(days=1))
        return (await attempt.first("race", late, attempt.subtask("ship"))).name

    assert (await run_task(handler, subtasks={"ship": None})).value() == "ship"


async def test_only_the_given_interceptors_are_entered() -> None:
    """Those of an app may need what only a worker has set up."""
    given = [lambda _: contextlib.suppress(KeyError)]
    lenient = App(interceptors=given)

    @lenient.task
    async def missing() -> None:
        raise KeyError

    assert (await run_task(missing, missing.spec(), interceptors=given)).value() is None
    assert (await run_handler(missing, missing.spec(), interceptors=given)).value() is None
    assert (await run_task(missing, missing.spec())).status is TaskStatus.DEAD_LETTERED


async def test_run_handler_shares_the_task_and_context_of_its_test() -> None:
    """Fixtures bind database sessions to them."""
    seen = contextvars.ContextVar[object]("seen")

    async def handler() -> None:
        seen.set(asyncio.current_task())

    await run_handler(handler)
    assert seen.get() is asyncio.current_task()


async def test_a_handler_that_catches_its_cancellation_has_an_outcome() -> None:
    """A test may cancel it to check its cleanup."""

    async def handler() -> str:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "partial"

    running = asyncio.create_task(run_handler(handler))
    assert (await running).value() == "partial"


async def test_cancelling_a_test_is_no_outcome_of_its_handler() -> None:
    """A timeout around `run_handler` must fail the test."""

    async def stuck() -> None:
        limit.reschedule(0)
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await run_handler(stuck)


@pytest.mark.parametrize(
    ("spec", "declares", "expected"),
    [
        (TaskSpec("part"), True, (1, {"a": "b"})),
        (TaskSpec("part", retry=RetryPolicy(initial_backoff=1)), True, (1, {"a": "b"})),
        (TaskSpec("part", retry=RetryPolicy(max_attempts=2), tags={"c": ""}), True, (2, {"c": ""})),
        (TaskSpec("part", skip_kind_defaults=True), True, (3, {})),
        (TaskSpec("part"), False, (3, {})),
        (TaskSpec("other"), True, (3, {})),
    ],
)
async def test_a_task_by_kind_gets_the_declared_options(
    spec: TaskSpec, declares: bool, expected: tuple[int, dict[str, str]]
) -> None:
    """As on a server, they fill what is unset, but a subtask inherits its priority."""
    own, seen = App(declare_kinds=declares), []

    @own.task(kind="part", retries=0, tags={"a": "b"}, priority=Priority.HIGH)
    async def part(task: Attempt) -> None:
        seen.append((task.number, dict(task.tags), task.priority))
        raise Retryable("again")

    async def whole(task: Attempt) -> None:
        await task.subtask(spec)

    await run_task(part, spec)
    assert seen[-1] == (*expected, Priority.HIGH if expected[1] else Priority.NORMAL)
    await run_task(whole, subtasks={spec.kind: part})
    assert seen[-1] == (*expected, Priority.NORMAL)


async def test_attempts_show_the_deadline_and_trace_of_their_spec() -> None:
    """A subtask inherits the trace, and takes its kind's deadline unless it has its own."""
    own, due, trace = App(), datetime(2020, 7, 31, tzinfo=UTC), {"tracestate": "a=b"}
    deadlines = []

    @own.task(deadline_in=3600)
    async def file(task: Attempt) -> None:
        assert task.trace_context == trace
        deadlines.append(task.deadline)

    async def prepare(task: Attempt) -> None:
        assert task.deadline == due
        await task.subtask("file", name="fixed", deadline_at=due)
        await task.subtask("file", name="declared")

    began = datetime.now(UTC)
    spec = TaskSpec(deadline_at=due, trace_context=trace)
    (await run_task(prepare, spec, subtasks={"file": file})).value()

    fixed, declared = deadlines
    assert fixed == due
    assert declared is not None
    assert declared > began + timedelta(minutes=59)


async def test_a_failure_message_is_cleaned_and_cut_as_by_a_worker():
    """Also that of a subtask, whose journal entry cannot hold a lone surrogate."""

    async def fail(_: Attempt) -> None:
        raise Permanent("\0\ud83d" + "x" * 40_000)

    async def start(task: Attempt) -> None:
        await task.subtask(TaskSpec("part"))

    for run in await run_task(fail), await run_task(start, subtasks={"part": fail}):
        assert "\ufffd\ufffdx" in run.message
        assert len(run.message.encode()) <= 32 * 1024


@pytest.mark.parametrize(("priority", "is_refused"), [(4, False), (5, True)])
async def test_a_priority_that_a_server_refuses_is_logged(priority, is_refused, caplog):
    """The task still runs, so that tests which passed keep passing."""

    @App().task(priority=priority)
    async def answer() -> int:
        return 42

    assert (await run_task(answer, answer.spec())).value() == 42
    assert ("priority" in caplog.text) == is_refused


async def test_a_running_step_may_wait_for_a_later_step_of_another_branch():
    """A replay in between would leave it waiting forever."""

    async def handler(task: Attempt) -> int:
        gate = asyncio.Event()

        async def open_gate() -> None:
            gate.set()

        async def opening() -> None:
            await task.step("first", asyncio.sleep, 0)
            await task.step("opens", open_gate)

        await asyncio.gather(task.step("waits", gate.wait), opening())
        return task.number

    assert (await run_task(handler)).value() == 2


async def test_a_branch_is_replayed_between_its_steps_while_another_runs():
    """Otherwise a step could rely on a variable that an earlier step has set."""

    async def handler(task: Attempt) -> bool:
        has_run, gate = asyncio.Event(), asyncio.Event()

        async def write() -> None:
            has_run.set()

        async def read() -> bool:
            return has_run.is_set()

        async def branch() -> bool:
            await task.step("write", write)
            gate.set()
            return await task.step("read", read)

        return (await asyncio.gather(task.step("slow", gate.wait), branch()))[1]

    assert (await run_task(handler)).value() is False


@pytest.mark.parametrize("direction", [1, -1])
async def test_a_slow_step_does_not_overtake_a_branch_of_quick_steps(direction):
    """As on a server, whichever branch begins first."""

    async def handler(task: Attempt) -> list[str]:
        ended = []

        async def take_turns(count: int) -> None:
            for _ in range(count):
                await asyncio.sleep(0)

        async def branch(name: str, *lengths: int) -> None:
            for index, turns in enumerate(lengths):
                await task.step(f"{name} {index}", take_turns, turns)
            ended.append(name)

        await asyncio.gather(*[branch("quick", 1, 0, 1), branch("slow", 1000)][::direction])
        return ended

    run = await run_task(handler)
    assert run.value() == ["quick", "slow"]
    assert run.steps == ["quick 0", "quick 1", "quick 2", "slow 0"]


async def test_a_scripted_step_that_a_siblings_failure_cuts_off_counts_as_used():
    """A scripted error comes at once, before the other branch has begun."""

    async def handler(task: Attempt) -> None:
        await asyncio.gather(task.step("a", asyncio.sleep, 0), task.step("b", asyncio.sleep, 0))

    run = await run_task(handler, steps={"a": OSError, "b": None})
    assert run.status is TaskStatus.DEAD_LETTERED


async def test_a_timeout_around_a_step_that_is_held_for_a_replay_does_not_fail_the_task():
    """On a worker, the step would have begun at once."""

    async def handler(task: Attempt) -> None:
        gate = asyncio.Event()
        slow = asyncio.ensure_future(task.step("slow", gate.wait))
        await asyncio.sleep(0)
        await task.step("a", asyncio.sleep, 0)
        try:
            async with asyncio.timeout(0 if task.number == 1 else None):
                await task.step("b", asyncio.sleep, 0)
        finally:
            gate.set()
            await slow

    assert (await run_task(handler, max_attempts=1)).status is TaskStatus.SUCCEEDED


@pytest.mark.parametrize("around", ["step", "handler", "sibling"])
async def test_a_step_that_is_held_for_a_replay_uses_up_no_timeout(around):
    """A long delay would cut off the sibling or leave it waiting."""
    limits, calls = {around: 5}, []

    async def handler(task: Attempt) -> None:
        gate = asyncio.Event()

        async def sibling() -> None:
            calls.append(task.number)
            await gate.wait()

        async def release() -> None:
            gate.set()

        async def branch() -> None:
            await task.step("first", asyncio.sleep, 0)
            async with asyncio.timeout(limits.get("step")):
                await task.step("release", release)

        async with asyncio.timeout(limits.get("handler")), asyncio.TaskGroup() as group:
            group.create_task(task.step(Step("sibling", timeout=limits.get("sibling")), sibling))
            group.create_task(branch())

    assert (await run_task(handler, max_attempts=1)).status is TaskStatus.SUCCEEDED
    assert calls == [1]


@pytest.mark.parametrize("begins_late", [False, True])
async def test_a_held_step_does_not_use_up_a_wait_in_its_sibling(begins_late):
    """That wait uses no `asyncio.timeout`."""

    async def handler(task: Attempt) -> None:
        held, gate = asyncio.Event(), asyncio.Future()

        async def sibling() -> None:
            if begins_late:
                await held.wait()
            await asyncio.wait([gate], timeout=5)
            assert gate.done()

        async def release() -> None:
            gate.set_result(None)

        async def branch() -> None:
            await task.step("first", asyncio.sleep, 0)
            held.set()
            await task.step("release", release)

        await asyncio.gather(task.step("sibling", sibling), branch())

    assert (await run_task(handler, max_attempts=1)).status is TaskStatus.SUCCEEDED


async def test_forced_replays_repeat_no_output():
    """A server would run this handler only twice, around its sleep."""

    async def handler(attempt: Attempt):
        async def write(text):
            attempt.log(text)
            await attempt.emit(text)

        await write("a")
        await attempt.step("one", write, "b")
        await write("c")
        await attempt.compensate("undo", TaskSpec("undo"))
        await write("d")
        await attempt.sleep("rest", 1)
        await write("e")
        await attempt.step("two", write, "f")
        await write("g")

    run = await run_task(handler)
    assert (run.log, run.chunks) == (list("abcdefg"), list("abcdefg"))


async def test_attempts_get_parents_progress_and_a_deadline():
    """Each is given in the form in which the handler reads it."""
    deadline, before, seen = datetime(2030, 1, 1, tzinfo=UTC), Progress(b"a"), []

    async def join(_: None, attempt: Attempt) -> None:
        seen.extend([await attempt.output(9), attempt.deadline, attempt.last_progress])
        attempt.progress(b"b")

    given = {"outputs": {9: 1}, "deadline": deadline, "last_progress": before}
    await run_task(join, on_progress=seen.append, **given)
    assert seen == [1, deadline, before, Progress(b"b")]


def test_declared_options_that_a_plain_payload_leaves_out_are_reported(caplog):
    """Only those that the run would have noticed, and that the test has not set itself."""

    @App().task(retries=0, timeout=5)
    def limited(number: int) -> None: ...

    @App().task
    def plain(number: int) -> None: ...

    run_task_blocking(plain, 1)
    run_task_blocking(limited, limited.spec(1))
    run_task_blocking(limited, 1, max_attempts=1, timeout_s=5)
    assert "ignores" not in caplog.text
    run_task_blocking(limited, 1)
    assert "(retry, timeout); pass its .spec(...)" in caplog.text


async def test_a_chunk_that_does_not_equal_itself_is_kept_once():
    """The replay after concurrent steps emits it again."""

    async def handler(attempt: Attempt):
        await asyncio.gather(attempt.step("a", int), attempt.step("b", int))
        await attempt.emit(float("nan"))

    assert len((await run_task(handler, codec=MsgpackCodec())).chunks) == 1
