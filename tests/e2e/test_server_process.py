"""The server as a process: start-up, exit codes and signals."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
from asyncio.subprocess import Process
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from cronoq_server import cli
from cronoq_server._proto import (
    task_pb2,
    tasks_pb2,
    tasks_pb2_grpc,
    workers_pb2,
    workers_pb2_grpc,
)
from tests.processes import ANY_PORTS, SERVING, spawn_server, spawned_server

READY = SERVING.encode()
start = partial(spawn_server, "--http-addr", "127.0.0.1:0")
serving = partial(spawned_server, *ANY_PORTS)


async def outcome(process: Process) -> tuple[int, str, str]:
    """Exit code, output and errors of a process that ends by itself."""
    output, errors = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode(), errors.decode()


async def running_attempt(channel: grpc.aio.Channel) -> tuple[int, Any, int]:
    """A task that runs: its id, its worker's stream, its lease."""
    tasks: Any = tasks_pb2_grpc.TasksStub(channel)
    workers: Any = workers_pb2_grpc.WorkersStub(channel)
    submitted = await tasks.Submit(tasks_pb2.SubmitRequest())
    stream = workers.Work()
    register = workers_pb2.Register(slots=1, protocol_version=4)
    await stream.write(workers_pb2.WorkerMessage(register=register))
    await stream.read()
    lease = (await stream.read()).leases.leases[0]
    return submitted.id, stream, lease.lease


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_signal_stops_the_server_gracefully(number: signal.Signals) -> None:
    """An idle server exits 0, and its log has said what it did in JSON lines."""
    async with serving() as (process, address):
        process.send_signal(number)
        code, _, errors = await outcome(process)
    assert code == 0
    lines = [json.loads(line) for line in errors.splitlines()]
    actions = [line["action"] for line in lines]
    assert actions[-3:] == ["server_stopping", "leadership_released", "server_stopped"]
    ready = lines[actions.index("server_ready")]
    assert ready["grpc_addr"] == address
    assert "restart loses the queue" in lines[actions.index("memory_store_used")]["message"]


@pytest.mark.skipif(sys.platform != "linux", reason="pipes that keep writes apart are Linux's")
async def test_every_line_is_one_write_even_unbuffered() -> None:
    """Output and log may share a pipe: whoever reads it finds each line whole."""
    reading, writing = os.pipe2(os.O_DIRECT)  # a read returns what one write wrote
    process = await spawn_server(
        *ANY_PORTS, stdout=writing, stderr=writing, env={**os.environ, "PYTHONUNBUFFERED": "1"}
    )
    os.close(writing)
    said: list[bytes] = []
    while written := await asyncio.to_thread(os.read, reading, 65536):
        said.append(written)
        if written.startswith(READY):
            process.terminate()
    os.close(reading)
    assert await process.wait() == 0
    assert any(written.startswith(READY) for written in said)
    assert [written for written in said if not written.endswith(b"\n")] == []


async def test_running_attempt_may_report_during_shutdown() -> None:
    """After SIGTERM a running attempt reports, calls are answered, nothing new starts."""
    async with serving() as (process, address), grpc.aio.insecure_channel(address) as channel:
        tasks: Any = tasks_pb2_grpc.TasksStub(channel)
        task_id, stream, lease = await running_attempt(channel)
        process.terminate()
        message = await stream.read()
        assert message.WhichOneof("message") == "shutdown"
        assert not message.shutdown.not_leader
        late = await tasks.Submit(tasks_pb2.SubmitRequest())
        waiting = asyncio.ensure_future(
            tasks.Wait(tasks_pb2.WaitRequest(task=task_pb2.TaskRef(id=task_id)))
        )
        info = await tasks.Get(tasks_pb2.GetRequest(task=task_pb2.TaskRef(id=late.id)))
        assert info.status == task_pb2.TASK_STATUS_READY
        reports = workers_pb2.Reports(number=1)
        reports.reports.add().complete.CopyFrom(workers_pb2.Complete(lease=lease, output=b"x"))
        await stream.write(workers_pb2.WorkerMessage(reports=reports))
        assert (await waiting).output == b"x"
        kinds = []
        while (message := await stream.read()) is not grpc.aio.EOF:
            kinds.append(message.WhichOneof("message"))
        assert kinds == ["receipt", "shutdown"]
        assert (await outcome(process))[0] == 0


