"""Worker stream messages: batched from protocol version 4 on, single in version 3.

Rules a change must keep:

1. A worker's report is cleaned, never refused: one bad text must not cost the others.
2. No message is built larger than the limit: leases and aborts are split by size.
3. Effects keep their order within one stream.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, repeat

import msgspec

from cronoq_server._proto import task_pb2, workers_pb2
from cronoq_server.api.errors import PROTOCOL
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.failures import read_failure
from cronoq_server.api.messages.journal import JournalReader, entry_message
from cronoq_server.api.messages.read import RESERVED_BYTES, SpecReader
from cronoq_server.api.messages.task_fields import MULTIPLIER_MAX, read_retry_policy
from cronoq_server.api.messages.write import fill_pairs, fill_progress
from cronoq_server.engine import (
    SECOND,
    YEAR,
    CancelAttempt,
    CancelledByWorker,
    Completed,
    Failed,
    Joined,
    Lease,
    Nacked,
    Pairs,
    Progress,
    Receipt,
    Report,
    Resume,
    StepRetry,
    Unhandled,
)

UNSTATED_VERSION = 3
BATCHES_SINCE = 4
JOURNALS_SINCE = 5
EXTENDED_SINCE = 6
COLUMNS_MIN = 4
"""Fewer leases than this are cheaper in rows."""

KINDS_MAX = 10_000
TYPES_KEPT = 1000
PLACE_MAX = 300
UNHANDLED_MAX = 10_000
_LEASE_BYTES = 3672
_ABORT_BYTES = 64
_ROW_BYTES = 48
_ENTRY_BYTES = 120
_WORST_CHARACTER = 4


class Registration(msgspec.Struct, frozen=True):
    """A worker's validated registration.

    Attributes:
        pool: The pool it serves.
        slots: Slots it asks for.
        name: What it calls itself.
        labels: Labels it claims.
        kinds: Kinds it serves; empty = any.
        version: The version of the session: the lower of both sides'.
        sdk: What its SDK calls itself.
        resume: The session it wants to resume.
        columns: Whether it reads leases in columns.
        task_columns: Whether it also reads the columns for what differs from task to task.
        known_kinds: Kinds it knows, if it serves any kind; for listings only.
        heartbeat_ms: The interval of its heartbeats, also while it is idle; 0 if it states none.
        prefetch: How many leases it can hold beyond its slots.
        attached_receipts: Whether it reads a receipt that comes with leases.
        keepalives: Whether it reads keepalives.
        max_slots: The most slots that it may ask for later; 0 if it states none.
        proposal: The token that it proposes while it has had no session.
    """

    pool: str
    slots: int
    name: str
    labels: Pairs
    kinds: tuple[str, ...]
    version: int
    sdk: str
    resume: Resume | None
    columns: bool = False
    task_columns: bool = False
    known_kinds: tuple[str, ...] = ()
    heartbeat_ms: int = 0
    prefetch: int = 0
    attached_receipts: bool = False
    keepalives: bool = False
    max_slots: int = 0
    proposal: Resume | None = None

    @property
    def batches(self) -> bool:
        """Whether the session has batches, receipts and resume."""
        return self.version >= BATCHES_SINCE

    def earlier_session(self, token_end: bytes) -> Resume | None:
        """The session to take over: the one it names, or one whose answer it may have missed."""
        if self.proposal is None:
            return self.resume
        return Resume(self.proposal.token + token_end, (), self.proposal.number)


def read_register(
    message: workers_pb2.Register, reader: SpecReader, labels_max: int
) -> Registration:
    """Reads how a worker opens its session.

    Raises:
        Refused: A name, label or kind is invalid.
    """
    validators.count(message.kinds, "register.kinds", KINDS_MAX)
    version = min(PROTOCOL, message.protocol_version or UNSTATED_VERSION)
    resume = proposal = None
    if version >= BATCHES_SINCE and message.HasField("resume"):
        token = message.resume.session_token[: validators.TOKEN_MAX]
        resume = Resume(token, tuple(message.resume.leases), message.resume.number)
    elif version >= BATCHES_SINCE and message.HasField("proposal"):
        token = message.proposal.session_token[: validators.TOKEN_MAX]
        proposal = Resume(token, (), message.proposal.number)
    return Registration(
        pool=reader.pool(message.pool, "register.pool"),
        slots=message.slots,
        name=validators.clean(message.worker_name, validators.LABEL_MAX),
        labels=validators.pairs(message.labels, "register.labels", labels_max),
        kinds=tuple(sorted({validators.word(kind, "register.kinds") for kind in message.kinds})),
        version=version,
        sdk=validators.clean(message.sdk, validators.LABEL_MAX),
        resume=resume,
        known_kinds=tuple(
            validators.clean(kind, validators.LABEL_MAX) for kind in message.known_kinds[:KINDS_MAX]
        ),
        columns=message.columns and version >= BATCHES_SINCE,
        task_columns=message.task_columns,
        attached_receipts=message.attached_receipts,
        keepalives=message.keepalives,
        heartbeat_ms=message.heartbeat_ms,
        prefetch=message.prefetch,
        max_slots=message.max_slots,
        proposal=proposal,
    )


class ReportReader:
    """Reads what workers report, made storable."""

    def __init__(
        self, message_bytes_max: int, journals: JournalReader | None = None, version: int = PROTOCOL
    ) -> None:
        """Without `journals`, as before version 5, journal reports are of no known kind."""
        self._journals = journals
        self._version = version
        self._output_max = message_bytes_max - RESERVED_BYTES
        self._types: dict[str, str] = {"": ""}

    def reports(self, message: workers_pb2.Reports) -> list[Report]:
        """All reports of a message, without those of a kind that is not known."""
        read: list[Report] = []
        for entry in message.reports:
            which = entry.WhichOneof("report")
            if which == "complete":
                read.append(self.complete(entry.complete))
            elif which == "fail":
                read.append(fail(entry.fail, self._version))
            elif which == "nack":
                read.append(nack(entry.nack))
            elif which == "cancelled":
                read.append(cancelled(entry.cancelled))
            elif which == "completes":
                read += self._completes(entry.completes)
            elif which == "record" and self._journals is not None:
                read.append(self._journals.record(entry.record))
            elif which == "suspend" and self._journals is not None:
                read.append(self._journals.suspend(entry.suspend))
            elif which == "restart" and self._journals is not None:
                read.append(self._journals.restart(entry.restart))
        return read

    def _completes(self, message: workers_pb2.CompleteColumns) -> Iterator[Report]:
        """Results in columns; columns of different lengths break the protocol."""
        leases, outputs, said = message.leases[:], message.outputs[:], message.content_type
        if len(leases) != len(outputs):
            raise validators.invalid("completes.outputs", "must have one entry per lease")
        if max(map(len, outputs), default=0) > self._output_max:
            return (
                self.complete(workers_pb2.Complete(lease=lease, output=output, content_type=said))
                for lease, output in zip(leases, outputs, strict=True)
            )
        content_type = self._types.get(said) or self._remember(said)
        return map(Completed, leases, outputs, repeat(content_type))

    def complete(self, message: workers_pb2.Complete) -> Report:
        """A result; an oversized one becomes a permanent failure."""
        output, said = message.output, message.content_type
        if len(output) > self._output_max:
            text = f"output too large ({len(output)} > {self._output_max} bytes)"
            return Failed(message.lease, text, permanent=True, unhandled=Unhandled())
        content_type = self._types.get(said)
        if content_type is None:
            content_type = self._remember(said)
        return Completed(message.lease, output, content_type)

    def _remember(self, said: str) -> str:
        """Cleans a media type once; outputs then share the one text."""
        if len(self._types) >= TYPES_KEPT:
            self._types = {"": ""}
        content_type = self._types[said] = validators.clean(said, validators.LABEL_MAX)
        return content_type


def fail(message: workers_pb2.Fail, version: int = UNSTATED_VERSION) -> Failed:
    """A failure, cleaned."""
    after = message.retry_after_s if message.HasField("retry_after_s") else None
    text, failure = read_failure(message.message, message.failure)
    is_snooze = message.HasField("snooze") and not message.permanent
    if is_snooze:
        text = validators.clean(message.snooze.reason, validators.LABEL_MAX)
    delay = validators.clean_delay(after)
    if after and after * SECOND > validators.RETRY_AFTER_MAX:
        delay = validators.RETRY_AFTER_MAX + 1  # the engine cuts it, and says so if the task waits
    step_retry = None
    if message.HasField("step_retry"):
        step_retry, note = _step_retry(message.step_retry)
        if note:
            text = f"{text} {note}".lstrip()
    return Failed(
        lease=message.lease,
        snoozed=is_snooze,
        message=text,
        failure=failure,
        permanent=message.permanent,
        retry_after=delay,
        keeps_backoff=message.keeps_backoff,
        interrupted=message.interrupted,
        unhandled=_unhandled(message) if message.permanent and version >= EXTENDED_SINCE else None,
        place=message.place and validators.clean(message.place, PLACE_MAX),
        step_retry=step_retry,
        still_running=message.still_running,
        tried=_tried(message.tried_steps),
    )


def _tried(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(validators.clean(name, validators.LABEL_MAX) for name in names[:UNHANDLED_MAX])


def _unhandled(message: workers_pb2.Fail) -> Unhandled:
    def names(listed: Sequence[str]) -> tuple[str, ...]:
        return tuple(name[: validators.LABEL_MAX] for name in listed[:UNHANDLED_MAX])

    signal = message.undecodable_signal[: validators.LABEL_MAX]
    return Unhandled(names(message.unhandled_steps), names(message.unhandled_waits), signal)


def _step_retry(message: workers_pb2.StepRetry) -> tuple[StepRetry, str]:
    """Clamps the policy's numbers, with a note if any changed. A negative one or NaN is unset."""
    policy = task_pb2.RetryPolicy()
    policy.CopyFrom(message.policy)
    replaced = []
    for name, limit in (
        ("initial_backoff_s", YEAR / SECOND),
        ("multiplier", MULTIPLIER_MAX),
        ("max_backoff_s", YEAR / SECOND),
    ):
        number = getattr(policy, name)
        if not 0 <= number <= limit:
            setattr(policy, name, limit if number > 0 else 0.0)
            replaced.append(name)
    names = ", ".join(replaced)
    note = names and f"(the step's retry numbers are out of range and were replaced: {names})"
    return StepRetry(read_retry_policy(policy, "step_retry"), message.tries), note


