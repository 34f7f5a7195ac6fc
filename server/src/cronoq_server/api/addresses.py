"""Binds the sockets of an address, for both listeners."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from cronoq_server.config import Address

EVERYWHERE: Final = "::"
"""The host that stands for all IPv6 and IPv4 addresses, as it does in gRPC and Go."""

_NOT_HERE: Final = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL)


class AddressInUse(Exception):
    """Another process listens where this one should.

    Attributes:
        address: Where.
    """

    def __init__(self, address: Address, cause: OSError) -> None:
        reason = (
            "is already in use"
            if cause.errno == errno.EADDRINUSE
            else f"can't be bound: {cause.strerror or cause}"
        )
        super().__init__(f"address {address} {reason}")
        self.address = address


def bind(address: Address, *, shared: bool = False) -> list[socket.socket]:
    """Binds a socket to each of the host's addresses that this machine has, all on one port.

    `localhost` resolves to `::1` even where IPv6 is off, so an address that the machine lacks is
    an error only if it has none of the others.

    Args:
        address: Port 0 lets the system choose.
        shared: Whether other sockets with SO_REUSEPORT may bind the port too.

    Raises:
        AddressInUse: Somebody listens there, or it is not this machine's.
    """
    bound: list[socket.socket] = []
    port = address.port
    missing = OSError(errno.EADDRNOTAVAIL, "it has no address")
    try:
        found = socket.getaddrinfo(address.host, port, type=socket.SOCK_STREAM)
        places = dict.fromkeys((family, where) for family, _, _, _, where in found)
        for family, where in places:
            try:
                bound.append(_bind(family, (where[0], port, *where[2:]), shared))
            except OSError as error:
                if error.errno not in _NOT_HERE:
                    raise
                missing = error
            else:
                port = bound[-1].getsockname()[1]
        if not bound and address.host == EVERYWHERE:
            bound.append(_bind(socket.AF_INET, ("", port), shared))
        if not bound:
            raise missing
    except OSError as error:
        for each in bound:
            each.close()
        raise AddressInUse(Address(address.host, port), error) from error
    return bound


def _bind(family: int, where: tuple[Any, ...], shared: bool) -> socket.socket:
    bound = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        # With this, connections of an earlier server that still linger do not count.
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.bind(where)
    except OSError:
        bound.close()
        raise
    return bound


def claim(address: Address) -> Address:
    """Checks that nobody listens at an address, and turns port 0 into a free port.

    Raises:
        AddressInUse: Somebody does, or it is not this machine's.
    """
    probes = bind(address)
    claimed = Address(address.host, probes[0].getsockname()[1])
    try:
        for probe in probes:
            probe.listen(1)
    except OSError as error:
        raise AddressInUse(claimed, error) from error
    finally:
        for probe in probes:
            probe.close()
    return claimed


@contextmanager
def reserved(address: Address) -> Iterator[Address]:
    """Like `claim`, but keeps the port bound, so that the system assigns it to nobody else.

    Raises:
        AddressInUse: Somebody listens there, or it is not this machine's.
    """
    keepers = bind(claim(address) if address.port else address, shared=True)
    try:
        yield Address(address.host, keepers[0].getsockname()[1])
    finally:
        for keeper in keepers:
            keeper.close()
