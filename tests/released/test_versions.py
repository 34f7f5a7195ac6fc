"""What protocol 8 added is marked, and never reaches the server of release 0.5.1.

That server runs from the repository's history, in place of the shard `gpu`.
"""

from __future__ import annotations

import ast
import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from cronoq import BulkAction, Client, TaskFilter, TaskSpec, TaskStatus
from cronoq.errors import UnsupportedError
from cronoq_server import _proto
from cronoq_server._proto import admin_pb2, admin_pb2_grpc, versions_pb2
from cronoq_server.api.errors import PROTOCOL
from tests.released.sources import SOURCES, released_tree
from tests.sharding.conftest import Cluster, sharded
from tests.sharding.test_http import web

RELEASE = "ccfe025a"
RELEASED_PROTOCOL = 7
CHAT = TaskFilter(sequence="chat")


@pytest.fixture(scope="module")
def released() -> Path:
    """The sources of the release."""
    return released_tree(RELEASE)


def declarations(stubs: Path) -> Iterator[tuple[str, str, int]]:
    """Each field, enum value and call in a folder of stubs: its parent, its name and its mark."""
    for path in stubs.glob("*_pb2.py"):
        # Importing the modules of two releases would register the same names twice.
        nodes = ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        call = next(
            node
            for node in nodes
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "AddSerializedFile"
        )
        file = FileDescriptorProto.FromString(ast.literal_eval(call.args[0]))
        for parents, members, mark in (
            (file.message_type, "field", versions_pb2.since),
            (file.enum_type, "value", versions_pb2.value_since),
            (file.service, "method", versions_pb2.call_since),
        ):
            for parent in parents:
                yield parent.name, "", 0
                for member in getattr(parent, members):
                    yield parent.name, member.name, member.options.Extensions[mark]


def test_additions_are_marked_with_their_version(released: Path) -> None:
    """Without its mark, a field would be sent to servers that ignore it."""
    stubs = released / "server/src/cronoq_server/_proto"
    known = {(parent, name) for parent, name, _ in declarations(stubs)}
    added = {
        f"{parent}.{name}": mark
        for parent, name, mark in declarations(Path(_proto.__file__).parent)
        # A new message or enum is reached only through a new field or call.
        if (parent, name) not in known and (mark or (parent, "") in known)
    }
    assert "TaskFilter.sequence" in added
    assert not [name for name, mark in added.items() if not RELEASED_PROTOCOL < mark <= PROTOCOL]


@asynccontextmanager
async def downgraded(cluster: Cluster, released: Path) -> AsyncIterator[None]:
    """Replaces the server of `gpu` by the released one, at the same address."""
    await cluster.stop("gpu")
    await cluster.agree("gpu")  # Or one may take it for up, and notice its absence only later.
    (released / "gpu.toml").write_text(cluster.config_text("gpu"))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cronoq_server", "--config", "gpu.toml"),
        cwd=released,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(SOURCES)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert process.stdout is not None
    try:
        while b"server_ready" not in (line := await process.stdout.readline()):
            assert line
        await cluster.agree()
        yield
    finally:
        process.terminate()
        await process.communicate()


async def submit_three(client: Client, pool: str) -> None:
    """Two tasks of the sequence `chat`, and one of none. Their keys make a retry safe."""
    names = enumerate(("chat", "chat", ""))
    await client.submit_batch(
        [TaskSpec("job", pool=pool, key=f"{pool}{at}", sequence=name) for at, name in names]
    )


async def cancelled(client: Client) -> list[str]:
    """The keys of the cancelled tasks."""
    return [task.key async for task in client.list(TaskFilter(statuses=[TaskStatus.CANCELLED]))]


async def bulk_on_all_shards(cluster: Cluster, client: Client, action: BulkAction) -> None:
    """A probe from before a server's start may fail after it, and have its shard left out."""
    while (await client.bulk(action, CHAT)).unavailable_shards:
        await cluster.agree()


async def test_a_bulk_call_by_sequence_is_refused_after_a_downgrade(released: Path) -> None:
    """The clients and the other shards have just talked to a current server at that address."""
    async with (
        sharded() as cluster,
        asyncio.timeout(100),
        Client(cluster.endpoint("gpu")) as direct,
        Client(cluster.endpoint("cpu")) as routed,
        web(cluster, "cpu") as http,
    ):
        for pool in ("default", "llm"):
            await submit_three(routed, pool)
        assert (await direct.bulk(BulkAction.CANCEL, CHAT, dry_run=True)).matched == 4
        assert (await routed.bulk(BulkAction.CANCEL, CHAT)).changed == 4
        assert await cancelled(routed) == ["default0", "default1", "llm0", "llm1"]
        order = {"action": "delete", "filter": {"sequence": "other"}}
        assert (await http.post("/v1/bulk", json=order)).json()["matched"] == 0
        assert (await routed.bulk(BulkAction.DELETE, CHAT)).changed == 4

        async with downgraded(cluster, released):
            await submit_three(direct, "llm")
            for client in (direct, routed):
                for action in BulkAction:
                    with pytest.raises(UnsupportedError, match=r"sequence: .* protocol 8"):
                        await bulk_on_all_shards(cluster, client, action)
                with pytest.raises(UnsupportedError, match=r"sequence: .* protocol 8"):
                    await client.redrive_many(CHAT)
            order = {"action": "cancel", "filter": {"pools": ["llm"], "sequence": "chat"}}
            answer = await http.post("/v1/bulk", json=order)
            assert (answer.status_code, answer.json()["error"]["details"]["shard"]) == (501, "gpu")
            assert await cancelled(routed) == []

            # It would resume a stopped schedule.
            declared = admin_pb2.RecurringRequest(
                name="s", cron="@daily", template={"pool": "llm"}, keep_broken_chain=True
            )
            address = cluster.endpoint("cpu").removeprefix("http://")
            async with grpc.aio.insecure_channel(address) as channel:
                with pytest.raises(grpc.RpcError, match=r"keep_broken_chain: .* protocol 8"):
                    await admin_pb2_grpc.AdminStub(channel).SaveRecurring(declared)

            # The other shards take the filter, and the older one takes what it knows.
            await submit_three(routed, "default")
            here = TaskFilter(pools=["default"], sequence="chat")
            assert (await routed.bulk(BulkAction.CANCEL, here)).changed == 2
            with pytest.raises(UnsupportedError, match=r"filter\.text: .* protocol 8"):
                await routed.bulk(BulkAction.CANCEL, TaskFilter(text="llm2"))
            assert (await routed.bulk(BulkAction.CANCEL, TaskFilter(keys=["llm2"]))).changed == 1
