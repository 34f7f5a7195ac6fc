"""The commands that cancel, redrive or delete one task, or all that match a filter."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Annotated, NoReturn, Protocol

import msgspec
import typer

from cronoq.client import Client
from cronoq.errors import (
    CronoqError,
    NotFoundError,
    NotTerminalError,
    PermissionDeniedError,
    UnsupportedError,
)
from cronoq.spec import BulkAction, TaskFilter, TaskStatus
from cronoq.views import (
    BulkOutcome,
    CancelOutcome,
    EntryKind,
    EntryState,
    JournalEntry,
    RedriveOutcome,
    TaskInfo,
)

from .filters import task_filter, with_filter
from .inputs import target
from .root import FAILED, WRONG, CommandSession, app, session
from .show import Output, counted, entry_name, entry_outcome, plain

PAGE_MAX = 10_001
"""Above any `limits.max_list`, so that a redrive's page may grow and a full one ends no cancel."""

TaskOrFilter = Annotated[str | None, typer.Argument(help="Id, or key:KEY; or give a filter.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Only say what it would do.")]

_REPAIRED = "repaired"
_REPAIRS_CHECKED = 100
_SHARD_IDS = 1 << 56
_SILENT = "their worker does not answer, and may have started them; try again later"
_FAILING = "Or they are compensating for a failure, which only --force cuts short"
_BULK_REWIND_WARNING = (
    "interrupted steps and skipped compensations are not counted: such a step may take effect "
    "twice, and forgotten compensations never run, so undo their steps yourself; "
    "redrive failed compensations first, since forgotten ones cannot be redriven; "
    "`cronoq redrive ID --dry-run` with these options names a task's compensations"
)


class Page(Protocol):
    """One request of a bulk change."""

    def __call__(self, *, after: int, limit: int, dry_run: bool) -> Awaitable[BulkOutcome]:
        """Changes, or only counts, up to `limit` tasks."""


Pages = Callable[[Client, TaskFilter], Page]
Totals = tuple[Counter[str], set[str], datetime | None]
"""The counts of all pages, the shards that they lack, and their latest `last_end`."""


@app.command()
@with_filter
def cancel(
    context: typer.Context,
    chosen: TaskFilter,
    task: TaskOrFilter = None,
    yes: Yes = False,
    force: Annotated[
        bool, typer.Option(help="End it without compensations; if it has ended, release its tree.")
    ] = False,
    release: Annotated[
        bool, typer.Option(help="Like --force, and stop waiting for its aborted handlers.")
    ] = False,
    if_ended: Annotated[
        bool, typer.Option("--if-ended", help="With --release: refuse a live or redriven task.")
    ] = False,
    dry_run: DryRun = False,
) -> None:
    """Cancel a task, or all that match a filter."""
    here = session(context)
    _require_one(task, chosen)
    if if_ended and not release:
        raise typer.BadParameter("--if-ended needs --release")
    if task is None and release:
        raise typer.BadParameter("--release takes one task, not a filter")
    if task is None:
        pages = _bulk(BulkAction.CANCEL, force=force)
        refusal = _SILENT if force else f"{_SILENT}. {_FAILING}"
        if _change_all(here, pages, "cancelled", chosen, yes, dry_run=dry_run, refusal=refusal):
            here.output.is_incomplete = True
        return
    if dry_run:
        if release:
            here.run(partial(_require_release, task=task))
        _preview(
            here, task, "cancelled", needs_end=False, releases=force or release, if_ended=if_ended
        )
    named = target(task)
    was_compensating = (force or release) and here.run(partial(_is_compensating, task=task))
    if release:
        done, was_live = here.run(partial(_release, task=task, if_ended=if_ended))
    else:
        done, was_live = here.run(lambda client: client.request_cancel(named, force=force)), False
    forced_end = None
    if was_compensating and not (done.cancelled or done.released):
        # A task that compensates for a failure ends with that failure.
        forced_end = "has ended"
        with suppress(CronoqError):  # The cancel's outcome must still be shown.
            forced_end += f" as {plain(here.run(lambda client: client.get(named)).status)}"
    is_changed = done.cancelled or forced_end is not None
    if here.output.as_json:
        pending = {"compensating": True} if done.compensating else {}
        released = {"released": True} if done.released else {}
        here.output.value({"changed": is_changed, **pending, **released})
    elif done.released:
        end = "was live, and is now cancelled" if was_live and done.cancelled else "has ended"
        here.output.say(f"{task} {end}; nothing waits for its subtasks and handlers any more")
    elif forced_end:
        here.output.say(f"{task} {forced_end}, without any remaining compensations")
    elif done.compensating:
        here.output.say(f"{task} ends after its compensations, which are pending")
    else:
        here.output.say(f"{task} {'is' if done.cancelled else 'could not be'} cancelled")
        if force and not release and done.cancelled:
            here.output.say(
                "what follows it still waits for any aborted handler; if one hangs, run "
                f"`cronoq cancel --release {task} --if-ended`"
            )
    raise typer.Exit(0 if is_changed or done.released else FAILED)


