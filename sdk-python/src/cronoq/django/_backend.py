"""Enqueues Django's tasks and reads their results."""

from __future__ import annotations

import base64
import dataclasses
import functools
import json
import os
import re
import weakref
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any

import msgspec
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from cronoq import (
    RetryPolicy,
    ScheduleSpec,
    TaskDetail,
    TaskSpec,
    TaskStatus,
    TlsOptions,
    errors,
    new_key,
    outbox_text,
)
from cronoq.app import DEFAULT_ENDPOINT, Cron
from cronoq.app._schedules import schedule_name
from cronoq.blocking import Client
from cronoq.transport._convert import INSTANT_MAX, unix_ns

from . import _results as results
from ._task_options import TaskOptions, options_of
from ._tasks_api import (
    BaseTaskBackend,
    InvalidTask,
    exceptions,
    normalize_json,
    signals,
    task_backends,
)
from ._transactions import Pending, open_transactions

_POOL_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,64}")
_TASK_ID = re.compile(r"[1-9][0-9]{0,19}")

_RESERVED_BYTES = 66 * 1024
"""What the server reserves of a message, plus room for a task's other fields."""

_UNCOMMITTED: weakref.WeakValueDictionary[str, Pending] = weakref.WeakValueDictionary()


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """`OPTIONS` of the backend; the manual's page on Django explains them."""

    endpoint: str | None = None
    token: str | None = None
    worker_token: str | None = None
    admin_token: str | None = None
    tls: Any = None
    outbox: str | None = None
    retries: Annotated[int, msgspec.Meta(ge=0)] = 0
    timeout: Annotated[float, msgspec.Meta(gt=0)] = 10.0
    import_timeout: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 3600.0
    max_message_bytes: Annotated[int, msgspec.Meta(gt=_RESERVED_BYTES)] = 4 * 1024 * 1024
    schedules: dict[str, dict[str, Any]] | None = None

    def __repr__(self) -> str:
        return f"Options({self.endpoint!r})"  # error pages show local variables


_CLIENTS: dict[tuple[str, str | None, TlsOptions | None, float], Client] = {}
"""Shared by the process: Django makes a backend for each thread or request."""


def close_clients(endpoint: str) -> None:
    """Closes the clients of a server that is gone."""
    for access in [access for access in _CLIENTS if access[0] == endpoint]:
        _CLIENTS.pop(access).close()


def _test_endpoint() -> str | None:
    """The server of the fixture `cronoq_server`, which takes the place of all settings."""
    return os.getenv("CRONOQ_TEST_ENDPOINT") or None


def _endpoint(configured: str | None) -> str:
    return _test_endpoint() or configured or os.getenv("CRONOQ_ENDPOINT") or DEFAULT_ENDPOINT


def _schedule_prefix(alias: str) -> str:
    return f"{schedule_name(f'django:{alias}')[:32]}:"


