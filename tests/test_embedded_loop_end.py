"""`asyncio.run` ends while an embedded scheduler is live, and cancels all tasks of its loop."""

import asyncio
import contextlib
import sys

import pytest

from cronoq_server import Attempt, Pool, Scheduler, SqliteStore
from cronoq_server.embedded import scheduler as scheduler_module
from cronoq_server.embedded.loop_end import LoopEnd
from cronoq_server.stores.memory import MemoryStore
from cronoq_server.stores.memory_disk import MemoryDisk

ONCE = {"max_attempts": 1}


def run_until_started(store, handler_kind, end, factory=None, **options):
    """Ends `asyncio.run` while a handler runs and a commit is on its way."""

    async def main():
        loop, started = asyncio.get_running_loop(), asyncio.Event()
        loop.set_task_factory(factory)

        async def coroutine(_: None) -> None:
            started.set()
            await asyncio.create_task(asyncio.Event().wait())

        async def steps(_: None, attempt: Attempt) -> None:
            await asyncio.gather(attempt.step("wait", coroutine, None))

        def thread(_: None, attempt: Attempt) -> None:
            loop.call_soon_threadsafe(started.set)
            attempt.wait_cancelled(60)
            raise RuntimeError("stopped")

        handler = {"coroutine": coroutine, "steps": steps, "thread": thread}[handler_kind]
        queue = Scheduler(pools=[Pool("default", handler)], store=store, **options)

        async def hold():
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(queue)
                await queue.submit(None, key="job", retry=ONCE)
                if end == "never left":
                    stack.pop_all()
                    return
                while True:
                    await queue.submit(None, delay=3600)

        holding = asyncio.create_task(hold())
        await started.wait()
        assert loop.get_task_factory() is factory
        if end == "exit":
            loop.call_soon(sys.exit)
            await holding

    with contextlib.suppress(SystemExit):
        asyncio.run(main())


@pytest.mark.parametrize("handler_kind", ["coroutine", "steps", "thread"])
@pytest.mark.parametrize("end", ["background task", "never left", "exit"])
@pytest.mark.parametrize("factory", [None, getattr(asyncio, "eager_task_factory", None)])
def test_a_running_task_keeps_its_attempt(tmp_path, caplog, handler_kind, end, factory):
    """The next leader runs it, although it has only one."""
    store = SqliteStore(tmp_path / "store")
    run_until_started(store, handler_kind, end, factory)

    async def finish(_: None, attempt: Attempt) -> str:
        return await attempt.step("wait", str, "done")

    async def again():
        async with Scheduler(pools=[Pool("default", finish)], store=store) as queue:
            return await queue.result("job")

    assert asyncio.run(again()) == "done"
    assert "scheduler was cancelled" not in caplog.text


def test_an_error_that_its_owner_expects_is_not_reported(tmp_path, caplog):
    """A task of gRPC's server ends with one at every shutdown."""
    run_until_started(SqliteStore(tmp_path / "store"), "coroutine", "never left", forward=True)
    assert [record for record in caplog.records if record.name == "asyncio"] == []


def test_a_standby_does_not_wait_for_a_silent_store(monkeypatch):
    """It has nothing to record."""
    asked = asyncio.Event()

    class Silent(MemoryStore):
        async def acquire_leadership(self, *_):
            asked.set()
            await asyncio.Event().wait()

    async def main():
        queue = Scheduler(pools=[Pool("default", print)], store=Silent(MemoryDisk()))
        entering = asyncio.create_task(queue.__aenter__())
        await asked.wait()
        return entering

    monkeypatch.setattr(scheduler_module, "LOOP_END_S", None)
    monkeypatch.setattr(scheduler_module, "STOP_GRACE_S", 0)
    assert asyncio.run(main()).cancelled()


def test_a_store_that_hangs_does_not_keep_the_program_alive(monkeypatch, caplog):
    """The scheduler's tasks are cancelled after all."""

    class Hanging(MemoryStore):
        async def release_leadership(self, _leadership):
            await asyncio.Event().wait()

    monkeypatch.setattr(scheduler_module, "LOOP_END_S", 0)
    run_until_started(Hanging(MemoryDisk()), "coroutine", "never left")
    assert "scheduler was cancelled" in caplog.text


def test_a_loop_that_ends_during_the_entry_does_not_wait_for_the_store():
    """As when the main coroutine fails right after it has created the background task."""

    class Silent(MemoryStore):
        async def acquire_leadership(self, *_):
            await asyncio.Event().wait()

    async def hold():
        async with Scheduler(pools=[Pool("default", print)], store=Silent(MemoryDisk())):
            pytest.fail("it cannot lead")

    async def main():
        return asyncio.create_task(hold())

    assert asyncio.run(main()).cancelled()


def test_another_cancellation_between_runs_of_the_loop_is_only_put_off():
    """Only one that reaches all tasks is the loop's end."""
    end = LoopEnd()

    async def start():
        end.watch(pytest.fail, pytest.fail, 0)
        return end.start(asyncio.Event().wait())

    with asyncio.Runner() as runner:
        task = runner.run(start())
        task.cancel()
        runner.run(asyncio.wait({task}))
        runner.run(end.unwatch())
    assert (task.cancelled(), end.has_come) == (True, False)


def test_tasks_that_are_cancelled_one_by_one_get_no_shutdown():
    """It would wait until its limit for those that are gone."""
    end = LoopEnd()

    async def start():
        end.watch(pytest.fail, pytest.fail, 0)
        return end.start(asyncio.Event().wait())

    with asyncio.Runner() as runner:
        first = runner.run(start())
        for task in (first, *asyncio.all_tasks(runner.get_loop()) - {first}):
            task.cancel()
            runner.run(asyncio.wait({task}))
    assert not end.has_come


def test_a_handler_that_is_cancelled_between_runs_leaves_the_shutdown_in_place():
    """The scheduler does not depend on it."""
    end = LoopEnd()

    async def start():
        end.watch(lambda: None, lambda: asyncio.create_task(asyncio.sleep(0)), 60)
        return end.start_alone(asyncio.Event().wait())

    with asyncio.Runner() as runner:
        handler = runner.run(start())
        handler.cancel()
        runner.run(asyncio.wait({handler}))
    assert end.has_come


def test_a_handlers_tasks_are_the_applications():
    """The scheduler's task factory does not reach them."""

    async def factory_name(_: None) -> str:
        return repr(asyncio.get_running_loop().get_task_factory())

    async def main():
        async with Scheduler(pools=[Pool("default", factory_name)]) as queue:
            name = await queue.result(await queue.submit(None))
        return name, asyncio.all_tasks() - {asyncio.current_task()}

    assert asyncio.run(main()) == ("None", set())


def test_a_task_factory_may_delegate_with_yield_from():
    """That needs an iterable, as a coroutine's `__await__` returns."""

    class Traced:
        def __init__(self, work):
            self._work = work

        def __await__(self):
            return (yield from self._work.__await__())

    async def traced(work):
        return await Traced(work)

    async def main():
        asyncio.get_running_loop().set_task_factory(
            lambda loop, work, **options: asyncio.Task(traced(work), loop=loop, **options)
        )
        return await LoopEnd().start(asyncio.sleep(0, "done"))

    assert asyncio.run(main()) == "done"