def cancelled(message: workers_pb2.Cancelled) -> CancelledByWorker:
    """The end of a cancelled handler, its reason cleaned."""
    reason = validators.clean(message.reason)
    return CancelledByWorker(message.lease, reason, _tried(message.tried_steps))


def nack(message: workers_pb2.Nack) -> Nacked:
    """An attempt given back, its reason cleaned."""
    change = validators.clean(message.unknown_change, validators.LABEL_MAX)
    return Nacked(message.lease, validators.clean(message.reason), change, message.unstarted)


def read_progress(message: workers_pb2.Heartbeats) -> tuple[tuple[int, Progress], ...]:
    """The progress in a beat; content above 1 KiB is left out."""
    news = []
    for entry in message.progress:
        progress = entry.progress
        fraction = progress.fraction if progress.HasField("fraction") else None
        content = progress.data if len(progress.data) <= validators.PROGRESS_MAX else b""
        news.append((entry.lease, Progress(content, validators.clean_fraction(fraction))))
    return tuple(news)


def registered(joined: Joined, version: int, message_bytes_max: int) -> workers_pb2.ServerMessage:
    """The first message of a session."""
    message = workers_pb2.ServerMessage()
    target = message.registered
    target.worker_id = joined.session
    target.lease_ttl_s = joined.lease_ttl / SECOND
    target.slots = joined.slots
    target.prefetch = joined.prefetch
    target.protocol_version = version
    target.max_message_bytes = message_bytes_max
    if version >= BATCHES_SINCE:
        target.columns = True
        target.sequences = True
        target.session_token = joined.token
        target.adopted.extend(joined.adopted)
        target.reports_seen = joined.reports_seen
    if version >= EXTENDED_SINCE:
        target.max_journal_rows, target.max_journal_bytes = joined.journal_limits
    return message


