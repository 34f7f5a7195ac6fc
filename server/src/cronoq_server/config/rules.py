"""Validation rules for single configuration values.

A rule converts a TOML value, or raises `ValueError` with a message for the user.

Messages never contain a value that could be a secret. A rule for strings must accept the bare
string, so that environment variables need no quotes.
"""

from __future__ import annotations

import base64
import contextlib
import os
import re
from collections.abc import Callable
from dataclasses import MISSING, field
from datetime import date, time
from typing import Any
from urllib.parse import urlsplit

from cronoq_server.config.values import Address, parse_address

YEAR_S = 366 * 86_400.0

_SCHEMA = re.compile(r"[a-z_][a-z0-9_]{0,62}")
_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,64}")
_DNS_NAME = re.compile(r"(?:[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9])?\.)*[A-Za-z0-9_-]{1,63}")
_VARIABLE = re.compile(r"[\w.-]+")
_USER_OR_IPV6 = re.compile(r"(?<=://)[^:/@?]*(?::(?!\d+\?\w+=)[^/@]*)?@|\[[^\[\]]*\]")
_PORT = re.compile(r":0*+([0-9]{1,6})[0-9]*+(?:,|$)")
_SHA256 = re.compile(r"[0-9a-fA-F]{64}")

LABEL_MAX = 256
TOKEN_MIN = 16
"""Fewest characters of a token: shorter ones can be guessed."""

SIGNING_KEY_MIN = 24
"""Fewest bytes of a webhook's secret, as the Standard Webhooks specification says."""
SIGNING_KEYS_MAX = 8
NEW_SECRET = "make one with: echo whsec_$(openssl rand -base64 32)"

Rule = Callable[[object], Any]
Labels = tuple[tuple[str, tuple[str, ...]], ...]


def whole(low: int, high: int) -> Rule:
    """A whole number from `low` to `high`."""

    def rule(value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int):
            raise ValueError(f"must be a whole number, not {kind_of(value)}")
        if not low <= value <= high:
            raise ValueError(f"must be from {low} to {high}, not {_short(value)}")
        return value

    return rule


def number(low: float, high: float, *, above: bool = False) -> Rule:
    """A number from `low`, or `above` it, to `high`."""

    def rule(value: object) -> float:
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise ValueError(f"must be a number, not {kind_of(value)}")
        # Of NaN no comparison is true; a whole number may be beyond all floats.
        if not low <= value <= high or (above and value == low):
            least, most = f"{low:.12g}", f"{high:.12g}"
            bound = f"above {least} and at most {most}" if above else f"from {least} to {most}"
            raise ValueError(f"must be {bound}, not {_short(value)}")
        return float(value)

    return rule


def _short(value: object) -> str:
    """Abbreviates an out-of-range number for an error message."""
    text = f"{value:g}" if isinstance(value, float) else str(value)
    return text if len(text) <= 24 else f"a number of {len(text.lstrip('-'))} digits"


def seconds(*, above_zero: bool = False) -> Rule:
    """A duration of up to a year."""
    return number(0, YEAR_S, above=above_zero)


def boolean(value: object) -> bool:
    """True or false."""
    if not isinstance(value, bool):
        raise ValueError(f"must be true or false, not {kind_of(value)}")
    return value


def choice(*words: str) -> Rule:
    """One of some words, in any case."""

    def rule(value: object) -> str:
        if not isinstance(value, str) or value.lower() not in words:
            raise ValueError(f"must be one of {', '.join(words)}, not {value!r}")
        return value.lower()

    return rule


def choices(*words: str) -> Rule:
    """A list of some of these words; it may be empty."""

    def rule(value: object) -> frozenset[str]:
        if not isinstance(value, list):
            raise ValueError(f"must be a list, not {kind_of(value)}")
        return frozenset(map(choice(*words), value))

    return rule


def line(value: object) -> str:
    """A short text for people."""
    if not isinstance(value, str) or len(value) > LABEL_MAX or not value.isprintable():
        raise ValueError(f"must be one line of at most {LABEL_MAX} characters")
    return value


def address(value: object) -> Address:
    """Where to listen."""
    return parse_address(value)


