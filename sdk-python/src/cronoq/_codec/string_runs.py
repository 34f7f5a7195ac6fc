"""Writes and reads the parameter `strings=3+1`, which tells text from the base64 beside it.

It counts alternating runs of text and of other strings, in the order of `_ordered`. Sorting by
length keeps the runs few, and counts reveal no key or value of an encrypted payload.
"""

from __future__ import annotations

import base64
import functools
import itertools
import re
import string
from collections.abc import Iterable
from typing import Any

import msgspec

from cronoq._safe_logger import SafeLogger

from .leaves import leaves_of

STRINGS_MARK = ";strings="
# Keeps a content type short. It is even, so that the last run is not text.
_RUNS_MAX = 24
# Leaves room for `text`, `omitted` and transforms.
_LENGTH_MAX = 64
_RUNS = re.compile(r";[ \t]*strings=([0-9]+(?:\+[0-9]+)*)[ \t]*(?:;|\Z)")
_LETTERS = (string.ascii_letters + string.digits + "+/-_=").encode()

_read_json = msgspec.json.Decoder(float_hook=float).decode  # Takes 1e999 too.
_logger = SafeLogger("cronoq")


def doubtful_texts(texts: Iterable[str], data: Iterable[bytes], *, is_url_safe: bool) -> set[str]:
    """The texts that a reader could decode, except those that also stand for some of the data."""
    doubtful = _like_base64(texts)
    lengths = set(map(len, doubtful))
    for part in data if doubtful else ():
        if (len(part) + 2) // 3 * 4 in lengths:
            doubtful.discard(base64.b64encode(part).decode())
            if is_url_safe:
                doubtful.discard(base64.urlsafe_b64encode(part).decode())
    has_doubt = any(is_url_safe or ("-" not in text and "_" not in text) for text in doubtful)
    return doubtful if has_doubt else set()


def strings_mark(payload: bytes, texts: set[str], *, is_json: bool) -> str:
    """Returns the parameter that marks some strings of a payload as text."""
    are_text = map(texts.__contains__, _ordered(payload, is_json=is_json))
    runs = [len(list(run)) for _, run in itertools.groupby([True, *are_text])]
    runs[0] -= 1  # The first run is text, and may be empty.
    last = _RUNS_MAX - 1
    while len(runs) > _RUNS_MAX or len(counts := "+".join(map(str, runs))) > _LENGTH_MAX:
        _warn_of_unmarked_text()
        runs[last:] = [sum(runs[last:])]
        last -= 2
    return STRINGS_MARK + counts


def marked_texts(payload: bytes, content_type: str, *, is_json: bool) -> set[bytes]:
    """The strings that are marked as text; none for the counts of another payload."""
    if not (found := _RUNS.search(content_type)):
        return set()
    strings = _ordered(payload, is_json=is_json)
    ends = [0, *itertools.accumulate(map(int, found[1].split("+")))]
    if ends[-1] != len(strings):
        return set()
    runs = zip(ends[::2], ends[1::2], strict=False)
    return {text.encode() for start, end in runs for text in strings[start:end]}


def untyped(payload: bytes, *, is_json: bool) -> Any:
    """The value in a payload; None if only a type can read it, as when a key is a record."""
    try:
        return (_read_json if is_json else msgspec.msgpack.decode)(payload)
    except msgspec.DecodeError, ValueError, TypeError:
        return None


def _ordered(payload: bytes, *, is_json: bool) -> list[str]:
    """The distinct strings that have the form of base64, by length and then by their letters."""
    texts, _ = leaves_of(untyped(payload, is_json=is_json))
    return sorted(sorted(_like_base64(texts)), key=len)


def _like_base64(texts: Iterable[str]) -> set[str]:
    fitting = (text for text in texts if text and len(text) % 4 == 0 and text.isascii())
    return {text for text in fitting if not text.encode().translate(None, _LETTERS)}


@functools.cache
def _warn_of_unmarked_text() -> None:
    _logger.warning(
        "a payload mixes bytes with more text that looks like base64 than its content type can "
        "mark, so a reader that declares such text as bytes would decode it; use MessagePack"
    )
