"""The operators' calls about outboxes. Any shard's leader answers them from the database."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from typing import Final

from cronoq_server._proto import admin_pb2, task_pb2
from cronoq_server.api.access import audit
from cronoq_server.api.access.auth import Operation
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import NAMES_MAX, SpecReader
from cronoq_server.engine import SECOND, ErrorReason, Refusal
from cronoq_server.outbox.database import Database
from cronoq_server.outbox.erasure import Customer, Dependent, NeededParents
from cronoq_server.outbox.errors import InUse, OutboxError
from cronoq_server.outbox.registry import Outbox, Outboxes
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import Topology

ROWS_SHOWN: Final = 20
STATEMENT_MAX_S = 3600
KEPT_SHOWN: Final = 500
KEY_MAX: Final = 1024
"""The limit of `cronoq_outbox.submit`: a row may have been refused for exceeding the server's."""
SUPERSEDE_WARNING: Final = (
    "any rows with `supersede` may cancel newer tasks of their sequence, or overwrite their work; "
    "if their payloads hold state, submit the current state again"
)


class OutboxCalls:
    """One call at a time, on a connection of its own, so that none delays the relay."""

    def __init__(
        self,
        outboxes: Outboxes,
        engine: EngineClient,
        reader: SpecReader,
        topology: Topology | None,
    ) -> None:
        self._outboxes = outboxes
        self._engine = engine
        self._reader = reader
        self._topology = topology or Topology.single(())
        self._lock = asyncio.Lock()
        self._long_lock = asyncio.Lock()  # Alerts and listings wait for the other one.

    async def list_outboxes(self, _request: task_pb2.Empty) -> admin_pb2.ListOutboxesResponse:
        """Each outbox with its counts and its newest refused rows."""
        return admin_pb2.ListOutboxesResponse(outboxes=await self.of_pool(""))

    async def of_pool(self, pool: str, default_pool: str = "") -> list[admin_pb2.OutboxInfo]:
        """The outboxes with only the rows of one pool, or with an empty name all rows.

        One that is down is left out if it may not submit to that pool.
        """
        self._engine.leader()
        names = [pool, ""] if pool == default_pool else [pool]
        async with self._lock:
            running = list(self._outboxes.running.values())
            infos = await asyncio.gather(
                *(self._info(one, names if pool else None) for one in running)
            )
        return [
            info
            for one, info in zip(running, infos, strict=True)
            if not (pool and info.error) or one.config.pools is None or pool in one.config.pools
        ]

    async def _info(self, outbox: Outbox, pools: list[str] | None) -> admin_pb2.OutboxInfo:
        info = admin_pb2.OutboxInfo(name=outbox.config.name, error=outbox.relay.error)
        if info.error:
            return info
        try:
            with self._connect(outbox) as database:
                info.waiting, age = await database.waiting(pools)
                info.oldest_s = age / SECOND
                info.wait_reason = await _wait_reason(outbox, database, pools)
                info.refused = await database.count_refused(pools=pools)
                for row in await database.newest_refused(ROWS_SHOWN, pools):
                    info.refused_rows.add(
                        key=row.key, pool=row.pool, reason=row.reason, message=row.message
                    )
        except OutboxError as error:
            return admin_pb2.OutboxInfo(name=info.name, error=str(error))
        return info

    async def change_refused(
        self, request: admin_pb2.RefusedRowsRequest, *, action: str
    ) -> admin_pb2.RefusedRowsResponse:
        """Puts refused rows back, or deletes them."""
        self._engine.leader()
        name = validators.name(request.name, "name")
        if request.HasField("matching"):
            if request.all or request.keys or action != "drop":
                raise validators.invalid("matching", "is only for dropping, without keys and all")
            return await self._erase(self._named(name), request.matching)
        if request.all == bool(request.keys):
            raise validators.invalid("keys", "give either keys or all")
        keys = [validators.key(key, "keys", KEY_MAX) for key in request.keys] or None
        outbox = self._named(name)
        # One statement may move gigabytes, so it can take as long as its caller waits.
        waited_s = min(call_context().remaining_s() or 0, STATEMENT_MAX_S)
        is_long = waited_s > self._engine.limits.request_timeout_s
        selection = {"keys": len(keys)} if keys else {}
        with audit.change(
            caller(), Operation.OUTBOXES, outbox=name, action=action, filter=selection
        ) as record:
            try:
                async with self._long_lock if is_long else self._lock:
                    with self._connect(outbox, waited_s) as database:
                        if action == "retry":
                            warnings = await self._redrive_warnings(database, keys)
                            changed = await database.retry_refused(keys)
                        else:
                            warnings, changed = [], await database.drop_refused(keys)
            except OutboxError as error:
                raise _refused(name, error) from error
        outbox.relay.wake()
        record(changed=changed)
        return admin_pb2.RefusedRowsResponse(changed=changed, warnings=warnings)

    async def _redrive_warnings(self, database: Database, keys: list[str] | None) -> list[str]:
        """Searches the rows' text, since PostgreSQL may be unable to parse a refused one."""
        defaults = self._engine.leader().kind_defaults()
        declared = defaults.options.items() if defaults else ()
        names = {"supersede", *(kind for (_, kind), one in declared if one.supersede)}
        if not await database.refused_may_contain(keys, [f'"{name}"' for name in names]):
            return []
        return [SUPERSEDE_WARNING]

    async def _erase(
        self, outbox: Outbox, wanted: admin_pb2.OutboxRowFilter
    ) -> admin_pb2.RefusedRowsResponse:
        """Deletes between two batches of the relay, so that no deleted row is admitted later."""
        tenant = wanted.tenant and validators.name(wanted.tenant, "matching.tenant")
        tags = dict(validators.pairs(wanted.tags, "matching.tags", NAMES_MAX))
        if not (tenant or tags):
            raise validators.invalid("matching", "needs a tenant or a tag")
        if wanted.tasks and not (wanted.keep_parents and wanted.dry_run):
            raise validators.invalid("matching.tasks", "needs keep_parents and dry_run")
        name, customer = outbox.config.name, Customer(tenant, outbox.config.tenant or "", tags)
        facts = {"outbox": name, "filter": {"tenant": tenant, "tags": tags}}
        with audit.change(
            caller(), Operation.OUTBOXES, is_audited=not wanted.dry_run, action="erase", **facts
        ) as record:
            try:
                if wanted.tasks:
                    return self._needed_tasks(wanted.tasks, await self._needed(outbox, customer))
                kept = await self._kept_rows(outbox, customer) if wanted.keep_parents else {}
                async with self._lock, outbox.relay.batch_lock:
                    with self._connect(outbox) as database:
                        may_hide_rows = await database.may_hide_rows()
                        count = await database.erase(*customer, dry_run=wanted.dry_run, kept=kept)
                        is_whole = wanted.dry_run or not (
                            may_hide_rows or await database.keeps_erased_rows(customer, kept)
                        )
            except OutboxError as error:
                raise _refused(name, error) from error
        if count:
            record(changed=count)
        if not is_whole:
            raise _incomplete(name, count, may_hide_rows=may_hide_rows)
        return admin_pb2.RefusedRowsResponse(
            changed=count,
            kept_rows={key: kept[pool, key] for pool, key in sorted(kept)[:KEPT_SHOWN]},
        )

    async def _kept_rows(self, outbox: Outbox, customer: Customer) -> dict[tuple[str, str], str]:
        """The pools and keys of the customer's rows that others need, each with a child's key."""
        async with self._lock:
            with self._connect(outbox) as database:
                keys = await database.own_keys(customer)
        if not keys:
            return {}
        needed = await self._needed(outbox, customer)
        return {row: child for row in keys if (child := needed.child_of_row(*row))}

    def _needed_tasks(
        self, tasks: Mapping[int, str], needed: NeededParents
    ) -> admin_pb2.RefusedRowsResponse:
        response = admin_pb2.RefusedRowsResponse()
        for task_id, key in tasks.items():
            shard = self._topology.of_id(task_id)
            if shard and (child := needed.child_of_task(shard.number, task_id, key)):
                response.needed_tasks[task_id] = child
        return response

    def _shards_of(self, pool: str) -> list[int]:
        """The numbers of the shards that may admit a row: an unknown pool can be added to any."""
        owner = self._topology.of_pool(pool or self._reader.default_pool)
        return [owner.number] if owner else [shard.number for shard in self._topology.shards]

    async def _needed(self, erased: Outbox, customer: Customer) -> NeededParents:
        """Searches all outboxes. Another one that is down fails only its own erasure."""
        rows: list[Dependent] = []
        for outbox in list(self._outboxes.running.values()):
            if outbox is not erased and outbox.relay.error:
                continue
            try:
                async with self._lock:
                    with self._connect(outbox) as database:
                        there = customer._replace(default_tenant=outbox.config.tenant or "")
                        rows += await database.dependents(there)
            except OutboxError:
                if outbox is erased:
                    raise
        return NeededParents(rows, self._shards_of)

    def _named(self, name: str) -> Outbox:
        outbox = self._outboxes.running.get(name)
        if outbox is None:
            raise validators.invalid("name", f"there is no outbox {name!r}")
        return outbox

    def _connect(self, outbox: Outbox, least_s: float = 0) -> closing[Database]:
        timeout_s = max(self._engine.limits.request_timeout_s, least_s)
        return closing(Database(outbox.config.database(), timeout_s, outbox.relay.claim.pin.check))


