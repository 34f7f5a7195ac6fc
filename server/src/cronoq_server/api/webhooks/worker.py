"""The worker of one webhook: turns leases into requests, and their results into reports."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from cronoq_server.api.http.payload import JSON_TYPE
from cronoq_server.api.webhooks import requests
from cronoq_server.api.webhooks.bodies import inflates_beyond, may_hide_cut
from cronoq_server.api.webhooks.budget import SMALL_BYTES, Budget, Reservation, Withdrawn
from cronoq_server.api.webhooks.circuit import Circuit
from cronoq_server.api.webhooks.endpoint import (
    NO_TUNNEL,
    Connections,
    Endpoint,
    InvalidResponse,
    NoResponse,
    OutOfFiles,
    Response,
    Transmission,
    Upload,
)
from cronoq_server.api.webhooks.responses import Outcome, Result, classify
from cronoq_server.engine import (
    NEVER,
    SECOND,
    CancelAttempt,
    CancelledByWorker,
    Dispatch,
    Dropped,
    Duration,
    ErrorReason,
    Failed,
    HeartbeatsRead,
    Instant,
    Joined,
    Lease,
    NotJoined,
    Now,
    Report,
    WorkerJoined,
)
from cronoq_server.runtime import Driver, Refused, StreamSession, after
from cronoq_server.runtime.clock import Alarm, Clock
from cronoq_server.runtime.sessions import ShutdownNotice
from cronoq_server.safe_logger import SafeLogger

SDK: Final = "webhook"
"""What listings of workers show in the place of an SDK."""

PROTOCOL: Final = 4
"""The last version without journals: a task that has recorded steps waits for another worker."""

BEATS_PER_TTL: Final = 3

REPORT_MARGIN: Final = SECOND // 4
"""Requests are given up this long before a shutdown's grace ends, so that it is still recorded."""

STALL_GRACE_MAX: Final = SECOND
"""The most time for reading a response that arrived while the server was stalled."""

CANCEL_AGAIN_S: Final = 1.0

REREAD_PAUSE: Final = SECOND
"""How long a lease is kept that can't be sent now, since one that goes back returns at once."""

NO_FILES_WARNING_PAUSE: Final = 60 * SECOND

_TRANSIENT: Final = frozenset(
    {
        ErrorReason.NOT_LEADER,
        ErrorReason.STOPPING,
        ErrorReason.STORE_UNAVAILABLE,
        ErrorReason.TOO_MANY_REQUESTS,
    }
)

log = SafeLogger(__name__)


@dataclass(frozen=True, slots=True)
class Term:
    """What the webhooks of one leadership share.

    Attributes:
        driver: Its driver.
        output_bytes_max: The size of the largest output.
        on_defect: Called with each background task that has ended.
        request_budget: The room for large requests.
        response_budget: The room for large responses.
        output_reads: Limits the reads of parents' outputs.
    """

    driver: Driver
    output_bytes_max: int
    on_defect: Callable[[asyncio.Task[None]], object]
    request_budget: Budget = field(default_factory=Budget)
    response_budget: Budget = field(default_factory=Budget)
    output_reads: asyncio.Semaphore = field(
        default_factory=lambda: asyncio.Semaphore(requests.OUTPUTS_AT_ONCE)
    )


@dataclass(slots=True, eq=False)
class _Delivery:
    """An attempt that has not been reported."""

    lease: Lease
    request_room: Reservation
    response_room: Reservation
    task: asyncio.Task[None] | None = None
    transmission: Transmission = field(default_factory=Transmission)
    is_aborted: bool = False
    sent_at: Instant = 0
    timeout: Duration = 0  # the one it was sent with, which a reload does not change

    def abort(self) -> None:
        self.is_aborted = True
        self.request_room.withdraw()
        self.response_room.withdraw()


class _PayloadUnread(Exception):
    """The store can't be reached for an evicted payload."""


class _PayloadLost(Exception):
    """An evicted payload is damaged or missing."""


