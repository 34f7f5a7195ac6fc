"""Converts pydantic models to plain values that validate back into equal models.

`model_dump` alone does not give that: it writes field names where validation wants aliases, adds
computed fields that a model may forbid, masks secrets and drops NaN. Pydantic is optional, and is
imported only if the program has imported it.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import decimal
import enum
import functools
import inspect
import math
import re
import sys
import typing
import uuid
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime, time
from typing import Any

import msgspec

from .aliases import has_aliased_plain_record
from .json_fields import PARSED_MARK, has_json_field, has_parsed_string
from .keys import merge_without_loss
from .leaves import TIMES
from .member_order import json_validator
from .offsets import has_offset_text, with_whole_offsets
from .subclasses import has_months
from .table_models import load_expired
from .text_bytes import ANY_FIELD, WRITTEN, note_written, warn_of_text_bytes
from .time_units import MILLISECONDS_MARK, is_ambiguous, is_beyond_seconds
from .unions import with_exact_members
from .user_lists import is_user_list, with_plain_lists

_MASK = "*" * 10
_SCALARS = frozenset({str, int, bool, type(None)})
_TEXTS = (str, enum.Enum, decimal.Decimal, uuid.UUID)
_COLLECTIONS = (list, tuple, set, frozenset, collections.deque)


def model_base() -> type | None:
    """Returns the base class of models, if the program uses pydantic."""
    base = getattr(sys.modules.get("pydantic"), "BaseModel", None)
    return base if isinstance(base, type) else None


def validator(wanted: Any, *, from_json: bool) -> Callable[[Any], Any]:
    """Returns the function that validates JSON text, or plain values, into a type."""
    import pydantic

    adapter = pydantic.TypeAdapter(wanted)
    validate: Callable[..., Any] = (
        json_validator(adapter, wanted) if from_json else adapter.validate_python
    )
    if "validate_by_name" in pydantic.ConfigDict.__annotations__:  # since pydantic 2.11
        # Earlier SDK versions wrote field names, and a field with an AliasPath has no other key.
        validate = functools.partial(validate, by_name=True)
    return validate if from_json else with_exact_members(validate, adapter.core_schema)


@functools.lru_cache(maxsize=1024)
def _own_reader(model: type) -> Callable[[str], Any]:
    return validator(model, from_json=True)


def dump_model(model: Any) -> Any:
    """Returns a model as plain values; raises ValueError if a field would lose its value."""
    warn_of_text_bytes(model.__class__)
    WRITTEN.losses.extend(load_expired(model))
    dumped = model.model_dump(mode="json")
    if has_json_field(model.__class__) and has_parsed_string(
        model, dumped, _own_reader(model.__class__)
    ):
        WRITTEN.marks.add(PARSED_MARK)
    known = len(WRITTEN.losses)
    outer, WRITTEN.subclasses = WRITTEN.subclasses, []
    try:
        restored = _restore(model, dumped, _Field(type(model).__name__, ANY_FIELD))
    finally:
        subclasses, WRITTEN.subclasses = WRITTEN.subclasses, outer
    if subclasses:
        WRITTEN.losses.extend(_unread(subclasses, model, model.__class__, restored))
    if len(WRITTEN.losses) > known and _reads_back(model, restored):
        del WRITTEN.losses[known:]
    return restored


def unread_keys(model: Any, models: frozenset[type]) -> str:
    """Says what the base of a model among `models` would not read of it; empty if nothing."""
    if (base := renamed_base(model.__class__, models)) is None:
        return ""
    if not _sees_raw_input(base):
        return f"{type(model).__name__} has aliases that {base.__name__} does not read; convert it"
    if any(isinstance(part, Iterator) for part in _parts_in(model)):
        return ""  # The trial would use it up.
    keys = {key: field.key for key, field in _layout(model.__class__).items() if field}
    dumped = model.__pydantic_serializer__.to_python(model, mode="json", warnings=False)
    if isinstance(dumped, dict):
        dumped = {keys.get(key, key): part for key, part in dumped.items()}
    return next(iter(_unread([(model, base)], model, base, dumped)), "")


def _unread(subclasses: list[tuple[Any, type]], sent: Any, reader: type, written: Any) -> list[str]:
    """A validator may read the other keys of subclasses, which only a trial shows."""
    try:
        again = _own_reader(reader)(msgspec.json.encode(written).decode())
    except Exception:  # noqa: BLE001 - validators may raise anything; its reader reports it
        return []
    losses = []
    for own, base in dict.fromkeys((model.__class__, base) for model, base in subclasses):
        taken = {field.key for field in _layout(base).values() if field}
        lost = [
            name
            for name, key in _renamed_fields(own, base).items()
            if key in taken or _has_become_default(sent, again, base, name)
        ]
        if lost:
            losses.append(
                f"{own.__name__} has other aliases, so {base.__name__} does not read "
                f"{', '.join(lost)}; convert it, or name that class in the hint"
            )
    return losses


def _has_become_default(sent: Any, read: Any, base: Any, name: str) -> bool:
    """Values are counted, not compared by position, since validators may reorder or change them."""
    before, after = ([x for x in _parts_in(whole) if isinstance(x, base)] for whole in (sent, read))
    default = base.__pydantic_fields__[name].default
    for model in after:  # A dataclass does not know which fields were set.
        if name not in getattr(model, "model_fields_set", (name,)):
            default = _field_value(model, name)  # It may come from a factory.
            break
    after = [model for model in after if name in getattr(model, "model_fields_set", (name,))]
    sent_count, read_count = (
        sum(differs(_field_value(model, name), default) for model in models)
        for models in (before, after)
    )
    return read_count < sent_count


def differs(value: Any, other: Any) -> bool:
    """Compares models by their fields."""
    try:
        return bool(_fields(value) != _fields(other))
    except TypeError, ValueError:  # An array compares its items.
        return True


def _reads_back(model: Any, restored: Any) -> bool:
    """A model's own code or settings may make up for what looks like a loss."""
    try:
        again = _own_reader(model.__class__)(msgspec.json.encode(restored).decode())
        return _fields(again) == _fields(model)
    except Exception:  # noqa: BLE001 - validators may raise anything
        return False


