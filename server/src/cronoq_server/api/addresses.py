"""Checks that an address is free, for both listeners."""

from __future__ import annotations

import errno
import socket

from cronoq_server.config import Address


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


def claim(address: Address) -> Address:
    """Checks that nobody listens at an address, and turns port 0 into a free port.

    Raises:
        AddressInUse: Somebody does, or it is not this machine's.
    """
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise AddressInUse(address, error) from error
    port = address.port
    for family, kind, protocol, _, where in found:
        with socket.socket(family, kind, protocol) as probe:
            # With this, connections of an earlier server that still linger do not count.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((where[0], port))
                probe.listen(1)
            except OSError as error:
                raise AddressInUse(Address(address.host, port), error) from error
            port = probe.getsockname()[1]
    return Address(address.host, port)
