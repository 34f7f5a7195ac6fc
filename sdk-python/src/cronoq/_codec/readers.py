"""Builds the decoder for a type hint, and covers what msgspec's own decoders lack."""

from __future__ import annotations

import collections.abc
import contextlib
import dataclasses
import functools
import itertools
import types
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from .aliases import shared_keys, unread_aliases
from .binary_fields import (
    restore_dropped_bytes,
    with_base64_where_decoded,
    with_binary_for_lists,
    with_standard_alphabet,
)
from .core_schemas import core_schema_of, nodes_in
from .decimals import check_json_fields, decimal_schema, has_decimal_in_json_field, read_decimals
from .forms import BOOL_KEYS, as_json, in_wanted_form
from .hint_cache import cached_by_hint
from .json_fields import PARSED_MARK, has_json_field
from .pydantic import validator
from .records import SCALARS, children_of, class_defaults, field_names, model_parts, with_defaults
from .string_runs import untyped
from .subclasses import base_of, from_base, keep_unknown_keys, typed_base, warn_of_plain_items
from .table_models import convert_rows, has_table
from .text_bytes import (
    ADVICE,
    BASE64_MARK,
    URL_SAFE_MARK,
    bytes_in,
    from_url_safe,
    has_decoded_binary,
    has_encoded_field,
    has_undecoded,
    refuse_or_warn,
    text_bytes_field,
    url_safe_strings,
    with_skipped_letters,
)
from .time_units import MILLISECONDS_MARK, has_read_seconds
from .times import checking_digits
from .type_parts import (
    is_model,
    is_record,
    is_union,
    mentions_model,
    parts_of,
    record_types,
    unwrap,
)
from .unapplied import unapplied_in_type

_JSON = "application/json"
DECODE_ERRORS = (msgspec.MsgspecError, ValueError, TypeError, RecursionError)

Reader = Callable[[Any], Any]

_UNTYPED_VALUES: tuple[object, ...] = ({}, [], "", 0, 0.0, b"")
_COLLECTIONS: dict[object, type] = {
    list: list,
    collections.abc.Sequence: list,
    collections.abc.Collection: list,
    set: set,
    frozenset: frozenset,
}


@cached_by_hint(position=1)
def reader(media: str, wanted: Any) -> Reader:
    """Returns the decoder for one type; cached, since building it is expensive.

    Raises:
        TypeError: There is none.
    """
    try:
        decode = _unchecked_reader(media, wanted)
    except RecursionError:
        raise TypeError(
            "a type alias refers to itself; use a recursive class, or put it in a pydantic model"
        ) from None
    has_model = mentions_model(wanted)
    return checking_digits(decode, wanted, is_json=media == _JSON, has_model=has_model)


def _unchecked_reader(media: str, wanted: Any) -> Reader:
    if mentions_model(wanted):
        validate = validator(wanted, from_json=media == _JSON)
        if media == _JSON:
            return validate
        if _has_encoded_field(wanted):
            return functools.partial(_read_binary_as_base64, validate)
        return lambda payload: validate(msgspec.msgpack.decode(payload))
    try:
        decode = _decoder(media, wanted)
    except TypeError:
        if not _has_dataclass_union(wanted):
            raise
        decode = _piecewise(media, unwrap(wanted))
    if any(class_defaults(cls) for cls in record_types(wanted)):
        return lambda payload: with_defaults(decode(payload))
    return decode


def _read_binary_as_base64(validate: Reader, payload: bytes) -> Any:
    """Reads MessagePack into a type whose `Base64Bytes` would take binary for letters of base64."""
    value = msgspec.msgpack.decode(payload)
    return validate(with_base64_where_decoded(value, validate) if any(bytes_in(value)) else value)


