"""`Step`: the name of a step together with its options."""

from __future__ import annotations

import math
from types import UnionType
from typing import Any, overload

from cronoq._proto import task_pb2
from cronoq.options import Seconds, seconds
from cronoq.spec import RetryPolicy
from cronoq.transport._convert import fill_retry


class _Infer:
    def __repr__(self) -> str:
        return "INFER"

    def __reduce__(self) -> str:
        """A copy is the same object, since it is compared by identity."""
        return "INFER"


INFER: Any = _Infer()


class Inferred:
    """For type checkers: the result of a `Step` without `as_type` is that of its function."""


class Step[T]:
    """Stands for the name in `Attempt.step`, which passes its own keywords to the function."""

    __slots__ = ("as_type", "name", "policy", "timeout_s")

    @overload
    def __init__(
        self: Step[Inferred],
        name: str,
        *,
        retries: int | None = None,
        retry: RetryPolicy | None = None,
        timeout: Seconds | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self,
        name: str,
        *,
        retries: int | None = None,
        retry: RetryPolicy | None = None,
        timeout: Seconds | None = None,
        as_type: type[T],
    ) -> None: ...
    @overload
    def __init__(
        self: Step[Any],
        name: str,
        *,
        retries: int | None = None,
        retry: RetryPolicy | None = None,
        timeout: Seconds | None = None,
        as_type: UnionType | None,
    ) -> None: ...
    def __init__(
        self,
        name: str,
        *,
        retries: int | None = None,
        retry: RetryPolicy | None = None,
        timeout: Seconds | None = None,
        as_type: Any = INFER,
    ) -> None:
        """Names a step.

        Args:
            name: Unique among the steps of this task; 1 to 256 characters.
            retries: Tries after the first. They count against the step instead of the task, and
                after the last one the handler gets `StepFailedError`.
            retry: The same with a backoff; it needs `max_attempts`, and the rest is the task's.
            timeout: Time for one try. A coroutine is then cancelled, and a thread sees
                `is_cancelled`. A value that is returned late is still recorded.
            as_type: Type to decode the record into; by default the function's return hint.

        Raises:
            ValueError: An option is out of its range, or contradicts another.
        """
        self.name = name
        self.as_type = as_type
        self.timeout_s = None if timeout is None else seconds(timeout)
        if self.timeout_s is not None and not 0 < self.timeout_s < math.inf:
            raise ValueError(f"step {name!r}: timeout must be above 0; None means no limit")
        self.policy = None if retries is None and retry is None else _policy(name, retries, retry)

    def __repr__(self) -> str:
        return f"Step({self.name!r})"


def _policy(name: str, retries: int | None, retry: RetryPolicy | None) -> task_pb2.RetryPolicy:
    if retries is not None:
        if retry is not None:
            raise ValueError(f"step {name!r}: retries and retry say the same; give one of them")
        retry = RetryPolicy(max_attempts=retries + 1)
    if not isinstance(retry, RetryPolicy) or retry.max_attempts < 1:
        raise ValueError(f"step {name!r}: needs retries from 0, or a RetryPolicy with max_attempts")
    policy = task_pb2.RetryPolicy()
    fill_retry(policy, retry)
    return policy
