"""The step in which a scripted server admits the tasks of SubmitTasks requests."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

from cronoq_server._proto import tasks_pb2

from .matcher import abbreviate
from .runner import Failure, Runner, Step
from .scripted_server import Peer, make_status
from .steps_participant import answer_of, check

Fields = Mapping[str, Any]

COLUMNS = {
    "payloads": "payload",
    "keys": "key",
    "kinds": "kind",
    "priorities": "priority",
    "tenants": "tenant",
    "delays_s": "delay_s",
    "sequences": "sequence",
}
MAP_COLUMNS = {"tags": "tags", "resources": "resources", "trace_contexts": "trace_context"}
CODES = {
    "invalid_field": "INVALID_ARGUMENT",
    "predecessor_refused": "FAILED_PRECONDITION",
    "queue_full": "RESOURCE_EXHAUSTED",
    "shard_unavailable": "UNAVAILABLE",
}


def _maps(column: Fields) -> list[dict[str, Any]]:
    pairs = zip(column.get("names", ()), column.get("values", ()), strict=True)
    return [dict(itertools.islice(pairs, count)) for count in column.get("counts", ())]


def rows_of(request: Fields) -> list[dict[str, Any]]:
    """Returns the tasks of a SubmitTasks request, wherever it has put each field."""
    count = len(request["payloads"])
    check({"size": {"at_most": count}, "each": {"key": "", "payload": ""}}, request["templates"])
    indexes = request.get("template_indexes", [0] * count)
    rows = [dict(request["templates"][index]) for index in indexes]
    columns = {field: request.get(name, []) for name, field in COLUMNS.items()}
    columns |= {field: _maps(request.get(name, {})) for name, field in MAP_COLUMNS.items()}
    for field, column in columns.items():
        if len(column) not in (0, len(rows)):
            raise Failure(f"the column of {field} has {len(column)} entries for {len(rows)} tasks")
        for row, value in zip(rows, column, strict=False):
            if value and not (field == "priority" and value == "unspecified"):
                row[field] = value
    return rows


class Admission:
    """Decides on tasks as a scenario says. A task's id is its key.

    Attributes:
        admitted: The tasks, in the order of admission.
        left: How many have yet to be admitted or refused for good.
    """

    def __init__(self, fields: Fields) -> None:
        self._fields = fields
        self._refusals = dict(fields.get("refuse_once", {}))
        self.admitted: list[dict[str, Any]] = []
        self.left: int = fields["count"]

    def answer(self, rows: list[dict[str, Any]], mode: str) -> tasks_pb2.SubmitColumnsResponse:
        """Returns the outcomes of one request."""
        response = tasks_pb2.SubmitColumnsResponse()
        stopped: set[str] = set()
        for index, row in enumerate(rows):
            key, sequence = row["key"], row.get("sequence", "")
            reason = "predecessor_refused" if sequence in stopped else self._refusal(key, mode)
            response.ids.append(0 if reason else int(key))
            if reason:
                stopped |= {sequence} - {""}
                details = self._fields.get("details", {})
                status = make_status(CODES[reason], "refused", reason, details)
                response.errors.add(index=index, status=status)
            else:
                self.admitted.append(row)
            if key == self._fields.get("duplicate"):
                response.duplicates.append(index)
            self.left -= reason in ("", "invalid_field")
        return response

    def _refusal(self, key: str, mode: str) -> str:
        if mode == "one":
            return ""
        if key in self._fields.get("full", ()):
            return "queue_full"
        return str(self._refusals.pop(key, ""))


async def admit(runner: Runner, name: Any, fields: Fields) -> None:
    """Answers SubmitTasks until `count` tasks are decided; compares the admitted `tasks`.

    The first requests end as `end_first` lists. `refuse_once` maps keys to reasons, and tasks in
    `full` get room only in mode ONE. With `in_order`, each sequence must be admitted by rising
    key, and no request may come while another is open. `declared` is the sequence of
    tasks that name none, or maps their kinds to sequences. With `park`, the step also waits for
    a call for one task and leaves it open, until a step has `unpark`. With `any_call`, tasks may
    also come in SubmitMany, and park in Submit. `details` is the metadata of refusals.
    """
    peer, admission = runner.peers[name], Admission(fields)
    endings = list(fields.get("end_first", ()))
    must_park = fields.get("park", False)
    older = ("SubmitMany", "Submit") if fields.get("any_call") else ()
    if fields.get("unpark"):
        if fields.get("in_order"):
            await _round_trip(runner, peer)
            if peer.waiting("SubmitTasks") or peer.waiting("SubmitMany"):
                raise Failure("a request has passed the task that waits for room")
        parked = runner.exchanges["parked"]
        await parked.write({"id": 1} if "task" in runner.saved["parked"] else {"ids": [1]})
        parked.end({})
    while admission.left > 0 or must_park:
        exchange = await peer.next_call("SubmitTasks", *older)
        request = await exchange.next()
        check(fields.get("request", {}), request)
        if must_park and (request.get("mode") == "one" or "task" in request):
            runner.exchanges["parked"], runner.saved["parked"] = exchange, request
            must_park = False
            continue
        rows = request.get("tasks") or rows_of(request)
        if isinstance(declared := fields.get("declared"), Mapping):
            rows = [{"sequence": declared[row["kind"]], **row} for row in rows]
        elif declared:
            rows = [{"sequence": declared, **row} for row in rows]
        if fields.get("in_order"):
            await _round_trip(runner, peer)
            if peer.waiting("SubmitTasks"):
                raise Failure("two requests with sequenced tasks are in flight")
        if endings:
            exchange.end(endings.pop(0))
        else:
            response = admission.answer(rows, request.get("mode", "many"))
            await exchange.write_message(_as_outcomes(response) if "tasks" in request else response)
            exchange.end({})
    if "tasks" in fields:
        check({"unordered": fields["tasks"]}, admission.admitted)
    if fields.get("in_order"):
        _check_order(admission.admitted)


def _as_outcomes(columns: tasks_pb2.SubmitColumnsResponse) -> tasks_pb2.SubmitManyResponse:
    rows = tasks_pb2.SubmitManyResponse()
    for index, task_id in enumerate(columns.ids):
        rows.outcomes.add(response={"id": task_id, "duplicate": index in columns.duplicates})
    for error in columns.errors:
        rows.outcomes[error.index].error.CopyFrom(error.status)
    return rows


async def _round_trip(runner: Runner, peer: Peer) -> None:
    """Has the client make one more call, which arrives behind the requests that it has sent."""
    participant = await runner.participant()
    answer = participant.send("get", {"target": {"id": "1"}})
    exchange = await peer.next_call("Get")
    await exchange.next()
    await exchange.write({"id": 1, "status": "ready"})
    exchange.end({})
    await answer_of(runner, answer, {})


def _check_order(admitted: list[dict[str, Any]]) -> None:
    for sequence in {row["sequence"] for row in admitted if "sequence" in row}:
        keys = [int(row["key"]) for row in admitted if row.get("sequence") == sequence]
        if keys != sorted(set(keys)):
            raise Failure(f"sequence {sequence} was admitted as {abbreviate(keys)}")


STEPS: dict[str, Step] = {"admit": admit}
