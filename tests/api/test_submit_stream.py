"""`SubmitStream` between the Python client and a real server."""

import asyncio
import itertools
import sys
from contextlib import asynccontextmanager

import grpc
import pytest

import cronoq
from cronoq import _submit_stream, errors
from cronoq_server import config
from cronoq_server._proto import tasks_pb2
from cronoq_server.api import submit_stream
from tests.api.conftest import reason_of, serving

TOKEN = "[[auth.tokens]]\ntoken = '{}-token-of-enough-length'\nrole = 'admin'\n"


@pytest.fixture(autouse=True)
def _streams_do_not_age(monkeypatch):
    monkeypatch.setattr(_submit_stream, "USE_FOR_S", 3600)
    monkeypatch.setattr(submit_stream, "LIFETIME_S", 3600)


class Gate:
    """Holds the responses to streamed requests, after they were executed."""

    def __init__(self, edge):
        self.streams = edge.server.api.submit_streams
        self.reached, self.open = asyncio.Event(), asyncio.Event()
        self.open.set()
        self._submit_many, self.streams._submit_many = self.streams._submit_many, self._submit

    async def _submit(self, request):
        response = await self._submit_many(request)
        self.reached.set()
        await self.open.wait()
        return response

    async def hold(self, submit):
        """Starts a submit, and returns its task once it is held."""
        self.open.clear()
        self.reached.clear()
        task = asyncio.create_task(submit)
        await self.reached.wait()
        return task


@asynccontextmanager
async def streaming(edge, **options):
    """A client whose next submit goes over a stream."""
    gate = Gate(edge)
    async with cronoq.Client(str(edge.server.address), **options) as client:
        while not gate.reached.is_set():
            await client.submit("warm-up")
        yield client, gate


async def submitted(client):
    """How many tasks the server has admitted."""
    return (await client.snapshot()).totals.submitted


async def test_outcomes_are_those_of_a_call(edge):
    """Ids, duplicates and refusals."""
    async with streaming(edge) as (client, _):
        first, again = [await client.submit("a", key="k") for _ in range(2)]
        assert (first.duplicate, again.duplicate, again.id) == (False, True, first.id)
        with pytest.raises(cronoq.CronoqError, match="nowhere"):
            await client.submit("a", pool="nowhere")


async def test_a_slow_request_holds_up_no_other(edge):
    """The second one goes out as a plain call."""
    async with streaming(edge) as (client, gate):
        slow = await gate.hold(client.submit("slow"))
        quick = await client.submit("quick")
        gate.open.set()
        assert (await slow).id == quick.id - 1


async def test_a_late_response_is_not_taken_for_the_next(edge):
    """Each handle is that of its own task."""
    async with streaming(edge) as (client, gate):
        gate.open.clear()
        with pytest.raises(errors.DeadlineError):
            await client.submit("late", call_deadline=0.05)
        gate.open.set()
        for kind in "abcdef":
            assert (await client.get(await client.submit(kind))).kind == kind