def read(
    payload: bytes,
    media: str,
    wanted: Any,
    content_type: str = "",
    *,
    strict: bool = False,
    whole: bytes = b"",
) -> Any:
    """Decodes a payload, also if it has the forms of another language.

    If it is part of a larger payload, `whole` is the one that `content_type` describes.

    Raises:
        DECODE_ERRORS: It does not match the type.
    """
    if PARSED_MARK in content_type and mentions_model(wanted) and has_json_field(wanted):
        reason = "a Json field would parse a string twice; serialize it with json.dumps"
        refuse_or_warn(str(wanted), reason, strict=strict)
    if media == _JSON and (schema := decimal_schema(wanted)):
        decode = functools.partial(_read_value, media, wanted, content_type, strict=strict)
        value = read_decimals(decode, payload, schema, wanted, strict=strict)
    else:
        value = _read_value(media, wanted, content_type, payload, strict=strict)
    if mentions_model(wanted) and has_table(wanted) and (problem := convert_rows(value)):
        refuse_or_warn(str(wanted), problem, strict=strict)
    if has_decimal_in_json_field(wanted):
        sent = None
        with contextlib.suppress(*DECODE_ERRORS):
            sent = reader(media, Any)(payload)
        check_json_fields(sent, value, wanted, strict=strict)
    if (
        media != _JSON
        and _has_encoded_field(wanted)
        and has_decoded_binary(value, msgspec.msgpack.decode(payload))
    ):
        reason = "it has binary, which a union or a validator decodes as base64"
        refuse_or_warn(str(wanted), reason, strict=strict)
    if unapplied := unapplied_in_type(wanted, is_json=media == _JSON):
        refuse_or_warn(str(wanted), unapplied, strict=strict)
    if _writes_milliseconds(wanted) and has_read_seconds(
        untyped(payload, is_json=media == _JSON), value, wanted
    ):
        reason = "its model reads its own milliseconds as seconds; unset ser_json_temporal"
        refuse_or_warn(str(wanted), reason, strict=strict or MILLISECONDS_MARK in content_type)
    for name, key in _private_fields(media, wanted):
        if key not in payload:
            reason = f"the private attrs field {name} is not sent; rename it, or set init=False"
            refuse_or_warn(str(wanted), reason, strict=strict)
    if (fields := _fields_outside_init(wanted)) and (lost := _reset(payload, media, value, fields)):
        reason = f"reading resets {lost}, which has init=False; make it an argument"
        refuse_or_warn(str(wanted), reason, strict=strict)
    for model, name, alias, name_key, key in _unread_aliases(media, wanted):
        if key in payload and (
            _has_unset(value, model, name)
            if is_model(model)  # Other records do not know which fields were set.
            else payload.count(key) > payload.count(name_key)
        ):
            reason = f"{model.__name__} writes {name} as {alias}, which it does not read; use alias"
            refuse_or_warn(str(wanted), reason, strict=strict)
    for model, name, other, preferred in _shared_keys(wanted):
        if _is_read_twice(untyped(payload, is_json=media == _JSON), value, model, name, preferred):
            reason = f"the key {name} fills both {other} and {name} of {model.__name__}; rename one"
            refuse_or_warn(str(wanted), reason, strict=strict)
    field = BASE64_MARK in content_type and _text_bytes_field(wanted)
    if field and has_undecoded(value, whole or payload, content_type, is_json=media == _JSON):
        reason = f"it has bytes as base64, which {field} would take for text; {ADVICE}"
        refuse_or_warn(str(wanted), reason, strict=strict)
    return value


def _read_value(media: str, wanted: Any, content_type: str, payload: bytes, *, strict: bool) -> Any:
    is_encoded = _has_encoded_field(wanted)
    strings = url_safe_strings(payload, is_json=media == _JSON) if is_encoded else []
    if strings:
        value = _read_url_safe(payload, media, wanted, strings, strict=strict)
    else:
        value = _read_any_form(payload, media, wanted, content_type)
    if rivals := _rivals_with_bytes(wanted):
        with contextlib.suppress(*DECODE_ERRORS):
            plain = reader(media, Any)(payload)
            if restore_dropped_bytes(plain, value, rivals):
                if strings:
                    plain = with_standard_alphabet(plain, _plain_validator(wanted))
                value = _read_refused_model(plain, wanted)
    return value


