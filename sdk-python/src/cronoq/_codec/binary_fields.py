"""Gives MessagePack's binary to a pydantic model whose `Base64Bytes` would take it for base64.

Such a field needs the binary encoded, and every other field needs it as it is. To tell them apart,
the model is first validated with invalid base64 in the place of each binary value. Its errors then
name the values that reach a decoder.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Callable
from typing import Any

# A decoder skips these bytes, so a probe is invalid for its one letter, whatever its number.
_OUTSIDE_BASE64 = bytes.maketrans(b"0123456789", bytes(range(0x80, 0x8A)))


def with_base64_where_decoded(value: Any, validate: Callable[[Any], Any]) -> Any:
    """Returns plain values, with base64 for each binary value that `validate` would decode."""
    import pydantic

    probes, decoded = map(_probe, itertools.count()), set()
    try:
        validate(_replaced(value, lambda _: next(probes)))
    except pydantic.ValidationError as error:
        decoded = {each["input"] for each in error.errors() if each["type"] == "base64_decode"}
    except Exception:  # noqa: BLE001 - a validator of the program may raise anything for a probe
        return value
    probes = map(_probe, itertools.count())
    return _replaced(value, lambda raw: base64.b64encode(raw) if next(probes) in decoded else raw)


def _probe(number: int) -> bytes:
    return b"A" + (b"%d" % number).translate(_OUTSIDE_BASE64)


def _replaced(value: Any, replace: Callable[[bytes], bytes]) -> Any:
    if isinstance(value, dict):
        return {key: _replaced(item, replace) for key, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, replace) for item in value]
    return replace(value) if isinstance(value, bytes) else value