@pytest.mark.parametrize("ender", ["server", "fork"])
async def test_tasks_without_keys_are_admitted_once_while_streams_end(edge, ender, monkeypatch):
    """The end comes at every turn of the loop around a request."""
    monkeypatch.setattr(_submit_stream, "FORK_WAIT_S", 0)  # the server shares this thread
    monkeypatch.setattr(_submit_stream, "RETRY_AFTER_S", 0)
    async with streaming(edge) as (client, gate):
        end = gate.streams.end_all if ender == "server" else _submit_stream._close_all
        before, ids = await submitted(client), set()
        for number in range(100):
            submit = asyncio.create_task(client.submit("a"))
            if number % 4 == 0:
                for _ in range(number // 4):
                    await asyncio.sleep(0)
                end()
            ids.add((await submit).id)
        assert len(ids) == await submitted(client) - before == 100


async def test_a_request_in_flight_is_answered_before_its_stream_ends(edge):
    """Or the client would send it again."""
    async with streaming(edge) as (client, gate):
        before = await submitted(client)
        submit = await gate.hold(client.submit("a"))
        gate.streams.end_all()
        gate.open.set()
        await submit
        assert await submitted(client) == before + 1


async def test_a_revoked_token_finishes_its_request_and_makes_no_other():
    """The credential is checked for each request."""
    async with (
        serving(TOKEN.format("old")) as edge,
        streaming(edge, token="old-token-of-enough-length") as (client, gate),
    ):
        submit = await gate.hold(client.submit("a"))
        edge.server.authenticator.replace(config.parse(TOKEN.format("new")).auth)
        gate.open.set()
        await submit
        with pytest.raises(errors.UnauthenticatedError):
            await client.submit("a")


async def test_a_server_without_streams_is_asked_once(edge, monkeypatch):
    """Its submits are plain calls."""
    asked, refused = itertools.count(), asyncio.Event()

    async def refuse(_, context):
        next(asked)
        refused.set()
        await context.abort(grpc.StatusCode.UNIMPLEMENTED)

    monkeypatch.setattr(edge.server.api.submit_streams, "serve", refuse)
    async with cronoq.Client(str(edge.server.address)) as client:
        for _ in range(20):
            await client.submit("a")
        await refused.wait()
        assert (await submitted(client), next(asked)) == (20, 1)


async def test_a_stream_ends_well_with_age_and_with_its_server(monkeypatch):
    """Any other status would leave a request's outcome unknown."""
    async with serving() as edge:
        lasting = edge.tasks.SubmitStream()
        await lasting.read()
        monkeypatch.setattr(submit_stream, "LIFETIME_S", 0.01)
        aging = edge.tasks.SubmitStream()
        await aging.read()
        assert await aging.code() is grpc.StatusCode.OK
        edge.server.stop()
        assert await lasting.code() is grpc.StatusCode.OK


@pytest.mark.parametrize("fields", [{}, {"tasks": [{}], "timeout_s": float("nan")}])
async def test_a_refused_request_ends_the_stream_with_its_reason(edge, fields):
    """No tasks, or no valid timeout."""
    stream = edge.tasks.SubmitStream()
    await stream.read()
    await stream.write(tasks_pb2.SubmitStreamRequest(**fields))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stream.read()
    assert reason_of(caught.value)[0] == "INVALID_FIELD"


FORKING = """
import os, sys
from cronoq import _submit_stream, blocking

_submit_stream.FORK_WAIT_S = 30
with blocking.Client(sys.argv[1]) as client:
    while not (streams := [one for one in _submit_stream._streams if one.was_ready]):
        client.submit("warm-up")
    child = os.fork()
    assert not any(one._reader.is_alive() for one in streams)
    kind = "parent" if child else "child"
    assert all(client.get(client.submit(kind)).kind == kind for _ in range(10))
    if not child:
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""


async def test_a_fork_finds_no_open_stream(edge):
    """Parent and child then each get their own responses."""
    command = (sys.executable, "-c", FORKING, str(edge.server.address))
    assert await (await asyncio.create_subprocess_exec(*command)).wait() == 0


@pytest.mark.parametrize("key", ["", "k"])
async def test_a_stream_that_a_proxy_resets_is_a_lost_call(edge, monkeypatch, key):
    """Only a task with a key is sent again."""
    streams, read = edge.server.api.submit_streams, edge.server.api.submit_streams._next_request

    async def reset(context, ends_at):
        request = await read(context, ends_at)
        if request is not grpc.aio.EOF and request.tasks[0].kind == "cut":
            await context.abort(grpc.StatusCode.INTERNAL, "Received RST_STREAM with error code 2")
        return request

    monkeypatch.setattr(streams, "_next_request", reset)
    async with streaming(edge) as (client, _):
        (outcome,) = await client.submit_many([cronoq.TaskSpec("cut", key=key)])
        assert type(outcome) is (cronoq.TaskHandle if key else errors.UnavailableError)
