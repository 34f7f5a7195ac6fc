"""Apps against a real server: submitting, running, scheduling, and use in a web application."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import anyio
import fastapi
import httpx
import msgspec
import pytest

from cronoq import (
    App,
    AppHandle,
    Attempt,
    Client,
    Cron,
    CronoqError,
    Declared,
    Kind,
    MissPolicy,
    Overlap,
    Permanent,
    PoolSpec,
    ResourceSpec,
    RetryPolicy,
    TaskFailedError,
    TaskStatus,
    Worker,
    ZlibTransform,
)
from cronoq.errors import ClosedError, PermissionDeniedError
from cronoq.testing import TestServer, start_test_server
from cronoq.worker._run import WorkerRun

pytest_plugins = ["pytest_cronoq"]

TWO_POOLS = '[[pools]]\nname = "default"\n[[pools]]\nname = "slow"\n'

POOLS = '[[pools]]\nname = "default"\n[[pools]]\nname = "mail"\n'


@pytest.fixture(scope="session")
def cronoq_server_args(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Servers with two pools."""
    config = tmp_path_factory.mktemp("config") / "cronoq.toml"
    config.write_text(POOLS, encoding="utf-8")
    return ["--config", str(config)]


def _app(slots: int = 1) -> App:
    app = App(slots=slots, transforms=[ZlibTransform(min_bytes=100)])

    @app.task
    async def square(number: int) -> int:
        return number * number

    @app.task(pool="mail", retry=RetryPolicy(max_attempts=2, initial_backoff=0.01, jitter=False))
    def send(to: str, attempt: Attempt | None = None) -> str:
        if to == "nobody":
            raise ValueError("no such address")
        return f"to {to} in {attempt.pool if attempt else 'none'}"

    return app


async def test_calls_run_in_their_pools_and_return_what_functions_return(
    cronoq_server: TestServer,
) -> None:
    """One worker for each pool, sync and async functions, compressed arguments."""
    app = _app(slots=4)
    async with app.running(worker=True):
        square, send = app.tasks["square"], app.tasks["send"]
        handle = await app.submit(square, 12)
        assert await handle.result() == 144
        long = await app.submit(send, to="ann" * 1000)
        assert await long.result() == f"to {'ann' * 1000} in mail"
        assert "transform=zlib" in (await app.client.detail(long.id)).spec.content_type
        answers = await app.submit_many(square.spec(n) for n in range(20))
        results = [await each.result() for each in answers if isinstance(each, AppHandle)]
        assert results == [n * n for n in range(20)]
        first, second = await app.submit_batch(
            [square.options(key="a").spec(2), square.options(deps=["a"]).spec(3)]
        )
        assert (await first.result(), await second.result()) == (4, 9)
    assert cronoq_server.endpoint == app.endpoint


async def test_a_failing_call_is_retried_and_then_reports_its_error(
    cronoq_server: TestServer,
) -> None:
    """With as many attempts as the decorator says."""
    app = _app()
    async with app.running(worker=True):
        handle = await app.tasks["send"].submit("nobody")
        while (await app.client.get(handle.id)).status is not TaskStatus.RETRYING:
            await cronoq_server.settle()
        await cronoq_server.advance(1)
        with pytest.raises(TaskFailedError, match="no such address"):
            await handle.result()
        detail = await app.client.detail(handle.id)
        assert [record.number for record in detail.attempts] == [1, 2]


def test_programs_without_an_event_loop_submit_all_the_same(cronoq_server: TestServer) -> None:
    """And a test without one moves the clock."""
    app = _app()
    with app.blocking as calls:
        later = calls.submit(app.tasks["square"].options(delay=3600), 3)
        cronoq_server.settle_blocking()
        assert calls.client.get(later.id).status is TaskStatus.SCHEDULED
        cronoq_server.advance_blocking(3600)
        assert calls.client.get(later.id).status is TaskStatus.READY
        (known,) = calls.submit_many([app.tasks["square"].spec(4)])
        assert isinstance(known, type(later))
        assert later.cancel()
    assert app.blocking is not calls  # A closed one is not given out again.
    app.blocking.close()


async def test_declared_schedules_call_their_functions(cronoq_server: TestServer) -> None:
    """With the arguments that they name, when they are due."""
    app = App()
    called: asyncio.Queue[tuple[str, int]] = asyncio.Queue()

    @app.task(schedule=Cron(cron="0 */6 * * *", tz="Europe/Berlin", args=("all",), name="sweep"))
    async def clean(what: str, days: int = 7) -> None:
        called.put_nowait((what, days))

    async with app.running(worker=True):
        await cronoq_server.advance(6 * 3600)
        assert await called.get() == ("all", 7)
        assert [each.name for each in await app.client.schedules()] == ["sweep"]


