"""The command `erase`: removes everything that belongs to a tenant or has some tags.

It keeps no state, so it can be run again after any interruption. That is why subtasks, which are
found through their starters, are deleted first.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import cache
from hashlib import blake2b
from itertools import groupby
from typing import Annotated, NamedTuple

import typer

from cronoq._proto import admin_pb2
from cronoq.client import Client
from cronoq.errors import (
    CronoqError,
    InvalidFieldError,
    NotFoundError,
    NotTerminalError,
    PermissionDeniedError,
    UnsupportedError,
)
from cronoq.operations import Scrubbed
from cronoq.spec import BulkAction, EdgeCond, TaskFilter, TaskStatus

from .changes import Yes, refusal_of_protocol_8
from .inputs import pairs
from .resource_names import per_value_names, split_name
from .root import FAILED, WRONG, app, session

ROUNDS_MAX = 10
CALLS_AT_ONCE = 100
LEFT_SHOWN = 50
SHARD_SHIFT = 56
KEY_BYTES_PER_CALL = 500_000
IDS_PER_CALL = 50_000
PARENT_BYTES_PER_CALL = 2_000_000
_LIVE = [status for status in TaskStatus if not status.is_terminal]
_BEHIND = (
    "this shard is too old to tell the others whom to erase; use the endpoint of an upgraded shard"
)


@app.command()
def erase(
    context: typer.Context,
    tenant: Annotated[list[str] | None, typer.Option(help="Everything of this tenant.")] = None,
    tag: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="Everything with all of these.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count.")] = False,
    rewrite: Annotated[
        bool, typer.Option(help="Rewrite SQLite files, so that no byte remains; calls wait for it.")
    ] = True,
    yes: Yes = False,
) -> None:
    """Erase a customer: cancel and delete tasks with their subtasks, schedules and outbox rows."""
    tags = pairs(tag, "--tag")
    # An unset shell variable must not widen the erasure.
    if not (tenant or tags) or len(tenant or ()) > 1 or "" in (*(tenant or ()), *tags.values()):
        raise typer.BadParameter("give one --tenant, or --tag, or both; no value may be empty")
    here = session(context)
    output, customer = here.output, Customer(tenant[0] if tenant else "", tags)

    def run(work: Callable[[Erasure], Awaitable[Report]]) -> Report:
        has_only = bool(here.target.cert and not here.target.token)
        return here.run(
            lambda client: work(Erasure(client, customer, has_only_certificate=has_only))
        )

    if dry_run or not yes:
        report = run(lambda erasure: erasure.count(with_parents=dry_run))
        if not dry_run:
            found = f"found {_in_words(report.counts)}"
            if not (sys.stdin and sys.stdin.isatty()):
                output.error(f"{found}; pass --yes to continue")
                raise typer.Exit(WRONG)
            typer.confirm(
                f"{found}. Erase them, and any that arrive meanwhile?", abort=True, err=True
            )
    if not dry_run:
        report = run(lambda erasure: erasure.erase(rewrite=rewrite))
    if report.warning:
        output.error(report.warning)
    if output.as_json:
        value = {**report.counts, "left": report.left, "also_removed": report.also_removed}
        output.value({**value, "would_keep": report.would_keep} if dry_run else value)
    else:
        output.say(f"{'found' if dry_run else 'erased'} {_in_words(report.counts)}")
        for line in report.also_removed:
            output.say(f"also removed: {line}")
        for label, lines in ("would keep", report.would_keep), ("left", report.left):
            for line in lines[:LEFT_SHOWN]:
                output.say(f"{label}: {line}")
            if len(lines) > LEFT_SHOWN:
                output.say(f"{label}: {len(lines) - LEFT_SHOWN} more; --json lists all")
    if report.left:
        raise typer.Exit(FAILED)


def _in_words(counts: Mapping[str, int]) -> str:
    return (
        f"tasks: {counts['tasks']} ({counts['live']} live), schedules: {counts['schedules']}, "
        f"outbox rows: {counts['outbox_rows']}"
    )


class Customer(NamedTuple):
    """What is erased: all that has these tags and, unless it is empty, this tenant."""

    tenant: str
    tags: Mapping[str, str]

    def owns(self, tenant: str, tags: Mapping[str, str]) -> bool:
        """Whether a task with this tenant and these tags matches."""
        return self.tenant in ("", tenant) and self.tags.items() <= tags.items()

    def started(self, starter_marks: bytes) -> bool | None:
        """Whether a starter of a subtask matched; None if its marks can't tell."""
        wanted = [*self.tags.items(), *([("", self.tenant)] if self.tenant else [])]
        starters = starter_marks.split(_mark("", "\0"))
        if any(all(_mark(*pair) in starter for pair in wanted) for starter in starters):
            return True
        return None if not starter_marks or _mark("", "") in starter_marks else False


