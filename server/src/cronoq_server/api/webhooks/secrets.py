"""The secrets in a webhook's settings, and their removal from what its endpoint says."""

from __future__ import annotations

import base64
import html
import json
import re
from functools import lru_cache
from typing import Final
from urllib.parse import unquote, unquote_plus, unquote_to_bytes, urlsplit

SECRET_PART_MIN: Final = 12
"""A path segment or query value of this length may be a token."""


def credentials_of(url: str) -> str:
    """The user and password of a URL as basic authentication encodes them; empty without any."""
    parts = urlsplit(url)
    if parts.username is None:
        return ""
    pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return base64.b64encode(pair).decode()


def redacted(text: str, url: str, proxy: str | None, keys: tuple[bytes, ...]) -> str:
    """Replaces the secrets, as they are and with the usual escapes of URLs, HTML and JSON."""
    for secret, escaped in _secrets(url, proxy, keys):
        text = escaped.sub("[redacted]", text.replace(secret, "[redacted]"))
    return text


@lru_cache(256)
def _secrets(
    url: str, proxy: str | None, keys: tuple[bytes, ...]
) -> list[tuple[str, re.Pattern[str]]]:
    """Each secret with a pattern for its escaped forms, the longest first."""
    parts = urlsplit(url)
    values = [pair.partition("=")[2] or pair for pair in parts.query.split("&")]
    tokens = [*parts.path.split("/"), *values, *map(unquote_plus, values)]
    secrets = {parts.path, parts.query, parts.password or "", credentials_of(url)}
    if proxy is not None:  # a proxy's error page may repeat the request's headers
        secrets.update((urlsplit(proxy).password or "", credentials_of(proxy)))
    secrets.update(token for token in tokens if len(token) >= SECRET_PART_MIN)
    secrets.update(base64.b64encode(key).decode().rstrip("=") for key in keys)
    for secret in list(secrets):
        secrets.add(unquote(secret, errors="surrogateescape"))
        secrets.update((unquote(secret), unquote(secret, "latin-1")))
    return [
        (secret, re.compile("".join(map(_any_form, secret))))
        for secret in sorted(secrets, key=len, reverse=True)
        if len(secret) > 1
    ]


def _any_form(char: str) -> str:
    """A pattern for a character and its escapes: `/` is also `%2F` and `&#47;`."""
    if char.isascii() and char.isalnum():
        return char
    code = ord(char)
    percent = "".join(f"%{byte:02x}" for byte in char.encode(errors="surrogateescape"))
    in_json = json.dumps(char)[1:-1], f"\\u{code:04x}", f"\\{char}"
    in_html = html.escape(char), f"&#{code};", f"&#{code:03};", f"&#x{code:x};"
    escapes = "|".join(
        map(
            re.escape,
            sorted({percent, "+" if char == " " else percent, *in_json, *in_html} - {char}),
        )
    )
    return f"(?>(?i:{escapes})|{re.escape(char)})"  # atomic, or backslashes would backtrack
