"""Fixtures that start a worker before `cronoq_server` is set up."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import asyncio, os, socket
import pytest
from cronoq import App, Worker

def start(endpoint=None, *, prepares=False):
    app = App(endpoint)
    app.task(lambda: None, kind="a")

    async def play():
        async with app:
            if prepares:
                return await app.prepare_workers()
            worker = app.worker()
            worker.start()
            await worker.stop(drain_timeout=0)

    asyncio.run(play())

@pytest.fixture
def cronoq_server(monkeypatch):
    monkeypatch.setenv("CRONOQ_ENDPOINT", os.environ["TEST_SERVER"])

@pytest.fixture
def web():
    start()

@pytest.fixture
def preparing():
    start(prepares=True)

@pytest.fixture
def named():
    start(os.environ["CRONOQ_ENDPOINT"])

@pytest.fixture
def unserved(monkeypatch):
    def refuse(*_):
        raise ConnectionRefusedError
    monkeypatch.setattr(socket, "create_connection", refuse)
    start()

@pytest.fixture(scope="module")
def shared():
    start()

@pytest.fixture
def plain():
    worker = Worker()
    worker.default_handler(lambda _: None)

    async def play():
        worker.start()
        await worker.stop(drain_timeout=0)

    asyncio.run(play())

def test_early_plain_worker(plain, cronoq_server): ...
def test_early(web, cronoq_server): ...
def test_early_preparation(preparing, cronoq_server): ...
def test_in_order(cronoq_server, web): ...
def test_without_the_fixture(web): ...
def test_named_endpoint(named, cronoq_server): ...
def test_no_other_server(unserved, cronoq_server): ...
def test_wider_scope(shared, cronoq_server): ...
"""


@pytest.mark.long
def test_a_worker_is_reported_if_it_would_serve_another_server(tmp_path: Path) -> None:
    """Only a warning, since that server may be meant."""
    (tmp_path / "test_it.py").write_text(TESTS, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-p", "pytest_cronoq", "-p", "no:asyncio", "-q"]
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        variables = {"CRONOQ_ENDPOINT": f"127.0.0.1:{port}", "TEST_SERVER": f"localhost:{port}"}
        run = subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True
        )
    assert "8 passed, 4 warnings" in run.stdout, run.stdout
    for fixture in ("plain", "web", "preparing", "shared"):
        assert f"the fixture {fixture!r} starts a worker before `cronoq_server`" in run.stdout