def name(value: object) -> str:
    """The name of a pool, resource, tenant or credential."""
    if not isinstance(value, str) or _NAME.fullmatch(value) is None:
        raise ValueError(f"must be 1 to 64 ASCII letters, digits or any of '_.:-', not {value!r}")
    return value


def names(value: object) -> frozenset[str]:
    """Some names, at least one."""
    if not isinstance(value, list) or not value:
        raise ValueError("must be a list of at least one name")
    return frozenset(name(one) for one in value)


def labels(value: object) -> Labels:
    """A table of labels, each with the value or the list of values that it may have."""
    if not isinstance(value, dict):
        raise ValueError(f"must be a table of label = value, not {kind_of(value)}")
    allowed = []
    for label, given in value.items():
        texts = given if isinstance(given, list) else [given]
        for text, least in ((label, 1), *((one, 0) for one in texts)):
            if not isinstance(text, str) or not least <= len(text) <= LABEL_MAX:
                raise ValueError(
                    f"a label and its values are strings of up to {LABEL_MAX} characters; "
                    f"see {label[:LABEL_MAX]!r}"
                )
            if not text.isprintable():
                raise ValueError(f"label {label!r} has control characters")
        allowed.append((label, tuple(texts)))
    return tuple(sorted(allowed))


def dns_name(value: object) -> str:
    """A host name as certificates carry it."""
    if not isinstance(value, str) or len(value) > 253 or _DNS_NAME.fullmatch(value) is None:
        raise ValueError(f"must be the DNS name of a certificate, not {value!r}")
    return value.lower()


def url(value: object) -> str:
    """An address to send something to."""
    parts = _split(value)
    if parts is None or parts[0] not in ("http", "https") or not parts[1]:
        raise ValueError("must be an http:// or https:// address")
    return str(value)


def request_url(value: object) -> str:
    """An address that the server's HTTP client can send requests to."""
    import httpx  # slow to import, and most servers have no webhook

    text = url(value)
    if not text.isprintable() or " " in text:
        raise ValueError("must not contain spaces or control characters")
    try:
        parsed = httpx.URL(text)
        parsed.host.encode("idna")
        is_valid = urlsplit(text).port != 0
    except httpx.InvalidURL, ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError("must have a valid host and port")
    return text


def signing_secrets(value: object) -> tuple[bytes, ...]:
    """A webhook's secrets, decoded: a list, or one string with spaces or commas between them."""
    given = value.replace(",", " ").split() if isinstance(value, str) else value
    if not isinstance(given, list | tuple) or not 1 <= len(given) <= SIGNING_KEYS_MAX:
        raise ValueError(f"must hold 1 to {SIGNING_KEYS_MAX} secrets")
    return tuple(_signing_key(one) for one in given)


def _signing_key(value: object) -> bytes:
    key = b""
    if isinstance(value, str):
        encoded = value.removeprefix("whsec_").rstrip("=")
        with contextlib.suppress(ValueError):
            key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    if len(key) < SIGNING_KEY_MIN:
        form = f"whsec_ and at least {SIGNING_KEY_MIN} bytes in base64"
        raise ValueError(f"must hold secrets that consist of {form}; {NEW_SECRET}")
    return key


def open_url(value: object) -> str:
    """An address that is printed, so that it must not hold a password."""
    parts = _split(value)
    if parts is None or parts[0] not in ("http", "https") or not parts[1] or parts[2]:
        raise ValueError("must be an http:// or https:// address without a user or a password")
    # urlsplit overlooks whitespace, the scheme's case and an empty query; other readers do not.
    return urlsplit(str(value).strip()).geturl()


def database(value: object) -> str:
    """The address of a PostgreSQL database."""
    # libpq takes brackets and `#` in a password, and IPv6 in a list of hosts; urlsplit does not.
    parts = _split(_USER_OR_IPV6.sub("", value)) if isinstance(value, str) else None
    if parts is None or parts[0] not in ("postgres", "postgresql"):
        raise ValueError("must be a postgres:// address")
    return str(value)


