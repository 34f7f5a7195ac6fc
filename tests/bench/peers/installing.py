"""Installs the peers into the cache, outside the project's environment.

An installation is reused while its lock files are unchanged.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.bench.peers.processes import PeerFailed
from tests.processes import ROOT

HERE = Path(__file__).parent
ADAPTERS = HERE / "adapters"
CACHE = Path(os.environ.get("CRONOQ_CACHE", Path.home() / ".cache" / "cronoq")) / "peers"
PYTHON = CACHE / "python" / "bin" / "python"
NODE = CACHE / "node"
RIVER = CACHE / "go" / "river"
TEMPORAL = CACHE / "temporal" / "bin" / "temporal"
TIMEOUT_S = 1800
LAST_LINES = 5


def _run(command: Sequence[object], folder: Path, **env: object) -> None:
    """Runs an installation step; a failure includes its last lines of output."""
    words = [str(word) for word in command]
    if shutil.which(words[0]) is None:
        raise PeerFailed(f"{words[0]} is not installed")
    run = subprocess.run(
        words,
        cwd=folder,
        env={**os.environ, **{name: str(value) for name, value in env.items()}},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if run.returncode:
        output = (run.stdout + run.stderr).strip().splitlines()[-LAST_LINES:]
        raise PeerFailed(f"`{' '.join(words[:3])} …` failed: {' '.join(output)}")


def _once(folder: Path, inputs: Sequence[Path], install: Callable[[], None]) -> None:
    """Installs, unless the same inputs have been installed there before."""
    digest = hashlib.sha256(b"\0".join(path.read_bytes() for path in inputs)).hexdigest()
    stamp = folder / ".stamp"
    if stamp.exists() and stamp.read_text() == digest:
        return
    folder.mkdir(parents=True, exist_ok=True)
    install()
    stamp.write_text(digest)


@functools.cache
def python() -> None:
    """The peers in Python, in an environment of their own."""
    requirements = HERE / "requirements.txt"

    def install() -> None:
        _run([sys.executable, "-m", "venv", "--clear", PYTHON.parents[1]], HERE)
        _run([PYTHON, "-m", "pip", "install", "--quiet", "--no-deps", "-r", requirements], HERE)

    _once(PYTHON.parents[1], [requirements], install)


@functools.cache
def node() -> None:
    """The peers in JavaScript; adapters go beside what they import."""
    sources = HERE / "node"

    def install() -> None:
        for name in ("package.json", "package-lock.json"):
            shutil.copy(sources / name, NODE)
        _run(["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts"], NODE)

    _once(NODE, [sources / "package-lock.json"], install)
    for path in sources.glob("*.mjs"):
        shutil.copy(path, NODE)


@functools.cache
def go() -> None:
    """The program that is River's client and worker."""
    sources = HERE / "river"

    def install() -> None:
        _run(["go", "build", "-o", RIVER, "."], sources, GOFLAGS="-mod=readonly")

    _once(RIVER.parent, sorted(sources.glob("*.*")), install)


def temporal() -> None:
    """Temporal's command, which includes its development server, from conda-forge."""
    if not TEMPORAL.exists():
        prefix = TEMPORAL.parents[1]
        _run(["micromamba", "create", "-qyp", prefix, "-c", "conda-forge", "temporalio-cli"], HERE)


def checkout(commit: str) -> Path:
    """The sources of the server and the Python SDK at a commit."""
    folder = CACHE / "checkout" / commit.replace("/", "-")
    shutil.rmtree(folder, ignore_errors=True)  # a branch may have moved
    folder.mkdir(parents=True)
    archive = folder / "sources.tar"
    _run(["git", "archive", "-o", archive, commit, "server/src", "sdk-python/src"], ROOT)
    _run(["tar", "-xf", archive], folder)
    return folder
