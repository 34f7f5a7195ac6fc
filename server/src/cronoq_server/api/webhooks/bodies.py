"""Turns the body of a successful response into a task's output."""

from __future__ import annotations

import codecs
import json
import re
import zlib
from contextlib import suppress
from typing import Final

from cronoq_server.api.compression import decompress
from cronoq_server.api.http import payload
from cronoq_server.api.messages import validators
from cronoq_server.api.webhooks.endpoint import Response

DECODED: Final = frozenset({"gzip", "x-gzip", "deflate"})
UNCHANGED: Final = re.compile(r"|identity|none|binary|[78]bit|utf-?8|(us-)?ascii|iso-8859-\d+")
"""Values of `Content-Encoding` that leave a body as it is; a charset there is a common mistake."""

GZIP_FIRST_BYTE: Final = 0x1F
CHARSET: Final = re.compile(r';\s*charset="?([\w-]{1,40})', re.IGNORECASE)
XML_CHARSET: Final = re.compile(rb"""(<\?xml\s[^>]{0,80}?encoding\s*=\s*["'])([\w.-]+)""")
PRINTABLE: Final = re.compile(rb"[\t\n\r\x1b -~]*")
ASCII_RUN: Final = re.compile(r"[\t\n\r -~]{3,}|\A[ -~]+\Z|[\n ]")
SAMPLE_BYTES: Final = 4096
CONVERTED: Final = re.compile(r"iso8859-\d+|cp125\d|utf-16(-[lb]e)?")
"""Python's names of charsets that frameworks use by default. Some of its codecs are no charset."""


class CutOff(Exception):
    """The connection ended within the body."""


def codings_of(response: Response) -> list[str]:
    """The content encodings that have changed the body."""
    named = response.headers.get("content-encoding", "").lower().split(",")
    return [name for name in map(str.strip, named) if not UNCHANGED.fullmatch(name)]


def output_of(response: Response, bytes_max: int) -> tuple[bytes, str]:
    """The output and its content type. Some servers compress although the request asks them not to.

    Raises:
        ValueError: It is too large, or can't be decompressed.
        CutOff: The response states no length, and its content is incomplete.
    """
    body, headers = response.body, response.headers
    if not body:
        return b"", ""  # frameworks name a type even for an empty body, which is not valid JSON
    content_type = validators.clean(headers.get("content-type", ""), validators.LABEL_MAX)
    codings = codings_of(response)
    if len(codings) > 1 or not DECODED.issuperset(codings):
        shown = validators.clean(", ".join(codings), validators.LABEL_MAX)
        raise ValueError(f"its content encoding {shown!r} can't be decoded; send gzip or none")
    may_be_cut = _ends_with_connection(response)
    if codings and len(body) <= bytes_max:
        try:
            body = decompress(body, _window_of(body, codings[0]), bytes_max)
        except (EOFError, zlib.error) as error:
            if may_be_cut and isinstance(error, EOFError):
                raise CutOff from None
            raise ValueError(f"its content encoding {codings[0]!r} can't be decoded") from None
    if len(body) > bytes_max:
        raise ValueError(f"its output is too large (more than {bytes_max} bytes)")
    # A reader would take a body without a type for JSON, and refuse a plain `OK`.
    body, content_type = _readable(body, content_type or payload.guess_type(body), bytes_max)
    if may_be_cut and not codings and _is_broken_json(body, content_type):
        raise CutOff
    is_empty = not body or (_is_json(content_type) and body.isspace())
    return (b"", "") if is_empty else (body, content_type)


def _readable(body: bytes, content_type: str, bytes_max: int) -> tuple[bytes, str]:
    """SDKs read only `application/json` and text in UTF-8, and fail a starter on anything else."""
    media, is_json = content_type.partition(";")[0].strip().lower(), _is_json(content_type)
    if not (is_json or media.startswith("text/")):
        return body, content_type
    if (converted := _as_utf8(body, content_type)) is not None:
        if declared := XML_CHARSET.match(converted):
            converted = b"%sUTF-8%s" % (declared[1], converted[declared.end() :])
        if len(converted) > bytes_max:
            return body, content_type
        body, content_type = converted, f"{media}; charset=utf-8"
    if not is_json:
        return body, content_type
    is_known = media == payload.JSON_TYPE
    return body.removeprefix(codecs.BOM_UTF8), content_type if is_known else payload.JSON_TYPE