async def _release(client: Client, task: str, *, if_ended: bool) -> tuple[CancelOutcome, bool]:
    """Also returns whether the task was live, which a read before the call could miss."""
    try:
        return await client.request_cancel(target(task), release=True, if_ended=True), False
    except NotTerminalError:
        if if_ended:
            raise
    return await client.request_cancel(target(task), release=True), True


async def _require_release(client: Client, task: str) -> None:
    pool = (await client.get(target(task))).pool
    if error := await refusal_of_protocol_8(client, pool):
        text = "release: this task's server is too old for it; it needs protocol 8"
        raise UnsupportedError(text, details={**error.details, "field": "release"}, executed=False)


async def refusal_of_protocol_8(client: Client, *pools: str) -> UnsupportedError | None:
    """How an older server on the way to these pools refuses a request that changes nothing."""
    wanted = TaskFilter(pools=pools, sequence="any")
    try:
        await client.bulk(BulkAction.CANCEL, wanted, limit=1, dry_run=True)
    except UnsupportedError as error:
        return error
    except PermissionDeniedError:
        pass  # The server that was called knows the protocol.
    return None


async def _is_compensating(client: Client, task: str) -> bool:
    try:
        return (await client.get(target(task))).compensating
    except NotFoundError, PermissionDeniedError:
        return False  # The cancel decides: it can release the tree of a deleted task.


@app.command()
@app.command("retry", hidden=True)  # its former name
@with_filter
def redrive(
    context: typer.Context,
    chosen: TaskFilter,
    task: TaskOrFilter = None,
    yes: Yes = False,
    from_entry: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="NAME",
            help="Forget this step or wait, and all after it. "
            "If both share the name, `step:NAME` or `wait:NAME` selects one. "
            "`with-gone:NAME` also starts subtasks again that no longer exist.",
        ),
    ] = None,
    from_start: Annotated[
        bool, typer.Option("--from-start", help="Forget all steps and waits.")
    ] = False,
    keep_compensations: Annotated[
        bool,
        typer.Option(
            "--keep-compensations", help="Confirm that those before --from undo only kept steps."
        ),
    ] = False,
    dry_run: DryRun = False,
) -> None:
    """Redrive a finished task, or all that match a filter.

    A task with steps continues where it stopped. `--from` and `--from-start` run finished steps
    again and undo nothing; try them with `--dry-run` first. A filter skips subtasks.
    """
    here, entry = session(context), from_entry or ""
    _require_one(task, chosen)
    if from_entry == "":
        raise typer.BadParameter("--from is empty")
    if entry and from_start:
        raise typer.BadParameter("give either --from or --from-start")
    if keep_compensations and not entry:
        raise typer.BadParameter("--keep-compensations needs --from")
    is_plain = not (entry or from_start)
    if task is None:

        def rewind(client: Client, wanted: TaskFilter) -> Page:
            return partial(
                client.redrive_many,
                wanted,
                from_entry=entry,
                from_start=from_start,
                keep_compensations=keep_compensations,
            )

        pages = _bulk(BulkAction.RETRY) if is_plain else rewind
        if not is_plain:
            here.output.warn(_BULK_REWIND_WARNING)
        _change_all(here, pages, "put back", chosen, yes, dry_run=dry_run)
        return
    named = target(task)

    async def work(client: Client) -> tuple[RedriveOutcome | bool, dict[int, str]]:
        try:
            done = await client.redrive(
                named,
                from_entry=entry,
                from_start=from_start,
                keep_compensations=keep_compensations,
                dry_run=dry_run,
            )
        except UnsupportedError:
            if dry_run or not is_plain:
                raise
            return await client.retry(named), {}  # an older server
        return done, {} if here.output.as_json else await repairs(client, done.forgotten)

    is_done = _show_redrive(here.output, task, *here.run(work), dry_run=dry_run)
    raise typer.Exit(0 if is_done else FAILED)