@functools.lru_cache(maxsize=1024)
def _writes_milliseconds(wanted: Any) -> bool:
    if not mentions_model(wanted):
        return False
    nodes = nodes_in(core_schema_of(wanted), {})
    return any(node.get("config", {}).get("ser_json_temporal") == "milliseconds" for node in nodes)


def _read_url_safe(
    payload: bytes, media: str, wanted: Any, strings: list[bytes], *, strict: bool
) -> Any:
    """Reads into a type with `Base64Bytes`. Most such strings, like UUIDs, need no probes."""
    with contextlib.suppress(Exception):  # A validator may raise anything for the wrong bytes.
        value = _read_any_form(payload, media, wanted)
        if not any(with_skipped_letters(value, strings)):
            return value
    plain = with_standard_alphabet(reader(media, Any)(payload), _plain_validator(wanted))
    encode = msgspec.json.encode if media == _JSON else msgspec.msgpack.encode
    payload = encode(plain)
    value = _read_any_form(payload, media, wanted)
    skipped = with_skipped_letters(value, url_safe_strings(payload, is_json=media == _JSON))
    # A row of dashes would be misread as empty bytes, which any other field may have.
    meant = (from_url_safe(text) for text in skipped if text.strip(b"-"))
    if not set(bytes_in(value)).issuperset(meant):
        reason = "it has URL-safe base64, which Base64Bytes in a union misreads; use Base64UrlBytes"
        refuse_or_warn(str(wanted), reason, strict=strict)
    return value


def _read_any_form(payload: bytes, media: str, wanted: Any, content_type: str = "") -> Any:
    try:
        return reader(media, wanted)(payload)
    except DECODE_ERRORS as refusal:
        try:
            return _converter(media, wanted, URL_SAFE_MARK in content_type)(payload)
        except DECODE_ERRORS:
            if isinstance(refusal, _DroppedFieldsError):
                raise
        raise


@cached_by_hint(position=1)
def _converter(media: str, wanted: Any, has_url_safe: bool) -> Reader:
    """Reads what `reader` has refused, which may have the forms of other languages."""
    decode = reader(media, wanted)
    if mentions_model(wanted):
        return lambda payload: _read_refused_model(reader(media, Any)(payload), wanted)
    if _has_dataclass_union(wanted):
        return _piecewise(media, unwrap(wanted), converts=True, has_url_safe=has_url_safe)
    needs_pieces = media == _JSON and any(map(_has_bool_keys, parts_of(wanted)))

    def convert(payload: bytes) -> Any:
        try:
            return decode(in_wanted_form(payload, media, wanted, has_url_safe=has_url_safe))
        except msgspec.ValidationError:
            if not needs_pieces:
                raise
        # Not unwrapped, since that would drop the constraints of an `Annotated`.
        return _piecewise(media, wanted, converts=True, has_url_safe=has_url_safe)(payload)

    return convert


def _has_bool_keys(hint: Any) -> bool:
    is_dict = typing.get_origin(hint) in (dict, collections.abc.Mapping)
    return is_dict and typing.get_args(hint)[:1] == (bool,)


def _read_bool_keys(payload: bytes) -> dict[bool, msgspec.Raw]:
    by_text = msgspec.json.decode(payload, type=dict[str, msgspec.Raw])
    pairs = {BOOL_KEYS[key]: raw for key, raw in by_text.items() if key in BOOL_KEYS}
    if len(pairs) < len(by_text):
        raise ValueError("the keys are not distinct bools")
    return pairs


