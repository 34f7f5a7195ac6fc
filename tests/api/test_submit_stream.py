"""`SubmitStream` on a real server."""

import asyncio

import grpc
import pytest

import cronoq
from cronoq_server import config
from cronoq_server._proto import tasks_pb2
from cronoq_server.api.grpc import submit_stream
from tests.api.conftest import reason_of, serving

TOKEN = "[[auth.tokens]]\ntoken = '{}-token-of-enough-length'\nrole = 'admin'\n"


@pytest.fixture(autouse=True)
def _streams_do_not_age(monkeypatch):
    monkeypatch.setattr(submit_stream, "LIFETIME_S", 3600)


class Gate:
    """Holds the responses to streamed requests, after they were executed."""

    def __init__(self, edge):
        self.streams = edge.server.api.submit_streams
        self.reached, self.open = asyncio.Event(), asyncio.Event()
        self._submit_many, self.streams._submit_many = self.streams._submit_many, self._submit

    async def _submit(self, request):
        response = await self._submit_many(request)
        self.reached.set()
        await self.open.wait()
        return response


async def send(edge, *tasks, **options):
    """Opens a stream and sends one request."""
    stream = edge.tasks.SubmitStream(**options)
    await stream.read()
    await stream.write(tasks_pb2.SubmitStreamRequest(tasks=tasks))
    return stream


async def test_outcomes_are_those_of_a_call(edge):
    """Ids, duplicates and refusals."""
    stream = await send(edge, {"key": "k"}, {"pool": "nowhere"})
    first, refused = (await stream.read()).outcomes
    await stream.write(tasks_pb2.SubmitStreamRequest(tasks=[{"key": "k"}]))
    (again,) = (await stream.read()).outcomes
    assert (first.response.duplicate, again.response.duplicate) == (False, True)
    assert again.response.id == first.response.id
    assert "nowhere" in refused.error.message
    stream.cancel()


async def test_a_request_in_flight_is_answered_before_its_stream_ends(edge):
    """Or the client would send it again."""
    gate = Gate(edge)
    stream = await send(edge, {"kind": "a"})
    await gate.reached.wait()
    gate.streams.end_all()
    gate.open.set()
    assert (await stream.read()).outcomes[0].response.id
    assert await stream.code() is grpc.StatusCode.OK


async def test_a_revoked_token_finishes_its_request_and_makes_no_other():
    """The credential is checked for each request."""
    async with serving(TOKEN.format("old")) as edge:
        gate = Gate(edge)
        metadata = [("authorization", "Bearer old-token-of-enough-length")]
        stream = await send(edge, {"kind": "a"}, metadata=metadata)
        await gate.reached.wait()
        edge.server.authenticator.replace(config.parse(TOKEN.format("new")).auth)
        gate.open.set()
        assert (await stream.read()).outcomes[0].response.id
        await stream.write(tasks_pb2.SubmitStreamRequest(tasks=[{"kind": "a"}]))
        assert await stream.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_the_python_client_opens_no_stream(edge, monkeypatch):
    """A proxy's body limit would count all submits on it together."""
    opened = []

    async def serve(*arguments):
        opened.append(arguments)

    monkeypatch.setattr(edge.server.api.submit_streams, "serve", serve)
    async with cronoq.Client(str(edge.server.address)) as client:
        for _ in range(20):
            await client.submit("a")
    assert not opened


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
