"""A light load of durable steps, sequences, evicted payloads, outbox rows and webhooks.

`python -m tests.e2e.features.load SETTINGS` prints a line once a backlog fills the servers' payload
budget, and submits until its input ends. Then it waits for every task, and prints the history.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import random
import re
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg
import httpx
import msgspec

import cronoq
from cronoq import errors
from tests.e2e.features.handlers import OPEN, Handlers, Job
from tests.e2e.features.history import History
from tests.e2e.features.webhook import WEBHOOK_POOL, echoing
from tests.relay import Relay

KIB = 1024
BACKLOG = 80
BACKLOG_BYTES = 64 * KIB
"""Together above the payload budget, a quarter of the 16 MiB that the servers may use."""
FILLER_BYTES = (2 * KIB, 24 * KIB)
SLOTS = 3
"""So few that they are often all busy, and leases wait in the worker."""
PREFETCH = 16
DECLARED_TAGS = {"declared": "yes"}
BURST = 4
"""Tasks of one sequence in one call."""
COMMITS = (False, True, True, True)
"""Which transactions commit; even the shortest run has both kinds."""
PAUSE_S = 0.3
SAMPLE_S = 2.0
DATABASE_TIMEOUT_S = 10.0
FINISH_S = 150.0
RETRY = cronoq.RetryPolicy(max_attempts=50, initial_backoff=0.02, max_backoff=0.2)
LIVE = [status for status in cronoq.TaskStatus if not status.is_terminal]

TRANSIENT = (errors.UnavailableError, errors.DeadlineError)
DATABASE_ERRORS = (
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # of a connection that the database ended while it was idle
    OSError,
)


class Settings(msgspec.Struct, frozen=True):
    """Where the load runs.

    Attributes:
        servers: Their gRPC addresses, or that of a balancer.
        metrics: The URL of each server's metrics.
        database: The URL of the database with the outbox.
        webhook: The address at which the load serves the endpoint of its webhook pool.
        tokens: By role: `worker` and `admin`.
        ca: The file of the authority that signs the servers' certificates, if they use TLS.
    """

    servers: list[str]
    metrics: list[str]
    database: str
    webhook: str
    seed: str
    pools: list[str] = msgspec.field(default_factory=lambda: ["default"])
    tokens: dict[str, str] = {}
    ca: str = ""


async def patiently[T](call: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Repeats an idempotent call until a server answers it."""
    while True:
        with contextlib.suppress(*TRANSIENT):
            return await call(*arguments)
        await asyncio.sleep(PAUSE_S)


