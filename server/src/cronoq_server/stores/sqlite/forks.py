"""The forks of a SQLite store, which are its restores."""

from __future__ import annotations

import sqlite3

from cronoq_server.engine.model import SECOND, Instant
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import forks
from cronoq_server.stores.codec import signed, unsigned
from cronoq_server.stores.forks import Fork, Lineage, Marks

log = SafeLogger(__name__)


def mark_as_backup(db: sqlite3.Connection) -> None:
    """Has the first leader of this copy raise its counters; older formats have no such mark."""
    if any(column[1] == "is_backup" for column in db.execute("PRAGMA table_info(cronoq_leader)")):
        db.execute("UPDATE cronoq_leader SET is_backup = 1")


def raised(
    db: sqlite3.Connection, before: Marks, shard: int | None, now: Instant, above: int = 0
) -> Marks:
    """`forks.raised`, with ids that follow the clock: the backup may have been restored before."""
    (since,) = db.execute("SELECT since FROM cronoq_leader").fetchone()
    if db.execute("SELECT 1 FROM cronoq_forks").fetchone():  # its ids no longer carry the epoch
        issued = forks.clock_id(shard, before.high_water, since, now)
        return forks.raised(before, shard, above, issued)
    return forks.first_raise(before, shard, above, since, now)


def write_raise(db: sqlite3.Connection, before: Marks, after: Marks, now: Instant) -> None:
    """Stores raised counters and their fork, within a transaction."""
    db.execute(
        "UPDATE cronoq_leader SET epoch = ?, position = ?, high_water = ?, holder = NULL, "
        "expires_at = 0, process = NULL, is_backup = 0 WHERE one = 1",
        (after.epoch, after.position, signed(after.high_water)),
    )
    row = forks.restore_fork(before, after, now).row()
    marks = ", ".join("?" * len(row))
    db.execute(f"INSERT OR REPLACE INTO cronoq_forks ({forks.COLUMNS}) VALUES ({marks})", row)


def take_over(db: sqlite3.Connection, shard: int | None, now: Instant, created: str) -> Lineage:
    """Raises the counters of a backup, in the transaction that then begins a term."""
    found = db.execute("SELECT epoch, position, high_water FROM cronoq_leader WHERE is_backup")
    if (row := found.fetchone()) is not None:
        before = Marks(row[0], row[1], unsigned(row[2] or 0))
        write_raise(db, before, raised(db, before, shard, now), now)
        log.warning(
            "the store is a restored backup: its counters were raised, and tasks after id %d are "
            "unknown",
            before.high_water,
            extra={"action": "store_forked"},
        )
    known = tuple(map(Fork.of_row, db.execute(forks.SELECT)))
    fingerprint = forks.fingerprint_of(created)
    epoch, high_water = db.execute("SELECT epoch, high_water FROM cronoq_leader").fetchone()
    if not known:
        return Lineage(forks.epoch_first_id(shard, epoch + 1, fingerprint), known, fingerprint)
    # The gap is for ids that the last term took for other things than tasks.
    return Lineage(forks.clock_id(shard, unsigned(high_water), 0, SECOND) + 1, known, fingerprint)
