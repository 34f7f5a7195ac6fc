"""Task specs, schedule specs and filters.

These are plain values: `_convert` serializes them and the server validates them. An absent value
means the server's or the pool's default, never zero.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Generic, Literal, Protocol, TypedDict, TypeVar

import msgspec

from ._durations import Seconds
from ._iterators import repeatable

R_co = TypeVar("R_co", covariant=True)

_PLAIN: Final = frozenset({type(None), tuple, list, dict})


class Priority(enum.IntEnum):
    """The priority class of a task; higher classes run first."""

    CRITICAL = 1
    HIGH = 2
    NORMAL = 3
    LOW = 4


class TaskStatus(enum.IntEnum):
    """The status of a task. Only a redrive leaves a terminal status."""

    BLOCKED = 1
    SCHEDULED = 2
    READY = 3
    RUNNING = 4
    RETRYING = 5
    SUCCEEDED = 6
    FAILED = 7
    DEAD_LETTERED = 8
    CANCELLED = 9
    SKIPPED = 10
    MISSED = 11
    SHED = 12

    @property
    def is_terminal(self) -> bool:
        """True when the task has ended."""
        return self >= TaskStatus.SUCCEEDED

    def __eq__(self, other: object) -> bool:
        """A status also equals its name in lower case, the form of `TaskFailedError.status`."""
        return self.name.lower() == other if isinstance(other, str) else int.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__


class EdgeCond(enum.IntEnum):
    """How a parent must end before its child may run."""

    ON_SUCCESS = 1
    ON_COMPLETE = 2
    ON_FAILURE = 3


class MissPolicy(enum.IntEnum):
    """What becomes of a task that did not start in time."""

    RUN_LATE = 1
    SKIP = 2
    FAIL = 3


class BulkAction(enum.IntEnum):
    """What `Client.bulk` does to the tasks it finds."""

    CANCEL = 1
    RETRY = 2
    DELETE = 3


class Overlap(enum.IntEnum):
    """What happens to an occurrence if the previous one has not ended."""

    SKIP = 1
    ALLOW = 2
    QUEUE = 3
    QUEUE_ON_SUCCESS = 4


class Gap(enum.IntEnum):
    """When an occurrence runs whose local time does not exist that day."""

    RUN_AFTER = 1
    SKIP = 2


class Fold(enum.IntEnum):
    """When an occurrence runs whose local time comes twice that day."""

    FIRST = 1
    LAST = 2
    BOTH = 3


class CatchUp(enum.IntEnum):
    """What becomes of occurrences that could not be created in time."""

    LATEST = 1
    NONE = 2
    ALL = 3


class RetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """When a failed attempt is followed by another. Zero takes the pool's value.

    Attributes:
        max_attempts: Attempts in total.
        initial_backoff: Backoff after the first, seconds or timedelta.
        multiplier: Growth per attempt.
        max_backoff: Upper bound, seconds or timedelta.
        jitter: Whether the delay is drawn from [0, backoff]; None takes the pool's value.
    """

    max_attempts: int = 0
    initial_backoff: Seconds = 0.0
    multiplier: float = 0.0
    max_backoff: Seconds = 0.0
    jitter: bool | None = None


class HasId(Protocol):
    """Anything with a task id, such as a handle, result or `TaskInfo`."""

    @property
    def id(self) -> int:
        """The task's id."""


Target = int | str | HasId
"""Names a task: its id, its key, or a handle."""


class Dep(msgspec.Struct, frozen=True):
    """A task that must end first, by id or key."""

    target: int | str
    cond: EdgeCond = EdgeCond.ON_SUCCESS


Supersede = Literal["waiting", "all"]
"""Which earlier tasks of its sequence a task cancels; see `TaskSpec`."""


class _Nothing(enum.Enum):
    NO_PAYLOAD = "no payload"


NO_PAYLOAD: Final = _Nothing.NO_PAYLOAD
"""Stands for a task without payload; None is a payload (JSON `null`)."""


