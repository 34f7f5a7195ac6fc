"""Kinds on the wire: validates declarations, and writes records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cronoq_server._proto import kinds_pb2, task_pb2
from cronoq_server.api.messages import validators, write
from cronoq_server.api.messages.listings import Listing
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.engine import (
    DECLARATION_BYTES_MAX,
    Declaration,
    ErrorReason,
    KindView,
    Refusal,
    TaskSpec,
    unknown_kind,
)
from cronoq_server.runtime.refusals import Refused

DECLARABLE: Final = (
    *("priority", "timeout_s", "duration_hint_s", "deadline_in_s", "expires_in_s", "delay_s"),
    *("max_delay_s", "retry", "resources", "labels", "tags", "sequence", "supersede"),
    "hold_on_failure",
)

DECLARATIONS_MAX: Final = 1000
"""Most declarations of one call or one worker."""

DESCRIPTION_MAX: Final = 4096

OPTIONS_BYTES_MAX: Final = 8 * 1024
"""Defaults are added to a task after its size is checked, within what a message reserves."""

SCHEMA_DEPTH_MAX: Final = 100
"""JSON parsers limit nesting, and every reader of a listing has to parse the schemas."""


class _KindListing(Listing[str]):
    def position(self, entry: kinds_pb2.KindInfo) -> tuple[str, str]:
        """The pool comes first, because a kind's name may contain the cursor's separator."""
        return entry.pool, entry.name


KINDS: Final = _KindListing("kinds", "pool", str)


class DeclarationReader(NamedTuple):
    """Reads declarations for the pools of this server's shard.

    Attributes:
        is_foreign: Whether another shard counts a resource.
    """

    reader: SpecReader
    is_foreign: Callable[[str], bool]

    def read_all(self, messages: Sequence[kinds_pb2.KindDeclaration]) -> tuple[Declaration, ...]:
        """Reads the declarations of a call; raises `Refused` if one is invalid."""
        validators.count(messages, "kinds", DECLARATIONS_MAX)
        found: dict[str, Declaration] = {}
        for index, message in enumerate(messages):
            try:
                found[message.name] = self._read(message, found)
            except Refused as refused:
                raise validators.within(f"kinds[{index}]", refused.refusal) from refused
        return tuple(found.values())

    def read_each(
        self, messages: Sequence[kinds_pb2.KindDeclaration]
    ) -> tuple[tuple[Declaration, ...], list[tuple[str, Refusal]]]:
        """Reads those of a worker: the valid ones, and the refusals of the others by name."""
        try:
            validators.count(messages, "declarations", DECLARATIONS_MAX)
        except Refused as refused:
            return (), [("", refused.refusal)]
        found: dict[str, Declaration] = {}
        refusals = []
        for message in messages:
            try:
                found[message.name] = self._read(message, found)
            except Refused as refused:
                name = validators.clean(message.name, validators.LABEL_MAX)
                refusals.append((name, refused.refusal))
        return tuple(found[name] for name in sorted(found)), refusals

    def _read(
        self, message: kinds_pb2.KindDeclaration, earlier: dict[str, Declaration]
    ) -> Declaration:
        name = validators.word(message.name, "name")
        if name in earlier:
            raise validators.invalid("name", f"{validators.shown(name)} is declared twice")
        if (length := len(message.description)) > DESCRIPTION_MAX:
            text = f"has {length} characters, the limit is {DESCRIPTION_MAX}"
            raise validators.invalid("description", text, DESCRIPTION_MAX)
        has = message.HasField
        return Declaration(
            name,
            message.description if has("description") else None,
            self._options(message.options) if has("options") else None,
            _schema(message.payload_schema, "payload_schema") if has("payload_schema") else None,
            _schema(message.result_schema, "result_schema") if has("result_schema") else None,
        )

    def _options(self, message: task_pb2.TaskSpec) -> TaskSpec:
        if (size := validators.known_fields(message, "options")) > OPTIONS_BYTES_MAX:
            raise validators.too_large("options", size, OPTIONS_BYTES_MAX)
        for field, _ in message.ListFields():
            if field.name not in DECLARABLE:
                raise validators.invalid(f"options.{field.name}", "cannot be declared")
        try:
            options = self.reader.read_fields(message)
        except Refused as refused:
            raise validators.within("options", refused.refusal) from refused
        for resource, _ in options.resources:
            if self.is_foreign(resource):
                text = f"options.resources: {resource!r} is counted by another shard"
                details = (("field", "options.resources"), ("resource", resource))
                raise Refused(Refusal(ErrorReason.CROSS_SHARD_RESOURCE, text, details))
        return replace(options, pool="", kind="", priority=message.priority)


def _schema(text: str, field: str) -> str:
    """Checks that a schema is JSON. Its text is kept, since the order of properties matters."""
    if (size := len(text.encode())) > DECLARATION_BYTES_MAX:
        raise validators.too_large(field, size, DECLARATION_BYTES_MAX)
    if not text:
        return text
    too_deep = f"is nested more than {SCHEMA_DEPTH_MAX} levels deep"
    try:
        schema = msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        raise validators.invalid(field, f"is not JSON: {error}") from error
    except RecursionError as error:
        raise validators.invalid(field, too_deep, SCHEMA_DEPTH_MAX) from error
    if not isinstance(schema, dict | bool):
        raise validators.invalid(field, "must be a JSON Schema: an object, true or false")
    if text.count("{") + text.count("[") > SCHEMA_DEPTH_MAX and _depth(schema) > SCHEMA_DEPTH_MAX:
        raise validators.invalid(field, too_deep, SCHEMA_DEPTH_MAX)
    return text


def _depth(value: object) -> int:
    depth, level = 0, [value]
    while level := [one for one in level if isinstance(one, dict | list)]:
        depth += 1
        level = [inner for one in level for inner in (one.values() if type(one) is dict else one)]
    return depth


def kind_info(view: KindView, *, schemas: bool) -> kinds_pb2.KindInfo:
    """A kind with its record."""
    info = kinds_pb2.KindInfo(
        pool=view.pool,
        name=view.name,
        workers=view.workers,
        waiting=view.waiting or 0,
        waiting_hidden=view.waiting is None,
        paused=view.paused,
    )
    if (record := view.record) is None:
        if not view.workers:
            info.warning = unknown_kind(view.pool, view.name, view.nearest, [])
        return info
    if view.has_leftover_options:
        info.warning = (
            f"the workers of kind {view.name!r} declare no options, but the stored ones still "
            "apply; to drop them, remove the kind and restart a worker"
        )
    info.declared_by, info.sdk, info.declared_unix_ns = record.declared_by, record.sdk, record.at
    declaration, target = record.declaration, info.declaration
    target.name = declaration.name
    for part in ("description", *(("payload_schema", "result_schema") if schemas else ())):
        if text := getattr(declaration, part):
            setattr(target, part, text)
    if declaration.options is not None:
        write.fill_spec(target.options, declaration.options)
        target.options.ClearField("on_miss")
    if not target.options.ListFields():
        target.ClearField("options")
    return info
