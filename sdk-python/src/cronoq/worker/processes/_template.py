"""The template: a copy of the worker's process from which its children are forked.

Forked children share the memory of what the program has imported, and start in milliseconds. The
worker cannot fork them itself: once it is connected it has threads, whose locks a copy would
inherit. So it forks once, before it connects, and that copy does nothing but fork::

    worker ──fork, once──▶ template ──fork──▶ child
      │   (pool, 2 sockets) ──▶ │               │
      │ ◀── pid, later its return code          │
      └────────────── jobs and reports ─────────┘

A request names the pool and carries two sockets. The child gets the first. On the second the
template sends the child's pid, and later its return code, which only a parent can learn.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import logging
import logging.handlers
import os
import select
import signal
import socket
import struct
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from cronoq.worker._descriptors import fill_standard_descriptors
from cronoq.worker._shutdown import ForkGuard

from ._inherited_pools import find_pools
from ._messages import STOP_SIGNALS
from ._resource_tracker import keeping_tracker

FORK_TIMEOUT_S: Final = 30.0
_NUMBER: Final = struct.Struct("i")

RunChild = Callable[[int], None]
"""The program of a pool's children; its argument is the descriptor of the child's socket."""


class TemplateGoneError(OSError):
    """The template has been killed, or does not answer."""


class Template:
    """The worker's handle on its template."""

    def __init__(self, programs: Sequence[RunChild]) -> None:
        """Forks the template, which can start children with any of these programs."""
        fill_standard_descriptors()
        self._requests, theirs = socket.socketpair()
        gc.collect()
        find_pools()
        gc.freeze()  # A collection writes to every object, which would copy the shared pages.
        _flush_logs()
        _flush_output()
        # They stay blocked in the template, since a supervisor may signal every process.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            with theirs:
                self.pid = _fork()
                if not self.pid:
                    self._requests.close()
                    _run_and_exit(lambda: _Forker(theirs, programs).serve())
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def fork(self, program: int, link: socket.socket) -> ForkedProcess:
        """Starts a child that has the socket `link`.

        Raises:
            TemplateGoneError: No child can be forked any more.
            OSError: This fork has failed.
        """
        status, theirs = socket.socketpair()
        try:
            with theirs:
                descriptors = [link.fileno(), theirs.fileno()]
                socket.send_fds(self._requests, [_NUMBER.pack(program)], descriptors)
            status.settimeout(FORK_TIMEOUT_S)
            pid = _receive(status)
        except ConnectionError, TimeoutError:
            pid = None
        if pid is not None and pid > 0:
            return ForkedProcess(pid, status)
        status.close()
        if pid is None:
            raise TemplateGoneError("the template process is gone")
        raise OSError(-pid, os.strerror(-pid))

    def close(self) -> None:
        """Ends the template."""
        self._requests.close()
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)


class ForkedProcess:
    """A child of the template, with the methods of `subprocess.Popen` that a pool uses."""

    def __init__(self, pid: int, status: socket.socket) -> None:
        self.pid = pid
        self._status = status
        self._has_exited = False

    def send_signal(self, number: int) -> None:
        """Does nothing once the process has exited."""
        if not self._has_exited:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Sends SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def wait(self) -> int:
        """Blocks until the process has exited, and returns its return code."""
        with self._status:
            self._status.settimeout(None)
            code = _receive(self._status)
        if code is None:  # The template was killed, and nobody else would see this one exit.
            self.kill()
            code = -signal.SIGKILL
        self._has_exited = True
        return code


