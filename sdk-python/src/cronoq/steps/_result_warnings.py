"""Warns of step results that the handler does not get back as its function returned them."""

from __future__ import annotations

import functools
import typing
from collections.abc import Iterator, MutableSet
from collections.abc import Set as AbstractSet
from typing import Any

from cronoq._codec.records import SCALARS, children_of, first_record, model_parts
from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")

_SETS = (set, frozenset, AbstractSet, MutableSet)


@functools.lru_cache(maxsize=1024)
def warn_of_sets(hint: Any) -> None:
    """Each process hashes strings differently; integers keep their order."""
    for part in model_parts([hint]):
        if (typing.get_origin(part) or part) in _SETS and typing.get_args(part) != (int,):
            logger.warning(
                "a step returns %s, and a set has another order in each process; "
                "sort it before you number steps by it, or return a list",
                hint,
            )
            return


@functools.lru_cache(maxsize=1024)
def has_typed_dict(hint: Any) -> bool:
    """Also finds those of `typing_extensions`."""
    return any(hasattr(part, "__required_keys__") for part in model_parts([hint]))


def warn_of_lost_keys(hint: Any, original: Any, decoded: Any) -> None:
    """Decoding drops the keys that a `TypedDict` does not declare."""
    if any(_losses(original, decoded)):
        _warn_once(hint)


def warn_of_lost_class(hint: Any, original: Any, decoded: Any) -> None:
    """A type variable does not say which class to decode."""
    if (lost := first_record(original)) is not None and first_record(decoded) is None:
        _warn_once_of_class(hint, lost.__name__)


@functools.lru_cache(maxsize=1024)
def _warn_once_of_class(hint: Any, lost: str) -> None:
    logger.warning("a step returns %s, so its %s arrives as a dict; pass as_type", hint, lost)


def _losses(original: Any, decoded: Any) -> Iterator[bool]:
    if isinstance(original, dict | frozendict) and isinstance(decoded, dict | frozendict):
        yield len(decoded) < len(original)
        pairs = [(item, decoded.get(key)) for key, item in original.items()]
    else:
        pairs = list(zip(children_of(original), children_of(decoded), strict=False))
    for before, after in pairs:
        if type(before) not in SCALARS:
            yield from _losses(before, after)


@functools.lru_cache(maxsize=1024)
def _warn_once(hint: Any) -> None:
    logger.warning("a step's result loses the keys that %s does not declare", hint)