class TaskSpec(msgspec.Struct, frozen=True):
    """A task to submit. Durations are seconds or timedeltas; datetimes are timezone-aware.

    Attributes:
        kind: Name of the handler; empty is `default`.
        payload: Value for the handler, encoded by the client's codec; bytes stay bytes.
        content_type: Overrides the codec's, for payloads that are bytes already.
        pool: Pool to run in; empty is the server's default.
        priority: Priority class; None is the kind's, or else normal.
        key: Idempotency key: submitting it again returns the same task.
        deadline_in: Soft deadline, from now; raises urgency but is not enforced.
        deadline_at: The same as an instant.
        start_in: Fixed start, from now.
        start_at: Fixed start as an instant.
        tolerance: How late a fixed start may be.
        on_miss: What happens when it is later.
        duration_hint: Expected run time.
        timeout: Longest time for one attempt.
        retry: Retry policy; None is the kind's, or else the pool's.
        deps: Tasks that must end first: handles, ids, keys or `Dep`.
        resources: Amounts of named resources, held while an attempt runs.
        tags: Arbitrary key-value pairs, for listings and filters.
        labels: Labels that the worker must have.
        tenant: Whom the task belongs to.
        trace_context: W3C trace context of the submitter.
        delay: Not to run before this time has passed.
        not_before: Not to run before this instant.
        expires_in: Ends as missed when not started by then.
        sequence: Tasks of one pool and tenant with the same sequence run one at a time, in order.
        supersede: `"waiting"` cancels the task of the sequence that has not started and was itself
            submitted with `supersede`; `"all"` also cancels the one that has started.
        max_delay: Bounds `delay`, from the oldest submit in the chain of superseded tasks.
        hold_on_failure: If it fails, its sequence waits for a redrive or a release.
        skip_kind_defaults: Whether options that are unset stay so, instead of taking the defaults
            that the kind has declared. A definition with options of its own sets it.
    """

    kind: str = ""
    payload: Any = NO_PAYLOAD
    content_type: str = ""
    pool: str = ""
    priority: Priority | None = None
    key: str = ""
    deadline_in: Seconds | None = None
    deadline_at: datetime | None = None
    start_in: Seconds | None = None
    start_at: datetime | None = None
    tolerance: Seconds | None = None
    on_miss: MissPolicy | None = None
    duration_hint: Seconds | None = None
    timeout: Seconds | None = None
    retry: RetryPolicy | None = None
    deps: Sequence[Dep | HasId | int | str] = ()
    resources: Mapping[str, int] | None = None
    tags: Mapping[str, str] | None = None
    labels: Mapping[str, str] | None = None
    tenant: str = ""
    trace_context: Mapping[str, str] | None = None
    delay: Seconds | None = None
    not_before: datetime | None = None
    expires_in: Seconds | None = None
    sequence: str = ""
    supersede: Supersede | None = None
    max_delay: Seconds | None = None
    hold_on_failure: bool = False
    skip_kind_defaults: bool = False

    def __post_init__(self) -> None:
        """Wraps iterators, or only the first task from this spec would get their items."""
        # This runs for every task, so the usual types are ruled out first.
        if (
            type(self.deps) in _PLAIN
            and type(self.resources) in _PLAIN
            and type(self.tags) in _PLAIN
            and type(self.labels) in _PLAIN
            and type(self.trace_context) in _PLAIN
        ):
            return
        for name in ("deps", "resources", "tags", "labels", "trace_context"):
            msgspec.structs.force_setattr(self, name, repeatable(getattr(self, name)))


class TaskCall(TaskSpec, Generic[R_co], frozen=True):  # noqa: UP046 - declared covariant
    """The spec of a call of a task function, with the type of its result."""

    returns: Any = Any


class _SharedOptions(TypedDict, total=False):
    """The options that the embedded scheduler takes with the same types."""

    content_type: str
    pool: str
    key: str
    deadline_in: Seconds | None
    deadline_at: datetime | None
    start_in: Seconds | None
    start_at: datetime | None
    tolerance: Seconds | None
    duration_hint: Seconds | None
    timeout: Seconds | None
    resources: Mapping[str, int] | None
    tags: Mapping[str, str] | None
    labels: Mapping[str, str] | None
    tenant: str
    trace_context: Mapping[str, str] | None
    delay: Seconds | None
    not_before: datetime | None
    expires_in: Seconds | None
    sequence: str
    supersede: Supersede | None
    max_delay: Seconds | None
    hold_on_failure: bool


