"""Stands in for `grpc`, which fixes its handling of forks when it is imported.

That handling must suit gevent, and `cronoq worker` is running before a project can patch.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
import threading
from types import ModuleType
from typing import Any

from cronoq._safe_logger import SafeLogger

from ._gevent import is_patched

_FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
_importing = threading.RLock()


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


def _after_fork_in_parent() -> None:
    _allow_imports()
    # Only `preexec_fn` and uvloop run these hooks for a subprocess.
    caller = sys._getframe().f_back
    if caller and caller.f_globals.get("__name__") in ("subprocess", "asyncio.subprocess"):
        is_enabled = os.environ.get(_FORK_SUPPORT, "").lower() in ("1", "true", "yes")
        if is_enabled and "grpc" in sys.modules:
            _warn_of_subprocesses()


@functools.cache
def _warn_of_subprocesses() -> None:
    SafeLogger("cronoq").warning(
        "a subprocess was started with preexec_fn or under uvloop, where gRPC's fork handlers "
        "delay it by a second, or hang it; set %s=0 unless forked children use cronoq",
        _FORK_SUPPORT,
    )


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_hold_imports, after_in_parent=_after_fork_in_parent, after_in_child=_allow_imports
    )

# A program that has imported gRPC before decides for itself.
os.environ.setdefault(_FORK_SUPPORT, "1")
if is_patched():
    load()
