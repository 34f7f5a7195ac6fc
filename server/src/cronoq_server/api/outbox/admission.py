"""Admits outbox rows by the rules of an HTTP submit; an outbox acts as a client credential."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from cronoq_server._proto import task_pb2
from cronoq_server.api.access.auth import Principal, Role
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.http import parse
from cronoq_server.api.http.requests import NewTask
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import DEFAULT_KIND, SpecReader
from cronoq_server.api.outbox.sql_values import normalized
from cronoq_server.api.services import tenancy
from cronoq_server.config import OutboxConfig
from cronoq_server.engine import (
    SECOND,
    Duration,
    ErrorReason,
    Inherited,
    Instant,
    KindDefaults,
    Refusal,
    SubmitMode,
    TaskSpec,
    row_prefix,
)
from cronoq_server.outbox.database import Row
from cronoq_server.outbox.relay import FINAL_REASONS, Rejection
from cronoq_server.outbox.sequences import Name
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import Topology


class _RowTask(NewTask):
    """SDKs decline the kind's defaults with null, since older servers would refuse `false`."""

    kind_defaults: bool | None = True


class RowAdmission:
    """See `relay.Admission`."""

    def __init__(
        self,
        engine: EngineClient,
        reader: SpecReader,
        pools: Sequence[str],
        topology: Topology | None,
    ) -> None:
        self._engine = engine
        self._reader = reader
        self._pools = frozenset(pools)
        self._topology = topology

    def set_pools(self, pools: Sequence[str]) -> None:
        """Takes the pools of a reloaded configuration."""
        self._pools = frozenset(pools)

    def queue_of(self, pool: str) -> tuple[str, ...] | None:
        """Rows of unknown pools belong to the shard with the lowest number."""
        pool = pool or self._reader.default_pool
        if (topology := self._topology) is not None:
            first = min(topology.shards, key=lambda shard: shard.number)
            if (topology.of_pool(pool) or first) is not topology.own:
                return None
        if pool not in self._pools and not self._is_declared(pool):
            return ()
        return (pool, "") if pool == self._reader.default_pool else (pool,)

    def _is_declared(self, pool: str) -> bool:
        try:
            return self._engine.leader().has_pool(pool)
        except Refused:
            return False  # a server that does not lead admits no rows

    def kind_sequences(self, pool: str) -> dict[str, str]:
        """A row without a kind has the default one."""
        defaults, pool = self._engine.leader().kind_defaults(), pool or self._reader.default_pool
        found = {
            kind: options.sequence
            for (its_pool, kind), options in (defaults.options.items() if defaults else ())
            if options.sequence and its_pool == pool
        }
        if DEFAULT_KIND in found:
            found[""] = found[DEFAULT_KIND]
        return found

    def has_holding_kinds(self, pool: str) -> bool:
        """Their rows need not name the option."""
        defaults, pool = self._engine.leader().kind_defaults(), pool or self._reader.default_pool
        declared = defaults.options.items() if defaults else ()
        return any(one.hold_on_failure and its_pool == pool for (its_pool, _), one in declared)

    async def admit(
        self,
        config: OutboxConfig,
        rows: Sequence[Row],
        names: Mapping[int, Name],
        behind_gap: Collection[int],
    ) -> dict[int, Rejection]:
        """Submits each row on its own, in order."""
        who = Principal(f"outbox {config.name}", Role.CLIENT, config.pools, tenant=config.tenant)
        wall, defaults = self._engine.wall(), self._engine.leader().kind_defaults()
        mono = time.monotonic_ns()
        read = [read_row(self._reader, row, wall, defaults, mono - row.read_at) for row in rows]
        for index, (row, spec) in enumerate(zip(rows, read, strict=True)):
            if isinstance(spec, TaskSpec):
                prefix = row_prefix(row.key, row.written_at)
                read[index] = msgspec.structs.replace(spec, step_key_prefix=prefix)
        gaps = set()
        for index, spec in enumerate(read if behind_gap else ()):
            if rows[index].id in behind_gap and isinstance(spec, TaskSpec) and spec.hold_on_failure:
                read[index] = _gap_refusal(spec.sequence)
                gaps.add(index)

        def sequences() -> list[tuple[str, str, str]]:
            """The rows share a pool. One that leaves a gap stops no other."""
            named = (None if i in gaps else names.get(row.id) for i, row in enumerate(rows))
            return [("", *(name or ("", ""))) for name in named]

        specs, refused = await tenancy.permitted(self._engine, who, read, sequences)
        if refused and names:
            refused = _postponed(sequences(), refused) | refused
        if indexes := [index for index in range(len(rows)) if index not in refused]:
            admitted = await self._engine.submit(
                specs[: len(indexes)], SubmitMode.MANY, who=who, stop_reasons=FINAL_REASONS
            )
            refused.update((indexes[index], refusal) for index, refusal in admitted.refusals)
        rejected = {index: _rejection(read[index], refusal) for index, refusal in refused.items()}
        return rejected | {index: Rejection(refused[index], leaves_gap=True) for index in gaps}


