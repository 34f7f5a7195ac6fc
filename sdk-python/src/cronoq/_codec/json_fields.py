"""Detects strings that a pydantic `Json` field would parse twice.

Such a field reads text, but is written as the parsed value, so the string "12" comes back as a
number. Programs in other languages may rely on each form. So the writer marks such a payload, and a
reader with such a field refuses it.
"""

from __future__ import annotations

import functools
import json
from collections import deque
from typing import Any

from .core_schemas import core_schema_of, nodes_in

PARSED_MARK = ";json=parsed"


@functools.lru_cache(maxsize=1024)
def has_json_field(wanted: Any) -> bool:
    """Whether a type that pydantic validates has a `Json` at any depth."""
    return any(node["type"] == "json" for node in nodes_in(core_schema_of(wanted), {}))


def has_parsed_string(model: Any) -> bool:
    """Whether a `Json` field of a model is written as a string that is JSON itself."""
    if not has_json_field(model.__class__):
        return False
    try:
        dump = functools.partial(model.model_dump, warnings=False)
        return _lacks_quotes(dump(), dump(round_trip=True))
    except (TypeError, ValueError):  # Some models can be dumped only as JSON.
        return False


def _lacks_quotes(written: Any, readable: Any) -> bool:
    if isinstance(written, dict) and isinstance(readable, dict):
        return any(_lacks_quotes(part, readable.get(key)) for key, part in written.items())
    if isinstance(written, list | tuple | deque) and type(readable) is type(written):
        return any(map(_lacks_quotes, written, readable))
    if isinstance(written, str) and isinstance(readable, str) and written != readable:
        try:
            json.loads(written)
            return bool(json.loads(readable) == written)
        except ValueError:
            return False
    return False
