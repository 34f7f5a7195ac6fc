"""Runs sequences on real processes: per SDK, one participant submits and another works."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from cronoq_conformance.participant import Fact, Participant

from cronoq import Client, TaskFilter, TaskStatus, errors
from tests.campaigns._sequences_record import Run, Stream
from tests.e2e.replicas import Group, ReplicaProcess
from tests.processes import ROOT
from tests.relay import Relay

CALL_DEADLINE_S = 120
POLL_S = 0.05
SLOTS = 32
RUN_MAX_S = 0.03
BURST = 2
"""Consecutive numbers of one sequence in one call."""
STREAMS_PER_CALL = 20
CALLS = 5
"""Concurrent calls of one sender."""
ACTS = {"complete": 85, "fail": 8, "throw": 4, "permanent": 3}
"""How handlers end, with weights."""
OPTIONS: dict[str, dict[str, Any]] = {
    "order": {},
    "debounce": {"supersede": "waiting", "delay": 0.2, "max_delay": 1},
    "replace": {"supersede": "all"},
}
MODES = ("order", "order", "order", "debounce", "replace")
LIVE = TaskFilter(statuses=[status for status in TaskStatus if not status.is_terminal])


@dataclass(frozen=True)
class Plan:
    """How much happens.

    Attributes:
        messages: To each sequence.
        max_pending: Of the pool; low enough that submits are refused and sent again.
        deaths: Of each worker.
        kills: Of the leader.
    """

    sequences: int = 1000
    messages: int = 12
    max_pending: int = 1500
    deaths: int = 4
    kills: int = 4
    seed: int = 1


class Outcome(NamedTuple):
    """What a run leaves to be checked."""

    runs: dict[Stream, list[Run]]
    counts: Counter[str]


async def run_scenario(
    directory: Path, store: str, commands: Mapping[str, Sequence[str]], plan: Plan, timeout_s: float
) -> Outcome:
    """Runs every sequence to its end; `commands` start the participants."""
    async with AsyncExitStack() as stack:
        pool = f"lease_ttl_s = 5\nmax_pending = {plan.max_pending}\n"
        servers = [ReplicaProcess(directory, name, store, pool) for name in "ab"]
        for server in servers:
            stack.push_async_callback(server.kill)
            await server.start()
        balancer = await stack.enter_async_context(Relay([s.port for s in servers]))
        client = await stack.enter_async_context(Client(balancer.address, deadline=CALL_DEADLINE_S))
        campaign = Campaign(plan, client, balancer.address)
        streams = list(campaign.runs)
        try:
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
                faults = [campaign.kill_leaders(Group(servers)), campaign.redrive_heads()]
                faults += [campaign.keep_working(*entry) for entry in commands.items()]
                running = [group.create_task(fault) for fault in faults]
                senders = [
                    group.create_task(campaign.send(command, streams[index :: len(commands)]))
                    for index, command in enumerate(commands.values())
                ]
                await asyncio.wait(senders)
                await campaign.until_idle()
                for task in running:
                    task.cancel()
        except TimeoutError:
            live = [f"{t.key} {t.status.name} {t.waiting_for}" async for t in client.list(LIVE)]
            raise AssertionError(f"tasks did not end: {campaign.counts} {live[:20]}") from None
    return Outcome(campaign.runs, campaign.counts)


@asynccontextmanager
async def _started(command: Sequence[str]) -> AsyncIterator[Participant]:
    participant = Participant(command, ROOT, {})
    try:
        await participant.start()
        yield participant
    finally:
        await participant.close()


class Campaign:
    """The senders, handlers, operator and faults of one run. Faults follow the submits."""

    def __init__(self, plan: Plan, client: Client, address: str) -> None:
        self._plan = plan
        self._client = client
        self._address = address
        self._rng = random.Random(plan.seed)
        self._ticks = itertools.count()
        self._open: dict[tuple[str, str, int], Run] = {}
        modes = zip(range(plan.sequences), itertools.cycle(MODES))
        self._streams = {f"s{n}": Stream(f"s{n}", mode) for n, mode in modes}  # type: ignore[arg-type]
        self.runs: dict[Stream, list[Run]] = {stream: [] for stream in self._streams.values()}
        self.counts: Counter[str] = Counter()

    async def send(self, command: Sequence[str], streams: Sequence[Stream]) -> None:
        """Submits all numbers of some sequences, by each of the SDK's ways in turn."""
        ways = itertools.cycle(("submit_many", "submit_batch", "submit_together"))
        async with _started(command) as sender:
            options = {"endpoint": self._address, "deadline": CALL_DEADLINE_S}
            await sender.send("start_client", {"options": options})
            for first in range(0, len(streams), CALLS * STREAMS_PER_CALL):
                # A few at a time, so that later numbers arrive while earlier ones run.
                some = streams[first : first + CALLS * STREAMS_PER_CALL]
                parts = [some[call::CALLS] for call in range(min(CALLS, len(some)))]
                for number in range(0, self._plan.messages, BURST):
                    numbers = range(number, min(number + BURST, self._plan.messages))
                    calls = [self._submit(sender, next(ways), part, numbers) for part in parts]
                    await asyncio.gather(*calls)

    async def _submit(
        self, sender: Participant, way: str, streams: Sequence[Stream], numbers: range
    ) -> None:
        calls = [[_task(stream, number) for stream in streams] for number in numbers]
        # Concurrent single submits have no order among themselves.
        for tasks in calls if way == "submit_together" else [[*itertools.chain(*calls)]]:
            left = tasks
            while left:
                answer = await sender.send(way, {"tasks": left})
                outcomes = answer.get("outcomes") or [answer] * len(left)
                failed = [pair for pair in zip(left, outcomes, strict=True) if pair[1].get("type")]
                for _, error in failed:
                    is_transient = error["family"] in ("exhausted", "unavailable", "deadline")
                    assert is_transient or error["type"] == "predecessor_refused", error
                    self.counts[f"resent after {error['type']}"] += 1
                self.counts["messages"] += len(left) - len(failed)
                if left := [task for task, _ in failed]:
                    await asyncio.sleep(POLL_S)

    async def until_idle(self) -> None:
        """Returns when no task is live and no sequence is held."""
        # A redrive may turn a hold into a live task between two looks, and a failure the reverse.
        while True:
            before = next(self._ticks)
            is_busy = await self._has_live() or await self._held_heads() or await self._has_live()
            if not is_busy and next(self._ticks) == before + 1:
                break
            await asyncio.sleep(10 * POLL_S)
        ended = self._client.list(TaskFilter(statuses=[TaskStatus.CANCELLED]))
        self.counts["superseded"] = len([task async for task in ended if task.superseded_by])

    async def _has_live(self) -> bool:
        return bool([task async for task in self._client.list(LIVE)])

    async def _held_heads(self) -> list[int]:
        return [held.task_id for held in await self._client.held_sequences()]

    async def redrive_heads(self) -> None:
        """The operator: lets every held sequence go on with its head."""
        # A killed leader leaves open whether it took the call. The next listing shows it.
        transient = (errors.UnavailableError, errors.NotTerminalError, errors.QueueFullError)
        while True:
            for head in await self._held_heads():
                with suppress(*transient):
                    await self._client.redrive(head)
                    self.counts["heads redriven"] += 1
            await asyncio.sleep(4 * POLL_S)

    async def _until_share(self, share: float) -> None:
        due = share * self._plan.sequences * self._plan.messages
        while self.counts["messages"] < due:  # noqa: ASYNC110  # a counter notifies nobody
            await asyncio.sleep(POLL_S)

    async def kill_leaders(self, group: Group) -> None:
        """Kills the leader at even shares of the submits."""
        for kill in range(1, self._plan.kills + 1):
            await self._until_share(kill / (self._plan.kills + 1))
            leader = await group.leader()
            await leader.kill()
            self.counts["leaders killed"] += 1
            await group.another(leader)
            # Also those that the old leader had started, and the runner had not heard of yet.
            for run in self._open.values():
                run.spans_failover = True
            await leader.start()

    async def keep_working(self, language: str, command: Sequence[str]) -> None:
        """Runs one worker after another, each killed at a random share of the submits."""
        for share in [*sorted(self._rng.random() for _ in range(self._plan.deaths)), 2]:
            async with _started(command) as worker:
                worker.on_fact = self._observer(language, worker)
                options = {"endpoint": self._address, "slots": SLOTS}
                handler = {"act": "block", "ignore_stop": True}
                await worker.send("start_worker", {"options": options, "default_handler": handler})
                runs = self.counts[f"runs in {language}"]
                try:
                    await self._until_share(share)
                    while self.counts[f"runs in {language}"] == runs:  # noqa: ASYNC110
                        await asyncio.sleep(POLL_S)
                finally:
                    worker.on_fact = lambda _: None
                    for key in [key for key in self._open if key[0] == language]:
                        self._open.pop(key).ended = next(self._ticks)
            self.counts["workers killed"] += 1

    def _observer(self, language: str, worker: Participant) -> Callable[[Fact], None]:
        runs: dict[tuple[str, str, int], Run] = {}

        def finish(key: tuple[str, str, int], run: Run) -> None:
            if self._open.get(key) is run:
                del self._open[key]
                [run.act] = self._rng.choices(list(ACTS), list(ACTS.values()))
                run.ended = next(self._ticks)
                self.counts["handlers failed"] += run.act != "complete"
                worker.send("finish_attempt", {"task_id": key[1], "behaviour": {"act": run.act}})

        def observe(fact: Fact) -> None:
            key = (language, fact.get("task_id", ""), fact.get("attempt", 0))
            if fact["fact"] == "told_to_stop" and key in runs:
                runs[key].was_aborted = True
                self.counts["handlers aborted"] += 1
            elif fact["fact"] == "attempt_started":
                name, number = fact["key"].split("/")
                run = runs[key] = self._open[key] = Run(int(number), next(self._ticks))
                self.runs[self._streams[name]].append(run)
                self.counts[f"runs in {language}"] += 1
                lasts_s = self._rng.uniform(0, RUN_MAX_S)
                asyncio.get_running_loop().call_later(lasts_s, finish, key, run)

        return observe


def _task(stream: Stream, number: int) -> dict[str, Any]:
    return {
        "kind": "message",
        "payload": number,
        "key": f"{stream.name}/{number}",
        "sequence": stream.name,
        "hold_on_failure": True,
        "retry": {"max_attempts": 3, "initial_backoff": 0.02},
        **OPTIONS[stream.mode],
    }