def _as_utf8(body: bytes, content_type: str) -> bytes | None:
    """None unless the body is valid in one of the `CONVERTED` charsets."""
    charset = CHARSET.search(content_type)
    with suppress(LookupError, ValueError):
        if charset and CONVERTED.fullmatch(labelled := codecs.lookup(charset[1]).name):
            codec = _codec_of(body, labelled)
            if codec == "utf-8" or CONVERTED.fullmatch(codec):
                return body.decode(codec).encode().removeprefix(codecs.BOM_UTF8)
    return None


def _codec_of(body: bytes, labelled: str) -> str:
    """What a body says of itself wins, since its header is often a framework's default."""
    if body.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    if looks_like_utf8(body):
        return "utf-8"
    if declared := XML_CHARSET.match(body):
        named = codecs.lookup(declared[2].decode()).name
        if not named.startswith("utf") and named not in ("ascii", "iso8859-1"):  # defaults too
            return named
        return "iso8859-1" if labelled.startswith("utf-16") else labelled
    if labelled != "utf-16":
        return labelled
    if PRINTABLE.fullmatch(body):
        return "utf-8"
    return max(("utf-16-le", "utf-16-be"), key=lambda order: _ascii_in(body[:SAMPLE_BYTES], order))


def _ascii_in(body: bytes, codec: str) -> int:
    """Counts only runs and spaces: in the wrong order, some Chinese characters read as ASCII."""
    return sum(map(len, ASCII_RUN.findall(body.decode(codec, "replace"))))


def looks_like_utf8(body: bytes) -> bool:
    """Whether a body has characters beyond ASCII, all of them in UTF-8."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(body)  # its end may be cut off
    except UnicodeDecodeError:
        return False
    return not text.isascii() and "\0" not in text


def may_hide_cut(response: Response) -> bool:
    """Whether a success has a body that would look the same if its connection had broken."""
    has_output = 200 <= response.status < 300 and bool(response.body)
    is_checked = bool(codings_of(response)) or _is_json(response.headers.get("content-type", ""))
    return has_output and _ends_with_connection(response) and not is_checked


def _ends_with_connection(response: Response) -> bool:
    """TLS cannot tell a break from an end either, since many servers send no `close_notify`."""
    return "content-length" not in response.headers and "transfer-encoding" not in response.headers


def inflates_beyond(response: Response, size: int) -> bool:
    """Whether a success has a compressed body whose output exceeds this size."""
    body = response.body
    if not (200 <= response.status < 300 and body and (codings := codings_of(response))):
        return False
    try:
        return len(decompress(body, _window_of(body, codings[0]), size)) > size
    except EOFError, ValueError, zlib.error:
        return False


def _window_of(body: bytes, coding: str) -> int:
    """The `wbits` with which zlib reads a body."""
    # Some servers omit zlib's wrapper. The first byte tells: neither header begins a raw stream.
    is_raw = coding == "deflate" and body[0] & 0x0F != zlib.DEFLATED and body[0] != GZIP_FIRST_BYTE
    return -zlib.MAX_WBITS if is_raw else zlib.MAX_WBITS | 32  # gzip or zlib, by its header


def _is_json(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower().endswith(("/json", "+json"))


def _is_broken_json(body: bytes, content_type: str) -> bool:
    """Whether a body claims to be JSON and is not, even for a lenient reader."""
    if not _is_json(content_type):
        return False
    try:
        json.loads(body.decode("utf-8-sig", "replace"), parse_int=str, strict=False)
    except json.JSONDecodeError:
        return True
    except RecursionError:
        pass
    return False
