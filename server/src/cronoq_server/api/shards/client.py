"""Finds the shards that a call concerns and calls them; the routing rules are built on this.

A request that names nothing valid, or a pool that its caller may not use, goes to the server's own
shard. That refuses it as a server without shards would, so the caller learns nothing of others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2
from cronoq_server.api.access.auth import require_pools
from cronoq_server.api.access.handover import StreamKey
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.engine_client import EngineClient
from cronoq_server.api.messages.read import SpecReader
from cronoq_server.api.shards.remote import RemoteShard, Request, Response, Unary
from cronoq_server.api.shards.wait_route import WaitRoute
from cronoq_server.engine import ErrorReason, Refusal
from cronoq_server.runtime.refusals import Refused, task_unknown
from cronoq_server.sharding import (
    Caller,
    Credential,
    FanOut,
    Forward,
    Local,
    OnAll,
    OnName,
    OnPool,
    Refuse,
    Router,
    Shard,
    Subject,
)
from cronoq_server.sharding.peers import PROBE_EVERY_S, Peers

ABSENT: Final = frozenset({ErrorReason.TASK_UNKNOWN, ErrorReason.SCHEDULE_UNKNOWN})
LOST: Final = frozenset(
    {
        ErrorReason.SHARD_UNAVAILABLE,
        ErrorReason.STORE_UNAVAILABLE,
        ErrorReason.NOT_LEADER,
        ErrorReason.STOPPING,
    }
)

LOOKUPS_AT_ONCE = 200
"""Requests in flight for the calls that look for many keys in all shards."""


class ShardClient:
    """All shards, as one server sees them.

    Attributes:
        topology: Which shard owns what.
        own: This server's shard.
        remotes: The other shards by name.
        engine: For the limits, which hold for forwarded calls too.
        reader: Validates the parts of requests that routing reads.
        get_schedule: Looks up a schedule by name.
    """

    def __init__(
        self,
        router: Router,
        peers: Peers,
        engine: EngineClient,
        reader: SpecReader,
        get_task: Unary[tasks_pb2.GetRequest, task_pb2.TaskInfo],
        get_schedule: Unary[admin_pb2.GetRecurringRequest, admin_pb2.RecurringDetail],
    ) -> None:
        self.topology = router.topology
        self.own = router.topology.own
        self.remotes = {
            shard.name: RemoteShard(peers.of(shard), self.own.name)
            for shard in self.topology.shards
            if shard is not self.own
        }
        self.engine = engine
        self.reader = reader
        self.wait_routes: dict[StreamKey, WaitRoute] = {}  # of each open WaitMany
        self.hung_shards: set[str] = set()  # see `WaitRoute`
        # Each lookup counts as a request in every shard, so all waits share a part of that limit.
        requests = min(LOOKUPS_AT_ONCE, engine.limits.max_concurrent_requests // 2)
        self.keys_at_once = max(1, requests // len(self.topology.shards))
        self.key_lookups = asyncio.Semaphore(self.keys_at_once)
        self.get_schedule = get_schedule
        self._get_task = get_task
        self._router = router

    # Where a call goes

    def route(self, subject: Subject) -> Local | Forward | FanOut:
        """The router's decision for the current caller; shards left out are noted as missing.

        Raises:
            Refused: The call may not be forwarded, or a shard that it needs does not answer.
        """
        context = call_context()
        if context.who.by_certificate:
            credential = Credential.CERTIFICATE
        else:
            credential = Credential.NONE if context.authorization is None else Credential.TOKEN
        route = self._router.decide(
            subject, Caller(credential, context.who.pools, context.forwarded)
        )
        if isinstance(route, Refuse):
            if route.reason is ErrorReason.WRONG_SHARD:
                raise Refused(_wrong_shard(route.shards[0]))
            raise Refused(_unavailable(route.shards))
        if isinstance(route, FanOut):
            context.add_missing(route.missing)
            context.barred += tuple(s.name for s in route.barred if s.name not in context.barred)
        return route

    def owner(self, subject: Subject) -> Shard:
        """The shard that answers a call about one thing; refuses like `route`."""
        route = self.route(subject)
        return route.shard if isinstance(route, Forward) else self.own

    def pool_owner(self, pool: str) -> Shard:
        """The shard that answers a call about a pool; refuses like `route`."""
        return self.owner(OnPool(pool)) if caller().may_use(pool) else self.own

    def fan_out(self, subject: OnAll | OnName) -> FanOut:
        """The shards that answer a call about several; refuses like `route`."""
        if isinstance(subject, OnAll):
            require_pools(caller(), *subject.pools)
        route = self.route(subject)
        return route if isinstance(route, FanOut) else FanOut((self.own,))

    # Asking

    async def ask(
        self, shard: Shard, method: Unary[Request, Response], request: Request
    ) -> Response:
        """Makes a call that does not block at one shard."""
        if shard is self.own:
            return await method.local(request)
        with self.engine.limiter.request():
            timeout_s = self.engine.limits.request_timeout_s
            return await self.remotes[shard.name].ask(method, request, timeout_s)

    async def ask_part(
        self, shard: Shard, method: Unary[Request, Response], request: Request
    ) -> Response | None:
        """One shard's part of a read, within `peer_timeout_s`; None = it is noted as missing."""
        if shard is self.own:
            return await method.local(request)
        try:
            with self.engine.limiter.request():
                return await self.remotes[shard.name].ask(method, request)
        except Refused as refused:
            if refused.refusal.reason not in (*LOST, ErrorReason.UNSUPPORTED):
                raise
            call_context().add_missing([shard.name])
            return None

    async def gather(
        self, route: FanOut, method: Unary[Request, Response], request: Request
    ) -> tuple[list[tuple[Shard, Response]], list[Shard]]:
        """Asks all shards of a route at once.

        Returns:
            The responses in the order of the shards' numbers, without those of shards that do not
            know the task or schedule; and the shards that could not be asked.
        """
        parts = (self.ask_part(shard, method, request) for shard in route.ask)
        responses = await asyncio.gather(*parts, return_exceptions=True)
        found, missing = [], [*route.silent, *route.barred]
        for shard, response in zip(route.ask, responses, strict=True):
            if response is None:
                missing.append(shard)
            elif not isinstance(response, BaseException):
                found.append((shard, response))
            elif not (isinstance(response, Refused) and response.refusal.reason in ABSENT):
                raise response
        return found, missing

    async def locate(
        self, method: Unary[Request, Response], request: Request, what: str, *, changes: bool
    ) -> tuple[Shard, Response] | None:
        """The one shard that knows a key or name, and its response; None = no shard does.

        Args:
            method: The call that looks it up.
            request: Its request.
            what: The key or name, for messages.
            changes: Whether it is going to be changed, so that no shard may be missing.

        Raises:
            Refused: Several shards know it, or one that might is missing.
        """
        found, missing = await self.gather(self.fan_out(OnName(changes)), method, request)
        if len(found) > 1:
            names = ", ".join(shard.name for shard, _ in found)
            remedy = "the task's id" if method is self._get_task else "the pool"
            text = f"{what} names something in several shards ({names}): give {remedy}"
            raise Refused(Refusal(ErrorReason.KEY_AMBIGUOUS, text, (("shards", names),)))
        if missing and (changes or not found):
            raise Refused(_unavailable(missing))
        return found[0] if found else None

    async def find_task(self, key: str, *, changes: bool = False) -> task_pb2.TaskInfo:
        """The task with a key, in whichever shard; refuses like `locate`, or as unknown."""
        request = tasks_pb2.GetRequest(task=task_pb2.TaskRef(key=key))
        found = await self.locate(self._get_task, request, f"key {key!r}", changes=changes)
        if found is None:
            raise Refused(task_unknown(key))
        return found[1]

    async def until_back(self, shards: Sequence[Shard]) -> Refusal:
        """Waits until one of these shards answers again, and says so to a stream that lacks it."""
        while True:
            for shard in shards:
                if self._router.answers(shard):
                    text = f"shard {shard.name!r} is available again: resume from the last cursor"
                    return Refusal(ErrorReason.SHARD_UNAVAILABLE, text, (("shards", shard.name),))
            await asyncio.sleep(PROBE_EVERY_S)


def _wrong_shard(shard: Shard) -> Refusal:
    text = f"this belongs to shard {shard.name!r}: call it at {shard.endpoint}"
    details = [("shard", shard.name), ("endpoint", shard.endpoint)]
    if shard.http_endpoint:
        details.append(("http_endpoint", shard.http_endpoint))
    return Refusal(ErrorReason.WRONG_SHARD, text, tuple(details))


def _unavailable(shards: Sequence[Shard]) -> Refusal:
    names = ", ".join(shard.name for shard in shards)
    text = f"required shards are unavailable: {names}; nothing was executed"
    return Refusal(ErrorReason.SHARD_UNAVAILABLE, text, (("shards", names), ("executed", "false")))
