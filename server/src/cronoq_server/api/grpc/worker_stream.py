"""Serves one worker's stream: registration, reading, writing and closing.

Rules a change must keep:

1. `Register` comes first and once; nothing is sent before `Registered`.
2. Everything that one release of effects has for the worker is written in one go, up to
   `PORTION_BYTES` of payloads.
3. What was read before the stream broke counts. Leases that were not handed to the transport go
   back at once; those that were may have arrived, whatever became of the stream.
4. No lease is written after a half-close. That is a clean end, but of a worker that always drains
   first only after a drain. Any other end of a version 4 stream is a break that the worker may
   resume from; version 3 cannot, so it always ends clean.
5. A worker that breaks the protocol is told why, and its stream ends.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias

import grpc

from cronoq_server._proto import workers_pb2
from cronoq_server._proto.workers_pb2 import ServerMessage
from cronoq_server.api.access.auth import Principal, require_labels
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.errors import PROTOCOL_METADATA
from cronoq_server.api.grpc.keepalive import Keepalive
from cronoq_server.api.grpc.report_gate import Admission, ReportGate
from cronoq_server.api.grpc.uploads import ANNOUNCE_ABOVE_BYTES, UploadWatch
from cronoq_server.api.messages import validators, worker_frames
from cronoq_server.api.messages.journal import JournalReader
from cronoq_server.api.messages.kinds import DeclarationReader
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.messages.worker_frames import Registration, ReportReader
from cronoq_server.api.services.kinds import declarer
from cronoq_server.api.services.schedule_declarers import ScheduleDeclarers, read_versions
from cronoq_server.engine import (
    CancelAttempt,
    Declaration,
    Dispatch,
    Dropped,
    HeartbeatsRead,
    Joined,
    Lease,
    NotJoined,
    Receipt,
    Refusal,
    Report,
    ScheduleVersion,
    WorkerJoined,
)
from cronoq_server.feeds.intake import Intake
from cronoq_server.feeds.losses import Quarantine
from cronoq_server.feeds.service import Feeds
from cronoq_server.runtime.allocation import OUT_OF_MEMORY
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.sessions import Outbound, ShutdownNotice, StreamSession, leases_of
from cronoq_server.safe_logger import SafeLogger

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]

REGISTER_TIMEOUT_S = 10.0
"""How long a stream may stay open without sending `Register`."""

REFUSALS_MAX = 100
"""Refused declarations that `Registered` names, so that it fits the smallest message limit."""

PORTION_BYTES = 1 << 20
"""How much of queued payloads a receipt waits behind, beyond the last one."""

RENEWAL_TTLS = 1 / 10
"""Reports count as a heartbeat, this often."""

UNREAD_EVERY_S = 0.5
"""How often the engine hears that a stream waits for room; well within its `UNREAD_GRACE`."""

BREAK_NOTICE_S = 0.05
"""A stream that breaks reads like a half-close at first; the call is cancelled just after."""

log = SafeLogger(__name__)


class WorkApi:
    """Serves worker streams."""

    def __init__(
        self,
        engine: EngineClient,
        reader: SpecReader,
        check_pool: Callable[[str], None],
        feeds: Feeds,
        declarations: DeclarationReader,
        declarers: ScheduleDeclarers,
        gate: ReportGate | None = None,
    ) -> None:
        self._gate = gate
        self._declarers = declarers
        self._engine = engine
        self._check_pool = check_pool
        self._feeds = feeds
        self._declarations = declarations
        self._reader = reader

    async def serve(self, who: Principal, context: Context) -> None:
        """Serves one stream to its end.

        Raises:
            Refused: The worker was refused, or broke the protocol.
        """
        with self._engine.limiter.stream():
            await context.send_initial_metadata(PROTOCOL_METADATA)
            message = await self._first(context)
            if message is None:
                return
            registration = worker_frames.read_register(
                message, self._reader, self._engine.limits.max_tags
            )
            self._check_pool(registration.pool)
            declarations, refused_kinds = self._declarations.read_each(message.declarations)
            versions = read_versions(message, registration.pool, who, self._reader)
            session, quarantine = self._join(
                who, registration, declarations, versions, is_reconnect=message.reconnect
            )
            schedules = frozenset(message.schedules)
            del message, declarations, versions  # the engine keeps one copy for each release
            stream = WorkerStream(
                session,
                registration,
                context,
                self._report_reader(who, registration),
                self._engine.limits.max_message_bytes,
                feeds=self._feeds,
                refused_kinds=refused_kinds,
                quarantine=quarantine,
                gate=self._gate,
            )
            with self._declarers.connected(registration, schedules):
                await stream.run()

    def _report_reader(self, who: Principal, registration: Registration) -> ReportReader:
        journals = None
        if registration.version >= worker_frames.JOURNALS_SINCE:
            journals = JournalReader(self._reader, who, registration.pool)
        return ReportReader(self._engine.limits.max_message_bytes, journals, registration.version)

    def _join(
        self,
        who: Principal,
        registration: Registration,
        declarations: tuple[Declaration, ...],
        schedules: tuple[ScheduleVersion, ...],
        *,
        is_reconnect: bool,
    ) -> tuple[StreamSession, Quarantine | None]:
        """Opens a worker's session; the engine's answer comes by its outbound queue.

        Raises:
            Refused: This server does not lead, or stops.
        """
        require_labels(who, registration.labels)
        losses, loss, mark, resume = self._feeds.losses, None, b"", registration.resume
        if losses is not None and self._feeds.enabled:
            loss, mark = losses.admit(resume.token if resume else None, self._engine.wall())
        leader = self._engine.leader()
        # A worker's heartbeats follow real time, so they say nothing by a test's clock.
        heartbeat_ms = 0 if isinstance(leader.clock, ManualClock) else registration.heartbeat_ms
        session = leader.sessions.open(
            lambda number, token: WorkerJoined(
                session=number,
                pool=registration.pool,
                slots=registration.slots if loss is None else 0,
                name=registration.name,
                labels=registration.labels,
                kinds=registration.kinds,
                protocol=registration.version,
                credential=who.name,
                token=token + mark if registration.batches else b"",
                sdk=registration.sdk,
                resume=registration.earlier_session(mark),
                known_kinds=registration.known_kinds,
                heartbeat=heartbeat_ms * 1_000_000,
                prefetch=registration.prefetch,
                max_slots=registration.max_slots,
                declarations=declarations,
                schedules=schedules,
                declarer=declarer(who, registration.name, registration.sdk),
                is_reconnect=is_reconnect,
            )
        )
        if losses is None or loss is None:
            return session, None
        return session, Quarantine(
            losses.attempts, loss, session.number, registration.slots, session.set_slots
        )

    async def _first(self, context: Context) -> workers_pb2.Register | None:
        """The first message; None if the worker closes without one."""
        try:
            async with asyncio.timeout(REGISTER_TIMEOUT_S):
                message = await context.read()
        except TimeoutError as error:
            text = f"no register within {REGISTER_TIMEOUT_S:g} s"
            raise validators.invalid("register", text) from error
        if message is grpc.aio.EOF:
            return None
        if message is OUT_OF_MEMORY:
            raise Refused(OUT_OF_MEMORY)
        if not isinstance(message, workers_pb2.WorkerMessage) or not message.HasField("register"):
            raise validators.invalid("register", "must be the first message of the stream")
        return message.register


class WorkerStream:
    """One session's stream, from `Registered` on."""

    def __init__(
        self,
        session: StreamSession,
        registration: Registration,
        context: Context,
        reports: ReportReader,
        bytes_max: int,
        feeds: Feeds | None = None,
        refused_kinds: Sequence[tuple[str, Refusal]] = (),
        quarantine: Quarantine | None = None,
        gate: ReportGate | None = None,
    ) -> None:
        self._session = session
        self._registration = registration
        self._context = context
        self._reports = reports
        self._bytes_max = bytes_max
        self._refused_kinds = refused_kinds
        self._quarantine = quarantine
        self._gate = gate
        self._announce_above_bytes = ANNOUNCE_ABOVE_BYTES
        if gate is not None:
            self._announce_above_bytes = min(ANNOUNCE_ABOVE_BYTES, gate.announce_above_bytes)
        self._intake = Intake(
            feeds or Feeds(), registration.pool, session.repeat_receipt, session.wrote, quarantine
        )
        self._keepalive = Keepalive(session.interrupt)
        self._uploads = UploadWatch(self._note_uploads)
        self._admission: Admission | None = None
        self._session_ttl = 0
        self._opened_at = self._renewed_at = time.monotonic()
        self._sampler: asyncio.TimerHandle | None = None
        self._is_waiting = False
        self._unwritten: list[int] = []
        self._is_half_closed = False
        self._is_draining = not self._registration.slots

    async def run(self) -> None:
        """Reads and writes until either side is done.

        Raises:
            Refused: The worker was refused, or broke the protocol.
        """
        session = self._session
        clean = not self._registration.batches
        session.portion_bytes = PORTION_BYTES
        if self._registration.resume is not None:
            self._begin_wait()  # the worker resends its reports only after `Registered`
        reader = asyncio.create_task(self._read(), name=f"read-{session.number}")
        writer = asyncio.create_task(self._write(), name=f"write-{session.number}")
        session.on_cut_off = writer.cancel
        try:
            await asyncio.wait((reader, writer), return_when=asyncio.FIRST_COMPLETED)
            if reader.done() and not reader.cancelled() and reader.exception() is None:
                await asyncio.sleep(BREAK_NOTICE_S)
                # Node half-closes a stream that it cancels, and a proxy may pass that on alone.
                clean = self._is_draining or not _always_drains(self._registration)
        finally:
            session.lost(clean, self._unwritten)
            self._release_admission()
            self._keepalive.cancel()
            self._uploads.close()
            if self._sampler is not None:
                self._sampler.cancel()
            self._intake.close()
            if self._quarantine is not None:
                self._quarantine.close()
            for task in (reader, writer):
                task.cancel()
            results = await asyncio.gather(reader, writer, return_exceptions=True)
        # Both tasks' tracebacks hold their last messages, and the collector runs rarely.
        session.on_cut_off = None
        del reader, writer, task
        for result in results:
            if isinstance(result, BaseException):
                result.__traceback__ = None
        for result in results:
            if isinstance(result, Refused):
                raise result
        self._log_defects(results)

    def _log_defects(self, results: Sequence[object]) -> None:
        for result in results:
            if isinstance(result, Exception):
                log.debug(
                    "the stream of session %d broke: %s",
                    self._session.number,
                    result,
                    extra={"action": "worker_lost", "session": self._session.number},
                )

    # Reading

    async def _read(self) -> None:
        """Passes on what the worker says until it half-closes."""
        read, session = self._context.read, self._session
        while (message := await read()) is not grpc.aio.EOF:
            if message is OUT_OF_MEMORY:
                raise Refused(OUT_OF_MEMORY)
            if not isinstance(message, workers_pb2.WorkerMessage):
                raise validators.invalid("message", "is not a valid cronoq.v1.WorkerMessage")
            which = message.WhichOneof("message")
            if which == "reports":
                self._uploads.arrived()
                if self._admission is not None:
                    self._admission.arrived()
                self._renew_behind_reports()
                self._begin_wait()
                await session.room(message.ByteSize)
                self._is_waiting = False
                self._read_reports(message.reports)
                self._release_admission()
            elif which == "heartbeats":
                self._read_heartbeats(message.heartbeats)
            elif which == "heartbeat":
                session.beat(HeartbeatsRead(session.number, [message.heartbeat.lease]))
            elif which == "feeds":
                await self._intake.take(message.feeds)
            elif which == "set_slots":
                (self._quarantine or session).set_slots(message.set_slots.slots)
                self._is_draining = not message.set_slots.slots
                self._intake.set_draining(self._is_draining)
            elif which == "next_message_bytes":
                self._uploads.announced()
                await self._await_admission(message.next_message_bytes)
            elif which == "register":
                raise validators.invalid("register", "may come only once")
            elif which is not None:
                await session.room(message.ByteSize)
                session.reported(0, [self._single(which, message)])
            del message  # or it stays in memory beside the next one
        self._is_half_closed = True

    def _renew_behind_reports(self) -> None:
        """Heartbeats wait behind reports; those that do arrive may be too old to keep a lease."""
        if time.monotonic() - self._renewed_at > RENEWAL_TTLS * self._session_ttl / 1e9:
            self._renew()

    def _begin_wait(self) -> None:
        """The server holds the worker's reports up. Few waits last, so a timer samples them."""
        self._is_waiting = True
        if self._sampler is None:
            every_s = min(UNREAD_EVERY_S, self._session_ttl / 3e9) or UNREAD_EVERY_S
            self._sampler = asyncio.get_running_loop().call_later(every_s, self._sample_wait)

    def _sample_wait(self) -> None:
        self._sampler = None
        if self._is_waiting:
            self._renew(is_unread=True)
            self._begin_wait()

    def _renew(self, *, is_unread: bool = False) -> None:
        self._renewed_at = time.monotonic()
        age_ms = max(1, int(1000 * (self._renewed_at - self._opened_at)))
        number = self._session.number
        self._session.beat(
            HeartbeatsRead(number, [], is_assumed=True, age_ms=age_ms, is_unread=is_unread)
        )

    def _note_uploads(self) -> None:
        self._session.beat(HeartbeatsRead(self._session.number, [], is_unread=True))

    async def _await_admission(self, size: int) -> None:
        """Waits for the memory to read the next reports; other messages may still precede them."""
        if self._gate is not None and size > self._gate.announce_above_bytes:
            self._release_admission()
            self._begin_wait()
            self._admission = await self._gate.admit(
                min(size, self._bytes_max), lease_ttl_s=self._session_ttl / 1e9, renew=self._renew
            )
            self._is_waiting = False

    def _release_admission(self) -> None:
        if self._admission is not None:
            self._admission.release()
            self._admission = None

    def _read_reports(self, message: workers_pb2.Reports) -> None:
        if not message.number:
            raise validators.invalid("reports.number", "must be above 0")
        number = message.number if self._registration.batches else 0
        self._session.reported(number, self._reports.reports(message))

    def _read_heartbeats(self, message: workers_pb2.Heartbeats) -> None:
        self._session.beat(
            HeartbeatsRead(
                self._session.number,
                list(message.leases),
                worker_frames.read_progress(message) if message.progress else (),
                message.number,
                message.last_lease,
            )
        )

    def _single(self, which: str, message: workers_pb2.WorkerMessage) -> Report:
        if which == "complete":
            return self._reports.complete(message.complete)
        if which == "fail":
            return worker_frames.fail(message.fail)
        if which == "nack":
            return worker_frames.nack(message.nack)
        assert which == "cancelled", which
        return worker_frames.cancelled(message.cancelled)

    # Writing

    async def _write(self) -> None:
        """Writes what the engine has for the worker until the session ends."""
        while await self._write_effects(await self._session.outbound()):
            pass  # no variable pins the last payloads while the stream is idle

    async def _write_effects(self, effects: Sequence[Outbound]) -> bool:
        """Returns whether the session goes on."""
        unwritten = self._unwritten
        unwritten += [lease for effect in effects for lease in leases_of(effect)]
        messages = self._messages(effects)
        if self._registration.attached_receipts:
            messages = self._attach_receipt(messages)
        if self._registration.keepalives:
            messages = self._keepalive.add_to(messages)
        for message in messages:
            # What was handed on may have arrived, however the writing ends: from here on the
            # worker alone can say that it did not.
            count = _leases_in(message)
            if count:
                if self._is_half_closed:
                    continue  # the worker could not report on them
                del unwritten[:count]
            await self._context.write(message)
        for effect in effects:
            if isinstance(effect, NotJoined):
                raise Refused(effect.refusal)
            if isinstance(effect, Dropped):
                return False
            if isinstance(effect, ShutdownNotice) and effect.not_leader:
                return False
        return True

    def _attach_receipt(self, messages: Iterator[ServerMessage]) -> Iterator[ServerMessage]:
        """Sends a receipt with the leases before it, which saves both sides a wake-up."""
        last = next(messages, None)
        if last is None:
            return
        for message in messages:
            if (
                message.HasField("receipt")
                and _leases_in(last)
                and not self._is_half_closed  # or the receipt would be dropped with the leases
                and last.ByteSize() + message.ByteSize() <= self._bytes_max
            ):
                last.attached_receipt.CopyFrom(message.receipt)
            else:
                yield last
                last = message
        yield last

    def _messages(self, effects: Sequence[Outbound]) -> Iterator[ServerMessage]:
        """The messages of some effects in order, neighbouring leases together."""
        leases: list[Lease] = []
        for effect in effects:
            if isinstance(effect, Dispatch):
                leases += effect.leases
                continue
            if leases:
                yield from self._leases(leases)
                leases = []
            yield from self._message(effect)
        if leases:
            yield from self._leases(leases)

    def _message(self, effect: Outbound) -> Iterator[ServerMessage]:
        batches = self._registration.batches
        if isinstance(effect, Joined):
            self._session_ttl = effect.lease_ttl
            self._is_waiting = False
            if self._quarantine is not None:
                self._quarantine.wait_for_quiet()
            message = worker_frames.registered(effect, self._registration.version, self._bytes_max)
            message.registered.feeds = batches and self._intake.enabled
            message.registered.announce_above_bytes = self._announce_above_bytes
            for name, refusal in (*self._refused_kinds, *effect.refused_kinds)[:REFUSALS_MAX]:
                message.registered.refused_declarations.add(
                    name=name, reason=refusal.reason.value, message=refusal.message
                )
            yield message
        elif isinstance(effect, CancelAttempt):
            yield from (
                worker_frames.abort_batches(effect, self._bytes_max)
                if batches
                else worker_frames.single_aborts(effect)
            )
        elif isinstance(effect, Receipt):
            if batches:
                message = worker_frames.receipt(effect)
                if self._intake.read:
                    message.receipt.feeds = self._intake.kept
                    message.receipt.feeds_read = self._intake.read
                yield message
        elif isinstance(effect, ShutdownNotice):
            yield worker_frames.shutdown(effect.reason, effect.not_leader)

    def _leases(self, leases: Sequence[Lease]) -> Iterator[ServerMessage]:
        if self._registration.columns:
            return worker_frames.lease_columns(
                leases, self._session_ttl, self._bytes_max, self._registration.task_columns
            )
        if self._registration.batches:
            return worker_frames.lease_batches(leases, self._session_ttl, self._bytes_max)
        return worker_frames.single_leases(leases, self._session_ttl)


def _always_drains(registration: Registration) -> bool:
    """The TypeScript SDK did so before it had `keepalives`, and cancelled streams at a GOAWAY."""
    return registration.keepalives or registration.sdk.startswith("typescript/")


def _leases_in(message: ServerMessage) -> int:
    """How many leases a message hands over."""
    if message.HasField("lease_columns"):
        return len(message.lease_columns.leases)
    if message.HasField("leases"):
        return len(message.leases.leases)
    return 1 if message.HasField("lease") else 0
