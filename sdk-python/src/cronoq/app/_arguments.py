"""Encodes a call's arguments as a payload, and decodes them again.

The payload is one JSON object with the arguments by parameter name, so that people can read it in
listings and other languages can write it. Omitted arguments are sent only with `send_defaults`;
otherwise the worker's defaults apply, and the content type names them for a worker that has none.
Positional arguments beyond the named ones travel as a list under the name of `*args`, keyword
arguments beyond them as an object under that of `**kwargs`. A parameter annotated `Attempt` is
filled in by the worker.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import functools
import inspect
import math
import numbers
import re
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from cronoq._codec.hints import NO_HINT, SENT_AS_STRINGS, is_untyped, model_bound
from cronoq._codec.json_fields import PARSED_MARK
from cronoq._codec.payload import (
    JSON_TYPE,
    MSGPACK_TYPE,
    TRANSFORM_MARK,
    Codec,
    JsonCodec,
    is_strict,
    plain_type,
    require_decodable,
)
from cronoq._codec.pydantic import models_in, unread_keys
from cronoq._codec.readers import DECODE_ERRORS, read
from cronoq._codec.records import has_iterator, mistaken_record, rival_records
from cronoq._codec.schemas import Schema, schemas_of, with_definitions
from cronoq._codec.text_bytes import check_text_kept, marks_text, refuse_or_warn
from cronoq._codec.time_units import MILLISECONDS_MARK
from cronoq._codec.unapplied import unapplied_in_parameters
from cronoq._safe_logger import SafeLogger
from cronoq.attempt import Attempt
from cronoq.errors import PayloadError
from cronoq.steps._meaning import reason_of
from cronoq.worker._handlers import bound_keywords, signature_of, type_hints

from ._injection import has_field_default, is_provided

# Null is how some SDKs send a task without arguments.
_PARTS = dict[str, msgspec.Raw] | None
_NAMED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
_PLAIN = (numbers.Number, datetime.timedelta, str, bytes, tuple, list, Mapping, set, frozenset)
# Leaves room for transforms in a content type, which has at most 256 characters.
_OMITTED_MAX = 128
_OWN_TYPE_MAX = 206

_logger = SafeLogger("cronoq")


class Arguments:
    """The parameters of one function: binds calls to them, encodes and decodes.

    Hints are resolved when they are first needed, so that a function may name types that its
    module defines further down.
    """

    def __init__(self, function: Callable[..., Any], kind: str) -> None:
        """Reads the signature.

        Args:
            function: What is called in the end.
            kind: What messages call it.

        Raises:
            TypeError: It is a method, or nothing that can be called.
        """
        self._function = function
        self._kind = kind
        whole = signature_of(function)
        if "self" in whole.parameters:
            raise TypeError(f"task {kind!r}: a method cannot be a task; use a function")
        self._whole = whole
        self._bound_keywords = bound_keywords(function)

    @functools.cached_property
    def _unhinted(self) -> tuple[inspect.Parameter, ...]:
        """Also those whose hint, behind a wrapper, cannot be resolved."""
        return tuple(
            each
            for name, each in self._whole.parameters.items()
            if is_untyped(self.hints.get(name, NO_HINT))
            and each.annotation not in (Any, object, "Any", "object")
        )

    @functools.cached_property
    def hints(self) -> Mapping[str, Any]:
        """Type hints by parameter; `return` too. Raises TypeError if one cannot be resolved."""
        return type_hints(self._function, self._kind)

    @functools.cached_property
    def attempt_names(self) -> frozenset[str]:
        """The parameters that the worker fills."""
        return frozenset(n for n in self._whole.parameters if _is_attempt(n, self.hints.get(n)))

    def _check_keywords(self, keywords: Mapping[str, Any], error: type[Exception]) -> None:
        """Raises `error` for a keyword that would replace a parameter annotated `Attempt`."""
        for name in self.attempt_names:
            if (
                name in keywords
                and name in self.hints
                and self._whole.parameters[name].kind in _NAMED
            ):
                raise error(f"task {self._kind!r}: argument {name!r} is filled in by the worker")

    @functools.cached_property
    def signature(self) -> inspect.Signature:
        """What callers see: the signature without the parameters of the worker."""
        kept = [p for n, p in self._whole.parameters.items() if n not in self.attempt_names]
        return self._whole.replace(parameters=kept)

    @functools.cached_property
    def _types(self) -> Mapping[str, Any]:
        """What each part of the payload is decoded into."""
        found = {}
        for name, parameter in self.signature.parameters.items():
            hint = model_bound(self.hints.get(name, Any))
            if parameter.kind is parameter.VAR_POSITIONAL:
                hint = types.GenericAlias(list, (hint,))
            elif parameter.kind is parameter.VAR_KEYWORD:
                hint = types.GenericAlias(dict, (str, hint))
            found[name] = hint
        return found

    @functools.cached_property
    def _unapplied(self) -> str | None:
        return unapplied_in_parameters(self._function, self.signature.parameters.values())

    def warn_if_unreadable(self, codec: Codec) -> None:
        """Names a required parameter that no payload can fill, before its tasks fail."""
        for name, parameter in self.signature.parameters.items():
            if parameter.default is parameter.empty and name not in self._injected:
                try:
                    require_decodable(codec, self._types[name])
                except TypeError as error:
                    _warn_of_unreadable(self._kind, name, str(error))

    def schema(self) -> Schema:
        """Returns the JSON Schema of the payload."""
        properties, definitions = schemas_of(self._types)
        required = []
        for name, parameter in self.signature.parameters.items():
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                continue
            if parameter.default is parameter.empty and name not in self._injected:
                required.append(name)
            elif name not in self._injected and _is_public(parameter.default):
                properties[name]["default"] = msgspec.to_builtins(parameter.default)
        words = re.findall(r"[^\W_]+", self._kind)
        schema = {
            "title": "".join(word[0].upper() + word[1:] for word in words) + "Arguments",
            "type": "object",
            "properties": properties,
            "required": required,
            "additionalProperties": False,
            "x-cronoq-arguments": True,
        }
        return with_definitions(schema, definitions)

    def bind(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, with_defaults: bool
    ) -> dict[str, Any]:
        """Returns the arguments of a call by name, and if asked the defaults of the others.

        Raises:
            TypeError: The call does not fit the signature; names the argument.
        """
        try:
            bound = self._bind(args, kwargs)
        except TypeError as error:
            raise TypeError(f"task {self._kind!r}: {error}") from None
        self._check_keywords(kwargs, TypeError)
        if with_defaults:
            # Bound keywords may be secret.
            withheld = {*self._bound_keywords, *self._injected} - bound.arguments.keys()
            bound.apply_defaults()
            for name in withheld:
                bound.arguments.pop(name, None)
        return dict(bound.arguments)

    def _bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """An injected parameter may be omitted, although it has no default."""
        if not self._injected:
            return self.signature.bind(*args, **kwargs)
        bound = self.signature.bind_partial(*args, **kwargs)
        omitted = dict.fromkeys(name for name in self._injected if name not in bound.arguments)
        self.signature.bind(*args, **kwargs, **omitted)  # Raises for any other that is missing.
        return bound

    def encode(self, values: Mapping[str, Any], codec: Codec, *, check: bool) -> tuple[bytes, str]:
        """Returns the payload of a call and its content type.

        Args:
            values: What `bind` returned.
            codec: Writes JSON.
            check: Read it as a worker would, to find here what does not fit its hint.

        Raises:
            PayloadError: An argument has no JSON form, or not that of its hint; names it.
        """
        try:
            payload = codec.encode(values)
        except PayloadError:
            for name, value in values.items():
                try:
                    codec.encode(value)
                except PayloadError as error:
                    raise PayloadError(
                        f"task {self._kind!r}: argument {name!r}: {error}"
                    ) from error
            raise
        for parameter in self._unhinted:
            for value in _passed_to(parameter, values):
                if isinstance(value, SENT_AS_STRINGS):
                    _warn_of_no_hint(self._kind, parameter.name, type(value).__name__)
        for name in self._models.keys() & values.keys():
            self._check_subclass(name, values[name], codec)
        for name in self._bounds.keys() & values.keys():
            self._check_bound(name, values[name], codec)
        if check:
            decoded = self.decode(*payload, codec, is_check=True)
            for name, rivals in self._rivals.items():
                if text := mistaken_record(values.get(name), decoded.get(name), rivals):
                    self._report(name, text, codec)
        if not (omitted := [name for name in self._nonzero_defaults if name not in values]):
            return payload
        own, mark, transforms = payload[1].partition(TRANSFORM_MARK)
        return payload[0], own + _omitted_mark(omitted, own) + mark + transforms

    def check_result(self, value: Any, codec: Codec) -> None:
        """Reports a result that its hint would misread."""
        self._check_subclass("return", value, codec)
        if "return" in self._bounds:
            self._check_bound("return", value, codec)
        if rivals := self._rivals.get("return"):
            plain = JsonCodec()  # The app's transforms may have effects, such as an upload.
            try:
                if has_iterator(value):
                    return
                decoded = plain.decode(*plain.encode(value), self.hints["return"])
            except Exception:  # noqa: BLE001 - a validator may raise anything; its reader reports it
                return
            if text := mistaken_record(value, decoded, rivals):
                self._report("return", text, codec)

    def _check_subclass(self, name: str, value: Any, codec: Codec) -> None:
        """Reports an argument, or the result as `return`, whose keys its hint would not read."""
        if not (models := self._models.get(name)):
            return
        for item in _items(value):
            if type(item) not in models and (text := unread_keys(item, models)):
                self._report(name, text, codec)

    def _check_bound(self, name: str, value: Any, codec: Codec) -> None:
        """A type variable promises the value's own class, but only its bound is read."""
        own, bound = type(value), self._bounds[name]
        fields = set(getattr(own, "model_fields", ()))
        if bound.model_config.get("extra") != "allow":
            fields.update(getattr(value, "model_extra", None) or ())
        if fields - bound.model_fields.keys():
            self._report(name, f"a {own.__name__} arrives as its {bound.__name__}", codec)

    @functools.cached_property
    def _bounds(self) -> dict[str, Any]:
        hints = self.hints.items()
        return {name: bound for name, hint in hints if (bound := model_bound(hint)) is not hint}

    def _report(self, name: str, text: str, codec: Codec) -> None:
        try:
            refuse_or_warn(self._kind, text, strict=is_strict(codec))
        except DECODE_ERRORS as error:
            raise PayloadError(f"task {self._kind!r}: {name}: {text}") from error

    @functools.cached_property
    def _rivals(self) -> dict[str, frozenset[type]]:
        return {name: found for name, hint in self.hints.items() if (found := rival_records(hint))}

    @functools.cached_property
    def _models(self) -> dict[str, frozenset[type]]:
        return {name: models for name, hint in self.hints.items() if (models := models_in(hint))}

    @functools.cached_property
    def _nonzero_defaults(self) -> tuple[str, ...]:
        """The parameters whose default is not what Go reads for a missing field."""
        return tuple(
            name
            for name, each in self.signature.parameters.items()
            if name in self._injected or not (each.default is each.empty or _is_zero(each.default))
        )

    def decode(
        self, payload: bytes, content_type: str, codec: Codec, *, is_check: bool = False
    ) -> dict[str, Any]:
        """Returns the arguments in a payload by name, each as its hint has it.

        Raises:
            PayloadError: It is not an object of such arguments; names the one that does not fit.
        """
        if not payload and not content_type:
            return {}
        media = plain_type(content_type) or JSON_TYPE
        if media not in (JSON_TYPE, MSGPACK_TYPE):
            raise PayloadError(f"task {self._kind!r}: arguments must be an object, got {media}")
        try:
            parts = codec.decode(payload, content_type, _PARTS) or {}
        except PayloadError as error:
            raise PayloadError(
                f"task {self._kind!r}: no object of arguments: {reason_of(error)}"
            ) from error
        if is_check:  # A worker in another language may read them correctly.
            content_type = content_type.replace(MILLISECONDS_MARK, "").replace(PARSED_MARK, "")
        types_, strict = self._types, is_strict(codec)
        is_json, values = media == JSON_TYPE, {}
        # Those marks describe all arguments together, and `payload` may still be transformed.
        join = msgspec.json.encode if is_json else msgspec.msgpack.encode
        whole = join(parts) if marks_text(content_type) else b""
        for name, part in parts.items():
            if name not in types_:
                raise PayloadError(f"task {self._kind!r}: unknown argument {name!r}")
            try:
                values[name] = read(
                    bytes(part), media, types_[name], content_type, strict=strict, whole=whole
                )
            except DECODE_ERRORS as error:
                raise PayloadError(
                    f"task {self._kind!r}: argument {name!r}: {reason_of(error)}"
                ) from error
        try:
            if self._unapplied:
                refuse_or_warn(self._kind, self._unapplied, strict=strict)
            check_text_kept(values, whole, content_type, self._kind, is_json=is_json, strict=strict)
        except DECODE_ERRORS as error:
            raise PayloadError(f"task {self._kind!r}: {reason_of(error)}") from error
        return values

    def call_with(self, values: Mapping[str, Any], attempt: Attempt) -> inspect.BoundArguments:
        """Returns the arguments of the function itself, with the attempt where it wants one.

        Raises:
            PayloadError: A required argument is missing, or one would replace the attempt.
        """
        bound = inspect.BoundArguments(self._called, typing.cast("Any", {}))
        for name, parameter in self._whole.parameters.items():
            if name in self.attempt_names:
                bound.arguments[name] = attempt
            elif name in values:
                if parameter.kind is parameter.VAR_KEYWORD:
                    self._check_keywords(values[name], PayloadError)
                is_rest = parameter.kind is parameter.VAR_POSITIONAL
                bound.arguments[name] = tuple(values[name]) if is_rest else values[name]
            elif name in self._injected:
                continue
            elif parameter.default is parameter.empty and (
                parameter.kind in _NAMED or parameter.kind is parameter.POSITIONAL_ONLY
            ):
                raise PayloadError(f"task {self._kind!r}: argument {name!r} is missing")
        bound.apply_defaults()
        for name in self._injected:
            if name not in values:
                bound.arguments.pop(name, None)
        return bound

    @functools.cached_property
    def _called(self) -> inspect.Signature:
        """A provided parameter that is given by position would be passed a second time."""
        parameters, is_by_keyword = [], False
        for each in self._whole.parameters.values():
            is_by_keyword |= each.name in self._injected and is_provided(self._function, each)
            is_moved = is_by_keyword and each.kind is each.POSITIONAL_OR_KEYWORD
            parameters.append(each.replace(kind=each.KEYWORD_ONLY) if is_moved else each)
        return self._whole.replace(parameters=parameters)

    @functools.cached_property
    def _injected(self) -> tuple[str, ...]:
        """The parameters whose default or hint tells a decorator what to pass if omitted."""
        parameters = self._whole.parameters.values()
        has_rest = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        return tuple(
            each.name
            for each in parameters
            if (is_provided(self._function, each) or has_field_default(self._function, each))
            and (each.kind is each.KEYWORD_ONLY or (each.kind in _NAMED and not has_rest))
            and each.name not in self.attempt_names
        )


