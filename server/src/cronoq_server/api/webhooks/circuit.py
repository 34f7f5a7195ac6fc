"""A circuit breaker: decides when an endpoint is down, and how many requests it gets.

An endpoint is down when it can't be reached, or when five different tasks fail in a row. It then
gets one request at a time, a probe, with a pause that doubles. Any response that ends its task
ends the outage. With a concurrency of 10:

    time     request                       slots afterwards
    0 s      tasks 1 to 4 get 503          10
    0 s      task 5 gets 503               0, and 1 after 0.1 s
    0.1 s    task 6 gets 503               0, and 1 after 0.2 s
    0.3 s    task 7 gets 200               10

The first pause is short, since five failures in a row also occur by chance.

A pool with fewer tasks is not slowed. But a task that gets 429 or 503 again, with no success of any
task in between, uses no attempt either. Its own wait then doubles, up to the longest pause.

A run of 500s may be an outage or a batch of bad tasks, which would hold up the tasks behind it for
hours. So they slow the pool for `PATIENCE` at most, and are then ignored for twice as long.

The failures that use no attempt may be the tasks' own too: a gateway answers 502 both when the
application is away and when a task crashes it. So each task has a limited number of them in one
outage. After a 502 the probes also go through the tasks faster, to reach one that succeeds: with
ten failing tasks the pause is 3 s at most, and with thirty or more it is 1 s.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from cronoq_server.api.webhooks.responses import Outcome, Result
from cronoq_server.engine import SECOND, Duration, Failed, Instant

FAILED_TASKS_MIN: Final = 5
PAUSE_MIN: Final = SECOND // 10
PAUSE_MAX: Final = 30 * SECOND
SEARCH_PAUSE: Final = SECOND
_DOUBLINGS_MAX: Final = 6

EXCUSED_MAX: Final = {Result.UNAVAILABLE: 1000, Result.DISCONNECTED: 100}
"""These results use no attempt until their task has failed this often in one outage."""

PATIENCE: Final = 300 * SECOND
"""Also how long an outage lasts without a task to probe with."""


class Circuit:
    """The health of one endpoint; instants are monotonic.

    Attributes:
        outage: The latest failure while the endpoint is down; empty while it is up.
    """

    def __init__(self) -> None:
        self.outage = ""
        self._failures: Counter[int] = Counter()  # by task, since the last reset
        self._pause: Duration = 0
        self._probe_at: Instant = 0
        self._errors_since: Instant | None = None
        self._errors_ignored_until: Instant = 0

    def slots(self, concurrency: int, now: Instant) -> int:
        """How many requests may be under way."""
        if not self.outage:
            return concurrency
        return int(now >= self._probe_at)

    def next_change(self, now: Instant) -> Instant | None:
        """When the passing of time alone may change `slots` or `expire` the outage."""
        if not self.outage:
            return None
        ahead = (at for at in (self._probe_at, self._probe_at + PATIENCE) if at > now)
        return next(ahead, None)

    def expire(self, now: Instant) -> None:
        """Forgets an outage that no request has confirmed for long; call it while none is out."""
        if self.outage and now >= self._probe_at + PATIENCE:
            self.reset()

    def reset(self) -> None:
        """Takes the endpoint for up."""
        self.outage = ""
        self._failures.clear()
        self._pause = 0
        self._errors_since = None

    def record(
        self, task_id: int, outcome: Outcome, began: Instant, now: Instant, *, may_run_twice: bool
    ) -> bool:
        """Takes note of how a request ended.

        Args:
            task_id: Its task.
            outcome: How it ended.
            began: When it was sent.
            now: When it ended.
            may_run_twice: False for a task that allows only one attempt.

        Returns:
            Whether it is a failure of the endpoint, which uses no attempt of the task.
        """
        result, report = outcome
        if not isinstance(report, Failed) or report.permanent or self._blames_task(result, now):
            self.reset()
            return False
        if result is not Result.UNREACHABLE:
            self._failures[task_id] += 1
            if not self.outage and len(self._failures) < FAILED_TASKS_MIN:
                is_repeat = 1 < self._failures[task_id] <= EXCUSED_MAX[Result.UNAVAILABLE]
                return is_repeat and result is Result.UNAVAILABLE
        is_excused = self._excuses(task_id, result, may_run_twice=may_run_twice)
        if self.outage and began < self._probe_at:
            return is_excused  # it was under way already, and is no probe
        self.outage = report.message.partition("\n")[0]
        longest = PAUSE_MAX
        if is_excused and result is Result.DISCONNECTED:
            longest = max(SEARCH_PAUSE, PAUSE_MAX // len(self._failures))
        self._pause = min(max(2 * self._pause, PAUSE_MIN), PAUSE_MAX)
        self._probe_at = now + max(
            min(self._pause, longest), min(report.retry_after or 0, PAUSE_MAX)
        )
        return is_excused

    def wait_of(self, task_id: int) -> Duration:
        """The least wait after a failure that uses no attempt although the pool is not slowed."""
        return min(SECOND << min(self._failures[task_id], _DOUBLINGS_MAX) >> 1, PAUSE_MAX)

    def _blames_task(self, result: Result, now: Instant) -> bool:
        """Whether an application's errors have lasted so long that they count as the tasks'."""
        if result is not Result.FAILED:
            self._errors_since = None
            return False
        if self.outage and self._errors_since is None:
            self._errors_since = now
        if self._errors_since is not None and now - self._errors_since >= PATIENCE:
            self._errors_ignored_until = now + 2 * PATIENCE
        return now < self._errors_ignored_until

    def _excuses(self, task_id: int, result: Result, *, may_run_twice: bool) -> bool:
        """Whether a failure during an outage uses no attempt."""
        if result is Result.UNREACHABLE:
            return True  # nothing was sent, so the task can't be the cause
        if result is Result.DISCONNECTED and not may_run_twice:
            return False
        return self._failures[task_id] <= EXCUSED_MAX.get(result, 0)