def _fields(value: Any) -> object:
    """A value to compare. A model's own `==` may ignore fields, or compare private attributes."""
    if hasattr(value, "__pydantic_fields__") or dataclasses.is_dataclass(value):
        names = [field.name for field in _layout(value.__class__).values() if field]
        names += getattr(value, "__pydantic_extra__", None) or ()
        return {name: _fields(_field_value(value, name)) for name in names}
    if has_months(value):
        return value, value.years * 12 + value.months
    if isinstance(value, Mapping):
        return {key: _fields(item) for key, item in value.items()}
    return list(map(_fields, value)) if isinstance(value, list | tuple) else value


def _restore(value: Any, dumped: Any, field: _Field) -> Any:
    """Corrects the dump of a value; where a serializer changed its shape, it stays as it is."""
    is_doubtful = type(dumped) is str and len(dumped) % 4 == 0 and isinstance(value, _TEXTS)
    if is_doubtful and dumped == str(getattr(value, "value", value)):
        WRITTEN.texts.append(dumped)
    if type(value) in _SCALARS:
        return dumped
    if has_months(value):
        WRITTEN.losses.append(f"{field.name} has months or years, which are sent as days")
    if isinstance(value, float):
        return float(value) if dumped is None and not math.isfinite(value) else dumped
    if getattr(value, "__pydantic_root_model__", False):
        if root := _layout(value.__class__).get("root"):
            field = dataclasses.replace(field, models=root.models, bases=root.bases)
        return _restore(value.root, dumped, field)
    if isinstance(dumped, list):
        if not dumped and is_user_list(value.__class__):
            return with_plain_lists(value)
        if isinstance(value, _COLLECTIONS) and len(value) == len(dumped):
            return [_restore(item, part, field) for item, part in zip(value, dumped, strict=True)]
    elif isinstance(dumped, dict):
        if hasattr(value, "__pydantic_fields__") or dataclasses.is_dataclass(value):
            declared = declared_class(own := value.__class__, field.models)
            if field.bases and own not in field.bases:
                _note_subclass_fields(value, dumped, field)
                if declared is own and (base := renamed_base(own, field.bases)):
                    WRITTEN.subclasses.append((value, base))
            return _restore_fields(value, dumped, declared)
        if isinstance(value, Mapping) and len(value) == len(dumped):
            if "None" in dumped and any(key is None for key in value):
                WRITTEN.losses.append(f"{field.name} has the key None, which arrives as text")
            if _MASK in dumped and _is_masked(list(value), _MASK):
                WRITTEN.losses.append(f"{field.name} has a secret key that arrives as asterisks")
            return {
                _restore_instant(own, key) if isinstance(own, TIMES) else key: (
                    _restore(value.get(key, item), part, field)
                )
                for (own, item), (key, part) in zip(value.items(), dumped.items(), strict=True)
            }
        if isinstance(value, Mapping):
            _check_keys(value, dumped)
    elif isinstance(value, bytes | bytearray) and isinstance(dumped, str):
        return note_written(value, dumped, field.key)
    elif type(dumped) is float and is_ambiguous(value, dumped):
        WRITTEN.marks.add(MILLISECONDS_MARK)
    elif type(dumped) is float and is_beyond_seconds(value, dumped):
        WRITTEN.losses.append(
            f"{field.name} is so far from 1970 that pydantic reads its seconds as milliseconds"
        )
    elif isinstance(value, TIMES):
        dumped = _restore_instant(value, dumped)
    elif isinstance(value, re.Pattern) and dumped == value.pattern:
        if flags := _outer_flags(value):  # Not added here: JavaScript refuses inline flags.
            WRITTEN.losses.append(
                f"{field.name} loses its flags; begin the pattern with (?{flags})"
            )
    elif hasattr(value, "get_secret_value") and dumped and dumped in (str(value), _MASK):
        raise ValueError(
            f"{field.name} is a secret and would arrive as asterisks; to store it with the task, "
            "give the field a serializer that returns get_secret_value()"
        )
    elif dumped == _MASK and _is_masked(value, dumped):
        WRITTEN.losses.append(f"{field.name} holds a secret that arrives as asterisks")
    return dumped


