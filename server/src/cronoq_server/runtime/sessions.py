"""Connected worker sessions and their outbound queues.

Rules a change must keep:

1. A session number is used once in a leadership; a worker's name identifies nothing.
2. What one release of effects has for a session is handed over together, with one wake-up.
3. The outbound queue holds at most one lease and one abort per slot. A worker that stops reading
   while it is full is cut off: its stream ends, its leases are resumed or expire.
4. Leases that cannot be handed over go back to the engine (`Unsent`), before it learns that the
   session is lost, so that they are offered again within the same attempt.
5. A lease that ends while it is queued goes back likewise, with its abort: the worker receives
   neither. So what is queued are leases and aborts of as many attempts as there are slots.
6. Leases leave in order, also while one waits for its evicted payload: a worker that has read a
   later lease would be taken to have lost it. Only receipts and aborts pass it.
7. A lease that is past its `send_by` goes back too, so that its task does not start late.
8. A stream takes large payloads in portions, so that on a slow link receipts and aborts pass the
   rest. Without receipts, the worker would cancel its handlers.

The transport handles the wire format and detects broken streams.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

import msgspec
from msgspec.structs import replace

from cronoq_server.engine.effects import (
    CancelAttempt,
    Dispatch,
    Dropped,
    Effect,
    Joined,
    Lease,
    NotJoined,
    Receipt,
)
from cronoq_server.engine.events import (
    AttemptsReported,
    Event,
    FeedsWritten,
    HeartbeatsRead,
    PayloadsMissing,
    Report,
    RequestBegun,
    SlotsSet,
    Unsent,
    WorkerJoined,
    WorkerLost,
)
from cronoq_server.engine.model import Instant, Refusal
from cronoq_server.runtime.inbox import Inbox
from cronoq_server.runtime.payloads import PayloadReader
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.resumes import Sender, sender_of
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

TOKEN_BYTES = 16


class ShutdownNotice(msgspec.Struct, frozen=True):
    """Notifies workers of a shutdown or of lost leadership.

    Attributes:
        reason: Human-readable.
        not_leader: Whether the stream ends now; otherwise running attempts go on.
        until: The monotonic instant up to which they may report.
    """

    reason: str
    not_leader: bool
    until: int = 0


Outbound: TypeAlias = Effect | ShutdownNotice


class StreamSession:
    """The server's side of one worker stream.

    Attributes:
        number: What the engine calls it.
        token: With it the worker can resume the session later.
        on_cut_off: Called when the worker is cut off, since the stream's writer may be stuck.
        sends_overdue: Whether leases are sent even after their `send_by`.
        portion_bytes: Up to how many bytes of payloads `outbound` adds leases; 0 = no limit.
        reports_queued: Up to this number, its worker's reports came over an earlier stream.
    """

    __slots__ = (
        "_aborts_queued",
        "_beat_seen",
        "_expiry_logged",
        "_inbox",
        "_is_interrupted",
        "_joined",
        "_leases_queued",
        "_name",
        "_over",
        "_payloads",
        "_pool",
        "_prefetch",
        "_queue",
        "_receipt",
        "_registration",
        "_renewed_ms",
        "_reports_durable",
        "_sender",
        "_sessions",
        "_slots",
        "_waiter",
        "number",
        "on_cut_off",
        "portion_bytes",
        "reports_queued",
        "sends_overdue",
        "token",
    )

    def __init__(
        self, sessions: Sessions, inbox: Inbox, number: int, token: bytes, worker: WorkerJoined
    ) -> None:
        self.number = number
        self.token = token
        self.on_cut_off: Callable[[], object] | None = None
        self.sends_overdue = False
        self.portion_bytes = self.reports_queued = 0
        self._registration: WorkerJoined | None = worker  # until its answer, since it may be large
        self._sender: Sender | None = None
        self._sessions = sessions
        self._inbox = inbox
        self._queue: list[Outbound] = []
        self._payloads = PayloadReader(inbox.loader, inbox.clock, self._wake)
        self._receipt: Receipt | None = None
        self._joined = False
        self._expiry_logged: int | None = None  # the last heartbeat before that warning
        self._reports_durable = self._beat_seen = self._renewed_ms = 0
        self._leases_queued = 0
        self._aborts_queued = 0
        self._prefetch = 0
        self._slots = worker.slots
        self._name = worker.name
        self._pool = worker.pool
        self._over = False
        self._is_interrupted = False
        self._waiter: asyncio.Future[None] | None = None

    async def outbound(self) -> list[Outbound]:
        """Waits until there is something to send and takes all that is complete, in order.

        The stream ends after `Dropped`, `NotJoined` or a `ShutdownNotice` with `not_leader`.
        Called by one task only.
        """
        while not (taken := self._take()) and self._receipt is None and not self._is_interrupted:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        self._is_interrupted = False
        if self._receipt is not None:
            taken.append(self._receipt)
            self._receipt = None
        return taken

    def interrupt(self) -> None:
        """Makes the current or next call of `outbound` return, even with nothing."""
        self._is_interrupted = True
        self._wake()

    def _take(self) -> list[Outbound]:
        """Takes what may leave now."""
        if self._leases_queued and not (self._over or self.sends_overdue):
            self._withdraw(_overdue(self._queue, self._inbox.clock.now().wall), Unsent)
        if not self._payloads:
            taken, self._queue = self._queue, []
            self._leases_queued = self._aborts_queued = 0
            return self._first_portion(taken)
        payloads: dict[int, bytes] = {}
        while self._payloads and not payloads and (read := self._payloads.poll()) is not None:
            payloads = read.payloads
            self._withdraw(read.failed, Unsent)
            self._withdraw(read.missing, PayloadsMissing)
        taken, self._queue = _complete(self._queue, payloads, self._payloads.bytes_max)
        self._leases_queued -= sum(len(leases_of(effect)) for effect in taken)
        self._aborts_queued = 0
        # Payloads that were read must not pile up in the queue.
        return taken if payloads else self._first_portion(taken)

    def _first_portion(self, taken: list[Outbound]) -> list[Outbound]:
        """Puts what exceeds `portion_bytes` back into the queue, except for aborts."""
        if not (room := self.portion_bytes):
            return taken
        for index, effect in enumerate(taken):
            if not isinstance(effect, Dispatch):
                continue
            for count, lease in enumerate(effect.leases):
                if room <= 0:
                    later = [Dispatch(self.number, effect.leases[count:]), *taken[index + 1 :]]
                    self._queue[:0] = [one for one in later if not isinstance(one, CancelAttempt)]
                    self._leases_queued += sum(len(leases_of(one)) for one in later)
                    first = [*taken[:index], Dispatch(self.number, effect.leases[:count])]
                    return first + [one for one in later if isinstance(one, CancelAttempt)]
                room -= len(lease.spec.payload)
        return taken

    async def room(self, size: Callable[[], int] | None = None) -> None:
        """See `Inbox.room`; nothing is read from the stream before."""
        await self._inbox.room(size)

    def reported(self, number: int, reports: list[Report]) -> None:
        """Passes on the reports of one message; `number` is 0 for version 3."""
        if not (self._over or 0 < number <= self.reports_queued):
            self._inbox.tell_from(self._sender, AttemptsReported(self.number, reports, number))

    def beat(self, beat: HeartbeatsRead) -> None:
        """Passes on a heartbeat."""
        if not self._over:
            self._inbox.tell(beat)

    def wrote(self, attempts: Iterable[tuple[int, int]], lost: Iterable[tuple[int, int]]) -> None:
        """Passes on under which task ids and attempt numbers the worker has sent feed entries."""
        if not self._over:
            event = FeedsWritten(self.number, tuple(attempts), tuple(lost))
            self._inbox.tell_from(self._sender, event)

    def set_slots(self, slots: int, outage: str = "") -> None:
        """Passes on how many slots the worker offers; see `SlotsSet`."""
        if not self._over:
            self._slots = max(self._slots, slots)
            self._inbox.tell(SlotsSet(self.number, slots, outage))

    def limit_payload_reads(self, bytes_max: int) -> None:
        """Leaves larger evicted payloads for the caller to read; call it before the first lease."""
        self._payloads.bytes_max = bytes_max

    def lacks_payload(self, lease: int) -> None:
        """Passes on that the store has lost such a payload."""
        self._inbox.tell(PayloadsMissing(self.number, (lease,)))

    def began_request(self, lease: int) -> None:
        """Passes on that a webhook's request is being sent."""
        if not self._over:
            self._inbox.tell(RequestBegun(self.number, lease))

    def give_back(self, leases: Sequence[int]) -> None:
        """Returns leases taken from `outbound` that nobody has seen, to be offered again."""
        if leases:
            self._inbox.tell(Unsent(self.number, tuple(leases)))

    def lost(self, clean: bool, unsent: Sequence[int] = ()) -> None:
        """Reports that the stream has ended; only the first call counts.

        Args:
            clean: Whether the worker closed it gracefully, or cannot resume it.
            unsent: Leases taken from `outbound` that were not written.
        """
        if not clean and not self._over:
            log.warning(
                "lost the connection to worker %r of pool %s",
                self._name,
                self._pool,
                extra={"action": "worker_lost", **self._log_fields()},
            )
        self._close(clean, unsent)

    def _warn_of_expiry(self, effect: CancelAttempt) -> None:
        """Logs expired leases, at most once between two heartbeats."""
        if effect.has_expired and self._expiry_logged != self._beat_seen:
            self._expiry_logged = self._beat_seen
            log.warning(
                "leases of worker %r of pool %s expired: no heartbeat in time",
                self._name,
                self._pool,
                extra={"action": "leases_expired", **self._log_fields()},
            )

    def _log_fields(self) -> dict[str, object]:
        return {"session": self.number, "worker": self._name, "pool": self._pool}

    def _close(self, clean: bool, unsent: Sequence[int]) -> None:
        if self._over:
            return
        self._over = True
        self._sessions.remove(self)
        leases = [lease for effect in self._queue for lease in leases_of(effect)]
        leases += unsent
        self._queue.clear()
        self._payloads.close()
        if leases:
            self._inbox.tell(Unsent(self.number, tuple(leases)))
        self._inbox.tell(WorkerLost(self.number, clean))

    def deliver(self, effect: Outbound) -> None:
        """Queues something to send, or cuts the worker off if it does not read."""
        kind = type(effect)
        if kind is Dispatch:
            self._leases_queued += len(effect.leases)  # type: ignore[union-attr]
            if self._leases_queued > self._slots + self._prefetch:
                self._cut_off(effect)
                return
            self._payloads.add(effect.leases)  # type: ignore[union-attr]
        elif kind is CancelAttempt:
            self._warn_of_expiry(effect)  # type: ignore[arg-type]
            effect = self._cancel_out(effect)  # type: ignore[arg-type]
            if not effect.aborts:
                return
            self._aborts_queued += len(effect.aborts)
            if self._aborts_queued > self._slots + self._prefetch:
                self._cut_off(effect)
                return
        elif kind is Joined:
            # A worker that drains may go on with more leases than it offers slots.
            self._slots = max(self._slots, len(effect.adopted))  # type: ignore[union-attr]
            self._reports_durable = effect.reports_seen  # type: ignore[union-attr]
            self._prefetch = effect.prefetch  # type: ignore[union-attr]
            self._joined = True
            if self._registration is not None:
                self._sender = sender_of(self._registration, effect)  # type: ignore[arg-type]
                self._registration = None
        if kind is Receipt:
            self._reports_durable = effect.reports  # type: ignore[union-attr]
            self._queue_receipt(effect.heartbeats, effect.renewed_ms)  # type: ignore[union-attr]
        else:
            self._queue.append(effect)
        self._wake()

    def deliver_early(self, receipt: Receipt) -> None:
        """Acknowledges a heartbeat at once, along with only the reports that are durable."""
        is_new = receipt.heartbeats > self._beat_seen or receipt.renewed_ms > self._renewed_ms
        if self._joined and is_new:
            self._queue_receipt(receipt.heartbeats, receipt.renewed_ms)
            self._wake()

    def repeat_receipt(self) -> None:
        """Sends the current receipt again, for the transport to add its own numbers."""
        if self._joined and not self._over:
            self._queue_receipt()
            self._wake()

    def _queue_receipt(self, heartbeats: int = 0, renewed_ms: int = 0) -> None:
        self._beat_seen = max(self._beat_seen, heartbeats)
        self._renewed_ms = max(self._renewed_ms, renewed_ms)
        self._receipt = Receipt(
            self.number, self._reports_durable, self._beat_seen, self._renewed_ms
        )

    def _cancel_out(self, effect: CancelAttempt) -> CancelAttempt:
        """Drops queued leases that were aborted before being sent; returns the other aborts."""
        queued = {lease for each in self._queue for lease in leases_of(each)}
        unsent = tuple(lease for lease, _ in effect.aborts if lease in queued)
        if not unsent:
            return effect
        self._withdraw(unsent, Unsent)
        aborts = tuple(abort for abort in effect.aborts if abort[0] not in unsent)
        return CancelAttempt(effect.session, aborts)

    def _withdraw(self, leases: tuple[int, ...], why: type[Unsent | PayloadsMissing]) -> None:
        """Takes leases out of the queue, and tells the engine."""
        if not leases:
            return
        unsent = set(leases)
        queue: list[Outbound] = []
        for each in self._queue:
            if isinstance(each, Dispatch):
                left = [lease for lease in each.leases if lease.lease not in unsent]
                if left:
                    queue.append(Dispatch(each.session, left))
            else:
                queue.append(each)
        self._queue = queue
        self._leases_queued -= len(unsent)
        self._payloads.discard(leases)
        self._inbox.tell(why(self.number, leases))
        self._wake()  # what waited behind them may leave

    def end(self, *last: Outbound) -> None:
        """Sends these and nothing after them; the engine hears no more of this session."""
        self._over = True
        self._sessions.remove(self)
        if self._payloads:
            # The worker does not name these leases when it resumes, so they are offered again.
            self._payloads.close()
            self._queue, _ = _complete(self._queue, {}, self._payloads.bytes_max)
        self._queue += last
        self._wake()

    def _cut_off(self, effect: Outbound) -> None:
        log.warning(
            "worker %r was cut off: it does not read what it is sent",
            self._name,
            extra={"action": "worker_cut_off", **self._log_fields()},
        )
        self._close(clean=False, unsent=leases_of(effect))
        self._queue.append(Dropped(self.number))
        self._receipt = None
        self._wake()
        if self.on_cut_off is not None:
            self.on_cut_off()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def leases_of(effect: Outbound) -> list[int]:
    """The leases that an effect hands over."""
    if isinstance(effect, Dispatch):
        return [lease.lease for lease in effect.leases]
    return []


