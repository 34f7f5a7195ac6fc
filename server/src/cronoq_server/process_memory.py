"""How much memory this process takes and may use, and the default byte limit that follows."""

from __future__ import annotations

import math
import os
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cronoq_server import cgroups

MIB: Final = 1024 * 1024

RESERVED_BYTES: Final = 128 * MIB
"""What a server takes without any task: the interpreter, gRPC and the store's connections."""

STACK_BYTES: Final = 8 * MIB
STACKS_BYTES: Final = 12 * STACK_BYTES
"""Resource limits also count what is only mapped, such as the stacks of a dozen threads."""

LIBRARIES_BYTES: Final = 64 * MIB
"""The limit on address space counts the code of shared libraries too."""

M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -2, -3, -8
"""Options of glibc's `mallopt`."""

REUSED_BLOCK_MAX: Final = 16 * MIB

SMALL_CAP_MAX: Final = 4096 * MIB
"""Up to this cap, returning the buffers of a burst is worth slower large messages."""

MAPPED_BLOCK_MIN: Final = 128 * 1024
"""Below the 250 KiB of a full read from a socket, or uploads would keep extending the heap."""

LIMIT_MIN: Final = 16 * MIB
ASSUMED_BYTES: Final = 8192 * MIB

CAPS_VALID_S: Final = 10.0
"""A container can be resized while it runs."""

OTHERS_VALID_S: Final = 0.25
"""The kernel sums `memory.stat` over all CPUs and descendants, which can take milliseconds."""

_MAPPED, _RESIDENT, _SHARED, _DATA = 0, 1, 2, 5
"""Fields of /proc/self/statm."""


