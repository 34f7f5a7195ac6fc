"""Ports for servers that tests start, or start again, at a known address.

They lie below the ephemeral range, so no outgoing connection takes one. Each process has a block of
its own, so parts of the check that run side by side never pick the same.
"""

import contextlib
import functools
import itertools
import socket
from collections.abc import Iterator

BLOCK = 400


@functools.cache
def _block() -> Iterator[int]:
    for first in range(20_000, 32_000, BLOCK):
        with socket.socket() as claim, contextlib.suppress(OSError):
            claim.bind(("127.0.0.1", first))
            claim.detach()  # stays bound until this process ends
            return itertools.cycle(range(first + 1, first + BLOCK))
    raise RuntimeError("no block of ports is free")


def free_port() -> int:
    """A port on which nobody listens."""
    for port in itertools.islice(_block(), BLOCK):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    _block.cache_clear()
    return free_port()


def free_ports(count: int) -> list[int]:
    """Distinct ports on which nobody listens."""
    return [free_port() for _ in range(count)]
