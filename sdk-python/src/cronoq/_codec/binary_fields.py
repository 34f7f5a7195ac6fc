"""Gives each field of a pydantic model its bytes in the form that it reads.

`Base64Bytes` takes binary for base64, and skips the letters of the URL-safe alphabet. Every other
field needs such values as they are. To tell them apart, the model is first validated with invalid
base64 in the place of each one. Its errors then name the values that reach a decoder.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Callable, Container, Mapping
from typing import Any

from .forms import listed_bytes
from .text_bytes import from_url_safe

# A decoder skips these bytes, so a probe is invalid for its one letter, whatever its number.
_OUTSIDE_BASE64 = bytes.maketrans(b"0123456789", bytes(range(0x80, 0x8A)))
# Bounds the validations of a payload. Binary that is still decoded is warned of, or refused.
_KEYS_MAX = 64


_Validate = Callable[[Any], Any]
_Test = Callable[[Any], bool]


def with_base64_where_decoded(value: Any, validate: _Validate, *, as_text: bool = False) -> Any:
    """Returns plain values, with base64 for each binary value that `validate` would decode."""
    encode = _base64_text if as_text else base64.b64encode
    return _where_decoded(value, validate, lambda part: isinstance(part, bytes), encode)


def with_standard_alphabet(value: Any, validate: _Validate) -> Any:
    """Returns plain values, without the URL-safe alphabet in what `validate` would decode."""
    return _where_decoded(
        value,
        validate,
        lambda part: isinstance(part, str) and bool(from_url_safe(part.encode())),
        lambda text: text.replace("-", "+").replace("_", "/"),
        may_hide=True,  # A string may be the tag of a union.
    )


def with_binary_for_lists(value: Any, validate: _Validate) -> Any:
    """Returns plain values, with binary for each list or `Buffer` in a field for bytes."""
    # Validators may change a dict in place, so they get a copy that shares only those parts.
    copy = _replaced(value, lambda part: listed_bytes(part) is not None, lambda _, part: part)
    refused = _refused(copy, validate, "bytes_type") or ()
    found = {id(part): data for part in refused if (data := listed_bytes(part)) is not None}
    return _replaced(value, lambda part: id(part) in found, lambda _, part: found[id(part)])


def restore_dropped_bytes(plain: Any, read: Any, rivals: Mapping[type, list[_Validate]]) -> bool:
    """Converts in `plain` the bytes for whose form a union has passed over a member.

    Such a union reports no error: `read` has another member, which lacks the field. Returns whether
    anything has changed.
    """
    is_changed = False
    pairs: list[tuple[Any, Any]] = []
    if getattr(type(read), "__pydantic_root_model__", False):
        pairs = [(plain, read.root)]
    elif isinstance(plain, list) and isinstance(read, list | tuple):
        pairs = list(zip(plain, read, strict=False))
    elif isinstance(plain, dict) and isinstance(read, dict):
        pairs = [
            (item, read.get(key, at))
            for (key, item), at in zip(plain.items(), read.values(), strict=False)
        ]
    elif isinstance(plain, dict):
        names = {name: name for name in getattr(read, "__dataclass_fields__", ())}
        for name, field in getattr(type(read), "model_fields", {}).items():
            aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
            names.update({key: name for key in (name, *aliases) if isinstance(key, str)})
        pairs = [(plain[key], getattr(read, names[key], None)) for key in plain.keys() & names]
        dropped = plain.keys() - names - set(getattr(read, "model_extra", None) or ())
        dropped = {key for key in dropped if isinstance(plain[key], str | list | dict)}
        for validate in rivals.get(type(read), ()) if dropped else ():
            converted = with_binary_for_lists(plain, validate)
            converted = with_base64_where_decoded(converted, validate, as_text=True)
            converted = with_standard_alphabet(converted, validate)
            changes = {key: converted[key] for key in dropped if converted[key] != plain[key]}
            plain.update(changes)
            is_changed |= bool(changes)
    for part, its_read in pairs:
        if isinstance(part, list | dict):
            is_changed |= restore_dropped_bytes(part, its_read, rivals)
    return is_changed


def _base64_text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _where_decoded(
    value: Any,
    validate: _Validate,
    is_probed: _Test,
    convert: Callable[[Any], Any],
    *,
    may_hide: bool = False,
) -> Any:
    keys: dict[object, Any] = {}
    copy = _replaced(value, is_probed, keys.setdefault)
    if not keys:
        return copy
    together = _decoded_probes(value, validate, is_probed, keys)
    decoded = set(together or ())
    if together is None or may_hide:
        # One field's probe may have ended the validation, so each field is probed alone.
        for key in itertools.islice(keys, _KEYS_MAX):
            decoded.update(_decoded_probes(value, validate, is_probed, {key}) or ())
    probes = map(_probe, itertools.count())
    return _replaced(
        value, is_probed, lambda _, part: convert(part) if next(probes) in decoded else part
    )


def _decoded_probes(
    value: Any, validate: _Validate, is_probed: _Test, keys: Container[object]
) -> list[Any] | None:
    """Probes the values under some keys."""
    probes = map(_probe, itertools.count())

    def replace(key: object, part: Any) -> Any:
        probe = next(probes)
        return probe if key in keys else part

    return _refused(_replaced(value, is_probed, replace), validate, "base64_decode")


def _refused(value: Any, validate: _Validate, error_type: str) -> list[Any] | None:
    """The parts that have one type of error; None if a validator of the program raises."""
    import pydantic

    try:
        validate(value)
    except pydantic.ValidationError as error:
        return [each["input"] for each in error.errors() if each["type"] == error_type]
    except Exception:  # noqa: BLE001 - unless a probe caused it, the real validation raises it again
        return None
    return []


def _probe(number: int) -> bytes:
    return b"A" + (b"%d" % number).translate(_OUTSIDE_BASE64)


def _replaced(
    value: Any, is_wanted: _Test, replace: Callable[[object, Any], Any], key: object = None
) -> Any:
    """Calls `replace` with the nearest key for each wanted value."""
    if is_wanted(value):
        return replace(key, value)
    if isinstance(value, dict):
        return {name: _replaced(item, is_wanted, replace, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, is_wanted, replace, key) for item in value]
    return value
