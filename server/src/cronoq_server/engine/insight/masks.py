"""Replaces the mail addresses and random ids in a line of an error message by `#`.

These are heuristics. In doubt they keep text: a cause that forms two groups does less harm than
two causes in one group, which would be redriven together.
"""

from __future__ import annotations

import re

_UNSPACED = r"\u0e00-\u0eff\u2e80-\ua4cf\uac00-\ud7ff"
"""Chinese, Japanese, Korean, Thai and Lao, which put no space around a value."""
LETTER = rf"(?-i:[^\W{_UNSPACED}])"
"""What continues a word. Folding the case of these ranges would slow the server's start."""
_MARKS = r"\u0300-\u036f\u0591-\u05bd\u064b-\u065f\u0900-\u0963\u0966-\u0dff"
"""Accents, vowel points and Indic vowel signs, which `re` does not count as part of a word."""
_UNSPACED_MARKS = r"\u0e31\u0e34-\u0e3a\u0e47-\u0e4e\u0eb1\u0eb4-\u0ebc\u0ec8-\u0ecd\u3099\u309a"
_ANY = rf"[\w{_MARKS}{_UNSPACED_MARKS}-]"
_SPACED = rf"(?:{LETTER}|[{_MARKS}.-])"
_ADDRESS = re.compile(
    rf"""
    (?:{_ANY}|[.+]|(?<={LETTER})['\u2019](?={LETTER}))++  # a name, or a word that is passed over
    (?P<domain>@(?:  # unspaced text after a label such as `com` is the sentence again
        (?:{_ANY}++\.)+? (?={LETTER}){_SPACED}++ (?!(?<=\.){_ANY}++\.{LETTER})
      | {_SPACED}++
      | (?:{_ANY}|\.)++
    ))?
    """,
    re.VERBOSE,
)
_SPACED_END = re.compile(rf"(.*[{_UNSPACED}])([^{_UNSPACED}]+)")
_STRING_PREFIX = re.compile(r"(?:b|br|rb|[ruEN])'")
_OPEN, _CLOSING = re.compile(r"(?<!\w)'(?!\s)[^']*$|'$"), re.compile(rf"'(?!{LETTER})")
_BEFORE_ADDRESS = re.compile(r"(?:\b[a-z]+ |[<=])$")
_CLASS = re.compile(r"[A-Za-z0-9_.]+(?:Error|Exception)")
"""As in Java's `PaymentException@1b6d3586`."""
_BEFORE_STATUS = re.compile(r"\b(?:http|smtp|status|code|errno|error)[ :=]{1,3}$", re.IGNORECASE)
_NAME_MAX = 4
"""Characters of a Chinese, Japanese or Korean name; more are a phrase."""

_SUFFIX = re.compile(r"(?<=[a-z]_)[A-Za-z]{12,}+(?![0-9])")
_CAMEL_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_VOWELS = frozenset("aeiouyAEIOUY")


def without_addresses(line: str) -> str:
    """Masks mail addresses, but not a quotation or a sentence that runs into one."""
    return _ADDRESS.sub(_masked_address, line) if "@" in line else line


def _masked_address(found: re.Match[str]) -> str:
    if found["domain"] is None:
        return found[0]
    line, start = found.string, found.start()
    name, before, after = line[start : found.start("domain")], line[:start], line[found.end() :]
    if name.isdecimal() and len(name) <= 3 and _BEFORE_STATUS.search(before):
        # `error 111@db.example.org` reads as a status and as an address, so only the number stays.
        return f"{name}@#" if "." in found["domain"].rstrip(".") else found[0]
    if _CLASS.fullmatch(name) and not before:
        return found[0]
    # In `b'ann@example.org'` the apostrophe opens a quotation, unlike in `o'brien@example.org`.
    is_closed = _CLOSING.match(after) and not _OPEN.search(before)
    if "'" in name and (is_closed or (_STRING_PREFIX.match(name) and "'" in after)):
        return name[: name.index("'") + 1] + "#"
    parts = _SPACED_END.fullmatch(name)
    if parts is None or _is_one_name(parts[1], parts[2], before):
        return "#"
    return f"{parts[1]}#"


def _is_one_name(head: str, tail: str, before: str) -> bool:
    """Whether text in an unspaced script begins an address, instead of a sentence before it.

    It does if it is short, and `tail` is too little for a name or the sentence has spaces.
    """
    if before.endswith("<"):
        return True
    if len(head) > _NAME_MAX:
        return False
    if tail.isdecimal() and len(tail) <= 4:
        return True
    # Many Chinese phrases have four characters.
    return len(head) < _NAME_MAX and (len(tail) == 1 or bool(_BEFORE_ADDRESS.search(before)))


def without_random_ids(line: str) -> str:
    """Masks ids such as `sub_GSyhUkhoBSyftE`; one in twelve of that length has no digit."""
    return _SUFFIX.sub(_masked_id, line) if "_" in line else line


def _masked_id(found: re.Match[str]) -> str:
    """Read as camel case, random letters give short words, of one letter or without a vowel.

    Abbreviations as in `SyncCRMToDWH` lack vowels too, but have more than one letter.
    """
    words = _CAMEL_WORD.findall(found[0])
    odd = sum(len(word) == 1 or _VOWELS.isdisjoint(word) for word in words)
    is_random = odd >= 2 and min(map(len, words)) == 1 and len(found[0]) <= 4 * len(words)
    return "#" if is_random else found[0]
