"""One row per task option: its names on the wire and in the engine, and its type.

`FIELDS` drives validation, reading and writing, for gRPC and HTTP alike. A field of the `TaskSpec`
message without a row fails the import of the reader.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from cronoq_server._proto import task_pb2
from cronoq_server.api.messages import validators
from cronoq_server.config import LimitsConfig
from cronoq_server.engine import (
    SECOND,
    Dependency,
    EdgeCondition,
    Pairs,
    RetryPolicy,
    TaskRef,
    TaskSpec,
    sequence_conflict,
)
from cronoq_server.runtime.refusals import Refused

MULTIPLIER_MAX = 1e6
_UNCOUNTED_TAGS: Final = frozenset(
    {
        "celery_call",
        "celery_default_queue",
        "celery_publish",
        "celery_resent",
        "celery_task",
        "cronoq.worker_expiry",
    }
)
"""The Celery transport adds these since 0.6; a `max_tags` that sufficed before must still do."""

_PRIORITIES = range(5)
_MISS_POLICIES = range(4)
_SUPERSEDES = range(3)
_CONDITIONS = {
    0: EdgeCondition.ON_SUCCESS,
    1: EdgeCondition.ON_SUCCESS,
    2: EdgeCondition.ON_COMPLETE,
    3: EdgeCondition.ON_FAILURE,
}


class FieldType(NamedTuple):
    """How options of one type cross the wire.

    Attributes:
        read: Validates a field that is set, given its name, and returns the engine's value.
        write: Sets the named field of a `TaskSpec` message from the engine's value.
    """

    read: Callable[[Any, str, LimitsConfig], Any]
    write: Callable[[task_pb2.TaskSpec, str, Any], None] = setattr


class Field(NamedTuple):
    """One task option: the attribute of the engine's `TaskSpec`, and its type."""

    attribute: str
    type: FieldType


def read_reference(message: task_pb2.TaskRef, field: str, limits: LimitsConfig) -> TaskRef:
    """The task that a reference names.

    Raises:
        Refused: Neither id nor key is given, or the key is invalid.
    """
    if message.HasField("key"):
        return validators.key(message.key, f"{field}.key", limits.max_key_len)
    if not message.id:
        raise validators.invalid(field, "must name a task by an id above 0 or by a key")
    return message.id


def fill_reference(target: task_pb2.TaskRef, ref: TaskRef) -> None:
    """Names a task by id or key."""
    if isinstance(ref, str):
        target.key = ref
    else:
        target.id = ref


def _backoff(seconds: float, field: str) -> int:
    """Only 0 gives 0, which means unset."""
    return validators.duration(seconds, field) or int(seconds > 0)


def read_retry_policy(value: task_pb2.RetryPolicy, field: str) -> RetryPolicy:
    """Validates the retry policy of a task or a step."""
    multiplier = value.multiplier
    if not math.isfinite(multiplier) or not 0 <= multiplier <= MULTIPLIER_MAX:
        text = f"must be from 0 to {MULTIPLIER_MAX:g}, not {multiplier:g}"
        raise validators.invalid(f"{field}.multiplier", text, MULTIPLIER_MAX)
    return RetryPolicy(
        max_attempts=value.max_attempts,
        initial_backoff=_backoff(value.initial_backoff_s, f"{field}.initial_backoff_s"),
        multiplier=multiplier,
        max_backoff=_backoff(value.max_backoff_s, f"{field}.max_backoff_s"),
        jitter=value.jitter,
        inherit_jitter=value.inherit_jitter,
    )


def _read_dependencies(
    value: Sequence[task_pb2.Dep], field: str, limits: LimitsConfig
) -> tuple[Dependency, ...]:
    validators.count(value, field, limits.max_deps)
    edges = []
    for index, edge in enumerate(value):
        at = f"{field}[{index}]"
        validators.choice(edge.cond, _CONDITIONS, f"{at}.cond")
        target = read_reference(edge.target, f"{at}.target", limits)
        edges.append(Dependency(target, _CONDITIONS[edge.cond]))
    return tuple(edges)


def _read_resources(
    value: Mapping[str, int], field: str, limits: LimitsConfig
) -> tuple[tuple[str, int], ...]:
    validators.count(value, field, limits.max_resources)
    amounts = []
    for entry in sorted(value):
        at = f"{field}[{validators.shown(entry)}]"
        validators.resource(entry, at)
        amounts.append((entry, validators.at_least_one(value[entry], at)))
    return tuple(amounts)


def _read_timeout(value: float, field: str, _: object) -> int:
    """Other queues take 0 for no limit; here each attempt would run, and then fail."""
    if not (timeout := validators.duration(value, field)):
        raise validators.invalid(field, "must be above 0; leave it out for no limit")
    return timeout


def _read_tags(tags: Mapping[str, str], field: str, limits: LimitsConfig) -> Pairs:
    if len(tags) > limits.max_tags:
        validators.count(set(tags) - _UNCOUNTED_TAGS, field, limits.max_tags)
    return validators.pairs(tags, field, len(tags))


def _read_trace(value: Mapping[str, str], field: str, _limits: LimitsConfig) -> Pairs:
    validators.count(value, field, validators.TRACE_ENTRIES_MAX)
    return tuple(
        (
            validators.word(entry, field),
            validators.word(
                value[entry],
                f"{field}[{validators.shown(entry)}]",
                empty=True,
                limit=validators.TRACE_VALUE_MAX,
            ),
        )
        for entry in sorted(value)
    )


