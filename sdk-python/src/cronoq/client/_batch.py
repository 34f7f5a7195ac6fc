"""The tasks of a batched submit request, and how each gets its outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from google.rpc import status_pb2

from cronoq._proto import tasks_pb2
from cronoq.errors import (
    CronoqError,
    QueueFullError,
)
from cronoq.transport._calls import (
    Caller,
    after_lost_try,
)

from ._columns import NOTHING, EncodedTask
from ._gaps import SequencePlace


class SubmitCall(asyncio.Future[None]):
    """One caller's submit of any number of tasks: done when all have their outcomes."""

    __slots__ = ("ends_at", "open")

    ends_at: float
    open: int


class Member(EncodedTask, eq=False):
    """One task's place in a request; its `outcome` becomes its id or the error that refused it."""

    call: SubmitCall
    outcome: int | Exception | None = None
    duplicate: bool = False
    queue_full: QueueFullError | None = None  # Set while that refusal is the last word on the task.
    found_no_room: bool = False  # It was refused itself, and not for a task before it.
    may_exist: bool = False  # A request with the task is unanswered, or was lost.
    was_lost: bool = False  # An earlier try may have admitted the task.
    place: SequencePlace | None = None
    is_ordered: bool = False  # Its kind gives it a sequence, or may do so.

    async def find_order(self, caller: Caller) -> None:
        if self.place is not None and self.place.pool.declared != {} and self.outcome is None:
            left_s = self.call.ends_at - self.call.get_loop().time()
            self.is_ordered |= await self.place.may_have_sequence(caller, left_s)

    def settle(self, outcome: int | Exception) -> None:
        if self.outcome is None:
            if self.was_lost and isinstance(outcome, CronoqError):
                outcome = after_lost_try(outcome)
            self.outcome = outcome
            if type(outcome) is int:
                self.payload, self.own = b"", NOTHING  # Members stay until the list is through.
            elif self.place is not None and isinstance(outcome, Exception):
                self.place.note_failure(outcome)
            call = self.call
            call.open -= 1
            if not call.open and not call.done():
                call.set_result(None)

    def refuse_if_behind_gap(self) -> None:
        if self.place is not None and (refusal := self.place.refusal()) is not None:
            self.settle(refusal)


class HeldSequences:
    """The sequences with a task that waits."""

    def __init__(self) -> None:
        self._exact: set[tuple[str, str]] = set()
        self._names: set[str] = set()

    def add(self, members: Iterable[Member]) -> None:
        new = {(m.place or m).sequence for m in members if m.outcome is None and not m.call.done()}
        self._exact |= new
        self._names.update(name for _, name in new if name)

    def has(self, tenant: str, name: str) -> bool:
        """An empty tenant matches every tenant, since the server may fill in the credential's."""
        exact = self._exact
        return name in self._names and (
            not tenant or (tenant, name) in exact or ("", name) in exact
        )


class Batch:
    """The tasks of one request, in order."""

    __slots__ = ("is_sequenced", "members", "needs_backoff", "size")

    def __init__(self, members: Iterable[Member] = (), *, is_sequenced: bool = False) -> None:
        self.members = list(members)
        self.size = 0
        self.is_sequenced = is_sequenced
        self.needs_backoff = False  # Before the next try.

    def keep_open(self) -> None:
        """Drops the members that have an outcome, or whose caller gave up."""
        self.members = [m for m in self.members if m.outcome is None and not m.call.done()]

    def take_free(self, held: HeldSequences) -> list[Member]:
        """Removes the tasks that may bypass, and adds the sequences of the others to `held`."""
        self.keep_open()
        staying, has_dependent = set(), False
        for member in reversed(self.members):
            has_deps = bool(member.template.message.deps)
            has_dependent |= has_deps
            if member.found_no_room or has_deps or (has_dependent and member.key):
                staying.add(member)
        held.add(staying)
        members, self.members = self.members, []
        free: list[Member] = []
        for member in members:
            stays = member in staying or held.has(*(member.place or member).sequence)
            (self.members if stays else free).append(member)
        return free


def settle_rows(
    members: list[Member], response: tasks_pb2.SubmitManyResponse
) -> dict[int, status_pb2.Status]:
    refused = {}
    for index, (member, outcome) in enumerate(zip(members, response.outcomes, strict=True)):
        if outcome.HasField("response"):
            admitted = outcome.response
            member.duplicate = admitted.duplicate
            member.settle(admitted.id)
        else:
            refused[index] = outcome.error
    return refused


def settle_columns(
    members: list[Member], response: tasks_pb2.SubmitColumnsResponse
) -> dict[int, status_pb2.Status]:
    for index in response.duplicates:
        members[index].duplicate = True
    for member, task_id in zip(members, response.ids[:], strict=True):
        if task_id:
            member.settle(task_id)
    return {error.index: error.status for error in response.errors}