async def repairs(client: Client, entries: Iterable[JournalEntry]) -> dict[int, str]:
    """What became of failed compensations, by task; entries keep their first outcome."""
    failed = [
        e.task_id
        for e in entries
        if e.task_id and e.kind == EntryKind.COMPENSATION and e.state == EntryState.FAILED
    ]
    repaired = dict.fromkeys(failed, "failed, unless repaired")
    for task_id in failed[:_REPAIRS_CHECKED]:
        try:
            if (await client.get(task_id)).status == TaskStatus.SUCCEEDED:
                repaired[task_id] = _REPAIRED
            else:
                del repaired[task_id]
        except NotFoundError, PermissionDeniedError:
            continue
        except CronoqError:
            break  # The entries must still be shown.
    return repaired


def _show_redrive(
    output: Output,
    task: str,
    done: RedriveOutcome | bool,
    repaired: dict[int, str],
    *,
    dry_run: bool,
) -> bool:
    """Prints the outcome; returns whether the task was redriven, or would be."""
    is_done = done if isinstance(done, bool) else done.redriven
    if output.as_json:
        details = {} if isinstance(done, bool) else msgspec.structs.asdict(done)
        # Released scripts compare the whole answer for a task without steps.
        if not dry_run and not any(details[n] for n in details.keys() - {"redriven", "warnings"}):
            for warning in details.get("warnings", ()):
                output.warn(warning)
            details = {}
        output.value({"changed": is_done and not dry_run, **details})
        return is_done
    if not is_done:
        output.say(f"{task} could not be put back: it has succeeded")
        return False
    output.say(f"{task} {'would be' if dry_run else 'is'} put back")
    if isinstance(done, bool):
        return is_done
    forgotten = [
        f"{plain(e.kind)} {entry_name(e)} ({repaired.get(e.task_id) or plain(entry_outcome(e))})"
        for e in done.forgotten
    ]
    if unlisted := done.forgotten_count - len(forgotten):
        forgotten.append(f"and {unlisted} more")
    output.fields(
        (
            ("forgotten", forgotten),
            ("finished, and run again", done.repeated_steps),
            ("signals to send again", done.dropped_signals),
            ("unread signals, kept", done.unread_signals),
            ("subtasks put back", done.redriven_subtasks),
            ("subtasks cancelled", done.cancelled_subtasks),
        )
    )
    for entry in done.forgotten:
        if repaired.get(entry.task_id) == _REPAIRED:
            continue
        if entry.task_id and done.warnings:
            continue  # A server that sends warnings has one for this.
        if entry.kind == EntryKind.COMPENSATION and entry.state == EntryState.FAILED:
            hint = f"; unless it was repaired, run `cronoq redrive {entry.task_id}` first"
            if not dry_run:
                hint = f"; unless task {entry.task_id} was repaired, submit it again"
            output.warn(
                f"compensation {entry.name!r} failed, and this redrive does not run it"
                + (hint if entry.task_id else "")
            )
    if done.starter_waits:
        output.say(f"its starter {'would wait' if dry_run else 'waits'} for the new outcome")
    for warning in done.warnings:
        output.warn(warning)
    if done.repeats_failure:
        output.warn("unless its code has changed, it will replay to the same recorded failure")
    return is_done


