"""A replay gives the results of concurrent steps to the handler in their recorded order."""

import asyncio
import contextvars
import itertools
import random
import socket
import sys
from unittest.mock import Mock

import pytest

from cronoq import App, Attempt, Permanent, RetryPolicy, StepFailedError
from cronoq._proto.task_pb2 import JournalEntry
from cronoq.steps._receipt_order import ReceiptOrder
from cronoq.steps._replay_order import ReplayOrder
from cronoq.steps._spacing import TURNS_MAX
from cronoq.testing import run_handler, run_task

pytest_plugins = ["pytest_cronoq"]


async def replayed(handler, names, **more):
    """The handler's result with a journal of these steps, each of which returned its name."""
    outcome = await run_handler(handler, journal={name: name for name in names} | more)
    return outcome.value()


@pytest.mark.parametrize("names", list(itertools.permutations("abc")))
async def test_a_race_keeps_its_winner(names):
    """Also through a nested task."""

    async def handler(attempt: Attempt):
        async def branch(name):
            return await asyncio.create_task(attempt.step(name, str))

        racers = [asyncio.create_task(branch(name)) for name in "abc"]
        done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(*racers)
        return [task.result() for task in done]

    assert await replayed(handler, names) == [names[0]]


async def test_a_guard_that_a_deploy_adds_keeps_the_winner(cronoq_server):
    """Both when its answer is recorded, and when that late entry is replayed."""
    app, winners, has_won = App(cronoq_server.endpoint), [], asyncio.Event()

    @app.task
    async def race(attempt: Attempt) -> None:
        async def guarded():
            if winners:
                assert not await attempt.changed("check added", before="a")
            await attempt.step("a", str)
            has_won.set()

        racers = {
            asyncio.ensure_future(attempt.step("b", has_won.wait)): "b",
            asyncio.ensure_future(guarded()): "a",
        }
        done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        winners.extend(racers[one] for one in done)
        await asyncio.gather(*racers)
        for name in "first", "second":
            await attempt.subtask("nothing", name=name)

    app.task(kind="nothing")(lambda: None)

    async with app.running(worker=True):
        handle = await race.submit()
        await handle.result()
        journal = (await app.client.detail(handle.id)).entries
    assert winners == ["a", "a", "a"]
    assert "check added" in [entry.name for entry in journal]


@pytest.mark.parametrize("seed", range(5))
async def test_branches_interleave_as_they_did(seed):
    """Each of them has three steps."""
    branches = [*range(32)] * 3
    random.Random(seed).shuffle(branches)
    names = [f"{branch}.{branches[:at].count(branch)}" for at, branch in enumerate(branches)]

    async def handler(attempt: Attempt):
        seen = []

        async def branch(number):
            for step in range(3):
                seen.append(await attempt.step(f"{number}.{step}", str))

        await asyncio.gather(*map(branch, range(32)))
        return seen

    assert await replayed(handler, names) == names


async def test_a_step_that_is_no_longer_called_holds_up_no_other():
    """And steps in their recorded order take no turn of the loop."""

    async def handler(attempt: Attempt):
        await attempt.step("b", str)
        turned = []
        asyncio.get_running_loop().call_soon(turned.append, True, context=contextvars.Context())
        return [await attempt.step("c", str), await attempt.step("d", str), *turned]

    assert await replayed(handler, "abcd") == ["c", "d"]


@pytest.mark.parametrize("failing", range(4))
async def test_a_failure_cancels_no_branch_whose_result_is_held(failing):
    """The fallback must know all that was booked."""

    async def handler(attempt: Attempt):
        booked, names = [], [*"abc"]
        names.insert(failing, "bad")

        async def book(name):
            booked.append(await attempt.step(name, str))
            booked.append(await attempt.step(name * 2, str))

        try:
            async with asyncio.TaskGroup() as group:
                for name in names:
                    group.create_task(book(name))
        except* StepFailedError:
            pass
        return sorted(booked)

    names = ["c", "b", "cc", "a", "aa", "bb"]
    assert await replayed(handler, names, bad=StepFailedError("declined")) == sorted(names)