class TaskOptions(_SharedOptions, total=False):
    """A task's options besides kind and payload; see `TaskSpec`."""

    priority: Priority | None
    on_miss: MissPolicy | None
    retry: RetryPolicy | None
    deps: Sequence[Dep | HasId | int | str]


class TaskFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects tasks for a listing or bulk call. All non-empty conditions must match.

    An empty list is no condition: `TaskFilter(keys=[])` selects every task. `reschedule_many`
    refuses an empty list of `keys` or `tenants`; an empty tuple is the default.

    Attributes:
        pools: Any of these pools.
        statuses: Any of these statuses.
        kinds: Any of these kinds.
        keys: Any of these keys.
        tags: All of these pairs.
        tenants: Any of these tenants.
        schedule: Made by this schedule.
        text: Part of a key, kind, tag, tenant, sequence or message, in any case of ASCII letters.
        ended_since: Ended at or after this instant.
        ended_before: Ended before this instant.
        signature: Failed with this signature, see `TaskDetail`.
        resource: Needs this resource, or any value of it.
        sequence: In a sequence of this name, of any pool and tenant.
        without_tenant: Has no tenant; cannot be combined with `tenants`.
        excluded_shards: Shards to treat as unavailable, such as those that a dry run lacked.
        last_ids: For bulk calls: the highest id that may match in each shard, so that later tasks
            are spared. Nothing matches in a shard that has no id here.
    """

    pools: Sequence[str] = ()
    statuses: Sequence[TaskStatus] = ()
    kinds: Sequence[str] = ()
    keys: Sequence[str] = ()
    tags: Mapping[str, str] | None = None
    tenants: Sequence[str] = ()
    schedule: str = ""
    text: str = ""
    ended_since: datetime | None = None
    ended_before: datetime | None = None
    signature: str = ""
    resource: str = ""
    sequence: str = ""
    without_tenant: bool = False
    excluded_shards: Sequence[str] = ()
    last_ids: Sequence[int] = ()

    def __post_init__(self) -> None:
        """Wraps iterators: once a call had exhausted one, it would select every task."""
        for name in self.__struct_fields__:
            msgspec.structs.force_setattr(self, name, repeatable(getattr(self, name)))


class ScheduleSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule's definition; saving it again under the same name replaces it.

    Attributes:
        name: Unique within a shard.
        cron: Five fields, or six with leading seconds, or an alias such as `@hourly`.
        template: The task of each occurrence; without dependencies and fixed times.
        tz: IANA time zone; a `ZoneInfo` works too.
        overlap: What happens if the previous occurrence has not ended; None is `SKIP`.
        gap: Local times that do not exist; None is `RUN_AFTER`.
        fold: Local times that come twice; None is `FIRST`.
        catch_up: Occurrences that were missed; None is `LATEST`.
        paused: Whether it is paused.
        every: Interval between occurrences instead of `cron`, at least a second.
        start_at: No occurrence is before this instant; with `every`, the first is at it.
        end_at: No occurrence is after this instant.
        jitter: Each occurrence is delayed by up to this time, less than the interval.
        both_days: Whether a day must match both day fields of `cron`, instead of either.
    """

    name: str
    cron: str = ""
    template: TaskSpec
    tz: str = "UTC"
    overlap: Overlap | None = None
    gap: Gap | None = None
    fold: Fold | None = None
    catch_up: CatchUp | None = None
    paused: bool = False
    every: Seconds | None = None
    start_at: datetime | None = None
    end_at: datetime | None = None
    jitter: Seconds | None = None
    both_days: bool = False


def new_key() -> str:
    """Returns a unique idempotency key, which makes a submit safe to retry."""
    return uuid.uuid4().hex
