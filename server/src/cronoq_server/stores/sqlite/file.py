"""Opens a SQLite file: permissions, file system checks, pragmas and migrations.

Everything here blocks; it runs on a store's own threads.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import stat
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec

from cronoq_server.engine.model import MILLISECOND, SECOND, Duration
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.base import Unavailable, Unusable
from cronoq_server.stores.migrations import INDEXES, MIGRATING, Step, pending
from cronoq_server.stores.sqlite.damage import SQLITE_ERRORS, lenient_text
from cronoq_server.stores.sqlite.new_keys import Connection, NewKeys
from cronoq_server.stores.sqlite.scratch import provide_scratch

log = SafeLogger(__name__)

NETWORK_FILE_SYSTEMS = frozenset(
    {
        *("afs", "beegfs", "ceph", "cifs", "fuse.glusterfs", "fuse.s3fs", "fuse.sshfs"),
        *("glusterfs", "lustre", "ncpfs", "nfs", "nfs4", "smb3", "smbfs"),
    }
)
"""Types of file systems on which SQLite's journal does not work across hosts."""

VERSION_MIN = (3, 35)
"""The first SQLite with RETURNING."""

_MOUNTS = Path("/proc/self/mountinfo")
_PERMANENT_OS_ERRORS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ELOOP, errno.ENAMETOOLONG)
_PERMANENT_ERRORS = (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_READONLY)
_CHECKPOINT_PAGES = 1000
"""A checkpoint delays a commit. With more pages, it outlasts the 100 ms that workers prefetch."""
_SWITCH_RETRY_S = 0.01
_TRUNCATE_WAIT_MS = 50
_JOURNAL_BYTES = 64 * 1024 * 1024
CACHE_BYTES = 64 * 1024 * 1024
_STATEMENTS_CACHED = 256
_PROGRESS_INSTRUCTIONS = 1_000_000
_PROGRESS_S = 5
_VERSION_TABLE = """
CREATE TABLE IF NOT EXISTS cronoq_schema_version (
    version INTEGER PRIMARY KEY, applied_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
)
"""


class SqliteSettings(msgspec.Struct, frozen=True):
    """Where a SQLite store is and how it behaves; durations in nanoseconds.

    Attributes:
        path: The file; created if missing.
        full_sync: Whether every commit waits for the disk.
        busy_timeout: How long a lock of another process is waited for.
        lease_ttl: How long a lease lasts.
        lease_renew: How old a lease gets before it is renewed.
        lock_poll: How often a standby polls.
        shard: The shard whose data this is, or None.
        cache_bytes: The page cache of each connection.
    """

    path: str
    full_sync: bool = True
    busy_timeout: Duration = 5 * SECOND
    lease_ttl: Duration = 10 * SECOND
    lease_renew: Duration = 2 * SECOND
    lock_poll: Duration = 500 * MILLISECOND
    shard: int | None = None
    cache_bytes: int = CACHE_BYTES


def connect(settings: SqliteSettings) -> sqlite3.Connection:
    """Opens the file for writing, and creates it and its tables if necessary.

    Raises:
        Unusable: It must not be used as it is.
        Unavailable, sqlite3.Error: It cannot be opened now.
    """
    path = Path(settings.path)
    _check_library()
    _prepare_file(path)
    try:
        return _open_writer(settings)
    except UnicodeDecodeError as error:
        raise Unusable(f"{path}: {lenient_text(error.object)}") from error
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", None) in _PERMANENT_ERRORS:
            raise Unusable(f"{path}: {error}") from error
        raise