async def test_putting_schedules_again_disturbs_none(cronoq_server: TestServer) -> None:
    """Only what is new or changed is put, and an operator's pause stays."""

    def declared(cron: str, timeout: float | None = None) -> App:
        app = App(cronoq_server.endpoint)

        @app.task(schedule=cron, retries=3, tags={"team": "a"}, timeout=timeout)
        def report(days: int = 7) -> int:
            return days

        return app

    async with declared("0 2 * * *") as app:
        assert await app.put_schedules() == 1
        assert await app.put_schedules() == 0
        await app.client.pause_schedule("report")
        assert await app.put_schedules() == 0
    for other in (declared("0 3 * * *"), declared("0 3 * * *", timeout=9.0)):
        async with other as app:
            assert await app.put_schedules() == 1
            assert await app.put_schedules() == 0
            assert (await app.client.schedule("report")).schedule.paused


@pytest.mark.parametrize(
    "option", [{"pool": "slow"}, {"tenant": "acme"}, {"on_miss": MissPolicy.SKIP}]
)
async def test_option_that_is_removed_leaves_its_schedule(
    option: dict[str, Any], tmp_path: Path
) -> None:
    """The default applies again."""

    def declared(endpoint: str, **options: Any) -> App:
        app = App(endpoint)

        @app.task(schedule="0 2 * * *", **options)
        def report() -> None: ...

        return app

    config = tmp_path / "cronoq.toml"
    config.write_text(TWO_POOLS)
    async with start_test_server(args=("--config", str(config))) as server:
        templates = []
        for options in ({}, option, {}):
            async with declared(server.endpoint, **options) as app:
                assert (await app.put_schedules(), await app.put_schedules()) == (1, 0)
                templates.append((await app.client.schedule("report")).spec.template)
        assert templates[0] == templates[2] != templates[1]


class _Nonce:
    """Writes other bytes each time, as encryption does."""

    name = "nonce"

    def wrap(self, payload: bytes) -> bytes:
        return os.urandom(12) + payload

    def unwrap(self, payload: bytes) -> bytes:
        return payload[12:]


async def test_only_changed_arguments_resume_a_stopped_schedule(cronoq_server: TestServer) -> None:
    """A restart alone changes an encrypted payload's bytes, and the order of a set."""

    def declared(shops: object) -> App:
        app = App(cronoq_server.endpoint, transforms=[_Nonce()])

        @app.task(schedule=Cron(cron="@yearly", args=(shops,), overlap=Overlap.QUEUE_ON_SUCCESS))
        def bill(shops: Any) -> None: ...

        return app

    for shops, status in (
        ({0, 8}, TaskStatus.READY),
        ({0, 8}, TaskStatus.SKIPPED),
        ([8, 0], TaskStatus.SKIPPED),
        ([8, False], TaskStatus.READY),
    ):
        async with declared(shops) as app:
            await app.put_schedules()
            task = await app.client.trigger_schedule("bill")
            assert (await app.client.get(task)).status is status
            stored = (await app.client.schedule("bill")).spec.template.payload
            assert stored[12:] == msgspec.json.encode({"shops": shops})
            await app.client.cancel(task)
        await cronoq_server.advance(1)  # The next trigger gets another key.


async def test_a_rollout_does_not_resume_a_stopped_schedule(cronoq_server: TestServer) -> None:
    """A worker of release 0.5 puts the same declaration without the kind's defaults."""
    app = App(cronoq_server.endpoint)

    @app.task(schedule=Cron(cron="@yearly", args=(b"a",), overlap=Overlap.QUEUE_ON_SUCCESS))
    def bill(seal: bytes) -> None: ...

    async with app:
        client, replace = app.client, msgspec.structs.replace
        await app.put_schedules()
        await client._mark_declared("bill", (), is_saved=True)
        await client.cancel(await client.trigger_schedule("bill"))
        new = (await client.schedule("bill")).spec
        old = replace(new.template, skip_kind_defaults=True, content_type="application/json")
        await client.put_schedule(replace(new, template=old))
        await app.put_schedules()
        found = await client.schedule("bill")
        assert (found.chain_broken, found.spec) == (True, new)


