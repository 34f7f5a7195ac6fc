"""Codecs and transforms for payloads and outputs.

A codec names the content type of what it makes and reads content types it knows. Bytes stay bytes
(`application/octet-stream`), everything else goes through the codec of the client or worker.
Transforms (compression, encryption) wrap the bytes and add `;transform=NAME` to the content type,
so that the reader undoes what the writer did. Bytes that do not match their content type raise
PayloadError; a worker fails such an attempt permanently, since no retry can change the bytes.
"""

from __future__ import annotations

import math
import re
import sys
import traceback
import zlib
from collections.abc import Callable, Sequence
from datetime import MAXYEAR, MINYEAR, datetime
from typing import Any, Protocol, get_args

import msgspec

from cronoq._base_error import PayloadError

from .json_fields import PARSED_MARK
from .keys import check_json_keys, packed_if_text_keys
from .leaves import TIMES, leaves_of, may_have_bytes
from .offsets import is_shifted_in_json, is_shifted_in_msgpack, with_whole_offsets
from .pydantic import dump_model, model_base
from .readers import (
    DECODE_ERRORS,
    read,
    reader,
    require_readable,
    takes_no_arguments,
)
from .string_runs import doubtful_texts, strings_mark
from .subclasses import base_of, has_months, to_base
from .text_bytes import (
    BASE64_MARK,
    URL_SAFE_MARK,
    WRITTEN,
    bytes_mark,
    check_text_kept,
    refuse_or_warn,
    text_mark,
)
from .time_units import MILLISECONDS_MARK
from .times import check_offsets
from .type_parts import allows_bytes, is_union, unwrap
from .user_lists import has_user_list, with_plain_lists
from .web_forms import web_form_in

BYTES_TYPE = "application/octet-stream"
JSON_TYPE = "application/json"
MSGPACK_TYPE = "application/msgpack"
# Tells a Go reader that this is not what its own SDK stored up to 0.5.1; see docs/payloads.md.
_PLAIN_FORM = ";form=plain"
TRANSFORM_MARK = ";transform="
# Keeps a strict reader from taking a string for base64.
_ALL_TEXT = JSON_TYPE + ";text=*"
_OTHER_CHARSET = re.compile(
    r';[ \t]*charset=(?!"?(utf-8|us-ascii)"?[ \t]*(;|\Z))', re.IGNORECASE | re.ASCII
)
# Built once: an inline union would be rebuilt for each payload.
_BYTES = (bytes, bytearray, memoryview)
_SCALARS = frozenset({str, int, float, bool, type(None)})


class Codec(Protocol):
    """Turns values into bytes and back. Used from several threads at once."""

    def encode(self, value: Any) -> tuple[bytes, str]:
        """Returns the bytes and their content type; raises PayloadError if there are none."""

    def decode(self, payload: bytes, content_type: str, wanted: Any) -> Any:
        """Returns the value of type `wanted` (`Any` for whatever is there) or raises PayloadError.

        An empty `content_type` means that the sender did not say; the codec's own is meant.
        """


class Transform(Protocol):
    """Wraps bytes on their way out and unwraps them on their way in: compression, encryption."""

    @property
    def name(self) -> str:
        """What the content type calls it; the reader finds its transform by this name."""

    def wrap(self, payload: bytes) -> bytes | None:
        """Returns the wrapped bytes, or None to leave this payload alone."""

    def unwrap(self, payload: bytes) -> bytes:
        """Returns the original bytes; raises PayloadError when they cannot be had."""


class _ValueCodec:
    """Values as the subclass's encoder writes them, bytes as they are."""

    content_type: str
    strict = False

    def __init__(
        self, encode: Callable[[Any], bytes], parameters: Callable[[Any, bytes, set[str]], str]
    ) -> None:
        self._encode = encode
        self._parameters = parameters

    def encode(self, value: Any) -> tuple[bytes, str]:
        """Returns `value` in the codec's format, bytes as they are, and the content type."""
        if type(value) is bytes:
            return value, BYTES_TYPE
        if isinstance(value, _BYTES):
            return bytes(value), BYTES_TYPE
        marks, losses = WRITTEN.marks, WRITTEN.losses
        marks.clear()
        try:
            payload = self._encode(value)
            if has_user_list(value, payload, is_json=self._encode is _encode_json):
                return _ValueCodec.encode(self, with_plain_lists(value))
            if form := web_form_in(value, payload, is_json=self._encode is _encode_json):
                losses.append(f"a {form} is sent with a list for each key; send a plain dict")
            while losses:
                refuse_or_warn(type(value).__name__, losses.pop(), strict=self.strict)
            return payload, self.content_type + self._parameters(value, payload, marks)
        except (TypeError, ValueError, OverflowError, RecursionError, BufferError) as error:
            reason = str(error) or type(error).__name__
            raise PayloadError(f"cannot encode {type(value).__name__}: {reason}") from error
        finally:
            if marks or losses or WRITTEN.texts:
                losses.clear()
                WRITTEN.texts, WRITTEN.data = [], []

    def decode(self, payload: bytes, content_type: str, wanted: Any) -> Any:
        """Returns the value in `payload`, checked against the type `wanted`."""
        if wanted is bytes and content_type == BYTES_TYPE:
            return payload
        return _decode(payload, content_type, wanted, self.content_type, strict=self.strict)


