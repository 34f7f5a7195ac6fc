"""Notes: values of our own in the result backend, which can be overwritten and which expire."""

from __future__ import annotations

import sys
from typing import Any

DJANGO = "django_celery_results.backends.database"
_REDIS = "celery.backends.redis"
_STATE = "NOTED"  # Some backends never overwrite SUCCESS.
_KEEP_S = 86_400


def is_django_database(backend: Any) -> bool:
    """Does not import django-celery-results, which needs a Django project."""
    return DJANGO in sys.modules and isinstance(backend, sys.modules[DJANGO].DatabaseBackend)


def is_redis(backend: Any) -> bool:
    """Does not import Celery's Redis backend, which needs the optional package `redis`."""
    return isinstance(backend, getattr(sys.modules.get(_REDIS), "RedisBackend", ()))


def write_note(backend: Any, note_id: str, value: Any) -> None:
    """Stores a value as a result."""
    if is_django_database(backend):  # Projects show and count the rows of its table of tasks.
        content_type, encoding, content = backend.encode_content(value)
        _groups(backend).store_group_result(content_type, encoding, note_id, content)
        return
    # Databases expire results by `date_done`, which Celery sets only for these states.
    backend.READY_STATES = backend.READY_STATES | {_STATE}
    backend.store_result(note_id, value, _STATE)
    if is_redis(backend) and not backend.expires:  # Nobody would forget it.
        backend.expire(backend.get_key_for_task(note_id), _KEEP_S)


def read_note(backend: Any, note_id: str) -> Any:
    """Returns None if there is none."""
    if is_django_database(backend):
        row = _groups(backend).filter(group_id=note_id).first()
        return row and backend.decode_content(row, row.result)
    meta = backend.get_task_meta(note_id, cache=False)
    return meta["result"] if meta["status"] == _STATE else None


def forget_note(backend: Any, note_id: str) -> None:
    """Does nothing if there is none."""
    if is_django_database(backend):
        _groups(backend).filter(group_id=note_id).delete()
    else:
        backend.forget(note_id)


def _groups(backend: Any) -> Any:
    return backend.GroupModel._default_manager
