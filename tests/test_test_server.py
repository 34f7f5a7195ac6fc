"""The lifetime of the server that the SDKs start for tests."""

import contextlib
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

from cronoq.testing import start_test_server

SCRIPT = """
import asyncio, sys
from cronoq.testing import start_test_server

async def main():
    async with start_test_server(command=sys.argv[1]) as server:
        print(server.endpoint, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


def test_the_server_exits_when_its_test_is_killed(tmp_path: Path) -> None:
    """A killed process runs no cleanup, so the server has to notice by itself."""
    alive, wrapper = tmp_path / "alive", tmp_path / "server"
    os.mkfifo(alive)
    wrapper.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m cronoq_server "$@" 9>"{alive}"\n')
    wrapper.chmod(0o700)
    command = [sys.executable, "-c", SCRIPT, str(wrapper)]
    with (
        os.fdopen(os.open(alive, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as pipe,
        subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as test,
    ):
        try:
            assert test.stdout is not None
            assert test.stdout.readline()
            assert pipe.read(1) is None  # the server holds the other end
            test.kill()
            select.select([pipe], [], [], 30)
            assert pipe.read(1) == b""
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(test.pid, signal.SIGKILL)


async def test_a_wrapper_may_pipe_in_the_configuration(tmp_path: Path) -> None:
    """The end of that pipe is not the end of the test."""
    wrapper, config = tmp_path / "server", tmp_path / "config"
    os.mkfifo(config)
    wrapper.write_text(
        f'#!/bin/sh\n: >"{config}" &\nexec "{sys.executable}" -c "'
        "import runpy, sys; sys.stdin.read(); runpy.run_module('cronoq_server', None, '__main__')"
        f'" "$@" <"{config}"\n'
    )
    wrapper.chmod(0o700)
    async with start_test_server(command=str(wrapper)) as server:
        await server.advance(1)
