"""Counts each member of a chord once, however often it runs.

Celery counts each end of a member. After a crash or a redrive, the count would therefore be full
while another member still runs. Each member now leaves a note in the backend before it is counted,
and one that finds its note is not counted again.

A process may die between the note and the count. Redis lists the counted members, so the repeat
looks there. Other backends keep only a number, so the repeat marks it as unreliable, and the chord
then waits for its members' results instead (see `_chords`).
"""

from __future__ import annotations

import contextlib
import functools
import time
import uuid
from typing import Any

from celery import states
from celery.backends.base import Backend, BaseKeyValueStoreBackend
from celery.backends.redis import RedisBackend

# Time for another run of the member to get from its note to its count.
_OTHER_RUN_S = 0.2
_REPLACE_ORDERED = """
local score = redis.call('ZSCORE', KEYS[1], ARGV[1])
if score then
    redis.call('ZADD', KEYS[1], score, ARGV[2])
    redis.call('ZREM', KEYS[1], ARGV[1])
end
"""
_REPLACE_UNORDERED = """
if redis.call('LINSERT', KEYS[1], 'BEFORE', ARGV[1], ARGV[2]) > 0 then
    redis.call('LREM', KEYS[1], 1, ARGV[1])
end
"""


def counts_members(backend: Any) -> bool:
    """The other backends leave a chord to a task that polls the members' results."""
    method = type(backend).on_chord_part_return
    if method is BaseKeyValueStoreBackend.on_chord_part_return:
        return bool(backend.implements_incr)
    return method is not Backend.on_chord_part_return


def count_members_once(backend: Any) -> None:
    """Changes one instance of a backend; Celery makes one for each thread."""
    if "on_chord_part_return" not in vars(backend) and counts_members(backend):
        backend.on_chord_part_return = functools.partial(_count_once, backend)


def uncounted_id(group_id: str) -> str:
    """Returns the id of the result which says that a chord's count may never be full."""
    return f"uncounted-{group_id}"


def redis_entries(backend: Any, group_id: str) -> list[bytes]:
    """Returns the encoded id, state and result of each counted member."""
    read = backend.client.zrange if backend._chord_zset else backend.client.lrange
    return list(read(backend.get_key_for_group(group_id, ".j"), 0, -1))


def is_redis_count_full(backend: Any, group_id: str) -> bool:
    """False also for a chord that has been closed."""
    redis = backend.client
    entries, added, size = (
        backend.get_key_for_group(group_id, suffix) for suffix in (".j", ".t", ".s")
    )
    count = (redis.zcard if backend._chord_zset else redis.llen)(entries)
    wanted = int(redis.get(added) or 0)
    return (total := redis.get(size)) is not None and bool(count == wanted + int(total))


def _count_once(backend: Any, request: Any, state: str, result: Any, **options: Any) -> Any:
    if request.group and request.id:
        member = f"{request.id}:{request.group_index}"
        if isinstance(backend, RedisBackend):
            if entry := _earlier_entry(backend, request, member):
                _replace_failure(backend, request, entry, state, result)
                # Celery 5.7 skips the repeat itself, and sends a body that is still due.
                if not hasattr(backend, "_chord_part_return_script"):
                    return None
        elif _has_note(backend, request.group, member):
            backend.store_result(uncounted_id(request.group), None, states.SUCCESS)
            return None
    outcome = type(backend).on_chord_part_return(backend, request, state, result, **options)
    if request.group and request.id and isinstance(backend, RedisBackend):
        _delete_notes_if_closed(backend, request.group)
    return outcome


def _delete_notes_if_closed(backend: Any, group_id: str) -> None:
    """The notes go with Celery's list of counted members, since neither may have an expiry."""
    with contextlib.suppress(*backend.connection_errors):  # It would fail a counted member.
        if not backend.client.exists(backend.get_key_for_group(group_id, ".j")):
            backend.client.delete(backend.get_key_for_group(group_id, ".members"))


def _has_note(backend: Any, group_id: str, member: str) -> bool:
    """Leaves the note if there is none. Its id is short, since databases limit the length."""
    note_id = f"counted-{uuid.uuid5(uuid.NAMESPACE_OID, f'{group_id}/{member}')}"
    if backend.get_state(note_id) == states.SUCCESS:
        return True
    backend.store_result(note_id, None, states.SUCCESS)
    return False


def _earlier_entry(backend: Any, request: Any, member: str) -> bytes | None:
    notes = backend.get_key_for_group(request.group, ".members")
    with backend.client.pipeline() as pipeline:
        pipeline.sadd(notes, member)
        if expires := getattr(backend, "chord_expires", backend.expires):  # since Celery 5.7
            pipeline.expire(notes, expires)
        if pipeline.execute()[0]:
            return None
    if entry := _entry_of(backend, request):
        return entry
    time.sleep(_OTHER_RUN_S)
    return _entry_of(backend, request)


def _entry_of(backend: Any, request: Any) -> bytes | None:
    if backend._chord_zset and (index := request.group_index) is not None:
        key = backend.get_key_for_group(request.group, ".j")
        entries = backend.client.zrangebyscore(key, index, index)
    else:
        entries = redis_entries(backend, request.group)
    return next((each for each in entries if backend.decode(each)[1] == request.id), None)


def _replace_failure(backend: Any, request: Any, entry: bytes, state: str, result: Any) -> None:
    """Lets a redrive repair a chord that is still open, as on backends that join the results."""
    is_repaired = state == states.SUCCESS and backend.decode(entry)[2] != states.SUCCESS
    if is_repaired and not is_redis_count_full(backend, request.group):
        new = backend.encode([1, request.id, state, backend.encode_result(result, state)])
        script = _REPLACE_ORDERED if backend._chord_zset else _REPLACE_UNORDERED
        backend.client.eval(script, 1, backend.get_key_for_group(request.group, ".j"), entry, new)
