"""The example of docs/shards.md, run as it stands but for its ports."""

import asyncio
import os
import re
import shlex
import ssl
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import httpx

from cronoq_server.engine.ids import shard_of
from tests.ports import free_ports

PAGE = Path(__file__).parents[2] / "docs/shards.md"


async def stop(process):
    """Ends a server."""
    with suppress(ProcessLookupError):
        process.terminate()
    await process.wait()


async def test_the_shards_of_the_example_reach_each_other(tmp_path):
    """Each server admits a task for the other one's pool."""
    ports = free_ports(4)
    page = re.sub(r":707([0-3])", lambda found: f":{ports[int(found[1])]}", PAGE.read_text())
    config, commands = re.findall(r"test_guide.py -->\n```\w+\n(.*?)```", page, re.DOTALL)
    (tmp_path / "cronoq.toml").write_text(config)
    (_, export), *lines = map(shlex.split, commands.splitlines())
    variable, token = export.split("=")
    async with AsyncExitStack() as stack, asyncio.timeout(100):
        for program, *arguments in lines:
            process = await asyncio.create_subprocess_exec(
                Path(sys.executable).with_name(program),
                *(argument for argument in arguments if argument != "&"),
                cwd=tmp_path,
                env=os.environ | {variable: token},
            )
            stack.push_async_callback(stop, process)
            if "&" not in arguments:
                assert await process.wait() == 0
        trust = ssl.create_default_context(cafile=tmp_path / "certs/ca.pem")
        client = httpx.AsyncClient(
            verify=trust, headers={"authorization": f"Bearer {token}"}, trust_env=False
        )
        await stack.enter_async_context(client)
        for port, pool, number in ((ports[1], "llm", 2), (ports[3], "default", 1)):
            while True:  # until both have started and probed each other
                with suppress(httpx.TransportError):
                    answer = await client.post(
                        f"https://localhost:{port}/v1/tasks", json={"pool": pool}
                    )
                    if answer.status_code != 503:
                        break
                await asyncio.sleep(0.1)
            assert shard_of(int(answer.json()["id"])) == number