def _postponed(
    sequences: Sequence[tuple[str, str, str]], refused: Mapping[int, Refusal]
) -> dict[int, Refusal]:
    """Does for refusals ahead of the engine what `Submit.stop_reasons` does within it."""
    first: dict[tuple[str, str, str], ErrorReason] = {}
    for index, refusal in sorted(refused.items()):
        _, _, name = sequences[index]
        cause = first.setdefault(sequences[index], refusal.reason)
        if name and refusal.reason is ErrorReason.PREDECESSOR_REFUSED and cause in FINAL_REASONS:
            return dict.fromkeys(range(index, len(sequences)), refusal)
    return {}


def _gap_refusal(sequence: str) -> Refusal:
    message = (
        f"sequence: an earlier row of {sequence!r} is refused, and this one has hold_on_failure; "
        "redrive it together with that row, or after dropping that row"
    )
    return Refusal(ErrorReason.PREDECESSOR_REFUSED, message, (("sequence", sequence),))


def _rejection(spec: TaskSpec | Refusal, refusal: Refusal) -> Rejection:
    if isinstance(spec, TaskSpec) and refusal.reason is ErrorReason.DEPENDENCY_UNKNOWN:
        return Rejection(refusal, parent_keys(spec))
    if refusal.reason in (ErrorReason.POOL_NOT_ALLOWED, ErrorReason.TENANT_NOT_ALLOWED):
        field = "pool" if refusal.reason is ErrorReason.POOL_NOT_ALLOWED else "tenant"
        message = f"{field}: this outbox may not use {field} {dict(refusal.details).get(field)!r}"
        return Rejection(msgspec.structs.replace(refusal, message=message))
    return Rejection(refusal)


def parent_keys(spec: TaskSpec) -> tuple[str, ...]:
    """The dependencies that a task names by key."""
    return tuple(edge.target for edge in spec.dependencies if isinstance(edge.target, str))


def read_row(
    reader: SpecReader,
    row: Row,
    wall: Instant,
    defaults: KindDefaults | None,
    since_read: Duration = 0,
) -> TaskSpec | Refusal:
    """The task that a row asks for, if it is admitted at `wall`, so long after it was read."""
    try:
        # Parsing takes several times its size. An escape has at most six characters for a byte.
        if len(row.text) > 8 * (limit := reader.limits.max_message_bytes):
            raise validators.too_large("task", len(row.text), limit)
        task, message = _task(row.text.encode())
        message.key = row.key
        age = row.age + since_read
        defaults = defaults.at(wall - age) if defaults and task.kind_defaults else None
        return _backdated(reader.read(message, defaults=defaults), wall, age)
    except Refused as refused:
        return parse.renamed(refused.refusal)


def _task(content: bytes) -> tuple[_RowTask, task_pb2.TaskSpec]:
    try:
        return _parsed(content)
    except Refused:
        # Only rows that were written by hand pay for the second reading.
        return _parsed(normalized(content))


def _parsed(content: bytes) -> tuple[_RowTask, task_pb2.TaskSpec]:
    task, message = parse.body(content, _RowTask), task_pb2.TaskSpec()
    parse.fill_task(message, task)
    return task, message


def _backdated(spec: TaskSpec, wall: Instant, age: Duration) -> TaskSpec:
    """Makes relative times count from the call. Using its age cancels out clock differences."""
    called = max(0, wall - age)
    changes: dict[str, Any] = {}
    if spec.deadline_in is not None:
        changes |= {"deadline_in": None, "deadline_at": called + spec.deadline_in}
    if spec.start_in is not None:
        changes |= {"start_in": None, "start_at": called + spec.start_in}
    if spec.delay is not None:
        changes |= {"delay": None, "not_before": called + spec.delay}
    if spec.max_delay is not None or spec.expires_in is not None:
        changes["inherited"] = Inherited(created_at=called)
    if spec.expires_in is not None:
        changes["expires_in"] = max(0, spec.expires_in - age)
        if spec.expires_in < age:
            # It expired in the outbox. Without a delay, a free slot would beat its timer.
            changes |= {"delay": SECOND, "not_before": None, "start_at": None, "max_delay": None}
    return msgspec.structs.replace(spec, **changes) if changes else spec