async def releases(turns):
    """The names of the futures that are done, after each turn of the loop that adds some."""
    seen = []
    for _ in range(5 * TURNS_MAX):
        seen.append("".join(name for name in sorted(turns) if turns[name].done()))
        await asyncio.sleep(0)
    return list(dict.fromkeys(seen))


@pytest.mark.parametrize(
    ("budget_s", "expected"), [(600, ["", "a", "ab", "abc", "abcd"]), (0, ["", "abc", "abcd"])]
)
async def test_a_replay_without_budget_takes_no_longer_than_the_first_run(
    monkeypatch, budget_s, expected
):
    """Results that were far apart stay apart."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", budget_s)
    instants = {"a": 1, "b": 1, "c": 1, "d": 600 * 10**9}
    entries = [JournalEntry(name=name, at_unix_ns=at) for name, at in instants.items()]
    order = ReplayOrder(entries, lambda: False)
    assert await releases({name: order.hold(name) for name in "dcba"}) == expected


@pytest.mark.parametrize(("budget_s", "expected"), [(600, ["", "b", "bc"]), (0, ["", "bc"])])
async def test_new_results_are_separated_while_there_is_budget(monkeypatch, budget_s, expected):
    """The first is never held."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", budget_s)
    order = ReceiptOrder(lambda: False)
    assert order.hold(has_siblings=True) is None
    assert await releases({name: order.hold(has_siblings=True) for name in "bc"}) == expected


