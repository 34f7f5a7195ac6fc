"""Turns users' text into identifiers, string literals and comments."""

from __future__ import annotations

import re
import textwrap
import unicodedata
import zlib
from collections import Counter
from collections.abc import Callable, Iterable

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

    def __init__(self, reserved: Iterable[str] = (), separator: str = "") -> None:
        self._taken = set(reserved)
        self._separator = separator

    def take(self, *wanted: str) -> str:
        """Returns the first wanted name that is free, or else the last one with a number."""
        name = next((one for one in wanted if one not in self._taken), wanted[-1])
        number = 1
        while name in self._taken:
            number += 1
            name = f"{wanted[-1].rstrip('_')}{self._separator}{number}"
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


def value_labels(values: list[str]) -> dict[str, str]:
    """The text to name each value of an enum after, in the order in which they take names.

    Values such as `A+` and `A-` spell out their signs. Numbered by position, their names would
    swap meanings when the handler reorders them, and callers would still compile. None of them
    gets the name that they share, which may have been another's before this one was added.
    """
    names = {value: pascal(value, "value") for value in sorted(values)}
    uses = Counter(names.values())
    labels = {value: value for value, name in names.items() if uses[name] == 1}
    similar = {value: _spelled_out(value) for value in names if value not in labels}
    uses.update(pascal(label, "value") for label in similar.values())
    for value, label in similar.items():
        labels[value] = label if uses[pascal(label, "value")] == 1 else f"{label} {_casing(value)}"
    return labels


def field_labels(keys: list[str]) -> dict[str, str]:
    """Like `value_labels`, but a key that is a name as it stands, such as `user_id`, keeps it."""
    plain = {key: key for key in sorted(keys) if key == snake(key)}
    return plain | {key: label for key, label in value_labels(keys).items() if key not in plain}


def snake_names(keys: list[str], reserved: Iterable[str]) -> dict[str, str]:
    """The name of each field of a record, in snake case."""
    scope, labels = Scope(reserved, "_"), field_labels(keys)
    return {key: scope.take(snake(label), f"{snake(label)}_") for key, label in labels.items()}


def _casing(text: str) -> str:
    """A word that tells a text from those with the same letters and signs."""
    if text.islower():
        return "lower"
    return "upper" if text.isupper() else f"mixed{zlib.crc32(ascii(text).encode()) % 10_000}"


def _spelled_out(text: str) -> str:
    return re.sub(r"[^a-zA-Z0-9]", lambda sign: f" {unicodedata.name(sign[0], '').lower()} ", text)