class JsonCodec(_ValueCodec):
    """JSON for values, bytes as they are.

    Reads and writes what msgspec knows (numbers, strings, lists, dicts, dates, enums, dataclasses,
    `msgspec.Struct`) and pydantic models; writes NumPy numbers and arrays.
    Refuses NaN and infinity. With `strict`, it also refuses bytes in a field that the sender may
    have meant differently, which otherwise cause one warning; see docs/payloads.md.
    """

    content_type = JSON_TYPE

    def __init__(self, *, strict: bool = False) -> None:
        super().__init__(_encode_json, _json_parameters)
        self.strict = strict


class MsgpackCodec(_ValueCodec):
    """MessagePack for values, bytes as they are. Same types and options as JSON."""

    content_type = MSGPACK_TYPE

    def __init__(self, *, strict: bool = False) -> None:
        super().__init__(_encode_msgpack, _msgpack_parameters)
        self.strict = strict


class TransformingCodec:
    """A codec whose bytes go through transforms: the first in the list is the innermost."""

    def __init__(self, inner: Codec, transforms: Sequence[Transform]) -> None:
        self._inner = inner
        self._transforms = tuple(transforms)
        self._by_name: dict[str, list[Transform]] = {}
        for transform in self._transforms:
            self._by_name.setdefault(transform.name, []).append(transform)

    def encode(self, value: Any) -> tuple[bytes, str]:
        """Encodes with the inner codec, then wraps."""
        return self._wrap(*self._inner.encode(value))

    def _wrap(self, payload: bytes, content_type: str) -> tuple[bytes, str]:
        for transform in self._transforms:
            wrapped = transform.wrap(payload)
            if wrapped is not None:
                payload, content_type = wrapped, content_type + TRANSFORM_MARK + transform.name
        return payload, content_type

    def decode(self, payload: bytes, content_type: str, wanted: Any) -> Any:
        """Unwraps what the content type names, outermost first, then decodes."""
        plain_type, *names = content_type.split(TRANSFORM_MARK)
        for index, name in reversed(list(enumerate(names))):
            known = self._candidates(name, names.count(name))
            if not known:
                raise PayloadError(f"payload needs transform {name!r}, which is not configured")
            # Transforms that share a name, such as a cipher with two keys, pair up in order.
            position = names[:index].count(name) if len(known) == names.count(name) else -1
            payload = _unwrap(known[position], payload)
        return self._inner.decode(payload, plain_type, wanted)

    def _candidates(self, name: str, layers: int) -> list[Transform]:
        """The transforms of a name. A nested codec's count if there is no other, or one a layer."""
        own = self._by_name.get(name, [])
        if not isinstance(self._inner, TransformingCodec):
            return own
        known = self._inner._candidates(name, layers - len(own)) + own
        return known if not own or len(known) == layers else own


def _unwrap(transform: Transform, payload: bytes) -> bytes:
    return transform.unwrap(payload)


def is_from_transform(error: BaseException) -> bool:
    """Whether a transform's `wrap` or `unwrap` has raised it."""
    codes = {frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)}
    return _unwrap.__code__ in codes or TransformingCodec._wrap.__code__ in codes


def is_sealed(codec: Codec, payload: bytes, content_type: str) -> bool:
    """Whether a payload has a transform that this codec cannot undo, as without its key."""
    if TRANSFORM_MARK not in content_type:
        return False
    try:
        codec.decode(payload, content_type, bytes)
    except Exception:  # noqa: BLE001 - a transform may raise anything
        return True
    return False


class ZlibTransform:
    """Compresses payloads that are long enough to gain from it."""

    name = "zlib"

    def __init__(self, *, min_bytes: int = 1024, max_bytes: int = 64 * 1024 * 1024) -> None:
        """Makes the transform.

        Args:
            min_bytes: Shorter payloads stay as they are.
            max_bytes: What a payload may unpack to; more is refused.
        """
        self._min_bytes = min_bytes
        self._max_bytes = max_bytes

    def wrap(self, payload: bytes) -> bytes | None:
        """Returns the compressed bytes, or None if they are not shorter."""
        if len(payload) < self._min_bytes:
            return None
        packed = zlib.compress(payload)
        return packed if len(packed) < len(payload) else None

    def unwrap(self, payload: bytes) -> bytes:
        """Returns the original bytes."""
        unpacker = zlib.decompressobj()
        try:
            # One byte more than is allowed tells what is too long from what just fits.
            plain = unpacker.decompress(payload, min(self._max_bytes + 1, sys.maxsize))
        except zlib.error as error:
            raise PayloadError(f"payload is not zlib: {error}") from error
        if len(plain) > self._max_bytes:
            raise PayloadError(f"payload unpacks to more than {self._max_bytes} bytes")
        if not unpacker.eof:
            raise PayloadError("payload is truncated: its zlib stream is incomplete")
        return plain


