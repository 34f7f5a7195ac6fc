"""The HTTP routes of kinds, and of declared pools and resources."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType
from starlette.responses import Response

from cronoq_server._proto import kinds_pb2, task_pb2, tasks_pb2
from cronoq_server.api import calls
from cronoq_server.api.http import answers, names, parse
from cronoq_server.api.http.names import Digits, PriorityName, SupersedeName
from cronoq_server.api.http.requests import PageQuery, Request, Retry, Uint32
from cronoq_server.api.http.responses import Answer, Counted, NextPage, Shards
from cronoq_server.api.http.routes import NOW, HttpCall, Routes, answered
from cronoq_server.api.http.serialize import converter
from cronoq_server.engine import Refusal
from cronoq_server.runtime.refusals import Refused

ROUTES: Final = Routes("Kinds")

_ONE: Final = "/v1/kinds/{pool}/{name}"
_FIRST: Final = "kinds[0]."
"""The call takes a list, of which the route fills one entry."""


class KindOptions(Request, kw_only=True):
    """The defaults of a kind's tasks, as in a submit."""

    priority: PriorityName | None = None
    timeout_s: float | None = None
    duration_hint_s: float | None = None
    deadline_in_s: float | None = None
    expires_in_s: float | None = None
    delay_s: float | None = None
    max_delay_s: float | None = None
    retry: Retry | None = None
    resources: dict[str, Uint32] = {}  # noqa: RUF012
    labels: dict[str, str] = {}  # noqa: RUF012
    tags: dict[str, str] = {}  # noqa: RUF012
    sequence: str = ""
    supersede: SupersedeName | None = None
    hold_on_failure: bool = False


class NewKind(Request, kw_only=True):
    """A declaration. A part that is absent stays as it is stored."""

    description: Annotated[str | None, Meta(description="What the task does.")] = None
    options: Annotated[KindOptions | None, Meta(description="`{}` removes them.")] = None
    payload_schema: Annotated[
        Raw | UnsetType, Meta(description="A JSON Schema; `null` removes it.")
    ] = UNSET
    result_schema: Annotated[
        Raw | UnsetType, Meta(description="A JSON Schema; `null` removes it.")
    ] = UNSET
    declared_by: Annotated[str, Meta(description="Who declares, for display.")] = ""


class KindsQuery(PageQuery, kw_only=True):
    """Which kinds to list."""

    schemas: Annotated[bool, Meta(description="Include the schemas.")] = False


class Kind(Answer, kw_only=True):
    """One kind of one pool."""

    pool: str
    name: str
    declared: Annotated[bool, Meta(description="Whether it has a record.")]
    workers: Annotated[Counted, Meta(description="Connected workers that take it.")]
    waiting: Annotated[Counted, Meta(description="Its ready tasks.")]
    waiting_hidden: Annotated[bool, Meta(description="Whether `waiting` is withheld, and so 0.")]
    paused: bool
    description: str | None = None
    options: KindOptions | None = None
    payload_schema: Annotated[Raw | UnsetType, Meta(description="A JSON Schema.")] = UNSET
    result_schema: Annotated[Raw | UnsetType, Meta(description="A JSON Schema.")] = UNSET
    declared_by: Annotated[str | None, Meta(description="Who changed the record last.")] = None
    sdk: str | None = None
    declared_unix_ns: Digits | None = None
    warning: Annotated[
        str | None,
        Meta(description="Set if it is unknown, or if its workers declare none of its options."),
    ] = None


class Kinds(Answer, kw_only=True):
    """Kinds, by pool and name."""

    kinds: list[Kind]
    next_after: NextPage = None
    unavailable_shards: Shards


class KindChanged(Answer, kw_only=True):
    """Outcome of a declaration."""

    changed: Annotated[bool, Meta(description="False if the record was the same already.")]


class KindRemoved(Answer, kw_only=True):
    """Outcome of a removal."""

    removed: Annotated[bool, Meta(description="Whether there was a record.")]


class SequenceDefaults(Answer, kw_only=True):
    """What orders the tasks of a kind."""

    kind: str
    sequence: Annotated[str | None, Meta(description="For tasks that name none.")] = None
    hold_on_failure: bool


class PoolSequenceDefaults(Answer, kw_only=True):
    """The kinds of a pool that declare a sequence or a hold, by name."""

    kinds: list[SequenceDefaults]


class NewPool(Request, kw_only=True):
    """A pool, with settings of `[[pools]]` in the configuration file."""

    name: str
    min: Uint32 | None = None
    max: Uint32 | None = None
    max_pending: Uint32 | None = None
    overflow: str | None = None
    lease_ttl_s: float | None = None
    retry: Retry | None = None
    fair_share: bool | None = None
    tenant_weights: dict[str, float] | None = None
    max_slots_per_worker: Uint32 | None = None


