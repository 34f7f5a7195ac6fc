"""Keeps COPY and `executemany`, which send their rows in parts, from hanging between two parts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import asyncpg


class StreamingConnection(asyncpg.Connection):  # type: ignore[misc]
    """A connection whose loss or cancellation also ends a wait for room in its send buffer."""

    def __init__(self, protocol: Any, *arguments: Any, **options: Any) -> None:
        super().__init__(protocol, *arguments, **options)
        # asyncpg would wait for a closed transport to drain. Once woken, it finds the loss.
        self.add_termination_listener(lambda _: protocol.resume_writing())

    async def executemany(self, command: str, args: Sequence[Any], **options: Any) -> None:
        """Closes the connection if it is cancelled while rows may be unsent.

        asyncpg would drop the cancellation and those rows, and then wait for their answer.
        """
        work = super().executemany(command, args, **options)
        if len(args) <= 1:  # a single part; a task costs turns of the loop
            await work
            return
        sending = asyncio.create_task(work)
        try:
            await asyncio.wait([sending])
        except asyncio.CancelledError:
            self.terminate()
            await asyncio.gather(sending, return_exceptions=True)
            raise
        sending.result()
