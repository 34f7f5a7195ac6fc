"""The engine's source of randomness in a server; tests and simulations inject a seeded one."""

from __future__ import annotations

import random


class SystemRandom:
    """Unseeded randomness."""

    __slots__ = ("_source",)

    def __init__(self) -> None:
        self._source = random.SystemRandom()

    def below(self, bound: int) -> int:
        """A whole number from 0 to `bound` - 1, uniformly."""
        return self._source.randrange(bound)
