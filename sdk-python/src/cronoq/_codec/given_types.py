"""The content type to send when a caller names one and the codec writes another."""

from __future__ import annotations

import functools

import msgspec

from cronoq._safe_logger import SafeLogger

from .payload import BYTES_TYPE, JSON_TYPE, MSGPACK_TYPE, TRANSFORM_MARK, plain_type


def type_to_send(value: object, given: str, written: str) -> str:
    """Combines the content type that a value was given with the one that its codec has written."""
    if not isinstance(value, (bytes, bytearray, memoryview, msgspec.Raw)):
        formats = {plain_type(given), plain_type(written)}
        if formats == {JSON_TYPE, MSGPACK_TYPE}:
            return written  # The given type is that of a payload which this value has replaced.
        if plain_type(given) == BYTES_TYPE and formats & {JSON_TYPE, MSGPACK_TYPE}:
            _warn_once_of_bytes_type()
        given = with_parameters_of(value, given, written)
    _, mark, transforms = written.partition(TRANSFORM_MARK)
    return given.partition(TRANSFORM_MARK)[0] + mark + transforms


def signal_type(value: object, given: str, written: str) -> str:
    """Returns a signal's given content type, followed by the transforms that the codec applied.

    A type that already ends with them stays as it is: up to 0.5.1 the caller had to name them.
    """
    if not given:
        return written
    named = with_parameters_of(value, given, written)
    applied = "".join(written.partition(TRANSFORM_MARK)[1:])
    media = BYTES_TYPE if isinstance(value, msgspec.Raw) else plain_type(written)
    is_named = named.endswith(applied)
    # A value may be a transform's output, such as a reference to a file, but never zlib's.
    is_stale = not is_named or named.endswith(f"{TRANSFORM_MARK}zlib{applied}")
    if is_stale and media in (JSON_TYPE, MSGPACK_TYPE):
        return named.partition(TRANSFORM_MARK)[0] + applied
    if is_named and applied and media == BYTES_TYPE:
        _warn_once_of_named_transforms()
    return named if is_named else named + applied


@functools.cache
def _warn_once_of_bytes_type() -> None:
    SafeLogger("cronoq").warning(
        "a value is sent with the content type application/octet-stream, so handlers get its "
        "encoding as bytes; if it replaces the bytes of a schedule that you have read, clear the "
        "content type too"
    )


@functools.cache
def _warn_once_of_named_transforms() -> None:
    SafeLogger("cronoq").warning(
        "a signal's content type already names the client's transforms, but its bytes are still "
        "transformed; for plain bytes, leave those names out, and to forward transformed bytes, "
        "decode them first or use a client without transforms"
    )


def with_parameters_of(value: object, given: str, written: str) -> str:
    """Updates a given content type with the parameters that the codec wrote for a value."""
    if isinstance(value, msgspec.Raw):
        return given  # The codec has only copied it.
    media = plain_type(written)
    if media not in (JSON_TYPE, MSGPACK_TYPE) or plain_type(given) != media:
        return given
    plain, mark, transforms = given.partition(TRANSFORM_MARK)
    parts = plain.split(";")
    fresh = written.partition(TRANSFORM_MARK)[0].split(";")[1:]
    if "form=plain" in fresh and "form" in map(_parameter_name, parts):
        fresh.remove("form=plain")
    stale = {"strings", "floats"}  # These count the values of one payload.
    stale.update(map(_parameter_name, fresh))
    if "bytes" in stale:
        stale.add("text")
    kept = [part for part in parts if _parameter_name(part) not in stale]
    return ";".join(kept + fresh) + mark + transforms


def _parameter_name(parameter: str) -> str:
    return parameter.partition("=")[0].strip().lower()
