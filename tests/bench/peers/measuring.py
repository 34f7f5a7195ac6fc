"""Runs one system under a closed load: the client submits as fast as the worker finishes.

The worker reports its own progress, so that no system pays for counting its backlog. Only at the
end of a run is the store asked whether every task has succeeded.
"""

from __future__ import annotations

import contextlib
import select
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from tests.bench.peers import brokers
from tests.bench.peers.processes import Channel, PeerFailed, started
from tests.bench.peers.registry import Row, System
from tests.processes import tree_cpu_seconds, tree_memory_mb

CHUNK = 1000
"""Tasks in one bulk call."""

CALLS = 2
"""Bulk calls under way at once."""

BACKLOG = 5000
"""The most tasks that are submitted and not yet run."""

STUCK_S = 120.0
POLL_S = 0.005
QUIET_S = 0.25
QUIET_TRIES = 80


class Sample(NamedTuple):
    """The counters at one instant; `cpu_s` is by process."""

    at_s: float
    done: int
    busy_s: float
    cpu_s: dict[str, float]

    def since(self, earlier: Sample) -> dict[str, Any]:
        """The rate between two samples, and the CPU time per task."""
        tasks, seconds = self.done - earlier.done, self.at_s - earlier.at_s
        cpu = {name: (spent - earlier.cpu_s[name]) / tasks for name, spent in self.cpu_s.items()}
        return {
            "tasks": tasks,
            "seconds": round(seconds, 3),
            "tasks_per_s": round(tasks / seconds),
            "busy_handlers": round((self.busy_s - earlier.busy_s) / seconds, 3),
            "cpu_us": {name: round(1e6 * spent, 1) for name, spent in cpu.items()},
        }


