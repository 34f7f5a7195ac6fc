"""Replaces `_hosts_network` with relays on loopback where network namespaces are unavailable.

A cut holds data back until it is healed, and lost data arrives late, as if TCP had retransmitted
it. Packets cannot be duplicated or reordered.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable
from contextlib import AsyncExitStack

from tests.campaigns._hosts_wire import Rule
from tests.relay import Link, Relay

RETRANSMIT_S = 0.2
"""TCP's shortest retransmission timeout."""


class _LossyLink(Link):
    loss = 0.0
    _random = random.Random(0)

    def next_delay(self) -> float:
        return self.delay + RETRANSMIT_S * (self._random.random() < self.loss)


class Relays(AsyncExitStack):
    """Has the interface of `Network`, with all hosts on this one."""

    knows_packets = False

    def __init__(self, hosts: Iterable[str]) -> None:
        super().__init__()
        self.addresses = dict.fromkeys(hosts, "127.0.0.1")
        self._links: dict[tuple[str, str], _LossyLink] = defaultdict(_LossyLink)

    def wrapper(self, _host: str) -> tuple[str, ...]:
        """Commands need no prefix here."""
        return ()

    async def endpoint(self, source: str, target: str, port: int) -> str:
        """Returns the address at which a source reaches a target's port."""
        links = self._links
        relay = Relay([port], requests=links[source, target], responses=links[target, source])
        return (await self.enter_async_context(relay)).address

    async def cut(self, source: str, target: str, share: float = 1.0) -> None:
        """See `Network.cut`."""
        if share >= 1:
            self._links[source, target].pause()
        else:
            self._links[source, target].loss = share

    async def degrade(self, rules: dict[tuple[str, str], Rule]) -> None:
        """See `Network.degrade`."""
        for direction, rule in rules.items():
            self._links[direction].delay = rule.delay_ms / 1000

    async def heal(self) -> None:
        """See `Network.heal`."""
        for link in self._links.values():
            link.delay = link.loss = 0.0
            link.resume()
