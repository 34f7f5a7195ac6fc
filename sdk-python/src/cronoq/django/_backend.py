"""Enqueues Django's tasks and reads their results."""

from __future__ import annotations

import base64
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
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from cronoq import RetryPolicy, TaskSpec, TaskStatus, TlsOptions, errors, new_key, outbox_text
from cronoq.app import DEFAULT_ENDPOINT
from cronoq.blocking import Client

from . import _results as results
from ._tasks_api import BaseTaskBackend, exceptions, normalize_json, signals

_POOL_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,64}")

_RESERVED_BYTES = 66 * 1024
"""What the server reserves of a message, plus room for a task's other fields."""

# Django drops a commit hook after the commit or a rollback, and with it the entry.
_UNCOMMITTED: weakref.WeakValueDictionary[str, functools.partial[None]] = (
    weakref.WeakValueDictionary()
)


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """`OPTIONS` of the backend; the manual's page on Django explains them."""

    endpoint: str | None = None
    token: str | None = None
    worker_token: str | None = None
    tls: Any = None
    outbox: str | None = None
    retries: Annotated[int, msgspec.Meta(ge=0)] = 0
    timeout: Annotated[float, msgspec.Meta(gt=0)] = 10.0
    max_message_bytes: Annotated[int, msgspec.Meta(gt=_RESERVED_BYTES)] = 4 * 1024 * 1024

    def __repr__(self) -> str:
        return f"Options({self.endpoint!r})"  # error pages show local variables


@functools.cache
def _client(endpoint: str, token: str | None, tls: TlsOptions | None, timeout: float) -> Client:
    """One for the process: Django makes a backend for each thread or request."""
    return Client(endpoint, token=token, tls=tls, deadline=timeout)


class Backend(BaseTaskBackend):
    """Runs Django's tasks on cronoq. A result's id is the task's key."""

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
        self.endpoint = self.config.endpoint or os.getenv("CRONOQ_ENDPOINT") or DEFAULT_ENDPOINT
        self.token = self.config.token or os.getenv("CRONOQ_TOKEN") or None

    @property
    def client(self) -> Client:
        """For what Django's interface lacks, such as `client.cancel(result.id)`."""
        return _client(self.endpoint, self.token, self.config.tls, self.config.timeout)

    @property
    def _connection(self) -> Any:
        return connections[self.config.outbox or DEFAULT_DB_ALIAS]

    @property
    def _has_outbox(self) -> bool:
        return self.config.outbox is not None and self._connection.vendor == "postgresql"

    def check(self, **_: Any) -> Iterator[Any]:
        """Finds mistakes in the settings, for `manage.py check`."""
        for queue in sorted(self.queues):
            if not _POOL_NAME.fullmatch(queue):
                hint = "Use 1 to 64 letters, digits and _ . : -"
                yield checks.Error(f"Queue {queue!r} cannot name a pool.", hint, id="cronoq.E001")
        if (outbox := self.config.outbox) is None:
            return
        if outbox not in connections:
            yield checks.Error(f"OUTBOX {outbox!r} is not in DATABASES.", id="cronoq.E002")
        elif not apps.is_installed("cronoq.django.outbox"):
            hint = "Add 'cronoq.django.outbox' to INSTALLED_APPS and migrate."
            yield checks.Warning("No migration installs the outbox.", hint, id="cronoq.W001")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Submits through the outbox, or else when the current transaction has committed."""
        self.validate_task(task)
        call = results.Call(
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            priority=int(task.priority),
            run_after=results.aware(task.run_after),
            enqueued_at=datetime.now(UTC),
        )
        payload, content_type = results.CODEC.encode(call)
        # The server's own refusal would come only after the commit.
        if len(payload) > (limit := self.config.max_message_bytes - _RESERVED_BYTES):
            raise errors.TooLargeError(
                f"the arguments of {task.module_path} take {len(payload)} bytes, but "
                f"MAX_MESSAGE_BYTES leaves room for {limit}; pass a reference to the data instead"
            )
        retries = self.config.retries
        spec = TaskSpec(
            task.module_path,
            payload,
            content_type,
            key="" if self._has_outbox else new_key(),
            pool=task.queue_name,
            priority=results.priority_class(task.priority),
            not_before=call.run_after,
            retry=RetryPolicy(max_attempts=retries + 1) if retries else None,
        )
        key = spec.key or self._query("SELECT cronoq_outbox.submit(%s)", outbox_text(spec))[0]
        result = results.new_result(task, key, call)
        committed = functools.partial(self._committed, result, spec)
        if self._connection.in_atomic_block:
            _UNCOMMITTED[key] = committed
            self._connection.on_commit(committed)
        else:
            committed()
        return result

    def _committed(self, result: Any, spec: TaskSpec) -> None:
        try:
            if not self._has_outbox:
                self.client.submit(spec)
        finally:
            _UNCOMMITTED.pop(result.id, None)
        signals.task_enqueued.send(type(self), task_result=result)

    def get_result(self, result_id: str) -> Any:
        """Reads a result; raises `TaskResultDoesNotExist`, or a `CronoqError` in an outage."""
        key = str(result_id)
        if (hook := _UNCOMMITTED.get(key)) is not None:
            return hook.args[0]
        try:
            return self._read_task(key)
        except (ImportError, UnicodeError, errors.PayloadError) as error:
            raise exceptions.TaskResultDoesNotExist(f"{key}: {error}") from error
        except errors.CronoqError as error:
            is_refused = "outbox" in error.details
            if is_refused and (result := self._read_refused(key)) is not None:
                return result
            if is_refused or isinstance(error, errors.TaskUnknownError | errors.InvalidFieldError):
                raise exceptions.TaskResultDoesNotExist(str(error)) from error
            raise

    def _read_task(self, key: str) -> Any:
        detail = self.client.detail(key)
        info = detail.task
        result = results.load_result(self.alias, key, info.kind, info.pool, detail.spec.payload)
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
            result = results.load_result(self.alias, key, task["kind"], task["pool"], payload)
        except (KeyError, ImportError, errors.PayloadError):  # not written by this backend
            return None
        if message is not None:
            results.update(result, "FAILED", errors=[results.read_error(message)])
        return result

    def _query(self, sql: str, argument: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(sql, [argument])
            return cursor.fetchone()
