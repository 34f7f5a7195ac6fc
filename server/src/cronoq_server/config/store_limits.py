"""Lowers configured limits to what the store's database can hold."""

from __future__ import annotations

import dataclasses
from typing import Any, Final

from cronoq_server.config.sections import MIB, Config
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

STORE_LIMITS: Final[dict[str, dict[str, int]]] = {
    "postgres": {
        # A B-tree entry has at most 2704 bytes, of which its headers take 12.
        "max_key_len": 2692,
        # A statement, a result row and a line of a dump have less than 1 GiB. Each can be twice as
        # large as a message.
        "max_message_bytes": 450 * MIB,
    },
    # A row has at most 10^9 bytes.
    "sqlite": {"max_message_bytes": 900 * MIB},
}


def within_store_limits(config: Config, kind: str = "") -> Config:
    """The configuration with limits that its store, or one of the given kind, can honour.

    A higher limit is lowered rather than refused: it is harmless until a caller makes use of it.
    """
    kind = kind or config.store.kind
    lowered: dict[str, Any] = {
        name: most
        for name, most in STORE_LIMITS.get(kind, {}).items()
        if getattr(config.limits, name) > most
    }
    for name, most in lowered.items():
        log.warning(
            "limits.%s is lowered from %d to %d, the most that a %s store holds",
            *(name, getattr(config.limits, name), most, kind),
            extra={"action": "limit_lowered"},
        )
    return dataclasses.replace(config, limits=dataclasses.replace(config.limits, **lowered))