class NewResource(Request, kw_only=True):
    """A semaphore with `permits`, or a token bucket with `rate` and `burst`."""

    name: str
    permits: Uint32 | None = None
    rate: float | None = None
    burst: Uint32 | None = None
    per_value: bool = False


class NewCapacity(Request, kw_only=True):
    """Pools and resources to declare, all or none. Others stay as they are."""

    pools: list[NewPool] = []  # noqa: RUF012
    resources: list[NewResource] = []  # noqa: RUF012
    remove_pools: list[str] = []  # noqa: RUF012
    remove_resources: list[str] = []  # noqa: RUF012
    keep_existing: Annotated[bool, Meta(description="Replace no earlier declaration.")] = False


class CapacityChanged(Answer, kw_only=True):
    """The declarations that were created, changed or removed."""

    changed_pools: list[str]
    changed_resources: list[str]
    warnings: Annotated[list[str], Meta(description="Declarations that are not in effect.")]


_DECLARATION: Final = {
    "description": "Greets somebody.",
    "options": {"timeout_s": 30.0, "retry": {"max_attempts": 5}},
    "payload_schema": {"type": "object", "properties": {"name": {"type": "string"}}},
}
_KIND: Final = {
    "pool": "default",
    "name": "greet",
    "declared": True,
    "workers": 2,
    "waiting": 0,
    "waiting_hidden": False,
    "paused": False,
    **_DECLARATION,
    "declared_unix_ns": NOW,
}
_retry_fields: Final = converter(task_pb2.RetryPolicy, Retry)
_sequence_defaults: Final = converter(tasks_pb2.SequenceDefaults, SequenceDefaults)
_capacity_changed: Final = converter(kinds_pb2.DeclareCapacityResponse, CapacityChanged)


def _retry(message: task_pb2.RetryPolicy) -> Retry:
    shown = _retry_fields(message)
    shown.jitter, shown.inherit_jitter = None if message.inherit_jitter else message.jitter, False
    return shown


_options: Final = converter(
    task_pb2.TaskSpec,
    KindOptions,
    priority=names.PRIORITY_WORDS.get,
    supersede=names.SUPERSEDE_WORDS.get,
    retry=_retry,
)


def _kind(info: kinds_pb2.KindInfo) -> Kind:
    record, is_declared = info.declaration, info.HasField("declaration")
    return Kind(
        pool=info.pool,
        name=info.name,
        declared=is_declared,
        workers=info.workers,
        waiting=info.waiting,
        waiting_hidden=info.waiting_hidden,
        paused=info.paused,
        description=record.description or None,
        options=_options(record.options) if record.HasField("options") else None,
        payload_schema=Raw(record.payload_schema) if record.payload_schema else UNSET,
        result_schema=Raw(record.result_schema) if record.result_schema else UNSET,
        declared_by=info.declared_by or None,
        sdk=info.sdk or None,
        declared_unix_ns=str(info.declared_unix_ns) if is_declared else None,
        warning=info.warning or None,
    )


def _fields(given: KindOptions | NewPool) -> dict[str, Any]:
    """The fields of a message; None leaves one unset."""
    return msgspec.structs.asdict(given) | {"retry": given.retry and parse.retry(given.retry)}


def _options_message(given: KindOptions) -> task_pb2.TaskSpec:
    fields = _fields(given)
    fields["priority"] = given.priority and names.PRIORITIES[given.priority]
    fields["supersede"] = given.supersede and names.SUPERSEDES[given.supersede]
    return task_pb2.TaskSpec(**fields)


def _schema_text(schema: Raw | UnsetType) -> str | None:
    if schema is UNSET:
        return None
    text = bytes(schema).decode()
    return "" if text == "null" else text


def _reference(call: HttpCall) -> kinds_pb2.KindRef:
    return kinds_pb2.KindRef(pool=call.path["pool"], name=call.path["name"])


@ROUTES.add(
    "GET /v1/kinds",
    "List the kinds that are declared, paused, served or waiting",
    calls.LIST_KINDS,
    query=KindsQuery,
    answers=answered(Kinds, {"kinds": [_KIND], "unavailable_shards": []}, "One page."),
)
async def _list_kinds(call: HttpCall) -> Response:
    request = kinds_pb2.ListKindsRequest(**msgspec.structs.asdict(call.query(KindsQuery)))
    page = await call.backend[calls.LIST_KINDS](request)
    return answers.json(
        Kinds(
            kinds=list(map(_kind, page.kinds)),
            next_after=page.next_after or None,
            unavailable_shards=list(page.unavailable_shards),
        )
    )


