"""Results in columns: what tasks share is written once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.messages.write import result_messages
from cronoq_server.engine import Result, Status

_ROW_BYTES = 16
"""What the tags, lengths and id of one row take at most."""

_HEADER_BYTES = 2048
_SUCCEEDED = int(Status.SUCCEEDED)


def result_columns(
    results: Sequence[Result], bytes_max: int, *, with_output: bool
) -> Iterator[tasks_pb2.TaskResults]:
    """Plain successes in columns, by content type; the other results in rows."""
    groups: dict[str, list[Result]] = {}
    others = []
    for result in results:
        is_complete = result.output is not None or (result.fetch and not with_output)
        if is_complete and result.status == _SUCCEEDED and not result.message:
            groups.setdefault(result.content_type, []).append(result)
        else:
            others.append(result)
    message, size = tasks_pb2.TaskResults(), 0
    for content_type, group in groups.items():
        outputs = [result.output or b"" for result in group] if with_output else []
        size += _HEADER_BYTES + _ROW_BYTES * len(group) + sum(map(len, outputs))
        if size > bytes_max:  # large outputs gain nothing from columns
            others += group
        else:
            ids = [result.task_id for result in group]
            message.succeeded.add(ids=ids, outputs=outputs, content_type=content_type)
    if message.succeeded:
        yield message
    yield from result_messages(others, bytes_max, with_output=with_output)