def _open_writer(settings: SqliteSettings) -> sqlite3.Connection:
    path = settings.path
    db = _open(settings, "")
    try:
        check_length(db, Path(path))
        if _switch_to_wal(db, settings) != "wal":
            raise Unusable(f"{path}: this file system does not support SQLite's WAL journal")
        db.execute(f"PRAGMA synchronous = {'FULL' if settings.full_sync else 'NORMAL'}")
        db.execute(f"PRAGMA fullfsync = {'ON' if settings.full_sync else 'OFF'}")  # for macOS
        db.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")
        db.execute(f"PRAGMA journal_size_limit = {_JOURNAL_BYTES}")
        db.execute("PRAGMA secure_delete = ON")  # overwrites deleted rows with zeros
        _migrate(db)
    except (*SQLITE_ERRORS, Unusable):
        db.close()
        raise
    return db


def check_length(db: sqlite3.Connection, path: Path) -> None:
    """Raises `Unusable` if the last page is partial: SQLite would fill it up with zeros."""
    (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
    wal, _ = journal_paths(path)
    with suppress(OSError):
        size = path.stat().st_size
        # A checkpoint may be extending the file, or have failed to: then the log has that page.
        has_log = wal.exists() and wal.stat().st_size > 0
        if size > page_bytes and size % page_bytes and not has_log and path.stat().st_size == size:
            raise Unusable(f"{path} is truncated: copy it again, or restore a backup")


def _switch_to_wal(db: sqlite3.Connection, settings: SqliteSettings) -> str:
    """Returns the journal mode. If two openers switch a new file, SQLite refuses one at once."""
    deadline = time.monotonic() + settings.busy_timeout / SECOND
    while True:
        try:
            return str(db.execute("PRAGMA journal_mode = WAL").fetchone()[0])
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or time.monotonic() >= deadline:
                raise
        time.sleep(_SWITCH_RETRY_S)


def truncate_log(db: sqlite3.Connection, settings: SqliteSettings) -> bool:
    """Checkpoints and empties the write-ahead log; False if a reader or an error prevented it."""
    db.execute(f"PRAGMA busy_timeout = {_TRUNCATE_WAIT_MS}")
    try:
        ((is_busy, _, _),) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    except sqlite3.OperationalError:
        return False
    finally:
        db.execute(f"PRAGMA busy_timeout = {settings.busy_timeout // MILLISECOND}")
    return not is_busy


def connect_reader(settings: SqliteSettings) -> sqlite3.Connection:
    """Opens the file for reading; it has to be there.

    Raises:
        sqlite3.Error: It cannot be opened now.
    """
    db = _open(settings, "?mode=rw")
    db.execute("PRAGMA query_only = ON")
    return db


def _open(settings: SqliteSettings, mode: str) -> sqlite3.Connection:
    db = sqlite3.connect(
        Path(settings.path).absolute().as_uri() + mode,
        timeout=settings.busy_timeout / SECOND,
        isolation_level=None,
        cached_statements=_STATEMENTS_CACHED,
        uri=True,
        factory=Connection,
    )
    db.new_keys = NewKeys()
    db.text_factory = lenient_text
    try:
        db.execute(f"PRAGMA cache_size = -{settings.cache_bytes // 1024}")
        # SQLite would prefer a temporary index on the status of all ends to a group's range of ids.
        db.execute("PRAGMA automatic_index = OFF")
        provide_scratch(db)
    except SQLITE_ERRORS:
        db.close()
        raise
    return db


def journal_paths(path: Path) -> tuple[Path, Path]:
    """The write-ahead log of a database and its index; SQLite follows links to place them."""
    real = os.path.realpath(path)
    return Path(f"{real}-wal"), Path(f"{real}-shm")


def orphan_marker_of(path: Path) -> Path:
    """The file by which a leader notes that its database was deleted; empty, or the log itself."""
    return Path(f"{os.path.realpath(path)}-orphaned")


def is_emptied(path: Path) -> bool:
    """Whether SQLite would take the file for a new database, and delete its log."""
    wal, _ = journal_paths(path)
    try:
        # In this order, since a new database gets its first page before its log does.
        return wal.stat().st_size > 0 and path.stat().st_size <= 1  # SQLite takes one byte for none
    except OSError:
        return False


def refuse_emptied_file(path: Path) -> None:
    """Raises `Unusable` if the file `is_emptied`."""
    if is_emptied(path):
        wal, shm = journal_paths(path)
        raise Unusable(
            f"{path} is empty beside {wal.name}: copy it again, or stop its servers, move "
            f"{wal.name} and {shm.name} away, and restore a backup or start empty"
        )


def refuse_orphaned_log(path: Path) -> None:
    """Raises `Unusable` if the log may be another database's, which would corrupt this one."""
    marker, (wal, shm) = orphan_marker_of(path), journal_paths(path)
    if not marker.exists():
        return
    origin = (
        "holds the last commits of a database that was deleted, replaced or moved to another file "
        f"system while in use: if {path.name} is that database again,"
    )
    if marker.stat().st_size:
        raise Unusable(f"{marker} {origin} rename it to {wal.name}; for any other, delete it")
    if wal.exists():
        raise Unusable(
            f"{wal} {origin} delete {marker.name}; for any other, stop the servers and delete "
            f"{wal.name} and {shm.name} before any program opens it"
        )
    marker.unlink(missing_ok=True)


def _check_library() -> None:
    found = f"this Python uses SQLite {sqlite3.sqlite_version}"
    if sqlite3.sqlite_version_info < VERSION_MIN:
        raise Unusable(f"{found}; {'.'.join(map(str, VERSION_MIN))} or newer is required")
    with closing(sqlite3.connect(":memory:")) as db:
        try:
            db.execute("SELECT json_array()")
        except sqlite3.OperationalError as error:
            raise Unusable(f"{found}, built without the required JSON functions") from error


def _prepare_file(path: Path) -> None:
    """Creates the file if need be, and names problems that SQLite calls "unable to open"."""
    real = Path(os.path.realpath(path))
    try:
        _create(real)
        _check_access(real)
        refuse_emptied_file(real)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise Unusable(f"{real.parent}: no such directory") from error
    except OSError as error:  # too many open files or a full disk may pass
        kind = Unusable if error.errno in _PERMANENT_OS_ERRORS else Unavailable
        raise kind(f"{path}: {error.strerror}") from error


def _create(path: Path) -> None:
    """Creates an empty owner-only file; SQLite gives its journal the same permissions."""
    _refuse_network(path)
    wal, shm = journal_paths(path)
    if wal.exists() and not path.exists():
        # A new database would discard the log, and share locks with a server of the old one.
        raise Unusable(
            f"{path} is missing but its write-ahead log exists: move the file back, or, to "
            f"start empty, stop its servers and delete {wal.name} and {shm.name}"
        )
    refuse_orphaned_log(path)
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))


