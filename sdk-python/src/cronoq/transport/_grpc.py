"""Stands in for `grpc`, which fixes its handling of forks when it is imported.

That handling must suit gevent, and `cronoq worker` is running before a project can patch.
"""

from __future__ import annotations

import functools
import importlib
import opcode
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any

from cronoq._safe_logger import SafeLogger

from ._gevent import is_patched

_FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
_importing = threading.RLock()
_in_child: list[Callable[[], object]] = []  # what the child of the current fork runs first


@functools.cache
def load() -> ModuleType:
    """Imports gRPC; under gevent, with only the fork handlers of its C core.

    Its Python handlers wait for the open calls in the child. That lets the copies of all other
    greenlets run, and may never end. gevent forks for every subprocess.
    """
    with _importing:
        hidden = None
        if is_patched() and os.environ.get(_FORK_SUPPORT, "").lower() in ("1", "true", "yes"):
            hidden = os.environ.pop(_FORK_SUPPORT)
        try:
            return importlib.import_module("grpc")
        finally:
            if hidden is not None:
                os.environ[_FORK_SUPPORT] = hidden


def __getattr__(name: str) -> Any:
    if name.startswith("_"):  # Tools that inspect all modules must not cause the import.
        raise AttributeError(name)
    return getattr(load(), name)


def _hold_imports() -> None:
    """A child that is forked during another thread's import would wait for its end for ever."""
    _importing.acquire()


def _allow_imports() -> None:
    _importing.release()


def _before_fork() -> None:
    caller = sys._getframe().f_back
    is_enabled = os.environ.get(_FORK_SUPPORT, "").lower() in ("1", "true", "yes")
    _hold_imports()
    if not (is_enabled and "grpc" in sys.modules and caller):
        return
    if _starts_subprocess(caller):
        _in_child.append(_descriptor_unsharer())
        _spare_channels()
        _warn_of_subprocesses()
    elif _starts_gevent_subprocess(caller):
        _in_child.append(_descriptor_unsharer())


def _starts_subprocess(caller: FrameType) -> bool:
    """Only `preexec_fn` and uvloop run fork hooks for one.

    uvloop has no frames of its own, so its caller is in an `await`, or is what runs the loop.
    """
    is_awaiting = opcode.opname[caller.f_code.co_code[caller.f_lasti]] == "SEND"
    names = set(caller.f_code.co_names)
    runs_loop = "run_until_complete" in names and not names & {"fork", "forkpty"}
    return is_awaiting or runs_loop or caller.f_globals.get("__name__") == "subprocess"


def _starts_gevent_subprocess(caller: FrameType) -> bool:
    frame: FrameType | None = caller
    while frame and frame.f_globals.get("__name__") == "gevent.os":
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") == "gevent.subprocess"


@functools.cache
def _descriptor_unsharer() -> Callable[[], object]:
    """Returns a function that gives its thread a copy of the file descriptor table.

    gRPC restarts its threads in every child, and they abort it if they find their descriptors
    closed. A subprocess closes those before its `exec`; with a copy, only for itself.
    """
    if sys.platform != "linux":
        return lambda: None
    try:
        import ctypes  # Few programs need it, and some builds lack it.
    except ImportError:
        return lambda: None
    # Closing an empty range does what unshare(CLONE_FILES) does, which containers forbid.
    close_range, unshare, beyond_all = 436, 2, 2**31 - 1
    arguments = map(ctypes.c_long, (close_range, beyond_all, beyond_all, unshare))
    return functools.partial(ctypes.CDLL(None).syscall, *arguments)


def _after_fork_in_parent() -> None:
    _Channels.is_hidden = False
    _in_child.clear()
    _allow_imports()


def _after_fork_in_child() -> None:
    while _in_child:
        _in_child.pop()()
    _allow_imports()


class _Channels(set[object]):
    """gRPC's open channels, which it resets in a forked child.

    That can wait for ever for a lock of another thread. A child that only calls `exec` has no use
    for them, and its parent's event loop would hang with it.
    """

    is_hidden = False

    def __iter__(self) -> Iterator[object]:
        return iter(()) if self.is_hidden else super().__iter__()


def _spare_channels() -> None:
    version = re.findall(r"\d+", getattr(sys.modules["grpc"], "__version__", ""))
    if tuple(map(int, version)) < (1, 82):
        return  # These end a child whose channels stay open.
    # There is no public way to skip the handlers for one fork.
    state: Any = getattr(sys.modules.get("grpc._cython.cygrpc"), "_fork_state", None)
    if type(getattr(state, "channels", None)) is set:
        state.channels = _Channels(state.channels)
    _Channels.is_hidden = True


@functools.cache
def _warn_of_subprocesses() -> None:
    SafeLogger("cronoq").warning(
        "a subprocess was started with preexec_fn or under uvloop, where gRPC's fork handlers "
        "delay it by a second; set %s=0 unless forked children use cronoq",
        _FORK_SUPPORT,
    )


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork_in_child,
    )

# A program that has imported gRPC before decides for itself.
os.environ.setdefault(_FORK_SUPPORT, "1")
if is_patched():
    load()
