"""The content type to send when a caller names one and the codec writes another."""

from __future__ import annotations

import msgspec

from .payload import JSON_TYPE, MSGPACK_TYPE, TRANSFORM_MARK, plain_type


def type_to_send(value: object, given: str, written: str) -> str:
    """Combines the content type that a value was given with the one that its codec has written."""
    if not isinstance(value, (bytes, bytearray, memoryview, msgspec.Raw)):
        formats = {plain_type(given), plain_type(written)}
        if formats == {JSON_TYPE, MSGPACK_TYPE}:
            return written  # The given type is that of a payload which this value has replaced.
        given = with_parameters_of(value, given, written)
    _, mark, transforms = written.partition(TRANSFORM_MARK)
    return given.partition(TRANSFORM_MARK)[0] + mark + transforms


def signal_type(value: object, given: str, written: str) -> str:
    """Returns a signal's given content type, followed by the transforms that the codec applied.

    Bytes keep the transforms that they were given, unless these are exactly the codec's: up to
    0.5.1 the caller had to name those.
    """
    named = with_parameters_of(value, given, written) or written
    plain = named.partition(TRANSFORM_MARK)[0]
    applied = "".join(written.partition(TRANSFORM_MARK)[1:])
    if plain_type(written) in (JSON_TYPE, MSGPACK_TYPE) and not isinstance(value, msgspec.Raw):
        return plain + applied
    return named if named == plain + applied else named + applied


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
