"""Which servers share this store, whether each could take over, and whether their settings agree.

Standbys answer no calls, so every server leaves a report in the store and reads the others'.
Reports hold short digests of settings, never their values.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final, NoReturn, TypeAlias

import msgspec
import tzdata  # type: ignore[import-untyped]

from cronoq_server._proto import admin_pb2
from cronoq_server.config import (
    Config,
    OutboxConfig,
    PoolConfig,
    ShardConfig,
    TokenConfig,
    WebhookConfig,
    token_digest,
)
from cronoq_server.engine import SECOND
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores.forks import Fork, recent_losses

log = SafeLogger(__name__)

EVERY_S: Final = 10.0
SILENT_AFTER_S: Final = 35.0
ANSWER_WITHIN_S: Final = 2.0
FAILURES_BEFORE_WARNING: Final = 3
"""The first report can come before the store is open."""
PER_HOST: Final = ("server.grpc_addr", "server.http_addr", "server.metrics_addr", "store.path")
"""Settings in which replicas differ as a rule."""
ADDED_KEYS: Final = (
    (PoolConfig, "webhook", WebhookConfig()),
    (ShardConfig, "alert_pool", None),
    (OutboxConfig, "key_prefix", None),
)
"""Keys that lists of tables have gained since 0.5, with their defaults.

A digest leaves them out while they are unset, so that one file agrees across a rolling upgrade.
"""

Row: TypeAlias = tuple[str, float, bytes]
Exchange: TypeAlias = Callable[[str, bytes | None], Awaitable[list[Row]]]


class _Report(msgspec.Struct, frozen=True):
    version: str = ""
    blocker: str = ""
    restart_required: tuple[str, ...] = ()
    settings: dict[str, str] = {}
    is_leading: bool = False
    reload_failed: bool = False


class Servers:
    """This server's view of its replicas."""

    def __init__(
        self,
        port: int,
        version: str,
        config: Config,
        blocker: Callable[[], str | None],
        exchange: Exchange | None,
        store_error: type[Exception],
        is_leading: Callable[[], bool] = lambda: False,
        forks: Callable[[], Iterable[Fork]] = tuple,
    ) -> None:
        """Reports nothing before `run`.

        Args:
            port: Distinguishes it from other servers of this host.
            version: Of this server.
            config: What it runs with.
            blocker: Why it could not take over now, if so.
            exchange: Stores a report and returns all; None if the store has no such method.
            store_error: What `exchange` raises.
            is_leading: Whether this server leads now.
            forks: The store's forks, as far as this server knows them.
        """
        self._name = f"{socket.gethostname()}:{port}"
        self.shard = config.server.shard or ""
        self._own = _Report(version)
        self._blocker = blocker
        self._is_leading = is_leading
        self._forks = forks
        self._exchange = exchange
        self._store_error = store_error
        self._others: list[tuple[str, float, _Report]] = []  # with the monotonic time of the report
        self._changed = asyncio.Event()
        self._fresh_until = 0.0
        self._failures = 0
        self._leaderless_reports = 0
        self.reloaded(config, ())

    def reloaded(self, config: Config, restart_required: tuple[str, ...]) -> None:
        """Notes the configuration in effect, and which changed settings are not."""
        # A failover to other zone data can shift or repeat occurrences.
        settings = dict(_digests(config, ""), tzdata=tzdata.IANA_VERSION)
        self._own = _Report(self._own.version, "", restart_required, settings)
        self._changed.set()

    def reload_failed(self) -> None:
        """Notes a refused reload, until one succeeds."""
        self._own = msgspec.structs.replace(self._own, reload_failed=True)
        self._changed.set()

    async def run(self) -> NoReturn:
        """Reports until it is cancelled, then withdraws the report."""
        try:
            while True:
                self._changed.clear()
                is_well, was_leading = self._blocker() is None, self._is_leading()
                await self._report()
                for _ in range(round(EVERY_S) if is_well else 1):
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(1.0):
                            await self._changed.wait()
                    if self._changed.is_set() or self._is_leading() != was_leading:
                        break
        finally:
            await self._send(None)

    async def refresh(self) -> None:
        """Reads the reports again, at most once a second however many callers ask."""
        if time.monotonic() >= self._fresh_until:
            self._fresh_until = time.monotonic() + 1.0
            await self._report()

    async def _report(self) -> None:
        """Exchanges reports; if the store fails, the ones read before grow older."""
        report = msgspec.structs.replace(
            self._own, blocker=self._blocker() or "", is_leading=self._is_leading()
        )
        rows = await self._send(msgspec.json.encode(report))
        if rows is not None:
            now = time.monotonic()
            self._others = [
                (name, now - age_s, _read(raw))
                for name, age_s, raw in sorted(rows)
                if name != self._name
            ]
            self._warn_of_silent_leader(now)

    def _warn_of_silent_leader(self, now: float) -> None:
        """A leader that is paused keeps its lock, so to a standby all else looks normal."""
        leaders = [(now - at, name) for name, at, report in self._others if report.is_leading]
        age_s, name = min(leaders, default=(0.0, ""))
        if age_s <= SILENT_AFTER_S or self._is_leading():
            self._leaderless_reports = 0
            return
        self._leaderless_reports += 1
        if self._leaderless_reports == FAILURES_BEFORE_WARNING:
            log.warning(
                "the leader %s has not reported for %.0f s. Unless a new leader is loading the "
                "store, it may be paused and still hold the lock: resume or kill it",
                name,
                age_s,
                extra={"action": "leader_silent"},
            )

    async def _send(self, report: bytes | None) -> list[Row] | None:
        if self._exchange is None:
            return None
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                rows = await self._exchange(self._name, report)
        except (self._store_error, TimeoutError) as error:
            self._failures += 1
            if self._failures == FAILURES_BEFORE_WARNING:
                log.warning(
                    "the list of servers is out of date: %s",
                    str(error) or "the store did not answer in time",
                    extra={"action": "server_report_failed"},
                )
            return None
        self._failures = 0
        return rows

    def listing(self) -> list[admin_pb2.ServerInfo]:
        """This server, then the others; only a leader is asked."""
        now = time.monotonic()
        others = [self._info(name, now - at, report) for name, at, report in self._others]
        own = self._info(self._name, 0.0, self._own)
        for fork in recent_losses(self._forks()):
            own.store_losses.append(fork.dated_loss)
            own.store_losses_unix_ns.append(fork.at)
        return [own, *others]

    def gauges(self) -> dict[str, float]:
        """Metrics by family name."""
        heard = [one for one in self.listing()[1:] if one.age_s <= SILENT_AFTER_S]
        losses = recent_losses(self._forks())
        return {
            "store_losses": len(losses),
            "store_lost_tasks": sum(fork.lost_tasks for fork in losses),
            "store_loss_timestamp_seconds": losses[-1].at // SECOND if losses else 0,
            "replicas_ready": sum(not one.blocker for one in heard),
            "settings_differing": len({path for one in heard for path in one.differing}),
            "settings_awaiting_restart": len(self._own.restart_required),
        }

    def _info(self, name: str, age_s: float, report: _Report) -> admin_pb2.ServerInfo:
        blocker = report.blocker
        if age_s > SILENT_AFTER_S:
            blocker = "it has stopped reporting: it is down, or cannot reach the store"
        elif report.is_leading and self._is_leading():
            blocker = "it lost the leadership and has not reported since"
        own = self._own.settings
        return admin_pb2.ServerInfo(
            name=name,
            shard=self.shard,
            version=report.version,
            leader=name == self._name,
            blocker=blocker,
            reload_failed=report.reload_failed,
            age_s=max(0.0, age_s),
            restart_required=report.restart_required,
            differing=[path for path in own if report.settings.get(path, own[path]) != own[path]],
        )


