"""Assembles a server; the only module that knows all the others.

One process holds one store, one listener for gRPC and one for HTTP, and a replica that leads
whenever it can. The listeners serve while it does, and stand by in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
import os
import select
import signal
import ssl
import stat
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from cronoq_server import __version__
from cronoq_server.api import calls
from cronoq_server.api.access.auth import Authenticator
from cronoq_server.api.addresses import claim, reserved
from cronoq_server.api.attention.alerter import Alerter
from cronoq_server.api.budget import process_budget
from cronoq_server.api.console import pages
from cronoq_server.api.console.pages import About, Shown
from cronoq_server.api.grpc.clock_service import ClockService
from cronoq_server.api.grpc.listener import SERVICES, TESTING, Listener
from cronoq_server.api.grpc.pacing import Pacing, memory_cap
from cronoq_server.api.http.gateway import HttpServer, application
from cronoq_server.api.http.profiling import Profiler
from cronoq_server.api.messages.capacity import nanoseconds
from cronoq_server.api.messages.read import default_pool_of
from cronoq_server.api.metrics import Metrics
from cronoq_server.api.services.scrubbing import Scrubbed
from cronoq_server.api.services.servers import Servers
from cronoq_server.api.tls import Certificates
from cronoq_server.api.webhooks.service import Webhooks, endpoints_of
from cronoq_server.assembly import (
    api_of,
    engine_settings,
    leader_metadata,
    log_sweep_interval_s,
    replica_settings,
    shard_number,
    store_settings,
    topology,
    webhooks,
)
from cronoq_server.config import (
    Address,
    Config,
    ConfigError,
    alert_pool,
    ignored_variables,
    localized,
    pools_outside_file,
    redirect_warnings,
    within_store_limits,
)
from cronoq_server.engine import Engine, Instant, Reconfigured
from cronoq_server.feeds.expiry import KnownTasks
from cronoq_server.feeds.former import FormerAttempts
from cronoq_server.feeds.losses import Losses
from cronoq_server.feeds.volumes import volumes_of
from cronoq_server.figures.places import Places
from cronoq_server.figures.recorder import Recorder
from cronoq_server.ha import Outcome, Replica
from cronoq_server.outbox.claims import claimant_of
from cronoq_server.reloading import plan
from cronoq_server.runtime import (
    Clock,
    Driver,
    Scalers,
    SystemClock,
    SystemRandom,
    tune_gc,
    unfreeze_gc,
)
from cronoq_server.runtime.clock import cancel_and_wait
from cronoq_server.runtime.manual_clock import ManualClock
from cronoq_server.runtime.refusals import Refused
from cronoq_server.runtime.scaler import import_http_client
from cronoq_server.safe_logger import SafeLogger
from cronoq_server.stores import open_store
from cronoq_server.stores.base import FileStore, Leadership, Store, StoreError
from cronoq_server.stores.codec import forget_specs
from cronoq_server.stores.forks import lineage_of, warn_of_unsigned_ids
from cronoq_server.telemetry import configure

if TYPE_CHECKING:
    from cronoq_server.api.tracing import Tracing

CLOSE_GRACE_S: Final = 1.0
"""How long calls that are being answered may take once the last commit is done."""

OK: Final = 0
FAILED: Final = 1
SECOND_SIGNAL: Final = 130

log = SafeLogger(__name__)


class Server:
    """One server process, or one within a test.

    Attributes:
        address: Where it serves gRPC, with the real port.
        leader: The driver that leads at this moment; raises `Refused` when there is none.
        metrics: Prometheus metrics.
        authenticator: Knows who callers are.
        history: What the console's charts are drawn from.
        api: What callers ask.
        certificates: Its TLS certificates; None without TLS.
        peers: The servers of other shards; None without shards.
    """

    def __init__(
        self,
        config: Config,
        *,
        clock: Clock | None = None,
        store: Store | None = None,
        tracing: Tracing | None = None,
    ) -> None:
        """Claims the addresses; nothing is served before `run`.

        Args:
            config: What to serve.
            clock: Where time comes from; this machine's if not given. One that is moved by hand
                may be moved over gRPC.
            store: Where state is kept; the one of the configuration if not given.
            tracing: Where spans go; to the configured collector, if any, if not given.

        Raises:
            AddressInUse: The address is taken.
        """
        config = within_store_limits(config)
        with reserved(config.server.grpc_addr) as address:
            self.address = address
            if config.server.http_addr.port:
                claim(config.server.http_addr)
            self._assemble(config, store, clock, tracing)

    def _assemble(
        self, config: Config, store: Store | None, clock: Clock | None, tracing: Tracing | None
    ) -> None:
        self._config = config
        self._config_of_engine = config
        self._leadership: Leadership | None = None
        self._current_engine: Engine | None = None
        self._last_engine: Callable[[], Engine | None] = lambda: None
        self._scalers: Scalers | None = None
        self._figure_places = Places()
        tls = config.server.tls
        self.certificates = Certificates(tls) if tls.cert is not None else None
        self._clock = clock or SystemClock()
        own = localized(config)
        self._store = store or open_store(store_settings(own))
        settings = replica_settings(own)
        if isinstance(clock, ManualClock):
            # A grace time that does not pass would never be over.
            settings = msgspec.structs.replace(settings, grace=0)
        self._replica = Replica(self._store, self._clock, self._engine, settings, self)
        self.leader = self._replica.leader
        if tracing is None and config.server.otlp_endpoint is not None:
            from cronoq_server.api.tracing import Tracing  # slow to import

            tracing = Tracing.to_collector(config.server.otlp_endpoint, __version__)
        self._tracing = tracing
        self._servers = Servers(
            port=self.address.port,
            version=__version__,
            config=config,
            blocker=lambda: self._replica.takeover_blocker,
            exchange=getattr(self._store, "report_server", None),
            store_error=StoreError,
            is_leading=lambda: self._replica.leading,
            forks=lambda: getattr(self._store, "forks", ()),
        )
        self.api, self.peers = api_of(config, self.leader, servers=self._servers, tracing=tracing)
        self._configure_outboxes(config)
        self._webhooks = Webhooks(endpoints_of(own.pools), config.limits)
        if webhooks(own):
            import_http_client()
        self.metrics = Metrics(
            __version__,
            self.leader,
            lambda: self._replica.ready,
            self._shards_answering,
            self._process_gauges,
            self.api.outboxes.gauges,
            config.server.metrics_top,
            self._webhooks.metrics,
        )
        self.history = self.api.backend.insight.history
        self._defect: BaseException | None = None
        self.authenticator = Authenticator(config.auth)
        budget, cap = process_budget(), memory_cap()
        self.pacing = None if cap is None else Pacing(cap, config.limits.max_message_bytes, budget)
        handlers = self.api.grpc_handlers(self.authenticator, self.pacing)
        names: tuple[str, ...] = SERVICES
        if isinstance(clock, ManualClock):
            handlers.append(ClockService(clock, self.leader).handler(self.authenticator))
            names = (*names, TESTING)
        self._listener = Listener(
            self.address,
            config.limits,
            handlers,
            certificates=self.certificates,
            services=names,
            window_bytes=self.pacing.window_bytes if self.pacing else None,
        )
        self._http = HttpServer(
            config=config,
            app=application(
                __version__,
                self.api.backend,
                self.metrics.render,
                pages.routes(self.history, self._about(), self.authenticator),
                Profiler() if config.server.profiling else None,
            ),
            replica=self._replica,
            authenticator=self.authenticator,
            metrics=self.metrics.render,
            tls=self.certificates.http_context() if self.certificates is not None else None,
            is_public=pages.is_public,
            budget=budget,
        )
        self._announce: Callable[[Address], None] = lambda _: None

    @property
    def http_address(self) -> Address:
        """Where it serves HTTP; with the real port once it runs."""
        return self._http.address

    def _process_gauges(self) -> dict[str, float]:
        """The metrics that standbys report as well."""
        expiry = math.inf if self.certificates is None else self.certificates.expires_at
        return {
            "can_lead": int(self._replica.takeover_blocker is None),
            "certificate_expiry_timestamp_seconds": expiry,
            **self._servers.gauges(),
            **self.api.feeds.metrics(),
        }

    def _shards_answering(self) -> dict[str, bool]:
        """The other shards, and whether each answers."""
        return {} if self.peers is None else self.peers.answering()

    def _about(self) -> About:
        """What the console says of this server."""
        config = self._config
        place = "" if config.server.shard is None else f", shard {config.server.shard}"
        return About(
            __version__,
            f"{config.store.kind}{place}",
            str(self.address),
            self._shown_shards,
            lambda: bool(self._config.outboxes),
        )

    def _shown_shards(self, pools: frozenset[str] | None) -> list[Shown]:
        """The shards that somebody who may use these pools (None = all) may know of."""
        if self.peers is None:
            return []
        owners = topology(self._config)
        return [
            Shown(
                shard.name,
                shard.number,
                sorted(shard.pools if pools is None else shard.pools & pools),
                shard.endpoint,
                shard is owners.own,
                shard is owners.own or self.peers.answers(shard),
            )
            for shard in owners.shards
            if shard.is_open_to(pools)
        ]

    def stop(self) -> None:
        """Asks for a graceful shutdown; `run` returns when it is done."""
        self._replica.stop()

    def reload_failed(self) -> None:
        """Shows in the list of servers that the configuration could not be read again."""
        self._servers.reload_failed()

    def reload(self, read: Config) -> tuple[str, ...]:
        """Applies the parts of a reloaded configuration that need no restart.

        Certificates are read again even if their files have the same names.

        Returns:
            Paths whose change waits for a restart.

        Raises:
            ConfigError: It would remove all credentials; nothing has changed.
            OSError: A file is gone since it was checked; nothing has changed.
        """
        config, taken, waiting = plan(
            self._config, read, keeps_resources=self._changes_a_kind(read)
        )
        endpoints = endpoints_of(localized(config).pools)
        if self.certificates is not None:
            self.certificates.replace(config.server.tls)
        self.authenticator.replace(config.auth)
        self.api.replace_limits(config.limits)
        self._http.replace_limits(config.limits)
        self._config = config
        self._reconfigure_engine()
        if (recorder := self.api.backend.figures.recorder) is not None:
            recorder.configure(config.figures)
        self.api.add_pools(topology(config))
        self._webhooks.configure(endpoints)
        if self._scalers is not None:
            self._scalers.add(webhooks(localized(config)))
        default = self.api.reader.default_pool
        following = default_pool_of([pool.name for pool in config.pools], config.alerts.pool)
        if taken and following != default:
            text = (
                "tasks that name no pool go to %s only until the next start, then to %s; "
                "have producers and workers name their pool before that"
            )
            log.warning(text, default, following, extra={"action": "default_pool_kept"})
        self._servers.reloaded(config, waiting)
        self._warn_of_missing_pools()
        self._configure_outboxes(config)
        log.info(
            "settings read again; changed: %s",
            ", ".join(taken) or "nothing",
            extra={"action": "settings_reloaded", "changed": list(taken)},
        )
        if waiting:
            log.warning(
                "these changes need a restart: %s",
                ", ".join(waiting),
                extra={"action": "restart_required", "waiting": list(waiting)},
            )
        return waiting

    async def run(self, announce: Callable[[Address], None]) -> int:
        """Serves until it is stopped.

        Args:
            announce: Called when calls are served, each time that it begins to lead.

        Returns:
            The exit code: 0 after a graceful shutdown, 1 if the store refuses or loses data.

        Raises:
            AddressInUse: Somebody else was faster to listen.
            Unusable: The store cannot be used as configured.
        """
        self._announce = announce
        background: list[asyncio.Task[Any]] = [asyncio.create_task(self._servers.run())]
        if self.peers is not None:
            background.append(asyncio.create_task(self.peers.run()))
        if self.certificates is not None:
            background.append(asyncio.create_task(self.certificates.watch()))
        for task in background:
            task.add_done_callback(self._stop_for)
        try:
            await self._http.start()
            outcome = await self._replica.run()
            if self._defect is not None:
                raise self._defect
        finally:
            self._replica.stop()
            for task in background:
                await cancel_and_wait(task)
            self.api.submit_streams.end_all()
            await asyncio.gather(
                self._listener.close(CLOSE_GRACE_S), self._http.close(CLOSE_GRACE_S)
            )
            await self._store.close()
            if self._tracing is not None:
                with contextlib.suppress(RuntimeError):  # the process may start no more threads
                    await asyncio.to_thread(self._tracing.close)
            log.info("stopped", extra={"action": "server_stopped"})
        has_lost_commits = getattr(self._store, "has_lost_commits", False)  # only SQLite has it
        return OK if outcome is Outcome.STOPPED and not has_lost_commits else FAILED

    @asynccontextmanager
    async def leading(self, driver: Driver) -> AsyncIterator[None]:
        """See `Stage.leading`."""
        tune_gc()
        async with AsyncExitStack() as stack:
            if (tracing := self._tracing) is not None:
                driver.on_dispatched(lambda sent: tracing.dispatched(sent, driver.clock.now().wall))
            sampling = asyncio.create_task(self.history.run(driver), name="history")
            sampling.add_done_callback(self._stop_for)
            stack.push_async_callback(cancel_and_wait, sampling)
            self._scalers = scalers = Scalers(self._clock)
            stack.push_async_callback(scalers.aclose)
            scalers.add(webhooks(localized(self._config)))
            stack.callback(setattr, self, "_scalers", None)
            driver.on_scaled(scalers.want)
            if self._config is not self._config_of_engine:  # reloaded during recovery
                self._reconfigure_engine()
            announcing = asyncio.create_task(scalers.announce(driver.inbox), name="scalers")
            announcing.add_done_callback(self._stop_for)
            stack.push_async_callback(cancel_and_wait, announcing)
            await stack.enter_async_context(self._webhooks.leading(driver, self._stop_for))
            assert self._leadership is not None
            store = store_settings(localized(self._config))
            claimant = claimant_of(store, shard_number(self._config))
            created = getattr(self._leadership, "store_created", "")  # only SQL stores have it
            await stack.enter_async_context(self.api.outboxes.leading(claimant, created))
            volumes = volumes_of(store, self._leadership.high_water)
            since = self._clock.now().wall
            assert self._current_engine is not None
            every_s = log_sweep_interval_s(self._config)
            known = KnownTasks(self._current_engine.remembers, self._store, every_s)
            driver.on_deleted(self.api.feeds.forget)
            term = self._leadership
            losses = Losses(lineage_of(term), term.position, self._current_engine)
            feeds = self.api.feeds.serving(
                self._config.feeds,
                volumes,
                self._stop_for,
                since,
                known,
                losses,
                lambda: self._clock.now().wall,
                former=FormerAttempts(self._current_engine.last_attempts_with_journal()),
            )
            await stack.enter_async_context(feeds)
            rows = self._figure_places.rows_of(self._store, store, self._leadership)
            recorder = Recorder(driver, self._current_engine, rows, self._config.figures)
            await stack.enter_async_context(recorder.running(self._stop_for))
            self.api.backend.figures.recorder = recorder
            stack.callback(setattr, self.api.backend.figures, "recorder", None)
            rewrite = None
            if isinstance(self._store, FileStore):
                timeout_s = self._config.store.commit_timeout_s
                rewrite = partial(self._store.rewrite, self._leadership, timeout_s)
            survey, began = calls.survey(self.api.backend), self._clock.now()

            def lost_until() -> Instant | None:
                return lineage_of(term).updated(getattr(self._store, "forks", ())).lost_until

            alerter = Alerter(
                survey, lambda: self._config, self._shards_answering, began, recorder, lost_until
            )
            shard, alerts = shard_number(self._config), alerter.delete_quoting
            keep = nanoseconds(self._config.store.keep_finished_s)
            scrubbed = Scrubbed(self._store, shard, known, rewrite, recorder, alerts, keep)
            await stack.enter_async_context(self.api.backend.scrubbing.leading(scrubbed))
            alerting = asyncio.create_task(alerter.run(), name="alerts")
            alerting.add_done_callback(self._stop_for)
            stack.push_async_callback(cancel_and_wait, alerting)
            metadata = leader_metadata(self._config, self._leadership.epoch, self.address)
            await self._listener.lead(metadata)
            self._http.lead()
            self._log_ready()
            self._announce(self.address)
            yield

    def _stop_for(self, task: asyncio.Task[Any]) -> None:
        """Stops the server when a background task fails, rather than run partly."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._defect = self._defect or error
            self._replica.stop()

    async def stand_by(self) -> None:
        """See `Stage.stand_by`."""
        self._current_engine = None
        self._http.stand_by()
        self.api.submit_streams.end_all()
        await self._listener.stand_by()
        self.metrics.stand_by()
        forget_specs()
        unfreeze_gc()

    def _engine(self, leadership: Leadership) -> Engine:
        self._leadership = leadership
        settings = engine_settings(localized(self._config), leadership, self._store)
        warn_of_unsigned_ids(settings)
        self._config_of_engine = self._config
        if self._last_engine() is not None:
            # Its recovery failed, or a call still held it. Two backlogs would enlarge the heap.
            gc.collect()
        self._current_engine = Engine(settings, SystemRandom())
        self._last_engine = weakref.ref(self._current_engine)
        self._current_engine.tally.is_on = self._config.figures.enabled  # recovery ends attempts
        return self._current_engine

    def _changes_a_kind(self, read: Config) -> bool:
        """Only the leader knows the kinds of declared and of removed resources."""
        try:
            kind_of = self.leader().resource_kind
        except Refused:
            return False
        return any(kind_of(r.name) not in (None, (r.kind, r.per_value)) for r in read.resources)

    def _reconfigure_engine(self) -> None:
        """Passes the current configuration to the engine; later engines start with it."""
        if self._leadership is None:
            return
        settings = engine_settings(localized(self._config), self._leadership, self._store)
        with contextlib.suppress(Refused):  # nobody leads
            self.leader().inbox.tell(Reconfigured(settings))

    def _configure_outboxes(self, config: Config) -> None:
        self.api.outboxes.configure(config.outboxes)
        if config.outboxes and config.store.kind == "memory":
            log.warning(
                "outbox rows are deleted once their tasks are in the memory store, so a restart "
                "loses those tasks: use a SQLite or PostgreSQL store",
                extra={"action": "outbox_not_durable"},
            )

    def _warn_of_missing_pools(self) -> None:
        """Only the leader knows which pools are declared; any other name may be misspelled."""
        with contextlib.suppress(Refused):
            for path, pool in pools_outside_file(self._config):
                if not self.leader().has_pool(pool):
                    text = "%s: pool %r is neither in [[pools]] nor declared yet"
                    log.warning(text, path, pool, extra={"action": "pool_missing"})

    def _log_ready(self) -> None:
        log.info(
            "serving gRPC on %s, HTTP on %s",
            self.address,
            self.http_address,
            extra={
                "action": "server_ready",
                "grpc_addr": str(self.address),
                "http_addr": str(self.http_address),
                "version": __version__,
            },
        )
        self._warn_of_missing_pools()
        addresses = (self._config.server.grpc_addr, self._config.server.http_addr)
        is_open = not all(address.is_loopback for address in addresses)
        if self.authenticator.is_on and self.certificates is None and is_open:
            log.warning(
                "tokens travel unencrypted: there is no [server.tls]",
                extra={"action": "tokens_unencrypted"},
            )
        if not self._store.capabilities.survives_restart:
            log.warning(
                "the memory store keeps nothing: a restart loses the queue",
                extra={"action": "memory_store_used"},
            )
        if alert_pool(self._config) and not self._store.capabilities.declarations:
            log.warning(
                "this store keeps no open alerts: after a failover they fire again, or never clear",
                extra={"action": "alerts_not_stored"},
            )
        has_buckets = any(each.kind == "token_bucket" for each in self._config.resources)
        if has_buckets and not self._store.capabilities.buckets:
            log.warning(
                "this store keeps no levels of token buckets: a failover refills them",
                extra={"action": "buckets_not_stored"},
            )


