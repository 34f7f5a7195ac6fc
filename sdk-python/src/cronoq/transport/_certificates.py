"""Reads certificate files, and tells when they have changed and whether they are usable."""

from __future__ import annotations

import codecs
import contextlib
import math
import os
import ssl
import time
from pathlib import Path

from cronoq.options import TlsOptions

from ._trust import current_roots, system_roots


class CertificateFiles:
    """The TLS files of one client or worker."""

    def __init__(self, tls: TlsOptions) -> None:
        self._tls = tls
        self._paths = [Path(path) for path in (tls.ca, tls.cert, tls.key) if path is not None]
        self._refused: tuple[object, ...] | None = None
        self._problem: str | None = None
        self._roots_version = 0
        self._roots_change_at = math.inf

    def version(self) -> tuple[int, ...]:
        """Changes when a file does, and when one version of a CA takes over from another."""
        if time.time() >= self._roots_change_at:
            self._roots_version, self._roots_change_at = self._roots_version + 1, math.inf
        return (self._roots_version, *map(_modified, self._paths))

    def read(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Returns the roots, the key and the certificate.

        Raises:
            OSError: A file cannot be read, or half of the pair is empty.
        """
        tls = self._tls
        ca, key, cert = (
            None if path is None else _read_pem(Path(path)) for path in (tls.ca, tls.key, tls.cert)
        )
        if bool(key) != bool(cert):  # gRPC would abort the process.
            raise OSError(f"{tls.cert if key else tls.key} is empty")
        roots = system_roots() if ca is None else ca
        if roots is not None:
            roots, self._roots_change_at = current_roots(roots)
        return roots, key, cert

    def are_usable(self) -> bool:
        """False while a file is missing or incomplete, or the key is not the certificate's."""
        # Times alone would miss a repair by chmod, or one within a tick of the clock.
        state = (self.version(), *map(_contents, self._paths))
        if state == self._refused:
            return False
        try:
            self._check()
        except OSError as error:
            self._refused, self._problem = state, str(error)
            return False
        self._refused = None
        return True

    def take_problem(self) -> str | None:
        """Returns why the files were found unusable, once per change."""
        problem, self._problem = self._problem, None
        return problem

    def _check(self) -> None:
        for path in self._paths:
            if not _is_complete_pem(_read_pem(path)):
                raise OSError(f"{path} is not a complete PEM file")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # This context never connects, and must not refuse a weak certificate that gRPC accepts.
        with contextlib.suppress(ssl.SSLError):  # Not every TLS library has security levels.
            context.set_ciphers("DEFAULT:@SECLEVEL=0")
        if self._tls.cert is not None:
            # Without a password, an encrypted key would prompt for one.
            context.load_cert_chain(self._tls.cert, self._tls.key, password="")
        if self._tls.ca is not None:
            context.load_verify_locations(self._tls.ca)


def _read_pem(path: Path) -> bytes:
    """The content without byte order marks, which editors add and gRPC does not skip."""
    content = path.read_bytes()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise OSError(f"{path} is in UTF-16; save it as UTF-8")
    return content.replace(codecs.BOM_UTF8, b"")  # Joined files have them in the middle too.


def _is_complete_pem(text: bytes) -> bool:
    """Whether the last block has ended and no other begins. OpenSSL skips a cut BEGIN line."""
    lines = text.split(b"\n")
    markers = [line.rstrip() for line in lines if line.startswith((b"-----BEGIN", b"-----END"))]
    if not markers or (lines[-1] and b"-----BEGIN".startswith(lines[-1])):
        return False
    return markers[-1].startswith(b"-----END") and markers[-1].endswith(b"-----")


def _modified(path: Path) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0  # Being replaced just now; the next look sees the new file.


def _contents(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None
