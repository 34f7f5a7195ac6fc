"""Virtual environments with web frameworks, which the project itself does not depend on."""

import contextlib
import functools
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx

from tests.outbox.rig import eventually

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("CRONOQ_CACHE") or Path.home() / ".cache/cronoq")
UV = (Path(sys.executable).parent / "uv", "--quiet", "--system-certs", "--cache-dir", CACHE / "uv")
PATIENCE_S = 400  # ends a hung process; a busy machine can take two minutes for a sound one


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@contextlib.contextmanager
def background(*command, **options):
    """A process whose whole group ends with the block."""
    with subprocess.Popen(command, process_group=0, text=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


async def page_with(web, path, text=""):
    """Asks for a page until it is served and contains a text."""

    async def served():
        with contextlib.suppress(httpx.ConnectError):
            page = await web.get(path)
            assert not page.is_server_error, page.text
            return page if text in page.text else None

    return await eventually(served)


@functools.cache
def python_with(frameworks):
    """The interpreter of an environment with the `newest` or `oldest` frameworks."""
    venv = ROOT / f"build/frameworks-{frameworks}"
    python = venv / "bin/python"
    if not python.exists():
        run(*UV, "venv", "--clear", "--no-project", "--python", sys.executable, venv)
    run(*UV, "pip", "sync", "--python", python, ROOT / f"requirements/frameworks-{frameworks}.txt")
    return python
