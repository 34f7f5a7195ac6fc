"""The autoscaling signal: a pool's desired slots, computed from periodic load samples.

Demand is the largest of three: what arrives (rate x service time / target utilization), what has
piled up (backlog x service time / drain time), and what is reserved (fixed starts that will be
running or due within the drain time). It is bounded by the pool's min and max, moves by at most a
step per sample, and goes down only to the highest demand of the stabilization window and not
within the cooldown after a rise; but when there is no demand at all, the window and the cooldown
don't hold it up. Demand of less than a hundredth of a slot is none.

Running attempts are demand too, and no step limits that part: a new leader starts at the minimum,
and an autoscaler that followed it would stop busy workers.

Work that a semaphore or a rate limit holds back is left out: more slots would only idle.

Rates are in thousandths per second, demand in thousandths of a slot.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from cronoq_server.engine.model import SECOND, AutoscaleSettings, Duration, Instant
from cronoq_server.engine.placement import Demand, Resource

MILLI = 1000
"""Rates and demand are counted in thousandths."""

NONE_BELOW = 10
"""Demand under this many thousandths of a slot is none."""

DEMANDS_MAX = 2000
"""Combinations of resources that one sample looks at; further ones count as unlimited."""

_RATE_WINDOW: Duration = 10 * SECOND
"""Time constant of the arrival rate's moving average."""


class Autoscaler:
    """The signal of one pool.

    Attributes:
        desired: Slots wanted now.
    """

    __slots__ = (
        "_arrived",
        "_max",
        "_raised_at",
        "_rate",
        "_sampled_at",
        "_settings",
        "_window",
        "desired",
    )

    def __init__(self, settings: AutoscaleSettings, most: int | None, now: Instant) -> None:
        """Starts at the pool's minimum; `now` is a mono instant."""
        self._settings = settings
        self._max = most
        self._sampled_at = now
        self._arrived = 0
        self._rate = 0
        self._raised_at = now - settings.cooldown
        self._window: deque[tuple[Instant, int]] = deque()
        self.desired = settings.min

    def due_at(self) -> Instant:
        """When the next sample may be taken (mono)."""
        return self._sampled_at + self._settings.interval

    @property
    def is_quiet(self) -> bool:
        """Whether samples would change nothing as long as nothing arrives."""
        return not self._rate and self.desired == self._settings.min

    def desired_with(self, running: int) -> int:
        """The desired slots, including attempts that started or were recovered since the sample."""
        return max(self.desired, self._bounded(running))

    def sample(
        self,
        arrived: int,
        backlog: int,
        service: Duration,
        reserved: int,
        now: Instant,
        demands: Iterable[Demand] = (),
        *,
        running: int = 0,
    ) -> bool:
        """Samples the load; returns whether `desired` has changed.

        Args:
            arrived: Tasks that have arrived so far, ever.
            backlog: Tasks that are ready and wait.
            service: Mean run time, nanoseconds.
            reserved: Fixed starts that count within the drain time.
            now: Mono instant, at least one interval after the last sample.
            demands: What the pool's tasks ask for.
            running: Attempts that run now.
        """
        fresh, startable = float(arrived - self._arrived), float(backlog)
        for limit in _limits(demands, service, self._settings.drain_time):
            fresh -= max(0, limit.arrived - limit.rate * (now - self._sampled_at))
            startable -= max(0, limit.waiting - limit.rate * self._settings.drain_time)
        self._arrived = arrived
        self._learn_rate(max(0, fresh), now)
        demand = max(self._demand(startable, service, reserved), running * MILLI)
        wanted = self._bounded(0 if demand < NONE_BELOW else -(-demand // MILLI))
        self._remember(wanted, now)
        before = self.desired
        self.desired = max(self._step(wanted, demand < NONE_BELOW, now), self._bounded(running))
        if self.desired > before:
            self._raised_at = now
        return self.desired != before

    def _learn_rate(self, fresh: float, now: Instant) -> None:
        elapsed = max(1, now - self._sampled_at)
        current = round(fresh * MILLI) * SECOND // elapsed
        weight = min(elapsed, _RATE_WINDOW)
        # Rounded toward the new value, so that the rate of a pool at rest does reach zero.
        change = (current - self._rate) * weight
        self._rate += change // _RATE_WINDOW if change < 0 else -(-change // _RATE_WINDOW)
        self._sampled_at = now

    def _demand(self, backlog: float, service: Duration, reserved: int) -> int:
        """Thousandths of a slot."""
        settings = self._settings
        flow = int(self._rate * service / SECOND / settings.target_utilization)
        drain = int(backlog * service * MILLI / max(1, settings.drain_time))
        if backlog:
            drain = max(drain, NONE_BELOW)
        return max(flow, drain, reserved * MILLI)

    def _bounded(self, slots: int) -> int:
        slots = max(slots, self._settings.min)
        return slots if self._max is None else min(slots, self._max)

    def _remember(self, wanted: int, now: Instant) -> None:
        """Maintains the sliding-window maximum of demand, as a descending queue."""
        window = self._window
        while window and window[-1][1] <= wanted:
            window.pop()
        window.append((now, wanted))
        horizon = now - self._settings.stabilization_window
        while window[0][0] < horizon:
            window.popleft()

    def _step(self, wanted: int, idle: bool, now: Instant) -> int:
        settings = self._settings
        desired = self.desired
        if wanted >= desired:
            return min(wanted, desired + settings.max_step_up)
        if idle:
            return max(wanted, desired - settings.max_step_down)
        if now - self._raised_at < settings.cooldown:
            return desired
        return min(desired, max(self._window[0][1], desired - settings.max_step_down))


@dataclass(slots=True)
class _Limit:
    """The tasks whose tightest limit is one resource; `rate` is in starts per nanosecond."""

    rate: float = 0.0
    waiting: int = 0
    arrived: int = 0


def _limits(demands: Iterable[Demand], service: Duration, horizon: Duration) -> Iterable[_Limit]:
    """Groups waiting tasks by their tightest resource, and resets the counts of arrivals."""

    def rate_of(need: tuple[Resource, int]) -> float:
        account, amount = need
        if account.is_bucket and amount <= account.capacity:
            return (account.rate / SECOND + account.available / max(1, horizon)) / amount
        return account.capacity // amount / max(1, service)

    limits: dict[Resource, _Limit] = {}
    for demand in islice(demands, DEMANDS_MAX):
        if demand.waiting:
            tightest = min(demand.needs, key=rate_of)
            limit = limits.setdefault(tightest[0], _Limit())
            limit.rate = max(limit.rate, rate_of(tightest))
            limit.waiting += demand.waiting
            limit.arrived += demand.arrived
        demand.arrived = 0
    return limits.values()
