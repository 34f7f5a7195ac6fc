"""A caller's mistake is refused by name or does what was meant, and harms nobody else."""

import asyncio
import math
import pickle
import threading
from datetime import date, timedelta
from unittest import mock

import grpc
import msgspec
import pytest
from scripted_server import PATIENCE_S, Refusal, result

from cronoq import (
    Attempt,
    BulkAction,
    Client,
    Cron,
    CronoqError,
    Fold,
    JsonCodec,
    ParentResult,
    RetryPolicy,
    ScheduleSpec,
    Step,
    TaskFailedError,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    Worker,
)
from cronoq._proto import tasks_pb2
from cronoq.errors import InvalidFieldError, TooLargeError, UnsupportedError
from cronoq.testing import run_handler, run_handler_blocking


class FaultyCodec(JsonCodec):
    """A user's codec with a bug."""

    def encode(self, value):
        """Raises something other than PayloadError."""
        if value == "bad":
            raise KeyError(value)
        return super().encode(value)


@pytest.fixture
async def client(server):
    """A task's payload becomes its id, and it succeeds at once."""

    async def submit_many(request):
        outcomes = [{"response": {"id": int(task.payload or 99)}} for task in request.tasks]
        return tasks_pb2.SubmitManyResponse(outcomes=outcomes)

    async def wait_many(request):
        yield tasks_pb2.TaskResults(results=map(result, request.ids))

    server.on("SubmitMany", submit_many)
    server.on("WaitMany", wait_many)
    async with Client(server.endpoint, codec=FaultyCodec(), deadline=PATIENCE_S) as made:
        yield made


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("retry", 3),
        ("not_before", date(2030, 1, 1)),
        ("deps", [None]),
        pytest.param("delay", 10**400, id="delay"),
        ("payload", "bad"),
        ("timeout", 0),
        ("tags", {"n": 5}),
        ("key", "\ud800"),
        ("pool", ["a"]),
    ],
)
async def test_a_bad_spec_fails_alone_and_by_name(server, client, field, value):
    """It is not sent, and its neighbours get their own handles."""
    specs = [TaskSpec("k", 1), TaskSpec("k", **{field: value}), TaskSpec("k", 2)]
    together = await asyncio.gather(*map(client.submit, specs), return_exceptions=True)
    for first, error, last in (together, await client.submit_many(specs)):
        assert (first.id, last.id) == (1, 2)
        assert isinstance(error, CronoqError)
        assert f"{field}: " in str(error)
    assert [len(request.tasks) for request in server.requests("SubmitMany")] == [2, 2]


async def test_what_is_no_spec_fails_alone(client):
    """The other elements of submit_many are admitted."""
    error, handle = await client.submit_many([{"kind": "k"}, TaskSpec("k", 1)])
    assert (type(error), handle.id) == (InvalidFieldError, 1)


async def test_a_deadline_may_be_infinite_but_not_nan(client):
    """The deadline of a shared request is made from those of its callers."""
    assert (await client.submit("k", 1, call_deadline=math.inf)).id == 1
    with pytest.raises(ValueError, match="call_deadline"):
        await client.submit("k", 1, call_deadline=math.nan)


async def test_logs_are_read_with_an_infinite_deadline(server):
    """Uncapped, gRPC treats it as expired."""

    async def read_feed(_request):
        return tasks_pb2.FeedPart(task_id=1)

    server.on("ReadFeed", read_feed)
    async with Client(server.endpoint, deadline=math.inf) as client:
        assert [line async for line in client.logs(1)] == []


@pytest.mark.parametrize("in_step", [False, True])
async def test_a_wait_for_cancellation_may_exceed_the_limit_of_locks(in_step):
    """A timeout above `threading.TIMEOUT_MAX` would raise OverflowError."""

    def handler(attempt: Attempt):
        if in_step:
            return attempt.step_blocking(Step("a", timeout=timedelta.max), wait, attempt, None)
        return wait(attempt, math.inf)

    def wait(attempt, timeout):
        with mock.patch.object(threading.Event, "wait", free_lock_wait):
            return attempt.wait_cancelled(timeout)

    def free_lock_wait(event, timeout=None, real_wait=threading.Event.wait):
        if timeout is None or timeout < 86_400:
            return real_wait(event, timeout)
        return threading.Lock().acquire(timeout=timeout)

    assert (await run_handler(handler)).value() is True


@pytest.mark.parametrize("target", [0, -1, 2**64, None, 1.5])
async def test_a_bad_wait_fails_alone(client, target):
    """The wait beside it, for a handle, gets its result."""
    handle = await client.submit("k", 1)
    waits = [client.result(each, timeout=PATIENCE_S) for each in (target, handle)]
    error, output = await asyncio.gather(*waits, return_exceptions=True)
    assert (type(error), output) == (InvalidFieldError, "done")


async def test_options_beside_a_spec_count_and_a_string_is_one_key(server, client):
    """Neither is dropped or taken apart."""
    await client.submit(TaskSpec("k", 1), deps="build")
    assert [dep.target.key for dep in server.requests("SubmitMany")[0].tasks[0].deps] == ["build"]


