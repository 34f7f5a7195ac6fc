"""Tells what an HTTP client, such as one of `httpx` or `requests`, adds to each request."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http.cookiejar import CookieJar
from typing import Any, NamedTuple
from urllib.parse import urlsplit

LOGIN_ATTRIBUTES = ("headers", "params", "cookies", "auth")
_SESSION_NAME = re.compile(r"sess|sid|auth|token|login|user", re.IGNORECASE)
_LOGIN_PATH = re.compile(r"(log|sign)[-_]?in|auth(?!or)|session|token", re.IGNORECASE)


class Part(NamedTuple):
    """A header, parameter or cookie, or the `auth`. Only a cookie has a `domain`."""

    kind: str
    name: str
    domain: str = ""

    def goes_with(self, request: Any) -> bool:
        """Whether a request would have it."""
        host = urlsplit(str(getattr(request, "url", ""))).hostname or ""
        ending = "." + self.domain.lstrip(".")
        # A cookie jar adds `.local` to a host without dots.
        return not self.domain or any(f".{host}{end}".endswith(ending) for end in ("", ".local"))

    def names_session(self) -> bool:
        """Whether a site that sets it again may have begun an anonymous session."""
        return self.kind == "cookie" and bool(_SESSION_NAME.search(self.name))


def asks_for_login(request: Any) -> bool:
    """Whether a request looks like one that needs no session, since it begins one."""
    return bool(_LOGIN_PATH.search(urlsplit(str(getattr(request, "url", ""))).path))


def is_http_client(client: Any) -> bool:
    """Whether it has the methods of one."""
    return all(callable(getattr(type(client), name, None)) for name in ("send", "request"))


def login_of(client: Any) -> dict[Part, str] | None:
    """The text of each part, which may be a secret; None if this is no HTTP client."""
    if not is_http_client(client):
        return None
    found: dict[Part, str] = {}
    for kind, attribute in ("header", "headers"), ("parameter", "params"):
        if isinstance(pairs := getattr(client, attribute, None), Mapping):
            found |= {Part(kind, str(name).lower()): str(one) for name, one in list(pairs.items())}
    cookies = getattr(client, "cookies", None)
    if isinstance(jar := getattr(cookies, "jar", cookies), CookieJar):
        with jar._cookies_lock:  # type: ignore[attr-defined] # A tool's thread may add one.
            found |= {Part("cookie", one.name, one.domain): str(one.value) for one in jar}
    if (auth := getattr(client, "auth", None)) is not None:
        # Other classes may log in on demand, so their state is their own.
        is_basic = type(auth).__name__.endswith("BasicAuth")
        text = auth if isinstance(auth, tuple) else vars(auth) if is_basic else type(auth)
        found[Part("setting", "auth")] = repr(text)
    return found
