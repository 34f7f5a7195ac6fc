"""Certificates for TLS scenarios, generated for each run and valid for this machine."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import trustme
from cryptography.hazmat.primitives import serialization

NAMES = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True, slots=True)
class Identity:
    """A certificate with its key, as files."""

    cert: Path
    key: Path


class Authority:
    """A certificate authority of its own.

    Attributes:
        ca: Its certificate, as a file.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._authority = trustme.CA()
        self.ca = directory / f"{name}-ca.pem"
        self._authority.cert_pem.write_to_path(self.ca)

    def issue(self, name: str) -> Identity:
        """Makes a certificate for servers and clients on this machine."""
        issued = self._authority.issue_cert(*NAMES, common_name=name)
        cert = self._directory / f"{self._name}-{name}.pem"
        identity = Identity(cert, cert.with_suffix(".key"))
        issued.cert_chain_pems[0].write_to_path(identity.cert)
        # PKCS #8 is the one format that every TLS library reads; Java's reads no other.
        key = serialization.load_pem_private_key(issued.private_key_pem.bytes(), password=None)
        pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        identity.key.write_bytes(key.private_bytes(pem, pkcs8, serialization.NoEncryption()))
        return identity


@dataclass(frozen=True, slots=True)
class Certificates:
    """All that a run needs: one authority that participants trust, and one that they do not."""

    trusted: Authority
    foreign: Authority
    server: Identity
    client: Identity
    foreign_server: Identity
    foreign_client: Identity


def make_certificates(directory: Path) -> Certificates:
    """Makes the certificates of a run in a directory."""
    trusted, foreign = Authority(directory, "trusted"), Authority(directory, "foreign")
    return Certificates(
        trusted,
        foreign,
        trusted.issue("server"),
        trusted.issue("client"),
        foreign.issue("server"),
        foreign.issue("client"),
    )
