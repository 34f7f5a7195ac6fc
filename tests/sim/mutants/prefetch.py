"""Bugs in prefetching, each with the invariant that it breaks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from cronoq_server.engine.core.records import Pace, TimerKind
from cronoq_server.engine.placement import ahead
from cronoq_server.engine.placement.gates import Gates
from cronoq_server.engine.placement.holds import Holds
from cronoq_server.engine.workers import attempts, prefetch, reports
from cronoq_server.engine.workers.table import Workers
from tests.sim import prefetch as rules

if TYPE_CHECKING:
    from tests.sim.mutants import Mutant, Patch


def permits_taken_from_a_free_slot(patch: Patch) -> None:
    """Permits go ahead whoever else wants them."""
    patch(ahead, "_wanted_with_slot", lambda *_: False)


def finishes_never_forgotten(patch: Patch) -> None:
    """A session holds as many as it has ever finished."""
    patch(Pace, "since", lambda pace, _mono: pace._total)


def tokens_passed_over(patch: Patch) -> None:
    """Tasks with a token bucket are skipped, instead of stopping what is behind them."""
    without_shut = Gates.without_shut

    def without_buckets(gates: Gates, bits: int) -> int:
        for account in gates._leaves:
            bits &= ~gates.behind(account) if account.is_bucket else -1
        return without_shut(gates, bits)

    patch(Gates, "without_shut", without_buckets)


def retries_go_ahead(patch: Patch) -> None:
    """A past attempt is no obstacle."""
    may_wait = prefetch.may_wait
    patch(prefetch, "may_wait", lambda task: bool(task.history) or may_wait(task))


def last_attempts_go_ahead(patch: Patch) -> None:
    """A task with a single attempt may wait."""
    may_wait = prefetch.may_wait
    patch(prefetch, "may_wait", lambda task: task.attempts_max == 1 or may_wait(task))


def holds_ignored(patch: Patch) -> None:
    """A session prefetches while a fixed start waits for its next slot."""
    patch(Holds, "could_use", lambda *_: False)


def grant_ignored(patch: Patch) -> None:
    """A session with fewer slots than it asked for prefetches."""
    room = prefetch._room

    def whatever_granted(unit: Any, session: Any) -> int:
        before = session.asked, session.most_asked
        session.asked = session.most_asked = session.granted
        try:
            return room(unit, session)
        finally:
            session.asked, session.most_asked = before

    patch(prefetch, "_room", whatever_granted)


def give_back_is_a_rejection(patch: Patch) -> None:
    """The flag of the nack is not read."""

    def rejected(unit: Any, session: Any, attempt: Any) -> None:
        reports._nacked(unit, session, attempt, reports.Nacked(attempt.lease, ""))

    patch(reports, "_unstarted", rejected)


def give_back_stays_started(patch: Patch) -> None:
    """A task that was given back keeps the number of the attempt that never ran."""
    patch(attempts, "undo_start", lambda *_: False)


def wait_counts_as_run_time(patch: Patch) -> None:
    """A start does not move the beginning of the attempt."""
    start = prefetch._start

    def keep_began(unit: Any, session: Any, leases: Any) -> None:
        began = [(one, one.began) for one in session.leases.values()]
        start(unit, session, leases)
        for attempt, at in began:
            attempt.began = at

    patch(prefetch, "_start", keep_began)


def wait_counts_against_timeout(patch: Patch) -> None:
    """The timeout runs from the lease."""
    start = prefetch._start

    def from_lease(unit: Any, session: Any, leases: Any) -> None:
        for attempt in filter(None, map(session.leases.get, leases)):
            if (timeout := attempt.task.spec.timeout) and attempt.released:
                at = max(attempt.began + timeout, unit.now.mono)
                unit.state.workers.start_timeout(attempt, at, TimerKind.TIMEOUT)
        start(unit, session, leases)

    patch(prefetch, "_start", from_lease)


def waiting_counts_as_running(patch: Patch) -> None:
    """Filters take a prefetched task for running."""
    patch(Workers, "shown_status", lambda _workers, task: task.status)


BREAKS: dict[str, tuple[Mutant, str]] = {
    "permits-taken-from-a-free-slot": (permits_taken_from_a_free_slot, rules.FREE_SLOT),
    "finishes-never-forgotten": (finishes_never_forgotten, rules.NO_HOARDING),
    "tokens-passed-over": (tokens_passed_over, rules.ORDER),
    "retries-go-ahead": (retries_go_ahead, rules.NEVER_AHEAD),
    "last-attempts-go-ahead": (last_attempts_go_ahead, rules.NEVER_AHEAD),
    "holds-ignored": (holds_ignored, rules.NO_ROOM),
    "grant-ignored": (grant_ignored, rules.NO_ROOM),
    "give-back-is-a-rejection": (give_back_is_a_rejection, rules.GIVE_BACK),
    "give-back-stays-started": (give_back_stays_started, rules.NOT_STARTED),
    "waiting-counts-as-running": (waiting_counts_as_running, rules.STOPPED),
    "wait-counts-as-run-time": (wait_counts_as_run_time, rules.NOT_RUNNING),
    "wait-counts-against-timeout": (wait_counts_against_timeout, rules.NOT_RUNNING),
}
