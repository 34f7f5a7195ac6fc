"""Follows docs/getting-started.md in one language, with the files and commands that it shows.

Only the ports differ from the page, and the lease, which is shortened to save the wait.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.ports import free_port
from tools.doc_blocks import FENCE, commands_of, shows
from tools.quickstart import README_ADDRESS, READY, ROOT
from tools.release.places import Failed, environment, run
from tools.site_hooks import TAB, TABS

PAGE = ROOT / "docs/getting-started.md"
TIMEOUT_S = 900  # the first start of a worker compiles it
LEASE_S = 10
KIND_DECLARED = '"action": "change_made"'


def blocks(heading: str, language: str) -> list[tuple[str, str]]:
    """Return the info string and text of each block that a language's reader sees in a section."""

    def own_tab(tabs: re.Match[str]) -> str:
        _, *parts = TAB.split(tabs[1])
        return dict(zip(parts[::2], parts[1::2], strict=True))[language]

    section = PAGE.read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [(found[3], found[4]) for found in FENCE.finditer(TABS.sub(own_tab, section))]


def script(heading: str, language: str) -> str:
    """Return the shell script of a section; it is empty if the language needs none."""
    return "".join(text for info, text in blocks(heading, language) if info == "sh")


class Terminal:
    """A command that runs on while the reader does something else."""

    def __init__(self, command: str, log: Path, project: Path, env: dict[str, str]) -> None:
        print("$", command, "&", flush=True)
        self._log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=project,
                env=environment(env),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        """What it has printed so far."""
        return self._log.read_text("utf-8")

    def wait_for(self, text: str, *others: Terminal) -> None:
        """Return once it has printed a text; fail early if it or one of `others` ends first."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            has_ended = any(each._process.poll() is not None for each in (self, *others))
            if text in self.output:
                return
            if has_ended or time.monotonic() > deadline:
                printed = "\n".join(terminal.output for terminal in (self, *others))
                raise Failed(f"{printed}\n{self._process.args!r} did not print {text!r}")
            time.sleep(0.1)

    def expect(self, shown: str | None, *others: Terminal) -> None:
        """Wait for its end, and compare its output; fail early if one of `others` ends first."""
        deadline = time.monotonic() + TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline:
            if any(other._process.poll() for other in others):
                break
            time.sleep(0.1)
        if self._process.returncode != 0 or not shows(shown or "", self.output):
            # The mismatch comes last, since a CI system may keep only the log's end.
            printed = "\n".join(terminal.output for terminal in others)
            raise Failed(
                f"{printed}\n{self._process.args!r} should print {shown!r}, but printed "
                f"{self.output!r} (exit code {self._process.returncode})"
            )

    def close(self) -> None:
        """Press Ctrl-C, if it still runs."""
        if self._process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGINT)
            self._process.wait(TIMEOUT_S)


def follow(language: str, project: Path, env: dict[str, str]) -> None:
    """Do everything after the server's installation, in a project's directory.

    Raises:
        Failed: A command failed, or the program did not behave as the page says.
    """
    address = f"127.0.0.1:{free_port()}"
    programs = [project / "venv/bin", Path(sys.executable).parent, os.environ["PATH"]]
    env = env | {
        "PATH": os.pathsep.join(map(str, programs)),
        "PYTHONUNBUFFERED": "1",
        "CRONOQ_ENDPOINT": address,
        "CRONOQ_SERVER__GRPC_ADDR": address,
        "CRONOQ_SERVER__HTTP_ADDR": "127.0.0.1:0",
        "CRONOQ_POOLS__0__NAME": "default",
        "CRONOQ_POOLS__0__LEASE_TTL_S": str(LEASE_S),
    }

    def save_files(heading: str) -> None:
        for info, text in blocks(heading, language):
            if name := re.search(r'title="(.+)"', info):
                (project / name[1]).parent.mkdir(exist_ok=True)
                (project / name[1]).write_text(text.replace(README_ADDRESS, address), "utf-8")

    save_files("Write the program")
    run("bash", "-euc", script("Write the program", language), cwd=project, env=env)

    def commands(heading: str) -> Iterator[tuple[str, str | None]]:
        for info, text in blocks(heading, language):
            if info == "console":
                yield from commands_of(text)

    with contextlib.ExitStack() as stack:
        terminals: list[Terminal] = []

        def start(command: str) -> Terminal:
            terminals.append(
                Terminal(command, project.parent / f"{len(terminals)}.log", project, env)
            )
            stack.callback(terminals[-1].close)
            return terminals[-1]

        for command, _ in commands("Start the server and a worker"):
            worker = start(command)
            terminals[0].wait_for(READY)
        # Otherwise the client would compile the same program at the same time.
        terminals[0].wait_for(KIND_DECLARED, worker)

        ((command, shown),) = commands("Run a task")
        start(command).expect(shown, worker)
        steps = blocks("Run a task", language)[-1][1]
        if not shows(f"…{steps.strip()}…", worker.output):
            raise Failed(f"the worker should print {steps!r}:\n{worker.output}")

        (command, shown), (kill, _) = commands("Kill the worker")
        order = start(command)
        worker.wait_for("packed box 4\n")
        pid = re.findall(r"charging in process (\d+)", worker.output)[-1]
        start(kill.replace("PID", pid)).expect(None)

        ((command, _),) = commands("Watch it resume")
        successor = start(command)
        order.expect(shown, successor)
        _check_resumed(worker.output + successor.output)

        save_files("Call it from another language")
        for command, shown in commands("Call it from another language"):
            start(command).expect(shown, successor)


def _check_resumed(output: str) -> None:
    """Check the workers' output: the second order repeated at most the step that was cut off."""
    orders = output.split("charging in process")[1:]
    boxes = [int(box) for box in re.findall(r"packed box (\d+)", orders[-1])]
    if len(orders) != 2 or set(boxes) != set(range(1, 21)) or len(boxes) > 21:
        raise Failed(f"the task did not resume where it stopped:\n{output}")