def _check_access(path: Path) -> None:
    """Opens nothing: closing a descriptor would drop this process's SQLite locks on the file."""
    mode = path.stat().st_mode
    if not stat.S_ISREG(mode):
        what = "a directory" if stat.S_ISDIR(mode) else "a special file"
        raise Unusable(f"{path} is {what}: store.path must name a regular file")
    may = partial(os.access, effective_ids=os.access in os.supports_effective_ids)
    for file in (path, *journal_paths(path)):
        if not file.exists():
            if not may(path.parent, os.W_OK):
                raise Unusable(f"{path.parent} is not writable, and SQLite keeps its journal there")
        elif not may(file, os.R_OK | os.W_OK) and file.exists():  # journals come and go
            raise Unusable(f"{file} is not readable and writable: check its owner, mode and mount")


def _refuse_network(path: Path) -> None:
    kind = file_system_of(path.parent)
    if kind in NETWORK_FILE_SYSTEMS:
        raise Unusable(
            f"{path} is on a network file system ({kind}), where SQLite's journal does not work: "
            "use a local disk, or PostgreSQL"
        )


def warn_of_aliases(path: Path, mounts: Path = _MOUNTS) -> None:
    """Warns if the file has another name, under which SQLite would not find its journal."""
    real, extra = Path(os.path.realpath(path)), {"action": "store_aliased"}
    if real in dict(_mount_points(mounts)):
        log.warning(
            "%s is mounted without its directory, which holds the write-ahead log, so a crash or a "
            "second server can lose acknowledged tasks: stop gracefully, and mount the directory",
            real,
            extra=extra,
        )
    with suppress(OSError):
        if real.stat().st_nlink > 1:
            log.warning(
                "%s has another hard link; a backup or server that uses any name but the leader's "
                "can lose acknowledged tasks: make the other names symbolic links",
                real,
                extra=extra,
            )