def _read_refused_model(plain: Any, wanted: Any) -> Any:
    """Reads lists as bytes. Prefers JSON, from which alone a strict model takes text for a time."""
    validate = _plain_validator(wanted)
    plain = with_binary_for_lists(plain, validate)
    if next(bytes_in(plain), None) is None:
        return reader(_JSON, wanted)(as_json(plain))
    if not _has_encoded_field(wanted):
        return validate(plain)
    with contextlib.suppress(*DECODE_ERRORS):
        text = as_json(with_base64_where_decoded(plain, validate, as_text=True))
        return reader(_JSON, wanted)(text)
    value = validate(with_base64_where_decoded(plain, validate))
    if has_decoded_binary(value, plain):
        raise ValueError("a union or a validator decodes its bytes as base64")
    return value


@cached_by_hint(position=0)
def _plain_validator(wanted: Any) -> Reader:
    return validator(wanted, from_json=False)


@functools.lru_cache(maxsize=1024)
def _rivals_with_bytes(wanted: Any) -> dict[type, list[Reader]]:
    """For each model in a union, the validators of the other members that have bytes."""
    rivals: dict[type, list[Reader]] = {}
    hints = [wanted] if mentions_model(wanted) else []
    for union in filter(is_union, model_parts(hints)):
        models = filter(is_model, map(unwrap, typing.get_args(union)))
        for model, other in itertools.permutations(models, 2):
            if _text_bytes_field(other) or _has_encoded_field(other):
                rivals.setdefault(model, []).append(_plain_validator(other))
    return rivals


@functools.lru_cache(maxsize=1024)
def _text_bytes_field(wanted: Any) -> str | None:
    return text_bytes_field(wanted) if mentions_model(wanted) else None


@functools.lru_cache(maxsize=1024)
def _has_encoded_field(wanted: Any) -> bool:
    return mentions_model(wanted) and has_encoded_field(wanted)


@functools.lru_cache(maxsize=1024)
def _private_fields(media: str, wanted: Any) -> list[tuple[str, bytes]]:
    """The arguments of attrs classes that msgspec reads but never writes, with their keys."""
    encode = msgspec.json.encode if media == _JSON else msgspec.msgpack.encode
    hints, classes = [wanted], list[Any]()
    for hint in hints:
        with contextlib.suppress(NameError, TypeError):  # as in `model_parts`
            for part in parts_of(hint):
                cls = typing.get_origin(part) or part
                if hasattr(cls, "__attrs_attrs__") and cls not in classes:
                    classes.append(cls)
                    fields = typing.get_type_hints(cls)
                    hints += (
                        fields.get(field.name)
                        for field in cls.__attrs_attrs__
                        if not field.name.startswith("_")
                    )
    return [
        (f"{cls.__name__}.{field.name}", encode(field.name))
        for cls in classes
        for field in cls.__attrs_attrs__
        if field.name.startswith("_") and field.init
    ]


@functools.lru_cache(maxsize=1024)
def _unread_aliases(media: str, wanted: Any) -> list[tuple[type, str, str, bytes, bytes]]:
    """Adds the encoded name and key to each of `unread_aliases`."""
    encode = msgspec.json.encode if media == _JSON else msgspec.msgpack.encode
    found = unread_aliases(wanted) if mentions_model(wanted) else ()
    return [(model, name, alias, encode(name), encode(alias)) for model, name, alias in found]


@functools.lru_cache(maxsize=1024)
def _shared_keys(wanted: Any) -> list[tuple[type, str, str, frozenset[str]]]:
    return list(shared_keys(wanted)) if mentions_model(wanted) else []


def _is_read_twice(sent: Any, value: Any, model: Any, name: str, preferred: frozenset[str]) -> bool:
    """Whether one of `shared_keys` has filled both of its fields."""
    objects = [part for part in _walk(sent) if isinstance(part, dict)]
    if not any(name in each and preferred.isdisjoint(each) for each in objects):
        return False
    # That object may be of another type: then the preferred keys explain each filled field.
    filled = sum(
        isinstance(part, model) and name in getattr(part, "model_fields_set", (name,))
        for part in _walk(value)
    )
    return filled > sum(not preferred.isdisjoint(each) for each in objects)