@pytest.mark.parametrize(("attempt", "timeout_s"), [(2, 0), (1, 1e-12)])
async def test_a_replay_gets_no_budget_from_a_wait_or_beyond_its_timeout(
    monkeypatch, attempt, timeout_s
):
    """Otherwise each wake would be slower than the last, until the task times out."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", 0)
    entries = [
        JournalEntry(name="a", attempt=1),
        JournalEntry(name="b", attempt=attempt, at_unix_ns=600 * 10**9),
    ]
    order = ReplayOrder(entries, lambda: False, timeout_s)
    assert await releases({name: order.hold(name) for name in ("b", "a")}) == ["", "ab"]


async def winners(*branches):
    """The results of those that end first; the others are cancelled."""
    racers = [asyncio.create_task(branch) for branch in branches]
    done, pending = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
    for racer in pending:
        racer.cancel()
    return sorted(racer.result() for racer in done)


async def test_a_cancelled_loser_leaves_the_next_race_in_order():
    """Its result was recorded, and is still held."""

    async def handler(attempt: Attempt):
        return [await winners(*(attempt.step(n, str) for n in race)) for race in ("ab", "dc")]

    assert await replayed(handler, "abcd") == [["a"], ["c"]]


async def test_a_deeply_nested_winner_stays_alone():
    """Its result takes two turns for each level."""

    async def handler(attempt: Attempt):
        async def nested(depth):
            if not depth:
                return await attempt.step("a", str)
            return (await asyncio.gather(nested(depth - 1)))[0]

        return await winners(attempt.step("b", str), nested(20))

    assert await replayed(handler, "ab") == ["a"]


async def test_a_single_result_waits_until_the_other_branches_have_begun():
    """As in the first run, and in later replays."""

    async def handler(attempt: Attempt):
        seen = []

        async def branch(name):
            seen.append(name)
            await attempt.step(name, str)
            seen.append("done")

        await asyncio.gather(*map(branch, "ab"))
        return seen

    assert await replayed(handler, "a") == ["a", "b", "done", "done"]


async def test_the_test_driver_separates_results_in_a_first_run_too():
    """Both steps end in the same turn."""
    seen = []

    async def handler(attempt: Attempt):
        seen.append(await winners(*(attempt.step(n, asyncio.sleep, 0, n) for n in "ab")))
        await attempt.step("c", str)

    (await run_task(handler)).value()
    assert seen[:2] == [["a"], ["a"]]


@pytest.mark.skipif(sys.platform == "win32", reason="its event loop has no readers")
async def test_new_results_arrive_one_by_one_beside_a_readable_socket():
    """The loop queues the same callback for it in every turn, behind those of the handler."""
    seen = []

    async def handler(attempt: Attempt):
        async def racer(name):
            await attempt.step(name, take_turns, 20)
            return name

        race = winners(*map(racer, "ab"))
        seen.append((await asyncio.gather(attempt.step("early", take_turns, 5), race))[1])

    loop, (reader, writer) = asyncio.get_running_loop(), socket.socketpair()
    with reader, writer:
        writer.send(b"never read")
        loop.add_reader(reader, int)
        try:
            (await run_task(handler)).value()
        finally:
            loop.remove_reader(reader)
    assert seen == [["a"], ["a"]]


async def test_a_woken_task_runs_between_the_results_of_one_branch():
    """Otherwise a consumer would find them all at once."""

    async def handler(attempt: Attempt):
        queue = asyncio.Queue()

        async def take_batch():
            return [await queue.get(), queue.qsize()]

        batch = asyncio.create_task(take_batch())
        for name in "abc":
            queue.put_nowait(await attempt.step(name, str))
        return await batch

    assert await replayed(handler, "abc") == ["a", 0]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_held_step_without_a_result_runs_although_the_handler_ends(restarts):
    """It has failed the attempt before."""
    ran = []

    async def handler(attempt: Attempt):
        async def loser():
            await attempt.step("b", str)
            await attempt.step("audit", ran.append, "audit")

        racers = map(asyncio.create_task, (attempt.step("a", str), loser()))
        await asyncio.wait(list(racers), return_when=asyncio.FIRST_COMPLETED)
        if restarts:
            await attempt.restart()

    await run_handler(handler, journal={"a": "a", "b": "b"})
    assert ran == ["audit"]


@pytest.mark.usefixtures("cronoq_server")
@pytest.mark.parametrize("cancels", [False, True])
async def test_a_delayed_branch_that_only_lacks_its_receipt_fails_no_attempt(monkeypatch, cancels):
    """Without the delay, it would have ended together with the winner."""
    monkeypatch.setattr(ReceiptOrder, "has_held", property(bool, lambda *_: None), raising=False)
    app = App()

    @app.task(retries=0)
    async def race(attempt: Attempt) -> str:
        await asyncio.gather(*(attempt.step(name, str) for name in "ab"))
        loser = asyncio.create_task(attempt.step("c", str, "c"))
        await asyncio.sleep(0)
        if cancels:
            loser.cancel()
        await attempt.sleep("replay", 0)
        return await loser

    async with app.running(worker=True), asyncio.timeout(100):
        assert await (await race.submit()).result() == "c"


@pytest.mark.usefixtures("cronoq_server")
@pytest.mark.parametrize(("end", "effects"), [("cancel", 1), ("restart", 1), ("sleep", 2)])
async def test_a_delayed_branch_does_not_run_on_to_its_end(monkeypatch, end, effects):
    """Only the step that awaits its receipt is spared."""
    monkeypatch.setattr(ReceiptOrder, "has_held", property(bool, lambda *_: None), raising=False)
    app, ran = App(), []

    @app.task(retries=0)
    async def race(attempt: Attempt) -> None:
        async def loop():
            for index in range(20):
                await attempt.step(str(index), ran.append, index)

        async def interrupt():
            if end == "cancel":
                loser.cancel()
            else:
                await (attempt.restart(race.spec()) if end == "restart" else attempt.sleep("z", 0))

        if not ran:
            await asyncio.gather(*(attempt.step(name, str) for name in "ab"))
            loser = asyncio.create_task(loop())
            await asyncio.gather(loser, interrupt(), return_exceptions=True)

    async with app.running(worker=True), asyncio.timeout(100):
        await app.client.wait((await race.submit()).id)
    assert 1 <= len(ran) <= effects


async def take_turns(count: int) -> None:
    """A step whose receipt may or may not come together with others."""
    for _ in range(count):
        await asyncio.sleep(0)


def decline() -> None:
    """A step that fails for good."""
    raise Permanent("declined")


async def random_branch(attempt, name, depth, seen):
    """Runs nested races, groups and chains that follow from `name`, and notes what they show."""
    draw = random.Random(name)
    shape = draw.choice(["step", "chain", "gather", "race", "race"]) if depth else "step"
    names = [f"{name}.{index}" for index in range(draw.randint(2, 4))]
    parts = (random_branch(attempt, one, depth - 1, seen) for one in names)
    if shape == "step":
        await attempt.step(name, take_turns, draw.choice([0, 0, 1, 5, 50]))
    elif shape == "chain":
        for part in parts:
            await part
    elif shape == "gather":
        await asyncio.gather(*parts)
    else:
        racers = [asyncio.create_task(part) for part in parts]
        done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        seen.append([name, *(racer in done for racer in racers)])
        await asyncio.wait(racers)
    seen.append(name)


@pytest.mark.usefixtures("cronoq_server")
async def test_a_replay_shows_a_handler_what_its_first_run_saw(monkeypatch):
    """A server sends receipts in groups that the journal does not show."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", 600)
    app, runs = App(slots=4), {seed: [] for seed in range(60)}

    @app.task
    async def explore(seed: int, attempt: Attempt) -> None:
        runs[seed].append(seen := [])
        if seed % 2:  # The steps that begin just after a failure run in tasks of their own.
            await asyncio.gather(attempt.step("bad", decline), return_exceptions=True)
        await random_branch(attempt, str(seed), 3, seen)
        await attempt.sleep("replay", 0)

    async with app.running(worker=True), asyncio.timeout(100):
        for handle in [await explore.submit(seed) for seed in runs]:
            await handle.result()
    assert [seed for seed, (first, replay) in runs.items() if first != replay] == []