def _overdue(queue: list[Outbound], wall: Instant) -> tuple[int, ...]:
    """The leases that may no longer be sent."""
    return tuple(
        lease.lease
        for effect in queue
        if isinstance(effect, Dispatch)
        for lease in effect.leases
        if lease.send_by is not None and lease.send_by < wall
    )


def _complete(
    queue: list[Outbound], payloads: dict[int, bytes], bytes_max: int
) -> tuple[list[Outbound], list[Outbound]]:
    """Adds payloads, by lease, and splits a queue at the first lease that still lacks its own."""
    ready: list[Outbound] = []
    waiting: list[Outbound] = []
    for effect in queue:
        if waiting or not isinstance(effect, Dispatch):
            (waiting if waiting and not isinstance(effect, CancelAttempt) else ready).append(effect)
            continue
        whole: list[Lease] = []
        for lease in effect.leases:
            if not lease.evicted_bytes or lease.evicted_bytes > bytes_max:
                whole.append(lease)
            elif lease.lease in payloads:
                spec = replace(lease.spec, payload=payloads[lease.lease])
                whole.append(replace(lease, spec=spec, evicted_bytes=0))
            else:
                waiting.append(Dispatch(effect.session, effect.leases[len(whole) :]))
                break
        if whole:
            ready.append(Dispatch(effect.session, whole))
    return ready, waiting