@app.command()
@with_filter
def delete(
    context: typer.Context,
    chosen: TaskFilter,
    task: TaskOrFilter = None,
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Delete a task that has ended, or all ended ones that match a filter."""
    here = session(context)
    _require_one(task, chosen)
    if task is None:
        pages = _bulk(BulkAction.DELETE)
        refusal = "live tasks depend on them, or their outbox rows may remain"
        _change_all(here, pages, "deleted", chosen, yes, dry_run=dry_run, refusal=refusal)
        return
    if dry_run:
        _preview(here, task, "deleted", needs_end=True)
    named = target(task)
    done = here.run(lambda client: client.delete(named))
    if here.output.as_json:
        here.output.value({"deleted": done})
    else:
        here.output.say(f"{task} {'is forgotten' if done else 'was not there'}")


def _preview(
    here: CommandSession,
    task: str,
    word: str,
    *,
    needs_end: bool,
    releases: bool = False,
    if_ended: bool = False,
) -> NoReturn:
    """Says whether a task can be cancelled or deleted, and exits accordingly."""
    named = target(task)
    found = here.run(lambda client: client.get(named))
    has_ended = found.status >= TaskStatus.SUCCEEDED
    matches = has_ended == needs_end
    is_refused = matches and needs_end and here.run(lambda client: _must_stay(client, found))
    reason = "a live task depends on it, or its outbox row may remain"
    if found.compensating and not (needs_end or releases):
        is_refused, reason = True, "it is already compensating"
    if if_ended and not has_ended:
        is_refused, reason = True, "it has not ended"
    about = f"{task} ({found.kind}, {plain(found.status)})"
    if here.output.as_json:
        refused = {"refused": 1} if is_refused else {}
        here.output.value({"matched": int(matches), "changed": 0, **refused})
    elif is_refused:
        here.output.say(f"{about} would not be {word}: {reason}")
    elif matches:
        here.output.say(f"{about} would be {word}")
    elif releases:
        here.output.say(f"{about} has ended; whatever still waits for its tree would be released")
    else:
        here.output.say(f"{about} would not be {word}: it has {'' if has_ended else 'not '}ended")
    raise typer.Exit(0 if (matches or releases) and not is_refused else FAILED)


async def _must_stay(client: Client, ended: TaskInfo) -> bool:
    """Asks for a page of only this task, since its detail does not list all children."""
    wanted = TaskFilter(pools=[ended.pool], statuses=[ended.status])
    page = await client.bulk(BulkAction.DELETE, wanted, after=ended.id - 1, limit=1, dry_run=True)
    return page.refused > 0


def _require_one(task: str | None, chosen: TaskFilter) -> None:
    if (task is None) == (chosen == task_filter()):
        raise typer.BadParameter("name a task, or give a filter such as --status, but not both")


def _bulk(action: BulkAction, *, force: bool = False) -> Pages:
    return lambda client, wanted: partial(client.bulk, action, wanted, force=force)


def _change_all(
    here: CommandSession,
    pages: Pages,
    word: str,
    chosen: TaskFilter,
    yes: bool,
    *,
    dry_run: bool = False,
    refusal: str = "`cronoq redrive ID --dry-run` with these options says why",
) -> int:
    """Counts, asks, and changes all tasks that were found; returns how many were refused.

    `word` says what is done to the tasks, and `refusal` explains the refused ones.
    """
    output = here.output

    def run(*, dry_run: bool, most: int | None = None) -> Totals:
        counts, missing, last_end = here.run(
            lambda client: all_pages(
                pages(client, chosen), output, word, dry_run=dry_run, most=most
            )
        )
        if chosen.signature and not (counts["matched"] or counts["skipped_subtasks"]):
            output.warn(
                "no task matches; a signature must be exactly as `cronoq failures` prints it"
            )
        return counts, missing, last_end

    if not (yes or dry_run):
        chosen = only_existing(here, pages, chosen)
    counts, uncounted, last_end = run(dry_run=dry_run or not yes)
    if counts["matched"] and not (yes or dry_run):
        found = (
            "1 task was found"
            if counts["matched"] == 1
            else f"{counts['matched']} tasks were found"
        )
        if counts["refused"]:
            found += f", of which {counts['refused']} would be refused"
        if counts["repeated_steps"]:
            found += f", and {_repeated(counts['repeated_steps'])}"
        if not (sys.stdin and sys.stdin.isatty()):
            output.error(f"{found}; pass --yes to continue")
            raise typer.Exit(WRONG)
        if last_end is not None:
            chosen = msgspec.structs.replace(chosen, ended_before=last_end + datetime.resolution)
        typer.confirm(f"{found}. Continue?", abort=True, err=True)
        chosen = only_counted(here, pages, chosen, uncounted)
        counts, *_ = run(dry_run=False, most=counts["matched"])
    matched, refused, skipped = counts["matched"], counts["refused"], counts["skipped_subtasks"]
    if output.as_json:
        output.value({"matched": 0, "changed": 0, **+counts})
        return refused
    if dry_run:
        output.say(f"{matched - refused} of {matched} would be {word}")
    else:
        output.say(f"{counts['changed']} of {matched} {word}")
    if counts["repeated_steps"]:
        output.say(_repeated(counts["repeated_steps"]))
    if refused:
        output.say(f"{refused} refused; {refusal}")
    if skipped:
        output.say(
            f"{counted(skipped, 'subtask')} skipped; a subtask returns with its starter or by "
            "its id, a compensation only by its id"
        )
    return refused


def only_existing(here: CommandSession, pages: Pages, chosen: TaskFilter) -> TaskFilter:
    """The filter without the tasks that are submitted from now on, if a person will be asked."""

    async def bound(client: Client) -> TaskFilter:
        listed = TaskFilter(pools=chosen.pools)
        if chosen.statuses and not any(status.is_terminal for status in chosen.statuses):
            # The change itself may give these statuses to the tasks behind the selected ones.
            listed = chosen
        last_ids, missing = await _last_ids(client, listed)
        if missing and listed.text:  # A search also names older shards as missing.
            last_ids, missing = await _last_ids(client, msgspec.structs.replace(listed, text=""))
        bounded = msgspec.structs.replace(
            chosen, last_ids=last_ids or [0], excluded_shards=sorted(missing)
        )
        try:
            # This matches nothing, and so takes one short page from each shard.
            nothing = msgspec.structs.replace(bounded, last_ids=[0])
            await pages(client, nothing)(after=0, limit=0, dry_run=True)
        except UnsupportedError:
            here.output.warn("a server is too old to spare tasks submitted after the count")
            return chosen
        return bounded

    return here.run(bound) if sys.stdin and sys.stdin.isatty() else chosen


async def _last_ids(client: Client, wanted: TaskFilter) -> tuple[list[int], set[str]]:
    """The newest task of each shard, and the shards that did not answer."""
    ids: list[int] = []
    missing: set[str] = set()
    after = 0
    while True:
        tasks = client.list(wanted, after=after, page_size=1, newest_first=True)
        newest = await anext(aiter(tasks._without_warnings()), None)
        missing |= tasks.unavailable_shards
        if newest is None:
            return ids, missing
        ids.append(newest.id)
        if not (after := newest.id - newest.id % _SHARD_IDS):
            return ids, missing


def only_counted(
    here: CommandSession, pages: Pages, chosen: TaskFilter, uncounted: set[str]
) -> TaskFilter:
    """The filter without the shards that the confirmed count lacked; exits if one is back."""
    if not uncounted:
        return chosen
    everywhere = msgspec.structs.replace(chosen, excluded_shards=())
    now = here.run(lambda client: pages(client, everywhere)(after=0, limit=1, dry_run=True))
    if back := ", ".join(sorted(uncounted.difference(now.unavailable_shards))):
        here.output.error(
            f"nothing was changed, because shards that were not counted answer again: {back}; "
            "repeat the command"
        )
        raise typer.Exit(FAILED)
    return msgspec.structs.replace(chosen, excluded_shards=sorted(uncounted))


async def all_pages(
    page: Page, output: Output, word: str, *, dry_run: bool, most: int | None = None
) -> Totals:
    """Sums the counts of all pages, up to `most` tasks."""
    counts: Counter[str] = Counter()
    warnings: set[str] = set()
    missing: set[str] = set()
    ends: list[datetime | None] = []
    after = left = 0

    def progress() -> str:
        return f"{counts['matched']} found" if dry_run else f"{counts['changed']} {word}"

    try:
        with output.working(progress):
            while True:
                limit = PAGE_MAX if most is None else min(PAGE_MAX, most - counts["matched"])
                if limit <= 0:
                    rest = await page(after=after, limit=0, dry_run=True)
                    counts["skipped_subtasks"] += rest.skipped_subtasks
                    missing.update(rest.unavailable_shards)
                    after, left = 0, rest.matched
                    break
                step = await page(after=after, limit=limit, dry_run=dry_run)
                for name in ("matched", "changed", "refused", "skipped_subtasks", "repeated_steps"):
                    counts[name] += getattr(step, name)
                ends.append(step.last_end)
                warnings.update(step.warnings)
                missing.update(step.unavailable_shards)
                if not (after := step.next_after):
                    break
    finally:
        for warning in sorted(warnings):
            output.warn(warning)
        if after and counts["changed"]:
            output.warn(f"stopped early: at least {counts['changed']} tasks were {word}")
    output.missing(missing)
    if left:
        output.warn(f"{counted(left, 'task')} left, as more match than were counted; run it again")
    output.is_incomplete = bool(missing or left)
    return counts, missing, max(filter(None, ends), default=None)


def _repeated(steps: int) -> str:
    return f"{counted(steps, 'finished step')} would run again (a subtask counts as one)"
