"""The default byte limit follows the memory that the process really has."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cronoq_server.process_memory import MIB, available_bytes, default_limit


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 64 * MIB}),
        ("0::/a", {"a/memory.max": 99 * MIB, "a/memory.high": 64 * MIB}),
        ("0::/", {"memory.max": 64 * MIB}),
        ("5:cpu:/x\n4:memory:/docker/1", {"memory/memory.limit_in_bytes": 64 * MIB}),
    ],
)
def test_the_tightest_cgroup_counts(tmp_path: Path, cgroup: str, files: dict[str, object]) -> None:
    """Of either version, and also where a container sees only its own."""
    contents = {f"sys/fs/cgroup/{name}": value for name, value in files.items()}
    for name, value in (contents | {"proc/self/cgroup": cgroup}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    assert available_bytes(tmp_path) == 64 * MIB


def test_a_resource_limit_counts() -> None:
    """As `ulimit -d` sets it, less what the stacks of threads take of it."""
    program = (
        "import resource; from cronoq_server.process_memory import available_bytes; "
        f"resource.setrlimit(resource.RLIMIT_DATA, ({300 * MIB}, -1)); print(available_bytes())"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program])) == 204 * MIB


def test_the_default_leaves_room_for_the_server_itself() -> None:
    """A tiny process still takes tasks."""
    assert [default_limit(size * MIB) // MIB for size in (64, 512, 4096)] == [16, 192, 1984]


def test_a_server_serves_under_a_limit_on_address_space(tmp_path: Path) -> None:
    """As `ulimit -v` sets it; with a heap for each thread, gRPC could not start its own."""
    limited = ["sh", "-c", 'ulimit -v 400000 2>/dev/null; exec "$@"', "sh", sys.executable]
    ports = ["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"]
    command = [*limited, "-m", "cronoq_server", "--store", "sqlite:queue.db", *ports]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline().startswith("serving")
        finally:
            server.kill()
