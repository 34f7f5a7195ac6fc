"""The command `dev` with real processes: where they listen, and that they end together."""

from __future__ import annotations

import os
import py_compile
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from cronoq.cli.app import run
from cronoq.cli.dev import stamps
from tests.ports import free_port

MODULE = """
import cronoq

app = cronoq.App()


@app.task
async def greet(name: str) -> str:
    return f"hello {name}"
"""

STUCK = """
import atexit, threading

atexit.register(threading.Event().wait)
atexit.register(print, "stuck", flush=True)
"""


def accepts(port: int) -> bool:
    """Whether somebody listens there."""
    with socket.socket() as caller:
        return caller.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(("number", "twice"), [(signal.SIGTERM, False), (signal.SIGINT, True)])
def test_server_and_worker_end_with_the_command(tmp_path: Path, number: int, twice: bool) -> None:
    """Whoever ends it, nothing stays behind; and the endpoint that was named is the server's."""
    (tmp_path / "hello.py").write_text(MODULE + (STUCK if twice else ""))
    port = free_port()
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", f"127.0.0.1:{port}"]
    with subprocess.Popen(
        [*command, "dev", "hello:app", "--store", "memory", "--no-reload"],
        cwd=tmp_path,
        env={**os.environ, "CRONOQ_SERVER__HTTP_ADDR": "127.0.0.1:0"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as running:
        assert running.stdout is not None
        said = []
        for line in running.stdout:
            said.append(line)
            if "connected to" in line:
                break
        assert accepts(port), said
        running.send_signal(number)
        if twice:
            assert "stuck\n" in running.stdout
            running.send_signal(number)
        # Children that stayed would keep the pipe open, and this would not end.
        said += running.stdout.readlines()
        assert running.wait() == (130 if twice else 0), said
    assert not accepts(port)


@pytest.mark.parametrize("arguments", ["dev --no-server", "worker --reload"])
def test_a_dead_worker_is_reported_once_and_returns_with_a_change(
    tmp_path: Path, arguments: str
) -> None:
    """Even with a change of the same size in the same second, which Python's cache misses."""
    module = tmp_path / "hello.py"
    module.write_text("import os\nos.kill(os.getpid(), 9)\n")
    os.utime(module, (1000.25, 1000.25))
    py_compile.compile(str(module))
    command = [sys.executable, "-m", "cronoq.cli", "--endpoint", f"127.0.0.1:{free_port()}"]
    with subprocess.Popen(
        [*command, *arguments.split(), "hello:app"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as running:
        assert running.stdout is not None
        try:
            assert "killed by signal 9" in running.stdout.readline()
            changed = tmp_path / "hello.new"
            changed.write_text("raise SystemExit(3)".ljust(module.stat().st_size))
            os.utime(changed, (1000.75, 1000.75))
            changed.replace(module)
            assert "code has changed" in running.stdout.readline()
            assert "exited with code 3" in running.stdout.readline()
        finally:
            running.terminate()


@pytest.mark.parametrize(
    "arguments", ["dev --no-server", "worker --reload", "worker --processes 1"]
)
@pytest.mark.long
def test_a_project_s_modules_do_not_replace_the_standard_ones(tmp_path, arguments):
    """The project is loaded, in the last case by the child as well."""
    # `dev` imports the project first, as `python hello.py` does.
    for name in ["email"] if "dev" in arguments else ["email", "queue", "select"]:
        (tmp_path / f"{name}.py").write_text("")
    (tmp_path / "hello.py").write_text(MODULE + "\nprint('loaded', flush=True)")
    command = [sys.executable, "-P", "-m", "cronoq.cli", "--endpoint", f"127.0.0.1:{free_port()}"]
    with subprocess.Popen(
        [*command, *arguments.split(), "hello:app"],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as running:
        try:
            lines = (line for line in running.stdout if line.startswith(("loaded", "Traceback")))
            for _ in range(1 + ("--processes" in arguments)):
                assert next(lines) == "loaded\n"
        finally:
            running.terminate()
            running.communicate()


def test_virtual_environments_are_not_watched(tmp_path: Path) -> None:
    """Their thousands of files would be read twice a second."""
    for name in ("shop.py", "lib/mail.py", "venv/pyvenv.cfg", "venv/lib/package.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert set(stamps(tmp_path)) == {tmp_path / "shop.py", tmp_path / "lib/mail.py"}


def test_linked_and_generated_packages_are_watched(tmp_path: Path) -> None:
    """Python imports them like any other; cycles and links to data are not followed."""
    for name in ("app/shop.py", "app/__generated__/api.py", "lib/mail.py", "data/a/b.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for link in ("app/lib", "app/data", "lib/app"):
        (tmp_path / link).symlink_to(tmp_path / Path(link).name)
    watched = ("shop.py", "__generated__/api.py", "lib/mail.py")
    assert set(stamps(tmp_path / "app")) == {tmp_path / "app" / name for name in watched}


def test_the_worker_imports_after_chdir_and_its_signal_is_passed_on(tmp_path: Path) -> None:
    """Both as with `cronoq worker` in a shell."""
    (tmp_path / "hello.py").write_text("import os\nos.chdir('..')\nimport late")
    (tmp_path / "late.py").write_text("import os\nos.kill(os.getpid(), 9)")
    arguments = ["dev", "hello:app", "--no-server", "--no-reload"]
    assert subprocess.call([sys.executable, "-m", "cronoq.cli", *arguments], cwd=tmp_path) == 137


def test_the_worker_gets_the_credentials_of_the_command(tmp_path: Path) -> None:
    """The token and the TLS files apply as they do for `cronoq worker`."""
    show = "app.run_forever = lambda: print(app._token, app._tls.ca)"
    (tmp_path / "hello.py").write_text(MODULE + show)
    flags = [f"--endpoint=https://127.0.0.1:{free_port()}", "--token=secret", "--tls-ca=ca.pem"]
    arguments = [*flags, "dev", "hello:app", "--no-server", "--no-reload"]
    said = subprocess.check_output([sys.executable, "-m", "cronoq.cli", *arguments], cwd=tmp_path)
    assert said == b"secret ca.pem\n"


@pytest.mark.parametrize("arguments", ["dev --no-server --no-reload", "worker --reload"])
def test_the_worker_is_no_background_job_of_the_terminal(tmp_path: Path, arguments: str) -> None:
    """The terminal would suspend it at `breakpoint()`."""
    (tmp_path / "hello.py").write_text("import os\nprint(os.getsid(0), flush=True)\nos._exit(0)")
    command = [sys.executable, "-m", "cronoq.cli", *arguments.split(), "hello:app"]
    assert int(subprocess.check_output(command, cwd=tmp_path)) != os.getsid(0)


DRAINING = """
import os, signal

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getppid(), signal.SIGTERM)
signal.sigwait([signal.SIGTERM])
os.execvp("echo", ["echo", "drained"])
"""


def test_reload_waits_for_the_drain_timeout(tmp_path: Path) -> None:
    """The supervisor's own time limit, here zero, does not cut the drain short."""
    (tmp_path / "hello.py").write_text(DRAINING)
    program = "from cronoq.cli import dev, main; dev.STOP_S = 0; main()"
    arguments = ["worker", "hello:app", "--reload", "--drain-timeout=1h"]
    said = subprocess.check_output([sys.executable, "-c", program, *arguments], cwd=tmp_path)
    assert said == b"drained\n"


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("http://127.0.0.1:9000/", "127.0.0.1:9000"),
        ("localhost", "localhost:7070"),
        ("http://[::1]:9000", "[::1]:9000"),
        (":9000", ":9000"),
    ],
)
def test_the_server_listens_where_clients_connect(monkeypatch, tmp_path, endpoint, address):
    """An endpoint may end in a slash, or lack its port."""

    def start(command, **_):
        raise SystemExit(command[-1])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cronoq.cli.dev.Children", object)
    monkeypatch.setattr(subprocess, "Popen", start)
    with pytest.raises(SystemExit) as started:
        run(["--endpoint", endpoint, "dev", "hello:app"])
    assert started.value.code == address