@pytest.mark.usefixtures("cronoq_server")
async def test_a_cancelled_branch_gets_a_new_result_that_was_held(monkeypatch):
    """Its step is recorded, so the attempt does not fail."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", 600)
    monkeypatch.setattr("cronoq.steps._spacing.TURNS_MAX", 10**9)
    app = App()

    @app.task(retries=0)
    async def race(attempt: Attempt) -> str:
        winner, loser = (asyncio.create_task(attempt.step(name, str, name)) for name in "ab")
        await winner
        while attempt._journal.running.by_name:  # noqa: ASYNC110 - an idle loop ends the hold
            await asyncio.sleep(0)
        assert loser.cancel()
        return await loser

    async with app.running(worker=True), asyncio.timeout(100):
        assert await (await race.submit()).result() == "b"


@pytest.mark.parametrize("first", ["a", "b"])
async def test_a_cancelled_branch_still_gets_its_results(first):
    """Its steps had ended before the sibling raised."""

    async def handler(attempt: Attempt):
        booked = []

        async def book(name):
            booked.append(await attempt.step(name, str))
            booked.append(await attempt.step(name * 2, str))
            await asyncio.Event().wait()

        async def give_up():
            raise LookupError

        try:
            async with asyncio.TaskGroup() as group:
                for branch in (book("a"), book("b"), give_up()):
                    group.create_task(branch)
        except* LookupError:
            pass
        return sorted(booked)

    names = sorted(["a", "aa", "b", "bb"], key=lambda name: name[0] != first)
    assert await replayed(handler, names) == sorted(names)


async def test_a_timeout_does_not_reach_a_held_result_or_the_code_after_it():
    """A replay takes no time."""

    async def handler(attempt: Attempt):
        async with asyncio.timeout(0):
            value = await attempt.step("b", str)
        await asyncio.sleep(0)
        return value

    assert await replayed(handler, "ab") == "b"


async def test_workers_that_share_a_list_take_the_same_items():
    """The first must not run through its results before the second has begun."""

    async def handler(attempt: Attempt):
        left = [*"dcba"]

        async def work():
            taken = ""
            while left:
                taken += await attempt.step(left.pop(), str)
            return taken

        return await asyncio.gather(work(), work())

    assert await replayed(handler, "abcd") == ["ac", "bd"]


async def test_a_new_step_ends_the_replay_only_after_the_held_results():
    """Otherwise their branches would log again."""

    async def handler(attempt: Attempt):
        async def branch(name):
            await attempt.step(name, str)
            return attempt.is_replaying

        return await asyncio.gather(*map(branch, ["new", "c", "b", "a"]))

    assert await replayed(handler, "abc") == [False, False, True, True]


async def test_a_failure_that_a_branch_has_caught_leaves_later_races_in_order():
    """A replay reaches the race at once."""

    async def handler(attempt: Attempt):
        await asyncio.gather(attempt.step("bad", str), return_exceptions=True)
        racers = [asyncio.create_task(attempt.step(name, str)) for name in ("b", "a")]
        return [await racer for racer in asyncio.as_completed(racers)]

    assert await replayed(handler, "ab", bad=StepFailedError("declined")) == ["a", "b"]


async def test_an_anyio_scope_keeps_its_shields_and_catches_its_own_cancellation():
    """It is cancelled while the call is held."""
    anyio = pytest.importorskip("anyio")

    async def handler(attempt: Attempt):
        seen = []
        with anyio.move_on_after(0):
            seen.append(await attempt.step("b", str))
            with anyio.CancelScope(shield=True):
                await asyncio.sleep(0)
                await asyncio.sleep(0)
                seen.append("shielded")
            await asyncio.Event().wait()
        return seen

    assert await replayed(handler, "ab") == ["b", "shielded"]


async def test_a_stop_cancels_a_held_call_only_once():
    """A second cancellation would cut off its branch's cleanup."""
    order = ReplayOrder([JournalEntry(name=name) for name in "ab"], lambda: False)
    held = asyncio.create_task(order.await_turn(order.hold("b"), Mock(stop="aborted")))
    await asyncio.sleep(0)
    held.cancel()
    with pytest.raises(asyncio.CancelledError):
        await held


