"""Tells by names what may be a login on demand, which exempts it from a refusal.

`if not self._token: log_in()` is correct in a replay that lacks the value, and
`if not self._is_paid: pay()` is not. Nothing else tells them apart. A strict run allows neither.
"""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import urlsplit

from ._clients import Part

_ATTRIBUTE = re.compile(
    r"_(token|jwt|bearer|secret|password|credentials?|api_?key|auth|authenticated|logged_in"
    r"|cookies?|headers|open|opened|closed|connected|initiali[sz]ed|expir[a-z]+)(_at)?$|^_key$"
)
_COOKIE = re.compile(r"sess|sid|auth|token|login|user", re.IGNORECASE)
_PATH = re.compile(r"(log|sign)[-_]?in|auth(?!or)|session|token", re.IGNORECASE)


def names_login(attribute: object) -> bool:
    """Whether it is a usual name for the state of a login or a connection."""
    return bool(_ATTRIBUTE.search(f"_{str(attribute).lstrip('_')}"))


def names_session(part: Part) -> bool:
    """Whether it is a cookie that a site may replace by that of an anonymous session."""
    return part.attribute == "cookies" and bool(_COOKIE.search(part.name))


def asks_for_login(request: Any) -> bool:
    """Whether a request looks like one that needs no session, since it begins one."""
    return bool(_PATH.search(urlsplit(str(getattr(request, "url", ""))).path))
