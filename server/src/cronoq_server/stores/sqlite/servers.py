"""The registry of servers: a file each, in a directory beside the database.

With a table, a standby that freezes while it reports would hold the leader's write lock.
"""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from cronoq_server.stores.base import REPORT_TTL_S, ServerReport

_decode = msgspec.msgpack.Decoder(tuple[str, bytes]).decode


def registry_of(store: str | Path) -> Path:
    """The directory of the reports. A server deletes any file in it that is old enough."""
    return Path(f"{os.path.realpath(store)}-servers")


def report_server(path: str, name: str, report: bytes | None) -> list[ServerReport]:
    """See `ServerRegistry.report_server`; blocks, and raises `OSError`."""
    directory = registry_of(path)
    directory.mkdir(mode=0o700, exist_ok=True)
    own = directory / hashlib.sha256(name.encode()).hexdigest()
    if report is None:
        own.unlink(missing_ok=True)
    else:
        draft = own.with_suffix(".new")
        draft.write_bytes(msgspec.msgpack.encode((name, report)))
        draft.replace(own)
    found: list[ServerReport] = []
    for file in directory.iterdir():
        # Others remove files meanwhile, and a power failure may leave one empty.
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            written_at = file.stat().st_mtime
            age_s = time.time() - written_at
            if age_s < 0:  # the clock was set back, and a dead server's report has to grow older
                age_s = 0.0
                with suppress(PermissionError):  # it is another user's
                    os.utime(file)
            if age_s > REPORT_TTL_S:
                file.unlink()
            elif not file.suffix:
                other, content = _decode(file.read_bytes())
                found.append((other, age_s, content))
    return sorted(found)