def lease_batches(
    leases: Sequence[Lease], session_ttl: int, bytes_max: int
) -> Iterator[workers_pb2.ServerMessage]:
    """Leases in as few messages as their sizes allow."""
    message, size = workers_pb2.ServerMessage(), 0
    add = message.leases.leases.add
    for lease in leases:
        spec = lease.spec
        length = _LEASE_BYTES + len(spec.payload) + _WORST_CHARACTER * len(spec.key)
        has_journal = lease.entries or lease.last_attempt or lease.tried
        if has_journal or spec.tags or lease.parents or spec.trace_context:
            length += _marks_bytes(lease)
        if size and size + length > bytes_max:
            yield message
            message, size = workers_pb2.ServerMessage(), 0
            add = message.leases.leases.add
        _fill_lease(add(), lease, session_ttl)
        size += length
    if size:
        yield message


def lease_columns(
    leases: Sequence[Lease], session_ttl: int, bytes_max: int, task_columns: bool = False
) -> Iterator[workers_pb2.ServerMessage]:
    """Leases in one message of columns; in rows if they are few, or too large for one."""
    payloads = [lease.spec.payload for lease in leases]
    keys = [lease.spec.key for lease in leases]
    key_size = _WORST_CHARACTER * sum(map(len, keys))
    size = sum(map(len, payloads)) + key_size + _ROW_BYTES * len(leases)
    if len(leases) >= COLUMNS_MIN and size <= bytes_max:
        message = workers_pb2.ServerMessage()
        target = message.lease_columns
        _share(target, leases, session_ttl, task_columns)
        if size + target.ByteSize() <= bytes_max:
            target.leases.extend([lease.lease for lease in leases])
            target.task_ids.extend([lease.task_id for lease in leases])
            target.payloads.extend(payloads)
            if key_size:
                target.keys.extend(keys)
            return iter((message,))
    return lease_batches(leases, session_ttl, bytes_max)