class Load:
    """The callers. Each repeats one round, and waits for its tasks before the next."""

    def __init__(self, settings: Settings, client: cronoq.Client, history: History) -> None:
        self._settings = settings
        self._client = client
        self._history = history
        self._rng = random.Random(settings.seed)
        self._numbers = itertools.count(1)
        self._is_finishing = False

    async def run(self) -> None:
        """Submits until the input ends, and returns when every task has ended."""
        gates = [await self._fill_budget(pool) for pool in self._settings.pools]
        await self._sample_metrics(until_evicted=True)  # a short run may end before a later sample
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        pools = itertools.cycle(self._settings.pools)
        rounds = [partial(self._stepped, next(pools)) for _ in range(3)]
        rounds += [partial(self._sequenced, next(pools), f"burst-{n}") for n in range(3)]
        rounds += [partial(self._delayed, next(pools)) for _ in range(3)]
        kind = cronoq.KindSpec("echo", options=cronoq.TaskSpec(retry=RETRY, tags=DECLARED_TAGS))
        await patiently(self._client.declare_kinds, WEBHOOK_POOL, [kind])
        rounds.append(self._hooked)
        async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as group:
            sampling = group.create_task(self._sample_metrics())
            callers = [group.create_task(self._repeat(one)) for one in rounds]
            # Two writers share a sequence, and two commit out of order without one.
            for sequence in ("account", "account", "", ""):
                callers.append(group.create_task(self._write_rows(sequence)))
            await (await _input()).read()
            limit.reschedule(asyncio.get_running_loop().time() + FINISH_S)
            self._is_finishing = True
            await asyncio.wait(callers)
            for gate in gates:
                with contextlib.suppress(errors.TaskEndedError):  # the first try has arrived
                    await patiently(partial(self._client.signal, gate, OPEN, id=OPEN))
            await self._read_committed_rows()
            fewest = math.inf
            while live := await patiently(self.live_tasks):  # also finds duplicates
                # The writers do not wait, so on a busy machine their sequence has a long backlog.
                if len(live) < fewest:
                    fewest = len(live)
                    limit.reschedule(asyncio.get_running_loop().time() + FINISH_S)
                await asyncio.sleep(PAUSE_S)
            sampling.cancel()

    async def live_tasks(self) -> list[str]:
        """Describes the tasks of this load that have not ended."""
        pages = self._client.list(cronoq.TaskFilter(kinds=Handlers.KINDS, statuses=LIVE))
        found = [f"{task.key} {task.status.name} {task.waiting_for}" async for task in pages]
        return [*found, *pages.unavailable_shards]

    async def _repeat(self, one_round: Callable[[], Awaitable[None]]) -> None:
        while True:
            await one_round()
            if self._is_finishing:
                return
            await asyncio.sleep(self._rng.uniform(0, 2 * PAUSE_S))

    def _spec(
        self, kind: str, pool: str, *, size: int = 0, number: int = 0, **options: Any
    ) -> cronoq.TaskSpec:
        token = f"{kind}-{next(self._numbers)}"
        filler = self._rng.randbytes((size or self._rng.randint(*FILLER_BYTES)) // 2).hex()
        job = Job(token, filler, options.get("sequence", ""), number)
        self._history.sent[token] = job.digest
        return cronoq.TaskSpec(kind, job, pool=pool, retry=RETRY, **{"key": token} | options)

    async def _fill_budget(self, pool: str) -> int:
        """Submits a backlog that waits to the end, and returns the task that it waits for."""
        spec = cronoq.TaskSpec("gate", pool=pool, key=f"gate-{pool}", retry=RETRY)
        gate = await patiently(self._client.submit, spec)
        backlog = [
            self._spec("plain", pool, size=BACKLOG_BYTES, deps=[gate]) for _ in range(BACKLOG)
        ]
        await patiently(self._submit_all, backlog)
        return gate.id

    async def _submit_all(self, specs: list[cronoq.TaskSpec]) -> list[int]:
        ids = []
        for handle in await self._client.submit_many(specs):
            if isinstance(handle, errors.CronoqError):
                raise handle
            ids.append(handle.id)
        return ids

    async def _result(self, spec: cronoq.TaskSpec) -> Any:
        handle = await patiently(self._client.submit, spec)
        return await patiently(self._client.result, handle.id)

    async def _stepped(self, pool: str) -> None:
        spec = self._spec("stepped", pool)
        self._history.results[spec.key] = await self._result(spec)

    async def _hooked(self) -> None:
        """A task that has its kind's declared defaults, and that a webhook runs."""
        token = f"echo-{next(self._numbers)}"
        spec = cronoq.TaskSpec("echo", {"token": token}, pool=WEBHOOK_POOL, key=token)
        handle = await patiently(self._client.submit, spec)
        assert (await patiently(self._client.get, handle.id)).tags == DECLARED_TAGS
        assert await patiently(self._client.result, handle.id) == spec.payload
        self._history.delivered += 1

    async def _delayed(self, pool: str) -> None:
        await self._result(self._spec("plain", pool, delay=self._rng.uniform(0, 2)))

    async def _sequenced(self, pool: str, name: str) -> None:
        first = self._history.lengths.get(name, 0) + 1
        numbers = range(first, first + BURST)
        specs = [self._spec("sequenced", pool, number=n, sequence=name) for n in numbers]
        ids = await patiently(self._submit_all, specs)
        self._history.lengths[name] = numbers[-1]
        await patiently(self._client.result, ids[-2])  # the next burst finds the sequence busy

    @contextlib.asynccontextmanager
    async def _database(self) -> AsyncIterator[asyncpg.Connection]:
        """A connection; a failure ends the block without an error."""
        limits = {"timeout": DATABASE_TIMEOUT_S, "command_timeout": DATABASE_TIMEOUT_S}
        while True:
            with contextlib.suppress(*DATABASE_ERRORS):
                db = await asyncpg.connect(self._settings.database, **limits)
                break
            await asyncio.sleep(PAUSE_S)
        try:
            yield db
        except DATABASE_ERRORS:
            await asyncio.sleep(PAUSE_S)
        finally:
            db.terminate()

    async def _write_rows(self, sequence: str) -> None:
        commits = itertools.cycle(COMMITS)
        while True:
            async with self._database() as db:
                while True:
                    is_committed = next(commits)
                    await self._transaction(db, sequence, is_committed=is_committed)
                    if self._is_finishing and is_committed:
                        return
                    await asyncio.sleep(self._rng.uniform(PAUSE_S, 4 * PAUSE_S))

    async def _transaction(
        self, db: asyncpg.Connection, sequence: str, *, is_committed: bool
    ) -> None:
        """Writes rows and their tokens together, so the database knows which were committed."""
        await db.execute("BEGIN")
        for _ in range(self._rng.randint(1, 2)):
            options = self._rng.choice(({}, {"key": ""}))  # the outbox generates an absent key
            if sequence:
                number = await db.fetchval("UPDATE shop.account SET n = n + 1 RETURNING n")
                pool = self._settings.pools[0]
                spec = self._spec("sequenced", pool, number=number, sequence=sequence, **options)
            else:
                spec = self._spec("plain", self._rng.choice(self._settings.pools), **options)
            self._history.rows[spec.payload.token] = False
            await db.execute("INSERT INTO shop.orders VALUES ($1)", spec.payload.token)
            await db.execute("SELECT cronoq_outbox.submit($1)", cronoq.outbox_text(spec))
        await asyncio.sleep(self._rng.uniform(0, PAUSE_S))
        await db.execute("COMMIT" if is_committed else "ROLLBACK")

    async def _read_committed_rows(self) -> None:
        """Waits until the outbox is empty. A refused row counts as a committed one without task."""
        while True:
            async with self._database() as db:
                if not await db.fetchval("SELECT count(*) FROM cronoq_outbox.tasks"):
                    orders = await db.fetch("SELECT token FROM shop.orders")
                    self._history.rows |= {token: True for (token,) in orders}
                    self._history.lengths["account"] = await db.fetchval("TABLE shop.account")
                    return
            await asyncio.sleep(PAUSE_S)

    async def _sample_metrics(self, *, until_evicted: bool = False) -> None:
        settings = self._settings
        headers = {"authorization": f"Bearer {settings.tokens['admin']}"} if settings.tokens else {}
        verify = ssl.create_default_context(cafile=settings.ca) if settings.ca else False
        async with httpx.AsyncClient(headers=headers, verify=verify, trust_env=False) as http:
            for url in itertools.cycle(settings.metrics):
                with contextlib.suppress(httpx.TransportError):
                    text = (await http.get(url)).text
                    if found := re.search(r"^cronoq_payloads_evicted\S* (\S+)$", text, re.M):
                        self._history.evicted = max(self._history.evicted, int(float(found[1])))
                    ahead = re.findall(r"^cronoq_tasks_prefetched\S* (\S+)$", text, re.M)
                    self._history.prefetched += int(sum(map(float, ahead)))
                if until_evicted and self._history.evicted:
                    return
                await asyncio.sleep(SAMPLE_S if self._history.evicted else PAUSE_S / 10)


async def _input() -> asyncio.StreamReader:
    """Standard input, without a thread that would outlive a failure."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    return reader


async def run(settings: Settings) -> History:
    """Runs the callers, and one worker per pool: an order of events across workers is unknown."""
    history = History()
    handlers = Handlers(history, random.Random(f"{settings.seed} handlers"))
    tls = cronoq.TlsOptions(ca=Path(settings.ca)) if settings.ca else None
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(echoing(settings.webhook))
        address = settings.servers[0]
        if len(settings.servers) > 1:
            address = (await stack.enter_async_context(Relay(settings.servers))).address
        for pool in settings.pools:
            token = settings.tokens.get("worker")
            worker = cronoq.Worker(
                endpoint=address, pool=pool, slots=SLOTS, prefetch=PREFETCH, token=token, tls=tls
            )
            for kind in handlers.KINDS:
                worker.handler(kind)(getattr(handlers, kind))
            await stack.enter_async_context(worker)
        client = cronoq.Client(address, token=settings.tokens.get("admin"), tls=tls)
        load = Load(settings, await stack.enter_async_context(client), history)
        try:
            await load.run()
        except TimeoutError:
            raise AssertionError(f"tasks did not end: {(await load.live_tasks())[:20]}") from None
    return history


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # failures and lost connections are intended
    given = msgspec.json.decode(sys.argv[1], type=Settings)
    sys.stdout.buffer.write(msgspec.json.encode(asyncio.run(run(given))))
