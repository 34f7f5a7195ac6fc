"""The commands about tasks."""

from __future__ import annotations

import asyncio
import base64
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from cronoq import TaskPages
from cronoq._codec.payload import BYTES_TYPE, MSGPACK_TYPE, plain_type
from cronoq.client import Client
from cronoq.errors import WaitTimeoutError
from cronoq.spec import (
    NO_PAYLOAD,
    MissPolicy,
    Priority,
    RetryPolicy,
    TaskFilter,
    TaskSpec,
    TaskStatus,
)
from cronoq.views import Progress, TaskDetail, TaskInfo, TaskResult

from .changes import repairs
from .durations import duration_option
from .filters import Pool, with_filter
from .inputs import (
    Encoding,
    Holds,
    InSequence,
    Supersedes,
    amounts,
    pairs,
    payload_of,
    supersede_of,
    target,
    words,
)
from .kind_hints import KindHints
from .listing import by_age
from .ndjson import open_lines, submit_lines
from .root import FAILED, UNAVAILABLE, app, session
from .show import (
    JOURNAL_HEAD,
    TASK_HEAD,
    Output,
    attempt,
    content,
    dumped,
    duration,
    escaped,
    failure_fields,
    failure_lines,
    is_verbatim,
    journal_row,
    printable,
    status,
    task_rows,
    until_reader_leaves,
)

PAGE_SIZE = 1000
NO_OUTPUT = "the output is no longer kept, or this credential may not see it"
GOOD = TaskStatus.SUCCEEDED

TaskName = Annotated[str, typer.Argument(help="Id, or key:KEY, of the task.")]
Tags = Annotated[list[str] | None, typer.Option(metavar="NAME=VALUE", help="Tag for filters.")]
Labels = Annotated[
    list[str] | None, typer.Option(metavar="NAME=VALUE", help="Label that its worker must have.")
]


@app.command()
def submit(
    context: typer.Context,
    kind: Annotated[str, typer.Argument(help="Handler of the task; '-' reads tasks as NDJSON.")],
    payload: Annotated[
        str | None, typer.Argument(help="JSON or plain text; '-' reads standard input.")
    ] = None,
    file: Annotated[
        Path | None, typer.Option(help="File with the payload, or with the NDJSON.")
    ] = None,
    encoding: Encoding = None,
    raw: Annotated[bool, typer.Option(help="Send the bytes as they are.")] = False,
    pool: Annotated[str, typer.Option(help="Pool to run in.")] = "",
    key: Annotated[str, typer.Option(help="Idempotency key.")] = "",
    priority: Annotated[
        str | None, typer.Option(help="critical, high, normal or low; by default the kind's.")
    ] = None,
    tag: Tags = None,
    label: Labels = None,
    resource: Annotated[
        list[str] | None, typer.Option(metavar="NAME[=AMOUNT]", help="Resource that it needs.")
    ] = None,
    after: Annotated[list[str] | None, typer.Option(help="Task that must succeed first.")] = None,
    tenant: Annotated[str, typer.Option(help="Tenant that the task belongs to.")] = "",
    delay: Annotated[
        float | None, duration_option("How long before it may run, such as 5m.")
    ] = None,
    timeout: Annotated[
        float | None, duration_option("Longest time for one attempt, such as 30s.")
    ] = None,
    attempts: Annotated[
        int | None, typer.Option(help="Total attempts; 0 takes the kind's or pool's.")
    ] = None,
    sequence: InSequence = "",
    supersede: Supersedes = None,
    max_delay: Annotated[
        float | None, duration_option("Bounds --delay, from the oldest submit it supersedes.")
    ] = None,
    hold_on_failure: Holds = False,
    wait: Annotated[bool, typer.Option(help="Wait for its end and show the output.")] = False,
) -> None:
    """Submit a task, or many: `cronoq submit - < tasks.ndjson`.

    Each line is an object with the fields of `TaskSpec`: durations in seconds, instants in ISO 8601
    (UTC without an offset). Options are defaults for every line; tags, labels, resources and
    dependencies are merged. A file with a malformed line submits nothing. A pipe is sent 1000 tasks
    at a time, and a malformed line stops it with a report of what was sent.

    A line's `payload` is stored as JSON, except that a string is stored as its text if
    `content_type` is a text or XML type, or `application/octet-stream`.
    """
    here = session(context)
    is_many = kind == "-"
    if is_many and (key or raw or payload is not None):
        raise typer.BadParameter(
            "a payload, --key and --raw do not go with '-': each line has its own"
        )
    value, content_type = (
        (NO_PAYLOAD, "") if is_many else payload_of(payload, file, raw=raw, encoding=encoding)
    )
    spec = TaskSpec(
        kind="" if is_many else kind, payload=value, content_type=content_type, pool=pool, key=key,
        priority=None if priority is None else words(Priority, priority, "--priority"),
        tags=pairs(tag, "--tag"),
        labels=pairs(label, "--label"), resources=amounts(resource),
        deps=[target(one) for one in after or ()], tenant=tenant, delay=delay, timeout=timeout,
        retry=None if attempts is None else RetryPolicy(max_attempts=attempts),
        sequence=sequence, supersede=supersede_of(supersede), max_delay=max_delay,
        hold_on_failure=hold_on_failure,
    )  # fmt: skip

    async def work(client: Client) -> int:
        if is_many:
            with open_lines(file, encoding) as lines:
                is_good = await submit_lines(client, here.output, lines, spec, wait=wait)
            return 0 if is_good else FAILED
        handle = await client.submit(spec)
        await KindHints(client, here.output).check([spec])
        if not wait:
            with until_reader_leaves():
                if here.output.as_json:
                    here.output.value({"id": handle.id, "duplicate": handle.duplicate})
                else:
                    here.output.say(f"{handle.id}{' (was there)' if handle.duplicate else ''}")
            return 0
        return ended(here.output, await client.wait(handle.id))

    raise typer.Exit(here.run(work))


