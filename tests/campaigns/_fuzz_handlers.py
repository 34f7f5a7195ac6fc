"""Fuzzes column submits, sequences and the reports of steps, with tasks and leases that exist.

Random requests are nearly all refused at the door. These are valid but for one field, so they reach
the engine and the store. A worker answers each lease with them, and an operator interferes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter, deque
from collections.abc import AsyncIterator
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2, task_pb2, tasks_pb2, workers_pb2
from cronoq_server._proto.admin_pb2_grpc import AdminStub
from cronoq_server._proto.tasks_pb2_grpc import TasksStub
from cronoq_server._proto.workers_pb2_grpc import WorkersStub
from tests.campaigns._fuzz_requests import WRITTEN_TOO_LATE, Requests
from tests.campaigns._http_cases import Findings

M = TypeVar("M", bound=Message)

POOL = "steps"
PROTOCOL = 8
MUTATION_RATE = 0.35
NAMES = ("a", "b", "c", "d", "e", "f")
"""Of steps, waits and signals; few, so that they collide."""
SEQUENCES = 6
CLEAR_EVERY = 400
"""Cases between two clearings of the pool, where tasks pile up behind endless waits."""
EXTRA_CASES_MAX = 20_000
"""Ends a run in which no lease ever has a journal, which its caller then reports."""
HEARTBEAT_S = 0.1
TIMEOUT_S = 30.0
FORBIDDEN = (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN, grpc.StatusCode.DEADLINE_EXCEEDED)


async def cancel_all(channel: grpc.aio.Channel, *pools: str) -> None:
    """Cancels the tasks of these pools, or of all."""
    request = tasks_pb2.BulkRequest(
        filter=tasks_pb2.TaskFilter(pools=pools), action=tasks_pb2.BULK_ACTION_CANCEL, force=True
    )
    while after := (await TasksStub(channel).Bulk(request)).next_after:
        request.after = after


async def _sent(queue: asyncio.Queue[workers_pb2.WorkerMessage]) -> AsyncIterator[Message]:
    """The messages of a queue, and heartbeats in its pauses: a silent worker gets no work."""
    while True:
        try:
            message = await asyncio.wait_for(queue.get(), HEARTBEAT_S)
        except TimeoutError:
            message = workers_pb2.WorkerMessage(heartbeats=workers_pb2.Heartbeats())
        yield message


class Fuzzer:
    """Counts as `used` what proves that the features were reached."""

    def __init__(self, channel: grpc.aio.Channel, seed: int, *, corrupts: bool) -> None:
        self.findings = Findings()
        self.used: Counter[str] = Counter()
        self._channel = channel
        self._tasks: Any = TasksStub(channel)
        self._admin: Any = AdminStub(channel)
        self._workers: Any = WorkersStub(channel)
        self._rng = random.Random(seed)
        self._requests = Requests(self._rng)
        self._rate = MUTATION_RATE if corrupts else 0.0
        self._keys = (f"{seed}-{corrupts}-{number}" for number in itertools.count())
        self._payloads: dict[str, bytes] = {}
        self._ids: deque[int] = deque([1], maxlen=30)

    async def run(self, cases: int) -> None:
        """Makes about so many calls and reports, and goes on until a lease has had a journal."""
        working = asyncio.create_task(self._work())

        def is_over() -> bool:
            has_enough = self.findings.ends.total() >= cases and self.used["journals"] > 0
            return has_enough or working.done()

        try:
            for end in range(CLEAR_EVERY, cases + EXTRA_CASES_MAX, CLEAR_EVERY):
                while self.findings.ends.total() < end and not is_over():
                    await (self._submit() if self._rng.random() < 0.4 else self._operate())
                await cancel_all(self._channel, POOL)
                if is_over():
                    break
        finally:
            working.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await working

    def _mutated(self, message: M) -> M:
        while self._rng.random() < self._rate:
            self._requests.mutate(message)
        return message

    async def _call(self, method: Any, request: Message) -> Any:
        try:
            response = await method(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            self._failed(error, request)
            return None
        self.findings.ends["OK"] += 1
        return response

    def _failed(self, error: grpc.aio.AioRpcError, request: object) -> None:
        self.findings.ends[error.code().name] += 1
        if error.code() in FORBIDDEN and error.details() != WRITTEN_TOO_LATE:
            self.findings.faults.append(f"{error.code().name} {error.details()}: {request!r:.300}")

    def _spec(self) -> task_pb2.TaskSpec:
        rng = self._rng
        spec = task_pb2.TaskSpec(pool=POOL, payload=rng.randbytes(rng.choice((8, 3000))))
        spec.retry.initial_backoff_s = 0.001
        if rng.random() < 0.4:
            spec.sequence = f"s{rng.randrange(SEQUENCES)}"
            spec.supersede = rng.choice(task_pb2.Supersede.values())
            spec.hold_on_failure = rng.random() < 0.3
            if spec.supersede and rng.random() < 0.3:
                spec.delay_s, spec.max_delay_s = 0.01, 0.05
        return spec

    async def _submit(self) -> None:
        rng, count = self._rng, self._rng.choice((1, 1, 2, 4))
        keys = list(itertools.islice(self._keys, count))
        payloads = [rng.randbytes(rng.choice((1, 1025, 70_000))) for _ in keys]
        specs = [self._spec() for _ in keys[:2]]
        indexes = [rng.randrange(len(specs)) for _ in keys]
        for spec in specs:
            spec.payload = b""
        request: Any = tasks_pb2.SubmitTasksRequest(
            templates=specs,
            template_indexes=indexes,
            payloads=payloads,
            keys=keys,
            mode=rng.choice((tasks_pb2.SUBMIT_MODE_MANY, tasks_pb2.SUBMIT_MODE_BATCH)),
            sequences=[rng.choice(("", "", f"s{rng.randrange(SEQUENCES)}")) for _ in keys],
            delays_s=[rng.choice((0, 0.01)) for _ in keys],
            tags=task_pb2.MapColumn(counts=[1] * count, names=["n"] * count, values=keys),
        )
        method = self._tasks.SubmitTasks
        if rng.random() < 0.2:
            method = self._tasks.SubmitColumns
            request = tasks_pb2.SubmitColumnsRequest(
                specs=specs, spec_indexes=indexes, payloads=payloads, keys=keys
            )
        if (self._mutated(request).keys, request.payloads) == (keys, payloads):
            self._payloads.update(zip(keys, payloads, strict=True))
        if response := await self._call(method, request):
            self._ids.extend(filter(None, response.ids))

    async def _operate(self) -> None:
        rng, tasks = self._rng, self._tasks
        task, name = task_pb2.TaskRef(id=rng.choice(self._ids)), rng.choice(NAMES)
        sequence = f"s{rng.randrange(SEQUENCES)}"
        release = admin_pb2.ReleaseSequenceRequest(pool=POOL, sequence=sequence)
        method, request = rng.choice(
            (
                (tasks.Signal, tasks_pb2.SignalRequest(task=task, name=name, payload=b"1")),
                (tasks.Signal, tasks_pb2.SignalRequest(task=task, name=name, id=name)),
                (tasks.Cancel, tasks_pb2.CancelRequest(task=task)),
                (tasks.Redrive, tasks_pb2.RedriveRequest(task=task)),
                (tasks.Redrive, tasks_pb2.RedriveRequest(task=task, from_entry=name)),
                (tasks.Retry, tasks_pb2.RetryRequest(task=task)),
                (tasks.Delete, tasks_pb2.DeleteRequest(task=task)),
                (tasks.Describe, tasks_pb2.GetRequest(task=task)),
                (tasks.ListTasks, tasks_pb2.ListTasksRequest(sequence=sequence, limit=10)),
                (self._admin.ListHeldSequences, admin_pb2.PageRequest()),
                (self._admin.ReleaseSequence, release),
            )
        )
        response = await self._call(method, self._mutated(request))
        if isinstance(response, tasks_pb2.ListTasksResponse) and request.sequence:
            self.used["sequenced"] += len(response.tasks)

    async def _work(self) -> None:
        """Opens one stream after another, since the server may end one for a wrong message."""
        while True:
            outgoing: asyncio.Queue[workers_pb2.WorkerMessage] = asyncio.Queue()
            register = workers_pb2.Register(pool=POOL, slots=1000, protocol_version=PROTOCOL)
            outgoing.put_nowait(workers_pb2.WorkerMessage(register=register))
            numbers = itertools.count(1)

            stream = self._workers.Work(_sent(outgoing))
            try:
                async for message in stream:
                    for lease in message.leases.leases:
                        reports = workers_pb2.Reports(number=next(numbers))
                        reports.reports.extend(map(self._mutated, self._reports(lease)))
                        self.findings.ends["report"] += len(reports.reports)
                        outgoing.put_nowait(workers_pb2.WorkerMessage(reports=reports))
            except grpc.aio.AioRpcError as error:
                self._failed(error, "a worker's stream")
            finally:
                stream.cancel()

    def _reports(self, lease: workers_pb2.Lease) -> list[workers_pb2.Report]:
        """Some records of steps, and an end of the attempt."""
        rng, pb = self._rng, workers_pb2
        self._ids.append(lease.task_id)
        self.used["journals"] += bool(lease.journal)
        if not lease.generation and self._payloads.get(lease.key, lease.payload) != lease.payload:
            self.findings.faults.append(f"task {lease.key} was leased with another payload")
        records = [self._record(lease.lease) for _ in range(rng.randrange(3))]
        waits = [self._wait() for _ in range(rng.choice((0, 1, 1, 1, 3)))]
        first = rng.choice(("", "", rng.choice(NAMES)))
        suspend = pb.Report(suspend=pb.Suspend(lease=lease.lease, waits=waits, first=first))
        fail = pb.Fail(lease=lease.lease, permanent=rng.random() < 0.5, place=rng.choice(NAMES))
        fail.unhandled_steps.extend(rng.sample(NAMES, rng.randrange(2)))
        ends = (
            *(suspend, suspend, pb.Report(fail=fail)),
            *[pb.Report(complete=pb.Complete(lease=lease.lease, output=b"1"))] * 3,
            pb.Report(restart=pb.Restart(lease=lease.lease, payload=rng.randbytes(3000))),
        )
        return [*(pb.Report(record=record) for record in records), rng.choice(ends)]

    def _name(self) -> str:
        return self._rng.choice(NAMES) if self._rng.random() < 0.3 else next(self._keys)

    def _record(self, lease: int) -> workers_pb2.StepRecord:
        forms: tuple[dict[str, Any], ...] = (
            {"output": b"1", "duration_s": 0.1},
            {"output": bytes(5000)},
            {"failure": "no", "error_type": "Error"},
            {"failure": "no", "tries": 1, "will_retry": True},
            {"compensation": self._spec()},
        )
        return workers_pb2.StepRecord(lease=lease, name=self._name(), **self._rng.choice(forms))

    def _wait(self) -> workers_pb2.JournalWait:
        forms: tuple[dict[str, Any], ...] = (
            {"limit_s": 0.01},
            {"signal": self._rng.choice(NAMES), "limit_s": 0.1},
            {"subtask": self._spec()},
        )
        return workers_pb2.JournalWait(name=self._name(), **self._rng.choice(forms))