class Running:
    """A system that is up.

    Attributes:
        version: As its client reports it.
        pids: The root of each part: `client`, `worker`, and `database` or `server` or both.
    """

    def __init__(self, client: Channel, pids: dict[str, int], row: Row) -> None:
        self.pids = {**pids, "client": client.pid}
        self._client = client
        self._channels = [client]
        self._row = row
        self._submitted = self._done = self._busy_ns = self._calls = 0
        self._answer: dict[str, Any] = {}
        self._starts_ms: list[float] = []
        self.version: str = self._ask("prepare")["version"]

    def add_worker(self, worker: Channel) -> None:
        """Begins to read a worker's reports."""
        self.pids["worker"] = worker.pid
        self._channels.append(worker)

    def _receive(self) -> None:
        """Waits for the next answer or report."""
        ready = select.select(self._channels, [], [], STUCK_S)[0]
        if not ready:
            raise PeerFailed(f"stuck after {self._done} of {self._submitted} tasks")
        for channel in ready:
            for message in channel.receive():
                if channel is self._client:
                    self._calls -= 1
                    self._answer = message
                elif "start_ns" in message:
                    self._starts_ms.append(message["start_ns"] / 1e6)
                else:
                    self._done, self._busy_ns = message["done"], message["busy_ns"]
                    if message["peak"] > self._row.handlers:
                        raise PeerFailed(f"{message['peak']} handlers ran at once")

    def _send(self, request: str, count: int = 0) -> None:
        self._calls += 1
        self._submitted += count
        self._client.send(do=request, count=count)

    def _ask(self, request: str, count: int = 0) -> dict[str, Any]:
        self._send(request, count)
        while self._calls:
            self._receive()
        return self._answer

    def submit(self, count: int) -> None:
        """Submits tasks in one call."""
        self._ask("submit", count)

    def settle(self) -> None:
        """Returns when the store holds the success of every task, and each has run once."""
        while self._calls or self._done < self._submitted:
            self._receive()
        deadline = time.monotonic() + STUCK_S
        while left := self._ask("left")["left"]:
            if time.monotonic() > deadline:
                raise PeerFailed(f"{left} tasks have not succeeded")
            time.sleep(POLL_S)
        if self._done != self._submitted:
            raise PeerFailed(f"{self._done} handlers ran for {self._submitted} tasks")

    def sample(self) -> Sample:
        """The counters now."""
        at_s = time.perf_counter()
        cpu = {name: tree_cpu_seconds(pid) for name, pid in self.pids.items()}
        return Sample(at_s, self._done, self._busy_ns / 1e9, cpu)

    def _load(self, wanted: Callable[[], int], on_progress: Callable[[], None]) -> None:
        """Keeps the backlog full while more tasks are wanted, and then lets it drain."""
        while True:
            while self._calls < CALLS and self._submitted - self._done <= BACKLOG - CHUNK:
                if (count := min(CHUNK, wanted())) <= 0:
                    break
                self._send("submit", count)
            if not self._calls and self._done >= self._submitted:
                return self.settle()
            self._receive()
            on_progress()

    def run_for(self, seconds: float) -> dict[str, Any]:
        """Runs tasks for at least this long, from the first submit to the last stored success."""
        first = self.sample()

        def wanted() -> int:
            # Stops early by the time that the backlog will take, which is long for a slow system.
            elapsed, done = time.perf_counter() - first.at_s, self._done - first.done
            return CHUNK * (not done or elapsed * (self._submitted - first.done) / done < seconds)

        self._load(wanted, lambda: None)
        return self.sample().since(first)

    def run_tasks(self, count: int, parts: int = 1) -> Iterator[dict[str, Any]]:
        """Runs this many tasks without a pause, and returns the figures of each part."""
        samples, last = [self.sample()], self._submitted + count

        def end_part() -> None:
            # On a busy machine, one report of progress can cover several parts.
            if (sample := self.sample()).done > samples[-1].done:
                samples.append(sample)

        def on_progress() -> None:
            if count * len(samples) / parts <= self._done - samples[0].done < count:
                end_part()

        self._load(lambda: last - self._submitted, on_progress)
        end_part()
        return map(Sample.since, samples[1:], samples, strict=False)

    def starts_ms(self, count: int) -> list[float]:
        """Submits one task at a time; returns how long each took to start, in ascending order."""
        self._starts_ms.clear()
        for number in range(count):
            self._ask("probe", 1)
            while len(self._starts_ms) <= number:
                self._receive()
            time.sleep(POLL_S)
        self.settle()
        return sorted(self._starts_ms)

    def memory_mb(self) -> float:
        """The memory of all its processes but the client."""
        return tree_memory_mb(*(pid for name, pid in self.pids.items() if name != "client"))

    def wait_until_quiet(self) -> None:
        """Lets the work of starting end, such as loading recently ended tasks."""
        for _ in range(QUIET_TRIES):
            before = tree_cpu_seconds(*self.pids.values())
            time.sleep(QUIET_S)
            if tree_cpu_seconds(*self.pids.values()) - before < QUIET_S / 5:
                return


@contextlib.contextmanager
def running(system: System, row: Row, folder: Path) -> Iterator[Running]:
    """Starts a system on the data in a folder, and warms it up with one call's tasks."""
    with contextlib.ExitStack() as stack:
        places = stack.enter_context(brokers.running(system, folder))
        env = {
            **system.env,
            "PEER_URL": list(places.values())[-1].url,
            "PEER_HANDLERS": str(row.handlers),
            "PEER_WAIT_MS": str(row.wait_ms),
        }

        def start(role: str) -> Channel:
            log, command = folder / f"{role}.log", (*system.program, role)
            return Channel(stack.enter_context(started(command, log, env, has_pipes=True)), log)

        up = Running(start("client"), {name: place.pid for name, place in places.items()}, row)
        up.submit(CHUNK)
        if system.store == "postgres" and not system.server:
            # With the statistics of an empty queue, a peer's plans could scan it for each task.
            brokers.psql(places["database"].url, "ANALYZE")
        up.add_worker(start("worker"))
        up.settle()
        up.wait_until_quiet()
        yield up


@contextlib.contextmanager
def new_folder() -> Iterator[Path]:
    """A temporary folder for a system's data and logs."""
    with tempfile.TemporaryDirectory(prefix="cronoq-bench-") as name:
        yield Path(name)