def _json_output(result: TaskResult) -> object:
    """Scripts get MessagePack as base64, also a small number, whose byte would pass for text."""
    if result.output and plain_type(result.content_type) == MSGPACK_TYPE:
        return {"base64": base64.b64encode(result.output).decode()}
    media = plain_type(result.content_type)
    if result.output and is_verbatim(media) and media != BYTES_TYPE:
        shown = content(result.output, result.content_type)
        return shown if isinstance(shown, str) else result.output
    return result.output


def ended(output: Output, result: TaskResult) -> int:
    """Shows how a task ended; 0 if it succeeded."""
    if output.as_json:
        with until_reader_leaves():
            output.value({**msgspec.structs.asdict(result), "output": _json_output(result)})
    elif result.status is GOOD:
        write_output(result)
    else:
        output.error(f"{result.status.name.lower()}: {result.message}")
        for line in failure_lines(result.failure):
            output.error(line)
    if result.status is GOOD and not result.output_available:
        output.warn(f"the task has succeeded, but {NO_OUTPUT}")
    return 0 if result.status is GOOD else FAILED


@until_reader_leaves()
def write_output(result: TaskResult) -> None:
    """Shows what a task gave back: JSON as JSON, a text as it is."""
    raw = result.output or b""
    if sys.stdout.isatty() or "json" in result.content_type:
        value = content(raw, result.content_type) if raw else ""
        text = value if isinstance(value, str) else dumped(raw, result.content_type)
        is_lines = isinstance(value, str) and raw.endswith(b"\n") and value.encode() == raw
        end = "" if is_lines else "\n"  # It already ends with a line break.
        # Not through rich, which expands tabs and drops carriage returns.
        print(printable(text) if sys.stdout.isatty() else text, end=end, flush=True)
    else:
        sys.stdout.buffer.write(raw)
        sys.stdout.buffer.flush()


@app.command()
@until_reader_leaves()
def get(
    context: typer.Context,
    task: TaskName,
    detail: Annotated[bool, typer.Option(help="Add payload, options and history.")] = False,
) -> None:
    """Show a task."""
    here, named = session(context), target(task)
    if detail:

        async def read(client: Client) -> tuple[TaskDetail, dict[int, str]]:
            known = await client.detail(named)
            return known, await repairs(client, () if here.output.as_json else known.entries)

        known, repaired = here.run(read)
        here.output.value(known) if here.output.as_json else _detail(here.output, known, repaired)
        return
    found = here.run(lambda client: client.get(named))
    if here.output.as_json:
        here.output.value(found)
    elif found.status is TaskStatus.READY:
        known = here.run(lambda client: client.detail(named))
        _about(here.output, known.task, _outlook(known))
    else:
        _about(here.output, found)


def _outlook(known: TaskDetail) -> list[str]:
    """How long a ready task has waited, and the estimate of what is to come."""
    queue = known.queue
    if queue is None:
        return []
    parts = [f"ready for {duration(queue.waited_s)}"]
    if queue.ahead:
        parts.append(f"about {queue.ahead} ahead")
    if queue.start_in_s is not None:
        parts.append(f"starts in about {duration(queue.start_in_s)}")
        if known.spec.expires_in is not None and not known.task.attempt:
            parts[-1] += " unless it expires first"
    return parts