def run(
    config: Config,
    announce: Callable[[Address], None],
    *,
    reread: Callable[[], Config] | None = None,
    overrides: Sequence[str] = (),
    test_clock: bool = False,
) -> int:
    """Serves in this process until a signal, and returns the exit code.

    SIGTERM and SIGINT shut down gracefully; a second one ends the process at once. SIGHUP reads the
    configuration again.

    Args:
        config: What to serve.
        announce: Called with the address when calls are served.
        reread: Reads the configuration again; raises `ConfigError` if it has mistakes.
        overrides: Warnings about variables that contradict the file, for the log.
        test_clock: Whether time stands still until somebody moves it over gRPC.

    Raises:
        AddressInUse: The address is taken.
        Unusable: The store cannot be used as configured.
    """
    writer = configure(config.server.log_level, config.server.log_format)
    for warning in ignored_variables(config, os.environ):
        log.warning("%s", warning, extra={"action": "variable_ignored"})
    for warning in overrides:
        log.warning("%s", warning, extra={"action": "setting_overridden"})
    for warning in redirect_warnings(config):
        log.warning("%s", warning, extra={"action": "redirect_unusable"})
    try:
        with asyncio.Runner(loop_factory=_new_loop) as runner:
            return runner.run(_until_signal(config, announce, reread, test_clock))
    finally:
        writer.finish()


