"""Restarts the worker when code changes.

Django's `run_with_reloader` runs a command in a child process, which it kills at SIGTERM. Here the
worker keeps the main thread and its signals, and the process replaces itself.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import NoReturn

from django.apps import apps
from django.utils import autoreload

_SOURCES = "**/*.py"


def _app_folders() -> list[Path]:
    """Those of the project's own apps."""
    folders = (Path(config.path) for config in apps.get_app_configs())
    return [one for one in folders if not {"site-packages", "dist-packages"} & set(one.parts)]


def watch_files(*, has_children: bool) -> Future[None]:
    """Returns a future that is done at the first change.

    Django watches the modules of this process, but children import tasks on their own.
    """
    changed: Future[None] = Future()
    changed.set_running_or_notify_cancel()

    def watch() -> None:
        try:
            while True:
                reloader = autoreload.get_reloader()
                for folder in _app_folders() if has_children else ():
                    reloader.watch_dir(folder, _SOURCES)
                reloader.run(threading.main_thread())
        except SystemExit:  # how Django asks for a restart
            changed.set_result(None)

    threading.Thread(target=watch, name="cronoq-reloader", daemon=True).start()
    return changed


def _drop_stale_bytecode() -> None:
    """Python compares only sizes and whole seconds, so it can miss a quick second save."""
    of_children = (source for folder in _app_folders() for source in folder.glob(_SOURCES))
    for source in {*autoreload.iter_all_python_module_files(), *of_children}:
        cached = importlib.util.cache_from_source(str(source))
        with contextlib.suppress(OSError):
            if os.stat(source).st_mtime_ns > os.stat(cached).st_mtime_ns:
                os.unlink(cached)


def restart() -> NoReturn:
    """Runs the same command again, in place of this process."""
    arguments = [os.fspath(argument) for argument in autoreload.get_child_arguments()]
    _drop_stale_bytecode()
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    if os.name == "nt":  # where exec would detach from the console
        sys.exit(subprocess.call(arguments))
    os.execv(arguments[0], arguments)