def transformed(payload: bytes, content_type: str, codec: Codec) -> tuple[bytes, str]:
    """Applies a codec's transforms to encoded bytes, unless their content type names some."""
    if TRANSFORM_MARK in content_type or not isinstance(codec, TransformingCodec):
        return payload, content_type
    return codec._wrap(*transformed(payload, content_type, codec._inner))


def is_strict(codec: Codec) -> bool:
    """Whether a codec is, or wraps, a built-in one with the option `strict`."""
    while isinstance(codec, TransformingCodec):
        codec = codec._inner
    return isinstance(codec, _ValueCodec) and codec.strict


def require_decodable(codec: Codec, wanted: Any) -> bool:
    """Raises TypeError if a built-in codec cannot decode a type; returns False for other codecs."""
    while isinstance(codec, TransformingCodec):
        codec = codec._inner
    # By package, since the embedded scheduler derives a codec of its own.
    if not type(codec).decode.__module__.startswith(("cronoq.", "cronoq_server.")):
        return False
    try:
        require_readable(wanted)
    except Exception as error:  # pydantic and unresolved hints raise other classes
        raise TypeError(f"{_name(wanted)} cannot be decoded: {error}") from error
    return True


def _decode(payload: bytes, content_type: str, wanted: Any, own_type: str, *, strict: bool) -> Any:
    if TRANSFORM_MARK in content_type:
        name = content_type.partition(TRANSFORM_MARK)[2]
        raise PayloadError(f"payload needs transform {name!r}, which is not configured")
    if wanted is bytes:
        return payload
    if not payload and not content_type:
        return _nothing(wanted)
    media = JSON_TYPE if content_type == JSON_TYPE else plain_type(content_type or own_type)
    if media == BYTES_TYPE:
        if wanted in (Any, object) or allows_bytes(wanted):
            return payload
        for member in map(unwrap, get_args(wanted) if is_union(wanted) else [wanted]):
            if member is memoryview or base_of(member) in (bytes, bytearray):
                return member(payload)
        raise PayloadError(f"payload is bytes, but {_name(wanted)} is wanted")
    if media.startswith("text/"):
        if allows_bytes(wanted):
            return payload
        return _decode(_text_as_json(payload, content_type), _ALL_TEXT, wanted, "", strict=True)
    if media not in (JSON_TYPE, MSGPACK_TYPE):
        raise PayloadError(f"unknown content type {content_type!r}")
    try:
        value = read(payload, media, wanted, content_type, strict=strict)
        if content_type != JSON_TYPE:
            name, is_json = _name(wanted), media == JSON_TYPE
            check_text_kept(value, payload, content_type, name, is_json=is_json, strict=strict)
    except DECODE_ERRORS as error:
        if takes_no_arguments(wanted) and _is_empty(payload, media):
            return _nothing(wanted)
        reason = str(error) or type(error).__name__
        raise PayloadError(
            f"payload is not a valid {_name(wanted)} in {media}: {reason}"
        ) from error
    return value


def _text_as_json(payload: bytes, content_type: str) -> bytes:
    """Text is read as a JSON string would be."""
    if _OTHER_CHARSET.search(content_type):
        raise PayloadError(f"text must be UTF-8, not {content_type!r}")
    try:
        return _write_json(payload.decode())
    except UnicodeDecodeError as error:
        raise PayloadError(f"payload is not UTF-8: {error}") from error


def _is_empty(payload: bytes, media: str) -> bool:
    """Whether a payload is null or `{}`, as SDKs send for a task without arguments."""
    try:
        return reader(media, Any)(payload) in (None, {})
    except DECODE_ERRORS:
        return False


def _nothing(wanted: Any) -> Any:
    """A task without payload: None where that is allowed, or a record that has no fields."""
    try:
        is_record = wanted not in (None, type(None)) and takes_no_arguments(wanted)
        return reader(JSON_TYPE, wanted)(b"{}" if is_record else b"null")
    except DECODE_ERRORS as error:
        raise PayloadError(f"there is no payload, but {_name(wanted)} is wanted") from error


def _name(wanted: Any) -> str:
    name = getattr(wanted, "__name__", None)
    return str(wanted) if name in (None, "", "Union") else str(name)