def _read(raw: bytes) -> _Report:
    try:
        return msgspec.json.decode(raw, type=_Report)
    except msgspec.DecodeError, UnicodeDecodeError:
        return _Report(blocker="its report cannot be read")


def _digests(table: Any, prefix: str) -> Iterator[tuple[str, str]]:
    """A digest for each setting; a list of tables counts as one, in any order."""
    for field in dataclasses.fields(table):
        path, value = prefix + field.name, getattr(table, field.name)
        if "table" in field.metadata and value is not None:
            yield from _digests(value, f"{path}.")
        elif path not in PER_HOST and not field.metadata.get("secret"):
            # 16 bits show a difference, and are too few to confirm a guessed token.
            yield path, hashlib.sha256(_canonical(value).encode()).hexdigest()[:4]


def _canonical(value: Any) -> str:
    if isinstance(value, TokenConfig):  # the token counts, not where it comes from
        digest = (token_digest(value) or b"").hex()
        value = dataclasses.replace(value, token=None, token_env=None, token_sha256=digest)
    if dataclasses.is_dataclass(value):
        keys = [(one.name, getattr(value, one.name)) for one in dataclasses.fields(value)]
        counted = [given for key, given in keys if (type(value), key, given) not in ADDED_KEYS]
        return repr([_canonical(given) for given in counted])
    if isinstance(value, tuple | frozenset):
        return repr(sorted(map(_canonical, value)))
    return repr(value)