def _split(value: object) -> tuple[str, str, bool] | None:
    """Scheme, host, and whether there is a user; None if it is no address at all.

    Raises:
        ValueError: Its port is out of range; a database address may list several hosts.
    """
    if not isinstance(value, str):
        return None
    try:
        parts = urlsplit(value)
    except ValueError:
        return None
    if any(int(port) > 65_535 for port in _PORT.findall(parts.netloc.rpartition("@")[2])):
        raise ValueError("must have a port of at most 65535")
    return parts.scheme, parts.hostname or "", "@" in parts.netloc


def token(value: object) -> str:
    """A bearer token. Errors must not reveal any part of it."""
    if not isinstance(value, str) or len(value) < TOKEN_MIN:
        raise ValueError(f"must be a string of at least {TOKEN_MIN} characters")
    if not value.isascii() or not value.isprintable() or " " in value:
        raise ValueError("must be printable ASCII without spaces or line breaks, for a header")
    return value


def sha256(value: object) -> str:
    """The SHA-256 of a token in hexadecimal."""
    if not isinstance(value, str) or _SHA256.fullmatch(value) is None:
        raise ValueError("must be the 64 hexadecimal digits of a SHA-256")
    return value.lower()


def set_variable(value: object) -> str:
    """The name of an environment variable that must be set."""
    if not isinstance(value, str) or not value or not os.environ.get(value):
        # Not quoted: a common mistake is to put the secret itself here.
        raise ValueError("must name an environment variable that is set (its name, not its value)")
    return value


def token_variable(value: object) -> str:
    """The name of an environment variable that holds a token."""
    variable = set_variable(value)
    try:
        token(os.environ[variable])
    except ValueError as error:
        raise ValueError(f"the environment variable {variable} {error}") from None
    return variable


def variable_name(value: object) -> str:
    """The name of an environment variable, set or not."""
    if not isinstance(value, str) or _VARIABLE.fullmatch(value) is None:
        raise ValueError("must be the name of an environment variable, not its value")
    return value


def endpoint(value: object) -> str:
    """Where a server is reached: an address with nothing behind host and port."""
    text = open_url(value)
    try:
        parts = urlsplit(text)
        bare = parts.path in ("", "/") and not parts.query and not parts.fragment
        if bare and parts.port != 0:
            return text.rstrip("/")
    except ValueError:
        pass
    raise ValueError("must be http://host:port or https://host:port, with nothing after the port")


def schema(value: object) -> str:
    """The name of a PostgreSQL schema, in which `{shard}` may stand for a shard's name."""
    if not isinstance(value, str) or _SCHEMA.fullmatch(value.replace("{shard}", "x")) is None:
        raise ValueError("must be 1 to 63 of lower-case letters, digits and '_', no digit first")
    return value


def path(value: object) -> str:
    """The path of a file."""
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError("must be the path of a file")
    if "-----BEGIN" in value:  # A key would otherwise be quoted as the name of a missing file.
        raise ValueError("must be the path of a file, not its contents")
    return value


def weights(value: object) -> tuple[tuple[str, float], ...]:
    """A table of tenants and their weights."""
    if not isinstance(value, dict):
        raise ValueError(f"must be a table of tenant = weight, not {kind_of(value)}")
    weigh = number(0, 1e6, above=True)
    return tuple(sorted((name(tenant), weigh(weight)) for tenant, weight in value.items()))


def kind_of(value: object) -> str:
    """The TOML name of a value's type."""
    kinds = {str: "a string", bool: "a boolean", int: "a whole number", float: "a number"}
    if isinstance(value, date | time):
        return "a date or time"
    return kinds.get(type(value), "a table" if isinstance(value, dict) else "a list")


def entry(rule: Rule, default: Any = MISSING) -> Any:
    """A field with its rule; without a default it must be given."""
    if default is MISSING:
        return field(metadata={"rule": rule})
    return field(default=default, metadata={"rule": rule})


def secret(rule: Rule, default: Any = None) -> Any:
    """A field whose value is never printed."""
    return field(default=default, repr=False, metadata={"rule": rule, "secret": True})


def table(cls: type) -> Any:
    """A field that is a table of its own."""
    return field(default_factory=cls, metadata={"table": cls})


def tables(cls: type, default: tuple[Any, ...] = ()) -> Any:
    """A field that is a list of tables."""
    return field(default=default, metadata={"tables": cls})