def plain_type(content_type: str) -> str:
    """Returns a content type without its parameters and transforms, in lower case.

    Only ASCII is folded and only spaces and tabs are cut off, as in all SDKs: a Kelvin sign is
    no k.
    """
    media = content_type.partition(";")[0].strip(" \t")
    return media.lower() if media.isascii() else media


def _to_plain(value: Any) -> Any:
    """Converts what msgspec does not know: pydantic models, NumPy values, subclasses."""
    base = model_base()
    if base is not None and isinstance(value, base):
        return dump_model(value)
    numpy = sys.modules.get("numpy")
    is_string = isinstance(value, str | bytes)  # `tolist` would drop its trailing NULs.
    if numpy is not None and isinstance(value, numpy.generic | numpy.ndarray) and not is_string:
        # Times would become bare integers, and a long double has no Python type.
        if value.dtype.kind not in "biufUSTO" or value.dtype.char == "g":
            raise TypeError(f"NumPy's {value.dtype} has no JSON form")
        return value.tolist()
    plain = to_base(value)
    if has_months(value):
        WRITTEN.losses.append("a duration's months and years are sent as days; send their number")
    # pandas keeps a placeholder in the base class for NaT, whose year is NaN, and for far years.
    if type(plain) is datetime and not MINYEAR <= value.year <= MAXYEAR:
        WRITTEN.losses.append(
            f"a {type(value).__name__} that datetime cannot hold is sent as a time in the year "
            f"{plain.year}; send None or text instead"
        )
    return plain


_write_json = msgspec.json.Encoder(enc_hook=_to_plain).encode
_write_msgpack = msgspec.msgpack.Encoder(enc_hook=_to_plain).encode
# A MessagePack float64 with all exponent bits set; other bytes may match by chance.
_NON_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")


def _encode_json(value: Any) -> bytes:
    """Refuses NaN and the infinities, which msgspec writes as null."""
    encoded = _write_json(value)
    if is_shifted_in_json(value, encoded):
        encoded = _write_json(_without_offset_seconds(value))
    if value is None or encoded.find(b"null") < 0:
        return encoded
    # A second pass in C is much cheaper than a walk in Python.
    try:
        if not _NON_FINITE.search(_write_msgpack(value)):
            return encoded
    except OverflowError:
        pass  # An integer beyond 64 bits, which only JSON holds.
    _require_finite(msgspec.to_builtins(value, builtin_types=[msgspec.Raw], enc_hook=_to_plain), [])
    return encoded


def _encode_msgpack(value: Any) -> bytes:
    encoded = _write_msgpack(value)
    if is_shifted_in_msgpack(value, encoded):
        return _write_msgpack(_without_offset_seconds(value))
    return encoded


def _without_offset_seconds(value: Any) -> Any:
    kept = [*TIMES, *_BYTES, msgspec.Raw, msgspec.msgpack.Ext]
    return with_whole_offsets(msgspec.to_builtins(value, builtin_types=kept, enc_hook=_to_plain))


def _msgpack_parameters(value: Any, payload: bytes, of_models: set[str]) -> str:
    check_offsets(value, payload)
    if not of_models:
        return _PLAIN_FORM
    return _PLAIN_FORM + _bytes_parameters(value, payload, of_models, is_json=False)


def _json_parameters(value: Any, payload: bytes, of_models: set[str]) -> str:
    if type(value) in _SCALARS:
        return ""
    if (packed := packed_if_text_keys(value)) is None:
        check_json_keys(payload)
    if not of_models and not may_have_bytes(value, packed):
        return ""
    return _bytes_parameters(value, payload, of_models, is_json=True)


def _bytes_parameters(value: Any, payload: bytes, of_models: set[str], *, is_json: bool) -> str:
    for mark in (MILLISECONDS_MARK, PARSED_MARK):
        if mark in of_models:
            return mark + _bytes_parameters(value, payload, of_models - {mark}, is_json=is_json)
    texts, data = leaves_of(value)
    names = text_mark(of_models) if of_models else ""
    if mark := bytes_mark(of_models) or (BASE64_MARK if is_json and any(data) else ""):
        texts, data = texts + WRITTEN.texts, data + WRITTEN.data
        doubtful = doubtful_texts(texts, data, is_url_safe=mark == URL_SAFE_MARK)
        if doubtful or names:  # A field for text may share its name with one for base64.
            mark += strings_mark(payload, doubtful, is_json=is_json)
    return mark + names


def _require_finite(value: Any, path: list[object]) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        where = "".join(f"[{key!r}]" for key in path)
        raise ValueError(f"value{where} is {value}, which JSON cannot hold; MsgpackCodec can")
    if isinstance(value, dict | frozendict | list | tuple):
        for key, item in enumerate(value) if isinstance(value, list | tuple) else value.items():
            path.append(key)
            _require_finite(item, path)
            path.pop()