@pytest.mark.parametrize(("jitter", "sent"), [(None, (True, True)), (False, (False, False))])
async def test_jitter_is_the_pools_unless_given(server, client, jitter, sent):
    """Older servers still read the plain flag."""
    await client.submit("k", 1, retry=RetryPolicy(jitter=jitter))
    retry = server.requests("SubmitMany")[0].tasks[0].retry
    assert (retry.jitter, retry.inherit_jitter) == sent


async def test_a_request_over_the_servers_size_is_split_or_too_large(server, client):
    """Independent tasks go one by one; an atomic batch is refused."""

    async def refuse(_request):
        raise Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "Received message larger than max")

    async def submit(request):
        return tasks_pb2.SubmitResponse(id=int(request.task.payload))

    server.on("SubmitMany", refuse)
    server.on("SubmitBatch", refuse)
    server.on("Submit", submit)
    specs = [TaskSpec("k", 1), TaskSpec("k", 2)]
    assert [handle.id for handle in await client.submit_many(specs)] == [1, 2]
    with pytest.raises(TooLargeError):
        await client.submit_batch(specs)


async def test_bulk_goes_through_all_pages(server, client):
    """The counts are summed."""

    async def bulk(request):
        return tasks_pb2.BulkResponse(matched=3, changed=2, next_after=(request.after + 1) % 3)

    server.on("Bulk", bulk)
    outcome = await client.bulk(BulkAction.CANCEL, TaskFilter(pools="mail"))
    assert (outcome.matched, outcome.changed, outcome.next_after) == (9, 6, 0)
    assert server.requests("Bulk")[0].filter.pools == ["mail"]


async def test_bulk_changes_warn_of_an_empty_list(server, client, caplog):
    """It selects all tasks, where its caller may mean none."""

    async def page(_request):
        return tasks_pb2.BulkResponse()

    for method in ("Bulk", "RedriveMany", "RescheduleMany"):
        server.on(method, page)
    await client.bulk(BulkAction.DELETE, TaskFilter(pools=["mail"], keys=[]))
    await client.redrive_many(TaskFilter(tenants=set()))
    await client.reschedule_many(TaskFilter(kinds=iter([])))
    for sequence in ("", None):  # Programs of 0.5 may pass either; the first is the default.
        await client.bulk(BulkAction.DELETE, TaskFilter(pools=["mail"], sequence=sequence))
    warned = [record.args for record in caplog.records if "is empty" in record.message]
    assert warned == [("keys",), ("tenants",), ("kinds",), ("sequence",)]


@pytest.mark.parametrize("field", ["keys", "tenants"])
async def test_a_bulk_reschedule_refuses_an_empty_list(client, field):
    """It would run every delayed task now."""
    with pytest.raises(InvalidFieldError) as refusal:
        await client.reschedule_many(TaskFilter(**{field: []}))
    assert refusal.value.details["field"] == f"filter.{field}"


def test_a_filter_has_plain_defaults():
    """Serializers such as PyYAML's `safe_dump` refuse subclasses of the built-in types."""
    defaults = msgspec.structs.asdict(TaskFilter()).values()
    assert {type(value).__module__ for value in defaults} == {"builtins"}


async def test_every_event_has_a_cursor_that_skips_nothing(server, client):
    """Even if the server sends only one per message."""

    async def watch(_request):
        yield tasks_pb2.StatusEvents(cursor=b"before")
        yield tasks_pb2.StatusEvents(events=[{"id": 1, "status": 6}] * 2, cursor=b"after")

    server.on("WatchBatches", watch)
    events = client.watch()
    assert [(await anext(events)).cursor for _ in range(2)] == [b"before", b"after"]
    await events.aclose()


@pytest.mark.parametrize(
    ("made", "option", "value"),
    [
        (Worker, "slots", 1 << 32),
        (Worker, "labels", {"gpu": 1}),
        (Worker, "name", "\udc80"),
        (Worker, "drain_timeout", math.nan),
        (Client, "deadline", math.nan),
        (Client, "tls", True),
    ],
)
def test_a_bad_option_is_refused_by_name(made, option, value):
    """At construction, not at the first connection."""
    with pytest.raises(ValueError, match=f"^{option}: "):
        made(**{option: value})


def test_a_failures_status_equals_the_enum_and_the_word():
    """Also after a trip to another process."""
    error = pickle.loads(pickle.dumps(TaskFailedError(1, "failed", "why")))
    assert error.status == TaskStatus.FAILED
    assert error.status == "failed"
    assert [other for other in TaskStatus if error.status != other] == [
        other for other in TaskStatus if other is not TaskStatus.FAILED
    ]


def test_a_failure_names_its_causes():
    """Members of exception groups included."""

    def handler():
        raise RuntimeError("upload") from ExceptionGroup("parts", [OSError("disk full")])

    failure = run_handler_blocking(handler).failure
    assert failure.startswith("RuntimeError: upload; caused by ")
    assert failure.endswith("OSError: disk full")


