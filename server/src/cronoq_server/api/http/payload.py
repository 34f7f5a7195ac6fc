"""The three JSON encodings of bytes: a JSON value, text, or base64.

In requests, the field name selects the encoding. In responses the media type does, and bytes that
do not match their type fall back to base64, so nothing is lost. JSON values pass through byte for
byte, without rounding, reordering or re-escaping.
"""

from __future__ import annotations

import base64
import binascii
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET, Raw, UnsetType

from cronoq_server.api.messages import validators

JSON_TYPE: Final = "application/json"
TEXT_TYPE: Final = "text/plain; charset=utf-8"


class Form(NamedTuple):
    """Bytes in one of the three forms; all absent = there are none."""

    value: Raw | UnsetType = UNSET
    text: str | None = None
    base64: str | None = None


def is_json(content_type: str) -> bool:
    """Whether a media type is one of JSON."""
    media = content_type.partition(";")[0].strip().lower()
    return media == JSON_TYPE or media.endswith("+json")


def is_text(content_type: str) -> bool:
    """Whether a media type is text that can be assumed to be UTF-8."""
    media, _, rest = content_type.lower().partition(";")
    charset, _, later = rest.partition("charset=")[2].partition(";")
    if "transform=" in later:  # the charset is that of the bytes before the transform
        return False
    charset = charset.strip(" \"'")
    return media.strip().startswith("text/") and charset in ("", "utf-8", "utf8", "us-ascii")


def read(
    value: Raw | UnsetType, text: str | None, encoded: str | None, content_type: str
) -> tuple[bytes, str]:
    """The payload that a caller gave, and its media type.

    Raises:
        Refused: Two forms were given, or what was given is not what the type or form says.
    """
    forms = {"payload_text": text is not None, "payload_base64": encoded is not None}
    given = [name for name, is_given in forms.items() if is_given]
    if given and not isinstance(value, UnsetType) and bytes(value) == b"null":
        value = UNSET  # Generated clients send null for a field that their caller has not set.
    if not isinstance(value, UnsetType):
        given.insert(0, "payload")
    if len(given) > 1:
        raise validators.conflict(given[0], given[1])
    if not isinstance(value, UnsetType):
        if content_type and not is_json(content_type):
            # A value of another type would be returned in another form than it was given.
            raise validators.conflict("payload", "a content_type that is not JSON")
        return bytes(value), content_type or JSON_TYPE
    if text is not None:
        return text.encode(), content_type or TEXT_TYPE
    if encoded is not None:
        return _decoded(encoded), content_type
    return b"", content_type


def _decoded(encoded: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except (binascii.Error, ValueError) as error:
        raise validators.invalid(
            "payload_base64", "is not base64 with padding, on one line"
        ) from error


def write(content: bytes, content_type: str) -> Form:
    """Encodes bytes according to their media type."""
    if is_json(content_type):
        value = _json(content)
        if value is not None:
            return Form(value=value)
    elif is_text(content_type):
        text = _text(content)
        if text is not None:
            return Form(text=text)
    return Form(base64=base64.b64encode(content).decode())


def guess(content: bytes) -> Form:
    """Encodes bytes without a media type in the first form that fits."""
    if not content:
        return Form()
    value = _json(content)
    if value is not None:
        return Form(value=value)
    text = _text(content)
    return Form(text=text) if text is not None else write(content, "")


def guess_type(content: bytes) -> str:
    """The media type of the first form that fits."""
    form = guess(content)
    if form.value is not msgspec.UNSET:
        return JSON_TYPE
    return "application/octet-stream" if form.text is None else TEXT_TYPE


def _json(content: bytes) -> Raw | None:
    try:
        content.decode()
        # Told apart without being built: that is checked as strictly, and takes a tenth of it.
        msgspec.json.decode(content, type=Raw)
    except UnicodeDecodeError, msgspec.DecodeError, RecursionError:
        return None
    return Raw(content)


def _text(content: bytes) -> str | None:
    try:
        return content.decode()
    except UnicodeDecodeError:
        return None
