"""A transform's passing error costs a workflow an attempt, and no entry."""

import itertools
from types import SimpleNamespace

import pytest

from cronoq import Attempt, JsonCodec, PayloadError, Retryable, TaskStatus, TransformingCodec
from cronoq.testing import run_handler, run_task


@pytest.mark.parametrize("error", [ConnectionError, PayloadError, ValueError])
@pytest.mark.parametrize(("value", "read"), [(b"1", 1), (b"2", 0)])
async def test_only_unreadable_bytes_fail_the_task(error, value, read):
    """At a step's replay, and at a signal."""
    reads = itertools.count()

    def unwrap(payload):
        if payload == value and next(reads) == read:
            raise error("no key")
        return payload

    async def handler(attempt: Attempt):
        return await attempt.receive("two") + await attempt.step("one", lambda: 1)

    codec = TransformingCodec(JsonCodec(), [SimpleNamespace(name="k", wrap=bytes, unwrap=unwrap)])
    run = await run_task(handler, signals={"two": 2}, codec=codec, max_attempts=2)
    assert run.status == (TaskStatus.SUCCEEDED if error is ConnectionError else TaskStatus.FAILED)


@pytest.mark.parametrize("error", [ConnectionError, Retryable, PayloadError, ValueError])
@pytest.mark.parametrize(
    "place", ["payload", "subtask", "bytes", "compensation", "restart", "step"]
)
async def test_an_outage_is_retried_where_no_effect_would_repeat(error, place):
    """A new step's result is the exception."""

    def fail_at(name):
        def transform(payload):
            if payload == f'"{name}"'.encode():
                raise error("no key")
            return payload

        return transform

    async def handler(_: str, attempt: Attempt):
        if place == "subtask":
            await attempt.subtask("sub", "new")
        elif place == "bytes":
            await attempt.subtask("sub", b'"new"', content_type="application/json")
        elif place == "compensation":
            await attempt.compensate("undo", "sub", "new")
        elif place == "restart":
            await attempt.restart("new")
        await attempt.step("step", lambda: "new")

    vault = SimpleNamespace(name="k", wrap=fail_at("new"), unwrap=fail_at("payload"))
    outcome = await run_handler(handler, place, codec=TransformingCodec(JsonCodec(), [vault]))
    assert "no key" in outcome.failure
    assert outcome.is_permanent is (place == "step" or error in (PayloadError, ValueError))