def _new_loop() -> asyncio.AbstractEventLoop:
    try:
        from cronoq_server.runtime.event_loop import EventLoop
    except ImportError:  # uvloop is not made for every platform
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = EventLoop()
    return loop


async def _until_signal(
    config: Config,
    announce: Callable[[Address], None],
    reread: Callable[[], Config] | None,
    test_clock: bool,
) -> int:
    clock = None
    if test_clock:
        clock = ManualClock(time.time_ns(), time.monotonic_ns())
        log.warning("time stands still until a test moves it", extra={"action": "test_clock_used"})
    server = Server(config, clock=clock)
    loop = asyncio.get_running_loop()
    if test_clock and os.environ.get("CRONOQ_TEST_WATCH_STDIN") == "1":
        _exit_when_stdin_closes(loop)
    signals = 0

    def on_signal() -> None:
        nonlocal signals
        signals += 1
        if signals > 1:
            os._exit(SECOND_SIGNAL)
        server.stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal)
    if reread is None:
        return await server.run(announce)
    with _on_hangup(loop, lambda: _reload(server, reread)):
        return await server.run(announce)


@contextlib.contextmanager
def _on_hangup(loop: asyncio.AbstractEventLoop, reload: Callable[[], None]) -> Iterator[None]:
    """Reloads on SIGHUP, and ignores it afterwards, when it would kill the exiting process."""
    is_pending = False

    def run() -> None:
        nonlocal is_pending
        is_pending = False
        reload()

    def schedule(*_: object) -> None:
        nonlocal is_pending
        if not is_pending:  # a backlog of reloads would starve the loop
            is_pending = True
            loop.call_soon_threadsafe(run)

    # asyncio's loop would restore the default action of its own handlers when it closes.
    signal.signal(signal.SIGHUP, schedule)
    signal.siginterrupt(signal.SIGHUP, False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # blocked by `cli.main`
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def _exit_when_stdin_closes(loop: asyncio.AbstractEventLoop) -> None:
    """Ends a test server with the process that holds its input, even if that one is killed."""

    def read() -> None:
        if not os.read(0, 4096):
            os._exit(0)  # nothing is stored, and nobody would advance the clock through a drain

    # A wrapper script may pass /dev/null instead, or a pipe with the configuration, which has ended
    # by now. If the test has died already, announcing the address fails.
    mode = os.fstat(0).st_mode
    if (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)) and not select.select([0], [], [], 0)[0]:
        loop.add_reader(0, read)


def _reload(server: Server, reread: Callable[[], Config]) -> None:
    """Takes the configuration as it is now, or says why it stays as it was."""
    try:
        server.reload(reread())
    except (ConfigError, OSError, ssl.SSLError) as error:
        server.reload_failed()
        log.error(
            "the configuration stays as it was: %s", error, extra={"action": "reload_refused"}
        )