def _passed_to(parameter: inspect.Parameter, values: Mapping[str, Any]) -> tuple[Any, ...]:
    value = values.get(parameter.name, {})
    if parameter.kind is parameter.VAR_KEYWORD:
        return tuple(value.values())
    return tuple(value) if parameter.kind is parameter.VAR_POSITIONAL else (value,)


@functools.lru_cache(maxsize=1024)
def _warn_of_no_hint(kind: str, name: str, sent: str) -> None:
    _logger.warning(
        "task %r: argument %r has no type hint, so its %s arrives as a string", kind, name, sent
    )


@functools.lru_cache(maxsize=1024)
def _warn_of_unreadable(kind: str, name: str, reason: str) -> None:
    _logger.warning("task %r: change the hint of argument %r: %s", kind, name, reason)


def _is_public(default: Any) -> bool:
    """Whether a default may be shown to all clients; a string could be a secret."""
    value = default.value if isinstance(default, enum.Enum) else default
    if type(value) is str:
        return value is not default
    return (
        value is None
        or type(value) in (bool, int)
        or (type(value) is float and math.isfinite(value))
    )


def _items(value: Any) -> list[Any]:
    """A value, or the items in its nested containers."""
    items = []
    pending, seen = [value], set()
    for each in pending:
        if not isinstance(each, dict | frozendict | list | tuple | set | frozenset):
            items.append(each)
        elif id(each) not in seen:
            seen.add(id(each))
            pending += each.values() if isinstance(each, dict | frozendict) else each
    return items


def _is_zero(default: Any) -> bool:
    """Whether a default is what Go reads for a missing field, or stands for no value."""
    if type(default) is object or default is Ellipsis or default is msgspec.UNSET:
        return True
    if isinstance(default, enum.Enum):
        return _is_zero(default.value)
    if isinstance(default, msgspec.Struct):
        return all(map(_is_zero, msgspec.structs.astuple(default)))
    if dataclasses.is_dataclass(default):
        return all(_is_zero(getattr(default, f.name, None)) for f in dataclasses.fields(default))
    return default is None or (isinstance(default, _PLAIN) and not default)


def _omitted_mark(names: list[str], own_type: str) -> str:
    """Names omitted arguments for a content type, so that Go does not read them as zero."""
    listed = "+".join(names)
    room = min(_OMITTED_MAX, _OWN_TYPE_MAX - len(own_type))
    return f";omitted={listed if len(listed) <= room and listed.isascii() else '*'}"


def _is_attempt(name: str, hint: Any) -> bool:
    """Whether a hint is `Attempt` or `Attempt | None`; without a hint, the name decides."""
    if hint is None:
        return name == "attempt"
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        return set(typing.get_args(hint)) == {Attempt, type(None)}
    return hint is Attempt