class _Timeout:
    """Cancels a request that has used up its time."""

    def __init__(
        self, clock: Clock, request: asyncio.Task[Response], transmission: Transmission
    ) -> None:
        self._clock = clock
        self._request = request
        self._transmission = transmission
        self._deadline: Instant = 0
        self._alarm: Alarm | None = None

    def start(self, left: Duration) -> None:
        at = after(self._clock.now(), left)
        self._deadline, self._alarm = at.mono, self._clock.call_at(at, self._ring)

    def stop(self) -> Duration:
        """Returns the time that is left."""
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None  # a cycle would keep the response until a garbage collection
        return self._deadline - self._clock.now().mono

    def _ring(self) -> None:
        now = self._clock.now()
        grace = min(now.mono - self._deadline, STALL_GRACE_MAX)
        if (early := self._transmission.early) is not None and early.stop_sending():
            grace = STALL_GRACE_MAX
        if grace > 0 and self._transmission.has_begun:  # a timely response may be unread
            self._alarm = self._clock.call_at(after(now, grace), lambda: _cancel(self._request))
        else:
            _cancel(self._request)


class WebhookWorker:
    """One session of the engine, whose attempts are posted to one host."""

    def __init__(self, pool: str, endpoint: Endpoint, term: Term, results: Counter[Result]) -> None:
        """Registers with the engine; `run` then serves the session.

        Args:
            pool: The pool that it works for.
            endpoint: Where it posts.
            term: The leadership.
            results: Where it counts its requests.

        Raises:
            Refused: The leadership is over or about to end.
        """
        self._pool = pool
        self._term = term
        self._clock = term.driver.clock
        self._results = results
        self._connections = Connections(endpoint)
        self._circuit = Circuit()
        self._deliveries: dict[int, _Delivery] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: list[Alarm | asyncio.Task[None]] = []
        self._offered = (endpoint.concurrency, "")
        self._alarm: Alarm | None = None
        self._is_retired = False
        self._lease_ttl: Duration = 0
        self._lingering = 0  # deliveries in `_await_timeout`, which must not hold up probes
        self._has_warned_of_length = False
        self._warned_of_files_at: Instant | None = None
        self._session: StreamSession = term.driver.sessions.open(self._registration)
        self._session.limit_payload_reads(SMALL_BYTES)

    @property
    def endpoint(self) -> Endpoint:
        """Where it posts."""
        return self._connections.endpoint

    @property
    def is_up(self) -> bool:
        """Whether the endpoint counts as up."""
        return not self._circuit.outage

    def _registration(self, number: int, token: bytes) -> WorkerJoined:
        # Not `in_process`: the endpoint's handlers outlive this leader, so the next one must keep
        # their permits and sequences for a lease TTL, as for any worker that may still run.
        return WorkerJoined(
            session=number,
            pool=self._pool,
            slots=self.endpoint.concurrency,
            name=self.endpoint.origin,
            labels=(),
            kinds=(),
            protocol=PROTOCOL,
            credential="",
            token=token,
            sdk=SDK,
            is_webhook=True,
        )

    # --- the session -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Serves the session until it ends.

        Raises:
            Refused: The engine rejects the registration.
        """
        try:
            while True:
                for effect in await self._session.outbound():
                    match effect:
                        case Dispatch():
                            self._accept(effect.leases)
                        case CancelAttempt():
                            for lease, _ in effect.aborts:
                                if lease in self._deliveries:
                                    self._deliveries[lease].abort()
                        case Joined():
                            self._lease_ttl = effect.lease_ttl
                            self._timers.append(self._start(self._keep_beating(effect.lease_ttl)))
                        case ShutdownNotice(not_leader=False):
                            self._drain(effect.until)
                        case NotJoined():
                            raise Refused(effect.refusal)
                        case Dropped() | ShutdownNotice():
                            return
                        case _:
                            pass
        finally:
            self.interrupt()
            for timer in self._timers:
                timer.cancel()
            await self._connections.aclose()
            if self._tasks:
                await asyncio.wait(self._tasks)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._term.on_defect)
        return task

    async def _keep_beating(self, ttl: Duration) -> None:
        while True:
            await self._clock.sleep_until(after(self._clock.now(), ttl // BEATS_PER_TTL))
            if self._deliveries:
                self._session.beat(HeartbeatsRead(self._session.number, list(self._deliveries)))

    def reconfigure(self, endpoint: Endpoint) -> None:
        """Uses other settings for the same host, from the next request on."""
        if endpoint != self.endpoint:
            self._circuit.reset()
        self._start(self._connections.aclose())
        self._connections = Connections(endpoint)
        self._offer_slots()

    def retire(self) -> None:
        """Takes no more attempts, and ends the session when the running ones have ended."""
        self._is_retired = True
        self._offer_slots()
        self._withdraw_waiting()
        self._leave_if_done()

    def _withdraw_waiting(self) -> None:
        """Has the leases go back whose requests wait for room."""
        for delivery in self._deliveries.values():
            delivery.request_room.withdraw()

    def _leave_if_done(self) -> None:
        if self._is_retired and not self._deliveries:
            self._session.lost(clean=True)
            self._session.end(Dropped(self._session.number))

    def _drain(self, until: Instant) -> None:
        """Lets running requests have most of a shutdown's grace."""
        now = self._clock.now()
        if (left := until - now.mono) > 0:
            at = after(now, left - min(REPORT_MARGIN, left // 2))
            self._timers.append(self._clock.call_at(at, self.interrupt))
        else:
            self.interrupt()

    def interrupt(self) -> None:
        """Gives up all requests, which uses none of their tasks' attempts, and ends the session."""
        self.retire()
        for lease, delivery in list(self._deliveries.items()):
            assert delivery.task is not None
            delivery.task.cancel()
            delivery.transmission.is_abandoned = True
            if delivery.transmission.has_begun:
                message = "the server stopped before the endpoint answered"
                self._report(Failed(lease, message, interrupted=True, still_running=True))
            else:
                self._give_back(lease)

    def _offer_slots(self) -> None:
        """Tells the engine how many attempts the endpoint gets now, and why not more."""
        now, circuit = self._clock.now(), self._circuit
        if not self._deliveries:
            circuit.expire(now.mono)
        slots = 0 if self._is_retired else circuit.slots(self.endpoint.concurrency, now.mono)
        if slots:
            slots = min(slots + self._lingering, self.endpoint.concurrency)
        if (slots, circuit.outage) != self._offered:
            if bool(circuit.outage) != bool(self._offered[1]):
                self._log_health()
                if circuit.outage:
                    self._withdraw_waiting()
            self._offered = (slots, circuit.outage)
            self._session.set_slots(slots, circuit.outage)
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        if not self._is_retired and (at := circuit.next_change(now.mono)) is not None:
            self._alarm = self._clock.call_at(after(now, at - now.mono), self._offer_slots)

    def _log_health(self) -> None:
        pool, outage = self._pool, self._circuit.outage
        if outage:
            text = "the webhook of pool %s is down, and gets one request at a time: %s"
            log.warning(text, pool, outage, extra={"action": "webhook_down", "pool": pool})
        else:
            text = "the webhook of pool %s gets requests at its full concurrency again"
            log.info(text, pool, extra={"action": "webhook_up", "pool": pool})

    def _warn_of_files(self) -> None:
        now, last = self._clock.now().mono, self._warned_of_files_at
        if last is None or now - last >= NO_FILES_WARNING_PAUSE:
            self._warned_of_files_at = now
            text = (
                "requests to the webhook of pool %s wait, because this server has too many open "
                "files: raise its limit, or lower the webhooks' concurrency"
            )
            log.warning(text, self._pool, extra={"action": "webhook_no_files", "pool": self._pool})

    # --- attempts --------------------------------------------------------------------------------

    def _accept(self, leases: list[Lease]) -> None:
        """Starts the requests. Leases that were on their way when the slots shrank go back."""
        room = max(0, self._offered[0] - len(self._deliveries))
        for lease in leases[:room]:
            delivery = self._deliveries[lease.lease] = _Delivery(
                lease,
                Reservation(self._term.request_budget, self._pool),
                Reservation(self._term.response_budget, self._pool),
            )
            delivery.task = self._start(self._deliver(delivery))
        self._session.give_back([lease.lease for lease in leases[room:]])

    async def _deliver(self, delivery: _Delivery) -> None:
        try:
            await self._attempt(delivery)
        except Withdrawn:
            self._end_without_result(delivery)
        except _PayloadUnread:
            await self._give_back_later(delivery)
        except OutOfFiles:
            self._warn_of_files()
            await self._give_back_later(delivery)
        except _PayloadLost:
            del self._deliveries[delivery.lease.lease]
            self._session.lacks_payload(delivery.lease.lease)
            self._leave_if_done()
        finally:
            delivery.request_room.release()
            delivery.response_room.release()

    async def _attempt(self, delivery: _Delivery) -> None:
        lease = delivery.lease
        try:
            content_type, body = await self._body(delivery)
        except Refused as refused:
            message = f"the outcomes of its parents can't be read: {refused}"
            counts = refused.refusal.reason not in _TRANSIENT
            if counts or not _must_stay_unstarted(lease):
                self._report(Failed(lease.lease, message, uses_attempt=counts, is_unsent=True))
            else:
                await self._give_back_later(delivery)
            return
        # The body has the payload now, so one that was read from the store can be freed.
        lease = delivery.lease = replace(lease, spec=replace(lease.spec, payload=b""))
        transmission = delivery.transmission
        transmission.is_late = lambda: delivery.is_aborted or self._is_late(lease)
        transmission.is_last = lease.last_attempt is not None
        transmission.on_begin = lambda: self._note_sent(delivery)
        if not transmission.is_late():
            began = self._clock.now().mono
            outcome = await self._post(delivery, content_type, body)
            if not transmission.is_abandoned:  # that would say nothing about the endpoint
                await self._settle(delivery, outcome, began)
                return
        self._end_without_result(delivery)

    def _note_sent(self, delivery: _Delivery) -> None:
        delivery.sent_at = self._clock.now().mono
        if delivery.lease.spec.timeout is not None:
            self._session.began_request(delivery.lease.lease)

    def _end_without_result(self, delivery: _Delivery) -> None:
        if delivery.is_aborted:
            self._report(CancelledByWorker(delivery.lease.lease))
        else:
            self._give_back(delivery.lease.lease)

    def _is_late(self, lease: Lease) -> bool:
        return lease.send_by is not None and lease.send_by < self._clock.now().wall

    async def _settle(self, delivery: _Delivery, outcome: Outcome, began: Instant) -> None:
        """Reports a request's result, after the circuit has taken note of it."""
        lease, (result, report) = delivery.lease, outcome
        self._results[result] += 1
        may_run_twice = lease.last_attempt is None or lease.last_attempt.renewable
        # An endpoint may close a connection whose response the server leaves unread.
        was_held_up = result is Result.DISCONNECTED and delivery.response_room.was_short
        is_excused = not was_held_up and self._circuit.record(
            lease.task_id, outcome, began, self._clock.now().mono, may_run_twice=may_run_twice
        )
        if is_excused and isinstance(report, Failed):
            wait = report.retry_after
            if not self._circuit.outage:
                wait = max(wait or 0, self._circuit.wait_of(lease.task_id))
            is_unsent = result is Result.UNREACHABLE
            report = replace(report, uses_attempt=False, retry_after=wait, is_unsent=is_unsent)
        may_run_on = isinstance(report, Failed) and report.still_running
        if may_run_on and (lease.spec.sequence or lease.spec.resources):
            delivery.response_room.release()
            await self._await_timeout(began + delivery.timeout)
        elif delivery.response_room.size:
            self._offer_slots()
            await self._session.room()  # or outputs would pile up before a slow store
        self._offer_slots()  # before the report, which frees a slot
        if delivery.is_aborted and not may_run_on:
            self._report(CancelledByWorker(lease.lease))
        elif result is Result.UNREACHABLE and _must_stay_unstarted(lease):
            self._give_back(lease.lease)
        else:
            self._report(report)

    async def _await_timeout(self, ends_at: Instant) -> None:
        """Keeps a lease until the TTL that follows its report covers the rest of the timeout."""
        now = self._clock.now()
        until = ends_at - self._lease_ttl
        if until > now.mono:
            self._lingering += 1
            self._offer_slots()
            try:
                await self._clock.sleep_until(after(now, until - now.mono))
            finally:
                self._lingering -= 1

    async def _body(self, delivery: _Delivery) -> tuple[str, bytes | Upload]:
        """The content type and the body of a request, once there is room for it."""
        room = delivery.request_room
        while True:
            is_payload_only = self.endpoint.sends_payload_only
            content_type, body = await self._content(delivery)
            if is_payload_only != self.endpoint.sends_payload_only:  # reloaded meanwhile
                del body
                continue
            if room.resize(size := len(body)):
                return content_type, Upload(body, room.release) if room.size else body
            del body  # base64 or escapes made it larger than its room
            await self._reserve(delivery, size)

    async def _reserve(self, delivery: _Delivery, size: int) -> None:
        """Waits for room for a request, as long as that may still be sent."""
        room, send_by = delivery.request_room, delivery.lease.send_by
        if not room.try_acquire(size):
            late = Now(NEVER if send_by is None else send_by + 1, NEVER)
            alarm = self._clock.call_at(late, room.withdraw)
            try:
                await room.acquire(size)
            finally:
                alarm.cancel()

    async def _content(self, delivery: _Delivery) -> tuple[str, bytes]:
        lease, term = delivery.lease, self._term
        is_payload_only = self.endpoint.sends_payload_only
        size = payload_bytes = lease.evicted_bytes or len(lease.spec.payload)
        if lease.parents and not is_payload_only:
            size += term.output_bytes_max
        if payload_bytes > SMALL_BYTES:
            await self._reserve(delivery, size)
        if lease.evicted_bytes:
            lease = replace(lease, spec=replace(lease.spec, payload=await self._payload(lease)))
        if is_payload_only:
            return requests.payload_type(lease.spec), lease.spec.payload
        return JSON_TYPE, await requests.task_body(
            lease,
            term.driver.inbox,
            term.output_bytes_max,
            term.output_reads,
            lambda: self._reserve(delivery, size),
        )

    async def _payload(self, lease: Lease) -> bytes:
        loader = self._term.driver.inbox.loader
        try:
            found = await loader.payloads({lease.task_id: lease.evicted_bytes})
        except Refused as refused:
            text = "a payload could not be read, its task is offered again: %s"
            log.warning(text, refused.refusal.message, extra={"action": "store_late"})
            raise _PayloadUnread from None
        if not found:
            raise _PayloadLost
        return found[lease.task_id]

    async def _post(self, delivery: _Delivery, content_type: str, body: bytes | Upload) -> Outcome:
        lease, transmission = delivery.lease, delivery.transmission
        connections, now = self._connections, self._clock.now()
        endpoint, bytes_max = connections.endpoint, self._term.output_bytes_max
        message_id = requests.message_id_of(lease)
        headers = {
            "content-type": content_type,
            **requests.signature_headers(
                endpoint.keys,
                message_id,
                now.wall // SECOND,
                body.content if isinstance(body, Upload) else body,
            ),
            **requests.trace_headers(lease.spec),
        }
        posting = asyncio.create_task(connections.post(headers, body, bytes_max, transmission))
        timeout = _Timeout(self._clock, posting, transmission)

        async def reserve(size: int) -> None:
            if not delivery.response_room.try_acquire(size):
                left = timeout.stop()
                await delivery.response_room.acquire(size)
                timeout.start(max(left, STALL_GRACE_MAX))

        transmission.reserve = reserve
        delivery.timeout = round(endpoint.timeout_s * SECOND)
        timeout.start(delivery.timeout)
        try:
            await asyncio.wait({posting})
        except asyncio.CancelledError:
            _cancel(posting)
            await asyncio.gather(posting, return_exceptions=True)
            raise
        finally:
            timeout.stop()
            transmission.reserve = None
            if isinstance(body, Upload):
                body.close()
        if posting.cancelled():
            if (head := transmission.error_head) is not None:
                return self._classify(delivery, head, endpoint)
            if transmission.awaits_tunnel:
                return Outcome(Result.UNREACHABLE, Failed(lease.lease, f"{NO_TUNNEL}: timed out"))
            if not transmission.has_begun:
                message = "cannot connect to the endpoint: timed out"
                return Outcome(Result.UNREACHABLE, Failed(lease.lease, message))
            message = f"the endpoint sent no complete response within {endpoint.timeout_s:g} s"
            return Outcome(Result.TIMED_OUT, Failed(lease.lease, message, still_running=True))
        try:
            response = posting.result()
        except InvalidResponse as error:
            return Outcome(Result.FAILED, Failed(lease.lease, str(error), still_running=True))
        except NoResponse as error:
            result = Result.DISCONNECTED if error.was_sent else Result.UNREACHABLE
            return Outcome(result, Failed(lease.lease, str(error), still_running=error.was_sent))
        if response.status < 300 and transmission.early and transmission.early.is_sending_stopped:
            message = (
                f"the endpoint answered {response.status}, but did not read the request "
                f"within {endpoint.timeout_s:g} s"
            )
            return Outcome(Result.TIMED_OUT, Failed(lease.lease, message, still_running=True))
        if not self._has_warned_of_length and may_hide_cut(response):
            self._has_warned_of_length = True
            text = (
                "the webhook of pool %s answers without a length, so an output that is cut off "
                "would count as complete: send Content-Length, or chunks"
            )
            log.warning(text, self._pool, extra={"action": "webhook_no_length", "pool": self._pool})
        if inflates_beyond(response, SMALL_BYTES):
            await delivery.response_room.acquire(bytes_max)  # only an abort withdraws it
        return self._classify(delivery, response, endpoint)

    def _classify(self, delivery: _Delivery, response: Response, endpoint: Endpoint) -> Outcome:
        now, bytes_max = self._clock.now(), self._term.output_bytes_max
        took = now.mono - delivery.sent_at
        return classify(delivery.lease.lease, response, bytes_max, now.wall, endpoint.redact, took)

    async def _give_back_later(self, delivery: _Delivery) -> None:
        await self._clock.sleep_until(after(self._clock.now(), REREAD_PAUSE))
        self._give_back(delivery.lease.lease)

    def _give_back(self, lease: int) -> None:
        if self._deliveries.pop(lease, None) is not None:
            self._session.give_back([lease])
            self._leave_if_done()

    def _report(self, report: Report) -> None:
        if self._deliveries.pop(report.lease, None) is not None:
            self._session.reported(0, [report])
            self._leave_if_done()


def _must_stay_unstarted(lease: Lease) -> bool:
    """A failure counts as a start, which lifts a start limit and decides what is superseded."""
    return lease.send_by is not None or (lease.attempt == 1 and bool(lease.spec.sequence))


def _cancel(request: asyncio.Task[Any], *, is_repeat: bool = False) -> None:
    """Cancels a request until it has ended.

    The HTTP library can lose a cancellation that coincides with one of its own. But a request that
    is being cancelled first gets time to close its connection.
    """
    if not request.done():
        if is_repeat or not request.cancelling():
            request.cancel()
        request.get_loop().call_later(CANCEL_AGAIN_S, lambda: _cancel(request, is_repeat=True))
