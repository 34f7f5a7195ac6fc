"""Lets a resuming worker's registration pass a backlog in the inbox.

The worker cancels its handlers unless it is answered within a lease TTL, and a slow store can hold
a backlog up for longer. The reports of its earlier session keep their places in the queue, and
count for the new session.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from cronoq_server.engine.effects import Joined
from cronoq_server.engine.events import AttemptsReported, Event, FeedsWritten, WorkerJoined


class Sender(NamedTuple):
    """The worker behind a session.

    Attributes:
        identity: Its token, credential and pool, which the engine compares at a resume.
        first_resent: The number of the first reports that it may resend in this session; 0 = none.
            1 stands for any number, since a worker keeps counting when a server has forgotten it.
    """

    identity: tuple[bytes, str, str]
    first_resent: int


def sender_of(registration: WorkerJoined, answer: Joined) -> Sender:
    """The sender of the session that this answer opens."""
    first_resent = answer.reports_seen + 1 if holds_leases(registration) else 0
    return Sender((answer.token, registration.credential, registration.pool), first_resent)


def holds_leases(event: Event) -> bool:
    """Whether this is the registration of a worker that has leases to lose."""
    return type(event) is WorkerJoined and event.resume is not None and bool(event.resume.leases)


def passing(queue: Iterable[Event], senders: Mapping[int, Sender]) -> Callable[[Event], bool]:
    """Returns a test for the events that pass the rest of the queue.

    A registration takes along what its worker wrote to feeds, and the first reports that it resent
    last time: a worker that finds those unread again suspects its proxy, and at last fails them.
    """
    resuming = {
        (event.resume.token, event.credential, event.pool)
        for event in queue
        if type(event) is WorkerJoined and event.resume is not None and event.resume.leases
    }
    earlier = {number: one for number, one in senders.items() if one.identity in resuming}
    first_resent = {number: one.first_resent for number, one in earlier.items() if one.first_resent}

    def passes(event: Event) -> bool:
        if type(event) is AttemptsReported:
            return first_resent.pop(event.session, None) in (1, event.number)
        return event.session in earlier if type(event) is FeedsWritten else holds_leases(event)

    return passes


def readdress(
    queue: deque[Event], successors: Mapping[int, int], last: dict[int, int]
) -> deque[Event]:
    """Moves the reports of earlier sessions to their successors, in one pass for all workers.

    `last` has the number of each successor's last report, and is advanced. A gap ends the move,
    since the engine would take the missing reports for duplicates.
    """
    changed: deque[Event] = deque()
    for event in queue:
        if (
            type(event) is AttemptsReported
            and (session := successors.get(event.session)) is not None
            and last[session] in (0, event.number - 1)
        ):
            last[session] = event.number
            changed.append(replace(event, session=session))
        else:
            changed.append(event)
    return changed