class Backend(BaseTaskBackend):
    """Runs Django's tasks on cronoq. A result's id is the task's key, or else its id."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            self.config = msgspec.convert(self.options, Options, strict=False)
        except msgspec.ValidationError as error:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None
        if not isinstance(self.config.tls, TlsOptions | None):
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: TLS must be a TlsOptions")

    @property
    def endpoint(self) -> str:
        """Where the server is."""
        return _endpoint(self.config.endpoint)

    @property
    def token(self) -> str | None:
        """The client's token."""
        return (
            (None if _test_endpoint() else self.config.token) or os.getenv("CRONOQ_TOKEN") or None
        )

    @property
    def worker_token(self) -> str | None:
        """The worker's token."""
        return (None if _test_endpoint() else self.config.worker_token) or self.token

    @property
    def admin_token(self) -> str | None:
        """The token that saves the schedules."""
        return (None if _test_endpoint() else self.config.admin_token) or self.token

    @property
    def tls(self) -> TlsOptions | None:
        """The TLS files of client and worker."""
        return None if _test_endpoint() else self.config.tls

    @property
    def client(self) -> Client:
        """For what Django's interface lacks, such as `client.cancel(result.id)`."""
        endpoint, token, tls, timeout = access = (
            self.endpoint,
            self.token,
            self.tls,
            self.config.timeout,
        )
        if access not in _CLIENTS:
            _CLIENTS.setdefault(access, Client(endpoint, token=token, tls=tls, deadline=timeout))
        return _CLIENTS[access]

    @property
    def _connection(self) -> Any:
        return connections[self.config.outbox or DEFAULT_DB_ALIAS]

    @property
    def _has_outbox(self) -> bool:
        """No test server relays the outbox, but the real one might."""
        is_used = self.config.outbox is not None and not _test_endpoint()
        return is_used and self._connection.vendor == "postgresql"

    def check(self, **_: Any) -> Iterator[Any]:
        """Finds mistakes in the settings, for `manage.py check`."""
        for queue in sorted(self.queues):
            if not _POOL_NAME.fullmatch(queue):
                hint = "Use 1 to 64 ASCII letters, digits and _ . : -"
                yield checks.Error(f"Queue {queue!r} cannot name a pool.", hint, id="cronoq.E001")
        try:
            self.schedules()
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), id="cronoq.E003")
        for entry in self.config.schedules or ():
            name = schedule_name(self.schedule_prefix + entry)
            if other := self._other_schedules().get(name):
                yield checks.Warning(
                    f"SCHEDULES[{entry!r}] of {self.alias!r} and an entry of {other!r} are both "
                    f"saved as the schedule {name!r}, so only one of them runs.",
                    "Rename one of the entries.",
                    id="cronoq.W002",
                )
        if (outbox := self.config.outbox) is None:
            return
        if outbox not in connections:
            yield checks.Error(f"OUTBOX {outbox!r} is not in DATABASES.", id="cronoq.E002")
        elif not apps.is_installed("cronoq.django.outbox"):
            hint = "Add 'cronoq.django.outbox' to INSTALLED_APPS and migrate."
            yield checks.Warning("No migration installs the outbox.", hint, id="cronoq.W001")
        if outbox in connections and connections[outbox].vendor != "postgresql":
            hint = "Tasks are submitted after the commit, which needs the server."
            yield checks.Info(f"OUTBOX {outbox!r} is not PostgreSQL.", hint, id="cronoq.I001")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Submits through the outbox, or else when the open transactions have committed."""
        call, spec = self._prepare(task, args, kwargs, datetime.now(UTC))
        transactions = open_transactions({DEFAULT_DB_ALIAS, self._connection.alias})
        is_written = self._has_outbox and transactions in ([], [self._connection])
        key = self._write(spec) if is_written else new_key()
        result = results.new_result(task, key, call)
        unsent = [] if is_written else [msgspec.structs.replace(spec, key=key)]
        proceed = functools.partial(self._proceed, result, unsent, [])
        if transactions:
            _UNCOMMITTED[key] = Pending(result, transactions, proceed)
        else:
            proceed([])
        return result

    def _prepare(
        self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any], now: datetime | None
    ) -> tuple[results.Call, TaskSpec]:
        self.validate_task(task)
        own = options_of(task)
        retries = self.config.retries if own.retries is None else own.retries
        # Otherwise the pool's policy would repeat a task that timed out or killed its worker.
        has_budget = retries > 0 or own != TaskOptions()
        call = results.Call(
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            priority=int(task.priority),
            run_after=results.aware(task.run_after),
            enqueued_at=now,
            retries=retries,
        )
        payload, content_type = results.CODEC.encode(call)
        # The server's own refusals would come only after the commit.
        if call.run_after is not None and not 0 <= unix_ns(call.run_after) <= INSTANT_MAX:
            raise errors.InvalidFieldError("run_after: must be from 1970 to April 2260")
        if len(payload) > (limit := self.config.max_message_bytes - _RESERVED_BYTES):
            raise errors.TooLargeError(
                f"the arguments of {task.module_path} take {len(payload)} bytes, but "
                f"MAX_MESSAGE_BYTES leaves room for {limit}; pass a reference to the data instead"
            )
        return call, TaskSpec(
            task.module_path,
            payload,
            content_type,
            pool=task.queue_name,
            priority=results.priority_class(task.priority),
            not_before=call.run_after,
            retry=RetryPolicy(max_attempts=retries + 1) if has_budget else None,
            timeout=own.timeout,
            skip_kind_defaults=True,
        )

    @property
    def schedule_prefix(self) -> str:
        """Marks the server's schedules that `SCHEDULES` declares."""
        return _schedule_prefix(self.alias)

    def owns_schedule(self, name: str) -> bool:
        """Whether a name has this backend's prefix, and no other backend declares it."""
        return name.startswith(self.schedule_prefix) and name not in self._other_schedules()

    def _other_schedules(self) -> dict[str, str]:
        """Maps the schedule names of this server's other backends to their aliases.

        Prefixes can overlap: a long alias is truncated, and an alias may contain a colon.
        """
        aliases = {}
        for alias, params in task_backends.settings.items():
            options = params.get("OPTIONS") or {}
            if alias != self.alias and _endpoint(options.get("ENDPOINT")) == self.endpoint:
                for entry in options.get("SCHEDULES") or ():
                    aliases[schedule_name(f"{_schedule_prefix(alias)}{entry}")] = alias
        return aliases

    def schedules(self) -> list[ScheduleSpec]:
        """Returns the schedules of `SCHEDULES`; raises `ImproperlyConfigured`."""
        specs = []
        for name, entry in (self.config.schedules or {}).items():
            try:
                specs.append(self._schedule(name, **entry))
            except (ImportError, TypeError, ValueError, errors.CronoqError) as error:
                raise ImproperlyConfigured(f"SCHEDULES[{name!r}]: {error}") from error
        return specs

    def _schedule(self, name: str, /, task: str, **timing: Any) -> ScheduleSpec:
        found, cron = results.import_task(task), Cron(**timing)
        if "tz" not in timing:
            cron = dataclasses.replace(cron, tz=settings.TIME_ZONE or "UTC")
        call, template = self._prepare(found, cron.args, cron.kwargs, None)
        # Without these keys, the payload would be read as keyword arguments.
        payload = {**msgspec.to_builtins(call), "args": call.args, "kwargs": call.kwargs}
        template = msgspec.structs.replace(template, payload=results.CODEC.encode(payload)[0])
        return cron.spec(template, name=schedule_name(self.schedule_prefix + name))

    def _proceed(
        self, result: Any, unsent: list[TaskSpec], written: list[TaskSpec], transactions: list[Any]
    ) -> None:
        """Sends a task once no transaction but the outbox's is left, and signals after the last."""
        if transactions:
            if written:  # The call is repeated because a rollback has undone the row.
                unsent.append(written.pop())
            if unsent and self._has_outbox and transactions == [self._connection]:
                self._write(unsent[0])
                written.append(unsent.pop())
            return
        _UNCOMMITTED.pop(result.id, None)
        # Without autocommit, a row would begin a transaction that nobody commits.
        if unsent and self._has_outbox and self._connection.get_autocommit():
            self._write(unsent.pop())
        elif unsent:
            self.client.submit(unsent.pop())
        signals.task_enqueued.send(type(self), task_result=result)

    def _write(self, spec: TaskSpec) -> str:
        return str(self._query("SELECT cronoq_outbox.submit(%s)", outbox_text(spec))[0])

    def get_result(self, result_id: str) -> Any:
        """Reads a result; raises `TaskResultDoesNotExist`, or a `CronoqError` in an outage."""
        key = str(result_id)
        if (pending := _UNCOMMITTED.get(key)) is not None and not pending.is_rolled_back:
            return pending.result
        try:
            return self._read_task(key)
        except (ImportError, InvalidTask, UnicodeError, errors.PayloadError) as error:
            raise exceptions.TaskResultDoesNotExist(f"{key}: {error}") from error
        except errors.CronoqError as error:
            is_refused = "outbox" in error.details
            if is_refused and (result := self._read_refused(key)) is not None:
                return result
            if is_refused or isinstance(error, errors.TaskUnknownError | errors.InvalidFieldError):
                raise exceptions.TaskResultDoesNotExist(str(error)) from error
            raise

    def _detail(self, result_id: str) -> TaskDetail:
        """Finds a task by its key or, only if it has none, by its id: ids are easy to guess."""
        try:
            return self.client.detail(result_id)
        except errors.TaskUnknownError:
            if not _TASK_ID.fullmatch(result_id):
                raise
            if (detail := self.client.detail(int(result_id))).task.key:
                raise
            return detail

    def _read_task(self, key: str) -> Any:
        detail = self._detail(key)
        info = detail.task
        call = results.read_call(detail.spec.payload, detail.spec.content_type)
        result = results.load_result(self.alias, key, info.kind, info.pool, call)
        results.apply_detail(result, detail)
        if info.status is TaskStatus.SUCCEEDED:
            output = self.client.result(info.id, results.Output, timeout=self.config.timeout)
            results.update(result, "SUCCESSFUL", _return_value=output.return_value)
            result.worker_ids[-1:] = [output.worker_id]
        return result

    def _read_refused(self, key: str) -> Any:
        """A row that was set aside is a failed task."""
        query = "SELECT task, message FROM cronoq_outbox.find(%s)"
        if not self._has_outbox or (row := self._query(query, key)) is None:
            return None
        task, message = json.loads(row[0]), row[1]
        try:
            payload = base64.b64decode(task["payload_base64"])
            call = results.read_call(payload, task.get("content_type") or "")
            result = results.load_result(self.alias, key, task["kind"], task["pool"], call)
        except (
            KeyError,
            ImportError,
            InvalidTask,
            errors.PayloadError,
        ):  # not written by this backend
            return None
        if message is not None:
            results.update(result, "FAILED", errors=[results.read_error(message)])
        return result

    def _query(self, sql: str, argument: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(sql, [argument])
            return cursor.fetchone()
