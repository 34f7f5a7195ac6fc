"""Scenario steps that reach a real server without an SDK's client: HTTP, the command, old stubs."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import Mapping
from typing import Any

import grpc
import httpx

from cronoq_server._proto import tasks_pb2, tasks_pb2_grpc

from .cluster import SECRET, ShardedCluster
from .runner import Failure, Runner, Step
from .wire import fill

Fields = Mapping[str, Any]


async def post(runner: Runner, path: Any, fields: Fields) -> None:
    """Sends `body` to the HTTP API, by POST unless `method` names another."""
    assert runner.cluster is not None
    async with httpx.AsyncClient(trust_env=False, timeout=None, verify=False) as client:
        url = f"http://127.0.0.1:{runner.cluster.http_port}{path}"
        if isinstance(runner.cluster, ShardedCluster):
            client.headers["authorization"] = f"Bearer {SECRET}"
        response = await client.request(
            fields.get("method", "POST"), url, json=fields.get("body", {})
        )
    if not response.is_success:
        raise Failure(f"{response.status_code} {response.text}")


async def command(runner: Runner, arguments: Any, _: Fields) -> None:
    """Runs `cronoq` with these arguments."""
    assert runner.cluster is not None
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cronoq.cli", "--endpoint", runner.cluster.endpoint, *arguments),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=STDOUT,
    )
    output, _stderr = await process.communicate()
    if process.returncode:
        raise Failure(f"exit code {process.returncode}: {output.decode(errors='replace')}")


async def old_client_submits(runner: Runner, task: Any, _: Fields) -> None:
    """Submits a task with only the fields that clients before version 8 know."""
    assert runner.cluster is not None
    async with grpc.aio.insecure_channel(runner.cluster.endpoint) as channel:
        request = fill(tasks_pb2.SubmitManyRequest(), {"tasks": [task]})
        await tasks_pb2_grpc.TasksStub(channel).SubmitMany(request)


STEPS: dict[str, Step] = {
    "post": post,
    "command": command,
    "old_client_submits": old_client_submits,
}