def _options(spec: TaskSpec) -> dict[str, object]:
    """The options that are set and that no other line shows."""
    shown = {*TaskInfo.__struct_fields__, "payload", "content_type", "deps"}
    return {
        name: value
        for name, value in msgspec.structs.asdict(spec).items()
        if name not in shown
        and value not in (None, "", {})
        and value is not False
        and value is not MissPolicy.RUN_LATE
    }


def _detail(output: Output, known: TaskDetail, repaired: dict[int, str]) -> None:
    _about(output, known.task, _outlook(known))
    if known.spec.payload:
        output.say(f"payload  {dumped(known.spec.payload, known.spec.content_type)}")
    else:  # the response does not say which
        output.say("payload  empty, or hidden from this credential")
    if options := _options(known.spec):
        output.say(f"options  {dumped(options)}")
    for one in known.attempts:
        where = f" on {one.worker}" if one.worker else ""
        output.say(f"attempt {one.number}{where}: {one.outcome}: {one.message}")
    for parent in known.parents:
        absent = "not submitted yet, or " if isinstance(parent.target, str) else ""
        how = f"{absent}no longer known" if parent.status is None else parent.status.name.lower()
        output.say(f"after {parent.target} ({parent.cond.name.lower()}): {how}")
    if known.task.status.is_terminal and any(isinstance(one.target, str) for one in known.parents):
        output.say("a key shows the task that has it now, which a redrive would wait for")
    if known.entries_omitted:
        output.say(f"{known.entries_omitted} earlier journal entries are left out")
    if known.entries:
        output.table(JOURNAL_HEAD, (journal_row(one, repaired) for one in known.entries))


def _progress(progress: Progress) -> str:
    share = ""
    if (fraction := progress.fraction) is not None:
        share = f"{min(round(fraction * 100, 2), 99.99 if fraction < 1 else 100):g} %"
    return f"{share} {dumped(progress.data) if progress.data else ''}".strip()


def _about(output: Output, task: TaskInfo, outlook: Sequence[str] = ()) -> None:
    left = task.max_attempts - task.attempt if task.journal and task.status < GOOD else None
    output.fields(
        (
            ("id", task.id), ("status", status(task.status)), ("kind", task.kind),
            ("pool", task.pool), ("key", task.key), ("priority", task.priority),
            ("attempt", attempt(task, " of ")), ("attempts left", left),
            ("progress", task.progress and _progress(task.progress)), ("created", task.created_at),
            ("started", task.started_at), ("ended", task.finished_at),
            ("next run", task.next_run_at), ("message", task.message),
            *failure_fields(task.failure), ("tenant", task.tenant),
            ("schedule", task.schedule), ("tags", task.tags), ("labels", task.labels),
            ("worker", task.worker), ("subtask of", task.starter or None),
            ("sequence", task.sequence), ("superseded by", task.superseded_by or None),
            ("compensating", task.compensating or None),
            ("waits for", task.waiting_for), ("queue", outlook),
        )
    )  # fmt: skip


@app.command()
def wait(
    context: typer.Context,
    task: TaskName,
    timeout: Annotated[
        float | None, duration_option("How long to wait; no limit by default.")
    ] = None,
) -> None:
    """Wait for a task's end; the exit code says whether it succeeded."""
    here, named = session(context), target(task)
    try:
        result = here.run(lambda client: client.wait(named, timeout=timeout))
    except WaitTimeoutError:
        here.output.errors.print(f"{task} has not ended within {timeout:g} s")
        raise typer.Exit(UNAVAILABLE) from None
    with until_reader_leaves():
        if here.output.as_json:
            here.output.value(msgspec.structs.replace(result, output=None))
        else:
            here.output.say(
                f"{result.status.name.lower()}{': ' if result.message else ''}{result.message}"
            )
            for line in failure_lines(result.failure):
                here.output.say(line)
    raise typer.Exit(0 if result.status is GOOD else FAILED)


@app.command()
def output(context: typer.Context, task: TaskName) -> None:
    """Write the output of a task that has succeeded.

    JSON is reformatted as one line, and a JSON string is written as its text; a newline follows
    both. Other content types go to a file or a pipe byte for byte. With `--json`, bytes that
    hold JSON are parsed, and so is text that holds an object or array. Other content is a string,
    or an object with `base64` if it is not UTF-8.
    """
    here, named = session(context), target(task)

    async def work(client: Client) -> TaskResult | None:
        known = await client.get(named)
        return await client.wait(named) if known.status >= GOOD else None

    result = here.run(work)
    if result is None:
        here.output.errors.print(f"{task} has not ended yet")
        raise typer.Exit(FAILED)
    if result.status is not GOOD:
        here.output.error(f"{result.status.name.lower()}: {result.message}")
        for line in failure_lines(result.failure):
            here.output.error(line)
        raise typer.Exit(FAILED)
    if not result.output_available:
        here.output.error(NO_OUTPUT)
        raise typer.Exit(FAILED)
    if here.output.as_json:
        with until_reader_leaves():
            here.output.value({"content_type": result.content_type, "output": _json_output(result)})
    else:
        write_output(result)