def default_limit(available: int) -> int:
    """Half of what is left for tasks; the rest is for messages, caches and fragmentation."""
    return max(LIMIT_MIN, (available - RESERVED_BYTES) // 2)


def available_bytes(root: Path = Path("/")) -> int:
    """The least of the machine's memory, the limits of the cgroups and the resource limits."""
    if sys.platform == "win32":  # only the embedded scheduler runs there
        return ASSUMED_BYTES
    import resource

    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    unused = {
        resource.RLIMIT_AS: STACKS_BYTES + LIBRARIES_BYTES,
        resource.RLIMIT_DATA: STACKS_BYTES,
    }
    mapped = [
        limit - unused[kind]
        for kind in unused
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY
    ]
    limits = [machine, *mapped]
    with suppress(OSError):  # no free descriptor
        limits += [group.limit for group in cgroups.limiting(root)]
    return min(limits)


class MemoryGauge:
    """Reads how much of its tightest cap this process takes.

    What a cgroup charges to others comes off the cap, and is not added to what is taken. So a
    small server has no pressure in a large cgroup that others fill to 90 %.

    While the process has no free descriptor, the cgroups' last figures apply.
    """

    def __init__(self, root: Path = Path("/"), clock: Callable[[], float] = time.monotonic) -> None:
        self._root = root
        self._clock = clock
        self._statm = str(root / "proc/self/statm")
        self._descriptor: int | None = None
        self._caps: list[tuple[int, int]] = []
        self._cgroups: list[cgroups.Cgroup] = []
        self._others: list[int] = []
        self._caps_until = self._others_until = -math.inf
        self()  # while descriptors are free; these figures are only a fallback
        self._caps_until = -math.inf

    def __call__(self) -> tuple[int, int, int] | None:
        """Bytes taken, left to this process, and charged to others; None without Linux's /proc."""
        try:
            pages = self._read_pages()
        except OSError:
            return None
        page, now = os.sysconf("SC_PAGE_SIZE"), self._clock()
        own = pages[_RESIDENT] * page
        with suppress(OSError):
            if now >= self._caps_until:
                self._read_caps()
                self._caps_until, self._others_until = now + CAPS_VALID_S, now
                if self._trim(own):
                    pages = self._read_pages()
                    own = pages[_RESIDENT] * page
            if self._cgroups and now >= self._others_until:
                swap = cgroups.free_swap_bytes(self._root)
                self._others = [group.charged_to_others(own, swap) for group in self._cgroups]
                self._others_until = now + OTHERS_VALID_S
        readings = [(pages[field] * page, cap, 0) for field, cap in self._caps]
        for group, others in zip(self._cgroups, self._others, strict=False):
            readings.append((own, max(min(own, group.limit), group.limit - others), others))
        return max(readings, key=lambda reading: reading[0] / max(1, reading[1]), default=None)

    def _read_pages(self) -> list[int]:
        if self._descriptor is None:
            self._descriptor = os.open(self._statm, os.O_RDONLY)
            weakref.finalize(self, os.close, self._descriptor)
        pages = [int(field) for field in os.pread(self._descriptor, 256, 0).split()]
        # Pages of files, such as the code of libraries, can be reclaimed.
        pages[_RESIDENT] -= pages[_SHARED]
        return pages

    def _trim(self, own: int) -> bool:
        """Returns free pages within the heap, if the process takes a quarter of a small cgroup."""
        is_tight = any(group.limit <= min(4 * own, SMALL_CAP_MAX) for group in self._cgroups)
        if is_tight:
            _call_allocator("malloc_trim", REUSED_BLOCK_MAX)
        return is_tight

    def _read_caps(self) -> None:
        """Finds the cgroups that matter, and each other cap with its field of statm."""
        import resource

        machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        self._cgroups = [group for group in cgroups.limiting(self._root) if group.limit < machine]
        self._caps = [(_RESIDENT, machine)]
        for field, kind in (_MAPPED, resource.RLIMIT_AS), (_DATA, resource.RLIMIT_DATA):
            if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
                self._caps.append((field, limit))


def reuse_large_buffers() -> None:
    """Has glibc keep some buffers of large messages, instead of faulting in new pages for each.

    A heap shrinks only from its end, so one live block can pin all the buffers of a burst. Under a
    small cap they therefore use the heap's spare room, but never extend it: further ones are
    mapped, and unmapped when freed. `malloc_trim` would not return their address space.

    This affects the whole process, so an embedded scheduler must not call it.
    """
    available = max(0, available_bytes())
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    if "MALLOC_MMAP_THRESHOLD_" in os.environ or "glibc.malloc.mmap_threshold" in tunables:
        return
    if available > SMALL_CAP_MAX:
        # glibc keeps up to twice the largest block freed so far. This one is never touched.
        bytes(REUSED_BLOCK_MAX)
        return
    spare = min(REUSED_BLOCK_MAX, available // 40)
    _mallopt(M_MMAP_THRESHOLD, MAPPED_BLOCK_MIN)
    _mallopt(M_TOP_PAD, spare)
    _mallopt(M_TRIM_THRESHOLD, 2 * spare)


def fit_address_space() -> None:
    """Under `ulimit -v` or `-d`, has all threads share one heap. Call it before any thread starts.

    glibc otherwise maps 64 MiB for each thread, and a server maps 900 MiB before its first task.
    `ulimit -d` would count the spare room of each of these heaps.
    """
    if sys.platform != "linux":
        return
    import resource

    kinds = resource.RLIMIT_AS, resource.RLIMIT_DATA
    if any(resource.getrlimit(kind)[0] != resource.RLIM_INFINITY for kind in kinds):
        _mallopt(M_ARENA_MAX, 1)
        if resource.getrlimit(resource.RLIMIT_STACK)[0] > STACK_BYTES:
            _set_default_stack(STACK_BYTES)


def _set_default_stack(size: int) -> None:
    """Sizes the stacks of all new threads, gRPC's too; glibc would take `ulimit -s` for that."""
    with suppress(ImportError, OSError, AttributeError):  # as below, or another C library
        import ctypes

        libc = ctypes.CDLL(None)
        attributes = (ctypes.c_long * 32)()  # more than any platform's `pthread_attr_t`
        if libc.pthread_attr_init(attributes) == 0:
            if libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(size)) == 0:
                libc.pthread_setattr_default_np(attributes)
            libc.pthread_attr_destroy(attributes)


def _mallopt(option: int, value: int) -> None:
    _call_allocator("mallopt", option, value)


def _call_allocator(name: str, *arguments: int) -> None:
    """Calls a function of glibc's allocator; does nothing with other C libraries."""
    if sys.platform != "linux":
        return
    with suppress(ImportError, OSError):  # Python was built without ctypes, or linked statically
        import ctypes

        if function := getattr(ctypes.CDLL(None), name, None):
            function(*map(ctypes.c_long, arguments))
