"""The one request that every submit call becomes, and its response in each call's form."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeAlias

from msgspec.structs import replace

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.read import RECEIVE_MARGIN, SpecReader
from cronoq_server.engine import Admitted, Refusal, SubmitMode, TaskSpec
from cronoq_server.runtime.refusals import Refused

Specs: TypeAlias = Sequence[TaskSpec | Refusal]
"""The tasks of a request; a refusal stands for one that will not be admitted."""

Outcomes: TypeAlias = tasks_pb2.SubmitColumnsResponse
"""An id for each task, 0 if it was refused; duplicates and errors by index."""

_ROW_BYTES = 16
"""What the tags and lengths of one row take at most."""


class Submission:
    """Tasks that are not validated yet, since their shard does that."""

    def __init__(self, mode: SubmitMode, tasks: Sequence[task_pb2.TaskSpec], size: int = 0) -> None:
        """`size` is that of a request with nothing but these tasks; a single task needs none."""
        self.mode = mode
        self.tasks = tasks
        self._size = size

    def specs(self, reader: SpecReader) -> Specs:
        """Validates the tasks; an invalid one refuses the request unless the mode is `MANY`."""
        if self.mode is SubmitMode.ONE:
            return [reader.read(self.tasks[0])]
        read = reader.read_many if self.mode is SubmitMode.MANY else reader.read_batch
        return read(self.tasks, self._size)

    def in_rows(self) -> Submission:
        """The same submission with one message for each task."""
        return self


class Columns(Submission):
    """A submission in columns, whose `tasks` are the specs that its tasks share.

    Columns have no rules of their own: what is not plainly valid is read as rows.
    """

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
        super().__init__(SubmitMode.BATCH if request.atomic else SubmitMode.MANY, request.specs[:])
        if any(spec.payload or spec.key for spec in self.tasks):
            raise validators.invalid("specs", "must have no payload and no key")
        self._payloads = request.payloads[:]
        self._keys = request.keys[:] or [""] * count
        self._sizes = [spec.ByteSize() for spec in self.tasks]
        # Sharing must not let a small request write more than a large one could.
        size = sum(map(self._sizes.__getitem__, self._indexes)) + sum(map(len, self._payloads))
        if size > (most := reader.limits.max_message_bytes + RECEIVE_MARGIN):
            raise validators.too_large("tasks", size, most)

    def specs(self, reader: SpecReader) -> Specs:
        """Validates each shared spec once, unless a task might be refused."""
        key_max = reader.limits.max_key_len
        largest = max(self._sizes) + max(map(len, self._payloads)) + key_max + _ROW_BYTES
        if largest > reader.task_bytes_max or any(spec.deps for spec in self.tasks):
            return self.in_rows().specs(reader)
        try:
            shared = [reader.read(spec) for spec in self.tasks]
            keys = "".join(self._keys)
            if not keys.isascii() or "\0" in keys or max(map(len, self._keys)) > key_max:
                for key in filter(None, self._keys):
                    reader.key(key, "key")
        except Refused:
            return self.in_rows().specs(reader)
        return [
            replace(shared[index], payload=payload, key=key) for index, payload, key in self._rows()
        ]

    def in_rows(self) -> Submission:
        """Expands the columns."""
        rows = tasks_pb2.SubmitManyRequest()
        for index, payload, key in self._rows():
            task = rows.tasks.add()
            task.CopyFrom(self.tasks[index])
            task.payload, task.key = payload, key
        return Submission(self.mode, rows.tasks, rows.ByteSize())

    def _rows(self) -> Iterator[tuple[int, bytes, str]]:
        return zip(self._indexes, self._payloads, self._keys, strict=True)


def outcomes(admitted: Admitted, refused: Mapping[int, Refusal]) -> Outcomes:
    """Merges the engine's answer with the tasks that were `refused` before it, by index."""
    ids, errors = list(admitted.ids), dict(refused)
    for index in sorted(refused):
        ids.insert(index, 0)
    indexes = [n for n in range(len(ids)) if n not in refused] if refused else range(len(ids))
    for position, refusal in admitted.refusals:
        index = indexes[position]
        ids[index], errors[index] = 0, validators.at_index(refusal, index)
    done = Outcomes(ids=ids, duplicates=sorted(indexes[n] for n in admitted.duplicates))
    for index in sorted(errors):
        done.errors.add(index=index, status=to_status(errors[index], submitting=True))
    return done


def outcomes_of_rows(rows: Iterable[tasks_pb2.SubmitOutcome]) -> Outcomes:
    """Converts the response of another shard."""
    done = Outcomes()
    for index, row in enumerate(rows):
        done.ids.append(row.response.id)
        if row.response.duplicate:
            done.duplicates.append(index)
        elif row.HasField("error"):
            done.errors.add(index=index, status=row.error)
    return done


def batch_response(done: Outcomes) -> tasks_pb2.SubmitBatchResponse:
    """The response of `SubmitBatch`."""
    response = tasks_pb2.SubmitBatchResponse()
    add = response.tasks.add
    for task_id in done.ids:
        add().id = task_id
    for index in done.duplicates:
        response.tasks[index].duplicate = True
    return response


def many_response(done: Outcomes) -> tasks_pb2.SubmitManyResponse:
    """The response of `SubmitMany`."""
    response = tasks_pb2.SubmitManyResponse()
    add = response.outcomes.add
    for task_id in done.ids:
        add().response.id = task_id
    for index in done.duplicates:
        response.outcomes[index].response.duplicate = True
    for error in done.errors:
        response.outcomes[error.index].ClearField("response")
        response.outcomes[error.index].error.CopyFrom(error.status)
    return response
