"""Keeps a task on the behaviour of the Pydantic AI release that has recorded it.

A release asks for a patch id wherever it has changed what a run does. Each model response is
recorded with digests of the ids that its release has, and a task takes a patch only if all of its
responses have it. That needs no step, and no list of releases.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import re
import weakref
import zlib
from typing import Any

from cronoq.steps._journal import Journal

from ._calls import without_changes
from ._names import current_attempt
from ._steps import is_recorded, read_record

KEY = "cronoq_patches"
_MODULES = (
    "durable_exec._base",
    "durable_exec._patches",
    "capabilities.model_fallback",
    "in_flight",
)
_REQUEST = re.compile(r"/model\.request(#\d+)?$")
_LACKED: weakref.WeakKeyDictionary[Journal, set[str]] = weakref.WeakKeyDictionary()


def with_patches(response: dict[str, Any]) -> dict[str, Any]:
    """What to record for a model's response."""
    return response | {KEY: " ".join(sorted(_installed()))}


def is_taken(patch_id: str) -> bool:
    """True also where nothing tells: for the records of 0.5, and the ids of other packages."""
    journal = current_attempt()._journal
    if journal not in _LACKED:
        lacked: set[str] = set()
        for name in filter(is_recorded, filter(_REQUEST.search, journal.steps)):
            response = without_changes(read_record(name))
            if isinstance(response, dict) and KEY in response:
                lacked |= _installed().difference(response[KEY].split())
        _LACKED[journal] = lacked
    return patch_id not in _ids() or _digest(patch_id) not in _LACKED[journal]


@functools.cache
def _ids() -> frozenset[str]:
    found: set[str] = set()
    for module in _MODULES:
        with contextlib.suppress(ImportError):
            members = vars(importlib.import_module(f"pydantic_ai.{module}")).items()
            found |= {one for name, one in members if name.endswith("_PATCH") and type(one) is str}
    return frozenset(found)


def _installed() -> set[str]:
    return set(map(_digest, _ids()))


def _digest(patch_id: str) -> str:
    return f"{zlib.crc32(patch_id.encode()):08x}"[:5]
