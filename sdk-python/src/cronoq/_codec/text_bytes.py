"""Finds the fields of pydantic models that have bytes as text in JSON, where others have base64.

That is pydantic's default, and stored payloads have that form, so it cannot be changed. The text
`abcd` is also base64, so only the content type can tell a reader which one it has: `bytes=base64`
says that the payload has base64, and `text=body+parts` names the fields that have such text.
"""

from __future__ import annotations

import base64
import binascii
import collections
import contextlib
import dataclasses
import functools
import itertools
import re
import threading
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec

from cronoq._safe_logger import SafeLogger

from .core_schemas import core_schema_of, definitions_of
from .string_runs import STRINGS_MARK, marked_texts, untyped

BASE64_MARK = ";bytes=base64"
# Only the sender can tell that alphabet from a UUID or a slug. It includes the mark above.
URL_SAFE_MARK = BASE64_MARK + "url"
TEXT_MARK = ";text="
ANY_FIELD = "*"
ADVICE = 'set val_json_bytes="base64" in its model_config, or use pydantic.Base64Bytes'

_logger = SafeLogger("cronoq")
# Parts of a core schema that describe no input.
_SKIPPED = frozenset({"default", "metadata", "serialization", "computed_fields", "config"})
_SCALARS = frozenset({str, int, float, bool, type(None)})
_BASE64 = re.compile(rb'"([A-Za-z0-9+/_-]+={0,2})"')
# Some decoders skip line breaks, or need no padding.
_LIKE_BASE64 = re.compile(rb"[A-Za-z0-9+/=_\r\n-]+")
_URL_SAFE = re.compile(rb"[A-Za-z0-9]*[_-][A-Za-z0-9_-]*={0,2}")
_TO_STANDARD = bytes.maketrans(b"-_", b"+/")
_NAME = re.compile(r"[A-Za-z0-9_-]+")
# Leaves room for other parameters in a content type, which has at most 256 characters.
_NAMES_MAX = 40


class _Written(threading.local):
    """What the models in the value being encoded have written.

    The encoder's hook, which dumps the models, has no other way to tell the codec.

    Attributes:
        marks: The marks for base64, and the names of the fields whose text looks like base64.
        texts: The strings that are known not to be base64.
        data: The bytes that have been written as base64.
        losses: What the dumps have lost, for a warning or a strict codec's refusal.
        avoids_text: Whether `avoiding_text` applies.
    """

    def __init__(self) -> None:
        self.marks: set[str] = set()
        self.texts: list[str] = []
        self.data: list[bytes] = []
        self.losses: list[str] = []
        self.subclasses: list[tuple[Any, type]] = []  # models with other keys than that base
        self.avoids_text = False


WRITTEN = _Written()


def note_written(value: bytes | bytearray, dumped: str, key: str) -> str | list[int]:
    """Notes the form in which a model has dumped bytes under a key, and returns what to write."""
    if not value:
        return dumped
    if (written := dumped.encode()) == base64.b64encode(value):
        WRITTEN.marks.add(BASE64_MARK)
        WRITTEN.data.append(bytes(value))
    elif from_url_safe(written) == value:
        if WRITTEN.avoids_text:
            return base64.b64encode(value).decode()
        WRITTEN.marks.add(URL_SAFE_MARK)
        WRITTEN.data.append(bytes(value))
    elif WRITTEN.avoids_text and (written == value or dumped == value.hex()):
        return list(value)  # Any other text is a serializer's, which may hide the bytes.
    elif _LIKE_BASE64.fullmatch(written) and _from_base64(written) != value:
        WRITTEN.marks.add(key if _NAME.fullmatch(key) else ANY_FIELD)
        WRITTEN.texts.append(dumped)
    return dumped


@contextlib.contextmanager
def avoiding_text() -> Iterator[None]:
    """Has models write bytes as standard base64 or a list, for JSON without a content type."""
    before, WRITTEN.avoids_text = WRITTEN.avoids_text, True
    try:
        yield
    finally:
        WRITTEN.avoids_text = before


def bytes_mark(marks: set[str]) -> str:
    """Returns the parameter for the base64 among `WRITTEN.marks`, or ""."""
    if URL_SAFE_MARK in marks:
        return URL_SAFE_MARK
    return BASE64_MARK if BASE64_MARK in marks else ""


def text_mark(marks: set[str]) -> str:
    """Returns the parameter for the names among `WRITTEN.marks`, or ""."""
    if not (names := "+".join(sorted(marks - {BASE64_MARK, URL_SAFE_MARK}))):
        return ""
    return TEXT_MARK + (ANY_FIELD if ANY_FIELD in marks or len(names) > _NAMES_MAX else names)