def _note_subclass_fields(model: Any, dumped: dict[str, Any], field: _Field) -> None:
    """Pydantic writes only the fields of the class that the hint names."""
    lost = [
        own.name
        for key, own in _layout(model.__class__).items()
        if own and key not in dumped and own.name not in dumped and _has_data(model, own.name)
    ]
    if lost:
        WRITTEN.losses.append(
            f"{field.name} holds the subclass {type(model).__name__}, "
            f"which loses {', '.join(lost)}; name that class in the hint"
        )


def _has_data(model: Any, name: str) -> bool:
    """False for a field that is excluded, has its default, or came empty from its factory."""
    value, info = _field_value(model, name), getattr(model, "__pydantic_fields__", {}).get(name)
    if info is None:
        return value is not None
    if info.exclude or ((excludes := getattr(info, "exclude_if", None)) and excludes(value)):
        return False
    if info.default_factory is None:
        try:
            return bool(value != info.default)
        except TypeError, ValueError:  # An array compares its items.
            return True
    is_empty = isinstance(value, (Mapping, *_COLLECTIONS)) and not value
    return not is_empty or name in getattr(model, "model_fields_set", ())


def _outer_flags(compiled: re.Pattern[str]) -> str:
    """Returns the letters of the flags that are not in the text of a pattern."""
    inline = re.match(r"(?:\(\?[aimsux]+\))+", compiled.pattern)
    return "".join(
        letter
        for letter in "aimsx"
        if compiled.flags & re.RegexFlag[letter.upper()] and not (inline and letter in inline[0])
    )