class Sessions:
    """All sessions of one leadership."""

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._open: dict[int, StreamSession] = {}
        self._number = 0
        self._notice: ShutdownNotice | None = None
        self._refusal: Refusal | None = None

    def __len__(self) -> int:
        """How many sessions are open."""
        return len(self._open)

    def open(self, joined: Callable[[int, bytes], WorkerJoined]) -> StreamSession:
        """Begins a session; the engine's `Joined` or `NotJoined` comes by `outbound`.

        Args:
            joined: Makes the event of the number and the token it is given.

        Raises:
            Refused: This leadership is over or about to end.
        """
        if self._refusal is not None:
            raise Refused(self._refusal)
        self._number += 1
        token = secrets.token_bytes(TOKEN_BYTES)
        event = joined(self._number, token)
        # Fewer may be granted at first, but as many as were asked for may come later.
        session = StreamSession(self, self._inbox, self._number, token, event)
        self._open[session.number] = session
        self._inbox.tell(event)
        return session

    def deliver(self, number: int, effect: Effect) -> None:
        """Hands a durable effect to its session; leases for one that is gone come back."""
        session = self._open.get(number)
        if session is None:
            leases = leases_of(effect)
            if leases:
                self._inbox.tell(Unsent(number, tuple(leases)))
            return
        kind = type(effect)
        if kind is NotJoined or kind is Dropped:
            session.end(effect)
            return
        session.deliver(effect)
        if kind is Joined and self._notice is not None:
            session.deliver(self._notice)

    def carry_over(self, passed: Iterable[Event], effects: Iterable[Effect]) -> None:
        """Gives the sessions that `Inbox.drain_resumes` opened their workers' queued reports."""
        registrations = {event.session: event for event in passed if type(event) is WorkerJoined}
        opened = [
            (sender_of(registrations[effect.session], effect), effect)
            for effect in effects
            if type(effect) is Joined and effect.session in registrations
        ]
        last = self._inbox.readdress(opened)
        for _, answer in opened:
            if last[answer.session] > answer.reports_seen and answer.session in self._open:
                self._open[answer.session].reports_queued = last[answer.session]

    def deliver_early(self, receipt: Receipt) -> None:
        """Answers a heartbeat ahead of the store: a heartbeat writes nothing."""
        session = self._open.get(receipt.session)
        if session is not None:
            session.deliver_early(receipt)

    def remove(self, session: StreamSession) -> None:
        """Takes a session off the list."""
        self._open.pop(session.number, None)

    def shutdown(self, reason: str, not_leader: bool, until: int = 0) -> None:
        """Notifies every current and future worker that the server is shutting down.

        With `not_leader` every stream ends after the notice.
        """
        self._notice = notice = ShutdownNotice(reason, not_leader, until)
        for session in list(self._open.values()):
            if not_leader:
                session.end(notice, Dropped(session.number))
            else:
                session.deliver(notice)

    def close(self, refusal: Refusal) -> None:
        """Opens no session any more."""
        self._refusal = refusal
