"""A worker process for measurements: `python -m tests.bench.worker HOST:PORT SLOTS [POOL]`.

`mark` and the kinds of the workloads return the unique prefix of their payload. `stamp` returns the
instant of its start, in nanoseconds of the clock that all processes share.
"""

from __future__ import annotations

import sys
import time
import zlib

import cronoq
from tests.bench.workloads import KINDS, MARK_BYTES

WORKING = "working for "


async def mark(payload: bytes) -> bytes:
    """Returns the payload's unique prefix."""
    return payload[:MARK_BYTES]


async def checksum(payload: bytes) -> int:
    """Returns the CRC-32 of the whole payload."""
    return zlib.crc32(payload)


async def stamp() -> int:
    """Returns the instant of its start."""
    return time.monotonic_ns()


def main() -> None:
    """Serves until SIGTERM."""
    worker = cronoq.Worker(
        endpoint=sys.argv[1],
        slots=int(sys.argv[2]),
        pool=sys.argv[3] if len(sys.argv) > 3 else "default",
        on_connect=lambda where: print(f"{WORKING}{where}", flush=True),
    )
    for kind in ("mark", *KINDS):
        worker.handler(kind)(mark)
    worker.handler("checksum")(checksum)
    worker.handler("stamp")(stamp)
    worker.run_forever()


if __name__ == "__main__":
    main()
