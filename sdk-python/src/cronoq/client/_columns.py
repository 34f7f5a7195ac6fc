"""Encodes tasks as a shared template plus payload and key, and builds requests from those.

Tasks that differ only in payload and key share one validated message, so a submit builds no
protobuf of its own.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from datetime import timezone

import msgspec
from msgspec.structs import replace

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import InvalidFieldError
from cronoq.spec import NO_PAYLOAD, TaskSpec
from cronoq.transport._convert import encode_payload, fill_spec

TEMPLATES_KEPT = 8
NAMES_KEPT = 256  # Pairs of kind and tenant.
COLUMNS_FROM = 4  # Fewer tasks gain nothing from columns.
_MAPS = ("resources", "tags", "labels", "trace_context")


class Template(msgspec.Struct, eq=False, gc=False):
    """A task without payload and key."""

    message: task_pb2.TaskSpec
    pool: str
    size: int


class EncodedTask(msgspec.Struct, eq=False):
    """A task that is known to fit the wire."""

    template: Template
    payload: bytes
    key: str

    def fill(self, message: task_pb2.TaskSpec) -> None:
        """Puts the whole task into a message."""
        message.CopyFrom(self.template.message)
        message.payload = self.payload
        message.key = self.key


class SpecEncoder:
    """Encodes specs, and remembers the latest templates of each kind and tenant."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._known: dict[tuple[str, str], collections.deque[tuple[TaskSpec, Template]]] = {}

    def encode(self, spec: TaskSpec) -> tuple[Template, bytes, str]:
        """Returns the fields of an `EncodedTask`; raises what `fill_spec` raises."""
        if not isinstance(spec, TaskSpec):
            raise InvalidFieldError(f"expected a TaskSpec, got {type(spec).__name__}")
        payload, media = encode_payload(spec.payload, self._codec)
        key = spec.key
        if type(key) is not str or not key.isascii():
            key = self._message(TaskSpec(spec.kind, key=key)).key
        shared = replace(spec, payload=NO_PAYLOAD, key="", content_type=spec.content_type or media)
        try:
            for known, template in self._known.get((spec.kind, spec.tenant), ()):
                if known == shared:
                    return template, payload, key
        except (TypeError, ValueError):
            pass  # An array, say; filling the message names the field.
        return self._new_template(shared), payload, key

    def _message(self, spec: TaskSpec) -> task_pb2.TaskSpec:
        message = task_pb2.TaskSpec()
        fill_spec(message, spec, self._codec)
        return message

    def _new_template(self, spec: TaskSpec) -> Template:
        message = self._message(spec)
        template = Template(message, message.pool, message.ByteSize())
        for instant in (spec.deadline_at, spec.start_at, spec.not_before):
            # Within a zone, the two instants of a repeated hour compare equal.
            if instant is not None and type(instant.tzinfo) is not timezone:
                return template
        if not spec.deps:
            # Copies, since the caller may change its own between submits.
            maps = {name: dict(m or ()) for name in _MAPS if (m := getattr(spec, name)) is not None}
            name = (spec.kind, spec.tenant)
            if name not in self._known:
                if len(self._known) >= NAMES_KEPT:
                    del self._known[next(iter(self._known))]
                self._known[name] = collections.deque(maxlen=TEMPLATES_KEPT)
            self._known[name].appendleft((replace(spec, deps=(), **maps), template))
        return template


def as_columns(tasks: Sequence[EncodedTask]) -> tasks_pb2.SubmitColumnsRequest | None:
    """Returns the request in columns, or None if the tasks share too little."""
    if len(tasks) < COLUMNS_FROM:
        return None
    templates = [task.template for task in tasks]
    indexes = {template: index for index, template in enumerate(dict.fromkeys(templates))}
    if 2 * len(indexes) > len(tasks):
        return None
    keys = [task.key for task in tasks]
    return tasks_pb2.SubmitColumnsRequest(
        specs=[template.message for template in indexes],
        spec_indexes=[indexes[template] for template in templates] if len(indexes) > 1 else None,
        payloads=[task.payload for task in tasks],
        keys=keys if any(keys) else None,
    )


def as_rows(tasks: Sequence[EncodedTask]) -> tasks_pb2.SubmitManyRequest:
    """Returns the request with a message per task."""
    request = tasks_pb2.SubmitManyRequest()
    add = request.tasks.add
    for task in tasks:
        task.fill(add())
    return request