def _share(
    target: workers_pb2.LeaseColumns, leases: Sequence[Lease], session_ttl: int, task_columns: bool
) -> None:
    """Fills the table of what leases share, and their indexes into it."""
    # Everything that `_fill_own` reads.
    own = [
        (spec.kind, spec.priority, spec.tags, spec.trace_context, lease.deadline_at)
        for lease in leases
        for spec in (lease.spec,)
    ]
    in_columns = task_columns and own.count(own[0]) < len(own)
    known: dict[object, int] = {}
    indexes = []
    last, index = None, 0
    for lease, fields in zip(leases, own, strict=True):
        spec = lease.spec
        # Everything that `_fill_shared` reads.
        shared = (
            lease.attempt,
            lease.ttl,
            lease.progress,
            lease.parents,
            lease.journal_rows,
            lease.entries,
            lease.journal_bytes,
            lease.generation,
            lease.last_attempt,
            lease.tried,
            lease.step_key_prefix,
            spec.pool,
            spec.content_type,
            spec.timeout,
            in_columns or fields,
        )
        if shared != last:
            last, count = shared, len(known)
            index = known.setdefault(shared, count)
            if index == count:
                _fill_shared(template := target.shared.add(), lease, session_ttl)
                if not in_columns:
                    _fill_own(template, lease)
        indexes.append(index)
    if len(known) > 1:
        target.shared_indexes.extend(indexes)
    if in_columns:
        kinds, priorities, tags, trace_contexts, deadlines = zip(*own, strict=True)
        target.kinds.extend(kinds)
        target.priorities.extend(priorities)
        _fill_maps(target.tags, tags)
        _fill_maps(target.trace_contexts, trace_contexts)
        if deadlines.count(None) < len(deadlines):  # 0 stands for none
            target.deadlines_unix_ns.extend([0 if at is None else at or 1 for at in deadlines])


def _fill_maps(target: task_pb2.MapColumn, maps: Sequence[Pairs]) -> None:
    if any(maps):
        names, values = zip(*chain.from_iterable(maps), strict=True)
        target.counts.extend(list(map(len, maps)))
        target.names.extend(names)
        target.values.extend(values)


def single_leases(leases: Sequence[Lease], session_ttl: int) -> Iterator[workers_pb2.ServerMessage]:
    """One message per lease."""
    for lease in leases:
        message = workers_pb2.ServerMessage()
        _fill_lease(message.lease, lease, session_ttl)
        yield message


