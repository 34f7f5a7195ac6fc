"""Turns users' text into identifiers, string literals and comments."""

from __future__ import annotations

import hashlib
import itertools
import re
import textwrap
import unicodedata
import zlib
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping

_WORD = re.compile(r"[A-Z]+[0-9]*(?![a-z])|[A-Z]?[a-z]+[0-9]*|[0-9]+")
_ESCAPES = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}


def words(text: str) -> list[str]:
    """The words of a name, in lower-case ASCII: `caféID` has `cafe` and `id`."""
    letters = []
    for letter in unicodedata.normalize("NFKD", text.replace("ß", "ss")):
        if letter.isascii():
            letters.append(letter)
        elif not unicodedata.combining(letter):
            letters.append(f" u{ord(letter)} " if letter.isalnum() else " ")
    return [word.lower() for word in _WORD.findall("".join(letters))]


def word_set(text: str) -> frozenset[str]:
    """The words between a text's spaces, for lists of reserved names."""
    return frozenset(text.split())


def _leading_word(text: str, fallback: str) -> list[str]:
    found = words(text)
    return found if found and not found[0][0].isdigit() else [fallback, *found]


def pascal(text: str, fallback: str = "type") -> str:
    """`send-mail` as `SendMail`; `fallback` comes first if it would not begin with a letter."""
    return "".join(word.capitalize() for word in _leading_word(text, fallback))


def snake(text: str, fallback: str = "field") -> str:
    """`sendMail` as `send_mail`."""
    return "_".join(_leading_word(text, fallback))


class Scope:
    """Hands out names that differ from each other and from reserved ones."""

    def __init__(self, reserved: Iterable[str] = ()) -> None:
        self._taken = set(reserved)

    def __contains__(self, name: object) -> bool:
        return name in self._taken

    def take(self, *wanted: str) -> str:
        """Returns the first wanted name that is free, or else the last one with a number."""
        name = next((one for one in wanted if one not in self._taken), wanted[-1])
        number = 1
        while name in self._taken:
            number += 1
            name = f"{wanted[-1].rstrip('_')}{number}"
        self._taken.add(name)
        return name


def fixed_escape(code: int) -> str:
    """A code point as Python and Go escape it."""
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


def braced_escape(code: int) -> str:
    """A code point as TypeScript and Rust escape it."""
    return f"\\u{{{code:x}}}"


def quoted(text: str, escape: Callable[[int], str], quote: str = '"') -> str:
    """A string literal."""
    escapes = {**_ESCAPES, quote: f"\\{quote}"}
    letters = (escapes.get(one, one if one.isprintable() else escape(ord(one))) for one in text)
    return f"{quote}{''.join(letters)}{quote}"


def best_quote(text: str) -> str:
    """The quote that needs fewer escapes, as ruff and prettier choose it."""
    return "'" if text.count('"') > text.count("'") else '"'


def summary(description: str) -> str:
    """A description's first paragraph on one line, without control characters.

    The rest is left out, since formatters and linters read lists and indented code in comments.
    """
    first = re.split(r"\n\s*\n", description.strip(), maxsplit=1)[0]
    return " ".join("".join(one if one.isprintable() else " " for one in first).split())


def wrapped(text: str, width: int = 72) -> list[str]:
    """The lines of a comment."""
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)


def distinct_names(
    texts: Iterable[str], style: Callable[[str], str], reserved: Container[str] = ()
) -> dict[str, str]:
    """A name for each field or value, in sorted order; `style` turns a text into an identifier."""
    return _uncontested({text: map(style, _labels(text)) for text in sorted(texts)}, reserved)


def kind_names(kinds: list[tuple[str, str]], style: Callable[[str], str]) -> list[str]:
    """Like `distinct_names` for pairs of pool and kind, which first try the pool as a prefix."""
    choices = {
        (pool, kind): map(style, itertools.chain([kind], _labels(kind, f"{pool} ")))
        for pool, kind in kinds
    }
    names = _uncontested(choices, ())
    return [names[kind] for kind in kinds]


def snake_names(keys: list[str], reserved: Container[str]) -> dict[str, str]:
    """The name of each field of a record, in snake case."""
    return distinct_names(keys, lambda label: unreserved(snake(label), reserved, "_"))


def unreserved(name: str, reserved: Container[str], suffix: str) -> str:
    """A name, with a suffix if it is reserved."""
    return name + suffix if name in reserved else name


def _uncontested[Key](
    choices: Mapping[Key, Iterator[str]], reserved: Container[str]
) -> dict[Key, str]:
    """Gives each key the first of its choices that no other key has tried.

    A contested name goes to nobody, since it may have been either's before the other was added.
    If it changed hands, callers would still compile, and send another field, value or kind.
    """
    names: dict[Key, str] = {}
    tried_by: defaultdict[str, set[Key]] = defaultdict(set)
    unnamed = list(choices)
    while unnamed:
        for key in unnamed:
            names[key] = next(choices[key])
            tried_by[names[key]].add(key)
        unnamed = [
            key for key, name in names.items() if len(tried_by[name]) > 1 or name in reserved
        ]
    return names


def _labels(text: str, prefix: str = "") -> Iterator[str]:
    """Ever more specific texts to name something after, which depend on nothing else."""
    yield prefix + text
    yield (spelled := prefix + _spelled_out(text))
    yield f"{spelled} {_casing(text)}"
    for number in itertools.count():
        digest = hashlib.sha256(ascii((prefix, text, number)).encode()).digest()
        yield f"{spelled} {int.from_bytes(digest[:3], 'big')}"


def _casing(text: str) -> str:
    """A word that tells a text from those with the same letters and signs."""
    if text.islower():
        return "lower"
    return "upper" if text.isupper() else f"mixed{zlib.crc32(ascii(text).encode()) % 10_000}"


def _spelled_out(text: str) -> str:
    return re.sub(r"[^a-zA-Z0-9]", lambda sign: f" {unicodedata.name(sign[0], '').lower()} ", text)