def _check_keys(value: Mapping[Any, Any], dumped: dict[str, Any]) -> None:
    """Raises ValueError if the dump has merged keys, and not if a serializer has dropped them."""
    from pydantic_core import to_jsonable_python

    try:
        texts = [text for key in value for text in to_jsonable_python({key: None})]
    except TypeError, ValueError:  # Only the model's serializer can write them.
        return
    merge_without_loss(
        pair for pair in zip(texts, value.values(), strict=True) if pair[0] in dumped
    )


def _restore_instant(value: datetime | time, dumped: Any) -> Any:
    if (whole := with_whole_offsets(value)) is value:
        return dumped
    import pydantic

    dump = functools.partial(pydantic.TypeAdapter(Any).dump_python, mode="json")
    return dump(whole) if dumped == dump(value) else dumped


def _has_offset(dumped: Any) -> bool:
    """Pydantic writes Z only for exactly zero."""
    if isinstance(dumped, str) and ":" not in dumped:
        return False
    return has_offset_text(msgspec.json.encode(dumped))


def _field_value(owner: Any, name: str) -> Any:
    """A stored or computed field, or None. Other properties are not run: they may load or raise."""
    if name in (stored := getattr(owner, "__dict__", {})):
        return stored[name]
    decorators = getattr(type(owner), "__pydantic_decorators__", None)
    if decorators and name in (extra := getattr(owner, "__pydantic_extra__", None) or {}):
        return extra[name]
    is_field = (
        (decorators and name in decorators.computed_fields)
        or (isinstance(owner, tuple) and name in getattr(owner, "_fields", ()))
        or inspect.ismemberdescriptor(inspect.getattr_static(owner, name, None))
    )
    return getattr(owner, name, None) if is_field else None


def _restore_instants(value: Any, dumped: Any) -> Any:
    """Corrects only the times, in what a model's own code has passed on to pydantic."""
    if isinstance(value, TIMES):
        return _restore_instant(value, dumped)
    if isinstance(dumped, list) and isinstance(value, _COLLECTIONS) and len(value) == len(dumped):
        return list(map(_restore_instants, value, dumped, strict=False))
    if not isinstance(dumped, dict):
        return dumped
    if isinstance(value, Mapping) and len(value) == len(dumped):
        return dict(map(_restore_instants, value.items(), map(list, dumped.items()), strict=False))
    return {
        key: _restore_instants(_field_value(value, key), part) if _has_offset(part) else part
        for key, part in dumped.items()
    }


def _restore_fields(model: Any, dumped: dict[str, Any], declared: type) -> dict[str, Any]:
    layout = _layout(model.__class__)
    if declared is not model.__class__:
        layout = layout | _layout(declared)  # That class reads it.
    extra = getattr(model, "__pydantic_extra__", None) or {}
    restored = {}
    for key, part in dumped.items():
        if key not in layout:
            restored[key] = _restore(extra.get(key), part, _Field(key, key))
            if key not in extra and _has_offset(part):  # A computed field.
                restored[key] = _restore_instants(_field_value(model, key), part)
        elif (field := layout[key]) is not None:
            if key in extra:  # It has replaced the field in the dump.
                restored[key] = _restore(extra[key], part, _Field(key, key))
                own = _without_extra(model, key).model_dump(mode="json")
                if field.key == key or key not in own:
                    WRITTEN.losses.append(f"{field.name} collides with an extra key of that name")
                    continue
                part = own[key]
            value = None if field.has_serializer else getattr(model, field.name)
            restored[field.key] = _restore(value, part, field)
            if field.has_serializer and _has_offset(part):
                restored[field.key] = _restore_instants(_field_value(model, field.name), part)
            if field.has_serializer and _is_masked(_field_value(model, field.name), part):
                WRITTEN.losses.append(f"{field.name} holds a secret that arrives as asterisks")
            if field.is_unreadable and field.name in model.model_fields_set:
                WRITTEN.losses.append(
                    f"{field.name} has an AliasPath, and its model's own __init__ does not read it "
                    "by name; set validate_by_name"
                )
    if _misses_plain_records(model.__class__):
        WRITTEN.losses.append(
            f"{type(model).__name__} has its own __init__, which reads the dataclasses and typed "
            "dicts in it only by their aliases; set validate_by_name"
        )
    decorators = getattr(type(model), "__pydantic_decorators__", None)
    if decorators and decorators.model_serializers and _is_masked(model, dumped):
        WRITTEN.losses.append(f"{type(model).__name__} holds a secret that arrives as asterisks")
    return restored


