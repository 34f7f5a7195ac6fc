"""Sets Django up in a child process; `cronoq.django` cannot be imported before that."""

from __future__ import annotations

import importlib
from typing import Any


def load_workers(alias: str, name: str) -> Any:
    """Returns the `DjangoWorkers` of a backend, for the worker of that name."""
    importlib.import_module("django").setup()
    tasks_api = importlib.import_module("cronoq.django._tasks_api")
    worker = importlib.import_module("cronoq.django._worker")
    return worker.DjangoWorkers(tasks_api.task_backends[alias], name=name)
