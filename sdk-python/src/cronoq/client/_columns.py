"""Encodes tasks as a shared template plus the fields that have columns, and builds requests.

Tasks that differ only in those fields share one validated message, so a submit builds no protobuf
of its own. The fields are checked here, so that one bad task cannot fail a request of many.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timezone
from itertools import chain
from operator import itemgetter
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from cronoq._codec.payload import Codec
from cronoq._proto import task_pb2, tasks_pb2
from cronoq.errors import InvalidFieldError
from cronoq.options import seconds
from cronoq.spec import NO_PAYLOAD, Priority, TaskSpec
from cronoq.transport._convert import fill_spec, uses_sequence

from ._snapshots import payload_of

TEMPLATES_KEPT = 1024
TASK_ROOM = 48  # Bytes of tags, lengths and numbers of one task, at most.
ENTRY_ROOM = 24  # The same for one entry of a map.


_OWN = ("kind", "priority", "tenant", "tags", "resources", "trace_context", "delay", "sequence")
_WITHOUT_OWN: dict[str, Any] = {name: getattr(TaskSpec(), name) for name in (*_OWN, "key")}
_NO_MAP: dict[str, Any] = {}
_INTEGERS = (Priority, int)
_read_shared = itemgetter(
    *(
        at
        for at, name in enumerate(TaskSpec.__struct_fields__)
        if name not in (*_OWN, "key", "payload", "labels", "deps")
    )
)


class Own(msgspec.Struct, eq=False, gc=False):
    """A task's values for the fields of `_OWN`; an empty one leaves the template's."""

    kind: str
    priority: int
    tenant: str
    tags: dict[str, str]
    resources: dict[str, int]
    trace_context: dict[str, str]
    delay_s: float
    sequence: str


NOTHING = Own("", 0, "", _NO_MAP, _NO_MAP, _NO_MAP, 0.0, "")


class Template(msgspec.Struct, eq=False, gc=False):
    """What tasks share."""

    message: task_pb2.TaskSpec
    pool: str
    size: int
    is_sequenced: bool
    kind_defaults: bool


class EncodedTask(msgspec.Struct, eq=False):
    """A task that is known to fit the wire.

    Attributes:
        size: An upper bound of its bytes in a request.
        is_sequenced: Whether it has a sequence option.
    """

    template: Template
    payload: bytes
    key: str
    own: Own
    size: int
    is_sequenced: bool

    @property
    def sequence(self) -> tuple[str, str]:
        """Its tenant and the name of its sequence."""
        shared = self.template.message
        return self.own.tenant or shared.tenant, self.own.sequence or shared.sequence

    def fill(self, message: task_pb2.TaskSpec) -> None:
        """Puts the whole task into a message."""
        own = self.own
        message.CopyFrom(self.template.message)
        message.payload = self.payload
        message.key = self.key
        if own.kind:
            message.kind = own.kind
        if own.priority:
            message.priority = own.priority  # type: ignore[assignment]
        if own.tenant:
            message.tenant = own.tenant
        if own.tags:
            message.tags.update(own.tags)
        if own.resources:
            message.resources.update(own.resources)
        if own.trace_context:
            message.trace_context.update(own.trace_context)
        if own.delay_s:
            message.delay_s = own.delay_s
        if own.sequence:
            message.sequence = own.sequence


class SpecEncoder:
    """Encodes specs, and remembers their templates."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._known: dict[object, Template] = {}

    def encode(self, spec: TaskSpec) -> tuple[Template, bytes, str, Own, int, bool]:
        """Returns the fields of an `EncodedTask`; raises what `fill_spec` raises."""
        if not isinstance(spec, TaskSpec):
            raise InvalidFieldError(f"expected a TaskSpec, got {type(spec).__name__}")
        payload, media = payload_of(spec, self._codec)
        try:
            key = spec.key
            own, size = _check(spec)
            # A delay of 0 differs from none, which a column cannot say.
            delay = None if own.delay_s else spec.delay
            labels = tuple(spec.labels.items()) if spec.labels else None
            shared = (_read_shared(astuple(spec)), media, delay, labels)
            template = None if spec.deps else self._known.get(shared)
        except TypeError, ValueError, AttributeError, OverflowError:
            # An enum, say, or a mistake. Filling a message converts the one and names the other.
            message = self._message(spec, media)
            key, message.key = message.key, ""
            template, own, size = _template(message, spec), NOTHING, len(key.encode())
        if template is None:
            without_own = replace(spec, **(_WITHOUT_OWN | {"delay": delay}))
            template = _template(self._message(without_own, media, spec), spec)
            if _is_comparable(spec):
                if len(self._known) >= TEMPLATES_KEPT:
                    self._known.clear()
                self._known[shared] = template
        size += template.size + len(payload) + TASK_ROOM
        return template, payload, key, own, size, template.is_sequenced or own.sequence != ""

    def _message(
        self, spec: TaskSpec, media: str, whole: TaskSpec | None = None
    ) -> task_pb2.TaskSpec:
        message = task_pb2.TaskSpec()
        spec = replace(spec, payload=NO_PAYLOAD, content_type=media)
        try:
            fill_spec(message, spec, self._codec)
        except InvalidFieldError:
            if whole is not None:
                self._message(whole, media)  # Fails too, and names the task's kind.
            raise
        return message


