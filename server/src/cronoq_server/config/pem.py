"""Reads PEM files so that the configuration check, OpenSSL and gRPC all see the same content."""

from __future__ import annotations

import codecs
import errno
import functools
import os
import re
import ssl
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----([^-]*(?:-[^-]+)*)-----END \1-----")
_BEGINNING = re.compile(rb"(?m)^(?:[ \t]|\\[nr]|\xef\xbb\xbf)*-----BEGIN [A-Z0-9 ]+-----")
_BREAKS = re.compile(rb"\s|\\[nr]")
_LINE = 64


def read_pem(file: str, *, may_be_cut: bool = False) -> bytes:
    """The PEM blocks of a file in canonical form; empty if it has none.

    Editors add byte order marks, and secret stores drop or escape line breaks. TLS libraries differ
    in which of these they accept.

    Raises:
        OSError: The file can't be read, or a block is cut off and not `may_be_cut`.
    """
    content = Path(file).read_bytes()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        content = content.decode("utf-16", "replace").encode()
    if not may_be_cut and _is_cut_off(content):
        raise OSError(errno.EINVAL, "a PEM block is cut off or damaged", file)
    lines = []
    for block in _BLOCK.finditer(content):
        label, body = block[1], _BREAKS.sub(b"", block[2])
        if b":" in body:  # the headers of an encrypted key need their line breaks
            lines.append(block[0])
            continue
        lines.append(b"-----BEGIN %s-----" % label)
        lines += [body[at : at + _LINE] for at in range(0, len(body), _LINE)]
        lines.append(b"-----END %s-----" % label)
    return b"".join(line + b"\n" for line in lines)


def _is_cut_off(content: bytes) -> bool:
    """Whether a block begins but does not end, as while the file is being written."""
    rest = _BLOCK.sub(b"\n", content)
    last_line = rest.rpartition(b"\n")[2][: len(b"-----BEGIN")]
    has_cut_line = last_line.startswith(b"-----B") and b"-----BEGIN".startswith(last_line)
    return has_cut_line or bool(_BEGINNING.search(rest))


def read_cas(file: str) -> bytes:
    """Like `read_pem`, with the CAs that are valid now first."""
    return _current_first(read_pem(file))


def _current_first(content: bytes) -> bytes:
    """Leaves out expired CAs unless all are. gRPC takes the first of a name, whatever its dates."""
    now = datetime.now(UTC)
    blocks = (found[0] + b"\n" for found in _BLOCK.finditer(content))
    spans = {one: _validity_of(one) or (now, now) for one in blocks}
    kept = [one for one, (_, end) in spans.items() if end >= now]
    kept.sort(key=lambda one: spans[one][0] > now)
    return b"".join(kept) or content


@functools.lru_cache(maxsize=1024)
def _validity_of(block: bytes) -> tuple[datetime, datetime] | None:
    """None for any other block, such as OpenSSL's `TRUSTED CERTIFICATE`."""
    from cryptography import x509

    try:
        with warnings.catch_warnings(action="ignore"):  # Some public CAs have the serial 0.
            found = x509.load_pem_x509_certificate(block)
        return found.not_valid_before_utc, found.not_valid_after_utc
    except ValueError, x509.InvalidVersion:
        return None


def system_cas() -> bytes | None:
    """What `ssl` trusts by default, for gRPC; with None, that uses a bundle of its own."""
    if os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        return None
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else []
    if paths.capath:
        files += Path(paths.capath).glob("[0-9a-f]" * 8 + ".[0-9]")  # OpenSSL reads no others.
    found = []
    for file in files:
        with suppress(OSError):
            found.append(read_pem(str(file), may_be_cut=True))
    return _current_first(b"".join(found)) or None


def server_context(certificate: bytes, key: bytes, client_ca: bytes | None) -> ssl.SSLContext:
    """A server's TLS context from what `read_pem` returned.

    Raises:
        ssl.SSLError: OpenSSL refuses the certificate or the key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    with _as_file(certificate) as certificate_file, _as_file(key) as key_file:
        context.load_cert_chain(certificate_file, key_file, password="")  # never prompt
    if client_ca is not None:
        with _as_file(client_ca) as ca_file:
            context.load_verify_locations(ca_file)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in gRPC, it need not be a root
    return context


def client_context(ca: bytes | None = None, *, for_proxy: bool = False) -> ssl.SSLContext:
    """An HTTP client's TLS context.

    Args:
        ca: The CAs to trust, from `read_pem`; None = public ones, or those of `SSL_CERT_FILE`.
        for_proxy: Trusts both public CAs and the system's instead.

    Raises:
        OSError: The CAs can't be loaded.
    """
    import httpx  # slow to import, and most servers have no webhook

    if for_proxy:
        context = httpx.create_ssl_context(trust_env=False)
        context.load_default_certs()
    elif ca is None:
        context = httpx.create_ssl_context()
    else:
        with _as_file(ca) as ca_file:
            context = ssl.create_default_context(cafile=ca_file)
    # Python refuses the CA that a plain `openssl req -x509` makes.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """A path with this content, since `ssl` loads keys from files only; in memory on Linux."""
    if sys.platform == "linux" and hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("pem"), "wb") as file:
            file.write(content)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:  # readable by this user only
            path = Path(folder, "pem")
            path.write_bytes(content)
            yield str(path)
