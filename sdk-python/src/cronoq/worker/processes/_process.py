"""Starts, talks to and kills one child process, on the parent's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from cronoq._safe_logger import SafeLogger
from cronoq.transport._connection import post

from ._messages import READ_BYTES, STOP_SIGNALS, Decoder, ToChild, ToParent, encode
from ._resource_tracker import tracker_descriptors

logger = SafeLogger("cronoq.worker")

_CHILD_PROGRAM = (
    "import sys; sys.path[:] = filter(None, sys.path); "  # `-c` puts the current folder first.
    "import json, os; path = json.loads(os.environ.pop('CRONOQ_CHILD_PATH')); "
    # The parent may have added the project's folder, with a `queue.py`, after it imported the SDK.
    "built = [one for one in sys.path if one.endswith('lib-dynload')]; "
    "sys.path[:] = [os.path.dirname(json.__path__[0]), *built, *path]; "
    "from cronoq.worker.processes._child import main; sys.path[:] = path; main()"
)
# Found as a module, since the SDK may be in an archive or have no sources.
_REAPER_PROGRAM = (
    "import runpy, sys; sys.path.append(sys.argv[1]); "
    "runpy.run_module('_reaper', run_name='__main__')"
)


def _spawn(arguments: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Starts Python in a process group of its own, with SIGTERM and SIGINT blocked.

    A supervisor may send them to every process, also to one that has no handlers yet.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        return subprocess.Popen([sys.executable, *arguments], process_group=0, **options)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class Process(Protocol):
    """What is needed of a started child."""

    pid: int

    def send_signal(self, number: int, /) -> None:
        """Does nothing once the process has exited."""

    def kill(self) -> None:
        """Sends SIGKILL."""

    def wait(self) -> int:
        """Blocks until the process has exited, and returns its return code."""


StartChild = Callable[[socket.socket], Process]
"""Starts a child that has this socket; raises OSError if it cannot."""


def spawn_child(link: socket.socket) -> Process:
    """Starts a child as a new interpreter."""
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    descriptors = [link.fileno(), *tracker_descriptors()]
    return _spawn(
        [*flags, "-c", _CHILD_PROGRAM, *map(str, descriptors)],
        stdin=subprocess.DEVNULL,
        pass_fds=descriptors,
        env={**os.environ, "CRONOQ_CHILD_PATH": json.dumps([*map(str, sys.path)])},
    )


class Reaper:
    """The process that runs `_reaper.py`."""

    def __init__(self) -> None:
        arguments = ["-I", "-S", "-c", _REAPER_PROGRAM, str(Path(__file__).parent)]
        self._process = _spawn(arguments, stdin=subprocess.PIPE, bufsize=0)

    def write(self, group: int) -> None:
        """Adds a process group, or removes it if the id is negated."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(b"%d\n" % group)

    def close(self) -> None:
        """Kills the groups that are left, and exits."""
        self._process.communicate()


class ChildProcess:
    """A child and its socket. `on_exit` gets the return code, after the last message.

    Attributes:
        sent_bytes: The size of all messages to it.
        read_bytes: How much of that it has read; known once it has exited.
    """

    def __init__(
        self,
        start: StartChild,
        reaper: Reaper,
        on_message: Callable[[ToParent], None],
        on_exit: Callable[[int], None],
    ) -> None:
        """Starts the process; raises OSError if it cannot."""
        self._loop = asyncio.get_running_loop()
        self._reaper = reaper
        self._on_message = on_message
        self._on_exit = on_exit
        self._decoder = Decoder()
        self._unsent = bytearray()
        self._has_exited = False
        self.sent_bytes = self.read_bytes = 0
        # The child's end stays open here too, to show what a dead child has left unread.
        self._socket, self._theirs = socket.socketpair()
        try:
            self._process = start(self._theirs)
        except OSError:
            self._socket.close()
            self._theirs.close()
            raise
        self.pid = self._process.pid
        reaper.write(self.pid)
        self._socket.setblocking(False)
        self._loop.add_reader(self._socket, self._read)
        threading.Thread(target=self._wait, name="cronoq-child", daemon=True).start()

    def send(self, message: ToChild) -> None:
        """Sends a message without blocking; does nothing once the child is gone."""
        if not self._has_exited:
            is_waiting = bool(self._unsent)
            data = encode(message)
            self._unsent += data
            self.sent_bytes += len(data)
            if not is_waiting and not self._write():
                self._loop.add_writer(self._socket, self._write_rest)

    def _write(self) -> bool:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self._unsent.clear()
        return not self._unsent

    def _write_rest(self) -> None:
        if self._write():
            self._loop.remove_writer(self._socket)

    def _read(self) -> bool:
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            self._loop.remove_reader(self._socket)
            return False
        try:
            for message in self._decoder.feed(data):
                self._on_message(message)
        # A handler may have written to the socket; whatever went wrong, its attempt must end.
        except Exception:
            logger.exception("child %d sent an invalid message", self.pid)
            self._loop.remove_reader(self._socket)
            self.kill()
            return False
        return True

    def signal(self, number: int) -> None:
        """Sends a signal to the child alone."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kills the child's process group."""
        if not self._has_exited:
            self._process.kill()  # It may have left the group.
            with contextlib.suppress(OSError):
                os.killpg(self.pid, signal.SIGKILL)

    def _wait(self) -> None:
        post(self._loop, self._exited, self._process.wait())

    def _exited(self, code: int) -> None:
        self.kill()
        self._has_exited = True
        self._reaper.write(-self.pid)
        while self._read():
            pass
        self._loop.remove_reader(self._socket)
        self._loop.remove_writer(self._socket)
        self._count_read_bytes()
        self._socket.close()
        self._on_exit(code)

    def _count_read_bytes(self) -> None:
        self.read_bytes = self.sent_bytes - len(self._unsent)
        with self._theirs, contextlib.suppress(OSError):
            self._theirs.setblocking(False)
            while unread := self._theirs.recv(READ_BYTES):
                self.read_bytes -= len(unread)


def describe_exit(code: int) -> str:
    """Completes the sentence "The process …" for a return code."""
    if code >= 0:
        return f"exited with code {code}"
    if -code == signal.SIGKILL:
        return "was killed by SIGKILL, possibly out of memory"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
