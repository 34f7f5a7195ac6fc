"""Puts the options of one submit over those of a definition."""

from collections.abc import Mapping
from typing import Any

_SAME_INSTANT = (("delay", "not_before"), ("deadline_in", "deadline_at"), ("start_in", "start_at"))


def merged_options(defaults: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Either form of an instant replaces both defaults, which exclude each other."""
    replaced = [pair for pair in _SAME_INSTANT if any(own.get(name) is not None for name in pair)]
    return {**defaults, **{name: None for pair in replaced for name in pair}, **own}
