"""The types of the table in `calls`, and the object through which transports make a call.

A call is a function from request message to response message. The transport has checked the
caller's role; the call checks pools and tenants, validates its request, and raises `Refused`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from cronoq_server.api.access.auth import Operation, require_pools
from cronoq_server.api.call_context import caller
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.services import Messages
from cronoq_server.api.services.feeds import FeedCalls
from cronoq_server.api.services.figures import FigureCalls
from cronoq_server.api.services.insight import InsightCalls
from cronoq_server.api.services.kinds import KindCalls
from cronoq_server.api.services.operators import OperatorCalls
from cronoq_server.api.services.outboxes import OutboxCalls
from cronoq_server.api.services.scrubbing import ScrubCalls
from cronoq_server.api.services.submits import Admission
from cronoq_server.api.services.tasks import TaskCalls
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import Method
from cronoq_server.sharding import OnWork


@dataclass(eq=False)
class Rpc:
    """A method of the contract, and the permission that it needs."""

    name: str
    operation: Operation


@dataclass(eq=False)
class Routed[Request, Result](Rpc):
    """A method that takes one request.

    Attributes:
        handler: Selects its implementation.
        route: Finds the shards that answer it; not used on a server without shards.
    """

    handler: Callable[[Backend], Callable[[Request], Result]]
    route: Callable[[ShardClient, Method[Request, Result], Request], Result]


class Call[Request, Response](Routed[Request, Awaitable[Response]]):
    """A method with one response."""


class Stream[Request, Response](Routed[Request, Messages[Response]]):
    """A method with a stream of responses."""


@dataclass(frozen=True)
class Backend:
    """The services of one server. `backend[call]` is the call's function, over all shards."""

    reader: SpecReader
    admission: Admission
    tasks: TaskCalls
    feeds: FeedCalls
    operators: OperatorCalls
    insight: InsightCalls
    figures: FigureCalls
    outboxes: OutboxCalls
    scrubbing: ScrubCalls
    kinds: KindCalls
    shards: ShardClient | None
    functions: dict[Rpc, Callable[[Any], Any]] = field(default_factory=dict)

    def __getitem__[Request, Result](
        self, call: Routed[Request, Result]
    ) -> Callable[[Request], Result]:
        if call not in self.functions:
            function = call.handler(self)
            if self.shards is not None:
                function = partial(call.route, self.shards, Method(call.name, function))
            self.functions[call] = function
        return self.functions[call]

    def check_worker(self, pool: str) -> None:
        """Refuses a worker that may not serve this pool, or redirects it to the pool's shard."""
        require_pools(caller(), pool)
        if self.shards is not None:
            self.shards.route(OnWork(pool))