async def test_a_web_application_submits_and_works_during_its_life(
    cronoq_server: TestServer,
) -> None:
    """Its lifespan starts both, and ends both; it may be started again."""
    app = _app()
    web = fastapi.FastAPI(lifespan=app.worker_lifespan)

    @web.post("/squares/{number}")
    async def make(number: int) -> int:
        handle = await app.submit(app.tasks["square"], number)
        return int(await handle.result())

    for number in (3, 4):
        async with web.router.lifespan_context(web):
            transport = httpx.ASGITransport(web)
            async with httpx.AsyncClient(transport=transport, base_url="http://web") as browser:
                answer = await browser.post(f"/squares/{number}")
            assert answer.json() == number * number
            assert len(await app.client.workers()) == 2
    async with App(cronoq_server.endpoint) as other, other.client as client:
        while await client.workers():  # They leave when their streams have ended there, too.
            await cronoq_server.settle()


@pytest.mark.usefixtures("cronoq_server")
async def test_a_lifespan_without_worker_only_submits() -> None:
    """Another process works."""
    app = _app()
    web = fastapi.FastAPI(lifespan=app.lifespan)
    async with web.router.lifespan_context(web):
        assert (await app.submit(app.tasks["square"], 1)).id > 0
        assert len(await app.client.workers()) == 0


async def test_a_lifespan_drains_its_pools_together(cronoq_server: TestServer) -> None:
    """One after another, the last would take tasks until the supervisor kills it."""
    app, both, stop = App(cronoq_server.endpoint), asyncio.Barrier(2), Worker.stop
    for pool in ("default", "mail"):
        app.task(kind=pool, pool=pool)(lambda: None)
    stopped = []

    async def stop_with_the_other(worker):
        await both.wait()
        await stop(worker)
        stopped.append(worker.options.pool)

    with patch.object(Worker, "stop", stop_with_the_other):
        async with app.worker_lifespan():
            pass
    assert sorted(stopped) == ["default", "mail"]


@pytest.mark.parametrize("how", ["running", "lifespan", "run", "worker", "worker.run"])
async def test_a_cancel_scope_waits_for_the_drain(cronoq_server: TestServer, how: str) -> None:
    """AnyIO cancels every await in it, also those of a `finally`."""
    app, began = App(cronoq_server.endpoint), asyncio.Event()
    is_stopping, begin_stop, ended = asyncio.Event(), WorkerRun._begin_stop, []

    @app.task(retries=0)
    async def slow() -> None:
        began.set()
        await is_stopping.wait()
        await cronoq_server.settle()
        ended.append(True)

    def noting_stop(*arguments):
        is_stopping.set()
        return begin_stop(*arguments)

    async def work() -> None:
        if how.endswith("run"):
            await (app if how == "run" else app.worker()).run()
        blocks = {"running": lambda: app.running(worker=True), "lifespan": app.worker_lifespan}
        async with blocks.get(how, app.worker)():
            await asyncio.Future()

    async with asyncio.timeout(60), app:
        handle = await app.submit(slow)
        with patch.object(WorkerRun, "_begin_stop", noting_stop):
            async with anyio.create_task_group() as group:
                group.start_soon(work)
                await began.wait()
                group.cancel_scope.cancel()
        assert ended
        assert await handle.result() is None


async def test_a_client_that_closes_in_a_cancel_scope_ends_its_waits(
    cronoq_server: TestServer,
) -> None:
    """Those of other tasks, which the scope does not cancel."""
    async with asyncio.timeout(60), Client(cronoq_server.endpoint) as other:
        handle = await other.submit("nobody")
        with anyio.CancelScope() as scope:
            async with Client(cronoq_server.endpoint) as client:
                waiting = asyncio.create_task(client.result(handle.id))
                await client.get(handle.id)
                scope.cancel()
        with pytest.raises(ClosedError):
            await waiting


async def test_a_stop_reaches_a_run_whose_task_has_yet_to_begin(cronoq_server: TestServer) -> None:
    """As when a lifespan fails right after it has created that task."""
    app = App(cronoq_server.endpoint)
    app.task(kind="ping")(lambda: None)
    running = asyncio.create_task(app.run())
    await app.stop()
    await asyncio.wait_for(running, 60)


async def test_a_web_application_starts_before_its_server_answers(
    cronoq_server: TestServer,
) -> None:
    """Gunicorn stops all its processes if one fails to start. A late refusal stops no worker."""
    app, answers = App(cronoq_server.endpoint), asyncio.Event()
    ping = app.task(kind="ping")(lambda: "pong")

    async def prepare(_):
        await answers.wait()
        raise PermissionDeniedError("no admin")

    with (
        patch.object(App, "prepare_workers", prepare),
        patch("cronoq.app._lifespan.STARTUP_MAX_S", 0),
    ):
        async with app.worker_lifespan():
            handle = await app.submit(ping)
            assert not await app.client.workers()
            answers.set()
            assert await handle.result() == "pong"


