"""The commands that work on a store instead of serving it. Each returns whether it succeeded."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from cronoq_server.assembly import pool_settings, store_settings
from cronoq_server.backup import back_up, is_backup
from cronoq_server.config import Config, localized
from cronoq_server.engine.filters import with_resources
from cronoq_server.engine.model import Status, TaskFilter
from cronoq_server.feeds.sqlite import directory_of
from cronoq_server.figures.sqlite import file_of
from cronoq_server.rescue.backlog import Backlog
from cronoq_server.rescue.cancelling import Cancelling
from cronoq_server.rescue.deleting import delete
from cronoq_server.store_copy import copy_store
from cronoq_server.stores import migrations, open_store
from cronoq_server.stores.base import StoreError, Unusable
from cronoq_server.stores.offline_term import leading, while_leading
from cronoq_server.stores.raise_epoch import raise_store
from cronoq_server.stores.stopped import check_upgrade
from cronoq_server.stores.stored_format import stored_format

PROGRESS_EVERY_S = 2.0
GROUPS_SHOWN = 20


def raise_epoch(config: Config, above: int) -> bool:
    """Prepares a restored store."""
    settings, version = store_settings(localized(config)), 0
    if config.store.kind != "memory":
        with suppress(StoreError):  # the raise names the cause
            version = asyncio.run(stored_format(settings))
    try:
        before, after = asyncio.run(raise_store(settings, above))
    except StoreError as error:
        return _failed(f"nothing was changed: {error}")
    _say(f"epoch {before.epoch} -> {after.epoch}")
    _say(f"position {before.position} -> {after.position}")
    _say(f"highest id {before.high_water} -> {after.high_water}")
    if above > before.epoch:
        print(
            "cronoq-server: to restore any backup that was written until now, pass --above again, "
            f"with {after.epoch} or the highest epoch since; otherwise ids and fencing "
            "tokens may fall",
            file=sys.stderr,
        )
    if version and (steps := migrations.pending(config.store.kind, version)):
        print(
            f"cronoq-server: upgraded the store from format {version} to {steps[-1].version}. To "
            "serve it with an older release, restore it again and run that release's raise-epoch",
            file=sys.stderr,
        )
    return True


def backup(config: Config, target: Path) -> bool:
    """Backs up a SQLite store, and prints what it has written."""
    try:
        with _interrupted_by(signal.SIGINT, signal.SIGTERM, getattr(signal, "SIGHUP", None)):
            written = back_up(store_settings(localized(config)), target)
    except StoreError as error:
        return _failed(f"no backup was made: {error}")
    except KeyboardInterrupt:
        return _failed("no backup was made: interrupted")
    _say("\n".join(map(str, written)))
    store = Path(localized(config).store.path or "")
    for part, path in (("logs", directory_of(store)), ("figures", file_of(store))):
        if path.is_symlink() and not path.exists():
            warning = f"{path} leads nowhere, so the backup has no {part}"
            print(f"cronoq-server: {warning}", file=sys.stderr)
    moved_prefix = str(store.parent.resolve() / store.name)
    if str(target.parent.resolve() / target.name).startswith(moved_prefix):
        warning = f"a restore moves {store.name}* aside, so give the backup another name or folder"
        print(f"cronoq-server: {warning}", file=sys.stderr)
    return True


@contextmanager
def _interrupted_by(*numbers: signal.Signals | None) -> Iterator[None]:
    """Treats the first of these signals like Ctrl-C, unless it is ignored, so that cleanup runs."""
    is_interrupted = False

    def interrupt(*_: object) -> None:
        nonlocal is_interrupted
        if not is_interrupted:  # another exception would end the cleanup
            is_interrupted = True
            raise KeyboardInterrupt

    with ExitStack() as restore:
        for number in filter(None, numbers):
            if signal.getsignal(number) is not signal.SIG_IGN:
                with suppress(ValueError):  # only the main thread has handlers
                    before = signal.signal(number, interrupt)
                    restore.callback(signal.signal, number, before)
        yield


def copy(source: Config, target: Config) -> bool:
    """Moves a SQLite store to PostgreSQL."""
    file = store_settings(localized(source)).sqlite
    database = store_settings(localized(target)).postgres
    assert file is not None
    assert database is not None
    progress = _Progress()
    try:
        asyncio.run(copy_store(file, database, progress.note))
    except StoreError as error:
        return _failed(f"the copy failed: {error}")
    except KeyboardInterrupt:
        return _failed("interrupted: run the same command again to move the store")
    progress.show()
    _say(f"moved {file.path} to schema {database.schema}; the file can no longer be served")
    return True


def rescue(config: Config, given: argparse.Namespace) -> bool:
    """Cancels or deletes by filter, and prints how many tasks that concerned."""
    config, command = localized(config), given.command
    if config.store.kind == "memory":
        return _failed(f"{command} needs a SQLite or PostgreSQL store: give --store or --config")
    if config.store.kind == "sqlite" and not Path(config.store.path or "").exists():
        return _failed(f"there is no store at {config.store.path}")
    verb = {"cancel": "cancelled", "delete": "deleted"}[command]
    verb = f"would be {verb}" if given.dry_run else verb
    progress = _Progress()
    try:
        if refusal := _why_no_rescue(config, is_dry=given.dry_run):
            return _failed(refusal)
        backlog = asyncio.run(_rescue(config, given, lambda n: progress.note(verb, n, None)))
    except Unusable as error:
        return _failed(f"{command} cannot use this store: {error}")
    except (StoreError, KeyboardInterrupt) as error:
        cause = str(error) or "interrupted"
        return _failed(f"{command} did not finish: {cause}; it is safe to run it again")
    for (pool, kind), count in backlog.done.most_common(GROUPS_SHOWN):
        _say(f"{count:>10}  pool {pool}, kind {kind}")
    _say(f"{verb}: {backlog.done.total()}")
    for reason, count in backlog.left.items():
        _say(f"left: {count}, since {reason}")
    for warning in sorted(backlog.warnings):
        print(f"cronoq-server: {warning}", file=sys.stderr)
    # No refusal: a pool that has moved may have left tasks in this store.
    foreign = set(given.pool) - {pool.name for pool in config.pools}
    for shard in config.shards:
        for name in sorted(foreign.intersection(shard.pools)):
            print(
                f"cronoq-server: pool {name} belongs to shard {shard.name}, whose store was not "
                f"searched: repeat with --shard {shard.name}",
                file=sys.stderr,
            )
    return True


def _why_no_rescue(config: Config, *, is_dry: bool) -> str:
    """Opening a store creates or migrates it, and leading it makes a backup an ordinary store."""
    version = asyncio.run(stored_format(store_settings(config)))
    if not version:
        return "no initialized cronoq store was found"
    if not is_dry:
        return ""
    if steps := migrations.pending(config.store.kind, version):
        return (
            f"a dry run would upgrade this store from format {version} to {steps[-1].version}, "
            "which older releases cannot open; nothing was changed. To upgrade it, back it up and "
            "start a server of this release once"
        )
    if config.store.kind == "sqlite" and is_backup(Path(config.store.path or "")):
        return (
            "this file is a backup, which a dry run would change, so that two restores of it reuse "
            "ids; nothing was changed. Restore it with raise-epoch first"
        )
    return ""


async def _rescue(
    config: Config, given: argparse.Namespace, progress: Callable[[int], object]
) -> Backlog:
    wanted = TaskFilter(
        pools=tuple(given.pool),
        statuses=tuple(Status[name.upper()] for name in given.status),
        kinds=tuple(given.kind),
        keys=tuple(given.key),
        tags=tuple(sorted(given.tag)),
        tenants=tuple(given.tenant),
        schedule=given.schedule or "",
        text=given.text or "",
        resource=given.resource or "",
    )
    timing = config.store
    # The term of a server that was killed may have to run out first.
    lasts_s = timing.lease_ttl_s if timing.kind == "sqlite" else timing.session_timeout_s
    patience_s = lasts_s + 2 * timing.lock_poll_s
    await check_upgrade(store_settings(config), patience_s)
    store = open_store(replace(store_settings(config), cache_bytes=0))
    async with leading(store, given.command, "store", patience_s) as term:
        backlog = Backlog(store, term, dry_run=given.dry_run, progress=progress)
        work = _apply(config, given, backlog, wanted)
        await while_leading(work, (term,), min(timing.lease_renew_s / 2, timing.keepalive_s))
    return backlog


async def _apply(
    config: Config, given: argparse.Namespace, backlog: Backlog, wanted: TaskFilter
) -> None:
    if wanted.resource:
        resources = await backlog.declared_resources()
        resources |= {one.name: one.per_value for one in config.resources}
        wanted = with_resources(wanted, resources.items())
    if given.command == "delete":
        await delete(backlog, wanted)
    else:
        retries = {pool.name: pool_settings(pool).retry for pool in config.pools}
        await Cancelling(backlog, wanted, time.time_ns(), retries, force=given.force).run()


class _Progress:
    """Prints each count when it is final, and now and then before."""

    def __init__(self) -> None:
        self._what = self._line = ""
        self._shown_at = time.monotonic()

    def note(self, what: str, done: int, total: int | None) -> None:
        if what != self._what:
            self.show()
        self._what, self._line = what, f"{what}: {done}" + (f" of {total}" if total else "")
        if time.monotonic() - self._shown_at >= PROGRESS_EVERY_S:
            self.show()

    def show(self) -> None:
        if self._line:
            _say(self._line)
        self._line, self._shown_at = "", time.monotonic()


def _say(line: str) -> None:
    """Prints a line. Output that cannot be written must not stop a change, or deny that it ran."""
    try:
        print(line, flush=True)
    except OSError as error:
        with open(os.devnull, "wb") as null:  # or the flush at exit would fail again
            os.dup2(null.fileno(), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):  # a reader such as `head` has enough
            with suppress(OSError):
                print(f"cronoq-server: cannot write the output: {error}", file=sys.stderr)


def _failed(message: str) -> bool:
    print(f"cronoq-server: {message}", file=sys.stderr)
    return False
