"""Warns of a fixture that starts a worker on another server before `cronoq_server` is set up.

The order of fixtures is left alone, since an earlier one may prepare the server's environment.
Nor is the start refused: the worker may be meant for that server.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import warnings
from collections.abc import Iterator

from cronoq._start_guard import GUARDS
from cronoq.transport._endpoint import parse_configured

_PROBE_S = 1.0


@contextlib.contextmanager
def guarding(fixture: str, scope: str, initial_endpoint: str | None) -> Iterator[None]:
    """Covers the setup of a fixture; `initial_endpoint` is CRONOQ_ENDPOINT before any had run."""
    GUARDS.append(functools.partial(_check, fixture, scope, initial_endpoint))
    try:
        yield
    finally:
        GUARDS.pop()


def _check(fixture: str, scope: str, initial_endpoint: str | None, endpoint: str) -> None:
    # As by `cronoq_server`.
    is_chosen = os.getenv("CRONOQ_ENDPOINT") not in (None, initial_endpoint)
    if is_chosen or not _is_listening(endpoint):
        return
    problem = (
        f"the fixture {fixture!r} starts a worker before `cronoq_server` is set up, so it takes "
        f"the tasks of the server at {endpoint}"
    )
    otherwise = "if that server is meant, give the worker or its App that endpoint"
    remedy = "let the fixture request `cronoq_server`"
    if scope != "function":
        remedy += ", with the scope 'function'"
    warnings.warn(f"{problem}: {remedy}; {otherwise}", stacklevel=1)


def _is_listening(endpoint: str) -> bool:
    """Without a server the worker does no harm, and its test may well pass."""
    parsed = parse_configured(endpoint, tls=False)
    try:
        socket.create_connection((parsed.host, parsed.port), _PROBE_S).close()
    except OSError:
        return False
    return True