def _without_extra(model: Any, key: str) -> Any:
    bare = copy.copy(model)
    del bare.__pydantic_extra__[key]
    return bare


def _is_masked(value: Any, dumped: Any) -> bool:
    """Whether a serializer has passed a secret on to pydantic unrevealed."""
    if _MASK.encode() not in msgspec.json.encode(dumped):
        return False
    return any(hasattr(part, "get_secret_value") for part in _parts_in(value))


def _parts_in(value: Any) -> Iterator[Any]:
    """A value and all inside it."""
    pending, seen = [value], set[int]()
    for part in pending:
        if id(part) in seen:
            continue
        seen.add(id(part))
        yield part
        if hasattr(part, "__pydantic_fields__") or dataclasses.is_dataclass(part):
            fields = filter(None, _layout(part.__class__).values())
            pending += (_field_value(part, field.name) for field in fields)
        elif isinstance(part, (Mapping, *_COLLECTIONS)):
            pending += part.values() if isinstance(part, Mapping) else part


@dataclasses.dataclass(frozen=True, slots=True)
class _Field:
    """`models` read what it holds; see `models_in`. `bases` may do so, behind a validator."""

    name: str
    key: str
    has_serializer: bool = False
    models: frozenset[type] = frozenset()
    is_unreadable: bool = False
    bases: frozenset[type] = frozenset()


def models_in(hint: Any) -> frozenset[type]:
    """The models that a hint names itself; none if it may read their subclasses as such."""
    return _named_models(hint, _is_constraint)


def bases_in(hint: Any) -> frozenset[type]:
    """Also those behind a validator; none if a serializer writes them."""
    return _named_models(hint, lambda item: not _is_serializer(item))


def _is_serializer(item: Any) -> bool:
    if model_base() is None:
        return False
    import pydantic

    return isinstance(item, pydantic.PlainSerializer | pydantic.WrapSerializer)


def _named_models(
    hint: Any, is_allowed: Callable[[Any], bool], aliases: tuple[Any, ...] = ()
) -> frozenset[type]:
    """`aliases` are the `type` statements seen so far, which may be recursive."""
    parts = [hint]
    for part in parts:
        origin, inner = typing.get_origin(part), typing.get_args(part)
        is_annotated = origin is typing.Annotated
        is_unknown = part is Any or (aliases and isinstance(part, str | typing.ForwardRef))
        if is_unknown or (is_annotated and not all(map(is_allowed, inner[1:]))):
            return frozenset()
        if origin is not typing.Literal:
            parts += inner[:1] if is_annotated else inner
        if isinstance(part, typing.NewType):
            parts.append(part.__supertype__)
        elif type(alias := origin or part).__name__ == "TypeAliasType" and alias not in aliases:
            aliases += (alias,)
            if origin is None:  # Whatever it allows does not apply to the rest of the hint.
                parts += _named_models(_value_of(alias), is_allowed, aliases)
            else:
                parts.append(_value_of(alias))
    classes = (part for part in parts if isinstance(part, type))
    return frozenset(each for each in classes if hasattr(each, "__pydantic_fields__"))


def _value_of(alias: Any) -> Any:
    try:
        return alias.__value__
    except NameError:  # Its names may exist only for type checkers.
        return Any