def _check(spec: TaskSpec) -> tuple[Own, int]:
    """Returns the entries for the fields of `_OWN`, and a bound of their bytes and the key's.

    Maps are copied, since the caller may change its own between submits.

    Raises:
        TypeError, ValueError: A value is not plainly valid.
    """
    text, entries = "".join((spec.key, spec.kind, spec.tenant, spec.sequence)), 0
    tags = trace_context = resources = _NO_MAP
    if spec.tags:
        tags = {**spec.tags}  # Unlike `dict`, this takes only mappings.
        text += "".join([*tags, *tags.values()])
        entries += len(tags)
    if spec.trace_context:
        trace_context = dict(spec.trace_context)
        text += "".join([*trace_context, *trace_context.values()])
        entries += len(trace_context)
    if spec.resources:
        resources = dict(spec.resources)
        text += "".join(resources)
        entries += len(resources)
        for amount in resources.values():
            if type(amount) is not int or not 0 < amount < 1 << 32:
                raise ValueError(amount)
    priority = spec.priority
    if priority is not None and (type(priority) not in _INTEGERS or not 0 < priority < 5):
        raise ValueError(priority)
    delay_s = 0.0 if spec.delay is None else seconds(spec.delay)
    own = Own(
        spec.kind,
        priority or 0,
        spec.tenant,
        tags,
        resources,
        trace_context,
        delay_s,
        spec.sequence,
    )
    return own, (len(text) if text.isascii() else len(text.encode())) + ENTRY_ROOM * entries


def _template(message: task_pb2.TaskSpec, spec: TaskSpec) -> Template:
    # A sequence that names its pool in both ways must go through one queue of requests.
    pool = message.pool or "default"
    kind_defaults = not spec.skip_kind_defaults
    return Template(message, pool, message.ByteSize(), uses_sequence(message), kind_defaults)


def _kind_defaults(tasks: Sequence[EncodedTask]) -> list[bool]:
    """Which tasks ask for their kind's defaults: one entry for all, or one for each."""
    flags = [task.template.kind_defaults for task in tasks]
    return flags if any(flags) and not all(flags) else flags[:1]


def _is_comparable(spec: TaskSpec) -> bool:
    """Within a zone, the two instants of a repeated hour compare equal."""
    instants = (spec.deadline_at, spec.start_at, spec.not_before)
    return not spec.deps and all(at is None or type(at.tzinfo) is timezone for at in instants)


def as_columns(
    tasks: Sequence[EncodedTask], mode: tasks_pb2.SubmitMode.ValueType = tasks_pb2.SUBMIT_MODE_MANY
) -> tasks_pb2.SubmitTasksRequest:
    """Returns the request in columns."""
    templates = [task.template for task in tasks]
    indexes = {template: index for index, template in enumerate(dict.fromkeys(templates))}
    request = tasks_pb2.SubmitTasksRequest(
        templates=[template.message for template in indexes],
        template_indexes=[indexes[one] for one in templates] if len(indexes) > 1 else None,
        payloads=[task.payload for task in tasks],
        mode=mode,
        kind_defaults=_kind_defaults(tasks),
    )
    owns = [task.own for task in tasks]
    for name, values in (
        ("keys", [task.key for task in tasks]),
        ("kinds", [own.kind for own in owns]),
        ("priorities", [own.priority for own in owns]),
        ("tenants", [own.tenant for own in owns]),
        ("delays_s", [own.delay_s for own in owns]),
        ("sequences", [own.sequence for own in owns]),
    ):
        if any(values):
            getattr(request, name).extend(values)
    for name, maps in (
        ("tags", [own.tags for own in owns]),
        ("resources", [own.resources for own in owns]),
        ("trace_contexts", [own.trace_context for own in owns]),
    ):
        if any(maps):
            column = getattr(request, name)
            column.counts.extend(list(map(len, maps)))
            column.names.extend(list(chain.from_iterable(maps)))
            column.values.extend(list(chain.from_iterable(map(dict.values, maps))))
    return request


def as_rows[Rows: (tasks_pb2.SubmitManyRequest, tasks_pb2.SubmitBatchRequest)](
    tasks: Sequence[EncodedTask], request: Rows
) -> Rows:
    """Adds a message per task to the request, and returns it."""
    add = request.tasks.add
    for task in tasks:
        task.fill(add())
    request.kind_defaults.extend(_kind_defaults(tasks))
    return request