@functools.lru_cache(maxsize=1024)
def _fields_outside_init(wanted: Any) -> dict[tuple[type, str], Any]:
    """The hints of dataclass fields that pydantic ignores, or `__post_init__` may overwrite."""
    found: dict[tuple[type, str], Any] = {}
    for cls in model_parts([wanted]):
        if isinstance(cls, type) and dataclasses.is_dataclass(cls):
            names = [field.name for field in dataclasses.fields(cls) if not field.init]
            if names and (hasattr(cls, "__post_init__") or mentions_model(wanted)):
                with contextlib.suppress(NameError, TypeError):  # as in `model_parts`
                    found |= {(cls, name): typing.get_type_hints(cls)[name] for name in names}
    return found


def _reset(payload: bytes, media: str, value: Any, fields: dict[tuple[type, str], Any]) -> str:
    """Names one of these fields that has another value than was sent, if there is one."""
    encode = msgspec.json.encode if media == _JSON else msgspec.msgpack.encode
    with contextlib.suppress(*DECODE_ERRORS, OverflowError):
        if encode(value) == payload:  # The usual case, and much cheaper than the walk.
            return ""
    pending = []
    with contextlib.suppress(*DECODE_ERRORS):  # Some numbers can only be read with their type.
        pending.append((untyped(payload, is_json=media == _JSON), value))
    for sent, part in pending:
        if (cls := part.__class__) in SCALARS:
            continue
        if getattr(cls, "__pydantic_root_model__", False):
            pending.append((sent, part.root))
        elif isinstance(sent, dict) and is_record(cls):
            for name, key in zip(field_names(cls), _field_keys(cls), strict=True):
                item, now = sent.get(key, sent.get(name, ...)), getattr(part, name, None)
                hint = fields.get((cls, name))
                if hint is not None and item is not ... and _differs(item, now, media, hint):
                    return f"{cls.__name__}.{name}"
                pending.append((item, now))
        elif isinstance(sent, dict) and isinstance(part, dict) and sent.keys() & part.keys():
            pending += ((sent.get(key), item) for key, item in part.items())
        elif isinstance(part, dict | list | tuple):
            children = children_of(part)
            if not SCALARS.issuperset(map(type, children)):
                pending += zip(children_of(sent), children, strict=False)
    return ""


def _field_keys(cls: Any) -> Sequence[str]:
    if is_model(cls):
        return [field.alias or name for name, field in cls.model_fields.items()]
    return getattr(cls, "__struct_encode_fields__", field_names(cls))


def _differs(sent: Any, now: Any, media: str, hint: Any) -> bool:
    """Compares both forms: the text of a set varies, and NaN does not equal itself."""
    encode = msgspec.json.encode if media == _JSON else msgspec.msgpack.encode
    with contextlib.suppress(*DECODE_ERRORS, OverflowError):
        if encode(sent) == encode(now):
            return False
    with contextlib.suppress(*DECODE_ERRORS):
        if _has_model(now) and not mentions_model(hint):
            return False  # The hint would read it as a dict, which equals no model.
        return bool(_read_any_form(encode(sent), media, hint) != now)
    return False


def _has_model(value: Any) -> bool:
    return is_model(value.__class__) or any(map(_has_model, children_of(value)))


def _has_unset(value: Any, model: Any, name: str) -> bool:
    """Whether some instance of a model in a value has left a field to its default."""
    return any(
        isinstance(part, model) and name not in part.model_fields_set for part in _walk(value)
    )


def _walk(value: Any) -> Iterator[Any]:
    """A value and all that it holds, except scalars."""
    pending, seen = [value], set[int]()
    for part in pending:
        if type(part) in SCALARS or id(part) in seen:
            continue
        yield part
        seen.add(id(part))  # A validator may have given a part its parent.
        pending += children_of(part)