def _from_base64(text: bytes) -> bytes | None:
    """What a lenient decoder makes of a text, in either alphabet."""
    try:
        return base64.b64decode(text.translate(_TO_STANDARD) + b"==")
    except binascii.Error:
        return None


def from_url_safe(text: bytes) -> bytes | None:
    """Decodes a text that is base64 only in the URL-safe alphabet."""
    return _from_base64(text) if len(text) % 4 == 0 and _URL_SAFE.fullmatch(text) else None


def url_safe_strings(payload: bytes, *, is_json: bool) -> list[bytes]:
    """The strings in a payload that `from_url_safe` decodes."""
    if is_json:
        return list(filter(from_url_safe, _BASE64.findall(payload)))
    return list(filter(from_url_safe, _strings(payload, "", is_json=False, are_text=False)))


def with_skipped_letters(value: Any, strings: list[bytes]) -> Iterator[bytes]:
    """The URL-safe strings that a value has in the way that `Base64Bytes` misreads them."""
    found = set(bytes_in(value))
    return (text for text in strings if _from_base64(text.translate(None, b"-_")) in found)


def has_undecoded(value: Any, payload: bytes, content_type: str, *, is_json: bool) -> bool:
    """Whether a decoded value has, as bytes, the letters of a base64 string in its payload."""
    if is_json and TEXT_MARK not in content_type:
        strings = _BASE64.findall(payload)
    else:
        strings = _strings(payload, content_type, is_json=is_json, are_text=False)
    undecoded = set(strings).intersection(bytes_in(value))
    if undecoded:
        undecoded -= marked_texts(payload, content_type, is_json=is_json)
    if URL_SAFE_MARK not in content_type:
        undecoded = {text for text in undecoded if b"-" not in text and b"_" not in text}
    return any(len(text) % 4 == 0 and _BASE64.fullmatch(b'"%b"' % text) for text in undecoded)


def has_decoded_binary(value: Any, plain: Any) -> bool:
    """Whether a decoded value has taken binary in its plain input for base64."""
    # Counted, since one field may keep the same binary that another decodes.
    found = collections.Counter(bytes_in(value))
    sent = collections.Counter(bytes_in(plain))
    gained = found - sent
    for lost, letters in itertools.product(sent - found, (None, _TO_STANDARD)):
        with contextlib.suppress(binascii.Error):
            if base64.b64decode(lost.translate(letters) + b"==") in gained:
                return True
    return False


def refuse_or_warn(what: str, reason: str, *, strict: bool) -> None:
    """Raises ValueError for a strict codec, and otherwise warns once.

    A program that was written for 0.5.1 may encode or decode the base64 itself.
    """
    if strict:
        raise ValueError(reason)
    _warn_of_misreading(what, reason)


@functools.lru_cache(maxsize=1024)
def _warn_of_misreading(what: str, reason: str) -> None:
    _logger.warning("a payload for %s may be misread, which strict would refuse: %s", what, reason)


def marks_text(content_type: str) -> bool:
    """Whether a content type says that some strings are not base64."""
    return TEXT_MARK in content_type or STRINGS_MARK in content_type


def check_text_kept(
    value: Any, payload: bytes, content_type: str, what: str, *, is_json: bool, strict: bool
) -> None:
    """Calls `refuse_or_warn` if a decoded value has taken its sender's text for base64."""
    if not marks_text(content_type) or not (found := set(bytes_in(value)) - {b""}):
        return
    has_names = TEXT_MARK in content_type
    texts = _strings(payload, content_type, is_json=is_json, are_text=True) if has_names else []
    marked = marked_texts(payload, content_type, is_json=is_json)
    # A reader that keeps the text has the sender's model, and decodes only its namesakes.
    if found.isdisjoint(texts) and not found.isdisjoint(map(_from_base64, texts)):
        names = content_type.partition(TEXT_MARK)[2].partition(";")[0]
        reason = (
            f"its sender wrote bytes as text in {names!r}, which would be taken for base64; use "
            "base64 in the sender (pydantic.Base64Bytes, or in its toJSON), or a str here"
        )
        refuse_or_warn(what, reason, strict=strict)
    elif suspects := {text for text in marked if _from_base64(text) in found}:
        # Other fields may have the same bytes, while each such text is still a string.
        sent = collections.Counter(_strings(payload, "", is_json=is_json, are_text=False))
        kept = collections.Counter(leaf for leaf in _leaves(value, {}) if isinstance(leaf, str))
        if any(kept[text.decode()] < sent[text] for text in suspects):
            reason = "its sender wrote text, which would be taken for base64"
            refuse_or_warn(what, f"{reason}; send bytes, or use a str", strict=strict)


