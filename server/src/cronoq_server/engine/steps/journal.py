"""What the engine keeps of a task's journal: counts, open waits and unread signals.

Contents are only in the store. Rows are appended and never changed: a wait has one when it opens
and one when it ends, and a redrive adds a marker. Only a restart begins again at row 1.
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from cronoq_server.engine.model import EngineSettings, EntryKind
from cronoq_server.engine.mutations import Ending, JournalEntry, JournalState, OpenWait, Unhandled

JOURNAL_PROTOCOL = 5
"""First protocol version whose workers read journals."""

EXTENDED_PROTOCOL = 6
"""First protocol version with step retries, `first`, compensation and restarts."""

REPLAY_FILL_PROTOCOL = 8
"""First protocol version whose workers hide the journal's fill during a replay."""

CHANGES_PROTOCOL = 8
"""First protocol version whose workers give back a task with a change that their code lacks."""

MESSAGE_COUNTED = 8192
"""Characters of a message that count. 0.5.1 kept no more, and its workflows must still fit."""

WARN_PERCENT = 80
"""A journal this full is logged."""

UNREADABLE = "the store can't read this task's journal"


class Journal(msgspec.Struct, gc=False, eq=False):
    """The journal of a live task. `JournalState` describes the attributes that are stored.

    Attributes:
        has_handler_rows: Stored as `used`.
        last_failure_place: Stored as `place`.
        suspended: Whether the task is suspended.
        warned: Whether this leader has logged that it is nearly full.
        overfull: Whether the result of a subtask took it past its size limit.
        reading: Number of the read of its rows that is under way; 0 = none.
        late_signals: The rows that were appended since that read was requested.
        registered: The compensations still to run, in order of registration; None until read.
        deadlock: Why its compensations fail rather than wait for their turn; empty = they wait.
        awaits_newer_worker: The last attempt that outdated code gave back, and the mono instant
            from which on that fails the task.
        began_in: The attempt that wrote the oldest entry that going back has left; None until one
            does, 0 if it has not gone back. Each restart records it, since it erases that entry.
            A new leader starts at 0: it has none of the live output that this divides.
    """

    rows: int = 0
    size: int = 0
    has_handler_rows: bool = False
    waits: dict[str, OpenWait] = {}
    unread: tuple[tuple[int, str, bytes], ...] = ()
    signal_ids: tuple[bytes, ...] = ()
    unhandled: Unhandled | None = Unhandled()
    progressed: bool = False
    last_failure_place: str = ""
    generation: int = 0
    extended: bool = False
    first: str = ""
    restarting: bool = False
    compensations: int = 0
    ending: Ending | None = None
    position: int | None = None
    dormant: bool = False
    lost: bool = False
    forgotten: tuple[int, int] | None = None
    suspended: bool = False
    woke: bool = False
    warned: bool = False
    overfull: bool = False
    reading: int = 0
    late_signals: tuple[JournalEntry, ...] = ()
    registered: list[JournalEntry] | None = None
    deadlock: str = ""
    tried: tuple[str, ...] = ()
    has_change: bool = False
    has_id_keys: bool = False
    awaits_newer_worker: tuple[int, int] | None = None
    priority: int = 0
    not_before: int | None = None
    earlier_end: Ending | None = None
    joined: int = 0
    unread_sizes: tuple[int, ...] = ()
    began_in: int | None = 0

    @classmethod
    def restored(cls, stored: JournalState) -> Journal:
        """The journal of a recovered task, before `State.use_journal` has been called for it."""
        return cls(
            stored.rows,
            stored.size,
            waits={wait.name: wait for wait in stored.waits},
            unread=stored.unread,
            signal_ids=stored.signal_ids,
            unhandled=Unhandled() if stored.ending is None else stored.unhandled,
            progressed=stored.progressed,
            last_failure_place=stored.place,
            generation=stored.generation,
            first=stored.first,
            restarting=stored.restarting,
            compensations=stored.compensations,
            ending=stored.ending,
            tried=stored.tried,
            has_change=stored.has_change,
            has_id_keys=stored.has_id_keys,
            position=stored.position,
            dormant=stored.dormant,
            lost=stored.lost,
            forgotten=stored.forgotten,
            priority=stored.priority,
            not_before=stored.not_before,
            earlier_end=stored.earlier_end,
            joined=stored.joined,
            unread_sizes=stored.unread_sizes or (0,) * len(stored.unread),
            woke=stored.woke,
        )

    def stored(self, started: bool, deferred: bool = False) -> JournalState:
        """What is written with its task."""
        return JournalState(
            rows=self.rows,
            size=self.size,
            used=self.has_handler_rows,
            started=started,
            waits=tuple(self.waits.values()),
            unread=self.unread,
            signal_ids=self.signal_ids,
            unhandled=self.unhandled,
            progressed=self.progressed,
            place=self.last_failure_place,
            generation=self.generation,
            extended=self.extended,
            first=self.first,
            restarting=self.restarting,
            compensations=self.compensations,
            ending=self.ending,
            tried=self.tried,
            has_change=self.has_change,
            has_id_keys=self.has_id_keys,
            position=self.position,
            deferred=deferred,
            dormant=self.dormant,
            lost=self.lost,
            forgotten=self.forgotten,
            priority=self.priority,
            not_before=self.not_before,
            earlier_end=self.earlier_end,
            joined=self.joined,
            unread_sizes=self.unread_sizes,
            woke=self.woke,
        )

    @property
    def handler_rows(self) -> int:
        """Its rows without unread signals, which a handler neither loads nor frees by a restart."""
        return self.rows - len(self.unread)

    @property
    def handler_size(self) -> int:
        """The bytes of those rows."""
        return self.size - sum(self.unread_sizes)

    def fill_for(self, protocol: int) -> tuple[int, int]:
        """The rows and bytes that a lease states.

        An older worker restarts in mid-replay if a wait takes the fill past its handler's
        threshold. Unread signals count for it, so that receiving a backlog adds no bytes.
        """
        if protocol < REPLAY_FILL_PROTOCOL:
            rows, size = self.rows, self.size
        else:
            rows, size = self.handler_rows, self.handler_size
        # A redrive from the start leaves one row: its marker, or a restart, which is `extended`.
        # After a marker there is nothing to replay, and no live output to continue.
        is_cleared = self.generation > 0 and self.handler_rows == 1 and not self.extended
        return (rows if self.has_handler_rows and not is_cleared else 0), size

    def note_entry(self, attempt: int) -> None:
        """Notes that the handler writes an entry in this attempt."""
        if self.began_in is None:
            self.began_in = attempt

    def add_unread(self, name: str, digest: bytes, size: int) -> None:
        """Notes that its last row is a signal which no receive has taken."""
        self.unread += ((self.rows, name, digest),)
        self.unread_sizes += (size,)

    def remove_unread(self, row: int) -> None:
        """Notes that a receive has taken the signal in this row."""
        index = next(index for index, each in enumerate(self.unread) if each[0] == row)
        self.unread = self.unread[:index] + self.unread[index + 1 :]
        self.unread_sizes = self.unread_sizes[:index] + self.unread_sizes[index + 1 :]

    def limit_passed(self, settings: EngineSettings, rows: int, size: int) -> str:
        """Which limit so many more rows and bytes would pass; empty if none.

        The rows that open waits and registered compensations will write count already. Unread
        signals do not, or their senders could fail the task.
        """
        reserved = len(self.waits) + 2 * self.compensations
        if self.handler_rows + reserved + rows > settings.max_journal_rows:
            return f"the journal would pass max_journal_rows ({settings.max_journal_rows})"
        return self.size_passed(settings, size)

    def size_passed(self, settings: EngineSettings, size: int) -> str:
        """As `limit_passed`, for bytes alone."""
        if self.handler_size + size > settings.max_journal_bytes:
            return f"the journal would pass max_journal_bytes ({settings.max_journal_bytes})"
        return ""

    def is_nearly_full(self, settings: EngineSettings) -> bool:
        """Whether rows or bytes have reached `WARN_PERCENT` of their limit."""
        return (
            100 * self.handler_rows >= WARN_PERCENT * settings.max_journal_rows
            or 100 * self.handler_size >= WARN_PERCENT * settings.max_journal_bytes
        )


def no_room(settings: EngineSettings, journal: Journal | None, rows: int, size: int) -> str:
    """Why a task cannot write so many more rows and bytes; empty if it can."""
    if not settings.store_journals:
        return "unsupported: this server's store keeps no journals"
    return (journal or Journal()).limit_passed(settings, rows, size)


def size_of(entry: JournalEntry) -> int:
    """What a row counts against `max_journal_bytes`; names are bounded by the number of rows."""
    message = min(len(entry.message), MESSAGE_COUNTED)
    size = len(entry.content) + message + (entry.failure.size if entry.failure else 0)
    return size if entry.spec is None else size + len(entry.spec.payload)


def signal_digest(signal_id: str) -> bytes:
    """A signal id as it is remembered: short, since it is written with every change of its task."""
    return blake2b(signal_id.encode(errors="surrogatepass"), digest_size=8).digest()


def kind_of(wait: OpenWait) -> EntryKind:
    """The kind of a wait's entry."""
    if wait.subtask:
        return EntryKind.COMPENSATION if wait.compensates else EntryKind.SUBTASK
    return EntryKind.RECEIVE if wait.signal else EntryKind.SLEEP
