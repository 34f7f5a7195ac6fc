"""`Worker`: holds a session with the server and runs handlers for its leases."""

from ._worker import Worker

__all__ = ["Worker"]
