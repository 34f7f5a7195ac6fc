"""The state machine of a worker session: leases, reports and receipts, without IO.

Rules WP-01 … of docs/internals/worker-protocol.md, cited below. A session outlives its streams:
reports keep their numbers and are kept until their receipt, leases are named in every resume.
Messages in, messages out: `write` is whatever puts a message on the present stream, in order.

Called from the thread that reads the stream, the timer thread and the handlers' loop, so every
method takes the lock; none waits for anything else.
"""

from __future__ import annotations

import collections
import math
import os
import threading
from collections.abc import Callable, Iterable, Sequence

from cronoq._proto import needs, workers_pb2
from cronoq._safe_logger import SafeLogger
from cronoq.feeds._writer import FeedSender
from cronoq.options import MESSAGE_ROOM
from cronoq.steps._journal import WORKFLOWS_SINCE, JournalLimits
from cronoq.steps._lease import PROGRESS_BYTES_MAX, Stop
from cronoq.steps._running import RunningAttempt, from_columns
from cronoq.transport._convert import SEQUENCES_SINCE
from cronoq.transport._reported import (
    FAILURE_INFO_SINCE,
    Cancelled,
    Failed,
    Nacked,
    Outcome,
    StepRecord,
    Suspension,
    after_abort,
    needs_workflows,
)
from cronoq.transport._versions import too_old

from ._cuts import (
    SMALL_REPORT_BYTES,
    STALLS_BEFORE_FAILING,
    STALLS_BEFORE_REPACKING,
    Stalls,
    undelivered_message,
)
from ._reports import (
    REPORTS_PER_MESSAGE,
    SHARED_BYTES_MAX,
    Report,
    as_single,
    has_failure_info,
    pack,
    size_of,
    split,
    within_limit,
)
from ._waiting import WaitingLeases

logger = SafeLogger("cronoq.worker")

PROTOCOL_VERSION = 8
RECEIPTS_SINCE = 4  # Older servers know no batches, receipts or resume.
IDLE_BEATS_SINCE = 8
LOST_REPORTS_SINCE = 8  # Older servers charge the attempts that a closed session leaves unreported.
PROPOSED_TOKEN_BYTES = 16
LEASE_TTL_S = 30.0  # What a server that names none means.
BEATS_PER_TTL = 3
PROGRESS_EVERY_S = 1.0
RECENT_MAX = 4096
REPORT_SIZE_MIN = 256 * 1024
REPORT_WINDOW = 4  # Messages without a receipt at which further reports are held.
REPORT_HOLD_MAX_S = 0.25
# How long a report may wait for others while enough prefetched leases keep the slots busy.
REPORT_LINGER_S = 0.005
LINGER_RESERVE = 16  # A shorter queue is needed in full to bridge the round trip.
# What one lease takes in a heartbeat, at most, and the progress of one beside its data.
LEASE_ROOM = 10
PROGRESS_ROOM = 64
STOPPING = "worker is stopping"
NO_SLOT = "no slot became free in time"

Write = Callable[[workers_pb2.WorkerMessage], None]
Reported = tuple[RunningAttempt, Outcome | StepRecord]
DETACH_AFTER_S = 1.0  # Short attempts are spared the copy.


class Received:
    """What one message of the server means for the worker."""

    __slots__ = ("begun", "durable", "has_waiting", "is_short_lived", "shutdown", "stopped")

    def __init__(self) -> None:
        self.begun: list[RunningAttempt] = []
        self.durable: list[StepRecord] = []
        self.has_waiting = False  # Leases wait for `take_waiting`, and none did before.
        self.is_short_lived = False  # Some lease wants heartbeats earlier than they were due.
        self.stopped: list[RunningAttempt] = []
        self.shutdown: workers_pb2.Shutdown | None = None


