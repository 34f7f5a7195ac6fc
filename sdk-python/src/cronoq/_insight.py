"""The client's calls that answer "what is wrong?"."""

from __future__ import annotations

from ._admin import GET_LOAD, AdminCalls, _copied
from ._convert import fill_filter, instant_of
from ._proto import admin_pb2, task_pb2, tasks_pb2
from ._transport import Method
from .errors import InvalidFieldError
from .insight import FailureGroup, ServerInfo, TenantLoad
from .operations import Gathered
from .options import Seconds
from .spec import TaskFilter

LIST_FAILURES = Method("Tasks", "ListFailures", tasks_pb2.ListFailuresResponse)
LIST_SERVERS = Method("Admin", "ListServers", admin_pb2.ListServersResponse)
TENANTS_MAX = 1000


class InsightCalls(AdminCalls):
    """Failure groups, load by tenant, and servers."""

    async def failures(
        self, wanted: TaskFilter | None = None, *, call_deadline: Seconds | None = None
    ) -> Gathered[FailureGroup]:
        """Groups the tasks of a filter by kind and error, the largest group first.

        Without statuses these are the failed, dead-lettered, missed and shed ones. The deadline
        applies to each page that is read.
        """
        request = tasks_pb2.ListTasksRequest()
        fill_filter(request, wanted or TaskFilter())
        groups: dict[tuple[str, str], tasks_pb2.FailureGroup] = {}
        missing: set[str] = set()
        while True:
            ends_at = self._ends_at(call_deadline)
            page = await self._caller.call(LIST_FAILURES, request, idempotent=True, ends_at=ends_at)
            for group in page.groups:
                known = groups.setdefault((group.kind, group.signature), group)
                if known is not group:
                    _add(known, group)
            missing.update(page.unavailable_shards)
            request.after = page.next_after
            if not page.next_after:
                largest = sorted(groups.values(), key=lambda group: -group.count)
                return Gathered(map(_read_group, largest), sorted(missing))

    async def tenants(
        self, text: str = "", *, limit: int = 50, call_deadline: Seconds | None = None
    ) -> Gathered[TenantLoad]:
        """Returns the tenants with the most live tasks among those whose name contains `text`."""
        if not 1 <= limit <= TENANTS_MAX:
            message = f"limit: must be from 1 to {TENANTS_MAX}"
            raise InvalidFieldError(message, details={"field": "limit"})
        request = admin_pb2.GetLoadRequest(text=text, limit=limit)
        ends_at = self._ends_at(call_deadline)
        answer = await self._caller.call(GET_LOAD, request, idempotent=True, ends_at=ends_at)
        found = [_copied(TenantLoad, one) for one in answer.tenants]
        found.sort(key=lambda one: (-one.pending - one.running, -one.recent_s))
        return Gathered(found[:limit], answer.unavailable_shards)

    async def servers(self, *, call_deadline: Seconds | None = None) -> Gathered[ServerInfo]:
        """Returns the leaders and their standbys."""
        answer = await self._caller.call(
            LIST_SERVERS, task_pb2.Empty(), idempotent=True, ends_at=self._ends_at(call_deadline)
        )
        return Gathered(map(_read_server, answer.servers), answer.unavailable_shards)


def _add(total: tasks_pb2.FailureGroup, part: tasks_pb2.FailureGroup) -> None:
    total.count += part.count
    total.first_unix_ns = min(total.first_unix_ns, part.first_unix_ns)
    if part.last_unix_ns > total.last_unix_ns:
        total.last_unix_ns, total.example = part.last_unix_ns, part.example
    for tenant, count in part.tenants.items():
        total.tenants[tenant] += count


def _read_group(group: tasks_pb2.FailureGroup) -> FailureGroup:
    return FailureGroup(
        kind=group.kind,
        signature=group.signature,
        example=group.example,
        count=group.count,
        first_at=instant_of(group.first_unix_ns),
        last_at=instant_of(group.last_unix_ns),
        tenants=dict(group.tenants),
    )


def _read_server(server: admin_pb2.ServerInfo) -> ServerInfo:
    return ServerInfo(
        name=server.name,
        shard=server.shard,
        version=server.version,
        leader=server.leader,
        blocker=server.blocker,
        age_s=server.age_s,
        restart_required=tuple(server.restart_required),
        differing=tuple(server.differing),
        reload_failed=server.reload_failed,
    )
