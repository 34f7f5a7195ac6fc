"""A client that lets a task pass one of its own sequence that waits for room. Breaks SR-09."""

from __future__ import annotations

from cronoq.client import _batch


def apply() -> None:
    """Forgets that an empty tenant may stand for the credential's."""

    def has(self: _batch.HeldSequences, tenant: str, name: str) -> bool:
        return bool(name) and (tenant, name) in self._exact

    _batch.HeldSequences.has = has  # type: ignore[method-assign]
