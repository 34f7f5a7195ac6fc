"""Prepares the root certificates for gRPC, which by itself trusts a bundle of its own."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import ssl
import sys
import time
from pathlib import Path
from typing import Any

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def current_roots(bundle: bytes) -> tuple[bytes, float]:
    """Leaves out expired and early versions of a valid CA; also returns when that may change.

    gRPC takes any one CA of a name, whatever its dates, and so would miss a renewal.
    """
    now = time.time()
    by_name: dict[str, list[tuple[bytes, int, int]]] = {}
    for block in _CERTIFICATE.findall(bundle):
        if found := _name_and_dates(block):
            by_name.setdefault(found[0], []).append((block, found[1], found[2]))
    changes_at = math.inf
    for versions in by_name.values():
        if len({(start, end) for _, start, end in versions}) == 1:
            continue
        changes_at = min([changes_at, *(at for _, *span in versions for at in span if at > now)])
        invalid = [block for block, start, end in versions if not start <= now < end]
        if len(invalid) < len(versions):
            for block in invalid:
                bundle = bundle.replace(block, b"")
    return bundle, changes_at


@functools.lru_cache(maxsize=1024)
def _name_and_dates(block: bytes) -> tuple[str, int, int] | None:
    """None unless it is a CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with contextlib.suppress(ssl.SSLError, ValueError, IndexError):
        context.load_verify_locations(cadata=block.decode("ascii"))
        ca: Any = context.get_ca_certs()[0]
        seconds = ssl.cert_time_to_seconds
        return repr(ca["subject"]), seconds(ca["notBefore"]), seconds(ca["notAfter"])
    return None


def system_roots() -> bytes | None:
    """Returns what Python's `ssl` trusts, as PEM; None leaves the choice to gRPC."""
    if os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        return None
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else []
    if paths.capath:
        # OpenSSL trusts only the files that are named by their subject's hash.
        files += Path(paths.capath).glob("[0-9a-f]" * 8 + ".[0-9]")
    roots = []
    for file in files:
        with contextlib.suppress(OSError):  # a dangling link
            roots.append(file.read_bytes())
    if sys.platform == "win32":
        store = ssl.create_default_context().get_ca_certs(binary_form=True)
        roots += [ssl.DER_cert_to_PEM_cert(root).encode() for root in store]
    return b"\n".join(roots) or None
