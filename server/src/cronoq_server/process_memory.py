"""How much memory this process may use, from which the default of the byte limit follows."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

MIB: Final = 1024 * 1024

RESERVED_BYTES: Final = 128 * MIB
"""What a server takes without any task: the interpreter, gRPC and the store's connections."""

STACKS_BYTES: Final = 96 * MIB
"""Resource limits also count what is only mapped, such as the stacks of a dozen threads."""

LIMIT_MIN: Final = 16 * MIB
ASSUMED_BYTES: Final = 8192 * MIB


def default_limit(available: int) -> int:
    """Half of what is left for tasks; the rest is for messages, caches and fragmentation."""
    return max(LIMIT_MIN, (available - RESERVED_BYTES) // 2)


def available_bytes(root: Path = Path("/")) -> int:
    """The least of the machine's memory, the limits of the cgroups and the resource limits."""
    if sys.platform == "win32":  # only the embedded scheduler runs there
        return ASSUMED_BYTES
    import resource

    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    soft = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    mapped = [limit - STACKS_BYTES for limit in soft if limit != resource.RLIM_INFINITY]
    return min([machine, *_cgroup_limits(root), *mapped])


def _cgroup_limits(root: Path) -> Iterator[int]:
    """The limits of this process's cgroup and its ancestors, of version 1 or 2."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers:
            mount, files = root / "sys/fs/cgroup", ["memory.max", "memory.high"]
        elif "memory" in controllers.split(","):
            mount, files = root / "sys/fs/cgroup/memory", ["memory.limit_in_bytes"]
        else:
            continue
        # A container may see its own cgroup at the mount point, whatever its name is.
        group = PurePosixPath(name.lstrip("/"))
        for folder in (group, *group.parents):
            for file in files:
                if (text := _read(mount / folder / file).strip()).isdigit():
                    yield int(text)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