def _write_retry(target: task_pb2.TaskSpec, _name: str, retry: RetryPolicy) -> None:
    target.retry.max_attempts = retry.max_attempts
    target.retry.initial_backoff_s = retry.initial_backoff / SECOND
    target.retry.multiplier = retry.multiplier
    target.retry.max_backoff_s = retry.max_backoff / SECOND
    target.retry.jitter = retry.jitter
    target.retry.inherit_jitter = retry.inherit_jitter


def _write_dependencies(target: task_pb2.TaskSpec, _name: str, edges: Sequence[Dependency]) -> None:
    for edge in edges:
        dep = target.deps.add()
        fill_reference(dep.target, edge.target)
        dep.cond = int(edge.condition)  # type: ignore[assignment]


def _write_map(target: task_pb2.TaskSpec, name: str, pairs: Sequence[tuple[str, object]]) -> None:
    getattr(target, name).update(pairs)


def _write_seconds(target: task_pb2.TaskSpec, name: str, nanoseconds: int) -> None:
    setattr(target, name, nanoseconds / SECOND)


# Few distinct words occur: each is checked once, and all tasks share its string.
_word = lru_cache(4096)(validators.word)
_name = lru_cache(4096)(validators.name)

ANY: Final = FieldType(lambda value, _field, _limits: value)
WORD: Final = FieldType(lambda value, field, _: _word(value, field))
NAME: Final = FieldType(lambda value, field, _: _name(value, field))
KEY: Final = FieldType(
    lambda value, field, limits: validators.key(value, field, limits.max_key_len)
)
SECONDS: Final = FieldType(
    lambda value, field, _: validators.duration(value, field), _write_seconds
)
TIMEOUT: Final = FieldType(_read_timeout, _write_seconds)
INSTANT: Final = FieldType(lambda value, field, _: validators.instant(value, field))
PRIORITY: Final = FieldType(lambda value, field, _: validators.choice(value, _PRIORITIES, field))
MISS_POLICY: Final = FieldType(
    lambda value, field, _: validators.choice(value, _MISS_POLICIES, field)
)
SUPERSEDE: Final = FieldType(lambda value, field, _: validators.choice(value, _SUPERSEDES, field))
PAIRS: Final = FieldType(
    lambda value, field, limits: validators.pairs(value, field, limits.max_tags), _write_map
)
TAGS: Final = FieldType(_read_tags, _write_map)
AMOUNTS: Final = FieldType(_read_resources, _write_map)
TRACE: Final = FieldType(_read_trace, _write_map)
RETRY: Final = FieldType(lambda value, field, _: read_retry_policy(value, field), _write_retry)
DEPENDENCIES: Final = FieldType(_read_dependencies, _write_dependencies)

FIELDS: Final = {
    "payload": Field("payload", ANY),
    "content_type": Field("content_type", WORD),
    "kind": Field("kind", WORD),
    "pool": Field("pool", NAME),
    "priority": Field("priority", PRIORITY),
    "key": Field("key", KEY),
    "deadline_in_s": Field("deadline_in", SECONDS),
    "deadline_unix_ns": Field("deadline_at", INSTANT),
    "start_in_s": Field("start_in", SECONDS),
    "start_unix_ns": Field("start_at", INSTANT),
    "tolerance_s": Field("tolerance", SECONDS),
    "on_miss": Field("on_miss", MISS_POLICY),
    "duration_hint_s": Field("duration_hint", SECONDS),
    "timeout_s": Field("timeout", TIMEOUT),
    "retry": Field("retry", RETRY),
    "deps": Field("dependencies", DEPENDENCIES),
    "resources": Field("resources", AMOUNTS),
    "tags": Field("tags", TAGS),
    "labels": Field("labels", PAIRS),
    "tenant": Field("tenant", NAME),
    "trace_context": Field("trace_context", TRACE),
    "delay_s": Field("delay", SECONDS),
    "not_before_unix_ns": Field("not_before", INSTANT),
    "expires_in_s": Field("expires_in", SECONDS),
    "sequence": Field("sequence", KEY),
    "supersede": Field("supersede", SUPERSEDE),
    "max_delay_s": Field("max_delay", SECONDS),
    "hold_on_failure": Field("hold_on_failure", ANY),
}
"""Every field of the `TaskSpec` message, by its name there and in JSON."""


def check_combination(spec: TaskSpec, *, is_complete: bool = True) -> None:
    """Checks the rules between options; those by which one needs another only if `is_complete`.

    Raises:
        Refused: Two options exclude each other, or one lacks another.
    """
    if spec.deadline_at is not None and spec.deadline_in is not None:
        raise validators.conflict("deadline_in_s", "deadline_unix_ns")
    if spec.start_at is not None and spec.start_in is not None:
        raise validators.conflict("start_in_s", "start_unix_ns")
    if spec.not_before is not None and spec.delay is not None:
        raise validators.conflict("delay_s", "not_before_unix_ns")
    if is_complete and (refusal := sequence_conflict(spec)) is not None:
        raise Refused(refusal)


def combines_with_columns(template: TaskSpec) -> bool:
    """Whether `check_combination` depends on a task's own delay or sequence."""
    has_option = template.supersede or template.hold_on_failure or template.max_delay is not None
    return bool(has_option or template.not_before is not None)