async def _wait_reason(outbox: Outbox, database: Database, pools: list[str] | None) -> str:
    """The reason of the oldest row that the relay could not admit, and that still waits."""
    reasons = outbox.relay.wait_reasons()
    rows = await database.find(reasons) if reasons else []
    waiting = [row for row in rows if not row.reason and (pools is None or row.pool in pools)]
    return reasons.get(min(waiting, key=lambda row: row.id).key, "") if waiting else ""


def _incomplete(name: str, changed: int, *, may_hide_rows: bool) -> Refused:
    """The answer to an erasure that has deleted what it could."""
    text = (
        f"row-level security may hide further rows of outbox {name!r}: give the relay's role only "
        "policies with `USING (true)`"
        if may_hide_rows
        else f"a trigger or rule keeps rows of outbox {name!r} from being deleted"
    )
    details = (("field", "name"), ("changed", str(changed)))
    return Refused(Refusal(ErrorReason.INVALID_FIELD, f"name: {text}", details))


def _refused(name: str, error: OutboxError) -> Refused:
    if isinstance(error, InUse):  # no retry would help
        return validators.invalid("name", f"this cluster may not change outbox {name!r}: {error}")
    return Refused(unreachable(name, error))


def unreachable(name: str, cause: object = "see `cronoq outbox`") -> Refusal:
    """The answer to a call that needs an outbox that is down."""
    return Refusal(ErrorReason.STORE_UNAVAILABLE, f"outbox {name!r} is down: {cause}")
