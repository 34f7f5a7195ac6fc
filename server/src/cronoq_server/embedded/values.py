"""Converts callers' arguments into engine values, with the SDK's codecs and checks."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any, Final, cast

import msgspec

import cronoq
from cronoq._embedding import as_dict, fill_spec, one_or_many, unix_ns, zone_name
from cronoq.operations import HeldSequence
from cronoq.spec import _SharedOptions
from cronoq_server._proto import task_pb2
from cronoq_server.embedded.errors import InvalidArgument, InvalidPayload
from cronoq_server.engine import (
    SECOND,
    HoldView,
    Result,
    Status,
    StatusEvent,
    TaskFilter,
    TaskRef,
    TaskView,
)

_DECODED: Final = ("application/json", "application/msgpack")


class TaskOptions(_SharedOptions, total=False):
    """The options of `cronoq.TaskSpec`; `retry` may also be a mapping of its fields."""

    kind: str
    priority: int
    on_miss: int
    retry: cronoq.RetryPolicy | Mapping[str, Any]
    deps: Sequence[cronoq.Dep | int | str]


class DefaultCodec(cronoq.JsonCodec):
    """The SDK's JSON codec; content of an unknown type stays bytes unless a type is asked for."""

    def decode(self, payload: bytes, content_type: str, wanted: Any) -> Any:
        """See `Codec.decode`."""
        if wanted in (Any, object) and payload and not content_type.lower().startswith(_DECODED):
            return payload
        return super().decode(payload, content_type, wanted)


def message_of(payload: object, options: TaskOptions, codec: cronoq.Codec) -> task_pb2.TaskSpec:
    """The wire form of a task.

    Raises:
        InvalidArgument: An option is unknown or wrong, or the payload cannot be encoded.
    """
    fields: dict[str, Any] = dict(options)
    message = task_pb2.TaskSpec()
    try:
        if isinstance(fields.get("retry"), Mapping):
            fields["retry"] = cronoq.RetryPolicy(**fields["retry"])
        # Both packages generate their message classes from the same proto files.
        fill_spec(cast(Any, message), cronoq.TaskSpec(payload=payload, **fields), codec)
    except cronoq.PayloadError as error:
        raise InvalidPayload(str(error)) from error
    except cronoq.CronoqError as error:
        raise InvalidArgument(str(error), error.details) from error
    except (TypeError, ValueError) as error:
        raise InvalidArgument(str(error)) from error
    return message


def reference_of(target: object) -> TaskRef:
    """Checks an id or key before it reaches the engine, which all callers share."""
    if isinstance(target, Result | StatusEvent | TaskView):
        return target.task_id
    if isinstance(target, enum.Enum):
        target = target.value
    if isinstance(target, int) and not isinstance(target, bool) and 0 <= target < 1 << 64:
        return int(target)
    if (
        isinstance(target, str)
        and "\0" not in target
        and target.encode(errors="ignore").decode() == target
    ):
        return str.__str__(target)  # without its subclass, which could not be forwarded
    raise InvalidArgument(f"target: must be a task's id or key, not {target!r}")


def filter_of(wanted: TaskFilter | cronoq.TaskFilter | None, starter: int = 0) -> TaskFilter:
    """The engine's form of a filter, with its field types checked."""
    try:
        fields = {} if wanted is None else _plain_fields(wanted)
        fields["tags"] = sorted(as_dict(fields.get("tags") or ()).items())
        if fields.get("excluded_shards"):
            raise ValueError("excluded_shards: an embedded scheduler has no shards")
        if fields.get("last_ids"):
            raise ValueError("last_ids: only bulk calls take it")
        if fields.get("without_tenant") and fields["tenants"]:
            raise ValueError("without_tenant: cannot be combined with tenants")
        if starter:
            fields["starter"] = starter
        return msgspec.convert(fields, TaskFilter)
    except (TypeError, ValueError, msgspec.ValidationError, cronoq.CronoqError) as error:
        raise InvalidArgument(f"filter: {error}") from error


def _plain_fields(wanted: TaskFilter | cronoq.TaskFilter) -> dict[str, Any]:
    """A filter's fields as built-in values, with instants in nanoseconds."""
    fields = msgspec.structs.asdict(wanted)
    for name, value in fields.items():
        if isinstance(value, Iterator):  # once exhausted, it would select every task
            raise TypeError(f"{name}: only cronoq.TaskFilter takes an iterator")
    for name in fields.keys() & {"pools", "statuses", "kinds", "keys", "tenants"}:
        fields[name] = list(one_or_many(fields[name]))
    if isinstance(fields.get("tags"), Iterable) and fields["tags"]:
        fields["tags"] = list(as_dict(fields["tags"]).items())
    instants = {
        name: unix_ns(fields[name])
        for name in ("ended_since", "ended_before")
        if isinstance(fields.get(name), datetime)
    }
    if len(instants) > 1 and instants["ended_before"] < instants["ended_since"]:
        raise ValueError("ended_before: must not be earlier than ended_since")
    return cast(dict[str, Any], msgspec.to_builtins(fields | instants))


def overlap_of(overlap: str | cronoq.Overlap) -> int:
    """The wire number of an overlap policy."""
    try:
        return (
            cronoq.Overlap[overlap.upper()] if isinstance(overlap, str) else cronoq.Overlap(overlap)
        )
    except KeyError, ValueError:
        known = ", ".join(member.name.lower() for member in cronoq.Overlap)
        raise InvalidArgument(f"overlap: must be one of {known}, not {overlap!r}") from None


def cron_of(cron: str | cronoq.Cron) -> str:
    """A schedule's cron expression; the SDK's `Cron` has options that only a server applies."""
    if isinstance(cron, cronoq.Cron):
        raise InvalidArgument("cron: must be a cron expression as a string, not a `Cron`")
    return cron


def zone_of(zone: str | tzinfo) -> str:
    """The IANA name of a schedule's zone."""
    try:
        return zone_name(zone, "zone")
    except cronoq.CronoqError as error:
        raise InvalidArgument(str(error)) from None


def held_sequence_of(view: HoldView) -> HeldSequence:
    """A hold as `cronoq.Client` shows it."""
    hold = view.hold
    return HeldSequence(
        pool=hold.pool,
        tenant=hold.tenant,
        sequence=hold.sequence,
        task_id=hold.task_id,
        since=datetime.fromtimestamp(hold.at / SECOND, UTC),
        waiting=view.waiting,
    )


def with_status[HasStatus: (Result, StatusEvent, TaskView)](value: HasStatus) -> HasStatus:
    """The value with its status as an enum member; stores return plain numbers."""
    return msgspec.structs.replace(value, status=Status(value.status))