def takes_no_arguments(wanted: Any) -> bool:
    """Whether a type is None, or a record without fields."""
    wanted = unwrap(wanted)
    return wanted in (None, type(None)) or (is_record(wanted) and not field_names(wanted))


@functools.lru_cache(maxsize=1024)
def require_readable(wanted: Any) -> None:
    """Raises TypeError if values of a type cannot be decoded."""
    reader(_JSON, wanted)
    if mentions_model(wanted):
        return
    for part in parts_of(wanted):
        if len(members := _dataclasses_of(part)) > 1:
            _require_distinct(members)
            reader(_JSON, part)
        elif not is_union(part):
            cls = typing.get_origin(part) or part
            if isinstance(cls, type) and not is_record(cls) and _is_opaque(cls):
                raise TypeError(
                    f"{cls.__name__} is not a dataclass, Struct, model or built-in type"
                )
        elif not _has_dataclass_union(part):
            _decoder(_JSON, part)


def _is_opaque(cls: type) -> bool:
    if cls is msgspec.UnsetType:  # It stands for a missing field.
        return False
    if base_of(cls) or not isinstance(msgspec.inspect.type_info(cls), msgspec.inspect.CustomType):
        return False
    try:
        return not any(isinstance(value, cls) for value in _UNTYPED_VALUES)
    except TypeError:  # A protocol that cannot be checked at run time.
        return True


def _decoder(media: str, wanted: Any) -> Reader:
    module = msgspec.json if media == _JSON else msgspec.msgpack

    def restore(hint: Any, value: Any) -> Any:
        if is_model(hint):
            return _read_inner_model(module.encode(value), media, hint)
        if (base := typed_base(hint)) is None:
            return from_base(hint, value)
        cls = typing.get_origin(hint) or hint
        try:
            items = _read_any_form(module.encode(value), media, base)
            keep_unknown_keys(value, items)
            return cls(items)
        except (*DECODE_ERRORS, NameError):
            if cls is not hint:
                raise
        # Earlier versions took any items, so a program's hint may be inexact.
        unconverted = from_base(hint, value)
        warn_of_plain_items(hint)
        return unconverted

    decode: Reader = module.Decoder(wanted, dec_hook=restore).decode
    return decode


def _read_inner_model(payload: bytes, media: str, model: type) -> Any:
    """Reads a model in a record that `parts_of` does not enter, such as a named tuple.

    The rest of that record stays with msgspec, which has always read it. The model's part has
    lost its content type, its exact digits and the codec's strictness, which some fields need.
    """
    needs = (
        _text_bytes_field,
        _has_encoded_field,
        decimal_schema,
        has_json_field,
        has_table,
        _writes_milliseconds,
        _fields_outside_init,
        functools.partial(_unread_aliases, media),
    )
    if any(need(model) for need in needs):
        raise TypeError(f"{model.__name__} can only be read alone, or in a dataclass or a model")
    return read(payload, media, model)


# --- unions of dataclasses ----------------------------------------------------------------------


def _dataclasses_of(hint: Any) -> list[Any]:
    members = map(unwrap, typing.get_args(hint)) if is_union(hint) else ()
    return [member for member in members if dataclasses.is_dataclass(member)]


def _require_distinct(members: Sequence[type]) -> None:
    for index, member in enumerate(members):
        for other in members[:index]:
            if typing.get_type_hints(member) == typing.get_type_hints(other):
                raise TypeError(f"{other.__name__} and {member.__name__} have the same fields")


def _has_dataclass_union(hint: Any) -> bool:
    return any(len(_dataclasses_of(part)) > 1 for part in parts_of(hint))


class _DroppedFieldsError(ValueError):
    """A union would drop fields that another of its members may read in a converted form.

    It ends the whole reading: converting in place would double the work at each level of a tree.
    """


