"""Fires and clears alerts.

An alert's row and its task are written in one commit. A new leader therefore finds the row exactly
if the task that fired it exists and the one that clears it does not, whatever became of the tasks.
"""

from __future__ import annotations

from cronoq_server.engine.core.unit_of_work import UnitOfWork
from cronoq_server.engine.effects import Done
from cronoq_server.engine.events import ListAlerts, SetAlert
from cronoq_server.engine.kinds.declaring import pool_refusal
from cronoq_server.engine.mutations import DeclarationsChanged
from cronoq_server.engine.tasks.admission import new_task
from cronoq_server.engine.tasks.overflow import queue_full
from cronoq_server.engine.tasks.readiness import settle


def list_alerts(unit: UnitOfWork, event: ListAlerts) -> None:
    """All open alerts."""
    unit.reply(event.call, tuple(unit.state.alerts.open.values()))


def set_alert(unit: UnitOfWork, event: SetAlert) -> None:
    """Opens or closes an alert and admits its task, unless the alert is so already.

    An open alert fires again if its `since` is later than the stored one, or it becomes critical.
    Only the pool's own bound applies: a server that is full must still be able to say so.
    """
    state, alert = unit.state, event.alert
    stored = state.alerts.open.get(alert.id)
    is_renewed = stored is not None and (
        alert.since > stored.since or (stored.severity, alert.severity) == ("warning", "critical")
    )
    if (stored is not None) == event.is_open and not is_renewed:
        unit.reply(event.call, Done(False))
        return
    if refusal := pool_refusal(state, event.spec.pool):
        unit.reply(event.call, refusal)
        return
    pool = state.capacity.pools[event.spec.pool]
    if pool.pending >= pool.settings.max_pending:
        unit.reply(event.call, queue_full(pool))
        return
    settle(unit, new_task(unit, state.ids.take(), event.spec))
    if event.is_open:
        state.alerts.add(alert)
        change = DeclarationsChanged((alert,))
    else:
        state.alerts.remove(alert)
        change = DeclarationsChanged(removed=(alert.key,))
    if state.settings.store_declarations:
        unit.others.append(change)
    unit.reply(event.call, Done(True))