def _mark(name: str, value: str) -> bytes:
    """See `TaskDetail.starter_marks` in the contract."""
    return blake2b(f"{name}\0{value}".encode(), digest_size=8).digest()


class Report(NamedTuple):
    """How much was found or erased, and a line for everything that stays or was not searched."""

    counts: Counter[str]
    left: list[str]
    also_removed: list[str]
    warning: str
    would_keep: Sequence[str] = ()


class _Task(NamedTuple):
    starter: int
    is_live: bool
    key: str


class Erasure:
    """One run against one deployment."""

    def __init__(
        self, client: Client, customer: Customer, *, has_only_certificate: bool = False
    ) -> None:
        self._client = client
        self._has_only_certificate = has_only_certificate
        self._customer = customer
        self._counts = Counter(tasks=0, live=0, schedules=0, outbox_rows=0)
        self._own_buckets: set[str] = set()
        self._left: dict[str, str] = {}  # of the current round, by what is left
        self._gone: set[int] = set()  # the customer's starters that were deleted or have expired
        self._outboxes: list[str] = []  # those that have answered in this round
        self._on_disk: list[str] = []
        self._also_removed: list[str] = []
        self._warning = ""

    async def count(self, *, with_parents: bool = False) -> Report:
        """Changes nothing. `with_parents` also names what others need, which takes many calls."""
        await self._schedules(dry_run=True)
        await self._outbox_rows(dry_run=True)
        await self._find_gone_starters()
        tasks = await self._find_tasks()
        self._counts.update(tasks=len(tasks), live=sum(task.is_live for task in tasks.values()))
        if await self._is_behind_other_shards():
            self._left["everything"] = _BEHIND
        elif any(task.key for task in tasks.values()) and await self._is_old():
            self._warning = "this server is too old to remove keys; an erasure reports them as left"
        kept = (
            [*await self._rows_to_keep(), *await self._tasks_to_keep(tasks)] if with_parents else []
        )
        return self._report()._replace(would_keep=kept)

    async def _rows_to_keep(self) -> list[str]:
        tenant, tags = self._customer
        matching = admin_pb2.OutboxRowFilter(
            tenant=tenant, tags=tags, dry_run=True, keep_parents=True
        )
        lines = []
        with suppress(PermissionDeniedError):  # `_outbox_rows` has reported that
            for outbox in await self._client.outboxes():
                if (what := f"outbox {outbox.name}") in self._left:
                    continue
                try:
                    answer = await self._client._drop_matching(outbox.name, matching)
                except UnsupportedError:  # such a server keeps none
                    break
                except CronoqError as error:
                    self._left[what] = str(error)
                else:
                    self._outboxes.append(outbox.name)
                    for key, child in sorted(answer.kept_rows.items()):
                        lines.append(f"row {key!r} of {what}: {_needed_by(child)}")
        return lines

    async def _tasks_to_keep(self, tasks: Mapping[int, _Task]) -> list[str]:
        kept = await self._needed_by_rows(tasks)
        cancelled = {name for i, task in tasks.items() if task.is_live for name in (i, task.key)}

        @cache
        def outlives(child: int) -> asyncio.Task[bool]:
            return asyncio.create_task(self._outlives(child, cancelled))

        async def check(task_id: int) -> None:
            with suppress(CronoqError):  # such as an expired task or a damaged row
                for child in (await self._client.detail(task_id)).children:
                    if child not in tasks and await outlives(child):
                        kept[task_id] = f"the live task {child} depends on it"
                        return

        await _for_each(check, sorted(await self._possible_parents(tasks) - kept.keys()))
        lines = []
        for task_id in sorted(tasks, reverse=True):  # subtasks before their starters
            if task_id in kept:
                kept[tasks[task_id].starter] = f"its subtask {task_id} is left"
                lines.append(f"task {task_id}: {kept[task_id]}")
        return lines

    async def _possible_parents(self, tasks: Mapping[int, _Task]) -> set[int]:
        """Those that other live tasks depend on; all, if that takes more calls to find out."""
        others = []
        async for task in self._client.list(TaskFilter(statuses=_LIVE))._without_warnings():
            if task.id not in tasks:
                others.append(task.id)
                if len(others) >= len(tasks):
                    return set(tasks)
        named: set[int | str] = set()

        async def read(task_id: int) -> None:
            with suppress(CronoqError):
                detail = await self._client.detail(task_id)
                named.update(parent.target for parent in detail.parents)

        await _for_each(read, others)
        return {task_id for task_id, task in tasks.items() if task_id in named or task.key in named}

    async def _outlives(self, task_id: int, cancelled: Container[int | str]) -> bool:
        """Whether a task stays live when the tasks with these ids and keys are cancelled."""
        try:
            detail = await self._client.detail(task_id)
        except NotFoundError:
            return False
        return not detail.task.status.is_terminal and not any(
            parent.target in cancelled and parent.cond is not EdgeCond.ON_COMPLETE
            for parent in detail.parents
            if parent.status and not parent.status.is_terminal
        )

    async def erase(self, *, rewrite: bool) -> Report:
        """Repeats until a round changes nothing: sources of new tasks first, then the tasks."""
        if await self._is_behind_other_shards():
            self._left["everything"] = _BEHIND
            return self._report()
        starters: set[int] = set()
        keys: dict[int, str] = {}
        for _ in range(ROUNDS_MAX):
            before = self._counts.total()
            self._left.clear()
            await self._schedules(dry_run=False)
            await self._outbox_rows(dry_run=False)
            tasks = await self._find_tasks()
            if live := [task_id for task_id in sorted(tasks) if tasks[task_id].is_live]:
                tasks = await self._cancel_all(live)
            starters |= {task.starter for task in tasks.values()} - tasks.keys() - {0}
            found = {i: task.key for i, task in tasks.items() if task.key and i not in keys}
            await self._replace_keys(found)  # a repeated run would no longer know them
            keys |= found
            await self._remove_sizes()
            await self._remove_buckets()
            await self._remove_errors(sorted(tasks))
            await self._delete_all(tasks)
            if self._counts.total() == before and not await self._find_gone_starters():
                break
        else:
            self._left["new tasks"] = "they keep arriving; stop whatever submits them"
        await _for_each(self._name_starter, sorted(starters))
        await self._name_sizes()
        await self._name_buckets()
        await self._replace_keys(keys)  # for children that have ended since
        await self._scrub(rewrite=rewrite)
        return self._report()

    async def _is_behind_other_shards(self) -> bool:
        """Whether scrubs would reach a shard of another version without naming the customer."""
        with suppress(UnsupportedError, PermissionDeniedError):
            if len({one.version for one in await self._client.servers() if one.leader}) > 1:
                return await self._is_old()
        return False

    async def _is_old(self) -> bool:
        """Whether the server that is called predates protocol 8."""
        with suppress(CronoqError):  # such as a shard that is down; an old server refuses earlier
            error = await refusal_of_protocol_8(self._client)
            return error is not None and "shard" not in error.details
        return False

    def _report(self) -> Report:
        left = [f"{what}: {why}" for what, why in self._left.items()]
        return Report(
            self._counts, [*dict.fromkeys(self._on_disk), *left], self._also_removed, self._warning
        )

    def _note_shards(self, names: Sequence[str]) -> None:
        reason = "it does not answer"
        if self._has_only_certificate:
            reason = "it was not reached; a client certificate is not forwarded, so use a token"
        self._left.update({f"shard {name}": reason for name in names})

    async def _schedules(self, *, dry_run: bool) -> None:
        client = self._client
        try:
            schedules = await client.schedules()
            self._note_shards(schedules.unavailable_shards)
            for one in schedules:
                if one.quarantined:
                    self._left[f"schedule {one.name}"] = "it is damaged, so its owner is unknown"
                    continue
                with suppress(NotFoundError):
                    template = (await client.schedule(one.name, pool=one.pool)).spec.template
                    if self._customer.owns(template.tenant or "", template.tags or {}):
                        is_found = dry_run or await client.remove_schedule(one.name, pool=one.pool)
                        self._counts["schedules"] += is_found
        except PermissionDeniedError as error:
            self._left["schedules"] = str(error)

    async def _outbox_rows(self, *, dry_run: bool) -> None:
        try:
            outboxes = await self._client.outboxes()
        except PermissionDeniedError as error:
            self._left["outboxes"] = str(error)
            return
        self._outboxes.clear()
        for outbox in outboxes:
            try:
                self._counts["outbox_rows"] += await self._drop_rows(outbox.name, dry_run=dry_run)
            except CronoqError as error:
                self._left[f"outbox {outbox.name}"] = str(error)
                if "changed" in error.details:  # it has answered, so its rows keep their parents
                    self._counts["outbox_rows"] += int(error.details["changed"])
                    self._outboxes.append(outbox.name)

    async def _drop_rows(self, name: str, *, dry_run: bool) -> int:
        client, (tenant, tags) = self._client, self._customer
        if not dry_run:
            with suppress(UnsupportedError):  # such a server cannot search dependencies
                matching = admin_pb2.OutboxRowFilter(tenant=tenant, tags=tags, keep_parents=True)
                answer = await client._drop_matching(name, matching)
                self._outboxes.append(name)
                for key, child in sorted(answer.kept_rows.items()):
                    self._left[f"row {key!r} of outbox {name}"] = _needed_by(child)
                return answer.changed
        return await client.erase_outbox_rows(name, tenant=tenant, tags=tags, dry_run=dry_run)

    async def _needed_by_rows(self, tasks: Mapping[int, _Task]) -> dict[int, str]:
        """The tasks that must stay for outbox rows, with the reason. A call reads all outboxes."""
        tenant, tags = self._customer
        needed: dict[int, str] = {}
        ids = list(tasks) if self._outboxes else []
        longest = max((len(tasks[i].key.encode()) for i in ids), default=0)
        count = PARENT_BYTES_PER_CALL // (longest + 100)  # with room for a key in the answer
        for start in range(0, len(ids), count):
            part = {i: tasks[i].key for i in ids[start : start + count]}
            matching = admin_pb2.OutboxRowFilter(
                tenant=tenant, tags=tags, dry_run=True, keep_parents=True, tasks=part
            )
            try:
                answer = await self._client._drop_matching(self._outboxes[0], matching)
            except CronoqError as error:
                return needed | dict.fromkeys(ids[start:], f"a row may depend on it; {error}")
            needed |= {i: _needed_by(child) for i, child in answer.needed_tasks.items()}
        return needed

    async def _find_tasks(self) -> dict[int, _Task]:
        """The tasks that match, and their subtasks at any depth, which inherit no tags."""
        tenant, tags = self._customer
        found: dict[int, _Task] = {}
        first_starter = 0
        pages = self._client.list(TaskFilter(tenants=[tenant] if tenant else [], tags=tags))
        async for task in pages._without_warnings():
            found[task.id] = _Task(task.starter or 0, not task.status.is_terminal, task.key or "")
            if task.journal and not first_starter:
                first_starter = task.id
        self._note_shards(sorted(pages.unavailable_shards))
        if starters := {first_starter, *self._gone} - {0}:
            # One pass finds all: a subtask has a higher id than its starter.
            pages = self._client.list(after=min(starters))
            async for task in pages._without_warnings():
                if task.starter and (task.starter in found or task.starter in self._gone):
                    found[task.id] = _Task(
                        task.starter, not task.status.is_terminal, task.key or ""
                    )
            self._note_shards(sorted(pages.unavailable_shards))
        return found

    async def _cancel_all(self, live: Sequence[int]) -> dict[int, _Task]:
        """Cancels by filter, so that none starts because another ended; returns all tasks anew."""
        tenant, tags = self._customer
        wanted = TaskFilter(tenants=[tenant] if tenant else (), tags=tags)
        # A shard that is down ends a bulk call, so one begins at each shard that has answered.
        for _, ids in groupby(live, lambda task_id: task_id >> SHARD_SHIFT):
            with suppress(CronoqError):  # then they are cancelled one by one
                await self._client.bulk(BulkAction.CANCEL, wanted, after=next(ids) - 1, force=True)
        self._counts["live"] += len(live)
        tasks = await self._find_tasks()
        # An older server leaves the subtasks of ended starters. Others end with their starters.
        left = {task_id for task_id, task in tasks.items() if task.is_live}
        if not left:
            return tasks
        roots = [task_id for task_id in left if tasks[task_id].starter not in left]
        # Newest first, since cancelling a head or a parent would start the task behind it.
        await _for_each(self._cancel, sorted(roots, reverse=True))
        return await self._find_tasks()

    async def _cancel(self, task_id: int) -> None:
        with suppress(NotFoundError):
            await self._client.cancel(task_id, force=True)

    async def _delete_all(self, tasks: Mapping[int, _Task]) -> None:
        """A task that stays keeps its starter, through which the next run finds it."""
        depths: dict[int, int] = {}
        levels: dict[int, list[int]] = {}
        for task_id in sorted(tasks):
            depth = depths[task_id] = depths.get(tasks[task_id].starter, 0) + 1
            levels.setdefault(depth, []).append(task_id)
        kept = await self._needed_by_rows(tasks)

        async def delete(task_id: int) -> None:
            if task_id not in kept:
                try:
                    is_deleted = await self._client.delete(task_id)
                    self._counts["tasks"] += is_deleted
                    return
                except NotFoundError:
                    return
                except NotTerminalError as error:
                    kept[task_id] = str(error)
            kept[tasks[task_id].starter] = f"its subtask {task_id} is left"
            self._left[f"task {task_id}"] = kept[task_id]

        for depth in sorted(levels, reverse=True):
            await _for_each(delete, levels[depth])

    async def _name_starter(self, task_id: int) -> None:
        """Names a task that does not match, but has started a subtask that did."""
        with suppress(NotFoundError):
            await self._client.get(task_id)
            self._left[f"task {task_id}"] = (
                "its journal may hold the results of erased subtasks; only this run names it"
            )

    async def _find_gone_starters(self) -> bool:
        """Looks for the customer's starters of which only subtasks are left; true if one is new.

        Subtasks inherit no tags, but have checksums of them. It names those that they can't place.
        """
        tenant, tags = self._customer
        if not tags:
            return False
        seen, known = set(self._gone), len(self._gone)
        orphans: dict[int, list[int]] = {}
        foreign: set[int] = set()
        async for task in self._client.list(TaskFilter(tenants=[tenant] if tenant else [])):
            if task.journal:
                seen.add(task.id)
            if task.starter and task.starter not in seen and not tags.items() <= task.tags.items():
                orphans.setdefault(task.starter, []).append(task.id)
                if any(task.tags.get(name, value) != value for name, value in tags.items()):
                    foreign.add(task.id)

        async def check(starter: int) -> None:
            with suppress(NotFoundError):
                await self._client.get(starter)
                return
            marks = await self._starter_marks(orphans[starter])
            if is_own := marks is not None and self._customer.started(marks):
                self._gone.add(starter)
            elif is_own is None:
                why = f"its starter {starter} is gone, so its owner is unknown"
                self._left.update({f"task {i}": why for i in orphans[starter] if i not in foreign})

        await _for_each(check, sorted(orphans))
        return len(self._gone) > known

    async def _starter_marks(self, siblings: Sequence[int]) -> bytes | None:
        """The marks that the subtasks of one starter share; None if all have expired by now."""
        for task_id in siblings:
            try:
                return (await self._client.detail(task_id)).starter_marks
            except NotFoundError:
                continue
            except CronoqError:  # such as a damaged row
                return b""
        return None

    async def _stored_buckets(self) -> list[str]:
        """Buckets such as `quota:acme` that are not full, and whose value is one of the options."""
        tenant, tags = self._customer
        found: list[str] = []
        for value in dict.fromkeys(filter(None, (tenant, *tags.values()))):
            with suppress(UnsupportedError, PermissionDeniedError, InvalidFieldError):
                per_value = per_value_names(await self._client.resources())
                for one in await self._client.resources(f":{value}"):
                    is_drawn = one.kind == "token_bucket" and one.tokens < one.burst
                    if is_drawn and one.per_value and split_name(one.name, per_value)[1] == value:
                        found.append(one.name)
        return found

    async def _resized_values(self) -> dict[str, bool]:
        """Values such as `quota:acme` that may have a size of their own, and whether they do.

        A value also counts as overridden if its whole resource is resized.
        """
        tenant, tags = self._customer
        found: dict[str, bool] = {}
        for value in dict.fromkeys(filter(None, (tenant, *tags.values()))):
            with suppress(UnsupportedError, PermissionDeniedError, InvalidFieldError):
                listed = [
                    *await self._client.resources(),
                    *await self._client.resources(f":{value}"),
                ]
                sizes = {
                    one.name: (one.overridden, one.permits, one.rate, one.burst) for one in listed
                }
                per_value = per_value_names(listed)
                for name, size in sizes.items():
                    resource, own_value = split_name(name, per_value)
                    if name in per_value and own_value == value and size[0]:
                        found[name] = size != sizes.get(resource)
        return found

    async def _remove_sizes(self) -> None:
        """A limit is lost for good, so an equal value is not enough: `host:42` is no tenant's."""
        tenant, tags = self._customer
        if bool(tenant) + len(tags) > 1:
            return
        for name in await self._resized_values():
            own = TaskFilter(tenants=[tenant] if tenant else [], tags=tags, resource=name)
            is_own = self._is_named_after_option(name) or await self._exists(own)
            if is_own and not await self._exists(TaskFilter(resource=name, statuses=_LIVE)):
                with suppress(CronoqError):  # `_name_sizes` reports what stays
                    await self._client.set_resource(name, restore=True)

    def _is_named_after_option(self, name: str) -> bool:
        """Whether this is `tenant:acme` for the tenant `acme`, or `user:7` for the tag `user=7`."""
        tenant, tags = self._customer
        return any(name == f"{key}:{value}" for key, value in (tags or {"tenant": tenant}).items())

    async def _exists(self, wanted: TaskFilter) -> bool:
        async for _ in self._client.list(wanted):
            return True
        return False

    async def _name_sizes(self) -> None:
        why = "it may limit other tasks too; restore its size to remove its name"
        resized = await self._resized_values()
        self._left.update({f"size of {name}": why for name, is_own in resized.items() if is_own})

    async def _is_own(self, bucket: str) -> bool:
        """Removal refills a bucket, so it must not be one that limits someone who stays."""
        tenant, tags = self._customer
        if bool(tenant) + len(tags) > 1:
            return False  # only a part of that tenant or tag is erased
        if tenant or self._is_named_after_option(bucket):
            return True
        return await self._exists(TaskFilter(tags=tags, resource=bucket))

    async def _remove_buckets(self) -> None:
        if own := [name for name in await self._stored_buckets() if await self._is_own(name)]:
            self._own_buckets.update(own)
            with suppress(CronoqError):  # `_name_buckets` reports what stays
                await self._client.scrub(rewrite=False, erased_buckets=own)

    async def _name_buckets(self) -> None:
        why = "it may limit other tasks too, so its name is stored until it is full again"
        unremoved = "its server is too old or did not answer, so it stays until it is full again"
        for name in await self._stored_buckets():
            self._left[f"resource {name}"] = unremoved if name in self._own_buckets else why

    async def _replace_keys(self, keys: Mapping[int, str]) -> None:
        """Removes these keys from the dependencies of other owners' tasks."""
        parts: dict[tuple[int, int], dict[str, int]] = {}
        uses = Counter[str]()  # several shards may have a key, but a call gives it one id
        size = 0
        for task_id, key in keys.items():
            uses[key] += 1
            size += len(key.encode()) + 20
            parts.setdefault((size // KEY_BYTES_PER_CALL, uses[key]), {})[key] = task_id
        try:
            for part in parts.values():
                left = await self._client.scrub(rewrite=False, erased_keys=part)
                self._on_disk += left
                for name in left.unavailable_shards:
                    self._left.setdefault(
                        f"shard {name}",
                        "it did not answer, so keys may stay in other tasks' dependencies; "
                        "only this run reports that",
                    )
        except UnsupportedError:
            self._left["keys"] = (
                "this server is too old to remove them from events for watchers and from "
                "any other tasks' dependencies; only this run reports that"
            )
        except CronoqError as error:
            self._left["keys in dependencies"] = str(error)

    async def _remove_errors(self, ids: Sequence[int]) -> None:
        """Removes these tasks from the stored errors."""
        for start in range(0, len(ids), IDS_PER_CALL):
            part = ids[start : start + IDS_PER_CALL]
            await self._note_left(self._client.scrub(rewrite=False, erased_ids=part))

    async def _note_left(self, scrub: Awaitable[Scrubbed]) -> None:
        try:
            left = await scrub
        except UnsupportedError:
            pass  # such a server has neither stored errors nor alerts
        except CronoqError as error:
            self._on_disk.append(f"stored errors and alerts: {error}")
        else:
            self._also_removed += left.also_removed
            self._on_disk += left
            self._note_shards(left.unavailable_shards)

    async def _scrub(self, *, rewrite: bool) -> None:
        """Also removes alerts, and expired tasks' errors. No new alert can quote deleted tasks."""
        try:
            left = await self._scrub_customer(rewrite=rewrite)
        except UnsupportedError:
            self._warning = "this server is too old to scrub: a SQLite file may keep stale bytes"
        except CronoqError as error:
            self._left["stored errors, alerts, logs and stale bytes"] = str(error)
        else:
            self._also_removed += left.also_removed
            self._on_disk += left
            self._note_shards(left.unavailable_shards)

    async def _scrub_customer(self, *, rewrite: bool) -> Scrubbed:
        """A scrub that names nobody would remove the errors of everybody's expired tasks."""
        tenant, tags = self._customer
        tenants = [tenant] if tenant else []
        try:
            return await self._client.scrub(
                rewrite=rewrite, erased_tenants=tenants, erased_tags=tags
            )
        except UnsupportedError:  # such a server has neither stored errors nor alerts
            if self._counts["tasks"]:
                self._warning = (
                    "this server is too old to remove erased tasks from its statistics and "
                    "events for watchers; a change of leader does that"
                )
            return await self._client.scrub(rewrite=rewrite)


def _needed_by(key: str) -> str:
    return f"the outbox row {key!r} depends on it; cancel or drop that row, or let its task end"


async def _for_each(call: Callable[[int], Awaitable[None]], ids: Sequence[int]) -> None:
    """Raises an error only once the calls beside it have ended, so that their outcome is known."""
    for start in range(0, len(ids), CALLS_AT_ONCE):
        calls = map(call, ids[start : start + CALLS_AT_ONCE])
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if error is not None:
                raise error
