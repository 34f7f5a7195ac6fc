"""Options that cannot take effect cause one warning."""

from collections.abc import Awaitable, Callable

import pytest

from cronoq import App, Attempt, Cron, PoolSpec, TaskSpec
from cronoq.testing import TestServer, run_task
from cronoq.worker._declarations import warn_of_unstoppable


def test_a_timeout_that_cannot_stop_its_function(caplog: pytest.LogCaptureFixture) -> None:
    """Not for a function that is async, can poll its attempt, or is of another pool."""
    app = App()

    def plain() -> None: ...

    def polling(attempt: Attempt) -> None: ...

    async def coroutine() -> None: ...

    for function in (plain, polling, coroutine):
        app.task(kind=function.__name__, timeout=1)(function)
    app.task(kind="unlimited")(plain)
    app.task(kind="elsewhere", pool="other", timeout=1)(plain)
    worker = app.worker()
    warn_of_unstoppable(worker._handlers.definitions, worker.options.pool)
    (message,) = caplog.messages
    assert "functions of plain, which" in message


@pytest.mark.parametrize("save", [App.prepare_workers, App.put_schedules])
async def test_a_worker_whose_app_has_not_saved_its_schedules(
    save: Callable[[App], Awaitable[object]],
    cronoq_server: TestServer,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """What counts is whether they are saved when the worker starts, not when it is made."""
    app = App(cronoq_server.endpoint)

    @app.task(schedule="@daily")
    def report() -> None: ...

    later = app.worker()
    async with app, app.worker():
        await save(app)
        async with later:
            assert sum("does not save the schedules report;" in one for one in caplog.messages) == 1


@pytest.mark.parametrize("declare", [App.prepare_workers, App.declare])
async def test_a_worker_whose_app_has_not_declared_its_capacity(
    declare: Callable[[App], Awaitable[object]],
    cronoq_server: TestServer,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Saving the schedules does not declare it."""
    app = App(cronoq_server.endpoint, capacity=[PoolSpec("mail")])

    @app.task
    def report() -> None: ...

    await app.put_schedules()
    async with app, app.worker():
        await declare(app)
        async with app.worker():
            assert sum("does not declare the capacity mail;" in one for one in caplog.messages) == 1


async def test_a_debounced_subtask(caplog: pytest.LogCaptureFixture) -> None:
    """The replay does not warn again."""

    async def handler(attempt: Attempt) -> None:
        await attempt.subtask("refresh", sequence="index", supersede="waiting")

    await run_task(handler, subtasks={"refresh": None})
    (message,) = caplog.messages
    assert "no effect on the subtask 'refresh'" in message


async def test_a_task_function_that_is_added_while_workers_run(
    cronoq_server: TestServer, caplog: pytest.LogCaptureFixture
) -> None:
    """As after a lazy import. Before and after their run there is no warning."""
    app = App(cronoq_server.endpoint)
    app.task(kind="before")(lambda: None)
    async with app.running(worker=True):
        app.task(kind="during")(lambda: None)
    app.task(kind="after")(lambda: None)
    assert [one.split("'")[1] for one in caplog.messages if "was added after" in one] == ["during"]


@pytest.mark.parametrize("is_nested", [False, True])
def test_schedules_that_reuse_a_dict(caplog: pytest.LogCaptureFixture, *, is_nested: bool) -> None:
    """The first one's value is lost. The warning shows no value, which may be a secret."""
    app, reused, crons = App(), {}, []
    for host in ("alpha", "beta"):
        reused["host"] = host
        crons.append(
            Cron(every=60, args=([reused],)) if is_nested else Cron(every=60, kwargs=reused)
        )
    for index, cron in enumerate(crons):
        app.task(kind=f"ping-{index}", schedule=cron)(lambda host: host)
    (message,) = caplog.messages
    assert "share a dict" in message
    assert "beta" not in message


def test_schedules_whose_dict_is_filled_later(caplog: pytest.LogCaptureFixture) -> None:
    """They get the later value, without a warning."""
    app, settings = App(), {"host": ""}
    for kind in ("ping", "trace"):
        app.task(kind=kind, schedule=Cron(every=60, kwargs=settings))(lambda host: host)
    settings["host"] = "a"
    assert [one.template.payload for one in app.schedules()] == [b'{"host":"a"}'] * 2
    assert not caplog.messages


def test_options_that_reuse_a_dict(caplog: pytest.LogCaptureFixture) -> None:
    """They too are read only when they are used."""
    app, tags = App(), {}
    for team in ("sales", "support"):
        tags["team"] = team
        app.task(kind=team, tags=tags)(lambda: None)
    (message,) = caplog.messages
    assert "'sales' and 'support'" in message


async def test_a_spec_as_the_payload_of_a_subtask(caplog: pytest.LogCaptureFixture) -> None:
    """Unlike `compensate`, `subtask` does not take a name first."""

    async def handler(task: Attempt) -> None:
        await task.compensate("undo", TaskSpec("clean", 1))
        await task.subtask("cook", TaskSpec("bake", 1))

    await run_task(handler, subtasks={"cook": None})
    (message,) = caplog.messages
    assert "'cook' gets a TaskSpec as its payload" in message
