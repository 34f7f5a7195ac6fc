"""Submits and results in columns: what tasks share is read or written once.

Columns are a faster spelling of the row messages, with no rules of their own. A request that is
not plainly valid is expanded into rows, so that its refusals are those of the row calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from cronoq_server._proto import tasks_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import RECEIVE_MARGIN, SpecReader
from cronoq_server.api.messages.write import result_messages
from cronoq_server.engine import Admitted, Result, Status, TaskSpec
from cronoq_server.runtime.refusals import Refused

_ROW_BYTES = 16
"""What the tags, lengths and id of one row take at most."""

_HEADER_BYTES = 2048
_SUCCEEDED = int(Status.SUCCEEDED)


class TaskColumns:
    """The tasks of a `SubmitColumnsRequest`."""

    def __init__(self, request: tasks_pb2.SubmitColumnsRequest, reader: SpecReader) -> None:
        """Checks the shape of the columns.

        Raises:
            Refused: They do not fit together, or are too many or too large.
        """
        count = len(request.payloads)
        reader.check_count(count)
        for name in ("spec_indexes", "keys"):
            if len(getattr(request, name)) not in (0, count):
                raise validators.invalid(name, f"must be empty or have {count} entries")
        self._indexes = request.spec_indexes[:] or [0] * count
        if not max(self._indexes) < len(request.specs) <= count:
            raise validators.invalid("specs", "must cover spec_indexes, with at most one per task")
        self._shared = request.specs[:]
        if any(spec.payload or spec.key for spec in self._shared):
            raise validators.invalid("specs", "must have no payload and no key")
        self._payloads = request.payloads[:]
        self._keys = request.keys[:] or [""] * count
        self._sizes = [spec.ByteSize() for spec in self._shared]
        self._reader = reader
        # Sharing must not let a small request write more than a large one could.
        size = sum(map(self._sizes.__getitem__, self._indexes)) + sum(map(len, self._payloads))
        if size > (most := reader.limits.max_message_bytes + RECEIVE_MARGIN):
            raise validators.too_large("tasks", size, most)

    def specs(self) -> list[TaskSpec] | None:
        """The validated tasks; None if one of them might be refused."""
        reader, key_max = self._reader, self._reader.limits.max_key_len
        largest = max(self._sizes) + max(map(len, self._payloads)) + key_max + _ROW_BYTES
        if largest > reader.task_bytes_max or any(spec.deps for spec in self._shared):
            return None
        try:
            shared = [reader.read(spec) for spec in self._shared]
            keys = "".join(self._keys)
            if not keys.isascii() or "\0" in keys or max(map(len, self._keys)) > key_max:
                for key in filter(None, self._keys):
                    reader.key(key, "key")
        except Refused:
            return None
        return [
            replace(shared[index], payload=payload, key=key) for index, payload, key in self._rows()
        ]

    def expand(self, request: tasks_pb2.SubmitManyRequest | tasks_pb2.SubmitBatchRequest) -> None:
        """Adds the tasks to a request in rows."""
        for index, payload, key in self._rows():
            task = request.tasks.add()
            task.CopyFrom(self._shared[index])
            task.payload, task.key = payload, key

    def _rows(self) -> Iterator[tuple[int, bytes, str]]:
        return zip(self._indexes, self._payloads, self._keys, strict=True)


def response_of(admitted: Admitted) -> tasks_pb2.SubmitColumnsResponse:
    """The engine's answer for all tasks of a request."""
    response = tasks_pb2.SubmitColumnsResponse(
        ids=admitted.ids, duplicates=sorted(admitted.duplicates)
    )
    for index, refusal in sorted(admitted.refusals):
        response.ids[index] = 0
        status = to_status(validators.at_index(refusal, index), submitting=True)
        response.errors.add(index=index, status=status)
    return response


def response_of_rows(
    outcomes: Iterable[tasks_pb2.SubmitOutcome],
) -> tasks_pb2.SubmitColumnsResponse:
    """The response of a row call, in columns."""
    response = tasks_pb2.SubmitColumnsResponse()
    for index, outcome in enumerate(outcomes):
        admitted = outcome.response
        response.ids.append(admitted.id)
        if admitted.duplicate:
            response.duplicates.append(index)
        elif outcome.HasField("error"):
            response.errors.add(index=index, status=outcome.error)
    return response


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
