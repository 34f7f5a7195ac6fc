"""Maps each command of the participant protocol to a call of the Python client."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

from definitions import DEFINITIONS
from values import (
    JsonObject,
    error_to_json,
    sized,
    to_filter,
    to_json,
    to_options,
    to_schedule,
    to_spec,
    to_target,
    to_value,
)

import cronoq

Command = Callable[[JsonObject], Awaitable[JsonObject | None]]


class ClientCalls:
    """The commands for clients, by name."""

    def __init__(self, emit: Callable[..., None]) -> None:
        self._emit = emit
        self._client: cronoq.Client | None = None
        self._watch: asyncio.Task[None] | None = None
        self.commands: dict[str, Command] = {
            name.removeprefix("_do_"): getattr(self, name)
            for name in dir(self)
            if name.startswith("_do_")
        }

    @property
    def client(self) -> cronoq.Client:
        """The client that was started."""
        assert self._client is not None, "no client was started"
        return self._client

    async def _do_start_client(self, fields: JsonObject) -> None:
        self._client = cronoq.Client(**to_options(fields.get("options", {})))

    async def _do_close_client(self, _: JsonObject) -> None:
        await self.client.close()

    async def _do_submit(self, fields: JsonObject) -> JsonObject:
        handle = await self.client.submit(to_spec(fields["task"]), **deadline(fields))
        return handle_to_json(handle)

    async def _do_submit_together(self, fields: JsonObject) -> JsonObject:
        tasks = fields.get("tasks") or list(copies(fields["task"], fields["count"]))
        calls = [self.client.submit(to_spec(task), **deadline(fields)) for task in tasks]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return {"outcomes": [outcome_to_json(outcome) for outcome in outcomes]}

    async def _do_submit_many(self, fields: JsonObject) -> JsonObject:
        tasks = [to_spec(task) for task in fields["tasks"]]
        outcomes = await self.client.submit_many(tasks, **deadline(fields))
        return {"outcomes": [outcome_to_json(outcome) for outcome in outcomes]}

    async def _do_submit_batch(self, fields: JsonObject) -> JsonObject:
        tasks = [to_spec(task) for task in fields["tasks"]]
        outcomes = await self.client.submit_batch(tasks, **deadline(fields))
        return {"outcomes": [outcome_to_json(outcome) for outcome in outcomes]}

    async def _do_get(self, fields: JsonObject) -> JsonObject:
        found = await self.client.get(to_target(fields["target"]), **deadline(fields))
        return {"task": to_json(found)}

    async def _do_detail(self, fields: JsonObject) -> JsonObject:
        found = await self.client.detail(to_target(fields["target"]), **deadline(fields))
        children = [str(child) for child in found.children]
        return {**to_json(found), "children": children}

    async def _do_wait(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields["target"])
        return {"result": to_json(await self.client.wait(target, timeout=fields.get("timeout")))}

    async def _do_wait_many(self, fields: JsonObject) -> JsonObject:
        targets = [int(target) for target in fields["targets"]]
        found = await self.client.wait_many(targets, timeout=fields.get("timeout"))
        return {"results": to_json(found)}

    async def _do_result(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields["target"])
        value = await self.client.result(target, timeout=fields.get("timeout"))
        return sized("output", value) if isinstance(value, bytes) else {"output": value}

    async def _do_cancel(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields["target"])
        return {"changed": await self.client.cancel(target, **deadline(fields))}

    async def _do_retry(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields["target"])
        return {"changed": await self.client.retry(target, **deadline(fields))}

    async def _do_delete(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields["target"])
        return {"changed": await self.client.delete(target, **deadline(fields))}

    async def _do_signal(self, fields: JsonObject) -> JsonObject:
        is_new = await self.client.signal(
            to_target(fields["target"]),
            fields["name"],
            to_value(fields, "payload", cronoq.NO_PAYLOAD),
            id=fields.get("signal_id", ""),
            **deadline(fields),
        )
        return {"duplicate": not is_new}

    async def _do_follow(self, fields: JsonObject) -> JsonObject:
        chunks = self.client.follow(to_target(fields["target"]), after=fields.get("after", ""))
        return {"chunks": [to_json(one) async for one in chunks]}

    async def _do_logs(self, fields: JsonObject) -> JsonObject:
        target, after = to_target(fields["target"]), fields.get("after", "")
        lines = self.client.logs(target, after=after, follow=fields.get("follow", False))
        return {"lines": [to_json(one) async for one in lines]}

    async def _do_bulk(self, fields: JsonObject) -> JsonObject:
        outcome = await self.client.bulk(
            cronoq.BulkAction[fields["action"].upper()],
            to_filter(fields["filter"]),
            limit=fields.get("limit", 0),
            dry_run=fields.get("dry_run", False),
            force=fields.get("force", False),
        )
        return {**to_json(outcome), "next_after": str(outcome.next_after)}

    async def _do_cancel_with(self, fields: JsonObject) -> JsonObject:
        outcome = await self.client.request_cancel(
            to_target(fields["target"]),
            force=fields.get("force", False),
            release=fields.get("release", False),
            **deadline(fields),
        )
        return {**to_json(outcome)}

    async def _do_redrive(self, fields: JsonObject) -> JsonObject:
        outcome = await self.client.redrive(to_target(fields.pop("target")), **fields)
        return {
            **to_json(outcome),
            "redriven_subtasks": list(map(str, outcome.redriven_subtasks)),
            "cancelled_subtasks": list(map(str, outcome.cancelled_subtasks)),
        }

    async def _do_redrive_many(self, fields: JsonObject) -> JsonObject:
        outcome = await self.client.redrive_many(to_filter(fields.pop("filter")), **fields)
        return {**to_json(outcome), "next_after": str(outcome.next_after)}

    async def _do_reschedule(self, fields: JsonObject) -> JsonObject:
        target = to_target(fields.pop("target"))
        return {**to_json(await self.client.reschedule(target, **_rescheduling(fields)))}

    async def _do_reschedule_many(self, fields: JsonObject) -> JsonObject:
        wanted = to_filter(fields.pop("filter"))
        outcome = await self.client.reschedule_many(wanted, **_rescheduling(fields))
        return {**to_json(outcome), "refused_by_cause": dict(outcome.refused_by_cause)}

    async def _do_list(self, fields: JsonObject) -> JsonObject:
        pages = self.client.list(
            to_filter({**fields.get("filter", {}), "sequence": fields.get("sequence", "")}),
            page_size=fields.get("page_size", 0),
            newest_first=fields.get("newest_first", False),
            starter=int(fields.get("starter", 0)),
        )
        tasks = [to_json(task) async for task in pages]
        return {"tasks": tasks, "unavailable_shards": sorted(pages.unavailable_shards)}

    async def _do_watch(self, fields: JsonObject) -> None:
        self._watch = asyncio.ensure_future(self._follow(fields))
        try:
            await self._watch
        except asyncio.CancelledError:
            return

    async def _follow(self, fields: JsonObject) -> None:
        events = self.client.watch(
            pools=fields.get("pools", ()),
            ids=[int(task) for task in fields.get("ids", ())],
            keys=fields.get("keys", ()),
            all_transitions=fields.get("all_transitions", False),
        )
        async for event in events:
            self._emit("event", **to_json(event))

    async def _do_stop_watch(self, _: JsonObject) -> None:
        if self._watch is not None:
            self._watch.cancel()

    async def _do_put_schedule(self, fields: JsonObject) -> None:
        await self.client.put_schedule(to_schedule(fields["schedule"]))

    async def _do_get_schedule(self, fields: JsonObject) -> JsonObject:
        return {**to_json(await self.client.schedule(fields["name"]))}

    async def _do_put_schedule_back(self, fields: JsonObject) -> JsonObject:
        await self.client.put_schedule((await self.client.schedule(fields["name"])).spec)
        return {}

    async def _do_remove_schedule(self, fields: JsonObject) -> JsonObject:
        return {"changed": await self.client.remove_schedule(fields["name"])}

    async def _do_held_sequences(self, fields: JsonObject) -> JsonObject:
        held = await self.client.held_sequences(pool=fields.get("pool", ""))
        return {"sequences": [to_json(each) for each in held]}

    async def _do_release_sequence(self, fields: JsonObject) -> JsonObject:
        if "held_by" in fields:
            fields["held_by"] = int(fields["held_by"])
        return {"changed": await self.client.release_sequence(fields.pop("sequence"), **fields)}

    async def _do_get_kind(self, fields: JsonObject) -> JsonObject:
        return {"kind": kind_to_json(await self.client.kind(**fields))}

    async def _do_list_kinds(self, _: JsonObject) -> JsonObject:
        return {"kinds": [kind_to_json(kind) for kind in await self.client.kinds()]}

    async def _do_pause_kind(self, fields: JsonObject) -> None:
        await self.client.pause_kind(**fields)

    async def _do_resume_kind(self, fields: JsonObject) -> None:
        await self.client.resume_kind(**fields)

    async def _do_remove_kind(self, fields: JsonObject) -> JsonObject:
        return {"changed": await self.client.remove_kind(**fields)}

    async def _do_declare_kinds(self, fields: JsonObject) -> JsonObject:
        kinds = [DEFINITIONS[name].declaration() for name in fields["definitions"]]
        return {"changed": await self.client.declare_kinds(fields.get("pool", ""), kinds)}

    async def _do_declare_capacity(self, fields: JsonObject) -> JsonObject:
        done = await self.client.declare_capacity(
            pools=[cronoq.PoolSpec(**one) for one in fields["new_pools"]],
            resources=[cronoq.ResourceSpec(**one) for one in fields["new_resources"]],
            keep_existing=fields.get("keep_existing", False),
        )
        return {"pools": done.pools, "resources": done.resources, "warnings": done.warnings}


def kind_to_json(kind: cronoq.KindInfo) -> JsonObject:
    """Returns a kind with its schemas as text."""
    found: JsonObject = to_json(kind)
    found.get("options", {}).pop("payload", None)
    schemas = found.keys() & {"payload_schema", "result_schema"}
    return found | {name: json.dumps(found[name]) for name in schemas}


def deadline(fields: JsonObject) -> dict[str, Any]:
    """Returns the deadline of a call, if it has one of its own."""
    return {"call_deadline": fields["call_deadline"]} if "call_deadline" in fields else {}


def copies(task: JsonObject, count: int) -> list[JsonObject]:
    """Returns the same task so many times, each with a key of its own if it has one."""
    if "key" not in task:
        return [task] * count
    return [{**task, "key": f"{task['key']}-{number}"} for number in range(1, count + 1)]


def handle_to_json(handle: cronoq.TaskHandle) -> JsonObject:
    """Returns what a submission came to."""
    return {"task_id": str(handle.id), "duplicate": handle.duplicate}


def outcome_to_json(outcome: cronoq.TaskHandle | BaseException) -> JsonObject:
    """Returns what a submission came to, or why it was refused."""
    return (
        handle_to_json(outcome)
        if isinstance(outcome, cronoq.TaskHandle)
        else error_to_json(outcome)
    )


def _rescheduling(fields: JsonObject) -> JsonObject:
    priority = fields.get("priority")
    return {**fields, "priority": priority and cronoq.Priority[priority.upper()]}