async def test_a_refused_schedule_does_not_keep_later_ones_from_being_saved(
    cronoq_server: TestServer,
) -> None:
    """Workers that start late run despite the refusal."""
    app = App(cronoq_server.endpoint)
    app.task(kind="early", pool="missing", schedule="0 3 * * *")(lambda: None)
    app.task(kind="late", schedule="0 4 * * *")(lambda: None)
    async with app.running():
        with pytest.raises(CronoqError, match="missing"):
            await app.prepare_workers()
        assert [schedule.name for schedule in await app.client.schedules()] == ["late"]


async def test_a_failure_is_reported_though_logging_it_raises(cronoq_server: TestServer) -> None:
    """As a filter does that reads the id of a request."""
    app = App(cronoq_server.endpoint)

    @app.task
    def charge() -> None:
        raise Permanent("declined")

    filters = [lambda record: not record.exc_info or record.request_id]
    with patch.object(logging.getLogger("cronoq.worker"), "filters", filters):
        async with app.running(worker=True):
            with pytest.raises(TaskFailedError, match="declined"):
                await (await app.submit(charge)).result()


async def test_an_app_can_be_pointed_at_a_server_for_a_while(cronoq_server: TestServer) -> None:
    """Though it names another one."""
    app = App("127.0.0.1:1")

    @app.task
    async def ping() -> str:
        return "pong"

    async with app.running(worker=True, endpoint=cronoq_server.endpoint):
        assert await (await app.submit(ping)).result() == "pong"
    assert app.endpoint == "127.0.0.1:1"


PROGRAM = """
from cronoq import App

app = App()

@app.task
def add(left: int, right: int) -> int:
    return left + right

@app.task(pool="mail")
def mail(to: str) -> str:
    return to

if __name__ == "__main__":
    app.run_forever()
"""


async def test_a_program_that_runs_forever_ends_in_order_at_a_signal(
    cronoq_server: TestServer, tmp_path: Path
) -> None:
    """It serves all pools that its functions name, and exits with 0."""
    program = tmp_path / "program.py"
    program.write_text(PROGRAM, encoding="utf-8")
    process = await asyncio.create_subprocess_exec(sys.executable, "-W", "error", str(program))
    try:
        async with App(cronoq_server.endpoint) as app:
            sums = await app.client.submit("add", {"left": 2, "right": 3})
            mails = await app.client.submit("mail", {"to": "ann"}, pool="mail")
            assert (await sums.result(), await mails.result()) == (5, "ann")
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def test_running_ends_when_it_is_stopped(cronoq_server: TestServer) -> None:
    """From inside the program."""
    app = _app()
    running = asyncio.ensure_future(app.run())
    async with App(cronoq_server.endpoint) as other:
        handle = await other.client.submit("square", {"number": 5})
        assert await handle.result() == 25
    await app.stop()
    await running


async def test_intervals_bounds_and_both_days_are_saved_once(cronoq_server: TestServer) -> None:
    """What the server returns equals the declaration, so a second put changes nothing."""
    app, end = App(), datetime(2200, 1, 1, tzinfo=UTC)
    app.task(kind="often", schedule=timedelta(minutes=90))(lambda: None)
    sunday = Cron(cron="0 3 1-7 * SUN", both_days=True, jitter=60, end_at=end)
    app.task(kind="monthly", schedule=sunday)(lambda: None)
    async with app.running(endpoint=cronoq_server.endpoint):
        assert (await app.put_schedules(), await app.put_schedules()) == (2, 0)
        often, monthly = [await app.client.schedule(name) for name in ("often", "monthly")]
    assert (often.schedule.every_s, often.spec.cron) == (5400, "")
    assert (monthly.spec.jitter, monthly.spec.end_at) == (60, end)
    assert (monthly.schedule.next_at.weekday(), monthly.schedule.next_at.day <= 7) == (6, True)


async def test_schedule_follows_each_edit_of_its_retry_jitter(cronoq_server: TestServer) -> None:
    """Leaving it to the pool differs from both True and False."""
    for jitter in (True, None, False, None):
        app, retry = App(cronoq_server.endpoint), RetryPolicy(jitter=jitter)
        app.task(kind="sweep", schedule="@yearly", retry=retry)(lambda: None)
        async with app:
            assert (await app.put_schedules(), await app.put_schedules()) == (1, 0)
            assert (await app.client.schedule("sweep")).spec.template.retry == retry


