"""Keeps forked children from holding this process's PostgreSQL sessions open.

A session lasts while any process has its socket. If a leader is killed and a member of its process
pool survives, the lock would never be free. So a child that is forked while the connection's event
loop runs loses the socket. One that is forked while the loop stands keeps it: that is a daemon,
which goes on in the child.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from contextlib import suppress
from typing import Final

_sockets: Final[dict[int, tuple[os.stat_result, weakref.ref[asyncio.AbstractEventLoop]]]] = {}
"""By descriptor. An entry outlasts its socket, so the number may belong to another file by now."""


def keep_from_children(descriptor: int) -> None:
    """Registers a socket of the running event loop."""
    if hasattr(os, "register_at_fork"):
        _sockets[descriptor] = os.fstat(descriptor), weakref.ref(asyncio.get_running_loop())


def _detach() -> None:
    for descriptor, (identity, owner) in _sockets.items():
        loop = owner()
        with suppress(OSError):
            if loop and loop.is_running() and os.path.samestat(identity, os.fstat(descriptor)):
                # The number stays taken, since the inherited connection may yet close it.
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, descriptor, inheritable=False)
                os.close(null)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_detach)
