"""Fetches the journals of leases before their handlers start, many in one call (WP-50)."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from copy import deepcopy

from cronoq._proto import workers_pb2
from cronoq.errors import CronoqError, UnavailableError
from cronoq.steps._journal import Entry
from cronoq.steps._running import RunningAttempt
from cronoq.steps._threads import HandlerThreads
from cronoq.transport._calls import GET_JOURNAL
from cronoq.transport._connection import Channel

# How long a journal is asked for before its lease is handed back, and the pauses meanwhile.
PATIENCE_S = 20.0
PATIENCE_MAX_S = 320.0
PAUSE_MIN_S = 0.05
PAUSE_MAX_S = 1.0
THREADS = 8
LEASES_PER_CALL = 100
ROWS_PER_CALL = 2000

Fetched = tuple[RunningAttempt, Sequence[Entry] | CronoqError]


class JournalFetcher:
    """Fetches on threads of its own, and calls `deliver` there, once for each attempt."""

    def __init__(
        self, channel: Callable[[], Channel | None], deliver: Callable[[list[Fetched]], object]
    ) -> None:
        self._channel = channel
        self._deliver = deliver
        self._threads = HandlerThreads(THREADS)
        self._patience_s = PATIENCE_S

    def fetch(self, runs: Sequence[RunningAttempt]) -> None:
        """Returns at once."""
        groups: list[list[RunningAttempt]] = []
        rows = 0
        for run in runs:
            rows += run.journal_rows
            if not groups or rows > ROWS_PER_CALL or len(groups[-1]) >= LEASES_PER_CALL:
                groups.append([])
                rows = run.journal_rows
            groups[-1].append(run)
        patience_s = self._patience_s
        ends_at = time.monotonic() + patience_s
        for group in groups:
            work = functools.partial(self._fetch_group, group, ends_at, patience_s)
            try:
                self._threads.submit(work)
            except RuntimeError as error:
                self._deliver([(run, UnavailableError(str(error))) for run in group])

    def close(self) -> None:
        """Lets the threads end."""
        self._threads.close()

    def _fetch_group(self, runs: list[RunningAttempt], ends_at: float, patience_s: float) -> None:
        failure: CronoqError = UnavailableError("no answer in time")
        pause = PAUSE_MIN_S
        while runs and (left := ends_at - time.monotonic()) > 0:
            if runs[0].stop is not None:
                self._deliver([(runs.pop(0), failure)])
                continue
            try:
                found = self._call(runs, left)
            # Refusals too: a new leader knows a lease only after the resume.
            except CronoqError as error:
                failure = error
                runs[0].wait_stop(min(pause, left))
                pause = min(2 * pause, PAUSE_MAX_S)
                runs.append(runs.pop(0))  # It may be this lease alone that is refused.
                continue
            self._deliver([(run, found[run.lease]) for run in runs if run.lease in found])
            runs = [run for run in runs if run.lease not in found]
            if len(runs) > 1:
                # Left out for their size: named together, all would be read again for each.
                for run in runs:
                    self._fetch_group([run], ends_at, patience_s)
                return
        if runs:
            # On a slow link, the same journals would time out together again.
            self._patience_s = max(self._patience_s, min(2 * patience_s, PATIENCE_MAX_S))
            self._deliver([(run, failure) for run in runs])

    def _call(self, runs: list[RunningAttempt], timeout: float) -> dict[int, Sequence[Entry]]:
        channel = self._channel()
        if channel is None:
            raise UnavailableError("no connection")
        first, *others = (run.lease for run in runs)
        request = workers_pb2.GetJournalRequest(lease=first, other_leases=others)
        parts = channel.read_stream(GET_JOURNAL, request, timeout)
        entries = [entry for part in parts for entry in part.entries]
        # Copies, since a long attempt's entries would keep the whole message with the others'.
        return {
            first: list(map(deepcopy, entries)) if others else entries,
            **{other.lease: deepcopy(other).entries for part in parts for other in part.others},
        }
