"""Adapts `datetime`'s time zones and folds to those of a server."""

from __future__ import annotations

from datetime import UTC, tzinfo
from enum import Enum

from cronoq._safe_logger import SafeLogger

from .errors import InvalidFieldError

logger = SafeLogger("cronoq.client")


def zone_name(zone: str | tzinfo, field: str = "tz") -> str:
    """Raises `InvalidFieldError` for a zone without an IANA name, such as a fixed offset."""
    if not isinstance(zone, tzinfo):
        return zone
    name = "UTC" if zone == UTC else getattr(zone, "key", None)
    if not isinstance(name, str) or not name:
        raise InvalidFieldError(f"{field}: must be an IANA name or its ZoneInfo, not {zone!r}")
    return name


def warn_of_plain_fold(fold: int | None) -> None:
    """To `datetime`, a fold of 1 is the second of two equal local times."""
    if fold == 1 and not isinstance(fold, Enum):
        logger.warning(
            "schedule: fold=1 means the first of two equal local times, unlike in datetime; "
            "give Fold.FIRST or Fold.LAST"
        )