class _Forker:
    """The template's program."""

    def __init__(self, requests: socket.socket, programs: Sequence[RunChild]) -> None:
        self._requests = requests
        self._programs = programs
        self._statuses: dict[int, socket.socket] = {}
        self._woken, self._wake = socket.socketpair()
        self._wake.setblocking(False)

    def serve(self) -> NoReturn:
        """Forks on request, until the worker closes its end."""
        os.setpgid(0, 0)
        if sys.__stdin__ is not None:  # Otherwise descriptor 0 may be a file of the program.
            with open(os.devnull, "rb") as nothing:
                os.dup2(nothing.fileno(), 0)
        _drop_exit_handlers()
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        poller = select.poll()
        poller.register(self._requests, select.POLLIN)
        poller.register(self._woken, select.POLLIN)
        while True:
            for descriptor, _ in poller.poll():
                if descriptor == self._woken.fileno():
                    self._woken.recv(4096)
                    self._report_exits()
                    continue
                data, descriptors, _, _ = socket.recv_fds(self._requests, _NUMBER.size, 2)
                if not data:
                    # It has nothing to flush, and exit handlers can hang while children are dying.
                    os._exit(0)
                self._fork(self._programs[_NUMBER.unpack(data)[0]], *descriptors)

    def _fork(self, program: RunChild, link: int, status_descriptor: int) -> None:
        status = socket.socket(fileno=status_descriptor)
        try:
            pid = _fork()
        except OSError as error:
            with status:
                _send(status, -(error.errno or 1))
        else:
            if not pid:
                self._leave(status)
                _run_and_exit(lambda: _run_child(program, link))
            with contextlib.suppress(OSError):
                os.setpgid(pid, pid)  # as the child does, so that it holds before either goes on
            self._statuses[pid] = status
            _send(status, pid)
        os.close(link)

    def _leave(self, status: socket.socket) -> None:
        """Drops in a new child what belongs to the template."""
        os.setpgid(0, 0)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for each in (status, self._requests, self._woken, self._wake, *self._statuses.values()):
            each.close()

    def _report_exits(self) -> None:
        while self._statuses:
            pid, state = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if (status := self._statuses.pop(pid, None)) is not None:
                with status:
                    _send(status, os.waitstatus_to_exitcode(state))


def _reseed_numpy() -> None:
    """Unlike `random`, NumPy's global generator would give the same numbers in every child."""
    if (module := sys.modules.get("numpy.random.mtrand")) is None:
        return
    # `seed` drops the seed sequence, so a seed that the program has chosen is kept.
    generator = getattr(getattr(module, "_rand", None), "_bit_generator", None)
    if getattr(generator, "_seed_seq", None) is not None:
        module.seed()


def _drop_exit_handlers() -> None:
    """They are the worker's: one may delete a folder that it still uses."""
    atexit._clear()
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    # A child's first finalizer then registers the exit handler again.
    weakref.finalize._registered_with_atexit = False  # type: ignore[attr-defined]


def _run_child(program: RunChild, link: int) -> None:
    """First does what `multiprocessing` and Celery's pool do in a forked process.

    With `register_after_fork`, programs drop inherited connections and reset queues and locks.
    """
    for number in STOP_SIGNALS:  # A process that a hook starts would inherit the blocked signals.
        signal.signal(number, lambda *_: None)
    ForkGuard.is_active = True  # One that a hook forks would inherit those handlers.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    _reseed_numpy()
    if (forkserver := sys.modules.get("multiprocessing.forkserver")) is not None:
        forkserver._forkserver._forkserver_pid = None  # Only its parent can use a fork server.
    if (util := sys.modules.get("multiprocessing.util")) is not None:
        util._finalizer_registry.clear()
        util.process._children.clear()
        atexit.register(util._exit_function)  # It flushes queues and joins processes.
        util._run_after_forkers()
    program(link)


def _fork() -> int:
    with warnings.catch_warnings(), keeping_tracker():
        # Libraries start threads at import, and those that support forks start them again.
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def _send(status: socket.socket, number: int) -> None:
    with contextlib.suppress(ConnectionError):
        status.sendall(_NUMBER.pack(number))


def _receive(status: socket.socket) -> int | None:
    data = status.recv(_NUMBER.size)
    return int(_NUMBER.unpack(data)[0]) if data else None


def _run_and_exit(program: Callable[[], None]) -> NoReturn:
    """Ends a forked process as the interpreter would, without returning into the worker's code."""
    code = 1
    try:
        try:
            program()
            code = 0
        except SystemExit as ended:
            code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
        except BaseException:  # noqa: BLE001 - the interpreter would print it too
            traceback.print_exc()
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        # These two have registered their exit handlers before the fork.
        if (sentry := sys.modules.get("sentry_sdk")) is not None:
            sentry.flush()
        logging.shutdown()
        _flush_output()
    finally:
        os._exit(code)


def _flush_logs() -> None:
    """Each child would otherwise write its copy of the buffered records."""
    for reference in logging._handlerList[::-1]:  # type: ignore[attr-defined]
        if isinstance(handler := reference(), logging.handlers.MemoryHandler):
            handler.flush()


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()
