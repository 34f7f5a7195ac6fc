"""Converts declarations of kinds, pools and resources to and from their messages."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import msgspec

from cronoq._codec.payload import JsonCodec
from cronoq._proto import kinds_pb2
from cronoq.errors import InvalidFieldError
from cronoq.kinds import KindInfo, KindSpec, PoolSpec, ResourceSpec
from cronoq.options import seconds
from cronoq.spec import NO_PAYLOAD

from ._convert import enum_values, fill_retry, fill_spec, instant_of, read_spec

DECLARATIONS_SINCE = 8


@contextlib.contextmanager
def _naming(what: str, spec: object) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError, AttributeError, msgspec.MsgspecError) as error:
        name = getattr(spec, "name", spec)
        details = getattr(error, "details", None)
        message = f"{what} {name!r}: {error}"
        raise InvalidFieldError(message, details=details, executed=False) from error


def write_kind(spec: KindSpec) -> kinds_pb2.KindDeclaration:
    """Raises InvalidFieldError for a value that the wire does not hold."""
    with _naming("kind", spec):
        message = kinds_pb2.KindDeclaration(
            name=enum_values(spec.name),
            description=spec.description,
            payload_schema=_text_of(spec.payload_schema),
            result_schema=_text_of(spec.result_schema),
        )
        if spec.options is not None:
            message.options.SetInParent()
            fill_spec(message.options, spec.options, JsonCodec())
    return message


def _text_of(schema: Any) -> str | None:
    return None if schema is None else msgspec.json.encode(schema).decode()


def read_kind(message: kinds_pb2.KindInfo) -> KindInfo:
    record = message.declaration
    options = msgspec.structs.replace(read_spec(record.options), payload=NO_PAYLOAD)
    is_dated = message.HasField("declared_unix_ns")
    return KindInfo(
        pool=message.pool,
        name=message.name,
        declared=message.HasField("declaration"),
        description=record.description,
        options=options if record.options.ByteSize() else None,
        payload_schema=json.loads(record.payload_schema or "null"),
        result_schema=json.loads(record.result_schema or "null"),
        declared_by=message.declared_by,
        sdk=message.sdk,
        declared_at=instant_of(message.declared_unix_ns) if is_dated else None,
        workers=message.workers,
        waiting=message.waiting,
        waiting_hidden=message.waiting_hidden,
        paused=message.paused,
        warning=message.warning,
    )


def write_pool(spec: PoolSpec) -> kinds_pb2.PoolDeclaration:
    """Raises InvalidFieldError for a value that the wire does not hold."""
    with _naming("pool", spec):
        message = kinds_pb2.PoolDeclaration(
            name=enum_values(spec.name),
            min=spec.min,
            max=spec.max,
            max_pending=spec.max_pending,
            overflow=spec.overflow,
            lease_ttl_s=None if spec.lease_ttl is None else seconds(spec.lease_ttl),
            fair_share=spec.fair_share,
            tenant_weights=spec.tenant_weights,
            max_slots_per_worker=spec.max_slots_per_worker,
        )
        if spec.retry is not None:
            fill_retry(message.retry, spec.retry)
    return message


def write_resource(spec: ResourceSpec) -> kinds_pb2.ResourceDeclaration:
    """Raises InvalidFieldError for a value that the wire does not hold."""
    with _naming("resource", spec):
        return kinds_pb2.ResourceDeclaration(
            name=enum_values(spec.name),
            permits=spec.permits,
            rate=spec.rate,
            burst=spec.burst,
            per_value=spec.per_value,
        )