async def test_a_step_in_a_thread_leaves_later_races_in_order():
    """Nothing was held when it was called."""

    async def handler(attempt: Attempt):
        await asyncio.to_thread(attempt.step_blocking, "t", str)
        racers = [asyncio.create_task(attempt.step(name, str)) for name in ("b", "a")]
        return [await racer for racer in asyncio.as_completed(racers)]

    assert await replayed(handler, "tab") == ["a", "b"]


async def test_a_step_that_was_recorded_late_leaves_later_races_in_order():
    """A deploy has added it above the race."""

    async def handler(attempt: Attempt):
        await attempt.step("n", str)
        racers = [asyncio.create_task(attempt.step(name, str)) for name in ("b", "a")]
        return [await racer for racer in asyncio.as_completed(racers)]

    assert await replayed(handler, "abn") == ["a", "b"]


async def test_the_test_driver_keeps_each_line_of_each_branch_once():
    """Its steps take no turn of the loop, so a later branch begins after the replay."""

    async def handler(attempt: Attempt):
        async def branch(name):
            attempt.log(name)
            await attempt.step(name, str)
            await attempt.step(name * 2, str)

        await asyncio.gather(*map(branch, "abc"))

    assert (await run_task(handler)).log == ["a", "b", "c"]


async def pass_turns(count):
    """Lets the loop take so many turns."""
    for _ in range(count):
        await asyncio.sleep(0)


async def run_writing_branches(plans, text=str):
    """Each branch writes after each step; a plan has the turns in each step, and those after it."""

    async def handler(attempt: Attempt):
        async def branch(name, plan):
            for index, (inside, after) in enumerate(plan):
                await attempt.step(f"{name}{index}", pass_turns, inside)
                await pass_turns(after)
                attempt.log(text(f"{name}{index}"))
                await attempt.emit(text(f"{name}{index}"))

        await asyncio.gather(*map(branch, "abc", plans, strict=False))

    return await run_task(handler)