async def test_grace_time_ends_the_wait_for_attempts(tmp_path: Path) -> None:
    """A worker that never reports holds the shutdown up for the grace time only."""
    path = tmp_path / "cronoq.toml"
    path.write_text("[server]\nshutdown_grace_s = 0.2\n")
    async with (
        serving("--config", str(path)) as (process, address),
        grpc.aio.insecure_channel(address) as channel,
    ):
        _, stream, _ = await running_attempt(channel)
        process.terminate()
        last = None
        while (message := await stream.read()) is not grpc.aio.EOF:
            last = message
        assert last is not None
        assert last.shutdown.not_leader
        assert (await outcome(process))[0] == 0


async def test_second_signal_exits_at_once() -> None:
    """Who is in a hurry signals twice."""
    async with serving() as (process, address), grpc.aio.insecure_channel(address) as channel:
        _, stream, _ = await running_attempt(channel)
        process.terminate()
        await stream.read()
        process.terminate()
        assert (await outcome(process))[0] == 130


async def test_second_server_on_a_port_names_the_address() -> None:
    """The second process exits with its own code and an error that names the address."""
    async with serving() as (_, address):
        code, _, errors = await outcome(await start("--grpc-addr", address))
    assert code == 3
    assert f"address {address} is already in use" in errors


async def test_wrong_configuration_is_an_exit_code(tmp_path: Path) -> None:
    """Malformed TOML and unknown keys end the start with all that is wrong."""
    path = tmp_path / "cronoq.toml"
    path.write_text("[server\n")
    code, _, errors = await outcome(await start("--config", str(path)))
    assert code == 2
    assert f"{path}: line 1, column" in errors
    path.write_text("[server]\ngrpc_port = 1\n[limit]\n")
    code, _, errors = await outcome(await start("--config", str(path)))
    assert code == 2
    assert "server.grpc_port: unknown key; the nearest one is 'grpc_addr'" in errors
    assert "limit: unknown key; the nearest one is 'limits'" in errors


async def test_unusable_store_ends_the_start(tmp_path: Path) -> None:
    """A store that must not be used is an error that says why, not a server that waits."""
    path = tmp_path / "missing" / "q.db"
    code, _, errors = await outcome(
        await start("--grpc-addr", "127.0.0.1:0", "--store", f"sqlite:{path}")
    )
    assert code == 1
    assert f"the store can't be used: {path.parent}: no such directory" in errors


async def test_version_is_reported() -> None:
    """`--version` names program and version."""
    code, output, _ = await outcome(await start("--version"))
    assert code == 0
    assert output.startswith("cronoq-server ")


async def test_hangup_reads_the_configuration_again(tmp_path: Path) -> None:
    """SIGHUP takes what is right and live, and says what it could not take; calls go on."""
    path = tmp_path / "cronoq.toml"
    path.write_text("")
    async with (
        serving("--config", str(path)) as (process, address),
        grpc.aio.insecure_channel(address) as channel,
    ):
        tasks: Any = tasks_pb2_grpc.TasksStub(channel)
        assert process.stderr is not None
        token = "[[auth.tokens]]\ntoken = 'a-token-of-a-client'\nrole = 'client'\n"
        for text, action, word in (
            ("[limits]\nmax_lst = 1\n", "reload_refused", "max_list"),
            (f"{token}[store]\nprune_batch = 7\n", "settings_reloaded", "auth.tokens"),
            ("", "restart_required", "store.prune_batch"),
            ("# emptied\n", "reload_refused", "all credentials"),
        ):
            if text:
                path.write_text(text)
                process.send_signal(signal.SIGHUP)
            while (line := json.loads(await process.stderr.readline()))["action"] != action:
                pass
            assert word in line["message"]
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await tasks.Submit(tasks_pb2.SubmitRequest())
        assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
        metadata = (("authorization", "Bearer a-token-of-a-client"),)
        assert (await tasks.Submit(tasks_pb2.SubmitRequest(), metadata=metadata)).id


