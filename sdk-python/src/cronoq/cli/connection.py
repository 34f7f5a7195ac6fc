"""Resolves a command's endpoint and credentials.

The command line comes first, then the environment, then the profile, then the default. A profile is
a table of the configuration file, chosen by `--profile` or `CRONOQ_PROFILE`:

    [profiles.default]
    endpoint = "https://queue.example.com:7070"
    token_env = "QUEUE_TOKEN"
    ca = "ca.pem"
"""

from __future__ import annotations

import json
import os
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cronoq.client import Client
from cronoq.options import TlsOptions

ENDPOINT = "127.0.0.1:7070"
KEYS = ("endpoint", "token", "token_env", "ca", "cert", "key")
_OPTIONS = {
    "endpoint": "--endpoint",
    "token": "--token",
    "ca": "--tls-ca",
    "cert": "--tls-cert",
    "key": "--tls-key",
}
_LOCAL = (ENDPOINT, "localhost:7070", f"http://{ENDPOINT}", "http://localhost:7070")


class Misconfigured(Exception):
    """The configuration file, or a choice from it, is wrong."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """Which server, and as whom.

    Attributes:
        endpoint: `host:port`, `http://…` or `https://…`.
        token: Bearer token; never shown.
        ca: Certificates to trust.
        cert: This side's certificate.
        key: Its key.
    """

    endpoint: str = ENDPOINT
    token: str | None = field(default=None, repr=False)
    ca: str | None = None
    cert: str | None = None
    key: str | None = None

    def usable_endpoint(self) -> str:
        """The endpoint, for a command that connects to it."""
        return self.endpoint

    def client(self, *, deadline: float) -> Client:
        """A client for it; the caller closes it.

        Raises:
            Misconfigured: The endpoint can't be read, or another choice is none that can be.
        """
        files = {"ca": self.ca, "cert": self.cert, "key": self.key}
        try:
            tls = TlsOptions(**files) if any(files.values()) else None
            return Client(self.usable_endpoint(), token=self.token, tls=tls, deadline=deadline)
        except ValueError as error:
            raise Misconfigured(str(error)) from error


class _Misdirected(Target):
    """The default endpoint, although a misplaced setting names another."""

    def usable_endpoint(self) -> str:
        raise Misconfigured("the endpoint is misplaced: settings belong under [profiles.default]")


def config_path(environment: Mapping[str, str]) -> Path:
    """Where the configuration file is, whether it exists or not."""
    if named := environment.get("CRONOQ_CONFIG"):
        return Path(named)
    # Unlike pathlib, os.path leaves the tilde as it is for a user without a home.
    home = environment.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(home, "cronoq", "config.toml")


def choose(
    given: Mapping[str, str | None],
    profile: str | None,
    environment: Mapping[str, str] = os.environ,
    *,
    warn: Callable[[str], None] = lambda _: None,
) -> Target:
    """Puts together what the command line, the environment and the profile say.

    Args:
        given: What the command line says, by the names of `Target`.
        profile: The profile that it names.
        environment: Variables: CRONOQ_ENDPOINT, CRONOQ_TOKEN, CRONOQ_CA, CRONOQ_CERT, CRONOQ_KEY,
            CRONOQ_PROFILE, CRONOQ_CONFIG.
        warn: Is told of settings and options that have no effect.

    Raises:
        Misconfigured: The file can't be read, or has no such profile.
    """
    named = profile or environment.get("CRONOQ_PROFILE")
    path = config_path(environment)
    kept, stray = _profile(path, named, environment)
    if stray:
        warn(f"{path}: {', '.join(stray)} ignored: settings belong under [profiles.default]")
    if profile == "":
        warn("--profile is empty, so it is ignored")
    chosen: dict[str, str] = {}
    for name, option in _OPTIONS.items():
        variable = f"CRONOQ_{name.upper()}"
        value = given.get(name) or environment.get(variable) or kept.get(name)
        if value:
            chosen[name] = value
        if given.get(name) == "" and (value or name == "endpoint"):
            warn(f"{option} is empty, so it is ignored")
        if named and not given.get(name) and kept.get(name) and kept[name] != value:
            warn(f"{variable} overrides the {name} of profile {named!r}")
    if "endpoint" not in chosen and environment.get("CRONOQ_CONFIG") and not os.path.exists(path):
        warn(f"CRONOQ_CONFIG: there is no {path}, so the endpoint is {ENDPOINT}")
    if "endpoint" not in chosen and (stray.get("endpoint") or ENDPOINT) not in _LOCAL:
        return _Misdirected(**chosen)
    return Target(**chosen)


def _profile(
    path: Path, name: str | None, environment: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, Any]]:
    """The profile's settings and, if it is missing, the misplaced ones."""
    if not os.path.exists(path):  # also if the home belongs to another user
        if name is None:
            return {}, {}
        raise Misconfigured(f"there is no {path}, so there is no profile {name!r}")
    try:
        source = path.read_bytes()
        document: dict[str, Any] = tomllib.loads(source.decode(json.detect_encoding(source)))
    except (OSError, ValueError, RecursionError) as error:  # of TOML, of UTF-8, of endless numbers
        raise Misconfigured(f"{path} can't be read: {error}") from error
    profiles = document.get("profiles", {})
    if name is None and not (isinstance(profiles, dict) and "default" in profiles):
        return {}, _misplaced(document)
    if not isinstance(profiles, dict):
        raise Misconfigured(f"{path}: profiles must be written as [profiles.NAME]")
    found = profiles.get(name or "default")
    if found is None:
        known = ", ".join(sorted(profiles)) or "none"
        raise Misconfigured(f"{path} has no profile {name!r}; there is {known}")
    return _checked(path, name or "default", found or {}, environment), {}


def _misplaced(table: object) -> dict[str, Any]:
    """Settings meant for the default profile. CRONOQ_CONFIG may also name a server's file."""
    if isinstance(table, list):
        return {key: value for one in table for key, value in _misplaced(one).items()}
    if not isinstance(table, dict):
        return {}
    inner = [table.get(key) for key in ("default", "profile", "profiles")]
    if isinstance(table.get("profile"), str) and isinstance(table.get("profiles"), dict):
        inner.append(table["profiles"].get(table["profile"]))
    return _misplaced(inner) | {key: table[key] for key in KEYS if isinstance(table.get(key), str)}


def _checked(
    path: Path, name: str, table: object, environment: Mapping[str, str]
) -> dict[str, str]:
    where = f"{path}: profiles.{name}"
    if not isinstance(table, dict):
        raise Misconfigured(f"{where} must be a table")
    for key, value in table.items():
        if key not in KEYS:
            raise Misconfigured(f"{where}.{key}: unknown key; there is {', '.join(KEYS)}")
        if not isinstance(value, str):
            raise Misconfigured(f"{where}.{key} must be a string")
    kept = dict(table)
    variable = kept.pop("token_env", None)
    if variable is not None:
        if "token" in kept:
            raise Misconfigured(f"{where}: token and token_env exclude each other")
        kept["token"] = environment.get(variable, "")
    for file in ("ca", "cert", "key"):
        if file in kept:
            kept[file] = str(path.parent / os.path.expanduser(kept[file]))
    return kept
