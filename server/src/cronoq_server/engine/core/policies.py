"""Pure arithmetic of decisions: backoff, budgets, expected durations.

Everything saturates: any attempt number and any multiplier gives a duration within its bound.
Randomness comes in through `Random`, as integers, so that the same seed gives the same run.
"""

from __future__ import annotations

from typing import Protocol

from cronoq_server.engine.model import DEFAULT_RETRY, SECOND, Duration, RetryPolicy

RETRY_AFTER_MAX: Duration = 24 * 3600 * SECOND
"""Longest wait a worker may ask for before the next attempt."""

_MEAN_WEIGHT = 8
"""A new duration counts an eighth in the learned mean."""


class Random(Protocol):
    """The engine's only source of randomness."""

    def below(self, bound: int) -> int:
        """A whole number from 0 to `bound` - 1, uniformly."""


def effective_retry(task: RetryPolicy | None, pool: RetryPolicy) -> RetryPolicy:
    """Fills a policy's zeros from the pool's, then from the default."""
    if task is None:
        task = pool
    inherited_max = pool.max_backoff or DEFAULT_RETRY.max_backoff
    return RetryPolicy(
        max_attempts=task.max_attempts or pool.max_attempts or DEFAULT_RETRY.max_attempts,
        initial_backoff=(
            task.initial_backoff or pool.initial_backoff or DEFAULT_RETRY.initial_backoff
        ),
        multiplier=task.multiplier or pool.multiplier or DEFAULT_RETRY.multiplier,
        max_backoff=max_backoff_of(task, inherited_max),
        jitter=pool.jitter if task.inherit_jitter else task.jitter,
    )


def max_backoff_of(own: RetryPolicy, inherited: Duration) -> Duration:
    """A policy's cap, or 0 if unset. An inherited one never cuts its own initial backoff."""
    return own.max_backoff or (inherited and max(inherited, own.initial_backoff))


def backoff(policy: RetryPolicy, attempt: int, rng: Random) -> Duration:
    """How long to wait after `attempt` (from 1) has failed.

    With jitter the wait is uniform from zero to the exponential value, both included.
    """
    bound = policy.max_backoff
    wait = float(policy.initial_backoff)
    if policy.multiplier != 1.0 and attempt > 1:
        try:
            wait *= policy.multiplier ** (attempt - 1)
        except OverflowError:
            wait = float(bound)
    length = bound if wait >= bound else int(wait)
    return rng.below(length + 1) if policy.jitter else length


def noting_cut(message: str, delay: Duration) -> str:
    """The message of a task that will wait, which says so if it waits less than was asked."""
    if delay <= RETRY_AFTER_MAX:
        return message
    return f"{message} (the delay was cut to its limit of a day)".lstrip()


def remaining(instant: int, now: int, longest: Duration) -> Duration:
    """Time left until a stored wall instant: at least 0, at most the duration it came from."""
    return max(0, min(instant - now, longest))


def learned_mean(mean: Duration | None, *samples: Duration) -> Duration:
    """A moving mean of run times after each of these in turn, in whole nanoseconds."""
    if mean is None:
        mean = samples[0]
    for sample in samples:
        mean += (sample - mean) // _MEAN_WEIGHT
    return mean