def _piecewise(
    media: str, wanted: Any, *, converts: bool = False, has_url_safe: bool = False
) -> Reader:
    """Decodes one level of a type with what msgspec refuses: a dataclass union or bool keys."""

    def read_part(hint: Any, raw: msgspec.Raw) -> Any:
        if converts:
            return _read_any_form(bytes(raw), media, hint, URL_SAFE_MARK if has_url_safe else "")
        return reader(media, hint)(bytes(raw))

    origin, arguments = typing.get_origin(wanted), typing.get_args(wanted)
    items, fields = _decoder(media, list[msgspec.Raw]), _decoder(media, dict[str, msgspec.Raw])
    if is_union(wanted):
        return _union_reader(media, wanted, fields, converts=converts, has_url_safe=has_url_safe)
    if origin in _COLLECTIONS or (origin is tuple and arguments[-1] is ...):
        collect = _COLLECTIONS.get(origin, tuple)
        return lambda payload: collect(read_part(arguments[0], raw) for raw in items(payload))
    if origin is tuple:
        return lambda payload: tuple(
            read_part(hint, raw) for hint, raw in zip(arguments, items(payload), strict=True)
        )
    if origin in (dict, collections.abc.Mapping):
        pairs = _decoder(media, types.GenericAlias(dict, (arguments[0], msgspec.Raw)))
        if media == _JSON and _has_bool_keys(wanted):
            pairs = _read_bool_keys
        return lambda payload: {
            key: read_part(arguments[1], raw) for key, raw in pairs(payload).items()
        }
    if not (isinstance(wanted, type) and dataclasses.is_dataclass(wanted)):
        raise TypeError(f"a union of dataclasses is not supported inside {wanted}")
    hints = typing.get_type_hints(wanted, include_extras=True)

    def read_dataclass(payload: bytes) -> Any:
        found = fields(payload)
        given = [field for field in dataclasses.fields(wanted) if field.name in found]
        values = {field.name: read_part(hints[field.name], found[field.name]) for field in given}
        made = wanted(**{field.name: values.pop(field.name) for field in given if field.init})
        for name, value in values.items():
            object.__setattr__(made, name, value)
        return made

    return read_dataclass


def _union_reader(
    media: str, union: Any, fields: Reader, *, converts: bool, has_url_safe: bool
) -> Reader:
    """Tries the members, beginning with the dataclass whose fields match best."""
    records = _dataclasses_of(union)
    _require_distinct(records)
    others = [member for member in typing.get_args(union) if unwrap(member) not in records]
    names = {record: set(field_names(record)) for record in records}

    def groups_for(payload: bytes) -> list[list[Any]]:
        """The members by how many fields they drop, beginning with none."""
        try:
            keys = fields(payload).keys()
        except msgspec.ValidationError:
            return [others]
        ranked = sorted(records, key=lambda one: (len(keys - names[one]), len(names[one])))
        whole = [record for record in ranked if keys <= names[record]]
        unknown = itertools.groupby(ranked[len(whole) :], lambda one: len(keys - names[one]))
        return [whole + others, *(list(group) for _, group in unknown)]

    def read_union(payload: bytes) -> Any:
        for rank, members in enumerate(filter(None, groups_for(payload))):
            refusing = []
            for member in members:
                try:
                    value = reader(media, member)(payload)
                except _DroppedFieldsError:
                    if not converts:
                        raise
                    with contextlib.suppress(*DECODE_ERRORS):
                        return _converter(media, member, has_url_safe)(payload)
                except DECODE_ERRORS:
                    refusing.append(member)
                else:
                    if rank > 0 and not converts:
                        raise _DroppedFieldsError
                    return value
            # A member that takes the value as it is goes before one that has to convert it.
            for member in refusing if converts else ():
                with contextlib.suppress(*DECODE_ERRORS):
                    return _converter(media, member, has_url_safe)(payload)
        raise ValueError(f"the value matches no member of {union}")

    return read_union
