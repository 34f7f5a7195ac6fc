"""Counts what a recorded call adds to its run's usage, as with `inner.run(usage=ctx.usage)`.

Parallel calls and the run itself add to one object, so its growth does not tell whose share is
whose. A copy for each call would hide the others from the usage limits. Assignments are therefore
counted as they happen, for the calls in whose context they are made.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, MutableMapping
from contextvars import ContextVar
from decimal import Decimal
from typing import Any

from pydantic_ai.usage import RunUsage

from cronoq.steps._journal import Journal

from . import _values
from ._names import current_attempt

_METERS = ContextVar[tuple["Meter", ...]]("cronoq.pydantic_ai.meters", default=())
_OF_RUNS: weakref.WeakKeyDictionary[Journal, dict[int, RunUsage]] = weakref.WeakKeyDictionary()


class Meter:
    """The share of one call in a run's usage."""

    def __init__(self, usage: RunUsage) -> None:
        self.usage = usage
        self.fields: dict[str, Any] = {}
        self.details: dict[str, Any] = {}
        _OF_RUNS.setdefault(current_attempt()._journal, {})[id(usage)] = usage

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Surrounds the call, or one of its tries."""
        if not isinstance(self.usage.details, _Details):
            self.usage.details = _Details(self.usage.details)
        token = _METERS.set((*_METERS.get(), self))
        try:
            yield
        finally:
            _METERS.reset(token)

    def dump(self) -> Any:
        """The share as JSON values; None if there is none."""
        return _values.dump([self.fields, self.details]) if self.fields or self.details else None

    def replay(self, dumped: Any) -> None:
        """Adds the share that the call had in an earlier attempt."""
        fields, details = _values.load(dumped)
        for name, amount in fields.items():
            setattr(self.usage, name, (getattr(self.usage, name, None) or 0) + amount)
        for name, amount in details.items():
            self.usage.details[name] = self.usage.details.get(name, 0) + amount


def is_separate_usage(value: Any) -> bool:
    """Whether it is a usage that no recorded run replays, which makes it data of `deps`."""
    if not isinstance(value, RunUsage):
        return False
    return id(value) not in _OF_RUNS.get(current_attempt()._journal, ())


def _count(share: dict[str, Any], name: str, old: Any, new: Any) -> None:
    if isinstance(new, int | float | Decimal) and new != old:
        share[name] = share.get(name, 0) + new - (old or 0)


class _Details(dict[str, int]):
    update = MutableMapping.update  # That of `dict` bypasses `__setitem__`.

    def __setitem__(self, name: str, value: int) -> None:
        for meter in _METERS.get():
            if meter.usage.details is self:
                _count(meter.details, name, self.get(name), value)
        super().__setitem__(name, value)


def _assign(usage: RunUsage, name: str, value: Any, assign: Any = RunUsage.__setattr__) -> None:
    for meter in _METERS.get():
        if meter.usage is usage and name == "details":
            value = _Details(value)
            for key, amount in value.items():
                _count(meter.details, key, usage.details.get(key), amount)
        elif meter.usage is usage:
            _count(meter.fields, name, getattr(usage, name, None), value)
    assign(usage, name, value)


RunUsage.__setattr__ = _assign