def _strings(payload: bytes, content_type: str, *, is_json: bool, are_text: bool) -> list[bytes]:
    """The strings in a payload that are, or are not, inside a field that `TEXT_MARK` names."""
    names = set(content_type.partition(TEXT_MARK)[2].partition(";")[0].split("+")) - {""}
    whole = untyped(payload, is_json=is_json)
    found, pending = [], [(whole, ANY_FIELD in names)]
    for part, is_named in pending:
        if isinstance(part, dict):
            pending += ((item, is_named or key in names) for key, item in part.items())
        elif isinstance(part, list):
            pending += ((item, is_named) for item in part)
        elif isinstance(part, str) and is_named == are_text:
            found.append(part.encode())
    return found


def bytes_in(value: Any) -> Iterator[bytes]:
    """The bytes at any depth of a model, another record or a collection."""
    return (leaf for leaf in _leaves(value, {}) if type(leaf) is bytes)


def _leaves(value: Any, seen: dict[int, Any]) -> Iterator[bytes | str]:
    parts: Collection[Any] = ()
    if isinstance(value, bytes | bytearray | memoryview):
        yield bytes(value)
    elif hasattr(value, "__pydantic_fields_set__"):
        parts = vars(value).values()
    elif isinstance(value, msgspec.Struct):
        parts = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    elif isinstance(value, Mapping):
        parts = value.values()
    elif isinstance(value, list | tuple | set | frozenset | collections.deque):
        parts = value
    seen[id(value)] = value  # A validator may have given a part its parent.
    for part in parts:
        if type(part) is bytes or type(part) is str:
            yield part
        elif type(part) not in _SCALARS and id(part) not in seen:
            yield from _leaves(part, seen)


def text_bytes_field(wanted: Any) -> str | None:
    """Names a field in a type that has bytes as text without its model having said so."""
    root = core_schema_of(wanted)
    definitions, seen = definitions_of(root), set[tuple[int, bool]]()

    def resolved(node: Any) -> Any:
        is_reference = isinstance(node, dict) and node.get("type") == "definition-ref"
        return definitions.get(node["schema_ref"], {}) if is_reference else node

    pending: list[tuple[Any, str, str, bool]] = [(root, "", "", False)]
    while pending:
        schema, owner, field, is_chosen = pending.pop()
        schema = resolved(schema)
        if isinstance(schema, list | tuple):
            pending += ((member, owner, field, is_chosen) for member in reversed(schema))
        if not isinstance(schema, dict) or (id(schema), is_chosen) in seen:
            continue
        seen.add((id(schema), is_chosen))
        kind = str(schema.get("type"))
        if kind in ("model", "dataclass"):
            owner, is_chosen = schema["cls"].__name__, "val_json_bytes" in schema.get("config", ())
        if kind == "bytes" and not is_chosen:
            return f"{owner}.{field}" if owner else field or "`bytes` beside a model"
        # A validator around the bytes, as in `Base64Bytes`, decides what they mean.
        if (
            kind.startswith("function")
            and resolved(schema.get("schema", {})).get("type") == "bytes"
        ):
            continue
        pending += reversed(
            [(part, owner, name, is_chosen) for name, part in _inputs(schema, field)]
        )
    return None


def _inputs(schema: dict[str, Any], field: str) -> Iterator[tuple[str, Any]]:
    """The parts of a schema, each with its field. A definition counts only where it is used."""
    for key, part in schema.items():
        if key == "fields" and isinstance(part, dict):
            yield from part.items()
        elif key not in _SKIPPED and key != "definitions":
            yield schema["name"] if schema.get("type") == "dataclass-field" else field, part


def has_encoded_field(wanted: Any) -> bool:
    """Whether a type has a field such as `Base64Bytes`, which decodes even binary input."""
    import pydantic

    pending: list[Any] = [core_schema_of(wanted)]
    for part in pending:
        if isinstance(getattr(part, "__self__", None), pydantic.EncodedBytes):
            return True
        if isinstance(part, dict | list | tuple):
            pending += part.values() if isinstance(part, dict) else part
    return False


@functools.lru_cache(maxsize=1024)
def warn_of_text_bytes(model: Any) -> None:
    """Warns once for a class, since the writer cannot know the language of the reader."""
    if field := text_bytes_field(model):
        _logger.warning(
            "%s is sent as text, which other languages may misread; use pydantic.Base64Bytes, "
            'or set val_json_bytes="utf8" in its model_config if only this model reads it',
            field,
        )
