"""Finds the system's root certificates; left alone, gRPC trusts a bundle of its own instead."""

from __future__ import annotations

import contextlib
import os
import ssl
import sys
from pathlib import Path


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
