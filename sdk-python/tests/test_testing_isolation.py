"""What the testing helpers share with the test around them, and what they must not."""

import asyncio
import signal

import pytest

from cronoq import App, Attempt
from cronoq.testing import run_handler_blocking, run_task_blocking


@pytest.mark.parametrize("run", [run_handler_blocking, run_task_blocking])
def test_a_sync_handler_does_not_swallow_the_end_of_its_test(run):
    """pytest-timeout uses `fail` too."""

    def fails() -> None:
        pytest.fail("too slow")

    def is_interrupted() -> None:
        signal.raise_signal(signal.SIGINT)

    with pytest.raises(pytest.fail.Exception):
        run(fails)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run(is_interrupted)
    finally:
        signal.signal(signal.SIGINT, before)


def test_replays_share_one_loop():
    """Locks and connections are bound to it."""
    loops = []

    async def handler(attempt: Attempt) -> None:
        loops.append(asyncio.get_running_loop())
        await attempt.sleep("nap", 1)

    run_task_blocking(handler)
    assert len(loops) > 1
    assert len(set(loops)) == 1


def test_an_app_that_was_used_before_follows_the_fixture(request, monkeypatch):
    """Its earlier clients may lead to a development server."""
    monkeypatch.setenv("CRONOQ_ENDPOINT", "127.0.0.1:1")
    app = App()
    earlier, blocking = app.client, app.blocking
    request.addfinalizer(blocking.close)
    request.getfixturevalue("cronoq_server")
    assert app.client is not earlier
    assert app.blocking is not blocking
    assert app.blocking is app.blocking
    assert app.blocking.client.submit("job").id