async def test_hangup_keeps_a_configuration_that_came_from_a_pipe(tmp_path: Path) -> None:
    """Without a writer, a pipe blocks its reader or seems to be an empty configuration."""
    path = tmp_path / "pipe"
    os.mkfifo(path)
    writing = asyncio.create_task(asyncio.to_thread(path.write_text, "[limits]\nmax_list = 7\n"))
    async with serving("--config", str(path)) as (process, _):
        await writing
        assert process.stderr is not None
        process.send_signal(signal.SIGHUP)
        while "reload" not in (line := json.loads(await process.stderr.readline()))["action"]:
            pass
        assert line["action"] == "reload_refused"
        assert "is a pipe" in line["message"]


EARLY_AND_LATE_HANGUP = """
import os, signal, sys
from cronoq_server.cli import main
def hang_up(event, arguments):
    if event == "import" and arguments[0] == "grpc":
        os.kill(os.getpid(), signal.SIGHUP)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
sys.addaudithook(hang_up)
class Late:
    def __del__(self, send=signal.raise_signal, number=signal.SIGHUP):
        send(number)
sys.late = Late()  # deleted after the interpreter has removed its signal handlers
sys.exit(main())
"""


async def test_hangup_during_the_start_or_the_exit_does_not_kill() -> None:
    """A supervisor may reload a server that it has only just started or stopped."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", EARLY_AND_LATE_HANGUP, *ANY_PORTS, stderr=asyncio.subprocess.PIPE
    )
    assert process.stderr is not None
    awaited = {"settings_reloaded", "server_ready"}
    try:
        while awaited and (line := await process.stderr.readline()):
            awaited.discard(json.loads(line)["action"])
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()
    assert (awaited, process.returncode) == (set(), 0)


async def test_log_is_text_on_a_terminal() -> None:
    """Its first line here is the warning about a misspelled variable."""
    screen, terminal = os.openpty()
    process = await spawn_server(*ANY_PORTS, stderr=terminal, env={"CRONOQ_LOG_LEVEL": "debug"})
    os.close(terminal)
    shown = await asyncio.to_thread(os.read, screen, 65536)
    process.kill()
    await process.communicate()
    os.close(screen)
    assert b" WARNING environment variable CRONOQ_LOG_LEVEL has no effect" in shown


async def test_it_stops_cleanly_without_standard_input() -> None:
    """If the event loop had taken descriptor 0, libuv would abort when it closes."""
    wrapper = ("sh", "-c", 'exec "$@" <&-', "sh")
    async with spawned_server(*ANY_PORTS, wrapper=wrapper) as (process, _):
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


async def test_unwritable_output_does_not_stop_the_server() -> None:
    """A standby prints its first line at the takeover, when the reader may be long gone."""
    reading, writing = os.pipe()
    os.close(reading)
    process = await spawn_server(
        *ANY_PORTS, stdout=writing, env={**os.environ, "PYTHONUNBUFFERED": ""}
    )
    os.close(writing)
    async for line in process.stderr:
        if b'"server_ready"' in line:
            process.terminate()
    assert await process.wait() == 0


@pytest.mark.parametrize("command", ["config", "outbox-sql"])
async def test_a_truncated_document_is_a_failure(command: str, tmp_path: Path) -> None:
    """A limit on file sizes stands in for a full disk."""
    limited = ("sh", "-c", 'ulimit -f 1; exec "$@" >out', "sh")
    environment = {**os.environ, "PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    process = await spawn_server(command, wrapper=limited, cwd=tmp_path, env=environment)
    code, _, errors = await outcome(process)
    assert (code, "File too large" in errors) == (1, True)


def test_a_stalled_output_does_not_block_a_takeover(monkeypatch) -> None:
    """The address is left out."""
    written, (ours, reader) = [], socket.socketpair()
    with ours, reader, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", ours)
        patch.setattr(cli, "ANNOUNCE_WAIT_S", 0)
        patch.setattr(cli, "_write", written.append)
        cli._announce("first")
        ours.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            ours.sendall(bytes(1 << 24))
        cli._announce("second")
    assert written == ["serving gRPC on first\n"]
