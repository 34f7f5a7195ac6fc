"""The subtask options that every server refuses, as in conformance/vectors/subtasks.json."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from cronoq._proto import task_pb2
from cronoq.transport._convert import INSTANT_MAX

_YEAR_S = 366 * 86400
_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,64}")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def subtask_problem(name: str, spec: task_pb2.TaskSpec, kind_defaults: bool) -> str:
    """Why every server would refuse a subtask or a compensation; empty if one might not."""
    problem = next((text for holds, text in _rules(spec, kind_defaults) if not holds), "")
    return problem and f"subtask {name!r}: {problem}"


def _rules(spec: task_pb2.TaskSpec, kind_defaults: bool) -> Iterator[tuple[object, str]]:
    """Whether each rule holds, and its message."""
    yield not (spec.key or spec.deps), "a subtask has no key and no dependencies"
    given = {field.name: value for field, value in spec.ListFields()}
    given |= {f"retry.{field.name}": value for field, value in spec.retry.ListFields()}
    for field, value in given.items():
        if field.endswith("_s"):
            yield 0 <= value <= _YEAR_S, f"{field}: must be from 0 to one year"
        elif field.endswith("_unix_ns"):
            yield 0 <= value <= INSTANT_MAX, f"{field}: must be from 1970 to April 2260"
        elif field in ("pool", "tenant"):
            yield _NAME.fullmatch(value), f"{field}: must match {_NAME.pattern}"
        elif field in ("kind", "content_type"):
            yield _is_text(value), f"{field}: is too long or has a control character"
        elif field in ("tags", "labels", "trace_context"):
            is_valid = _are_pairs(value, 1024 if field == "trace_context" else 256)
            yield is_valid, f"{field}: has an empty name, too long a text or a control character"
    yield len(spec.trace_context) <= 8, "trace_context: has more than 8 entries"
    yield 0 <= spec.retry.multiplier <= 1e6, "retry.multiplier: must be from 0 to 1000000"
    yield spec.priority in task_pb2.Priority.values(), "priority: has no such value"
    yield spec.on_miss in task_pb2.MissPolicy.values(), "on_miss: has no such value"
    yield "\0" not in spec.sequence, "sequence: contains NUL"
    for resource, amount in spec.resources.items():
        base, _, value = resource.partition(":")
        is_named = _NAME.fullmatch(resource) or (_NAME.fullmatch(base) and _is_word(value))
        yield is_named and amount, f"resources: {resource!r} has an invalid name or amount"
    starts, delays = ("start_in_s", "start_unix_ns"), ("delay_s", "not_before_unix_ns")
    for one, other in ("deadline_in_s", "deadline_unix_ns"), starts, delays:
        yield not (one in given and other in given), f"{one}: excludes {other}"
    # The kind may declare what an option needs, but a task with a fixed start gets no delay.
    has_sequence = spec.sequence or kind_defaults
    yield has_sequence or not spec.supersede, "supersede: needs a sequence"
    yield has_sequence or not spec.hold_on_failure, "hold_on_failure: needs a sequence"
    if "max_delay_s" in given:
        yield spec.supersede or kind_defaults, "max_delay_s: needs supersede"
        may_get_delay = kind_defaults and not given.keys() & starts
        yield may_get_delay or given.keys() & delays, "max_delay_s: needs a delay"
        # A server compares rounded values.
        yield spec.delay_s - spec.max_delay_s < 1e-6, "max_delay_s: is shorter than the delay"


def _is_text(text: str, limit: int = 256) -> bool:
    return len(text) <= limit and not _CONTROL.search(text)


def _is_word(text: str) -> bool:
    return text != "" and _is_text(text)


def _are_pairs(pairs: Mapping[str, str], limit: int) -> bool:
    return all(_is_word(name) and _is_text(value, limit) for name, value in pairs.items())