@pytest.mark.parametrize("text", [str, lambda _: "done"], ids=["distinct", "equal"])
@pytest.mark.parametrize("steps", [1, 3])
async def test_the_test_driver_keeps_the_output_after_concurrent_steps_once(steps, text):
    """A branch may write between the record of another's step and the release of that result."""
    for turns in itertools.product([0, 1, 3], repeat=3):
        run = await run_writing_branches([[(inside, 0)] * steps for inside in turns], text)
        expected = sorted(map(text, run.steps))
        assert len(expected) == 3 * steps
        assert (sorted(run.log), sorted(run.chunks)) == (expected, expected), turns


async def test_the_test_driver_loses_no_output_that_a_replay_reaches_sooner():
    """It follows the newest result in the first run, but precedes it in the replay."""
    plans = [(20, 0), (0, 1), (20, 40)], [(0, 0), (20, 2), (0, 0)], [(0, 0), (3, 0), (1, 1)]
    run = await run_writing_branches(plans)
    assert set(run.log) == set(run.chunks) == set(run.steps)
    assert len(run.steps) == 9
    equal = await run_writing_branches(plans, lambda _: "done")
    assert len(equal.log) == len(run.log)


async def test_the_test_driver_keeps_a_winner_whose_result_was_just_replayed():
    """The other branch's new step takes no turn, and must not make the race a tie."""
    seen = []

    async def handler(attempt: Attempt):
        async def second():
            await attempt.step("b0", str)
            return await attempt.step("b1", str, "b")

        seen.append(await winners(attempt.step("a", asyncio.sleep, 0, "a"), second()))

    (await run_task(handler)).value()
    assert len(seen) > 1
    assert seen == [["a"]] * len(seen)


async def test_the_test_driver_keeps_a_winner_that_takes_no_turn():
    """Such as a scripted step, beside one that ends a turn later."""
    seen = []

    async def handler(attempt: Attempt):
        steps = attempt.step("a", asyncio.sleep, 0, "a"), attempt.step("b", str, "b")
        seen.append(await winners(*steps))

    (await run_task(handler)).value()
    assert seen == [["b"], ["b"]]


async def test_the_test_driver_keeps_the_winner_of_steps_that_await():
    """The loser ends only after the race is decided."""

    async def handler(attempt: Attempt):
        decided = asyncio.Event()
        racers = [
            asyncio.create_task(attempt.step("a", asyncio.sleep, 0, "a")),
            asyncio.create_task(attempt.step("b", decided.wait)),
        ]
        done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        decided.set()
        await asyncio.gather(*racers)
        await attempt.step("c", str)
        return [racer.result() for racer in done]

    assert (await run_task(handler)).value() == ["a"]


@pytest.mark.parametrize(("turns", "ends"), [(2, True), (10**9, False)])
async def test_a_held_loser_gets_its_turns_back_in_its_next_step(turns, ends):
    """Undelayed, a brief step would have ended before the cancellation. A long one is cut off."""
    ended = []

    async def work():
        for _ in range(turns):
            await asyncio.sleep(0)
        ended.append(True)

    async def handler(attempt: Attempt):
        async def branch():
            await attempt.step("b", str)
            await attempt.step("new", work)
            await asyncio.Event().wait()

        loser = asyncio.create_task(branch())
        await asyncio.sleep(0)
        await attempt.step("a", str)
        loser.cancel()
        await asyncio.wait([loser])
        return loser.cancelled()

    outcome = await run_handler(handler, journal={"a": "a", "b": "b"})
    assert bool(ended) == ends
    assert outcome.value() if ends else "'new' was cancelled" in outcome.failure


