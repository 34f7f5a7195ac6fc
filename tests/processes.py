"""Starts servers and helper programs as processes, and measures and signals process trees."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.ports import free_port

ROOT = Path(__file__).resolve().parents[1]
SERVER = (sys.executable, "-m", "cronoq_server")
SERVING = "serving gRPC on "
ANY_PORTS = ("--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0")
STOP_TIMEOUT_S = 30.0


class Server(NamedTuple):
    """A server process that is ready."""

    pid: int
    address: str
    http_port: int


@contextlib.contextmanager
def started(module: Sequence[str], ready: str, **options: Any) -> Iterator[tuple[int, str]]:
    """Runs `python -m MODULE`, and yields its pid and what follows `ready` in its first line."""
    command = [sys.executable, "-m", *module]
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, text=True, **options
    ) as process:
        try:
            line = process.stdout.readline().strip()
            if not line.startswith(ready):
                raise RuntimeError(f"{module[0]} did not start: it printed {line!r}")
            yield process.pid, line.removeprefix(ready)
        finally:
            stop_tree(process, STOP_TIMEOUT_S)


@contextlib.contextmanager
def running_server(
    config: str, *arguments: str, store: str = "", folder: Path | None = None, **options: Any
) -> Iterator[Server]:
    """Runs a server for the duration of the block.

    Args:
        config: The text of its configuration file.
        *arguments: More of its command line.
        store: Its `--store`; `sqlite` alone means a file in the folder.
        folder: Holds its files; a temporary one by default.
        **options: For `subprocess.Popen`.
    """
    with tempfile.TemporaryDirectory(prefix="cronoq-server-") as temporary:
        file, http_port = Path(folder or temporary, "cronoq.toml"), free_port()
        file.write_text(config)
        arguments += ("--config", str(file), "--http-addr", f"127.0.0.1:{http_port}")
        if store:
            sqlite = f"sqlite:{file.with_name('store.sqlite3')}"
            arguments += ("--store", sqlite if store == "sqlite" else store)
        with started((SERVER[-1], *arguments), SERVING, **options) as (pid, address):
            yield Server(pid, address, http_port)


async def spawn_server(
    *arguments: str | Path, wrapper: Sequence[str] = (), **options: Any
) -> asyncio.subprocess.Process:
    """Starts a server without waiting for it, for tests of its output, signals and exit code."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    return await asyncio.create_subprocess_exec(*wrapper, *SERVER, *arguments, **options)


@contextlib.asynccontextmanager
async def spawned_server(
    *arguments: str | Path, **options: Any
) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """Yields a spawned server and its address once it is ready, and kills it afterwards."""
    process = await spawn_server(*arguments, **options)
    try:
        line = (await process.stdout.readline()).decode()
        assert line.startswith(SERVING), (line, await process.communicate())
        yield process, line.removeprefix(SERVING).strip()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


def cpu_seconds(*pids: int) -> float:
    """Returns the CPU time of these processes, without their children."""
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)


def resident_bytes(pid: int | None = None) -> int:
    """Returns the resident memory of a process, by default of this one."""
    return psutil.Process(pid).memory_info().rss


def resident_mb(pid: int) -> float:
    """Returns the resident memory of a process in MB."""
    return resident_bytes(pid) / 1e6


def tree(*roots: int) -> list[psutil.Process]:
    """Returns these processes and their descendants, each root before its own."""
    found = []
    for root in roots:
        with contextlib.suppress(psutil.NoSuchProcess):
            found += [process := psutil.Process(root), *process.children(recursive=True)]
    return found


def _each(processes: Sequence[psutil.Process], method: str, *arguments: Any) -> list[Any]:
    """Calls a method on those processes that still exist."""
    results = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            results.append(getattr(process, method)(*arguments))
    return results


def tree_cpu_seconds(*roots: int) -> float:
    """Returns the CPU time of process trees, including children that have exited."""
    return sum(sum(times[:4]) for times in _each(tree(*roots), "cpu_times"))


def tree_memory_mb(*roots: int) -> float:
    """Returns the memory of process trees; shared pages count once. Needs Linux."""
    return sum(memory.pss for memory in _each(tree(*roots), "memory_full_info")) / 1e6


def signal_tree(number: signal.Signals, *roots: int) -> None:
    """Sends a signal to every process of these trees."""
    _each(tree(*roots), "send_signal", number)


def stop_tree(process: subprocess.Popen[Any], timeout_s: float = 5.0) -> None:
    """Terminates a process, then kills whatever is left of its tree."""
    members = tree(process.pid) if process.poll() is None else []
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    _each(members, "kill")
    process.wait()
