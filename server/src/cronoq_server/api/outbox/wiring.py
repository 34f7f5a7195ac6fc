"""Adds outboxes to the API of one server."""

from __future__ import annotations

from collections.abc import Sequence

from cronoq_server.api.backend import Backend
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.outbox.admission import RowAdmission
from cronoq_server.api.outbox.lookup import KeyLookup
from cronoq_server.api.outbox.tasks import OutboxTaskCalls
from cronoq_server.api.services.outboxes import OutboxOperatorCalls
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.outbox.registry import Outboxes


def with_outboxes(
    backend: Backend,
    engine: EngineClient,
    reader: SpecReader,
    pools: Sequence[str],
    shards: ShardClient | None,
) -> tuple[Backend, Outboxes]:
    """The backend of all shards extended to outboxes, and the outboxes to configure and run."""
    outboxes = Outboxes(RowAdmission(engine, reader, pools, shards.topology if shards else None))
    lookup = KeyLookup(outboxes, engine, reader)
    engine.await_parents = lookup.await_parents
    backend = OutboxTaskCalls(backend, lookup, engine, reader, shards).backend()
    calls = {**backend.calls, **OutboxOperatorCalls(outboxes, engine).calls()}
    return backend._replace(calls=calls), outboxes