@pytest.mark.parametrize("journal", ["a", "ab", ["b", "a"], "abc", "bac"])
async def test_a_loser_that_only_began_because_the_winner_was_held_begins_no_step(journal):
    """An undelayed winner cancels it before its first turn, so a retry of the race succeeds."""
    begun = []

    async def work():
        begun.append(True)
        await asyncio.Event().wait()

    async def handler(attempt: Attempt):
        async def branch():
            for name in "bc":
                await attempt.step(name, work)
            await attempt.step("new", work)

        loser = asyncio.create_task(branch())
        await attempt.step("a", str)
        loser.cancel()
        await asyncio.wait([loser])
        return loser.cancelled()

    assert await replayed(handler, journal) is True
    assert not begun


async def test_a_race_that_cuts_off_its_loser_succeeds_in_its_retry(cronoq_server):
    """On a server and under the test driver, also through a later replay."""
    app = App(cronoq_server.endpoint)

    @app.task(retry=RetryPolicy(max_attempts=2, initial_backoff=1e-9))
    async def race(attempt: Attempt) -> str:
        has_begun = asyncio.Event()

        async def hang():
            has_begun.set()
            await asyncio.Event().wait()

        async def win():
            await attempt.step("fast", has_begun.wait)
            loser.cancel()

        async with asyncio.TaskGroup() as group:
            group.create_task(win())
            loser = group.create_task(attempt.step("slow", hang))
        await attempt.sleep("rest", 0)
        return "won"

    assert (await run_task(race, race.spec())).value() == "won"
    async with app.running(worker=True):
        handle = await race.submit()
        await cronoq_server.settle(handlers=True)
        await cronoq_server.advance(1)
        assert await handle.result() == "won"


@pytest.mark.parametrize("form", ["wait", "as_completed"])
async def test_the_test_driver_lets_no_slow_step_overtake_a_branch_in_a_race(form):
    """Its second step would otherwise wait for a replay, and so for the slow step."""

    async def handler(attempt: Attempt):
        decided = asyncio.Event()

        async def slow():
            for _ in range(10 * TURNS_MAX):
                if not decided.is_set():
                    await asyncio.sleep(0)
            return "slow"

        async def quick():
            await attempt.step("one", asyncio.sleep, 0)
            return await attempt.step("two", asyncio.sleep, 0, "quick")

        racers = [asyncio.create_task(one) for one in (quick(), attempt.step("slow", slow))]
        if form == "wait":
            (winner,), _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
            result = winner.result()
        else:
            result, _ = [await one for one in asyncio.as_completed(racers)]
        decided.set()
        await asyncio.gather(*racers)
        return result

    assert (await run_task(handler)).value() == "quick"


def test_under_uvloop_a_woken_task_runs_between_the_results_of_one_branch():
    """That loop does not show what is ready to run."""
    pytest.importorskip("uvloop").run(test_a_woken_task_runs_between_the_results_of_one_branch())


def test_under_uvloop_a_deeply_nested_winner_stays_alone():
    """It takes more turns to arrive than a fixed pause has."""

    async def handler(attempt: Attempt):
        async def nested(depth):
            if not depth:
                return await attempt.step("a", str)
            async with asyncio.TaskGroup() as group:
                inner = group.create_task(nested(depth - 1))
            return inner.result()

        async def late():
            await take_turns(20)
            return await attempt.step("b", str)

        return await winners(nested(20), late())

    assert pytest.importorskip("uvloop").run(replayed(handler, "ab")) == ["a"]


@pytest.mark.parametrize("is_race", [False, True])
async def test_a_race_whose_results_can_no_longer_be_separated_is_logged(
    is_race, monkeypatch, caplog
):
    """Results that are taken by position do not depend on it."""
    monkeypatch.setattr("cronoq.steps._spacing.BUDGET_S", 0)

    async def handler(attempt: Attempt):
        steps = [asyncio.create_task(attempt.step(name, str)) for name in "abc"]
        await asyncio.wait(steps, return_when="FIRST_COMPLETED" if is_race else "ALL_COMPLETED")
        return await asyncio.gather(*steps)

    assert await replayed(handler, "abc") == list("abc")
    assert caplog.text.count("another winner") == is_race