@ROUTES.add(
    f"PUT {_ONE}",
    "Declare a kind",
    calls.DECLARE_KINDS,
    body=NewKind,
    example=_DECLARATION,
    answers=answered(KindChanged, {"changed": True}, "It is stored."),
    refusals=(404,),
    takes_slashes=True,
)
async def _declare_kind(call: HttpCall) -> Response:
    given = call.body(NewKind)
    request = kinds_pb2.DeclareKindsRequest(pool=call.path["pool"], declared_by=given.declared_by)
    request.kinds.add(
        name=call.path["name"],
        description=given.description,
        options=given.options and _options_message(given.options),
        payload_schema=_schema_text(given.payload_schema),
        result_schema=_schema_text(given.result_schema),
    )
    try:
        done = await call.backend[calls.DECLARE_KINDS](request)
    except Refused as refused:
        refusal = refused.refusal
        details = tuple((name, value.removeprefix(_FIRST)) for name, value in refusal.details)
        message = refusal.message.removeprefix(_FIRST)
        raise Refused(Refusal(refusal.reason, message, details)) from refused
    return answers.json(KindChanged(changed=bool(done.changed)))


@ROUTES.add(
    f"GET {_ONE}",
    "Show a kind with its schemas",
    calls.GET_KIND,
    answers=answered(Kind, _KIND, "For any name; an unknown one has a warning."),
    refusals=(404,),
    takes_slashes=True,
)
async def _get_kind(call: HttpCall) -> Response:
    return answers.json(_kind(await call.backend[calls.GET_KIND](_reference(call))))


@ROUTES.add(
    f"POST {_ONE}/pause",
    "Stop starting the tasks of a kind",
    calls.PAUSE_KIND,
    refusals=(404,),
    takes_slashes=True,
)
async def _pause_kind(call: HttpCall) -> Response:
    return await _set_paused(call, paused=True)


@ROUTES.add(
    f"POST {_ONE}/resume",
    "Start the tasks of a paused kind again",
    calls.PAUSE_KIND,
    refusals=(404,),
    takes_slashes=True,
)
async def _resume_kind(call: HttpCall) -> Response:
    return await _set_paused(call, paused=False)


async def _set_paused(call: HttpCall, *, paused: bool) -> Response:
    pool, name = call.path["pool"], call.path["name"]
    request = kinds_pb2.PauseKindRequest(pool=pool, name=name, paused=paused)
    await call.backend[calls.PAUSE_KIND](request)
    return answers.nothing()


@ROUTES.add(
    f"DELETE {_ONE}",
    "Remove a kind's record",
    calls.REMOVE_KIND,
    answers=answered(KindRemoved, {"removed": True}, "Whether there was one."),
    refusals=(404,),
    takes_slashes=True,
)
async def _remove_kind(call: HttpCall) -> Response:
    done = await call.backend[calls.REMOVE_KIND](_reference(call))
    return answers.json(KindRemoved(removed=done.removed))


@ROUTES.add(
    "GET /v1/pools/{name}/sequence-defaults",
    "Show the sequences and holds that a pool's kinds declare",
    calls.GET_SEQUENCE_DEFAULTS,
    answers=answered(
        PoolSequenceDefaults,
        {"kinds": [{"kind": "post", "sequence": "ledger", "hold_on_failure": True}]},
        "A submitter needs them to keep the order of a list that takes several requests.",
    ),
)
async def _get_sequence_defaults(call: HttpCall) -> Response:
    request = tasks_pb2.SequenceDefaultsRequest(pool=call.path["name"])
    found = await call.backend[calls.GET_SEQUENCE_DEFAULTS](request)
    named = sorted((entry for entry in found.kinds if entry.kind), key=lambda entry: entry.kind)
    return answers.json(PoolSequenceDefaults(kinds=list(map(_sequence_defaults, named))))


@ROUTES.add(
    "POST /v1/capacity",
    "Declare pools and resources",
    calls.DECLARE_CAPACITY,
    body=NewCapacity,
    example={"pools": [{"name": "mail"}], "resources": [{"name": "smtp", "permits": 4}]},
    answers=answered(
        CapacityChanged,
        {"changed_pools": ["mail"], "changed_resources": ["smtp"], "warnings": []},
        "They are stored.",
    ),
)
async def _declare_capacity(call: HttpCall) -> Response:
    given = call.body(NewCapacity)
    request = kinds_pb2.DeclareCapacityRequest(
        remove_pools=given.remove_pools,
        remove_resources=given.remove_resources,
        keep_existing=given.keep_existing,
    )
    for pool in given.pools:
        request.pools.add(**_fields(pool))
    for resource in given.resources:
        request.resources.add(**msgspec.structs.asdict(resource))
    return answers.json(_capacity_changed(await call.backend[calls.DECLARE_CAPACITY](request)))
