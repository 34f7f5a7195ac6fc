"""Doubts a call that runs again, since the record of a parallel one may have its changes."""

from __future__ import annotations

from typing import Any, NamedTuple

from ._calls import Authors, Call, Replayed, authors_of
from ._changes import place_of
from ._steps import fail_task
from ._strict import doubt


class _Ended(NamedTuple):
    """A call that has run or been replayed; `attempt` is that of its replayed changes, if any."""

    name: str
    attempt: int | None
    authors: Authors


class Reruns:
    """Compares the calls of one attempt with the records of those that ran beside them."""

    def __init__(self) -> None:
        self._ended: list[_Ended] = []  # since the last `settle`, like the next two
        self._witnesses: set[str] = set()  # the calls that ran, or that records list as authors
        self.of_others: list[Replayed] = []
        self._ran: set[str] = set()
        self._beside_changes: set[str] = set()  # the calls beside replayed ones that have changes
        self._witnessed: set[tuple[str, int]] = set()  # their witnesses, with the attempt
        self._attempts: dict[str, int | None] = {}  # those of the replayed calls' records

    def note_start(self, name: str) -> None:
        """A call is about to run."""
        self._ran.add(name)
        self._doubt_reruns()

    def note_end(self, call: Call) -> None:
        """It has returned."""
        self._ended.append(_Ended(call.name, None, call.authors))
        self._witnesses.add(call.name)
        self._check_authors(self._ended[-1])

    def note_record(self, name: str, noted: dict[str, Any], changes: list[Replayed]) -> None:
        """A call is replayed with what it has noted of `deps`."""
        attempt = noted["order"][0]
        if changes:
            self._beside_changes.update(noted["beside"])
            self._witnessed.update((one, attempt) for one in noted.get("witnesses", ()))
        self._attempts[name] = attempt
        self._doubt_reruns()
        self._ended.append(_Ended(name, attempt, noted.get("authors", [])))
        self._witnesses.update(*(names for _, names in noted.get("authors", ())))
        self.of_others += [one for one in changes if one.change.keys() & {"by", "suspects"}]

    def note_plain_result(self, name: str) -> None:
        """A call that has noted nothing is replayed."""
        self._attempts[name] = None
        self._doubt_reruns()
        self._ended.append(_Ended(name, None, []))

    def settle(self) -> None:
        """Checks parallel calls once more, now that all their records are known."""
        while self._ended:
            self._check_authors(self._ended.pop())
        self.of_others.clear()
        self._witnesses.clear()

    def _doubt_reruns(self) -> None:
        """Telling their changes apart usually works, but threads and races can defeat it."""
        # A call may have been recorded before the refusal, which a redrive must not pass.
        has_rerun = any(self._attempts.get(name, at) != at for name, at in self._witnessed)
        if has_rerun or not self._ran.isdisjoint(self._beside_changes):
            doubt(
                "a call runs again beside one that changed deps, and their changes cannot be "
                "recorded apart with certainty; declare tools that change deps with "
                "sequential=True, give each concurrent run its own deps, and redrive a failed task "
                "from the first of these calls"
            )

    def _check_authors(self, call: _Ended) -> None:
        """Checks the records that may have a change from an earlier run of this call.

        Replayed calls are checked too, or a redrive would pass. A witness records what it saw, so
        one without such a record has run again.
        """
        for one in self.of_others if call.name in self._witnesses else ():
            if call.attempt == one.order[0]:
                continue
            change, authors = one.change, authors_of(one.change, call.authors)
            is_suspect = call.name in change.get("suspects", ())
            if is_suspect and authors == {call.name} and "part" not in change:
                raise entangled(one.name)
            # If it does not repeat its change, a thread of the other call may have made that.
            if is_suspect or (call.name in change.get("by", ()) and not authors):
                doubt(
                    f"{place_of(change['path'])} changed during parallel calls, one of which ran "
                    "again, and their changes cannot be recorded apart; declare tools that "
                    "change deps with sequential=True"
                )


def entangled(name: str) -> BaseException:
    """Fails the task; returns what to raise."""
    return fail_task(
        f"step {name!r} and a parallel call that ran again changed the same part of deps, so their "
        "changes cannot be recorded apart; declare tools that change deps with sequential=True"
    )
