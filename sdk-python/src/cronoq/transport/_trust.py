"""Prepares the root certificates for gRPC, which by itself trusts a bundle of its own."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import ssl
import sys
import time
from pathlib import Path
from typing import Any

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def best_first(bundle: bytes) -> bytes:
    """Orders CAs that share a name: first those that are valid now, and for longest.

    gRPC takes the first CA of a name, whatever its dates, and so would miss a renewal.
    """
    now, ranked = time.time(), []
    for block in _CERTIFICATE.findall(bundle):
        if found := _name_and_dates(block):
            name, start, end = found
            ranked.append((not start <= now <= end, -end, name, block))
    if len({name for _, _, name, _ in ranked}) == len(ranked):
        return bundle
    return b"\n".join(
        [*(block for *_, block in sorted(ranked)), _CERTIFICATE.sub(_unknown, bundle)]
    )


def _unknown(block: re.Match[bytes]) -> bytes:
    return b"" if _name_and_dates(block[0]) else block[0]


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