@app.command("list")
@until_reader_leaves()
@with_filter
def list_tasks(
    context: typer.Context,
    chosen: TaskFilter,
    limit: Annotated[int, typer.Option(min=0, help="Maximum tasks; 0 = all.")] = 50,
    oldest: Annotated[bool, typer.Option(help="Oldest first.")] = False,
    starter: Annotated[
        str | None, typer.Option(metavar="TASK", help="Subtasks of this id, or key:KEY.")
    ] = None,
) -> None:
    """List tasks, newest first."""
    here = session(context)

    async def work(client: Client) -> None:
        size = min(limit or PAGE_SIZE, PAGE_SIZE)
        named = 0 if starter is None else target(starter)
        starter_id = (await client.get(named)).id if isinstance(named, str) else named
        listings: list[TaskPages] = []

        def listing(after: int) -> TaskPages:
            pages = client.list(
                chosen,
                after=after,
                page_size=size,
                newest_first=not oldest,
                starter=starter_id,
                payload_previews=not here.output.as_json,
            )._without_warnings()
            listings.append(pages)
            return pages

        def progress() -> str:
            return f"{count} found in about {sum(pages.scanned for pages in listings)} tasks"

        found: list[TaskInfo] = []
        count = 0
        with here.output.working(progress):
            async for task in by_age(listing, newest_first=not oldest):
                count += 1
                if here.output.as_json:
                    here.output.value(task)
                else:
                    found.append(task)
                if count == limit:
                    break
        if not here.output.as_json:
            here.output.table(TASK_HEAD, task_rows(found))
            if limit and count == limit:
                here.output.warn(f"stopped at {limit} tasks; --limit 0 lists all")
        here.output.missing({name for pages in listings for name in pages.unavailable_shards})

    here.run(work)


@app.command()
def signal(
    context: typer.Context,
    task: TaskName,
    name: Annotated[str, typer.Argument(help="The name that the handler receives it by.")],
    payload: Annotated[
        str | None, typer.Argument(help="JSON or plain text; '-' reads standard input.")
    ] = None,
    file: Annotated[Path | None, typer.Option(help="File with the payload.")] = None,
    encoding: Encoding = None,
    raw: Annotated[bool, typer.Option(help="Send the bytes as they are.")] = False,
    signal_id: Annotated[str, typer.Option("--id", help="Idempotency id.")] = "",
) -> None:
    """Send a signal to a task."""
    here, named = session(context), target(task)
    value, content_type = payload_of(payload, file, raw=raw, encoding=encoding)
    is_new = here.run(
        lambda client: client.signal(named, name, value, id=signal_id, content_type=content_type)
    )
    if here.output.as_json:
        here.output.value({"duplicate": not is_new})
    else:
        here.output.say("sent" if is_new else "duplicate: the task had a signal with this id")


@app.command()
def watch(
    context: typer.Context,
    task: Annotated[list[str] | None, typer.Argument(help="Tasks; all if none is named.")] = None,
    pool: Pool = None,
    every: Annotated[
        bool, typer.Option("--all", help="Every transition, not only terminal ones.")
    ] = False,
    count: Annotated[int, typer.Option(help="Stop after N events; 0 = never.")] = 0,
) -> None:
    """Watch status changes, until interrupted."""
    here = session(context)
    named = [target(one) for one in task or ()]
    ids = [one for one in named if isinstance(one, int)]
    keys = [one for one in named if isinstance(one, str)]

    async def work(client: Client) -> None:
        seen = 0
        events = client.watch(pools=pool or (), ids=ids, keys=keys, all_transitions=every)
        async for event in events:
            if here.output.as_json:
                here.output.value(event)
            else:
                line = status(event.status)
                line.append(escaped(f"  {event.id}  {event.pool}  {event.key}  {event.message}"))
                here.output.console.print(line)
            seen += 1
            if seen == count:
                return

    try:
        with until_reader_leaves():
            here.run(work)
    except KeyboardInterrupt, asyncio.CancelledError:
        raise typer.Exit(0) from None