def file_system_of(directory: Path, mounts: Path = _MOUNTS) -> str:
    """Returns the type of a directory's file system, or an empty string if unknown."""
    resolved = directory.resolve()
    found, depth = "", -1
    for point, kind in _mount_points(mounts):
        # Of two mounts on one point the later one hides the other.
        if len(point.parts) >= depth and resolved.is_relative_to(point):
            found, depth = kind, len(point.parts)
    return found


def _mount_points(mounts: Path) -> Iterator[tuple[Path, str]]:
    """Each mount point with its file system's type; none if the system does not list them."""
    try:
        # A mount point may hold other line breaks and spaces, which the kernel does not escape.
        lines = os.fsdecode(mounts.read_bytes()).split("\n")
    except OSError:
        return
    for line in filter(None, lines):
        left, _, right = line.partition(" - ")
        yield Path(left.split(" ")[4].replace("\\040", " ")), right.partition(" ")[0]


def _migrate(db: sqlite3.Connection) -> None:
    """Migrates the tables to the current schema version, one process at a time."""
    db.execute("BEGIN IMMEDIATE")
    try:
        db.execute(_VERSION_TABLE)
        version = schema_version(db)
        steps = pending("sqlite", version)
        for step in steps:
            if version:
                log.info("migrating the store to format %d", step.version, extra=MIGRATING)
            _apply(db, step)
        for name, columns in INDEXES.items():
            db.execute(f"CREATE INDEX IF NOT EXISTS {name} ON {columns}")
        db.execute("COMMIT")
    except (*SQLITE_ERRORS, Unusable):
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise
    if version and steps:
        log.info("the store has format %d", steps[-1].version, extra=MIGRATING)


def _apply(db: sqlite3.Connection, step: Step) -> None:
    """Runs a step, and logs progress while it takes long: an index reads its whole table."""
    parts = statements(step.statements)
    logged_at = time.monotonic()

    def report(number: int) -> None:
        nonlocal logged_at
        if time.monotonic() - logged_at >= _PROGRESS_S:
            logged_at = time.monotonic()
            log.info("still migrating: statement %d of %d", number, len(parts), extra=MIGRATING)

    for number, statement in enumerate(parts, 1):
        db.set_progress_handler(partial(report, number), _PROGRESS_INSTRUCTIONS)
        db.execute(statement)
    db.set_progress_handler(None, 0)
    # With milliseconds, since the first step's time tells stores apart; see outbox/pins.py.
    db.execute(
        "INSERT INTO cronoq_schema_version VALUES (?, strftime('%Y-%m-%d %H:%M:%f'))",
        (step.version,),
    )


def schema_version(db: sqlite3.Connection) -> int:
    """The version of the tables; 0 when there are none yet.

    Raises:
        Unusable: It is newer than this build's.
    """
    (version,) = db.execute("SELECT max(version) FROM cronoq_schema_version").fetchone()
    pending("sqlite", version or 0)
    return version or 0


def statements(script: str) -> list[str]:
    """The single statements of a script."""
    found: list[str] = []
    rest = ""
    for line in script.splitlines(keepends=True):
        rest += line
        if sqlite3.complete_statement(rest):
            found.append(rest)
            rest = ""
    assert not rest.strip(), rest
    return found
