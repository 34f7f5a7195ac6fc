"""Loads what `cronoq worker` runs, in the parent and again in each child process."""

from __future__ import annotations

import sys
from typing import Any

from cronoq import App, TlsOptions, Worker, _default_logging
from cronoq.options import or_environment
from cronoq.worker import WorkerSource, import_object
from cronoq.worker._slow_start import warning_if_slow

from .connection import ENDPOINT, Misconfigured, Target

LOG_FORMAT = "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s"


class _WorkerCopies:
    """Serves any pool with the handlers of one `Worker`."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def pools(self) -> list[str]:
        return [self._worker.options.pool]

    def worker(self, pool: str, **options: Any) -> Worker:
        return self._worker._with_options(pool=pool, **options)

    async def put_schedules(self) -> int:
        return 0


def source_of(found: object) -> WorkerSource:
    """Returns the source of workers for what the user has named."""
    if isinstance(found, App):
        return found
    if isinstance(found, Worker):
        return _WorkerCopies(found)
    raise Misconfigured(
        f"expected an App or a Worker (or a Celery app), got {type(found).__name__}"
    )


def _celery_source(found: object, flags: dict[str, str], log_level: str) -> WorkerSource | None:
    # Celery is optional: without its module, nothing is an app of it.
    if (celery := sys.modules.get("celery")) is None or not isinstance(found, celery.Celery):
        return None
    if flags:
        raise Misconfigured("a Celery app takes its endpoint and credentials from its settings")
    from cronoq.celery import CeleryWorkers

    try:
        with warning_if_slow("the import of the tasks, or a receiver of a start-up signal,"):
            return CeleryWorkers(found, log_level)
    except celery.exceptions.ImproperlyConfigured as error:
        raise Misconfigured(str(error)) from error


def load_source(name: str, target: Target, flags: dict[str, str], log_level: str) -> WorkerSource:
    """Imports `module:attribute`, and fills in the connection options that its code leaves out.

    Args:
        name: What to import.
        target: What the command line, the environment and the profile say.
        flags: What the command line alone says, by the fields of `Target`.
        log_level: For programs that do not configure logging.

    Raises:
        Misconfigured: There is no such object, or it contradicts the command line.
    """
    module, _, attribute = name.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{attribute}".split(".")):
        raise Misconfigured(f"expected module:name, such as shop.tasks:app; got {name!r}")
    try:
        with warning_if_slow(f"the import of {module}"):
            found = import_object(name)
    except (ModuleNotFoundError, AttributeError) as error:
        # An error inside the module keeps its traceback.
        if isinstance(error, AttributeError):
            is_name_wrong = error.name == attribute and getattr(error.obj, "__name__", "") == module
        else:
            is_name_wrong = f"{module}.".startswith(f"{error.name}.")
        if is_name_wrong:
            raise Misconfigured(f"cannot import {name}: {error}") from error
        raise
    fill_in_access(found, target, flags)
    try:
        source = _celery_source(found, flags, log_level) or source_of(found)
    except ValueError as error:
        raise Misconfigured(str(error)) from error
    _default_logging.configure(log_level, LOG_FORMAT)
    return source


def fill_in_access(
    found: object, target: Target, flags: dict[str, str], *, keep_endpoint: bool = False
) -> None:
    """Gives an App or a Worker the connection options that its code leaves out."""
    if isinstance(found, App):
        _, token, tls = _access(found.endpoint, target, flags)
        found._token, found._tls = found._token or token, found._tls or tls
    elif isinstance(found, Worker):
        own = found.options
        is_default = own.endpoint == ENDPOINT and not keep_endpoint
        wanted = target.usable_endpoint() if is_default else own.endpoint
        endpoint, token, tls = _access(wanted, target, flags)
        # The worker has read CRONOQ_TOKEN itself, and the command line comes before that.
        is_own = own.token != or_environment(None, None)[1]
        token = (own.token or token) if is_own else (token or own.token)
        found._set_options(endpoint=endpoint, token=token, tls=own.tls or tls)


def _access(
    endpoint: str, target: Target, flags: dict[str, str]
) -> tuple[str, str | None, TlsOptions | None]:
    if endpoint != target.endpoint:
        if "endpoint" in flags:
            raise Misconfigured(f"--endpoint has no effect: the code connects to {endpoint}")
        target = Target(**flags)  # A profile's credentials are for its own server.
    files = {"ca": target.ca, "cert": target.cert, "key": target.key}
    return endpoint, target.token, TlsOptions(**files) if any(files.values()) else None
