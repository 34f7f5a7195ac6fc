"""The sequences of a list's tasks, named or declared, and the gaps that failures leave in them.

See SR-07 and SR-08 of docs/internals/worker-protocol.md.
"""

from __future__ import annotations

import math
import time

import msgspec

from cronoq._proto import tasks_pb2
from cronoq.errors import (
    CronoqError,
    DeadlineError,
    ExhaustedError,
    PredecessorRefusedError,
    UnavailableError,
)
from cronoq.spec import TaskSpec
from cronoq.transport._calls import GET_SEQUENCE_DEFAULTS, Caller
from cronoq.transport._convert import enum_values

# A silent shard must not hold up a list's other pools. Going on unanswered costs only speed.
LOOKUP_WAIT_S = 1.0

_UNDECLARED = tasks_pb2.SequenceDefaults()


class _LookupBudget(msgspec.Struct):
    """How much longer a list, whatever its number of pools, waits for lookups that are optional."""

    left_s: float


class PoolSequences:
    """What one list knows about the sequences of one pool.

    Attributes:
        declared: By kind; None until the server has answered.
        gaps: By tenant and sequence, the index and error of the first task that has failed.
        first_gap: The first of all, whatever its sequence.
        unplaced: Failed tasks whose sequence is not known yet.
    """

    def __init__(self, pool: str, budget: _LookupBudget) -> None:
        self.budget = budget
        self._pool = "" if pool == "default" else pool  # The only pool may have another name.
        self.was_asked = False
        self.declared: dict[str, tasks_pb2.SequenceDefaults] | None = None
        self.gaps: dict[tuple[str, str], tuple[int, Exception]] = {}
        self.first_gap: tuple[float, Exception | None] = (math.inf, None)
        self.unplaced: list[tuple[SequencePlace, Exception]] = []

    def allow_lookup(self) -> None:
        """Lets an optional lookup that has failed be made again."""
        self.was_asked, self.budget.left_s = False, LOOKUP_WAIT_S

    async def look_up(self, caller: Caller, timeout_s: float) -> CronoqError | None:
        """Asks once what the kinds declare; returns the error if that is still unknown."""
        self.was_asked = True
        request = tasks_pb2.SequenceDefaultsRequest(pool=self._pool)
        try:
            found = await caller.connection.channel().unary(
                GET_SEQUENCE_DEFAULTS, request, timeout_s
            )
        except (UnavailableError, DeadlineError, ExhaustedError) as error:
            return error
        except CronoqError:
            # The server has no kinds, or it refuses the submits too.
            found = tasks_pb2.SequenceDefaultsResponse()
        self.declared = {one.kind: one for one in found.kinds}
        while self.unplaced:
            place, failure = self.unplaced.pop()
            place.note_failure(failure)
        return None


class SequencePlace(msgspec.Struct, eq=False):
    """A task's place among those of its list and pool; `kind` is None if it gets no defaults."""

    pool: PoolSequences
    index: int
    tenant: str
    kind: str | None
    own_sequence: str
    holds: bool

    @property
    def sequence(self) -> tuple[str, str]:
        """Its tenant and the name of its sequence, as far as that is known."""
        return self.tenant, self.own_sequence or self._defaults().sequence

    async def may_have_sequence(self, caller: Caller, left_s: float) -> bool:
        """Looks it up if need be, but only once for its pool, and briefly."""
        budget = self.pool.budget
        if self.is_unknown() and not self.pool.was_asked and budget.left_s > 0:
            wait_s = min(budget.left_s, left_s / 4)
            ends_at = time.monotonic() + wait_s
            await self.pool.look_up(caller, wait_s)
            budget.left_s = ends_at - time.monotonic()
        return self.is_unknown() or bool(self.sequence[1])

    def note_failure(self, error: Exception) -> None:
        """The task will not be sent again."""
        pool, gap, sequence = self.pool, (self.index, error), self.sequence
        if self.index < pool.first_gap[0]:
            pool.first_gap = gap
        if self.is_unknown():
            pool.unplaced.append((self, error))
        elif sequence[1] and self.index <= pool.gaps.get(sequence, gap)[0]:
            pool.gaps[sequence] = gap

    def needs_lookup(self) -> bool:
        """Whether only the declarations can tell if an earlier failure stops the task."""
        pool = self.pool
        if pool.declared is not None or pool.first_gap[0] >= self.index:
            return False
        return self.kind is not None or (self.holds and bool(pool.unplaced))

    def refusal(self) -> Exception | None:
        """The error of a task that must not be sent. In doubt, it must not."""
        index, error = self.pool.first_gap
        if index >= self.index:
            return None
        if not self.needs_lookup():
            index, error = self.pool.gaps.get(self.sequence, (math.inf, None))
            if index >= self.index or not (self.holds or self._defaults().hold_on_failure):
                return None
        if isinstance(error, UnavailableError | DeadlineError):
            return error  # This task may have been in the same unanswered request.
        return PredecessorRefusedError(f"task {index} of this list and sequence was refused")

    def is_unknown(self) -> bool:
        """Whether only the declarations can tell its sequence."""
        return self.pool.declared is None and self.kind is not None and not self.own_sequence

    def _defaults(self) -> tasks_pb2.SequenceDefaults:
        if self.kind is None or not self.pool.declared:
            return _UNDECLARED
        return self.pool.declared.get(self.kind, _UNDECLARED)


class SequencePlaces:
    """Gives out the places of one list."""

    def __init__(self) -> None:
        self._pools: dict[str, PoolSequences] = {}
        self._count = 0
        self._budget = _LookupBudget(LOOKUP_WAIT_S)

    def add(self, spec: object) -> SequencePlace | None:
        """Takes the next task, even one that could not be encoded; None if it has no sequence."""
        self._count += 1
        if not isinstance(spec, TaskSpec) or (spec.skip_kind_defaults and not spec.sequence):
            return None
        name, kind, tenant, sequence = spec.pool, spec.kind, spec.tenant, spec.sequence
        if not type(name) is type(kind) is type(tenant) is type(sequence) is str:
            name, kind, tenant, sequence = map(_text, (name, kind, tenant, sequence))
        name = name or "default"
        if (pool := self._pools.get(name)) is None:
            pool = self._pools[name] = PoolSequences(name, self._budget)
        if pool.declared is not None and kind not in pool.declared and not sequence:
            return None
        holds = bool(spec.hold_on_failure)
        defaults_of = None if spec.skip_kind_defaults or (sequence and holds) else kind
        return SequencePlace(pool, self._count - 1, tenant, defaults_of, sequence, holds)

    def forget_declarations(self) -> None:
        """Keeps only the gaps, for a list that goes on in a later call."""
        self._budget.left_s = LOOKUP_WAIT_S
        for pool in self._pools.values():
            pool.declared, pool.was_asked = None, False


def _text(value: object) -> str:
    return str(enum_values(value) or "")
