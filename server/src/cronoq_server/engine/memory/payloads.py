"""Fails the tasks whose evicted payloads the store has lost."""

from __future__ import annotations

from cronoq_server.engine.core.lifecycle import Cause
from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.events import PayloadsMissing
from cronoq_server.engine.model import Outcome
from cronoq_server.engine.tasks.ending import finish
from cronoq_server.engine.workers.aborted import handler_ended
from cronoq_server.engine.workers.attempts import end_attempt, record_attempt

MISSING = "its stored payload is damaged or missing"


def payloads_missing(unit: UnitOfWork, event: PayloadsMissing) -> None:
    """Ends attempts that never left the server, so no worker has to be told."""
    session = unit.state.workers.sessions.get(event.session)
    if session is None:
        return
    for lease in event.leases:
        attempt = session.leases.get(lease)
        if attempt is not None:
            end_attempt(unit, session, attempt)
            record_attempt(unit, attempt.task, session.name, Outcome.FAILED_PERMANENTLY, MISSING)
            finish(unit, attempt.task, Cause.FAILED_PERMANENTLY, MISSING)
        elif lease in session.stuck:
            handler_ended(unit, session, lease)