def test_a_join_sees_which_parent_failed():
    """A failed parent has no output to decode."""

    def join(attempt):
        parents = [attempt.parent_result_blocking(parent, int) for parent in attempt.parents]
        return [[parent.status.name, parent.output] for parent in parents]

    outcome = run_handler_blocking(join, outputs={1: 5, 2: ParentResult(TaskStatus.FAILED)})
    assert outcome.value() == [["SUCCEEDED", 5], ["FAILED", None]]


async def test_the_output_of_a_failed_parent_names_its_status():
    """The error does not blame the child's payload, and an optional type still gets None."""

    async def join(attempt):
        assert await attempt.output(2, int | None) is None
        await attempt.output(2, int)

    outcome = await run_handler(join, outputs={2: ParentResult(TaskStatus.FAILED)})
    assert "PayloadError: parent 2 ended as failed" in outcome.failure


async def test_run_handler_takes_a_sync_handler_too():
    """As a worker does."""
    assert (await run_handler(lambda number: number + 1, 1)).value() == 2


async def test_a_server_without_search_neither_lists_nor_changes_everything(server):
    """It would ignore the new conditions."""

    async def list_all(_):
        return tasks_pb2.ListTasksResponse()

    server.on("ListTasks", list_all)

    async def bulk(_):
        return tasks_pb2.BulkResponse()

    server.on("Bulk", bulk)
    async with Client(server.endpoint) as client:
        with pytest.raises(UnsupportedError):
            await client.list(TaskFilter(text="invoice")).first()
        await client.bulk(BulkAction.CANCEL, TaskFilter(text="invoice"))
    (request,) = server.requests("Bulk")
    assert (request.action, request.search_action) == (0, BulkAction.CANCEL)


@pytest.mark.parametrize("field", ["tags", "labels", "trace_context"])
async def test_the_refusal_of_a_lazy_value_names_its_key(client, field):
    """It is not evaluated for the message."""

    class Lazy:
        def __repr__(self):
            raise AssertionError("evaluated")

    given = {"region": "eu", "title": Lazy()}
    with pytest.raises(InvalidFieldError, match=rf"{field}: .* 'title' has .*Lazy"):
        await client.submit("a", **{field: given})
    with pytest.raises(InvalidFieldError, match=rf"{field}: .* a key has .*Lazy"):
        await client.submit("a", **{field: {Lazy(): "eu"}})
    with pytest.raises(InvalidFieldError, match="'title'"):
        await client.bulk(BulkAction.DELETE, TaskFilter(tags=given))


async def test_names_of_two_letters_are_no_pairs(client):
    """A list of tags or labels is refused whatever their lengths; real pairs are taken."""
    for field in ("tags", "labels"):
        with pytest.raises(InvalidFieldError, match=field):
            await client.submit("a", **{field: ["eu"]})
        await client.submit("a", **{field: [("region", "eu")]})
    with pytest.raises(InvalidFieldError, match="tags"):
        await client.bulk(BulkAction.DELETE, TaskFilter(tags=["eu"]))
    with pytest.raises(ValueError, match="mapping"):
        Worker(labels=["eu"])


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("form", ["none", "raising", "async_end", "async_hook"])
async def test_a_hook_does_not_fail_a_submit_that_is_stored(server, caplog, form):
    """The caller would submit again. Async hooks run, and `close` waits for them."""

    def fail(_error):
        raise OSError("offline")

    async def fail_later(error):
        fail(error)

    async def begin(submission):
        submission.trace_context = {}
        return fail_later

    ends = {"none": None, "raising": fail, "async_end": fail_later}
    hook = begin if form == "async_hook" else lambda _: ends[form]
    async with Client(server.endpoint, on_submit=hook) as client:
        assert (await client.submit("k", 7)).id == 7
    assert ("offline" in caplog.text) == (form != "none")
    assert ("trace_context" in caplog.text) == (form == "async_hook")


async def test_a_hook_may_replace_the_error_of_a_submit(server):
    """The submit raises either way."""

    def translate(error):
        raise LookupError from error

    async with Client(server.endpoint, on_submit=lambda _: translate) as client:
        with pytest.raises(LookupError):
            await client.submit("k", retry=3)


@pytest.mark.parametrize(("fold", "warnings"), [(1, 1), (0, 0), (Fold.FIRST, 0)])
async def test_a_plain_fold_of_one_gets_a_warning(client, caplog, fold, warnings):
    """It stays the first of two times, although `datetime` means the second."""
    spec = ScheduleSpec(name="s", cron="0 2 * * *", template=TaskSpec("k"), fold=fold)
    assert client._schedule_request(spec).fold == fold
    assert caplog.text.count("Fold.LAST") == warnings
    declared = Cron(cron=spec.cron, fold=fold)
    assert caplog.text.count("Fold.LAST") == 2 * warnings
    assert declared.fold == fold
