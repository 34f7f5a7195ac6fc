"""Routes submits: a task goes to its pool's shard, a batch whole, independent tasks in parts.

What a task needs (parents by id, resources) must belong to the shard that runs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import islice
from operator import attrgetter

from cronoq_server._proto import needs, task_pb2, tasks_pb2
from cronoq_server.api.call_context import call_context, caller
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.postponed import postpone_children
from cronoq_server.api.messages.submission import (
    Outcomes,
    Submission,
    as_tasks_request,
    many_response,
    outcomes_of_rows,
    sequence_ids,
    stand_in,
    successors,
)
from cronoq_server.api.shards.client import ShardClient
from cronoq_server.api.shards.remote import Method, Unary, too_old
from cronoq_server.engine import ErrorReason, Refusal, SubmitMode
from cronoq_server.runtime.refusals import Refused
from cronoq_server.sharding import Shard
from cronoq_server.sharding.answers import read_status


async def admit(
    shards: ShardClient, method: Unary[Submission, Outcomes], request: Submission
) -> Outcomes:
    """Tasks for other shards travel in rows, which servers of every version read.

    Those with a newer option travel in `SubmitTasks`, so that an older server refuses them.
    """
    if all(
        _shard_of(shards, task.pool) is shards.own and _crossing(shards, task) is None
        for task in request.tasks
    ) and all(
        shards.topology.of_resource(name) in (None, shards.own) for name in request.more_resources()
    ):
        return await method.local(request)
    request = request.in_rows()
    if request.mode is SubmitMode.MANY:
        return await _admit_each(shards, method, request)
    if (owner := _batch_owner(shards, request.tasks)) is shards.own:
        return await method.local(request)
    # The owner parks a submit until shortly before the deadline that it is sent with.
    context, send = call_context(), shards.remotes[owner.name].send
    parked_s = context.parked_s
    if parked_s is None and context.until is None:
        parked_s = shards.engine.limits.max_wait_s
    with shards.engine.limiter.request(may_park=True):
        if _need_of(request.tasks).version:
            return await _send_newer(shards, owner, request, parked_s)
        if request.mode is SubmitMode.ONE:
            asks = any(request.kind_defaults)
            one = tasks_pb2.SubmitRequest(task=request.tasks[0], kind_defaults=asks)
            rows = [await send("Submit", one, parked_s)]
        else:
            batch = tasks_pb2.SubmitBatchRequest(
                tasks=request.tasks, kind_defaults=request.kind_defaults
            )
            rows = (await send("SubmitBatch", batch, parked_s)).tasks
    return outcomes_of_rows(tasks_pb2.SubmitOutcome(response=row) for row in rows)


async def _send_newer(
    shards: ShardClient, owner: Shard, request: Submission, extra_s: float | None
) -> Outcomes:
    try:
        done: Outcomes = await shards.remotes[owner.name].send(
            "SubmitTasks", as_tasks_request(request), extra_s
        )
    except Refused as refused:
        if refused.refusal.reason is not ErrorReason.UNSUPPORTED:
            raise
        raise Refused(too_old(owner.name, _need_of(request.tasks))) from refused
    return done


def _need_of(tasks: Sequence[task_pb2.TaskSpec]) -> needs.Need:
    return max(map(needs.of_task_spec, tasks), key=attrgetter("version"))


def _batch_owner(shards: ShardClient, tasks: Sequence[task_pb2.TaskSpec]) -> Shard:
    """The one shard that admits these tasks.

    Raises:
        Refused: They span shards, or their shard can't be asked.
    """
    pools = {task.pool or shards.reader.default_pool for task in tasks}
    if not all(map(caller().may_use, pools)):
        return shards.own
    for index, task in enumerate(tasks):
        if (refusal := _crossing(shards, task)) is not None:
            raise Refused(validators.in_batch(refusal, index, len(tasks)))
    owners = {_shard_of(shards, pool).name for pool in pools}
    if len(owners) > 1:
        names = ", ".join(sorted(owners))
        text = f"tasks: a batch is admitted by one shard, these belong to {names}"
        raise Refused(Refusal(ErrorReason.CROSS_SHARD_BATCH, text, (("shards", names),)))
    return shards.pool_owner(pools.pop())


async def _admit_each(
    shards: ShardClient, method: Unary[Submission, Outcomes], request: Submission
) -> Outcomes:
    """Each task goes to its own shard; a shard that fails fails only its tasks."""
    parts, unsent = _split(shards, request)
    if not unsent and list(parts) == [shards.own.name]:
        return await method.local(request)
    tasks = [
        stand_in(task.pool, task.tenant, task.kind, task.sequence) if index in unsent else task
        for index, task in enumerate(request.tasks)
    ]
    outcomes: dict[int, tasks_pb2.SubmitOutcome] = {}

    async def local(part: tasks_pb2.SubmitManyRequest) -> tasks_pb2.SubmitManyResponse:
        return many_response(
            await method.local(Submission(SubmitMode.MANY, part.tasks, part.kind_defaults))
        )

    async def submit_part(name: str, indexes: list[int]) -> None:
        # A loop: closures that call each other would keep the payloads until a collection.
        while indexes:
            indexes = await send(name, indexes)

    async def send(name: str, indexes: list[int]) -> list[int]:
        """Returns those that are to be sent again."""
        part = tasks_pb2.SubmitManyRequest(tasks=[tasks[index] for index in indexes])
        if request.kind_defaults:
            part.kind_defaults.extend(request.kind_defaults[index] for index in indexes)
        owner = shards.topology.named(name)
        version = 0 if owner is shards.own else _need_of(part.tasks).version
        try:
            if version:
                rows = Submission(SubmitMode.MANY, part.tasks, part.kind_defaults)
                with shards.engine.limiter.request():
                    timeout_s = shards.engine.limits.request_timeout_s
                    response = many_response(await _send_newer(shards, owner, rows, timeout_s))
            else:
                response = await shards.ask(owner, Method("SubmitMany", local), part)
        except Refused as refused:
            outcomes.update(dict.fromkeys(indexes, _refused(refused.refusal)))
            if version and refused.refusal.reason is ErrorReason.UNSUPPORTED:
                return refuse_newer(indexes, version, refused.refusal)
            return []
        for index, outcome in zip(indexes, response.outcomes, strict=True):
            refusal = read_status(outcome.error) if outcome.HasField("error") else None
            outcomes[index] = (
                outcome if refusal is None else _refused(validators.at_index(refusal, index))
            )
        return []

    def refuse_newer(indexes: list[int], version: int, refusal: Refusal) -> list[int]:
        """Returns what an older shard may take, unless it follows a refusal in its sequence."""
        newer = {at: refusal for at in indexes if needs.of_task_spec(tasks[at]).version >= version}
        sequences = sequence_ids(tasks, shards.reader.default_pool)
        refusals = successors(sequences, newer, caller().tenant) | newer
        outcomes.update({index: _refused(one) for index, one in refusals.items()})
        return [index for index in indexes if index not in refusals]

    await asyncio.gather(*(submit_part(name, indexes) for name, indexes in parts.items()))
    outcomes.update(unsent)
    done = outcomes_of_rows(outcomes[index] for index in range(len(tasks)))
    return postpone_children(done, request.tasks)


def _split(
    shards: ShardClient, request: Submission
) -> tuple[dict[str, list[int]], dict[int, tasks_pb2.SubmitOutcome]]:
    """The indexes of each shard's tasks, and the outcomes of those that are refused here.

    Where kinds may add sequences, a refused task keeps its index for a stand-in.
    """
    who, tasks = caller(), request.tasks
    refusals: dict[int, Refusal] = {}
    owners: dict[str, str] = {}
    pools = [task.pool or shards.reader.default_pool for task in tasks]
    for index, (task, pool) in enumerate(zip(tasks, pools, strict=True)):
        if who.may_use(pool) and (refusal := _crossing(shards, task)) is not None:
            refusals[index] = refusal
        elif pool not in owners:
            try:
                owners[pool] = shards.pool_owner(pool).name
            except Refused as refused:
                refusals[index] = refused.refusal
    if refusals:
        sequences = sequence_ids(tasks, shards.reader.default_pool)
        refusals |= successors(sequences, refusals, who.tenant)
    parts: dict[str, list[int]] = {}
    for index, pool in enumerate(pools):
        if index not in refusals or (request.kind_defaults and pool in owners):
            parts.setdefault(owners[pool], []).append(index)
    return parts, {index: _refused(refusal) for index, refusal in refusals.items()}


def _refused(refusal: Refusal) -> tasks_pb2.SubmitOutcome:
    return tasks_pb2.SubmitOutcome(error=to_status(refusal, submitting=True))


def _shard_of(shards: ShardClient, pool: str) -> Shard:
    return shards.topology.of_pool(pool or shards.reader.default_pool) or shards.own


def _crossing(shards: ShardClient, task: task_pb2.TaskSpec) -> Refusal | None:
    """The refusal of a task that needs something of another shard."""
    if not task.deps and not task.resources:
        return None
    owner, limits = _shard_of(shards, task.pool), shards.engine.limits
    # Longer lists are not read to their end: the owner refuses them.
    for dependency in islice(task.deps, limits.max_deps):
        target = dependency.target.id
        if shards.topology.of_id(target) not in (None, owner):
            text = f"deps: task {target} is another shard's, a task waits for its own shard's"
            return Refusal(ErrorReason.CROSS_SHARD_DEPENDENCY, text)
    for resource in sorted(islice(task.resources, limits.max_resources)):
        if shards.topology.of_resource(resource) not in (None, owner):
            text = f"resources: {validators.shown(resource)} is counted by another shard"
            return Refusal(ErrorReason.CROSS_SHARD_RESOURCE, text, (("resource", resource),))
    return None