def _is_constraint(item: Any) -> bool:
    """Whether metadata only checks or describes a value, and leaves its class and keys alone."""
    if isinstance(item, str):
        return True
    if model_base() is None or hasattr(item, "__get_pydantic_core_schema__"):
        return False
    import annotated_types
    from pydantic.fields import FieldInfo

    if isinstance(item, FieldInfo):
        is_chosen_by_code = not isinstance(item.discriminator, str | None)
        return not is_chosen_by_code and all(map(_is_constraint, item.metadata))
    return isinstance(item, annotated_types.BaseMetadata | annotated_types.Len)


def _sees_raw_input(model: Any) -> bool:
    """Whether a model has validators that can choose a subclass, or read other keys."""
    found = model.__pydantic_decorators__
    kinds = found.model_validators, found.field_validators, found.validators, found.root_validators
    return any(each.info.mode != "after" for kind in kinds for each in kind.values())


@functools.lru_cache(maxsize=1024)
def declared_class(own: type, models: frozenset[type]) -> type:
    """The base among `models` whose keys a subclass has changed; otherwise the class itself."""
    base = renamed_base(own, models)
    return own if base is None or _sees_raw_input(base) else base


@functools.lru_cache(maxsize=1024)
def renamed_base(own: type, models: frozenset[type]) -> type | None:
    """Like `declared_class`, but also one with validators that may read those keys."""
    base = next((each for each in own.__mro__ if each in models), own)
    return base if base is not own and _renamed_fields(own, base) else None


@functools.lru_cache(maxsize=1024)
def _renamed_fields(own: type, base: Any) -> dict[str, str | None]:
    """The keys of a subclass that its base does not have, by the names of their fields."""
    keys = {field.name: field.key for field in _layout(own).values() if field}
    renamed = {}
    for name, info in base.__pydantic_fields__.items():
        choices = getattr(info.validation_alias, "choices", [info.validation_alias])
        if keys.get(name) not in (name, info.serialization_alias, *choices):
            renamed[name] = keys.get(name)
    return renamed


@functools.lru_cache(maxsize=1024)
def _layout(model: Any) -> dict[str, _Field | None]:
    """The fields of a model or dataclass by their key in its dump; None for keys to leave out."""
    if not hasattr(model, "__pydantic_fields__"):
        return {field.name: _Field(field.name, field.name) for field in dataclasses.fields(model)}
    config = getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})
    decorators = model.__pydantic_decorators__
    custom = {name for each in decorators.field_serializers.values() for name in each.info.fields}
    layout: dict[str, _Field | None] = {}
    if config.get("extra") in ("forbid", "allow"):
        for name, computed in decorators.computed_fields.items():
            layout[name] = layout[computed.info.alias or name] = None
    for name, info in model.__pydantic_fields__.items():
        dumped_key = key = name
        if config.get("serialize_by_alias") and info.serialization_alias:
            dumped_key = key = info.serialization_alias
        elif config.get("validate_by_alias", True):
            choices = getattr(info.validation_alias, "choices", [info.validation_alias])
            key = next((choice for choice in choices if isinstance(choice, str)), name)
        has_serializer = any(map(_is_serializer, info.metadata)) or name in custom or "*" in custom
        is_plain = all(map(_is_constraint, info.metadata)) and not _sees_raw_input(model)
        hint = info.annotation if is_plain else Any
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        has_only_paths = all(getattr(alias, "path", [key]) != [key] for alias in aliases)
        is_unreadable = has_only_paths and ignores_names(model)
        models, bases = models_in(hint), bases_in(info.annotation)
        layout[dumped_key] = _Field(name, key, has_serializer, models, is_unreadable, bases)
    return layout


@functools.lru_cache(maxsize=1024)
def _misses_plain_records(model: Any) -> bool:
    """They inherit a model's aliases, but are written by their names."""
    return ignores_names(model) and has_aliased_plain_record(model)


def ignores_names(model: Any) -> bool:
    """A model's own `__init__` validates anew, without the reader's `by_name`."""
    if not getattr(model, "__pydantic_custom_init__", False):
        return False
    return not any(map(model.model_config.get, ("validate_by_name", "populate_by_name")))
