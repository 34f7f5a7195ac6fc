"""Sequences and columns against a real server."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import pytest

from cronoq import (
    App,
    Attempt,
    Client,
    Permanent,
    Priority,
    TaskFailedError,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    Worker,
)
from cronoq.errors import DependencyUnknownError, FieldConflictError, InvalidFieldError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cronoq.testing import TestServer

pytest_plugins = ["pytest_cronoq"]


@pytest.fixture(scope="session")
def cronoq_server_args(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Servers with a pool that is soon full."""
    config = tmp_path_factory.mktemp("config") / "cronoq.toml"
    config.write_text('[[pools]]\nname = "default"\nmax_pending = 20\n', encoding="utf-8")
    return ["--config", str(config)]


@pytest.fixture
async def client(cronoq_server: TestServer) -> AsyncIterator[Client]:
    """A client whose long lists take several requests."""
    async with Client(cronoq_server.endpoint, max_tasks_per_batch=50) as made:
        yield made


async def test_a_long_list_runs_in_order_through_a_full_pool(client: Client) -> None:
    """Whatever the priorities, and around a task that is refused."""
    rng, worker = random.Random(1), Worker(endpoint=client.options.endpoint, slots=8)
    seen: dict[str, list[int]] = {name: [] for name in "abc"}

    @worker.handler
    async def note(number: int, attempt: Attempt) -> None:
        seen[attempt.tags["sequence"]].append(number)

    names = rng.choices("abc", k=150)
    specs = [
        TaskSpec("note", n, sequence=s, tags={"sequence": s}, priority=rng.choice(list(Priority)))
        for n, s in enumerate(names)
    ]
    specs.insert(5, TaskSpec("note", sequence="a", max_delay=1))
    async with worker, asyncio.timeout(100):
        handles = await client.submit_many(specs)
        refused = handles.pop(5)
        await client.wait_many(handles)
    assert isinstance(refused, FieldConflictError)
    assert refused.details["field"].endswith("max_delay_s")
    assert seen == {name: [n for n, s in enumerate(names) if s == name] for name in "abc"}


async def test_handlers_see_their_own_entries_of_the_columns(client: Client) -> None:
    """The tasks are leased in one message."""
    worker, deadline = (
        Worker(endpoint=client.options.endpoint, slots=8),
        datetime(2100, 1, 1, tzinfo=UTC),
    )
    specs = [
        TaskSpec(
            "ab"[n % 2],
            key=str(n),
            priority=Priority(1 + n % 4),
            tags={str(tag): str(n) for tag in range(n % 3)},
            trace_context={"tracestate": f"n={n}"} if n % 2 else {},
            deadline_at=deadline + timedelta(n) if n > 3 else None,
        )
        for n in range(8)
    ]

    async def show(_payload: None, attempt: Attempt) -> bool:
        spec = specs[int(attempt.key)]
        return (spec.kind, spec.priority, spec.tags, spec.trace_context, spec.deadline_at) == (
            attempt.kind,
            attempt.priority,
            attempt.tags,
            attempt.trace_context,
            attempt.deadline,
        )

    worker.handler("a")(show)
    worker.handler("b")(show)
    handles = await client.submit_batch(specs)
    async with worker, asyncio.timeout(100):
        assert [await handle.result() for handle in handles] == [True] * 8


@pytest.mark.usefixtures("cronoq_server")
async def test_a_superseded_call_names_its_successor() -> None:
    """In its error, its result and its description."""
    app = App()

    @app.task(sequence="shop", supersede="waiting", delay=5, max_delay=60)
    async def reindex(version: int) -> int:
        return version

    async with app.running(), asyncio.timeout(100):
        first, second = await reindex.submit(1), await reindex.submit(2)
        with pytest.raises(TaskFailedError) as caught:
            await first.result()
        result, detail = await app.client.wait(first), await app.client.detail(first)
        assert caught.value.superseded_by == result.superseded_by == second.id
        assert (detail.task.superseded_by, detail.task.sequence) == (second.id, "shop")
        assert (detail.spec.supersede, detail.spec.max_delay) == ("waiting", 60)


async def test_a_failed_subtask_holds_its_sequence_until_it_is_released(client: Client) -> None:
    """The listings show the hold and who waits for it."""
    worker = Worker(endpoint=client.options.endpoint, slots=2)

    @worker.handler
    async def parent(_payload: None, attempt: Attempt) -> None:
        await attempt.subtask("step", False, sequence="s", hold_on_failure=True)

    @worker.handler
    async def step(succeeds: bool) -> None:
        if not succeeds:
            raise Permanent

    async with worker, asyncio.timeout(100):
        await (await client.submit("parent")).wait()
        behind = await client.submit("step", True, sequence="s")
        failed, waiting = await client.list(TaskFilter(sequence="s")).first()
        assert (waiting.id, waiting.status) == (behind.id, TaskStatus.BLOCKED)
        (held,) = await client.held_sequences()
        assert (held.sequence, held.task_id, held.waiting) == ("s", failed.id, 1)
        assert waiting.sequence_head == failed.id
        with pytest.raises(InvalidFieldError):
            await client.release_sequence("s", held_by=0)
        assert await client.release_sequence("s")
        await behind.result()
    assert not await client.release_sequence("s")


async def test_a_child_is_resent_with_a_parent_behind_a_refusal(client: Client) -> None:
    """So is a grandchild, but the child of a task that stays refused has no parent."""
    _, parent, child, grandchild, orphan = await client.submit_many(
        [
            TaskSpec("k", sequence="s", key="bad", max_delay=1),
            TaskSpec("k", sequence="s", key="parent"),
            TaskSpec("k", key="child", deps=["parent"]),
            TaskSpec("k", deps=["child"]),
            TaskSpec("k", deps=["parent", "bad"]),
        ]
    )
    assert parent.id < child.id < grandchild.id
    assert isinstance(orphan, DependencyUnknownError)


async def test_a_child_waits_with_a_sequenced_parent_for_room(client: Client) -> None:
    """The parent is the first task that the pool refuses."""
    worker = Worker(endpoint=client.options.endpoint)

    @worker.handler
    async def k() -> None:
        pass

    family = [TaskSpec("k", sequence="s", key="parent"), TaskSpec("k", deps=["parent"])]
    async with worker:
        *_, parent, child = await client.submit_many([TaskSpec("k")] * 20 + family)
    assert parent.id < child.id


@pytest.mark.parametrize("sequence", ["", "s"])
async def test_a_child_waits_with_unsequenced_parents(client: Client, sequence: str) -> None:
    """Also if it was refused for its own sequence, and if the parents take several resends."""
    worker = Worker(endpoint=client.options.endpoint)

    @worker.handler
    async def k() -> None:
        pass

    keys = [f"parent-{n}" for n in range(60)]
    tasks = [TaskSpec("k", key=key) for key in keys]
    tasks += [TaskSpec("k", sequence=sequence), TaskSpec("k", sequence=sequence, deps=keys)]
    async with worker, Client(client.options.endpoint) as unsplit:
        *parents, _, child = await unsplit.submit_many(tasks)
    assert max(parent.id for parent in parents) < child.id
