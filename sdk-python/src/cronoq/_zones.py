"""Converts a time zone object to the name that a server takes."""

from __future__ import annotations

from datetime import UTC, tzinfo

from .errors import InvalidFieldError


def zone_name(zone: str | tzinfo, field: str = "tz") -> str:
    """Raises `InvalidFieldError` for a zone without an IANA name, such as a fixed offset."""
    if not isinstance(zone, tzinfo):
        return zone
    name = "UTC" if zone == UTC else getattr(zone, "key", None)
    if not isinstance(name, str) or not name:
        raise InvalidFieldError(f"{field}: must be an IANA name or its ZoneInfo, not {zone!r}")
    return name
