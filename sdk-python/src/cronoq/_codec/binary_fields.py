"""Gives MessagePack's binary to a pydantic model whose `Base64Bytes` would take it for base64.

Such a field needs the binary encoded, and every other field needs it as it is. To tell them apart,
the model is first validated with invalid base64 in the place of each binary value. Its errors then
name the values that reach a decoder.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Callable, Container
from typing import Any

# A decoder skips these bytes, so a probe is invalid for its one letter, whatever its number.
_OUTSIDE_BASE64 = bytes.maketrans(b"0123456789", bytes(range(0x80, 0x8A)))
# Bounds the validations of a payload. Binary that is still decoded is warned of, or refused.
_KEYS_MAX = 64


def with_base64_where_decoded(value: Any, validate: Callable[[Any], Any]) -> Any:
    """Returns plain values, with base64 for each binary value that `validate` would decode."""
    keys: dict[object, bytes] = {}
    _replaced(value, keys.setdefault)
    decoded = _decoded_probes(value, validate, keys)
    if decoded is None:
        # One field's validator has ended the validation, so each field is probed alone.
        decoded = set()
        for key in itertools.islice(keys, _KEYS_MAX):
            decoded |= _decoded_probes(value, validate, {key}) or set()
    probes = map(_probe, itertools.count())
    return _replaced(
        value, lambda _, raw: base64.b64encode(raw) if next(probes) in decoded else raw
    )


def _decoded_probes(
    value: Any, validate: Callable[[Any], Any], keys: Container[object]
) -> set[bytes] | None:
    """Probes the binary under some keys; None if a validator of the program raises."""
    import pydantic

    probes = map(_probe, itertools.count())

    def replace(key: object, raw: bytes) -> bytes:
        probe = next(probes)
        return probe if key in keys else raw

    probed = _replaced(value, replace)
    try:
        validate(probed)
    except pydantic.ValidationError as error:
        return {each["input"] for each in error.errors() if each["type"] == "base64_decode"}
    except Exception:  # noqa: BLE001 - unless a probe caused it, the real validation raises it again
        return None
    return set()


def _probe(number: int) -> bytes:
    return b"A" + (b"%d" % number).translate(_OUTSIDE_BASE64)


def _replaced(value: Any, replace: Callable[[object, bytes], bytes], key: object = None) -> Any:
    """Calls `replace` with the nearest key for each binary value."""
    if isinstance(value, dict):
        return {name: _replaced(item, replace, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, replace, key) for item in value]
    return replace(key, value) if isinstance(value, bytes) else value
