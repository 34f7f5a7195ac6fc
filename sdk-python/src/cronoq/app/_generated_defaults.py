"""Warns of pydantic fields that the caller left out, and whose default differs in each attempt."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from datetime import date
from typing import Any
from uuid import UUID

from cronoq._codec.type_parts import is_model
from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")

_DEPTH_MAX = 8


def warn_of_generated(values: Iterable[Any], depth: int = 0) -> None:
    """Judges by the type, since calling a factory again could have effects."""
    for value in values if depth < _DEPTH_MAX else ():
        model = type(value)
        if isinstance(value, list | tuple):
            warn_of_generated(value[:1], depth + 1)
        elif is_model(model):
            for name, field in getattr(model, "model_fields", {}).items():
                made = vars(value).get(name)
                is_generated = field.default_factory and name not in value.model_fields_set
                if is_generated and isinstance(made, UUID | date | str | int | float) and made:
                    _warn_once(f"{model.__name__}.{name}")
            warn_of_generated(vars(value).values(), depth + 1)


@functools.lru_cache(maxsize=1024)
def _warn_once(field: str) -> None:
    logger.warning(
        "%s was not sent, so its default_factory runs again in each attempt; if the value must "
        "stay the same, have callers send it, or record it in a step",
        field,
    )