async def test_an_unset_retry_jitter_needs_no_right_to_put(
    cronoq_server: TestServer, caplog: pytest.LogCaptureFixture
) -> None:
    """An older version may have stored it as True, so the program may be unchanged."""
    deploy, reader = App(cronoq_server.endpoint), App(cronoq_server.endpoint)
    for app, jitter in ((deploy, True), (reader, None)):
        app.task(kind="sweep", schedule="@yearly", retry=RetryPolicy(jitter=jitter))(lambda: None)
    async with deploy, reader:
        await deploy.put_schedules()
        refusal = PermissionDeniedError("only an admin may")
        with patch.object(type(reader.client), "_save_schedule", side_effect=refusal):
            assert await reader.put_schedules() == 0
    assert "only an admin may" in caplog.text


async def test_an_app_declares_its_capacity_and_functions_for_other_programs(cronoq_server):
    """A caller that knows only the types gets the function's options; a schedule is saved once."""
    capacity = [PoolSpec("shop", max_pending=10), ResourceSpec("carrier", permits=1)]
    app = App(cronoq_server.endpoint, pool="shop", capacity=capacity)

    @app.task(retries=0, resources={"carrier": 1})
    def fulfil(boxes: int) -> list[int]:
        return [boxes]

    app.task(kind="sweep", schedule="@yearly")(lambda: None)
    async with app.running(worker=True):
        handle = await Kind[dict[str, int], list[int]]("fulfil", pool="shop").submit(
            app, {"boxes": 2}
        )
        assert await handle.result() == [2]
        assert await app.declare() == Declared()
        assert await app.put_schedules() == 0
        assert await app.client.remove_kind("sweep", pool="shop")
        assert (await app.declare()).kinds == (("shop", "sweep"),)

        held = await app.client.submit("fulfil", {"boxes": 2}, pool="shop", delay=3600)
        detail = await app.client.detail(held)
        assert (detail.task.max_attempts, detail.spec.resources) == (1, {"carrier": 1})

        # As an earlier SDK saved it.
        (spec,) = app.schedules()
        template = msgspec.structs.replace(spec.template, skip_kind_defaults=True)
        await app.client.put_schedule(msgspec.structs.replace(spec, template=template))
        assert await app.put_schedules() == 1


@pytest.mark.usefixtures("cronoq_server")
async def test_workers_are_connected_before_a_test_can_move_the_clock(monkeypatch):
    """`running` hands out no worker that the test could wait for."""
    app = _app()
    workers = {pool: app.worker(pool) for pool in app.pools()}
    monkeypatch.setattr(app, "worker", workers.get)
    async with app.running(worker=True):
        assert [worker.is_ready for worker in workers.values()] == [True, True]


async def test_an_app_outlives_a_test_server(
    cronoq_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A web application never closes its clients, which must reach the next test's server."""
    app = App()
    async with start_test_server() as earlier:
        monkeypatch.setenv("CRONOQ_ENDPOINT", earlier.endpoint)
        client, blocking = app.client, app.blocking
        await client.submit("earlier")
        await asyncio.to_thread(blocking.client.submit, "earlier")
    monkeypatch.setenv("CRONOQ_ENDPOINT", cronoq_server.endpoint)
    assert blocking.is_closed
    assert app.client is not client
    await app.client.submit("later", key="k")
    assert (await asyncio.to_thread(app.blocking.client.get, "k")).kind == "later"


@pytest.mark.usefixtures("cronoq_server")
async def test_hooks_that_are_not_called_are_named(caplog: pytest.LogCaptureFixture) -> None:
    """`run` calls the start and stop hooks; a lifespan does not, and warns."""
    app = _app()

    @app.on_child_start
    def load_model() -> None:
        pass

    running = asyncio.create_task(app.run())
    await (await app.submit(app.tasks["square"], 2)).result()
    await app.stop()
    await running
    assert "load_model" not in caplog.text
    async with app.worker_lifespan():
        assert "load_model" in caplog.text


@pytest.mark.parametrize("register", ["on_child_start", "on_child_stop", "on_child_death"])
def test_a_hook_that_yields_is_named(register: str, caplog: pytest.LogCaptureFixture) -> None:
    """Calling a generator function runs none of its code."""

    def open_file() -> Any:
        yield

    async def open_pool() -> Any:
        yield

    for hook in (open_file, open_pool):
        getattr(_app().worker(), register)(hook)
        assert hook.__name__ in caplog.text
