"""Validates requests about tasks and reads them into the engine's values.

The engine, not this module, checks that pools, keys and resources exist.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from google.protobuf.message import Message

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.task_fields import FIELDS, check_combination, read_reference
from cronoq_server.config import MIB, LimitsConfig
from cronoq_server.engine import (
    SECOND,
    ErrorReason,
    KindDefaults,
    Refusal,
    Status,
    TaskFilter,
    TaskRef,
    TaskSpec,
)
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.watch_stream import WatchFilter

RECEIVE_MARGIN = 2 * MIB
"""What is accepted above `max_message_bytes`: a message a little too large gets a precise error."""

RESERVED_BYTES = 64 * 1024
"""Bytes of a message reserved for everything besides one task or output."""

DEFAULT_KIND = "default"
DEFAULT_POOL = "default"

NAMES_MAX = 1000
"""Most entries of one list in a filter."""

SELECTION_MAX = 100
"""Tasks of a cancel by ids, which takes one step however large they are."""

REFERENCES_MAX = 100_000
"""Most tasks that a wait or a watch may name."""

EachDefaults: TypeAlias = Sequence[KindDefaults | None]
"""For each task of a request, the defaults if it asks for them; empty if none does."""

_STATUSES = range(Status.BLOCKED, Status.SHED + 1)
_BY_DESCRIPTOR = {
    descriptor: (field.attribute, field.type.read, descriptor.name)
    for descriptor in task_pb2.TaskSpec.DESCRIPTOR.fields
    for field in [FIELDS[descriptor.name]]
}


def default_pool_of(pools: Sequence[str], alert_pool: str | None) -> str:
    """The pool of tasks that name none: the only one, not counting one that is for alerts."""
    others = [pool for pool in pools if pool != alert_pool] or pools
    return others[0] if len(others) == 1 else DEFAULT_POOL


class SpecReader:
    """Reads task specs, references and filters under one server's limits.

    Attributes:
        task_bytes_max: Most bytes of one task, payload included.
        limits: The current bounds on what callers may ask for.
    """

    def __init__(
        self, limits: LimitsConfig, pools: Sequence[str], alert_pool: str | None = None
    ) -> None:
        """Prepares for a server with these pools."""
        self.task_bytes_max = limits.max_message_bytes - RESERVED_BYTES
        self.limits = limits
        self.default_pool = default_pool_of(pools, alert_pool)

    def pool(self, text: str, field: str = "pool") -> str:
        """The pool that a caller means; empty is the default one.

        Raises:
            Refused: The name is invalid.
        """
        return validators.name(text, field) if text else self.default_pool

    def reference(self, message: task_pb2.TaskRef, field: str = "task") -> TaskRef:
        """The task that a caller means.

        Raises:
            Refused: Neither id nor key is given, or the key is invalid.
        """
        return read_reference(message, field, self.limits)

    def key(self, text: str, field: str) -> str:
        """Checks a key that a caller looks for.

        Raises:
            Refused: It is invalid.
        """
        return validators.key(text, field, self.limits.max_key_len)

    def filter(self, request: tasks_pb2.ListTasksRequest | tasks_pb2.TaskFilter) -> TaskFilter:
        """Which tasks a listing is about.

        Raises:
            Refused: A name, status or tag is invalid.
        """
        for field in ("pools", "statuses", "kinds", "keys", "tags", "tenants"):
            validators.count(getattr(request, field), field, NAMES_MAX)
        since = _instant(request, "ended_since_unix_ns")
        before = _instant(request, "ended_before_unix_ns")
        if since is not None and before is not None and before < since:
            text = "must not be earlier than ended_since_unix_ns: no task could match"
            raise validators.invalid("ended_before_unix_ns", text)
        if request.without_tenant and request.tenants:
            raise validators.invalid("without_tenant", "cannot be combined with tenants")
        if request.excluded_shards:  # routing takes them out of the request
            raise validators.invalid("excluded_shards", "this server has no shards")
        return TaskFilter(
            pools=tuple(validators.name(pool, "pools") for pool in request.pools),
            statuses=tuple(
                validators.choice(status, _STATUSES, "statuses") for status in request.statuses
            ),
            kinds=tuple(validators.word(kind, "kinds") for kind in request.kinds),
            keys=tuple(self.key(key, "keys") for key in request.keys),
            tags=validators.pairs(request.tags, "tags", NAMES_MAX),
            tenants=tuple(validators.name(tenant, "tenants") for tenant in request.tenants),
            schedule=validators.name(request.schedule, "schedule") if request.schedule else "",
            text=validators.search(request.text, "text"),
            signature=validators.search(request.signature, "signature"),
            resource=request.resource and validators.resource(request.resource, "resource"),
            ended_since=since,
            ended_before=before,
            starter=_starter(request),
            without_tenant=request.without_tenant,
            sequence=request.sequence and self.key(request.sequence, "sequence"),
        )

    def references(
        self, request: tasks_pb2.WaitManyRequest | tasks_pb2.WatchRequest
    ) -> tuple[tuple[int, ...], tuple[str, ...], list[tuple[TaskRef, Refusal]]]:
        """The valid ids and keys that a request names, and the refusals of the others.

        Raises:
            Refused: There are too many.
        """
        count = len(request.ids) + len(request.keys)
        if count > REFERENCES_MAX:
            text = f"names {count} tasks, the limit is {REFERENCES_MAX}"
            raise validators.invalid("ids", text, REFERENCES_MAX)
        if len(getattr(request, "replaces", ())) > REFERENCES_MAX:
            text = f"names more than {REFERENCES_MAX} streams"
            raise validators.invalid("replaces", text, REFERENCES_MAX)
        ids, keys = tuple(request.ids), []
        errors: list[tuple[TaskRef, Refusal]] = []
        if 0 in ids:
            errors = [
                (0, validators.invalid(f"ids[{index}]", "must be above 0").refusal)
                for index, task_id in enumerate(ids)
                if not task_id
            ]
            ids = tuple(task_id for task_id in ids if task_id)
        for key in request.keys:
            try:
                keys.append(self.key(key, "keys"))
            except Refused as refused:
                errors.append((key, refused.refusal))
        return ids, tuple(keys), errors

    def watch_filter(self, request: tasks_pb2.WatchRequest) -> WatchFilter:
        """Which events a watch is about.

        Raises:
            Refused: An id, key or pool is invalid.
        """
        ids, keys, errors = self.references(request)
        for _, refusal in errors:
            raise Refused(refusal)
        pools = tuple(validators.name(pool, "pools") for pool in request.pools)
        return WatchFilter(pools, ids, keys, request.all_transitions)

    def timeout(self, request: Message, field: str = "timeout_s") -> int:
        """How long a request wants to wait; see `read_wait`."""
        seconds = getattr(request, field) if request.HasField(field) else None
        return read_wait(seconds, field, self.limits.max_wait_s)

    def read(
        self,
        message: task_pb2.TaskSpec,
        field: str = "task",
        defaults: KindDefaults | None = None,
        *,
        is_complete: bool = True,
    ) -> TaskSpec:
        """Reads one spec. `defaults` are applied before the rules between its options.

        Without `is_complete`, the engine has yet to apply them, and to check what options need.

        Raises:
            Refused: Something in it is invalid; the message names the field and the limit.
        """
        size = message.ByteSize()
        if size > self.task_bytes_max:
            raise validators.too_large(field, size, self.task_bytes_max)
        try:
            spec = self.read_fields(message)
            if defaults is not None:
                spec = defaults.fill(spec, bool(message.priority))
            check_combination(spec, is_complete=is_complete)
        except Refused as refused:
            raise validators.within(field, refused.refusal) from refused
        return spec

    def read_fields(self, message: task_pb2.TaskSpec) -> TaskSpec:
        """Reads a spec that may be incomplete: each field is validated by itself.

        Raises:
            Refused: One is invalid.
        """
        values: dict[str, Any] = {"kind": DEFAULT_KIND, "pool": self.default_pool}
        fields, limits = _BY_DESCRIPTOR, self.limits
        for descriptor, value in message.ListFields():
            attribute, read, name = fields[descriptor]
            values[attribute] = read(value, name, limits)
        return TaskSpec(**values)

    def check_count(self, count: int) -> None:
        """Checks that a request may have so many tasks.

        Raises:
            Refused: It may not.
        """
        limit = self.limits.max_tasks_per_batch
        if not count:
            raise validators.invalid("tasks", f"must have 1 to {limit} members, not none", limit)
        if count > limit:
            raise Refused(
                Refusal(
                    ErrorReason.BATCH_TOO_LARGE,
                    f"tasks: {count} members exceed the limit of {limit}",
                    (("field", "tasks"), ("limit", str(limit))),
                )
            )

    def read_batch(
        self, messages: Sequence[task_pb2.TaskSpec], defaults: EachDefaults = ()
    ) -> list[TaskSpec]:
        """Reads the members of a batch, all or none.

        Raises:
            Refused: One of them is invalid, or all together are; the index is in the details.
        """
        self.check_count(len(messages))
        specs = []
        for index, message in enumerate(messages):
            try:
                specs.append(self.read(message, f"tasks[{index}]", _at(defaults, index)))
            except Refused as refused:
                raise Refused(validators.at_index(refused.refusal, index)) from refused
        edges = sum(len(spec.dependencies) for spec in specs)
        if edges > self.limits.max_deps_per_batch:
            limit = self.limits.max_deps_per_batch
            raise validators.invalid("tasks", f"have {edges} deps, the limit is {limit}", limit)
        return specs

    def read_many(
        self, messages: Sequence[task_pb2.TaskSpec], defaults: EachDefaults = ()
    ) -> list[TaskSpec | Refusal]:
        """Reads independent specs; an invalid one is replaced by its refusal.

        Raises:
            Refused: There are none or too many.
        """
        self.check_count(len(messages))
        return [self._read_or_refuse(one, index, defaults) for index, one in enumerate(messages)]

    def _read_or_refuse(
        self, message: task_pb2.TaskSpec, index: int, defaults: EachDefaults
    ) -> TaskSpec | Refusal:
        try:
            return self.read(message, defaults=_at(defaults, index))
        except Refused as refused:
            return validators.at_index(refused.refusal, index)


def _at(defaults: EachDefaults, index: int) -> KindDefaults | None:
    return defaults[index] if defaults else None


def read_selection(request: tasks_pb2.BulkRequest) -> tuple[int, ...]:
    """The ids that a bulk cancel selects.

    Raises:
        Refused: There are too many, or the request asks for more than their cancel.
    """
    if request.action != tasks_pb2.BULK_ACTION_CANCEL:
        raise validators.invalid("action", "only a cancel takes ids")
    for field, value in request.ListFields():
        if field.name not in ("action", "selection") and value != tasks_pb2.TaskFilter():
            raise validators.invalid(field.name, "cannot be combined with ids")
    if (count := len(request.selection.ids)) > SELECTION_MAX:
        text = f"names {count} tasks, the limit is {SELECTION_MAX}"
        raise validators.invalid("ids", text, SELECTION_MAX)
    return tuple(request.selection.ids)


def is_search(request: tasks_pb2.ListTasksRequest | tasks_pb2.TaskFilter) -> bool:
    """Whether a filter has a search field, which older servers ignore."""
    by_time = request.HasField("ended_since_unix_ns") or request.HasField("ended_before_unix_ns")
    return by_time or bool(
        request.text or request.signature or request.resource or _starter(request)
    )


def _starter(request: tasks_pb2.ListTasksRequest | tasks_pb2.TaskFilter) -> int:
    """Only listings have this field: a bulk action on an older server would ignore it."""
    return request.starter if isinstance(request, tasks_pb2.ListTasksRequest) else 0


def _instant(request: Message, field: str) -> int | None:
    return validators.instant(getattr(request, field), field) if request.HasField(field) else None


def read_wait(seconds: float | None, field: str, most_s: float) -> int:
    """How long a caller wants to wait, in nanoseconds, capped at the server's limit.

    Raises:
        Refused: The duration is invalid.
    """
    most = round(most_s * SECOND)
    return most if seconds is None else min(most, validators.duration(seconds, field))
