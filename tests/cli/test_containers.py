"""The command in a container: as PID 1, for a user without a home, with a narrow encoding."""

import json
import os
import pwd
import signal
import subprocess
import sys

import pytest

from cronoq.cli.connection import choose

# A real PID 1 takes privileges. The exit code shows that a handler ran, which is all that it needs.
AS_FIRST_PROCESS = "import os, cronoq.cli; os.getpid = lambda: 1; cronoq.cli.main()"
# `signal.pause()` would miss a signal that arrives just before it. A wakeup pipe keeps that signal.
SLOW_IMPORT = """
import os, signal
signalled, wakeup = os.pipe()
os.set_blocking(wakeup, False)
signal.set_wakeup_fd(wakeup)
while True:
    try:
        print("importing", flush=True)
        os.read(signalled, 1)
    except BaseException:
        pass
"""


def test_sigterm_ends_a_worker_that_is_still_importing(tmp_path):
    """Even if the import catches every exception."""
    (tmp_path / "slow.py").write_text(SLOW_IMPORT)
    command = [sys.executable, "-c", AS_FIRST_PROCESS, "worker", "slow:app"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"importing\n"
        process.terminate()
        assert process.wait() == 128 + signal.SIGTERM


def test_a_user_without_a_home_has_no_profiles(monkeypatch):
    """Kubernetes may run a container under any user id."""

    def nobody(uid):
        raise KeyError(uid)

    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", nobody)
    assert choose({}, None, {"CRONOQ_ENDPOINT": "queue:1"}).endpoint == "queue:1"


@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_characters_that_the_output_lacks_are_escaped(encoding):
    """JSON keeps its value."""
    key = "caf\xe9-\u6ce8\u6587-\U0001f4e6"
    program = (
        "import cronoq.cli, cronoq.cli.app as app, cronoq.cli.show as show\n"
        "def run():\n"
        f"    output, key = show.Output(as_json=True), {key!a}\n"
        "    output.value(key); output.say(key); output.table(['key'], [[key]])\n"
        "app.run = run\n"
        "cronoq.cli.main()"
    )
    environment = {**os.environ, "PYTHONIOENCODING": encoding}
    written = subprocess.check_output([sys.executable, "-c", program], env=environment)
    as_json, line, _, cell = written.decode(encoding).splitlines()
    assert json.loads(as_json.encode(encoding)) == key
    assert line.endswith(r"-\u6ce8\u6587-\ud83d\udce6")
    assert cell.strip() == line
