"""Reduces a failure's message to what it has in common with others of the same cause."""

from __future__ import annotations

import re

HEADLINE_MAX = 200
NO_MESSAGE = "(no message)"

_TRACEBACK = "Traceback (most recent call last):"
_UNINDENTED = re.compile(r"\n(\S.*)")
_VARIABLE = re.compile(
    r"""
      (?P<kept>  # status codes and exception classes distinguish causes
        \b(?:http|smtp|status|code|errno|error)[ :=]{1,3}\d{1,3}\b | ^[\w.]+(?:error|exception)\b
      )
    | \b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b
    | (?<![\w.+-])[\w.+-]+@[\w.-]+
    | (?<![a-z0-9])[a-z]*\d[a-z0-9]*(?:[.,:]\d+)*
    """,
    re.IGNORECASE | re.VERBOSE,
)


def headline(message: str) -> str:
    """The line that names the error: the first, or the one that ends a Python traceback."""
    message = message.lstrip()
    if message.startswith(_TRACEBACK):
        found = _UNINDENTED.search(message, message.rindex(_TRACEBACK))
        if found is not None:
            message = found[1]
    return message[:HEADLINE_MAX].partition("\n")[0].rstrip() or NO_MESSAGE


def signature(message: str) -> str:
    """The headline with numbers, ids and mail addresses replaced by `#`."""
    if not message:  # nearly every live task that a search passes
        return NO_MESSAGE
    return _VARIABLE.sub(lambda found: found["kept"] or "#", headline(message))
