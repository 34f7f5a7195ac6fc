"""What the command says if it cannot know whether a change was made."""

import asyncio

import grpc
import pytest

from cronoq import Client, TaskSpec
from cronoq.cli import app as cli
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal, stdin_of
from tests.sharding.conftest import sharded

LATE, LOST = grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE
DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize(
    ("command", "answers", "code", "is_unknown"),
    [
        ("cancel 1", [LATE], 5, True),
        ("submit k", [LOST], 5, True),
        ("submit -", [LOST], 1, True),
        ("redrive --kind=k --yes", [LOST], 5, True),
        ("pools pause p", [LOST, DENIED], 4, True),
        ("pools pause p", [LOST, None], 0, False),
        ("pools pause p", [DENIED], 4, False),
        ("redrive --kind=k --dry-run", [LATE], 5, False),
        ("kinds pause k", [LATE], 5, False),  # it reads first
    ],
)
async def test_an_unanswered_change_may_have_been_made(
    command, answers, code, is_unknown, capsys, monkeypatch
):
    """Reads, dry runs, refusals and successful retries leave no doubt."""
    left = iter(answers)

    async def answer(_request, context):
        if status := next(left, answers[-1]):
            await context.abort(status, "no answer")
        return b""

    class AnyCall(grpc.GenericRpcHandler):
        def service(self, details):
            is_ours = details.method.startswith("/cronoq.")
            return grpc.unary_unary_rpc_method_handler(answer) if is_ours else None

    monkeypatch.setattr("sys.stdin", stdin_of('{"kind": "k"}'))
    server = grpc.aio.server(handlers=[AnyCall()])
    endpoint = f"--endpoint=127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        ended = await asyncio.to_thread(cli.run, [endpoint, "--deadline=60", *command.split()])
    finally:
        await server.stop(None)
    out, errors = capsys.readouterr()
    assert (ended, "may have been made" in errors) == (code, is_unknown)
    assert "1 refused" not in out
    is_late = answers[-1] == LATE
    assert ("before the call's deadline" in errors) == ("longer --deadline" in errors) == is_late


async def test_a_change_that_no_shard_received_was_not_made(capsys):
    """Its reason is the same as that of a shard which was lost during the call."""
    async with sharded() as cluster:
        await cluster.stop("cpu")
        await cluster.agree("cpu")
        me = Terminal(cluster.edges["web"], capsys)
        await me.type("schedules", "trigger", "s", "--deadline=60")
        assert "nothing was executed" in me.errors
        assert "may have been made" not in me.errors


async def test_a_refused_erasure_leaves_no_doubt(capsys):
    """The first refusal does not cut off the calls beside it."""
    tokens = "".join(
        f"[[auth.tokens]]\nname = '{role}'\nrole = '{role}'\ntoken = '{role * 8}'\n"
        for role in ("client", "viewer")
    )
    async with serving(tokens) as edge:
        async with Client(str(edge.server.address), token="client" * 8) as client:
            await client.submit_many([TaskSpec("job", tenant="acme")] * 100)
        me = Terminal(edge, capsys)
        await me.type("--token", "viewer" * 8, "erase", "--tenant", "acme", "--yes")
    assert (me.code, "may have been made" in me.errors) == (4, False)
