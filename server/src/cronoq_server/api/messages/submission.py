"""The one request that every submit call becomes, and its response in each call's form."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice, repeat
from typing import Any, TypeAlias

from msgspec.structs import astuple, replace

from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.errors import to_status
from cronoq_server.api.messages import validators
from cronoq_server.api.messages.default_sequences import without_cyclic_defaults
from cronoq_server.api.messages.read import DEFAULT_KIND, RECEIVE_MARGIN, SpecReader
from cronoq_server.api.messages.task_columns import Column, Durations, Keys, Maps
from cronoq_server.api.messages.task_fields import FIELDS, check_combination, combines_with_columns
from cronoq_server.engine import (
    Admitted,
    KindDefaults,
    Refusal,
    SubmitMode,
    TaskSpec,
    predecessor_refused,
)
from cronoq_server.runtime.refusals import Refused

Specs: TypeAlias = Sequence[TaskSpec | Refusal]
"""The tasks of a request; a refusal stands for one that will not be admitted."""

SequenceId: TypeAlias = tuple[str, str, str]
"""Pool, tenant and name."""

Outcomes: TypeAlias = tasks_pb2.SubmitColumnsResponse
"""An id for each task, 0 if it was refused; duplicates and errors by index."""

_ROW_BYTES = 64
"""What the tags and lengths of one row take at most."""

_ENTRY_BYTES = 8
"""What an entry of a map takes in a row, at most, beyond what it takes in a column."""

_MODES = {
    tasks_pb2.SUBMIT_MODE_UNSPECIFIED: SubmitMode.MANY,
    tasks_pb2.SUBMIT_MODE_MANY: SubmitMode.MANY,
    tasks_pb2.SUBMIT_MODE_BATCH: SubmitMode.BATCH,
    tasks_pb2.SUBMIT_MODE_ONE: SubmitMode.ONE,
}
_MODE_NUMBERS = {mode: number for number, mode in _MODES.items()}
_COLUMNS = {
    "keys": (Keys, "key"),
    "kinds": (Column, "kind"),
    "priorities": (Column, "priority"),
    "tenants": (Column, "tenant"),
    "delays_s": (Durations, "delay_s"),
    "sequences": (Keys, "sequence"),
}
_MAP_COLUMNS = {"tags": "tags", "resources": "resources", "trace_contexts": "trace_context"}

_DEPEND_ON = {
    "priority": ("priority",),
    "tags": ("tags",),
    "resources": ("resources",),
    "delay_s": ("delay", "max_delay", "expires_in"),
    "sequence": ("sequence", "supersede", "max_delay", "hold_on_failure"),
}
"""For a column, the declared options whose defaults depend on it."""

_VALUE_MATTERS = ("resources", "delay_s")
"""Of the other columns, it matters only whether a task has an entry."""

_UNSET = TaskSpec("", "", priority=0)


class Submission:
    """Tasks that are not validated yet, since their shard does that.

    Attributes:
        kind_defaults: Whether each task asks for the defaults of its kind; empty if none does.
    """

    def __init__(
        self,
        mode: SubmitMode,
        tasks: Sequence[task_pb2.TaskSpec],
        kind_defaults: Sequence[bool] = (),
    ) -> None:
        self.mode = mode
        self.tasks = tasks
        self.kind_defaults = _flags(kind_defaults, len(tasks))

    def specs(
        self, reader: SpecReader, defaults: KindDefaults | None = None, tenant: str | None = None
    ) -> Specs:
        """Validates the tasks; an invalid one refuses the request unless the mode is `MANY`."""
        each = [defaults if asks else None for asks in self.kind_defaults] if defaults else ()
        if self.mode is SubmitMode.ONE:
            return [reader.read(self.tasks[0], defaults=each[0] if each else None)]
        if self.mode is SubmitMode.MANY:
            return reader.read_many(self.tasks, each)
        specs = reader.read_batch(self.tasks, each)
        return without_cyclic_defaults(self.tasks, specs, tenant, defaults) if defaults else specs

    def sequence_ids(self, pool: str, defaults: KindDefaults | None) -> list[SequenceId]:
        """Like `sequence_ids`, with the sequences that tasks get from their kinds."""
        rows = self.in_rows()
        found = sequence_ids(rows.tasks, pool)
        for index, asks in enumerate(rows.kind_defaults):
            (own_pool, tenant, name), kind = found[index], rows.tasks[index].kind or DEFAULT_KIND
            if asks and defaults and (options := defaults.options.get((own_pool, kind))):
                found[index] = own_pool, tenant, name or options.sequence
        return found

    def in_rows(self) -> Submission:
        """The same submission with one message for each task."""
        return self

    def more_resources(self) -> Collection[str]:
        """The resources that its tasks need besides those in `tasks`."""
        return ()


class Columns(Submission):
    """A submission in columns, whose `tasks` are the templates that its tasks share.

    Columns have no rules of their own: what is not plainly valid is read as rows.
    """

    def __init__(
        self,
        request: tasks_pb2.SubmitTasksRequest | tasks_pb2.SubmitColumnsRequest,
        reader: SpecReader,
    ) -> None:
        """Checks the shape of the columns.

        Raises:
            Refused: They do not fit together, or are too many or too large.
        """
        count = len(request.payloads)
        reader.check_count(count)
        if isinstance(request, tasks_pb2.SubmitTasksRequest):
            table, index_field = "templates", "template_indexes"
            mode = _MODES[validators.choice(request.mode, _MODES, "mode")]  # type: ignore[index]
        else:
            table, index_field = "specs", "spec_indexes"
            mode = SubmitMode.BATCH if request.atomic else SubmitMode.MANY
        if mode is SubmitMode.ONE and count > 1:
            raise validators.invalid("payloads", "must have one entry in this mode", 1)
        self._indexes = _entries(index_field, getattr(request, index_field), count) or [0] * count
        self._columns = _read_columns(request, count)
        if not max(self._indexes) < len(getattr(request, table)) <= count:
            raise validators.invalid(table, f"must cover {index_field}, with at most one per task")
        super().__init__(mode, getattr(request, table)[:])
        if any(spec.payload or spec.key for spec in self.tasks):
            raise validators.invalid(table, "must have no payload and no key")
        if isinstance(request, tasks_pb2.SubmitTasksRequest):
            sizes = [validators.known_fields(spec, table) for spec in self.tasks]
            self.kind_defaults = _flags(request.kind_defaults, count)
        else:
            sizes = [spec.ByteSize() for spec in self.tasks]
        self._payloads = request.payloads[:]
        lengths = list(map(len, self._payloads))
        # Sharing must not let a small request write more than a large one could.
        size = sum(map(sizes.__getitem__, self._indexes)) + sum(lengths)
        if size > (most := reader.limits.max_message_bytes + RECEIVE_MARGIN):
            raise validators.too_large("tasks", size, most)
        # No task is larger than its payload plus everything but the payloads.
        entries = sum(len(one.names) for one in self._columns.values() if isinstance(one, Maps))
        rest = request.ByteSize() - sum(lengths) + _ENTRY_BYTES * entries + _ROW_BYTES
        self._task_bytes_max = max(lengths) + rest

    def specs(
        self, reader: SpecReader, defaults: KindDefaults | None = None, tenant: str | None = None
    ) -> Specs:
        """Validates each template and each column once, unless a task might be refused."""
        if self._task_bytes_max > reader.task_bytes_max or any(spec.deps for spec in self.tasks):
            return self.in_rows().specs(reader, defaults, tenant)
        try:
            return self._read(reader, defaults if self.kind_defaults else None)
        except Refused:
            return self.in_rows().specs(reader, defaults, tenant)

    def _read(self, reader: SpecReader, defaults: KindDefaults | None) -> Specs:
        templates = list(map(reader.read_fields, self.tasks))
        fields: dict[str, Iterable[Any]] = {}
        by_field = zip(*map(astuple, templates), strict=True)
        for attribute, shared in zip(TaskSpec.__struct_fields__, by_field, strict=True):
            is_constant = shared.count(shared[0]) == len(shared)
            fields[attribute] = (
                repeat(shared[0]) if is_constant else map(shared.__getitem__, self._indexes)
            )
        fields["payload"] = self._payloads
        for name, column in self._columns.items():
            attribute, values = FIELDS[name].attribute, column.read(reader.limits)
            if not all(column.values):
                rows = zip(column.values, values, fields[attribute], strict=False)
                values = [own if is_set else other for is_set, own, other in rows]
            fields[attribute] = values
        if defaults is not None:
            self._add_defaults(fields, templates, defaults)
        specs = list(map(TaskSpec, *fields.values(), strict=False))
        for spec in specs if any(map(combines_with_columns, templates)) else templates:
            check_combination(spec)
        return specs

    def _add_defaults(
        self, fields: dict[str, Iterable[Any]], templates: list[TaskSpec], defaults: KindDefaults
    ) -> None:
        """Resolves the defaults once for each group of tasks, and overwrites whole columns.

        The tasks of a group have the same template, and are alike in each column that matters.
        """
        kinds = fields["kind"] = list(islice(fields["kind"], len(self._indexes)))
        used = {
            (templates[at].pool, kind) for at, kind in set(zip(self._indexes, kinds, strict=True))
        }
        declared = [defaults.options[kind] for kind in used if kind in defaults.options]
        if not declared:
            return
        varying: dict[str, list[Any]] = {"kind": kinds}
        traits: list[Iterable[Any]] = [self.kind_defaults, self._indexes, kinds]
        for name, column in self._columns.items():
            if any(
                getattr(one, other) != getattr(_UNSET, other)
                for one in declared
                for other in _DEPEND_ON.get(name, ())
            ):
                attribute = FIELDS[name].attribute
                values = fields[attribute] = varying[attribute] = list(fields[attribute])
                traits.append(values if name in _VALUE_MATTERS else map(bool, column.values))
        groups = list(zip(*traits, strict=True))
        priorities = self._columns.get("priority")
        resolved: dict[object, dict[str, Any]] = {}
        for group, at in dict(zip(groups, range(len(groups)), strict=True)).items():
            index = self._indexes[at]
            spec = replace(templates[index], **{name: one[at] for name, one in varying.items()})
            options = defaults.options.get((spec.pool, spec.kind))
            if options is not None and self.kind_defaults[at]:
                has_priority = self.tasks[index].priority or (priorities and priorities.values[at])
                resolved[group] = defaults.changes(options, spec, bool(has_priority))
        changes = list(map(resolved.get, groups, repeat({})))
        for attribute in set().union(*resolved.values()):
            fields[attribute] = map(dict.get, changes, repeat(attribute), fields[attribute])

    def in_rows(self) -> Submission:
        """Expands the columns."""
        rows = tasks_pb2.SubmitManyRequest()
        for index, payload in zip(self._indexes, self._payloads, strict=True):
            task = rows.tasks.add()
            task.CopyFrom(self.tasks[index])
            task.payload = payload
        tasks = rows.tasks[:]
        for column in self._columns.values():
            column.fill(tasks)
        return Submission(self.mode, tasks, self.kind_defaults)

    def more_resources(self) -> Collection[str]:
        """See `Submission.more_resources`."""
        column = self._columns.get("resources")
        return set(column.names) if isinstance(column, Maps) else ()


def _flags(given: Sequence[bool], count: int) -> Sequence[bool]:
    """One flag for each task, or none if no task has it."""
    if not given:
        return ()
    if len(given) not in (1, count):
        raise validators.invalid("kind_defaults", f"must be empty, or have 1 or {count} entries")
    flags = list(given) * (count // len(given))
    return flags if any(flags) else ()


def _entries(name: str, values: Sequence[int], count: int) -> Sequence[int]:
    if len(values) not in (0, count):
        raise validators.invalid(name, f"must be empty or have {count} entries")
    return values[:]


def _read_columns(
    request: tasks_pb2.SubmitTasksRequest | tasks_pb2.SubmitColumnsRequest, count: int
) -> dict[str, Column]:
    """The columns that are not empty, by their field in the `TaskSpec` message."""
    columns: dict[str, Column] = {}
    for descriptor, values in request.ListFields():
        name = descriptor.name
        if name in _COLUMNS:
            kind, field = _COLUMNS[name]
            columns[field] = kind(field, _entries(name, values, count))
        elif name in _MAP_COLUMNS:
            counts = _entries(f"{name}.counts", values.counts, count)
            column = Maps(_MAP_COLUMNS[name], values)
            if counts:
                columns[column.field] = column
    return columns


def as_tasks_request(request: Submission) -> tasks_pb2.SubmitTasksRequest:
    """Rows in the call that older servers lack, with a template for each task."""
    message = tasks_pb2.SubmitTasksRequest(
        templates=request.tasks,
        template_indexes=range(len(request.tasks)),
        payloads=[task.payload for task in request.tasks],
        keys=[task.key for task in request.tasks],
        mode=_MODE_NUMBERS[request.mode],
        kind_defaults=request.kind_defaults,
    )
    for template in message.templates:
        template.payload, template.key = b"", ""
    return message


def sequence_ids(tasks: Iterable[task_pb2.TaskSpec], pool: str) -> list[SequenceId]:
    """Pool, tenant and sequence of rows that need not be valid; `pool` is the default one."""
    return [(task.pool or pool, task.tenant, task.sequence) for task in tasks]


def stand_in(pool: str, tenant: str, kind: str, sequence: str) -> task_pb2.TaskSpec:
    """An invalid task, sent to a shard in place of one that was refused on its way there.

    Only that shard knows which sequences its kinds declare. It refuses the stand-in, and so also
    the later tasks of its sequence.
    """
    return task_pb2.TaskSpec(pool=pool, tenant=tenant, kind=kind, sequence=sequence, timeout_s=-1)


def successors(
    sequences: Iterable[SequenceId], refused: Collection[int], tenant: str | None
) -> dict[int, Refusal]:
    """The refusals of tasks that must not pass a `refused` task of their sequence, by index.

    Args:
        sequences: That of each task of a request; without a name if it has none.
        refused: Indexes of the tasks that are refused already.
        tenant: The caller's, to which tasks without one belong.
    """
    stopped: set[SequenceId] = set()
    later: dict[int, Refusal] = {}
    for index, (pool, own_tenant, name) in enumerate(sequences):
        sequence = (pool, own_tenant or tenant or "", name)
        if name and index in refused:
            stopped.add(sequence)
        elif sequence in stopped:
            later[index] = validators.at_index(predecessor_refused(name), index)
    return later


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
