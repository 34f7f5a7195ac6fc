"""The readers that wait for entries, and how fast they are woken.

One worker message can concern a thousand readers, and serving them in one turn of the event loop
would hold up the engine. A reader that is woken later gets more entries for the same cost.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import repeat
from typing import Final

from cronoq_server.feeds.blocks import Key

WAKES_PER_S: Final = 5000
WAKES_PER_TURN_MAX: Final = 64
PAUSE_S: Final = 0.001


class Readers:
    """Wakes readers in the order in which they became due."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, Key], set[asyncio.Event]] = {}
        self._due: OrderedDict[asyncio.Event, None] = OrderedDict()
        self._is_waking = False

    def __len__(self) -> int:
        """How many readers there are."""
        return sum(map(len, self._waiting.values()))

    @contextmanager
    def subscribed(self, feed: int, key: Key) -> Iterator[asyncio.Event]:
        """An event that is set soon after each `wake` of this feed."""
        event = asyncio.Event()
        events = self._waiting.setdefault((feed, key), set())
        events.add(event)
        try:
            yield event
        finally:
            self._due.pop(event, None)
            events.remove(event)
            if not events:
                del self._waiting[feed, key]

    def wake(self, feed: int, keys: Iterable[Key]) -> None:
        """Makes the readers of these feeds due."""
        if not self._waiting:
            return
        for key in filter(self._waiting.__contains__, zip(repeat(feed), keys)):
            for event in self._waiting[key]:
                self._due[event] = None
        if self._due and not self._is_waking:
            self._wake_later()

    def _wake_later(self) -> None:
        self._is_waking = True
        loop = asyncio.get_running_loop()
        loop.call_later(PAUSE_S, self._wake_some, loop.time())

    def _wake_some(self, since: float) -> None:
        self._is_waking = False
        earned = round((asyncio.get_running_loop().time() - since) * WAKES_PER_S)
        for _ in range(min(earned, WAKES_PER_TURN_MAX, len(self._due))):
            self._due.popitem(last=False)[0].set()
        if self._due:
            self._wake_later()
