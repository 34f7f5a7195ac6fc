"""Logs in to one host, reading the password file as libpq does.

asyncpg keeps the file's escapes in the password, fails at an incomplete line, and skips the file if
`PGPASSWORD` is empty.
"""

from __future__ import annotations

import getpass
import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import asyncpg

from cronoq_server.stores.postgres.url import Target

_ENTRY = re.compile(":".join([r"((?:\\.|[^:\\])*)"] * 5))
# PgBouncer reports a wrong password as the second.
_REFUSALS = (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.ProtocolViolationError)


async def log_in(target: Target, dsn: str, **options: Any) -> Any:
    """Calls `asyncpg.connect` with one of the target's DSNs.

    Raises:
        ValueError: The configuration does not allow a connection.
    """
    params = dict(parse_qsl(urlsplit(dsn).query))
    password = _password_from_file(target, params)
    try:
        return await asyncpg.connect(dsn, password=password, **options)
    except _REFUSALS:
        if password is not None:
            with suppress(ValueError):  # The file may be written for asyncpg, without escapes.
                return await asyncpg.connect(dsn, **options)
        raise
    except PermissionError:
        if _uses_default_tls_files(params):
            _check_home()
        raise


def _given(params: dict[str, str], name: str) -> str:
    return params.get(name) or os.environ.get(f"PG{name.upper()}", "")


def _uses_default_tls_files(params: dict[str, str]) -> bool:
    """Whether asyncpg looks into `~/.postgresql` before it connects."""
    is_local = _given(params, "host").startswith("/")
    mode = _given(params, "sslmode") or ("disable" if is_local else "prefer")
    names = ["sslcert", "sslkey"]
    if mode not in ("allow", "prefer"):
        names += ["sslrootcert", "sslcrl"]
    return mode != "disable" and not all(_given(params, name) for name in names)


def _check_home() -> None:
    """Raises `ValueError` if `~/.postgresql` is closed to this user; OpenSSL names no file."""
    folder = Path(os.path.expanduser("~/.postgresql"))
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            (folder / "postgresql.crt").stat()
    except PermissionError as error:
        raise ValueError(
            f"no permission to look for TLS files in {folder}: set HOME to a directory of this user"
        ) from error


def _password_from_file(target: Target, params: dict[str, str]) -> str | None:
    """Empty if no line matches; None if no file applies."""
    given = partial(_given, params)
    if given("password"):
        return None
    if not (lines := _lines(Path(given("passfile") or os.path.expanduser("~/.pgpass")))):
        return None
    names = dict(target.host_names)
    hosts = [names.get(host) or host.strip("[]") for host in given("host").split(",")]
    if any(not host or host.startswith("/") for host in hosts):
        hosts.append("localhost")
    user = given("user") or getpass.getuser()
    database = params.get("dbname") or given("database") or user
    wanted = (hosts, (given("port") or "5432").split(","), [database], [user])
    for entry in filter(None, map(_ENTRY.match, lines)):
        *fields, password = entry.groups()
        if all(
            field == "*" or _unescaped(field) in values
            for field, values in zip(fields, wanted, strict=True)
        ):
            return _unescaped(password)
    return ""


def _lines(file: Path) -> list[str]:
    """Nothing for a file that others may use, of which asyncpg warns."""
    with suppress(OSError):
        if file.is_file() and (os.name == "nt" or not file.stat().st_mode & 0o077):
            return file.read_text(encoding="utf-8", errors="replace").split("\n")
    return []


def _unescaped(field: str) -> str:
    return re.sub(r"\\(.)", r"\1", field)