def abort_batches(effect: CancelAttempt, bytes_max: int) -> Iterator[workers_pb2.ServerMessage]:
    """Aborts in as few messages as their sizes allow."""
    message, size = workers_pb2.ServerMessage(), 0
    for lease, reason in effect.aborts:
        length = _ABORT_BYTES + _WORST_CHARACTER * len(reason)
        if size and size + length > bytes_max:
            yield message
            message, size = workers_pb2.ServerMessage(), 0
        entry = message.aborts.aborts.add()
        entry.lease = lease
        entry.reason = reason
        size += length
    if size:
        yield message


def single_aborts(effect: CancelAttempt) -> Iterator[workers_pb2.ServerMessage]:
    """One message per abort."""
    for lease, reason in effect.aborts:
        message = workers_pb2.ServerMessage()
        message.abort.lease = lease
        message.abort.reason = reason
        yield message


def receipt(effect: Receipt) -> workers_pb2.ServerMessage:
    """The message that acknowledges reports and heartbeats."""
    message = workers_pb2.ServerMessage()
    message.receipt.reports = effect.reports
    message.receipt.heartbeats = effect.heartbeats
    message.receipt.renewed_ms = effect.renewed_ms
    return message


def shutdown(reason: str, not_leader: bool) -> workers_pb2.ServerMessage:
    """No more leases come."""
    message = workers_pb2.ServerMessage()
    message.shutdown.reason = reason
    message.shutdown.not_leader = not_leader
    return message


def _fill_lease(target: workers_pb2.Lease, lease: Lease, session_ttl: int) -> None:
    spec = lease.spec
    target.lease = lease.lease
    target.task_id = lease.task_id
    if spec.payload:
        target.payload = spec.payload
    if spec.key:
        target.key = spec.key
    _fill_own(target, lease)
    _fill_shared(target, lease, session_ttl)


def _fill_own(target: workers_pb2.Lease, lease: Lease) -> None:
    """The fields that often differ from task to task, and so have columns."""
    spec = lease.spec
    target.kind = spec.kind
    target.priority = spec.priority  # type: ignore[assignment]
    if spec.tags:
        fill_pairs(target.tags, spec.tags)
    if spec.trace_context:
        fill_pairs(target.trace_context, spec.trace_context)
    if lease.deadline_at is not None:
        target.deadline_unix_ns = lease.deadline_at


def _fill_shared(target: workers_pb2.Lease, lease: Lease, session_ttl: int) -> None:
    spec = lease.spec
    target.attempt = lease.attempt
    target.pool = spec.pool
    if spec.content_type:
        target.content_type = spec.content_type
    if lease.journal_rows:
        target.journal = lease.journal_rows
        # The engine attaches only small journals: they fit into `RESERVED_BYTES`.
        target.entries.extend(map(entry_message, lease.entries))
    if lease.journal_bytes or lease.generation:
        target.journal_bytes = lease.journal_bytes
        target.generation = lease.generation
    if lease.tried:
        target.tried.extend(lease.tried)
    if lease.step_key_prefix:
        target.step_key_prefix = lease.step_key_prefix
    if (last := lease.last_attempt) is not None:
        target.last_attempt.SetInParent()
        if last.renewable:
            target.last_attempt.renewable = True
            target.last_attempt.place = last.place
    if lease.ttl != session_ttl:
        target.lease_ttl_s = lease.ttl / SECOND
    if spec.timeout is not None:
        target.timeout_s = spec.timeout / SECOND
    if lease.progress is not None:
        fill_progress(target.last_progress, lease.progress)
    if lease.parents:
        target.parents.extend(lease.parents)


def _marks_bytes(lease: Lease) -> int:
    """An upper bound of what a lease's maps, parents and journal take."""
    spec = lease.spec
    characters = sum(len(name) + len(value) for name, value in spec.tags)
    characters += sum(len(name) + len(value) for name, value in spec.trace_context)
    characters += len(lease.last_attempt.place) if lease.last_attempt else 0
    characters += sum(map(len, lease.tried))
    entries = len(spec.tags) + len(spec.trace_context) + len(lease.tried)
    journal = 0
    for entry in lease.entries:
        characters += sum(map(len, (entry.name, entry.content_type, entry.message, entry.signal)))
        characters += len(entry.first) + len(entry.error_type) + len(entry.before)
        journal += _ENTRY_BYTES + len(entry.content)
        if entry.failure is not None:
            characters += entry.failure.size
    return journal + _WORST_CHARACTER * characters + 16 * entries + 11 * len(lease.parents)