class WorkerSession:
    """One worker's session over all its streams."""

    def __init__(self, register: workers_pb2.Register, max_message_bytes: int) -> None:
        self._register = register
        self._lock = threading.Lock()
        self._write: Write | None = None
        self._token = b""
        self._proposed_token = os.urandom(PROPOSED_TOKEN_BYTES)
        self._openings = 0
        self._version = PROTOCOL_VERSION
        self._has_warned_of_codes = False
        self._ttl = LEASE_TTL_S
        self._report_ttl = LEASE_TTL_S  # the shortest TTL since the registration
        self._max_message_bytes = max_message_bytes
        self._runs: dict[int, RunningAttempt] = {}
        self._waiting = WaitingLeases(register.prefetch)  # They are among the runs too.
        self._recent: collections.deque[int] = collections.deque(maxlen=RECENT_MAX)
        self._sent: dict[int, list[Report]] = {}  # Without receipt, by number of the message.
        self._final_progress: dict[int, tuple[bytes, float | None]] = {}  # Of their leases.
        self._held: list[Reported] = []
        self._linger_until = 0.0
        self._has_columns = False
        self._announce_above_bytes = 0
        self.feeds = FeedSender()
        self._report_number = 0
        self._confirmed_number = 0
        self._last_lease = 0
        self._beat_number = 0
        self._beats: collections.deque[tuple[int, float]] = collections.deque()
        self._beat_at = 0.0
        self._stated_from = 0.0  # The last heartbeat that was not left out as needless.
        self._named_last = False
        self._confirmed_at = 0.0
        self._opened_at = 0.0
        self._is_draining = False
        self._slots = self._opening_slots = register.slots
        self.granted = 0
        self.journal_limits = JournalLimits()
        self.is_registered = False
        self.is_serving = False
        self.saw_not_leader = self.saw_shutdown = False
        self._stalls = Stalls()
        self.has_progress = False

    @property
    def protocol_version(self) -> int:
        """The version that both sides speak."""
        return self._version

    @property
    def max_output_bytes(self) -> int:
        """The most that one report may carry."""
        return self._max_message_bytes - MESSAGE_ROOM

    @property
    def has_waiting(self) -> bool:
        """Whether a prefetched lease waits for a slot."""
        return len(self._waiting) > 0

    @property
    def is_prefetching(self) -> bool:
        """Whether leases come through `take_waiting`, and not as `Received.begun`."""
        return self._waiting.is_enabled

    def ttl_of(self, lease: int) -> float:
        """The TTL of a lease in seconds; 0 once it is reported or lost."""
        run = self._runs.get(lease)
        return 0.0 if run is None else run.ttl

    def holds(self, run: RunningAttempt) -> bool:
        """Whether a run is neither reported nor lost."""
        return self._runs.get(run.lease) is run

    # --- the stream -----------------------------------------------------------------------------

    def opening(self, now: float) -> workers_pb2.WorkerMessage:
        """Returns the first message of a new stream (WP-01, WP-30)."""
        with self._lock:
            message = workers_pb2.WorkerMessage(register=self._register)
            # The server fills these at once, before a SetSlots could correct them.
            message.register.slots = self._opening_slots = 0 if self._is_draining else self._slots
            self._openings += 1
            if self._proposed_token:
                proposal = message.register.proposal
                proposal.session_token, proposal.number = self._proposed_token, self._openings
            elif self._token:
                resume = message.register.resume
                resume.session_token, resume.number = self._token, self._openings
                resume.leases.extend(self._runs)
                resume.leases.extend(lease for lease, _, _ in self._unconfirmed_ends())
            self._opened_at = now
            self.saw_not_leader = self.saw_shutdown = False
            return message

    def registered(
        self, answer: workers_pb2.Registered, write: Write, now: float
    ) -> list[RunningAttempt]:
        """Takes the server's acceptance and returns the runs that it did not adopt."""
        with self._lock:
            self._version = answer.protocol_version or 1
            if not answer.sequences:
                self._version = min(self._version, SEQUENCES_SINCE - 1)
            self._token, self._proposed_token = answer.session_token, b""
            self._ttl = answer.lease_ttl_s if answer.HasField("lease_ttl_s") else LEASE_TTL_S
            self._report_ttl = self._ttl
            if answer.max_message_bytes:
                self._max_message_bytes = answer.max_message_bytes
            self.granted = answer.slots
            self._waiting.registered(answer.prefetch)
            if answer.max_journal_rows and answer.max_journal_bytes:
                self.journal_limits = JournalLimits(
                    answer.max_journal_rows, answer.max_journal_bytes
                )
            self._has_columns = answer.columns
            self._announce_above_bytes = answer.announce_above_bytes
            self._write = write
            self._confirmed_at = self._opened_at
            self._beat_at = self._stated_from = now
            self._beats.clear()
            self.is_registered = True
            self.is_serving = not self._is_draining
            head = next((number for number in self._sent if number > answer.reports_seen), None)
            self._stalls.note(head, has_unread_feeds=self.feeds.has_unread_resend)
            is_stalled = self._stalls.count >= STALLS_BEFORE_REPACKING
            self.feeds.connected(write, answer.feeds, resend=not is_stalled)
            lost = self._lose_unadopted(set(answer.adopted))
            if not answer.adopted and not answer.reports_seen:
                self._begin_anew()
            if is_stalled and head is not None and head in self._sent:
                lost += self._shrink_unread(head)
            self._resend_progress(answer.adopted, write, now)
            self._send_again(answer.reports_seen)
            if self._is_draining:
                self._put_slots(0)
            elif self._slots != self._opening_slots:
                self._put_slots(self._slots)
            if not self._waiting.is_enabled:
                self._give_back("the server does not prefetch")
            return lost

    def _lose_unadopted(self, adopted: set[int]) -> list[RunningAttempt]:
        """WP-32: drops the leases that were not adopted; returns those still running."""
        # An older server would skip or misread their records, and confirm them all the same.
        adopted -= {
            lease
            for lease, run in self._runs.items()
            if run.journal is not None and run.journal.version_needed > self._version
        }
        lost = [run for lease, run in self._runs.items() if lease not in adopted]
        running = [run for run in lost if not self._waiting.discard(run) and run.stop is None]
        for run in lost:
            run.interrupt(Stop.LOST)
            # A restarted server may reuse its id.
            del self._runs[run.lease]
            if run.feeds is not None:
                run.feeds.close()
        self.feeds.flush()
        return running

    def _begin_anew(self) -> None:
        """WP-34: the server may have restarted, so earlier lease ids mean nothing."""
        if self._confirmed_number:
            # It has: what it confirmed is gone, and with it every lease of these reports.
            self._sent.clear()
            self._confirmed_number = 0
        self._final_progress.clear()
        self._recent.clear()
        self._last_lease = 0

    def _shrink_unread(self, head: int) -> list[RunningAttempt]:
        """WP-36: makes the unread messages small; returns the runs whose step was given up."""
        unread = [self._sent.pop(number) for number in list(self._sent) if number >= head]
        lost: list[RunningAttempt] = []
        size = size_of(unread[0][0][2])
        is_oversized = len(unread[0]) == 1 and size > SMALL_REPORT_BYTES
        if is_oversized and self._stalls.count >= STALLS_BEFORE_FAILING:
            self._stalls.reset()
            for reports in unread:
                reports[:] = [
                    one if size_of(one[2]) < size else self._give_up(one, lost) for one in reports
                ]
        parts = (part for reports in unread for part in split(reports, SMALL_REPORT_BYTES))
        self._sent.update(enumerate(parts, head))
        self._report_number = max(self._sent)
        return lost

    def _give_up(self, report: Report, lost: list[RunningAttempt]) -> Report:
        lease, task_id, outcome = report
        message = undelivered_message(size_of(outcome))
        logger.error("task %d failed: %s", task_id, message)
        if (run := self._runs.pop(lease, None)) is not None:
            run.interrupt(Stop.LOST, message)
            if run.feeds is not None:
                run.feeds.close()
            lost.append(run)
        return lease, task_id, Failed(message, permanent=True)

    def _resend_progress(self, adopted: Sequence[int], write: Write, now: float) -> None:
        """WP-25: sends the progress that a broken stream or a former leader may have lost."""
        if self._stalls.count:
            return
        latest = self._final_progress | {lease: run.progress for lease, run in self._runs.items()}
        updates = [(lease, progress) for lease in adopted if (progress := latest.get(lease))]
        room = self._room - len(adopted) * LEASE_ROOM
        count = max(1, room // (PROGRESS_BYTES_MAX + PROGRESS_ROOM))
        for start in range(0, len(updates), count):
            self._beat_number += 1
            beat = workers_pb2.Heartbeats(
                leases=adopted, number=self._beat_number, last_lease=self._last_lease
            )
            for lease, (data, fraction) in updates[start : start + count]:
                beat.progress.add(lease=lease, progress={"data": data, "fraction": fraction})
            self._beats.append((self._beat_number, now))
            write(workers_pb2.WorkerMessage(heartbeats=beat))

    def _send_again(self, seen: int) -> None:
        """WP-33: resends what the server has not read; the server detects stale reports."""
        if self._version < RECEIPTS_SINCE:
            self._sent.clear()
            return
        for number, sent in self._sent.items():
            if number > seen:
                self._warn_of_lost_codes(sent)
                if self._version < PROTOCOL_VERSION:
                    sent[:] = [_for_older_server(report, self._version) for report in sent]
                self._write_reports(number, sent)

    def _write_reports(self, number: int, reports: Sequence[Report]) -> None:
        """WP-29: a large message follows its announcement."""
        assert self._write is not None
        message = pack(number, reports, columns=self._has_columns)
        if self._announce_above_bytes and (size := message.ByteSize()) > self._announce_above_bytes:
            self._write(workers_pb2.WorkerMessage(next_message_bytes=size))
        self._write(message)

    def broken(self) -> None:
        """The stream is gone: nothing is written until the next `registered`."""
        with self._lock:
            self._write = None
            self.feeds.broken()
            if self.saw_shutdown:
                self._stalls.reset()
            self._flush()
            self.is_registered = False
            self.is_serving = False

    def receive(self, message: workers_pb2.ServerMessage, now: float) -> Received:
        """Takes one message of the server."""
        received = Received()
        with self._lock:
            match message.WhichOneof("message"):
                case "lease_columns":
                    self._begin(from_columns(message.lease_columns, now, self._ttl), received)
                case "leases":
                    leases = message.leases.leases
                    self._begin([RunningAttempt(one, now, self._ttl) for one in leases], received)
                case "receipt":
                    self._confirm(message.receipt, received)
                    self._flush_unless_ahead(now)
                case "lease":
                    self._begin([RunningAttempt(message.lease, now, self._ttl)], received)
                case "aborts":
                    self._abort(message.aborts.aborts, received)
                case "abort":
                    self._abort((message.abort,), received)
                case "shutdown":
                    received.shutdown = message.shutdown
                    self.saw_not_leader = message.shutdown.not_leader
                    self.saw_shutdown = True
                    self.is_serving = False
                case _:
                    pass  # A newer server's message: not for us.
            if message.HasField("attached_receipt"):
                self._confirm(message.attached_receipt, received)
                self._flush_unless_ahead(now)
        return received

    def _begin(self, arrived: list[RunningAttempt], received: Received) -> None:
        late: list[Reported] = []
        runs, ttl = self._runs, self._ttl
        recent: set[int] | None = None
        for run in arrived:
            lease = run.lease
            if lease > self._last_lease:
                self._last_lease = lease
            else:
                recent = recent or set(self._recent)
                if lease in runs or lease in recent:
                    continue  # WP-12
            runs[lease] = run
            if run.ttl < ttl:
                received.is_short_lived = True
                self._report_ttl = min(self._report_ttl, run.ttl)
            if self._is_draining:
                late.append((run, self.unstarted(STOPPING)))  # WP-41
            else:
                received.begun.append(run)
        if late:
            self._report(late)
        elif self._waiting.is_enabled:
            received.has_waiting = not self._waiting
            self._waiting.add(received.begun)
            received.begun = []

    def _abort(self, aborts: Iterable[workers_pb2.Abort], received: Received) -> None:
        dropped: list[Reported] = []
        for abort in aborts:
            run = self._runs.get(abort.lease)
            if run is None or run.stop is Stop.ABORTED:
                continue  # WP-15
            run.interrupt(Stop.ABORTED, abort.reason)
            if self._waiting.discard(run):
                dropped.append((run, Cancelled("")))  # WP-104
            else:
                received.stopped.append(run)
        if dropped:
            self._held += dropped
            self._flush()

    def _confirm(self, receipt: workers_pb2.Receipt, received: Received) -> None:
        """WP-22: reports are durable, and this heartbeat was read."""
        self._confirmed_number = max(self._confirmed_number, receipt.reports)
        sent = self._sent
        while sent:
            number = next(iter(sent))  # Few entries: each is a message, not a task.
            if number > receipt.reports:
                break
            if self._final_progress:
                for lease, _, one in sent[number]:
                    if type(one) is not StepRecord:
                        self._final_progress.pop(lease, None)
            received.durable += [one for _, _, one in sent.pop(number) if type(one) is StepRecord]
        if receipt.feeds or receipt.feeds_read:
            self.feeds.confirm(receipt)
        beats = self._beats
        renewed_at = self._opened_at + receipt.renewed_ms / 1000
        while beats and (beats[0][0] <= receipt.heartbeats or beats[0][1] < renewed_at):
            self._confirmed_at = max(self._confirmed_at, beats.popleft()[1])

    # --- waiting leases -------------------------------------------------------------------------

    def take_waiting(
        self, count: int, now: float, accepts: Callable[[RunningAttempt], bool] | None = None
    ) -> list[RunningAttempt]:
        """WP-101: returns leases for `count` free slots; none unless it `accepts` the first."""
        with self._lock:
            if (first := self._waiting.first) is None:
                return []
            # The timer thread is late if a handler has held the GIL, or the process was paused.
            if now >= self._waiting.due_at:
                self._give_back(NO_SLOT)
                return []
            if accepts is not None and not accepts(first):
                return []
            runs = self._waiting.take(count)
            # The held reports start these timeouts, and a handler may block the linger's timer.
            if self._held and any(run.message.HasField("timeout_s") for run in runs):
                self._linger_until = 0.0
                self._flush_unless_ahead(now)
            return runs

    def unstarted(self, reason: str) -> Nacked:
        """Returns the outcome of a lease that the worker will not start."""
        return Nacked(reason, unstarted=True)

    def _give_back(self, reason: str) -> None:
        """WP-102, WP-103: returns every waiting lease, after the reports that are held."""
        if self._waiting:
            outcome = Nacked(reason, unstarted=True)
            self._held += [(run, outcome) for run in self._waiting.take(len(self._waiting))]
            self._flush()

    # --- reports --------------------------------------------------------------------------------

    def report(self, ended: Sequence[Reported], now: float) -> bool:
        """Reports how runs ended, in as few messages as fit (WP-20, WP-21).

        Returns:
            Whether reports are held, so that `flush` is due within `REPORT_HOLD_MAX_S`. With
            prefetch, `end_linger` is due too, within `REPORT_LINGER_S`.
        """
        with self._lock:
            # WP-25: the last progress goes out before the report, in as many beats as it takes.
            while self._can_send_batches and (with_progress := self._with_new_progress(ended)):
                self._beat(now, with_progress)
            if self._waiting.is_enabled:
                self._note_linger(ended, now)
            self._held += ended
            self._flush_unless_ahead(now)
            return bool(self._held)

    def flush(self) -> None:
        """Sends the reports that are held."""
        with self._lock:
            self._flush()

    def end_linger(self) -> None:
        """Sends the reports that are held only to gather more."""
        with self._lock:
            self._linger_until = 0.0
            self._flush_unless_ahead(0.0)

    def _note_linger(self, ended: Sequence[Reported], now: float) -> None:
        if not self._held:
            self._linger_until = now + REPORT_LINGER_S
        # A step's handler waits for the receipt. A timeout runs until the server has the report,
        # which the next handler could delay by blocking the event loop.
        if any(type(one) is StepRecord or run.message.HasField("timeout_s") for run, one in ended):
            self._linger_until = 0.0

    def _flush_unless_ahead(self, now: float) -> None:
        """WP-27: a server that is behind gets fewer, larger messages.

        A message costs both sides as much as dozens of reports. So reports also linger while most
        prefetched leases are still waiting, which bridge the time until the server sends more.
        """
        is_ahead = (
            len(self._sent) >= REPORT_WINDOW and self._can_send_batches and not self._is_draining
        )
        lingers = now < self._linger_until and (
            len(self._waiting) > LINGER_RESERVE + 2 * len(self._held)
        )
        if not (is_ahead or lingers) or len(self._held) >= REPORTS_PER_MESSAGE:
            self._flush()

    def _flush(self) -> None:
        if self._held:
            held, self._held = self._held, []
            self._report(held)

    @property
    def _can_send_batches(self) -> bool:
        return self._write is not None and self._version >= RECEIPTS_SINCE

    def _with_new_progress(self, ended: Sequence[Reported]) -> list[RunningAttempt]:
        """The ending attempts that have unsent progress."""
        runs = self._runs
        return [run for run, _ in ended if run.progress_is_new and runs.get(run.lease) is run]

    def _report(self, ended: Sequence[Reported]) -> None:
        reports: list[Report] = []
        runs, limit = self._runs, self.max_output_bytes
        remember, aborted = self._recent.append, Stop.ABORTED
        for run, outcome in ended:
            lease = run.lease
            if runs.get(lease) is not run:
                if type(outcome) is StepRecord and run.stop is None:
                    run.interrupt(Stop.LOST)  # A step that began after its attempt gets no receipt.
                continue  # Lost, or reported already by a stop that could not wait for it.
            if isinstance(outcome, StepRecord):
                if run.stop is not aborted:
                    outcome.siblings = tuple(outcome.siblings)  # A measured report must not grow.
                    reports.append((lease, run.task_id, outcome))
                    if run.feeds is not None:
                        run.feeds.hurry()
                continue
            del runs[lease]
            remember(lease)
            if run.progress is not None and self._version >= RECEIPTS_SINCE:
                self._final_progress[lease] = run.progress
            if run.feeds is not None:
                run.feeds.close()
            if run.stop is aborted:
                outcome = after_abort(outcome)
            reports.append((lease, run.task_id, within_limit(run, outcome, limit)))
        self.feeds.flush()
        for part in split(reports, min(self._room, SHARED_BYTES_MAX)):
            self._put_reports(part)

    @property
    def _room(self) -> int:
        """What a message of many parts may take."""
        return max(REPORT_SIZE_MIN, self._max_message_bytes) - MESSAGE_ROOM // 2

    def _put_reports(self, reports: list[Report]) -> None:
        self._warn_of_lost_codes(reports)
        if self._version < RECEIPTS_SINCE:
            if self._write is not None:
                for report in pack(0, reports, columns=False).reports.reports:
                    self._write(as_single(report))
            return  # Forgotten once written: an old server cannot resume.
        self._report_number += 1
        self._sent[self._report_number] = reports
        if self._write is not None:
            self._write_reports(self._report_number, reports)

    def _warn_of_lost_codes(self, reports: list[Report]) -> None:
        """WP-93: the failure itself must still be reported."""
        is_due = self._version < FAILURE_INFO_SINCE and not self._has_warned_of_codes
        if is_due and any(map(has_failure_info, reports)):
            self._has_warned_of_codes = True
            logger.warning(
                "this server drops the codes and details of failures; they need protocol %d",
                FAILURE_INFO_SINCE,
            )

    def _unconfirmed_ends(self) -> list[Report]:
        sent = self._sent.values()
        return [one for reports in sent for one in reports if type(one[2]) is not StepRecord]

    # --- time -----------------------------------------------------------------------------------

    def next_tick(self, now: float) -> float:
        """Returns when `tick` is to be called next."""
        with self._lock:
            due = min(self._beat_at + self._interval(), self._stated_due())
            if self.has_progress and self.is_registered:
                due = min(due, self._beat_at + PROGRESS_EVERY_S)
            return max(min(due, self._next_expiry()), now)

    def next_expiry(self) -> float:
        """When the first lease runs out whose handler was not asked to stop; infinite if none."""
        with self._lock:
            return self._next_expiry()

    def _next_expiry(self) -> float:
        expiries = (self._expires_at(run) for run in self._runs.values() if run.stop is None)
        return min(min(expiries, default=math.inf), self._waiting.due_at)

    def tick(self, now: float) -> list[RunningAttempt]:
        """Sends the heartbeat that is due and returns the runs whose lease ran out (WP-24)."""
        with self._lock:
            if self._waiting.due_at <= now or any(
                self._expires_at(run) <= now for run in self._waiting
            ):
                self._give_back(NO_SLOT)
            self._flush_unless_ahead(now)  # A handler may block the loop that ends a linger.
            expired = [
                run
                for run in self._runs.values()
                if run.stop is None and self._expires_at(run) <= now
            ]
            for run in expired:
                run.interrupt(Stop.EXPIRED)
            due = min(self._beat_at + self._interval(), self._stated_due())
            if self.has_progress:
                due = min(due, self._beat_at + PROGRESS_EVERY_S)
            if due <= now:
                self._beat(now)
            return expired

    def _interval(self) -> float:
        ttl = self._ttl
        for run in self._runs.values():
            if run.ttl < ttl:
                ttl = run.ttl
        return ttl / BEATS_PER_TTL

    def _stated_due(self) -> float:
        """When the server expects a heartbeat also of an idle worker; infinite if never."""
        if self._version < IDLE_BEATS_SINCE or not self._register.heartbeat_ms:
            return math.inf
        return self._stated_from + self._register.heartbeat_ms / 1000

    def time_left(self, now: float) -> float:
        """RR-03: the time left to reconnect without losing a lease; infinite if none is held."""
        if self.is_settled:
            return math.inf
        with self._lock:
            left = [self._expires_at(run) - now for run in self._runs.values()]
            # The server awaits a report for a TTL, of which an outage may take two thirds.
            return min([self._report_ttl / BEATS_PER_TTL, *(each for each in left if each > 0)])

    def _expires_at(self, run: RunningAttempt) -> float:
        # Our clock alone: the server granted no more than this.
        return max(run.arrived_at, self._confirmed_at) + run.ttl

    def _beat(self, now: float, first: Sequence[RunningAttempt] = ()) -> None:
        """WP-23: one message names every lease that runs; the progress of some goes first."""
        self._beat_at = now
        write = self._write
        if write is None:
            self._stated_from = now
            return
        named = list(self._runs.values())
        for run in named:
            if not run.is_detached and now - run.arrived_at > DETACH_AFTER_S:
                run.detach()
        if self._version < RECEIPTS_SINCE:
            self.has_progress = False
            for run in named:
                message = workers_pb2.WorkerMessage()
                message.heartbeat.lease = run.lease
                write(message)
            self._confirmed_at = now
            return
        if not named and not self._named_last and now < self._stated_due():
            self.has_progress = False
            return  # Nothing runs and the server knows.
        self._named_last, self._stated_from = bool(named), now
        message = workers_pb2.WorkerMessage()
        beat = message.heartbeats
        beat.leases.extend([run.lease for run in named])
        beat.last_lease = self._last_lease
        if self.has_progress or first:
            # Before it is read, as with each run's own mark.
            self.has_progress = False
            if not _add_progress(beat, (*first, *named), self._room - len(named) * LEASE_ROOM):
                self.has_progress = True  # The rest goes with the next one.
        self._beat_number += 1
        beat.number = self._beat_number
        self._beats.append((self._beat_number, now))
        write(message)

    # --- stopping -------------------------------------------------------------------------------

    def drain(self) -> None:
        """WP-40: no more leases; what arrives late is given back."""
        with self._lock:
            if self._is_draining:
                return
            self._flush()
            self._is_draining = True
            self.is_serving = False
            self._put_slots(0)
            self._give_back(STOPPING)

    def set_slots(self, slots: int) -> None:
        """Changes how many attempts the server may send at once."""
        with self._lock:
            if slots != self._slots and not self._is_draining:
                is_lower, self._slots = slots < self._slots, slots
                self._put_slots(slots)
                if is_lower:
                    self._give_back("worker has fewer slots")

    def _put_slots(self, slots: int) -> None:
        if self._write is not None:
            message = workers_pb2.WorkerMessage()
            message.set_slots.slots = slots
            self._write(message)

    def goodbye(self, now: float) -> workers_pb2.WorkerMessage | None:
        """WP-46: the only message of a stream that closes the session; None if that is no use."""
        since = RECEIPTS_SINCE if self.is_settled else LOST_REPORTS_SINCE
        if self._version < since:
            return None
        message = self.opening(now)
        with self._lock:
            unstarted = {
                lease
                for lease, _, outcome in self._unconfirmed_ends()
                if type(outcome) is Nacked and outcome.unstarted
            }
        if leases := message.register.resume.leases:  # Those that it leaves out go back unused.
            leases[:] = [lease for lease in leases if lease not in unstarted]
        return message

    def stop_runs(self, reason: Stop) -> list[RunningAttempt]:
        """Marks every run that was not asked to stop yet, and returns them."""
        with self._lock:
            self._give_back(STOPPING)
            stopped = [run for run in self._runs.values() if run.stop is None]
            for run in stopped:
                run.interrupt(reason)
            return stopped

    def open_runs(self) -> list[RunningAttempt]:
        """Returns the runs without a report."""
        with self._lock:
            return list(self._runs.values())

    def unconfirmed_tasks(self) -> list[int]:
        """Returns the tasks whose report has no receipt yet."""
        with self._lock:
            return [task_id for _, task_id, _ in self._unconfirmed_ends()]

    @property
    def is_settled(self) -> bool:
        """True when nothing runs and every report has its receipt."""
        with self._lock:
            return not self._runs and not self._sent

    @property
    def owes_server(self) -> bool:
        """True while a broken stream is worth opening again during a stop."""
        return not self.is_settled


def _for_older_server(report: Report, version: int) -> Report:
    """Replaces a report that a server of this version would misread."""
    lease, task_id, outcome = report
    if (need := _need_of(outcome)).version > version:
        return lease, task_id, Failed(f"unsupported: {too_old(need)}", permanent=True)
    if version < WORKFLOWS_SINCE and needs_workflows(outcome):
        return lease, task_id, Stop.LOST.failure
    return report


def _need_of(outcome: Outcome | StepRecord) -> needs.Need:
    """What the subtasks or the compensation of a report need."""
    if isinstance(outcome, StepRecord) and outcome.compensation is not None:
        return needs.of_task_spec(outcome.compensation)
    waits = outcome.waits if isinstance(outcome, Suspension) else ()
    return max((needs.of_task_spec(wait.subtask) for wait in waits), default=needs.NOTHING)


def _add_progress(beat: workers_pb2.Heartbeats, runs: Iterable[RunningAttempt], room: int) -> bool:
    """Adds unsent progress, at least one entry; False if not all of it fits."""
    for run in runs:
        if not run.progress_is_new:
            continue
        if room < PROGRESS_BYTES_MAX + PROGRESS_ROOM and beat.progress:
            return False
        # Before it is read: the handler's thread may write another one meanwhile, and that is new.
        run.progress_is_new = False
        progress = run.progress
        if progress is not None:
            room -= len(progress[0]) + PROGRESS_ROOM
            item = beat.progress.add()
            item.lease = run.lease
            item.progress.data = progress[0]
            if progress[1] is not None:
                item.progress.fraction = progress[1]
    return True
